//! Common handling of change requests: decoding the body, submitting the request to the cluster,
//! and converting the outcome to an HTTP response.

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

/// Maximum body size. This is enough for several hundred PostgreSQL parameters.
const BODY_MAX: usize = 64 << 10;
/// Exclusive upper bound for request IDs. Some JSON parsers round larger integers.
const REQUEST_ID_END: u64 = 1 << 53;
/// Fields that identify a member by name or number. An empty string is the same as omitting the
/// field.
const MEMBER_FIELDS: [&str; 4] = ["member", "leader", "candidate", "to"];
/// Fields that Patroni clients use to schedule a request.
const SCHEDULE_FIELDS: [&str; 2] = ["schedule", "scheduled_at"];

/// An incoming change request whose common fields have already been parsed.
pub(in crate::api) struct Received {
    pub(super) api: Shared,
    pub(super) by: Author,
    pub(super) audience: Audience,
    /// The request ID chosen by the client to make retries safe. If `None`, the node generates one.
    pub(super) id: Option<CommandId>,
    until: WaitUntil,
    /// The remaining, endpoint-specific fields of the body.
    pub(super) fields: Map<String, Value>,
}

impl FromRequest<Shared> for Received {
    type Rejection = ApiError;

    async fn from_request(request: Request, api: &Shared) -> Result<Self, ApiError> {
        let mut by = request.extensions().get().cloned().unwrap_or(Author::from(Credential::None));
        let audience = request.extensions().get().copied().unwrap_or(Audience::Public);
        let mut fields = json_object(request.into_body()).await?;
        // The SQL functions pass the calling database role in `by`. For any other client, the field
        // is left in the body and rejected as unknown, so the author cannot be forged.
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
    /// Decodes the body, treating `null` fields as omitted.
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
            // On the switchover endpoint, a string in `scheduled_at` never causes a decoding error.
            // The request must therefore be for an endpoint that does not support scheduling.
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

    /// Resolves a member name or number.
    pub(super) fn node(&self, name: &str) -> Result<NodeId, ApiError> {
        self.api.control().node_called(name).map_err(ApiError::bad_request)
    }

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
            // Patroni returns 404 in this case.
            RequestEnd::Refused(why @ Refusal::NoSwitchoverScheduled) => {
                error(ErrorCode::NotFound, why.to_string())
            }
            RequestEnd::Refused(why) => error(ErrorCode::Refused, why.text(audience)),
            RequestEnd::NotAccepted(why) => error(ErrorCode::NoRaftLeader, why),
            RequestEnd::Unknown(why) => error(ErrorCode::OutcomeUnknown, why),
        }
    }
}

/// Removes and decodes a field that is not part of the request struct.
pub(super) fn take<T: DeserializeOwned>(
    fields: &mut Map<String, Value>,
    key: &str,
) -> Result<Option<T>, ApiError> {
    serde_json::from_value(fields.remove(key).unwrap_or_default()).map_err(|why| invalid(key, why))
}

/// Builds the error for an invalid field, replacing the Rust integer types in serde's message with
/// plain descriptions.
fn invalid(key: &str, why: impl ToString) -> ApiError {
    let why = why.to_string().replace("expected u64", "expected a whole number");
    let why = why.replace("expected u32", "expected a whole number up to 4294967295");
    ApiError::bad_request(format!("{key}: {why}"))
}

/// Parses a JSON object, treating an empty body as `{}`.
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
