//! JSON responses and errors. Every error has a machine-readable code and a human-readable message.

use std::fmt::Display;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, Response, StatusCode, header};
use axum::response::IntoResponse;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Shared;

pub(super) type ApiResult = Result<axum::response::Response, ApiError>;

/// The `code` field of an error. Clients must rely on the code, never on the message text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ErrorCode {
    Invalid,
    Unauthorized,
    Forbidden,
    NotFound,
    MethodNotAllowed,
    TooLarge,
    /// The request is well-formed, but the cluster or the member refused it.
    Refused,
    /// This member cannot reach a Raft leader. The request may succeed on another member.
    NoRaftLeader,
    /// The request expected a different member to be the primary.
    NotPrimary,
    /// The request would disable a safeguard, so it must be resent with `"confirm": true`.
    ConfirmationRequired,
    NotSupported,
    /// The member being added is not responding yet.
    MemberUnreachable,
    /// A precondition is not met, or the requested data is not available on this member.
    Unavailable,
    OutcomeUnknown,
}

impl ErrorCode {
    fn status(self) -> StatusCode {
        match self {
            Self::Invalid => StatusCode::BAD_REQUEST,
            Self::Unauthorized => StatusCode::UNAUTHORIZED,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Refused | Self::NoRaftLeader => StatusCode::CONFLICT,
            Self::NotPrimary => StatusCode::PRECONDITION_FAILED,
            Self::ConfirmationRequired => StatusCode::PRECONDITION_REQUIRED,
            Self::NotSupported => StatusCode::NOT_IMPLEMENTED,
            Self::MemberUnreachable => StatusCode::BAD_GATEWAY,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ApiError {
    pub(super) code: ErrorCode,
    pub(super) message: String,
    /// The request ID, if the request was forwarded to the cluster. The caller needs it to retry
    /// safely.
    pub(super) id: Option<u64>,
}

impl ApiError {
    pub(super) fn new(code: ErrorCode, message: impl Display) -> Self {
        // The alternate format (`{:#}`) includes the causes of an `anyhow` error.
        Self { code, message: format!("{message:#}"), id: None }
    }

    pub(super) fn bad_request(message: impl Display) -> Self {
        Self::new(ErrorCode::Invalid, message)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> axum::response::Response {
        let mut body = json!({ "error": self.message, "code": self.code });
        if let Some(id) = self.id {
            body["id"] = id.into();
        }
        let mut response = json_response(self.code.status(), &body);
        if self.code == ErrorCode::Unauthorized {
            let value = HeaderValue::from_static("Bearer");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, value);
        }
        response.extensions_mut().insert(self);
        response
    }
}

/// Renders an [`ApiError`] with member names in its message. Other responses pass through.
///
/// Errors can come from handlers, extractors or the authorization check, and [`IntoResponse`] has
/// no access to the control state. The names are therefore substituted in a middleware layer.
/// Validation errors are exempt because they echo the client's input, as in "unknown field `n2`".
pub(super) async fn name_members_in_error(
    State(api): State<Shared>,
    mut response: axum::response::Response,
) -> axum::response::Response {
    match response.extensions_mut().remove::<ApiError>() {
        Some(mut error) if error.code != ErrorCode::Invalid => {
            error.message = api.control().names().put_into(&error.message);
            error.into_response()
        }
        Some(_) | None => response,
    }
}

pub(super) fn json_response(status: StatusCode, body: &impl Serialize) -> axum::response::Response {
    match serde_json::to_vec(body) {
        Ok(bytes) => response(status, "application/json", bytes),
        // This should not happen, because all map keys in our responses are representable in JSON.
        Err(_) => response(StatusCode::INTERNAL_SERVER_ERROR, "application/json", b"{}".to_vec()),
    }
}

/// Builds a response with caching disabled, because the cluster state can change at any moment.
pub(super) fn response(
    status: StatusCode,
    content_type: &'static str,
    bytes: Vec<u8>,
) -> axum::response::Response {
    let mut response = Response::new(Body::from(bytes));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
