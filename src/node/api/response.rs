//! HTTP responses: JSON, and for every error a code for programs and a message for people.

use std::fmt::Display;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, Response, StatusCode, header};
use axum::response::IntoResponse;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Shared;

/// What a handler returns.
pub(super) type ApiResult = Result<axum::response::Response, ApiError>;

/// The field `code` of an error. Clients act on it, and never on the words of the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ErrorCode {
    Invalid,
    Unauthorized,
    Forbidden,
    NotFound,
    MethodNotAllowed,
    TooLarge,
    /// The cluster or the member refuses the request itself.
    Refused,
    /// This member reaches no Raft leader; another member may.
    NoRaftLeader,
    /// The member that the request names as the primary is not the primary.
    NotPrimary,
    /// The request disables a protection, and has to be repeated with `"confirm": true`.
    ConfirmationRequired,
    NotSupported,
    /// The node of a new member does not respond yet.
    MemberUnreachable,
    /// A condition of the request is not met, or this member lacks what was asked for.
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

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ApiError {
    pub(super) code: ErrorCode,
    pub(super) message: String,
    /// The ID of the request, if one was sent: the caller can repeat the request under it.
    pub(super) id: Option<u64>,
}

impl ApiError {
    pub(super) fn new(code: ErrorCode, message: impl Display) -> Self {
        // The alternate form includes the causes of an `anyhow` error.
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
/// This is a layer because errors are raised by handlers, extractors and the authorization check,
/// and [`IntoResponse`] has no access to the control state. Validation errors are exempt because
/// they echo the client's input, as in "unknown field `n2`".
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
        // No page has keys that JSON cannot represent, so this does not happen.
        Err(_) => response(StatusCode::INTERNAL_SERVER_ERROR, "application/json", b"{}".to_vec()),
    }
}

/// A response that must not be cached: the state may change at any moment.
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
