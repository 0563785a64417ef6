//! Puts the members' names into responses. The handlers write numbers, such as `n2`.

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{Method, header};
use axum::middleware::Next;
use axum::response::Response;

use super::Shared;

/// These pages have words of users, which have to stay as they are.
const VERBATIM: [&str; 5] = ["/backups", "/config", "/config/hba", "/access", "/whoami"];

/// Runs around every handler.
pub(super) async fn put_in(State(api): State<Shared>, request: Request, next: Next) -> Response {
    let shows_values = request.method().is_safe() || request.method() == Method::PUT;
    let is_verbatim = shows_values && VERBATIM.contains(&request.uri().path());
    let response = next.run(request).await;
    let names = api.control().names();
    let kind = response.headers().get(header::CONTENT_TYPE);
    if is_verbatim || names.0.is_empty() || kind.is_none_or(|kind| kind != "application/json") {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    // The body is in memory, so reading it cannot fail.
    let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
    parts.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(parts, Body::from(names.put_into(&String::from_utf8_lossy(&body))))
}
