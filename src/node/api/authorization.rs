//! The check of every request against the role that its endpoint needs, and `/access`.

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

/// What monitoring asks for, under any name of the host. These pages have no events and no
/// settings.
const HOST_CHECK_EXEMPT: [&str; 4] = ["/patroni", "/cluster", "/history", "/metrics"];

/// What a node shows before it knows the cluster's rights. It then has only itself to show there.
const WITHOUT_STATE: [&str; 3] = ["/status", "/patroni", "/metrics"];

/// Runs before every handler, and gives it the request's [`Author`] and [`Audience`].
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
    // Viewers may be strangers, and can be slow on purpose.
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
            // The state may have arrived meanwhile, and the page would show it.
            let page = next.run(request).await;
            require(&api, needed, &author).map(|()| page).into_response()
        }
        Ok(()) => next.run(request).await,
        Err(error) => error.into_response(),
    };
    // A handler refuses, too, if the request needs more than its endpoint.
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
    // PostgreSQL counts as an admin because it has checked the caller's privilege on one function.
    // That caller can be any role, such as the one for monitoring.
    let is_sql = matches!(credential, Credential::DatabaseRole(_));
    let is_admin = control.role_of(credential) == AccessRole::Admin && !is_sql;
    if is_admin && !headers.contains_key(REDACT_HEADER) {
        Audience::Admin
    } else {
        Audience::Public
    }
}

/// Refuses an author who lacks the role. If this node cannot pass on a request, the error makes
/// clients try another one.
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
