//! Enforces each endpoint's required role, and implements `/access` and `/whoami`.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use pg_replica_protocol::control::{
    AccessRole, Author, ClusterRequest, ControlState, Credential, Grant, MemberKind,
};
use pg_replica_protocol::diagnostic::Audience;
use serde_json::{Value, json};

use crate::connection_slots::ConnectionSlot;

use super::access::Caller;
use super::changes::{NoFields, Received};
use super::requests::{GrantRole, REDACT_HEADER};
use super::response::{ApiError, ApiResult, ErrorCode, json_response};
use super::{ApiState, Shared};

/// Monitoring endpoints that are served regardless of the `Host` header. They expose neither events
/// nor settings.
const HOST_CHECK_EXEMPT: [&str; 4] = ["/patroni", "/cluster", "/history", "/metrics"];

/// The access grants are stored in the control state. Until the node receives that state, these
/// endpoints are still available, but reveal only local information.
const WITHOUT_STATE: [&str; 3] = ["/status", "/patroni", "/metrics"];

/// Middleware that authorizes the request and passes its [`Author`] and [`Audience`] to the
/// handler.
pub(super) async fn check(
    State((api, needed)): State<(Shared, AccessRole)>,
    mut request: Request,
    next: Next,
) -> Response {
    let caller = request.extensions().get::<Caller>().cloned().unwrap_or_default();
    let control = api.control();
    let (author, ignored) = api.access.identify(&control, request.headers(), &caller);
    let path = request.uri().path();
    let mut allowed = require(&api, needed, &author).map_err(|error| match ignored {
        Some(why) if error.code == ErrorCode::Unauthorized => ApiError::new(error.code, why),
        Some(_) | None => error,
    });
    if needed > AccessRole::None
        && author.credential == Credential::None
        && !HOST_CHECK_EXEMPT.contains(&path)
    {
        allowed = allowed.and(api.access.check_host(&control, request.headers(), &caller));
    }
    let is_state_missing = control.cluster.is_empty() && needed > AccessRole::None;
    if is_state_missing && !WITHOUT_STATE.contains(&path) {
        let why = "this member has not received the cluster state yet; try another member";
        allowed = allowed.and(Err(ApiError::new(ErrorCode::Unavailable, why)));
    }
    // Do not protect a viewer's connection from eviction. Viewers may be anonymous, and could
    // deliberately hold connections open to use up all the slots.
    if allowed.is_ok()
        && needed > AccessRole::Viewer
        && let Some(slot) = request.extensions().get::<Arc<ConnectionSlot>>()
    {
        slot.mark_identified();
    }
    let what = format!("{} {:.100}", request.method(), path);
    let audience = audience(&control, &author.credential, request.headers());
    request.extensions_mut().insert(audience);
    request.extensions_mut().insert(author.clone());
    let response = match allowed {
        Ok(()) if is_state_missing => {
            // Repeat the access check after the handler returns. If the control state arrives while
            // the handler is running, the page may contain data that this caller is not allowed to
            // see.
            let page = next.run(request).await;
            require(&api, needed, &author).map(|()| page).into_response()
        }
        Ok(()) => next.run(request).await,
        Err(error) => error.into_response(),
    };
    // Inspect the response rather than `allowed`, because the handler can also deny access. This
    // happens when the requested change needs more than the endpoint's minimum role.
    if let Some(ApiError {
        code: ErrorCode::Unauthorized | ErrorCode::Forbidden, message, ..
    }) = response.extensions().get()
    {
        api.refusals.write(api.backend.now(), format!("refused {what} from {author}: {message}"));
    }
    response
}

/// Decides whether the response may contain private text.
fn audience(control: &ControlState, credential: &Credential, headers: &HeaderMap) -> Audience {
    // Calls from SQL get admin access because PostgreSQL has already checked the caller's privilege
    // on the function. However, the caller could be any database role, such as a monitoring role,
    // so private text must still be hidden.
    let is_sql = matches!(credential, Credential::DatabaseRole(_));
    let is_admin = control.role_of(credential) == AccessRole::Admin && !is_sql;
    if is_admin && !headers.contains_key(REDACT_HEADER) {
        Audience::Admin
    } else {
        Audience::Public
    }
}

/// Checks that the author has the required role. If this member is not allowed to forward changes,
/// the error code tells the client to try another member.
pub(super) fn require(api: &ApiState, needed: AccessRole, by: &Author) -> Result<(), ApiError> {
    let snapshot = api.board.snapshot();
    let control = &snapshot.control;
    let node = snapshot.node;
    let elsewhere = |why: &str| {
        let why = format!("{node} {why}; send the request to a data member");
        Err(ApiError::new(ErrorCode::NoRaftLeader, why))
    };
    match control.require(needed, &by.credential) {
        Ok(()) if needed <= AccessRole::Viewer => Ok(()),
        Ok(()) => match control.members.get(&node).map(|member| member.kind) {
            Some(MemberKind::Data) => Ok(()),
            Some(MemberKind::Witness) => elsewhere("is a witness and cannot accept changes"),
            None => elsewhere("is not a member"),
        },
        Err(_) if control.cluster.is_empty() => elsewhere("is not a member of a cluster yet"),
        Err(_) if by.credential == Credential::None => Err(ApiError::new(
            ErrorCode::Unauthorized,
            format!("this request requires a client certificate or a token with the role {needed}"),
        )),
        Err(why) => Err(ApiError::new(ErrorCode::Forbidden, why)),
    }
}

/// `GET /whoami`.
pub(super) async fn whoami(State(api): State<Shared>, by: Extension<Author>) -> Response {
    let role = api.control().role_of(&by.credential);
    json_response(StatusCode::OK, &json!({ "identity": by.credential.to_string(), "role": role }))
}

/// `GET /access`.
pub(super) async fn list(State(api): State<Shared>) -> Response {
    let row = |(name, grant): (&String, &Grant)| {
        let is_token = grant.token_hash.is_some();
        json!({ "name": name, "role": grant.role, "token": is_token })
    };
    let rows: Value = api.control().grants.iter().map(row).collect();
    json_response(StatusCode::OK, &rows)
}

/// `POST /access`.
pub(super) async fn grant(received: Received) -> ApiResult {
    let GrantRole { name, role, token_sha256: token_hash } = received.decode()?;
    received.execute(ClusterRequest::Grant { name, grant: Grant { role, token_hash } }).await
}

/// `DELETE /access/<name>`.
pub(super) async fn revoke(Path(name): Path<String>, received: Received) -> ApiResult {
    let NoFields {} = received.decode()?;
    received.execute(ClusterRequest::Revoke { name }).await
}
