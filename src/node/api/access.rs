//! Authentication, which maps a request's certificate or token to a [`Credential`]. The control
//! state determines what each credential is allowed to do.

use core::net::IpAddr;

use axum::http::{HeaderMap, HeaderName, header};
use base64::prelude::{BASE64_STANDARD, Engine};
use pg_replica_protocol::address::Address;
use pg_replica_protocol::control::{Author, ControlState, Credential};
use ring::digest::{SHA256, digest};

use super::response::{ApiError, ErrorCode};

/// Maximum length of a client-supplied user name, in characters. Longer names are truncated.
const CLAIM_LENGTH_MAX: usize = 100;
/// Domain suffixes that cannot be registered in public DNS.
const PRIVATE_DOMAINS: [&str; 5] = [".localhost", ".local", ".internal", ".svc", ".pg-replica"];

/// Connection details that the transport attaches to every request. A request without them is
/// treated as coming from an unknown remote host.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// The client's IP address, if known.
    pub address: Option<IpAddr>,
    /// Whether the connection comes from the same host.
    pub loopback: bool,
    /// Whether the connection uses TLS.
    pub encrypted: bool,
    /// The names in the client certificate; empty unless the certificate was verified.
    pub names: Vec<String>,
}

/// How a listener authenticates its clients.
#[derive(Clone, Debug)]
pub enum Access {
    /// Clients authenticate with a certificate or a token.
    ForNetwork {
        /// The hash of the API token configured on this host.
        token_hash: Option<String>,
        /// Whether other hosts may send tokens without TLS.
        allows_cleartext: bool,
        /// The DNS names of this host.
        hosts: Vec<String>,
    },
    /// Only the local PostgreSQL server can connect, and PostgreSQL has already checked that the
    /// caller may execute the SQL function.
    ForDatabase,
}

/// Hashes a token for storage. Comparing hashes also avoids leaking the token through timing.
#[must_use]
pub fn token_hash(token: &str) -> String {
    digest(&SHA256, token.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Access {
    /// Identifies the request's author. If a credential was rejected, also returns the reason.
    pub(super) fn identify(
        &self,
        control: &ControlState,
        headers: &HeaderMap,
        caller: &Caller,
    ) -> (Author, Option<&'static str>) {
        let Self::ForNetwork { token_hash: host_token_hash, allows_cleartext, .. } = self else {
            return (Credential::DatabaseRole(String::new()).into(), None);
        };
        // Browsers automatically send client certificates and saved passwords on behalf of any web
        // page, including a malicious one. To prevent cross-site request forgery, web pages must
        // use a bearer token.
        let is_web_page = headers.contains_key(header::ORIGIN);
        let (user, token) = authorization(headers, is_web_page).unzip();
        let credential = match token.as_deref().map(token_hash) {
            Some(_) if !(caller.encrypted || caller.loopback || *allows_cleartext) => {
                Err("tokens from remote hosts are accepted only over TLS; use https://")
            }
            Some(hash) if Some(&hash) == host_token_hash.as_ref() => Ok(Credential::TokenOfHost),
            Some(hash) => match control.token_named_by(&hash) {
                Some(name) => Ok(Credential::Token(name.to_owned())),
                None => Err("the token is invalid or has been revoked"),
            },
            None if is_web_page => Err("requests from a web page require a token"),
            None => {
                let all = caller.names.iter().rev().cloned().map(Credential::Certificate);
                Ok(all.max_by_key(|it| control.role_of(it)).unwrap_or(Credential::None))
            }
        };
        let claim = text(headers, header::FROM).map(str::to_owned).or(user.flatten());
        let author = Author {
            credential: credential.clone().unwrap_or(Credential::None),
            address: caller.address.map(|address| address.to_string()),
            claim: claim.map(|name| name.chars().take(CLAIM_LENGTH_MAX).collect()),
        };
        (author, credential.err())
    }

    /// Rejects an unrecognized `Host` header, to prevent DNS rebinding.
    ///
    /// An attacker who serves a page from `evil.example` can repoint that name at this host's
    /// address. After that, the browser lets the page read our responses. TLS connections need no
    /// check, because the browser would reject our certificate for that name.
    pub(super) fn check_host(
        &self,
        control: &ControlState,
        headers: &HeaderMap,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let Self::ForNetwork { hosts, .. } = self else { return Ok(()) };
        if caller.encrypted {
            return Ok(());
        }
        let Some(host) = headers.get(header::HOST) else {
            return Ok(());
        };
        let host = String::from_utf8_lossy(host.as_bytes()).to_ascii_lowercase();
        let name = host.split(':').next().unwrap_or_default();
        let member_addresses =
            control.members.values().flat_map(|it| it.address.parse::<Address>());
        let mut known =
            member_addresses.map(|at| at.host().to_owned()).chain(hosts.iter().cloned());
        let is_own = name.starts_with('[')
            || name.parse::<IpAddr>().is_ok()
            || !name.contains('.')
            || PRIVATE_DOMAINS.iter().any(|domain| name.ends_with(domain))
            || known.any(|known| known.eq_ignore_ascii_case(name));
        if is_own {
            return Ok(());
        }
        let why = "unrecognized host name in the request; use the member's IP address, connect \
                   with https://, or add the name to api.hosts";
        Err(ApiError::new(ErrorCode::Forbidden, why))
    }
}

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Extracts the optional user name and the token. Patroni tools send the token as a Basic
/// authentication password.
fn authorization(headers: &HeaderMap, is_web_page: bool) -> Option<(Option<String>, String)> {
    let (scheme, rest) = text(headers, header::AUTHORIZATION)?.split_once(' ')?;
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Some((None, rest.trim().to_owned())),
        "basic" if !is_web_page => {
            let both = String::from_utf8(BASE64_STANDARD.decode(rest.trim()).ok()?).ok()?;
            let (user, password) = both.split_once(':')?;
            Some((Some(user.to_owned()).filter(|it| !it.is_empty()), password.to_owned()))
        }
        _ => None,
    }
}
