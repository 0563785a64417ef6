//! Connects to hosts by name, even during a DNS outage.
//!
//! Every new connection performs a fresh lookup, so address changes are picked up immediately. If
//! the lookup fails or is slow, the last successful result is used instead. The cache is in memory
//! and process-wide. It is keyed by host name alone, so a lookup for one port of a host also serves
//! the first connection to another port.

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

static RESOLVER: Resolver =
    Resolver::new(|host| Ok((host, 0).to_socket_addrs()?.map(|at| at.ip()).collect()));

/// Connects to `address`, which has the form `host:port`.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    RESOLVER.connect(address).await
}

/// Looks up the host of `address` in the background, so that a later connection does not depend on
/// DNS being available.
pub fn prefetch(address: &str) {
    if let Some((host, _)) = name_and_port(address) {
        // If no thread can be started, the next connection reports that.
        let _ = RESOLVER.begin_lookup(host);
    }
}

/// Returns the IP address of the last successful connection to this `host:port`. Returns `None` if
/// there has been no such connection, or if `host` is already an IP address.
#[must_use]
pub fn last_ip_address(address: &str) -> Option<IpAddr> {
    let (host, port) = name_and_port(address)?;
    RESOLVER.cache.lock().0.get(host)?.worked.get(&port).copied()
}

