//! Who may change the cluster: clients with the token or a client certificate. If neither is
//! configured, clients on the same host.

use std::fmt;
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue, header};
use base64::prelude::{BASE64_STANDARD, Engine};

use super::response::{ApiError, ErrorCode};

/// Longer names are cut.
const SENDER_LENGTH_MAX: usize = 100;

/// What the transport knows about the client. It is attached to every request; a request without it
/// is treated like one from an unknown host.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// Whether the connection comes from the same host.
    pub loopback: bool,
    /// Whether the connection uses TLS.
    pub encrypted: bool,
    /// The name in the client certificate; `None` without a verified certificate.
    pub certificate: Option<String>,
}

/// Compares a string with the token. It must take the same time for every string.
pub type TokenCheck = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// Which credentials are configured.
#[derive(Clone, Default)]
pub struct Access {
    /// The bearer token; `None` if none is configured.
    pub token: Option<TokenCheck>,
    /// Whether the transport requests and verifies client certificates.
    pub certificates: bool,
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The token must not appear in a log.
        let Self { token, certificates } = self;
        write!(f, "Access(token: {}, certificates: {certificates})", token.is_some())
    }
}

impl Access {
    /// Access with this token, without client certificates.
    #[must_use]
    pub fn with_token(token: impl Into<String>) -> Self {
        let token = token.into();
        let check = move |shown: &str| equal(shown.as_bytes(), token.as_bytes());
        Self { token: Some(Arc::new(check)), certificates: false }
    }

    /// Whether this client may change the cluster. An error says why not.
    pub(super) fn may_change(
        &self,
        headers: &HeaderMap,
        caller: Option<&Caller>,
    ) -> Result<(), ApiError> {
        // A browser sends its client certificate for every web page, also for a malicious one.
        let web_page = headers.contains_key(header::ORIGIN);
        let certificate = caller.and_then(|caller| caller.certificate.as_deref());
        if certificate.is_some_and(is_server_name) {
            let why = "the certificate of a PostgreSQL server does not allow changes; use \
                       operator.crt";
            return Err(ApiError::new(ErrorCode::Forbidden, why));
        }
        if self.certificates && certificate.is_some() {
            if !web_page {
                return Ok(());
            }
            if self.token.is_none() {
                let why = "a web page needs the token; a client certificate is not enough";
                return Err(ApiError::new(ErrorCode::Forbidden, why));
            }
        }
        if self.certificates && !caller.is_some_and(|caller| caller.encrypted || caller.loopback) {
            let why = "changes from other hosts need TLS: use https://";
            return Err(ApiError::new(ErrorCode::Forbidden, why));
        }
        if let Some(token) = &self.token {
            return self.check_token(headers, token, web_page);
        }
        if self.certificates {
            return Err(ApiError::new(
                ErrorCode::Unauthorized,
                "changes need a client certificate of the cluster",
            ));
        }
        check_loopback(headers, caller)
    }

    fn check_token(
        &self,
        headers: &HeaderMap,
        is_token: &TokenCheck,
        web_page: bool,
    ) -> Result<(), ApiError> {
        let shown = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let shown = shown.and_then(|value| {
            let (scheme, rest) = value.split_once(' ')?;
            match scheme.to_ascii_lowercase().as_str() {
                "bearer" => Some(rest.trim().to_owned()),
                // A browser remembers a password and also sends it for other web pages.
                "basic" if !web_page => Some(user_and_password(rest.trim())?.1),
                _ => None,
            }
        });
        let why = match shown {
            Some(shown) if is_token(&shown) => return Ok(()),
            Some(_) => "wrong token",
            None if self.certificates => {
                "changes need a client certificate of the cluster, or the token in the header \
                 `Authorization: Bearer <token>`"
            }
            None => "changes need the token in the header `Authorization: Bearer <token>`",
        };
        Err(ApiError::new(ErrorCode::Unauthorized, why))
    }
}

