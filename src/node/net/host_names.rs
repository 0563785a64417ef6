//! Connects to hosts by their names, also while DNS is down.
//!
//! Every new connection looks its name up, so a host that has a new address is found at once. If
//! the lookup fails or is slow, the last answer counts. The answers are kept in memory, for the
//! whole process: Raft and the logins to PostgreSQL use them alike.
#![allow(clippy::disallowed_methods, reason = "the simulator has sockets of its own")]

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long a connection waits for a lookup if there is an earlier answer. A DNS server that is
/// down often does not answer at all, and a lookup then takes longer than a lease lasts.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);

static DNS_CACHE: HostNames = HostNames::new(|address| Ok(address.to_socket_addrs()?.collect()));

/// Connects to `address`, a `host:port`.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    DNS_CACHE.connect(address).await
}

/// The IP address at which the last connection to this `host:port` succeeded; `None` if there was
/// none, or if `host` is not a name.
#[must_use]
pub fn last_ip_address(address: &str) -> Option<IpAddr> {
    DNS_CACHE.names.lock().get(address)?.worked.map(|at| at.ip())
}

/// What is known about each `host:port`. There are only as many as members have had addresses.
struct HostNames {
    look_up: fn(&str) -> io::Result<Vec<SocketAddr>>,
    names: Mutex<BTreeMap<String, HostName>>,
}

#[derive(Default)]
struct HostName {
    /// The last answer of DNS.
    found: Vec<SocketAddr>,
    /// Where the last connection succeeded.
    worked: Option<SocketAddr>,
    /// Why the last lookup failed; `None` if it succeeded.
    failure: Option<String>,
    /// The lookup in progress, whose end closes the channel. There is never a second one: each
    /// keeps a thread for as long as DNS is silent.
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

    /// Returns the lookup in progress, and how long to wait for it.
    fn begin_lookup(&'static self, address: &str) -> io::Result<(watch::Receiver<()>, Duration)> {
        let mut names = self.names.lock();
        let name = names.entry(address.to_owned()).or_default();
        let wait = if name.found.is_empty() { Duration::MAX } else { LOOKUP_TIMEOUT };
        if let Some(lookup) = &name.lookup {
            return Ok((lookup.clone(), wait));
        }
        let (running, lookup) = watch::channel(());
        let address = address.to_owned();
        // Not a thread of the runtime, whose shutdown would wait for it.
        thread::Builder::new().name("dns".into()).spawn(move || {
            self.note_answer(&address, (self.look_up)(&address));
            drop(running);
        })?;
        Ok((name.lookup.insert(lookup).clone(), wait))
    }

    fn note_answer(&self, address: &str, answer: io::Result<Vec<SocketAddr>>) {
        let mut names = self.names.lock();
        if let Ok(found) = &answer {
            // A container's name is gone while it is down, and another one may get its address.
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
        // Writing to the log may block.
        drop(names);
        match (answer, was_failing, last) {
            (Ok(_), true, _) => tracing::info!("DNS resolves {address} again"),
            (Err(why), false, Some(last)) => {
                tracing::warn!(
                    "DNS cannot resolve {address}: {why}; using its last address {last}"
                );
            }
            (Err(why), false, None) => {
                tracing::warn!("DNS cannot resolve {address}: {why}; retrying");
            }
            (Ok(_), false, _) | (Err(_), true, _) => {}
        }
    }

    /// The addresses to try, beginning with the address of the last successful connection.
    fn addresses(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let mut names = self.names.lock();
        let name = names.entry(address.to_owned()).or_default();
        if name.found.is_empty() {
            let why = name.failure.as_deref().unwrap_or("it has no address");
            return Err(io::Error::other(format!("DNS cannot resolve the name: {why}")));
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
        /// The port on this host to which DNS resolves every name, or what it does instead.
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
        // An answer that comes late counts for the next connection.
        DNS.store(new, Ordering::SeqCst);
        end_of_lookup().await;
        assert_eq!(port_of("db1:1", FAILS).await.unwrap(), new);
        end_of_lookup().await;
        assert_eq!(port_of("db2:1", new).await.unwrap(), new);
        assert!(port_of("db1:1", FAILS).await.is_err(), "db2 has its address now");
    }
}
