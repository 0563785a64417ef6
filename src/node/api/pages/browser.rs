//! The web page served to browsers at `/`. It is a single self-contained file that uses the same
//! HTTP API as any other client.

use std::sync::LazyLock;

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine};
use ring::digest::{SHA256, digest};

use crate::api::response::response;

const PAGE: &str = include_str!("page.html");

/// The content security policy allows only the page's inline script and style sheet. It also stops
/// the page from connecting to other hosts, and prevents other sites from framing the page.
static SECURITY_POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = |tag: &str| {
        let begin = format!("<{tag}>");
        let end = format!("</{tag}>");
        let rest = PAGE.split_once(&begin).map_or("", |(_, rest)| rest);
        let text = rest.split_once(&end).map_or("", |(text, _)| text);
        BASE64_STANDARD.encode(digest(&SHA256, text.as_bytes()))
    };
    format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        hash("script"),
        hash("style")
    )
});

/// Distinguishes browsers from load balancers, which use `/` as a probe.
pub(in crate::api) fn accepts_html(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    accepted.is_some_and(|accepted| accepted.contains("text/html"))
}

/// Serves the web page, using the status code that the probe would have returned. Some monitoring
/// tools send the same `Accept` header as a browser, and they still need the probe result.
pub(in crate::api) fn page(status: StatusCode) -> Response {
    let mut response = response(status, "text/html; charset=utf-8", PAGE.as_bytes().to_vec());
    let policy = HeaderValue::from_str(&SECURITY_POLICY).ok();
    let others: [(HeaderName, &str); 3] = [
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::X_FRAME_OPTIONS, "DENY"),
    ];
    let headers = response.headers_mut();
    headers.extend(policy.map(|policy| (header::CONTENT_SECURITY_POLICY, policy)));
    headers.extend(others.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}