/// Who sent a request: the client itself says so, or its credentials do.
pub(super) fn sender(headers: &HeaderMap, caller: Option<&Caller>) -> Option<String> {
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let said = text(header::FROM).map(str::to_owned);
    let user = || {
        let encoded = text(header::AUTHORIZATION)?.strip_prefix("Basic ")?;
        Some(user_and_password(encoded.trim())?.0).filter(|user| !user.is_empty())
    };
    let certificate = caller.and_then(|caller| caller.certificate.as_deref());
    match (said.or_else(user).and_then(|name| clean_name(&name)), certificate) {
        // Anybody can say any name, but the certificate was verified.
        (Some(said), Some(shown)) => Some(format!("{said} (certificate {shown})")),
        (said, shown) => said.or(shown.map(str::to_owned)),
    }
}

/// A name that people can read in a terminal.
pub(super) fn clean_name(name: &str) -> Option<String> {
    let name: String = name.chars().filter(|it| !it.is_control()).take(SENDER_LENGTH_MAX).collect();
    Some(name).filter(|name| !name.is_empty())
}

/// Whether a certificate with this name belongs to a member's PostgreSQL server. Everybody who
/// can read the server's files, for example a superuser of the database, has this certificate.
fn is_server_name(name: &str) -> bool {
    name.starts_with("postgres.n") && name.ends_with(".pg-replica")
}

/// Without a token, only the headers distinguish an operator on this host from a web page in the
/// operator's browser, or from a remote client behind a proxy on this host.
fn check_loopback(headers: &HeaderMap, caller: Option<&Caller>) -> Result<(), ApiError> {
    let why = if !caller.is_some_and(|caller| caller.loopback) {
        "changes are accepted from the same host only, because neither a token nor TLS is \
         configured"
    } else if headers.contains_key(header::ORIGIN) {
        "changes from a web page need a token, and none is configured"
    } else if [header::FORWARDED, header::VIA].iter().any(|name| headers.contains_key(name))
        || headers.contains_key("x-forwarded-for")
    {
        "changes through a proxy need a token, and none is configured"
    } else {
        return Ok(());
    };
    Err(ApiError::new(ErrorCode::Forbidden, why))
}

/// Reads `user:password`, encoded as HTTP clients do for basic authentication.
fn user_and_password(encoded: &str) -> Option<(String, String)> {
    let both = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
    both.split_once(':').map(|(user, password)| (user.to_owned(), password.to_owned()))
}

