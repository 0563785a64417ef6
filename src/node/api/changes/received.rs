//! A request that changes something: from its body to a struct of `requests`, and from the end of
//! its request to the response.

use axum::body::{Body, to_bytes};
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use pg_replica_protocol::control::{Author, ClusterRequest, Credential, Refusal};
use pg_replica_protocol::diagnostic::Audience;
use pg_replica_protocol::ids::{CommandId, NodeId};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::api::cluster_client::{RequestEnd, WaitUntil};
use crate::api::response::{ApiError, ApiResult, ErrorCode, json_response};
use crate::api::{Shared, authorization};

/// The largest accepted body: enough for settings with a few hundred parameters.
const BODY_MAX: usize = 64 << 10;
/// Request IDs are below this number, which every JSON parser reads without rounding.
const REQUEST_ID_END: u64 = 1 << 53;
/// The fields that name a member. They may also be a number, or empty for no member.
const MEMBER_FIELDS: [&str; 4] = ["member", "leader", "candidate", "to"];
/// The fields with which Patroni schedules a request.
const SCHEDULE_FIELDS: [&str; 2] = ["schedule", "scheduled_at"];

/// What a handler gets.
pub(in crate::api) struct Received {
    pub(super) api: Shared,
    pub(super) by: Author,
    pub(super) audience: Audience,
    /// The client's ID, which lets it repeat the request safely. `None`: the node creates one.
    pub(super) id: Option<CommandId>,
    until: WaitUntil,
    /// The body, without the fields that every request may have.
    pub(super) fields: Map<String, Value>,
}

impl FromRequest<Shared> for Received {
    type Rejection = ApiError;

    async fn from_request(request: Request, api: &Shared) -> Result<Self, ApiError> {
        let mut by = request.extensions().get().cloned().unwrap_or(Author::from(Credential::None));
        let audience = request.extensions().get().copied().unwrap_or(Audience::Public);
        let mut fields = json_object(request.into_body()).await?;
        // The SQL functions name the role that calls them. For all others the field is unknown.
        if let Credential::DatabaseRole(role) = &mut by.credential {
            *role = take(&mut fields, "by")?.unwrap_or_default();
        }
        let id: Option<CommandId> = take(&mut fields, "id")?;
        if id.is_some_and(|id| id.0 >= REQUEST_ID_END) {
            return Err(ApiError::bad_request(format!(
                "id must be less than {REQUEST_ID_END} (2^53)"
            )));
        }
        let waits = take(&mut fields, "wait")?.unwrap_or(true);
        let until = if waits { WaitUntil::Ended } else { WaitUntil::Accepted };
        Ok(Self { api: api.clone(), by, audience, id, until, fields })
    }
}

impl Received {
    /// Decodes the body. A field that is `null` counts as left out.
    pub(in crate::api) fn decode<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        let mut fields = Map::new();
        for (key, value) in self.fields.iter().filter(|(_, value)| !value.is_null()) {
            match (MEMBER_FIELDS.contains(&key.as_str()), value.as_str()) {
                (true, Some("")) => continue,
                (false, Some("")) => return Err(invalid(key, "the value must not be empty")),
                (true, None) if value.is_u64() => {
                    fields.insert(key.clone(), value.to_string().into())
                }
                _ => fields.insert(key.clone(), value.clone()),
            };
        }
        serde_path_to_error::deserialize(Value::Object(fields)).map_err(|error| {
            let key = error.path().to_string();
            // The one request that knows such a field accepts any string in it.
            if SCHEDULE_FIELDS.contains(&&*key)
                && self.fields.get(&key).is_some_and(Value::is_string)
            {
                let why = "only a switchover can be scheduled; send this request at the time you \
                           want it to run";
                ApiError::new(ErrorCode::NotSupported, why)
            } else if error.path().iter().next().is_none() {
                ApiError::bad_request(error.inner().to_string())
            } else {
                invalid(&key, error.inner())
            }
        })
    }

    /// The member with this name or number.
    pub(super) fn node(&self, name: &str) -> Result<NodeId, ApiError> {
        self.api.control().node_called(name).map_err(ApiError::bad_request)
    }

    /// The same for a field that may be left out.
    pub(super) fn optional_node(&self, name: Option<&str>) -> Result<Option<NodeId>, ApiError> {
        name.map(|name| self.node(name)).transpose()
    }

    /// Sends the request and responds with its outcome.
    pub(in crate::api) async fn execute(self, request: ClusterRequest) -> ApiResult {
        let Self { api, by, audience, id, until, .. } = self;
        authorization::require(&api, request.needs(), &by)?;
        let id = id.unwrap_or_else(|| api.backend.new_request_id());
        let answer = |status, outcome: &str, message: String| {
            let message = api.control().names().put_into(&message);
            Ok(json_response(status, &json!({ "id": id, "outcome": outcome, "message": message })))
        };
        let error = |code, message| Err(ApiError { code, message, id: Some(id.0) });
        match api.backend.send_request(id, request, Some(by), until).await {
            RequestEnd::Done(what) => answer(StatusCode::OK, "done", what),
            RequestEnd::InProgress => {
                let message = format!(
                    "request {} was accepted; use GET /requests to check its outcome",
                    id.0
                );
                answer(StatusCode::ACCEPTED, "in progress", message)
            }
            // Patroni's status for this case.
            RequestEnd::Refused(why @ Refusal::NoSwitchoverScheduled) => {
                error(ErrorCode::NotFound, why.to_string())
            }
            RequestEnd::Refused(why) => error(ErrorCode::Refused, why.text(audience)),
            RequestEnd::NotAccepted(why) => error(ErrorCode::NoRaftLeader, why),
            RequestEnd::Unknown(why) => error(ErrorCode::OutcomeUnknown, why),
        }
    }
}

/// Takes a field out of a body, because it is not a part of the request's struct.
pub(super) fn take<T: DeserializeOwned>(
    fields: &mut Map<String, Value>,
    key: &str,
) -> Result<Option<T>, ApiError> {
    serde_json::from_value(fields.remove(key).unwrap_or_default()).map_err(|why| invalid(key, why))
}

/// Names the field. `serde` says what it expects there, but calls numbers by their Rust types.
fn invalid(key: &str, why: impl ToString) -> ApiError {
    let why = why.to_string().replace("expected u64", "expected a whole number");
    let why = why.replace("expected u32", "expected a whole number up to 4294967295");
    ApiError::bad_request(format!("{key}: {why}"))
}

/// Reads a JSON object. An empty body counts as an empty object.
async fn json_object(body: Body) -> Result<Map<String, Value>, ApiError> {
    let bytes = to_bytes(body, BODY_MAX).await.map_err(|_| {
        let why = format!("the request body is incomplete or longer than {BODY_MAX} bytes");
        ApiError::new(ErrorCode::TooLarge, why)
    })?;
    if bytes.iter().all(u8::is_ascii_whitespace) {
        return Ok(Map::new());
    }
    match serde_json::from_slice(&bytes) {
        Ok(Value::Object(map)) => Ok(map),
        Ok(_) => Err(ApiError::bad_request("the request body must be a JSON object")),
        Err(why) => {
            Err(ApiError::bad_request(format!("the request body is not valid JSON: {why}")))
        }
    }
}