/// Splits `host:port`. Returns `None` if the host is an IP address or the port is missing.
fn name_and_port(address: &str) -> Option<(&str, u16)> {
    if address.parse::<SocketAddr>().is_ok() {
        return None;
    }
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

/// The results of earlier lookups, keyed by host name. The cache needs no eviction, because it
/// holds only the names of current and former members. It performs no I/O, so it also runs in the
/// simulator.
#[derive(Debug, Default)]
pub struct DnsCache(BTreeMap<String, CachedHost>);

#[derive(Debug, Default)]
struct CachedHost {
    /// The result of the last successful lookup.
    found: Vec<IpAddr>,
    /// The address of the last successful connection to each port. A server may listen on only one
    /// of the host's addresses.
    worked: BTreeMap<u16, IpAddr>,
    /// Why the last lookup failed; `None` if it succeeded.
    failure: Option<String>,
}

impl DnsCache {
    /// Records the result of a lookup, and logs when lookups start or stop failing.
    pub fn note_answer(&mut self, host: &str, answer: Result<Vec<IpAddr>, String>) {
        if let Ok(found) = &answer {
            self.forget_reassigned(host, found);
        }
        let cached = self.0.entry(host.to_owned()).or_default();
        let was_failing = cached.failure.take().is_some();
        match answer {
            Ok(found) => {
                if was_failing {
                    tracing::info!("DNS lookups for {host} are succeeding again");
                }
                cached.found = found;
            }
            Err(why) => {
                if !was_failing {
                    let next = match cached.worked.values().next().or(cached.found.first()) {
                        Some(last) => format!("using the last known address {last}"),
                        None => "retrying".to_owned(),
                    };
                    tracing::warn!("DNS lookup for {host} failed: {why}; {next}");
                }
                cached.failure = Some(why);
            }
        }
    }

    /// The addresses to try, beginning with the address of the last successful connection.
    pub fn addresses(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        let cached = self.0.get(host);
        let Some(cached) = cached.filter(|cached| !cached.found.is_empty()) else {
            let why = cached.and_then(|it| it.failure.as_deref()).unwrap_or("no addresses found");
            return Err(io::Error::other(format!("DNS lookup failed: {why}")));
        };
        let mut addresses =
            Vec::from_iter(cached.found.iter().map(|ip| SocketAddr::new(*ip, port)));
        addresses.sort_by_key(|at| Some(&at.ip()) != cached.worked.get(&port));
        Ok(addresses)
    }

    /// A stopped container's name no longer resolves, and its IP address may be given to another
    /// container. Removes the addresses that now belong to `host` from such stale entries.
    fn forget_reassigned(&mut self, host: &str, found: &[IpAddr]) {
        for (other, cached) in &mut self.0 {
            if other != host && cached.failure.is_some() {
                cached.found.retain(|ip| !found.contains(ip));
                cached.worked.retain(|_, ip| !found.contains(ip));
            }
        }
    }
}

struct Resolver {
    look_up: fn(&str) -> io::Result<Vec<IpAddr>>,
    cache: Mutex<DnsCache>,
    /// For each lookup in flight, a channel that closes when it finishes. Only one lookup per name
    /// runs at a time, because each blocks a thread for as long as DNS is unresponsive.
    lookups: Mutex<BTreeMap<String, watch::Receiver<()>>>,
}

impl Resolver {
    const fn new(look_up: fn(&str) -> io::Result<Vec<IpAddr>>) -> Self {
        Self {
            look_up,
            cache: Mutex::new(DnsCache(BTreeMap::new())),
            lookups: Mutex::new(BTreeMap::new()),
        }
    }

    async fn connect(&'static self, address: &str) -> io::Result<TcpStream> {
        let Some((host, port)) = name_and_port(address) else {
            return TcpStream::connect(address).await;
        };
        let is_cached = self.cache.lock().addresses(host, port).is_ok();
        let wait = if is_cached { LOOKUP_TIMEOUT } else { Duration::MAX };
        let _ = timeout(wait, self.begin_lookup(host)?.changed()).await;
        let addresses = self.cache.lock().addresses(host, port)?;
        let stream = TcpStream::connect(&addresses[..]).await?;
        if let Ok(peer) = stream.peer_addr() {
            self.cache.lock().0.entry(host.to_owned()).or_default().worked.insert(port, peer.ip());
        }
        Ok(stream)
    }

    /// Starts a lookup unless one is already in flight. Returns a channel that signals completion.
    fn begin_lookup(&'static self, host: &str) -> io::Result<watch::Receiver<()>> {
        let mut lookups = self.lookups.lock();
        if let Some(lookup) = lookups.get(host) {
            return Ok(lookup.clone());
        }
        let (running, lookup) = watch::channel(());
        let name = host.to_owned();
        // Use a plain thread rather than a blocking task, so that a hung lookup cannot delay
        // runtime shutdown.
        thread::Builder::new().name("dns".into()).spawn(move || {
            let answer = (self.look_up)(&name).map_err(|why| why.to_string());
            self.cache.lock().note_answer(&name, answer);
            self.lookups.lock().remove(&name);
            drop(running);
        })?;
        lookups.insert(host.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use tokio::net::TcpListener;

    use super::*;

    const FAILS: u8 = 0;
    const HANGS: u8 = 255;

    #[tokio::test]
    async fn the_last_answer_counts_while_dns_fails_or_hangs() {
        /// Controls the fake resolver. The value is `FAILS`, `HANGS`, or the last byte of the
        /// loopback address to return for every name.
        static DNS: AtomicU8 = AtomicU8::new(FAILS);
        static NAMES: Resolver = Resolver::new(|_| {
            loop {
                match DNS.load(Ordering::SeqCst) {
                    FAILS => return Err(io::Error::other("no server")),
                    HANGS => thread::sleep(Duration::from_millis(5)),
                    byte => return Ok(vec![[127, 0, 0, byte].into()]),
                }
            }
        });
        let (old, new) = (1, 2);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let _second = TcpListener::bind(("127.0.0.2", port)).await.unwrap();
        let reached = async |host: &str, dns: u8| {
            DNS.store(dns, Ordering::SeqCst);
            let stream = NAMES.connect(&format!("{host}:{port}")).await?;
            stream.peer_addr().map(|peer| peer.ip())
        };
        let end_of_lookup = async || {
            while NAMES.lookups.lock().contains_key("db1") {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let loopback = |byte| IpAddr::from([127, 0, 0, byte]);
        assert!(reached("db1", FAILS).await.unwrap_err().to_string().contains("DNS"));
        for dns in [old, FAILS, HANGS, HANGS] {
            assert_eq!(reached("db1", dns).await.unwrap(), loopback(old));
        }
        // A late result is cached for the next connection.
        DNS.store(new, Ordering::SeqCst);
        end_of_lookup().await;
        assert_eq!(reached("db1", FAILS).await.unwrap(), loopback(new));
        end_of_lookup().await;
        assert_eq!(reached("db2", new).await.unwrap(), loopback(new));
        assert!(reached("db1", FAILS).await.is_err(), "db2 has its address now");
    }
}