/// Compares in a time that depends on the length of `shown` only, so that the time reveals nothing
/// about the token.
fn equal(shown: &[u8], token: &[u8]) -> bool {
    let mut difference = u8::from(shown.len() != token.len() || token.is_empty());
    for (at, byte) in shown.iter().enumerate() {
        let expected = token.get(at % token.len().max(1)).copied().unwrap_or_default();
        difference |= std::hint::black_box(byte ^ expected);
    }
    std::hint::black_box(difference) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &str)| {
            (header::HeaderName::from_static(name), value.parse().unwrap())
        };
        pairs.iter().map(pair).collect()
    }

    fn same_host() -> Option<Caller> {
        Some(Caller { loopback: true, ..Caller::default() })
    }

    #[test]
    fn a_token_must_match_completely() {
        assert!(equal(b"secret", b"secret"));
        for other in [&b""[..], b"secre", b"secret ", b"secretsecret", b"Secret"] {
            assert!(!equal(other, b"secret"), "{other:?}");
        }
        assert!(!equal(b"", b""));
    }

    #[test]
    fn if_a_token_is_configured_every_change_needs_it() {
        let access = Access::with_token("secret");
        let shown = headers(&[("authorization", "bearer secret")]);
        assert_eq!(access.may_change(&shown, None), Ok(()));
        for wrong in [headers(&[]), headers(&[("authorization", "Bearer other")])] {
            let refused = access.may_change(&wrong, same_host().as_ref()).unwrap_err();
            assert_eq!(refused.code, ErrorCode::Unauthorized);
        }
        assert!(!format!("{access:?}").contains("secret"));
    }

    #[test]
    fn the_token_is_also_the_password_of_any_user() {
        let access = Access::with_token("secret");
        let basic = |user_and_password: &str| {
            format!("Basic {}", BASE64_STANDARD.encode(user_and_password))
        };
        let shown = headers(&[("authorization", &basic("postgres:secret"))]);
        assert_eq!(access.may_change(&shown, None), Ok(()));
        for wrong in [&basic("secret:other"), &basic("secret"), "Basic secret", "Basic "] {
            let refused = access.may_change(&headers(&[("authorization", wrong)]), None);
            assert_eq!(refused.unwrap_err().code, ErrorCode::Unauthorized, "{wrong}");
        }
        let page =
            [("authorization", &*basic("postgres:secret")), ("origin", "https://evil.example")];
        assert!(access.may_change(&headers(&page), None).is_err(), "a browser sent it by itself");
    }

    #[test]
    fn the_history_names_who_says_so_or_whose_credentials_are_shown() {
        let basic = format!("Basic {}", BASE64_STANDARD.encode("carol:secret"));
        let of_certificate = Caller { certificate: Some("operator".into()), ..Caller::default() };
        let sent = |pairs: &[(&'static str, &str)]| sender(&headers(pairs), Some(&of_certificate));
        let from = ("from", "alice@db1");
        let both = "alice@db1 (certificate operator)";
        assert_eq!(sent(&[from, ("authorization", &basic)]).unwrap(), both);
        assert_eq!(sender(&headers(&[("authorization", &basic)]), None).unwrap(), "carol");
        assert_eq!(sent(&[("authorization", "Bearer secret")]).unwrap(), "operator");
        assert_eq!(sender(&headers(&[]), None), None);
        assert_eq!(clean_name(&"\u{1b}a".repeat(999)).unwrap(), "a".repeat(SENDER_LENGTH_MAX));
    }

    #[test]
    fn a_client_certificate_is_as_good_as_the_token() {
        let caller =
            Caller { encrypted: true, certificate: Some("n1".into()), ..Caller::default() };
        let access = Access { certificates: true, ..Access::with_token("secret") };
        assert_eq!(access.may_change(&headers(&[]), Some(&caller)), Ok(()));
        let page = headers(&[("origin", "https://evil.example")]);
        let refused = |access: &Access| access.may_change(&page, Some(&caller)).unwrap_err().code;
        assert_eq!(refused(&access), ErrorCode::Unauthorized, "a web page does not know the token");
        let server =
            Caller { certificate: Some("postgres.n1.main.pg-replica".into()), ..caller.clone() };
        let refused_server = access.may_change(&headers(&[]), Some(&server)).unwrap_err();
        assert_eq!(refused_server.code, ErrorCode::Forbidden);
        let no_token = Access { token: None, certificates: true };
        assert_eq!(refused(&no_token), ErrorCode::Forbidden);
        let unconfigured = Access::default();
        assert!(unconfigured.may_change(&headers(&[]), Some(&caller)).is_err());
        let in_clear = headers(&[("authorization", "Bearer secret")]);
        let refused = access.may_change(&in_clear, Some(&Caller::default())).unwrap_err();
        assert_eq!(refused.code, ErrorCode::Forbidden, "the token was sent without TLS");
        let alone = Access { token: None, certificates: true };
        assert!(alone.may_change(&headers(&[]), same_host().as_ref()).is_err());
    }

    #[test]
    fn without_credentials_only_the_same_host_may_change_anything_and_no_web_page() {
        let access = Access::default();
        let here = same_host();
        assert_eq!(access.may_change(&headers(&[]), here.as_ref()), Ok(()));
        let refused = |headers: &HeaderMap, caller: Option<&Caller>| {
            access.may_change(headers, caller).unwrap_err().code
        };
        assert_eq!(refused(&headers(&[]), None), ErrorCode::Forbidden);
        assert_eq!(refused(&headers(&[]), Some(&Caller::default())), ErrorCode::Forbidden);
        let page = headers(&[("origin", "http://evil.example")]);
        assert_eq!(refused(&page, here.as_ref()), ErrorCode::Forbidden);
        let proxied = headers(&[("x-forwarded-for", "10.0.0.1")]);
        assert_eq!(refused(&proxied, here.as_ref()), ErrorCode::Forbidden);
    }
}
