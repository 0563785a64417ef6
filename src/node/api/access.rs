//! Who is calling: from a request's certificate or token to a [`Credential`]. What that may do is
//! in the control state.

use core::net::IpAddr;

use axum::http::{HeaderMap, HeaderName, header};
use base64::prelude::{BASE64_STANDARD, Engine};
use pg_replica_protocol::address::Address;
use pg_replica_protocol::control::{Author, ControlState, Credential};
use ring::digest::{SHA256, digest};

use super::response::{ApiError, ErrorCode};

/// Longer names are cut.
const CLAIM_LENGTH_MAX: usize = 100;
/// Nobody can register a public name that ends like this.
const PRIVATE_DOMAINS: [&str; 5] = [".localhost", ".local", ".internal", ".svc", ".pg-replica"];

/// What the transport knows about the client. It is attached to every request; a request without it
/// is treated like one from an unknown host.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// Its IP address.
    pub address: Option<IpAddr>,
    /// Whether the connection comes from the same host.
    pub loopback: bool,
    /// Whether the connection uses TLS.
    pub encrypted: bool,
    /// The names in its certificate; none without a verified certificate.
    pub names: Vec<String>,
}

/// How the callers of one listener are identified.
#[derive(Clone, Debug)]
pub enum Access {
    /// By a certificate or a token.
    ForNetwork {
        /// The hash of the token in this host's configuration.
        token_hash: Option<String>,
        /// Whether other hosts may send tokens without TLS.
        allows_cleartext: bool,
        /// The DNS names of this host.
        hosts: Vec<String>,
    },
    /// Only this member's PostgreSQL can connect, and it has checked who may call its functions.
    ForDatabase,
}

/// The form in which a token is kept. Comparing these reveals nothing about a token.
#[must_use]
pub fn token_hash(token: &str) -> String {
    digest(&SHA256, token.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Access {
    /// Who sends this request, and why a credential that it shows does not count.
    pub(super) fn identify(
        &self,
        control: &ControlState,
        headers: &HeaderMap,
        caller: &Caller,
    ) -> (Author, Option<&'static str>) {
        let Self::ForNetwork { token_hash: host_token_hash, allows_cleartext, .. } = self else {
            return (Credential::DatabaseRole(String::new()).into(), None);
        };
        // A browser sends its certificate, and a password that it remembers, for every web page,
        // also for a malicious one.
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

    /// Refuses a request under a foreign name. A web page can give its own name this host's
    /// address, and would then read the answers (DNS rebinding). With TLS, the browser prevents it.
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

/// The user, if there is one, and the token. Tools for Patroni send it as a password.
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
