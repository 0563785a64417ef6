//! Finds free ports for the short-lived servers used by tests and the demo.
//!
//! It is not safe to ask the kernel for a free port and then release it. Before the server starts
//! listening, the kernel may reuse the port for an outgoing connection, possibly even one made by
//! the server's own client. This module therefore picks ports below the ephemeral range, and never
//! gives a process the same port twice.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;

use parking_lot::Mutex;
use pg_replica_node::env::Entropy;

use super::OsEntropy;

/// Lower ports belong to well-known services.
const PORT_MIN: u16 = 10_000;
/// The usual start of the ephemeral port range, used if the actual range cannot be read.
const EPHEMERAL_PORT_MIN: u16 = 32_768;

/// Returns `count` distinct unused ports.
pub fn free(count: usize) -> io::Result<Vec<u16>> {
    static NEXT: Mutex<Option<u16>> = Mutex::new(None);
    let usable = usable_ports(&std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range"));
    let mut next = NEXT.lock();
    // Start at a random port, so that processes launched together get different ports.
    let first = next.unwrap_or_else(|| random_port(&usable));
    let found = find_free(&usable, first, count)?;
    *next = found.last().map(|last| next_port(&usable, *last));
    Ok(found)
}

/// Searches for `count` free ports. The search starts at `first` and wraps around at the end of the
/// range.
fn find_free(usable: &Range<u16>, first: u16, count: usize) -> io::Result<Vec<u16>> {
    let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    let all = std::iter::successors(Some(first), |port| Some(next_port(usable, *port)))
        .take(usable.len());
    let found: Vec<u16> = all.filter(is_free).take(count).collect();
    if found.len() < count {
        let all = format!("{} to {}", usable.start, usable.end - 1);
        return Err(io::Error::other(format!("fewer than {count} of the ports {all} are free")));
    }
    Ok(found)
}

fn next_port(usable: &Range<u16>, port: u16) -> u16 {
    if port + 1 < usable.end { port + 1 } else { usable.start }
}

/// Returns the ports below the kernel's ephemeral range. `range` holds the contents of
/// `ip_local_port_range`. If the ephemeral range starts too low, we assume the default range
/// instead and accept the risk of a collision.
fn usable_ports(range: &io::Result<String>) -> Range<u16> {
    let first = range.as_ref().ok().and_then(|text| text.split_whitespace().next()?.parse().ok());
    let first = first.unwrap_or(EPHEMERAL_PORT_MIN);
    PORT_MIN..if first < 2 * PORT_MIN { EPHEMERAL_PORT_MIN } else { first }
}

fn random_port(range: &Range<u16>) -> u16 {
    let drawn = OsEntropy.next_u64() % u64::from(range.end - range.start);
    range.start + u16::try_from(drawn).expect("the remainder is smaller than the number of ports")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_unique_and_below_the_kernels_range_for_outgoing_connections() {
        let mut given = free(20).unwrap();
        given.extend(free(20).unwrap());
        given.sort_unstable();
        given.dedup();
        assert_eq!(given.len(), 40);
        let told = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
        let first: u16 = told.unwrap().split_whitespace().next().unwrap().parse().unwrap();
        assert!(first < 2 * PORT_MIN || given.iter().all(|port| *port < first), "{given:?}");
    }

    #[test]
    fn a_port_in_use_is_skipped() {
        let [first, second] = free(2).unwrap()[..] else { panic!("two were asked for") };
        let _listener = TcpListener::bind((Ipv4Addr::LOCALHOST, first)).unwrap();
        let both = first.min(second)..first.max(second) + 1;
        let found = find_free(&both, first, 1).unwrap();
        assert!(found.iter().all(|port| *port != first), "{first}: {found:?}");
        let said = find_free(&(first..first + 1), first, 1).unwrap_err().to_string();
        assert_eq!(said, format!("fewer than 1 of the ports {first} to {first} are free"));
    }

    #[test]
    fn the_range_ends_where_the_kernels_range_starts() {
        assert_eq!(usable_ports(&Ok("32768\t60999\n".into())), PORT_MIN..32_768);
        assert_eq!(usable_ports(&Ok("40000 60999".into())), PORT_MIN..40_000);
        assert_eq!(usable_ports(&Ok("1024 65535".into())), PORT_MIN..EPHEMERAL_PORT_MIN);
        assert_eq!(
            usable_ports(&Err(io::ErrorKind::NotFound.into())),
            PORT_MIN..EPHEMERAL_PORT_MIN
        );
    }
}
