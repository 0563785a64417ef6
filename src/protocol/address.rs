//! Parsing and formatting of `host:port` addresses. This module neither resolves names nor opens
//! connections.

use core::net::IpAddr;
use std::fmt;
use std::str::FromStr;

/// Maximum length of a DNS name.
const HOST_MAX: usize = 253;

/// The address of a node, a PostgreSQL server or an HTTP interface.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    host: String,
    port: u16,
}

impl Address {
    /// The host name or IP address. IPv6 addresses are returned without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port; never zero.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the same host with a different port.
    #[must_use]
    pub fn at_port(&self, port: u16) -> Self {
        Self { host: self.host.clone(), port }
    }

    /// Whether the address is reachable only from the same host.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.ip().is_some_and(|ip| ip.to_canonical().is_loopback())
    }

    /// Whether this is a wildcard address (`0.0.0.0` or `[::]`). A server can listen on such an
    /// address, but other hosts cannot use it to connect.
    #[must_use]
    pub fn is_unspecified(&self) -> bool {
        self.ip().is_some_and(|ip| ip.to_canonical().is_unspecified())
    }

    fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            return write!(f, "[{}]:{}", self.host, self.port);
        }
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (host, port) = text.rsplit_once(':').ok_or("has no port")?;
        let digits = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
        let port = digits.then(|| port.parse().ok()).flatten().filter(|port| *port != 0);
        let port = port.ok_or("must end with a port from 1 to 65535")?;
        let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(host) => {
                let ipv6 = host.parse::<IpAddr>().ok().filter(IpAddr::is_ipv6);
                ipv6.ok_or("has no IPv6 address between its brackets")?.to_string()
            }
            None if host.contains(':') => return Err("needs brackets around the IPv6 address"),
            None => parse_host(host)?,
        };
        Ok(Self { host, port })
    }
}

/// Validates and normalizes a host name or IPv4 address.
fn parse_host(host: &str) -> Result<String, &'static str> {
    if host.is_empty() {
        return Err("has no host before the colon");
    }
    if host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return match host.parse::<IpAddr>() {
            Ok(ip) => Ok(ip.to_string()),
            Err(_) => Err("has an invalid IPv4 address"),
        };
    }
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let is_valid = !host.starts_with(['.', '-']) && host.len() <= HOST_MAX;
    if is_valid && host.bytes().all(is_allowed) {
        return Ok(host.to_ascii_lowercase());
    }
    Err("has an invalid host name")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_printed_as_it_was_written() {
        for text in ["db1:7400", "10.0.0.1:1", "[::1]:65535", "db-1.example.org:5432", "a_b:9"] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
        assert_eq!("DB1:7400".parse::<Address>().unwrap().to_string(), "db1:7400");
        assert_eq!("[0:0::1]:1".parse::<Address>().unwrap().to_string(), "[::1]:1");
    }

    #[test]
    fn an_invalid_address_is_refused_with_the_reason() {
        for (text, reason) in [
            ("db1", "has no port"),
            ("db1:", "port from 1"),
            ("db1:0", "port from 1"),
            ("db1:+5", "port from 1"),
            ("db1:65536", "port from 1"),
            (":7400", "no host"),
            ("::1:7400", "needs brackets"),
            ("[10.0.0.1]:7400", "no IPv6"),
            ("10.0.0.300:7400", "invalid IPv4"),
            ("db 1:7400", "invalid host name"),
            ("http://db1:7400", "needs brackets"),
            ("döb:7400", "invalid host name"),
            ("-db:7400", "invalid host name"),
        ] {
            let why = text.parse::<Address>().unwrap_err();
            assert!(why.contains(reason), "{text}: {why}");
        }
    }

    #[test]
    fn loopback_and_unspecified_addresses_are_recognized() {
        for text in ["127.0.0.1:1", "127.8.8.8:1", "localhost:1", "[::1]:1", "[::ffff:127.0.0.1]:1"]
        {
            assert!(text.parse::<Address>().unwrap().is_loopback(), "{text}");
        }
        for text in ["10.0.0.1:1", "0.0.0.0:1", "[::]:1", "db1:1", "localhost.example.org:1"] {
            assert!(!text.parse::<Address>().unwrap().is_loopback(), "{text}");
        }
        assert!("0.0.0.0:1".parse::<Address>().unwrap().is_unspecified());
        assert!("[::]:1".parse::<Address>().unwrap().is_unspecified());
    }
}
