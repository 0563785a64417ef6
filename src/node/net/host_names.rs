//! Connects to hosts by name, even during a DNS outage.
//!
//! Every new connection performs a fresh lookup, so address changes are picked up immediately. If
//! the lookup fails or is slow, the last successful result is used instead. The cache is in memory
//! and process-wide, so Raft and PostgreSQL connections share it.
#![allow(clippy::disallowed_methods, reason = "the simulator uses its own socket implementation")]

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long to wait for a lookup when a cached result is available. A failed DNS server often does
/// not respond at all, and the resolver's timeout is longer than a lease.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);

static DNS_CACHE: HostNames = HostNames::new(|address| Ok(address.to_socket_addrs()?.collect()));

/// Connects to `address`, which has the form `host:port`.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    DNS_CACHE.connect(address).await
}

/// Returns the IP address of the last successful connection to this `host:port`. Returns `None` if
/// there has been no such connection, or if `host` is already an IP address.
#[must_use]
pub fn last_ip_address(address: &str) -> Option<IpAddr> {
    DNS_CACHE.names.lock().get(address)?.worked.map(|at| at.ip())
}

/// The DNS cache, keyed by `host:port`. It needs no eviction, because it holds only current and
/// former member addresses.
struct HostNames {
    look_up: fn(&str) -> io::Result<Vec<SocketAddr>>,
    names: Mutex<BTreeMap<String, HostName>>,
}

#[derive(Default)]
struct HostName {
    /// The result of the last successful lookup.
    found: Vec<SocketAddr>,
    /// The address of the last successful connection.
    worked: Option<SocketAddr>,
    /// Why the last lookup failed; `None` if it succeeded.
    failure: Option<String>,
    /// A channel that closes when the in-flight lookup finishes. Only one lookup per name runs at a
    /// time, because each blocks a thread for as long as DNS is unresponsive.
    lookup: Option<watch::Receiver<()>>,
}

impl HostNames {
    const fn new(look_up: fn(&str) -> io::Result<Vec<SocketAddr>>) -> Self {
        Self { look_up, names: Mutex::new(BTreeMap::new()) }
    }

    async fn connect(&'static self, address: &str) -> io::Result<TcpStream> {
        if let Ok(plain) = address.parse::<SocketAddr>() {
            return TcpStream::connect(plain).await;
        }
        let (mut lookup, wait) = self.begin_lookup(address)?;
        let _ = timeout(wait, lookup.changed()).await;
        let stream = TcpStream::connect(&self.addresses(address)?[..]).await?;
        self.names.lock().entry(address.to_owned()).or_default().worked = stream.peer_addr().ok();
        Ok(stream)
    }

    /// Starts a lookup unless one is already in flight. Returns a channel that signals completion,
    /// and the maximum time to wait.
    fn begin_lookup(&'static self, address: &str) -> io::Result<(watch::Receiver<()>, Duration)> {
        let mut names = self.names.lock();
        let name = names.entry(address.to_owned()).or_default();
        let wait = if name.found.is_empty() { Duration::MAX } else { LOOKUP_TIMEOUT };
        if let Some(lookup) = &name.lookup {
            return Ok((lookup.clone(), wait));
        }
        let (running, lookup) = watch::channel(());
        let address = address.to_owned();
        // Use a plain thread rather than a blocking task, so that a hung lookup cannot delay
        // runtime shutdown.
        thread::Builder::new().name("dns".into()).spawn(move || {
            self.note_answer(&address, (self.look_up)(&address));
            drop(running);
        })?;
        Ok((name.lookup.insert(lookup).clone(), wait))
    }

    fn note_answer(&self, address: &str, answer: io::Result<Vec<SocketAddr>>) {
        let mut names = self.names.lock();
        if let Ok(found) = &answer {
            // A stopped container's name no longer resolves, and its IP address may be given to
            // another container. Remove such reassigned addresses from the stale entries.
            let others = names.iter_mut().filter(|(other, _)| *other != address);
            for (_, gone) in others.filter(|(_, name)| name.failure.is_some()) {
                gone.found.retain(|at| !found.contains(at));
                gone.worked.take_if(|at| found.contains(at));
            }
        }
        let name = names.entry(address.to_owned()).or_default();
        name.lookup = None;
        let failure = answer.as_ref().err().map(ToString::to_string);
        let was_failing = std::mem::replace(&mut name.failure, failure).is_some();
        if let Ok(found) = &answer {
            name.found.clone_from(found);
        }
        let last = name.worked.or(name.found.first().copied());
        // Release the lock first, because writing to the log may block.
        drop(names);
        match (answer, was_failing, last) {
            (Ok(_), true, _) => tracing::info!("DNS lookups for {address} are succeeding again"),
            (Err(why), false, Some(last)) => {
                tracing::warn!(
                    "DNS lookup for {address} failed: {why}; using the last known address \
                     {last}"
                );
            }
            (Err(why), false, None) => {
                tracing::warn!("DNS lookup for {address} failed: {why}; retrying");
            }
            (Ok(_), false, _) | (Err(_), true, _) => {}
        }
    }

    /// The addresses to try, beginning with the address of the last successful connection.
    fn addresses(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let mut names = self.names.lock();
        let name = names.entry(address.to_owned()).or_default();
        if name.found.is_empty() {
            let why = name.failure.as_deref().unwrap_or("no addresses found");
            return Err(io::Error::other(format!("DNS lookup failed: {why}")));
        }
        name.found.sort_by_key(|at| Some(*at) != name.worked);
        Ok(name.found.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU16, Ordering};

    use tokio::net::TcpListener;

    use super::*;

    const FAILS: u16 = 0;
    const HANGS: u16 = 1;

    #[tokio::test]
    async fn the_last_answer_counts_while_dns_fails_or_hangs() {
        /// Controls the fake resolver. The value is `FAILS`, `HANGS`, or the local port to return
        /// for every name.
        static DNS: AtomicU16 = AtomicU16::new(FAILS);
        static NAMES: HostNames = HostNames::new(|_| {
            loop {
                match DNS.load(Ordering::SeqCst) {
                    FAILS => return Err(io::Error::other("no server")),
                    HANGS => thread::sleep(Duration::from_millis(5)),
                    port => return Ok(vec![([127, 0, 0, 1], port).into()]),
                }
            }
        });
        let port_of = async |name: &str, dns: u16| {
            DNS.store(dns, Ordering::SeqCst);
            NAMES.connect(name).await.map(|stream| stream.peer_addr().unwrap().port())
        };
        let end_of_lookup = async || {
            while NAMES.names.lock()["db1:1"].lookup.is_some() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listeners = [listen().await, listen().await];
        let [old, new] = [0, 1].map(|at| listeners[at].local_addr().unwrap().port());
        assert!(port_of("db1:1", FAILS).await.unwrap_err().to_string().contains("DNS"));
        for dns in [old, FAILS, HANGS, HANGS] {
            assert_eq!(port_of("db1:1", dns).await.unwrap(), old);
        }
        // A late result is cached for the next connection.
        DNS.store(new, Ordering::SeqCst);
        end_of_lookup().await;
        assert_eq!(port_of("db1:1", FAILS).await.unwrap(), new);
        end_of_lookup().await;
        assert_eq!(port_of("db2:1", new).await.unwrap(), new);
        assert!(port_of("db1:1", FAILS).await.is_err(), "db2 has its address now");
    }
}
