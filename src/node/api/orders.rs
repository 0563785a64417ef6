//! Requests that change the cluster. A valid request becomes an order, and the response says how
//! the order ended.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{FromRequest, Path, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use pg_replica_protocol::address::Address;
use pg_replica_protocol::control::{
    Author, ControlState, Credential, Member, MemberChange, MemberKind, MemberTags, Order,
    OrderOutcome, Refusal, default_name,
};
use pg_replica_protocol::ha::{Forecaster, OperatorRequest, Report};
use pg_replica_protocol::ids::{CommandId, NodeId, StoreId, UnixTime};
use serde_json::{Map, Value, json};

use crate::runtime::RecoverRequest;

use super::cluster_client::{Backend, OrderEnd, WaitUntil};
use super::response::{ApiError, ErrorCode, json_response};
use super::{ApiState, Shared, rights, settings};

/// The largest accepted body: enough for settings with a few hundred parameters.
const BODY_MAX: usize = 64 << 10;

impl FromRequest<Shared> for RequestFields {
    type Rejection = ApiError;

    /// Reads the JSON object in the body.
    async fn from_request(request: Request, api: &Shared) -> Result<Self, ApiError> {
        let mut by = request.extensions().get().cloned().unwrap_or(Author::from(Credential::None));
        let mut fields = json_object(request.into_body()).await?;
        // The SQL functions name the role that calls them. For all others the field is unknown.
        if let Credential::DatabaseRole(role) = &mut by.credential
            && let Some(Value::String(name)) = fields.remove("by")
        {
            *role = name;
        }
        Ok(Self { fields, by, control: api.board.snapshot().control.clone() })
    }
}

/// Reads a JSON object. An empty body counts as an empty object.
async fn json_object(body: Body) -> Result<Map<String, Value>, ApiError> {
    let bytes = to_bytes(body, BODY_MAX).await.map_err(|_| {
        let why = format!("the body is incomplete or longer than {BODY_MAX} bytes");
        ApiError::new(ErrorCode::TooLarge, why)
    })?;
    if bytes.iter().all(u8::is_ascii_whitespace) {
        return Ok(Map::new());
    }
    match serde_json::from_slice(&bytes) {
        Ok(Value::Object(map)) => Ok(map),
        Ok(_) => Err(ApiError::bad_request("the body must be a JSON object")),
        Err(why) => Err(ApiError::bad_request(format!("the body is not valid JSON: {why}"))),
    }
}

/// Order IDs are below this number, which every JSON parser reads without rounding.
const ORDER_ID_END: u64 = 1 << 53;

/// How an order is sent.
#[derive(Clone)]
pub(super) struct Delivery {
    /// The client's ID, which lets it repeat the order safely, or a new one.
    id: CommandId,
    /// Whether the response comes after the order has ended, and not after it was accepted.
    wait: bool,
    by: Author,
}

/// A request that changes something.
pub(super) struct RequestFields {
    /// The fields of the body. Each is taken out when it is read; the rest are unknown fields.
    fields: Map<String, Value>,
    by: Author,
    /// For the names of members.
    control: Arc<ControlState>,
}

impl RequestFields {
    fn node(&mut self, key: &str) -> Result<Option<NodeId>, ApiError> {
        let named = match self.fields.remove(key) {
            None | Some(Value::Null) => return Ok(None),
            Some(Value::Number(number)) => number.as_u64().map(NodeId),
            Some(Value::String(text)) if text.is_empty() => return Ok(None),
            Some(Value::String(text)) => Some(self.node_called(&text)?),
            Some(Value::Bool(_) | Value::Array(_) | Value::Object(_)) => None,
        };
        let why = || {
            ApiError::bad_request(format!("{key} must be the name of a member, such as \"db2\""))
        };
        named.map(Some).ok_or_else(why)
    }

    fn node_called(&self, name: &str) -> Result<NodeId, ApiError> {
        self.control.node_called(name).map_err(ApiError::bad_request)
    }

    fn flag(&mut self, key: &str) -> Result<Option<bool>, ApiError> {
        match self.fields.remove(key) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::Bool(flag)) => Ok(Some(flag)),
            Some(_) => Err(ApiError::bad_request(format!("{key} must be true or false"))),
        }
    }

    fn number(&mut self, key: &str) -> Result<Option<u64>, ApiError> {
        match self.fields.remove(key) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => match value.as_u64() {
                Some(number) => Ok(Some(number)),
                None => {
                    Err(ApiError::bad_request(format!("{key} must be a whole number, not {value}")))
                }
            },
        }
    }

    fn small_number(&mut self, key: &str) -> Result<Option<u32>, ApiError> {
        let why =
            |_| ApiError::bad_request(format!("{key} must be a whole number up to 4294967295"));
        self.number(key)?.map(u32::try_from).transpose().map_err(why)
    }

    pub(super) fn text(&mut self, key: &str) -> Result<Option<String>, ApiError> {
        match self.fields.remove(key) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) if !text.is_empty() => Ok(Some(text)),
            Some(_) => {
                Err(ApiError::bad_request(format!("{key} must be a string that is not empty")))
            }
        }
    }

    /// What every order can have: an ID, and whether the client waits for the outcome.
    pub(super) fn delivery(&mut self, backend: &dyn Backend) -> Result<Delivery, ApiError> {
        let id = self.number("id")?.map_or_else(|| backend.new_order_id(), CommandId);
        if id.0 >= ORDER_ID_END {
            return Err(ApiError::bad_request(format!("id must be below {ORDER_ID_END} (2^53)")));
        }
        Ok(Delivery { id, wait: self.flag("wait")?.unwrap_or(true), by: self.by.clone() })
    }

    pub(super) fn reject_unknown(self) -> Result<(), ApiError> {
        match self.fields.into_iter().next() {
            None => Ok(()),
            Some((key, _)) if ["schedule", "scheduled_at"].contains(&key.as_str()) => {
                let why = "only a switchover can be scheduled: send this request when it should be \
                           executed";
                Err(ApiError::new(ErrorCode::NotSupported, why))
            }
            Some((key, _)) => Err(ApiError::bad_request(format!("unknown field {key}"))),
        }
    }
}

/// `GET /orders`: the last orders and how they ended, oldest first.
pub(super) fn page(control: &ControlState) -> Value {
    let orders = control.orders.iter().map(|known| {
        let (outcome, message) = known.outcome.parts();
        json!({
            "id": known.id.0,
            "order": known.order.to_string(),
            "by": known.by,
            "outcome": outcome,
            "message": message,
        })
    });
    orders.collect()
}

/// `POST /switchover` with Patroni's `leader`, `candidate` and `scheduled_at`; `to` means the same
/// as `candidate`.
pub(super) async fn switchover(
    State(api): State<Shared>,
    mut fields: RequestFields,
) -> Result<Response, ApiError> {
    let delivery = fields.delivery(&*api.backend)?;
    let leader = fields.node("leader")?;
    let to = fields.node("to")?.or(fields.node("candidate")?);
    let interrupt_backups = fields.flag("interrupt_backups")?.unwrap_or_default();
    let lose_slots = fields.flag("lose_slots")?.unwrap_or_default();
    let at = fields.text("scheduled_at")?;
    fields.reject_unknown()?;
    let control = api.board.snapshot().control.clone();
    let is_repeated = control.outcome_of(delivery.id).is_some();
    if is_repeated {
        // The checks were made the first time, and the answer is known.
        return execute(&api, delivery, switchover_order(at.as_deref(), leader, to)?).await;
    }
    if at.is_none() && !interrupt_backups {
        check_backups(&api, to).await?;
    }
    if at.is_none() && !lose_slots {
        check_slots(&api, to).await?;
    }
    if let Some(leader) = leader
        && control.elected.primary != Some(leader)
    {
        let why = match control.elected.primary {
            Some(primary) => format!("the primary is {primary}, not {leader}"),
            None => format!("the cluster has no primary, so {leader} is not the primary"),
        };
        return Err(ApiError::new(ErrorCode::NotPrimary, why));
    }
    let order = switchover_order(at.as_deref(), leader, to)?;
    let scheduled_at =
        if let Order::ScheduleSwitchover { at, .. } = &order { Some(*at) } else { None };
    if let Some(at) = scheduled_at.filter(|at| at.0 <= api.backend.wall_ms()) {
        return Err(ApiError::bad_request(format!("{at} is in the past")));
    }
    let mut response = execute(&api, delivery, order).await?;
    if scheduled_at.is_some() {
        *response.status_mut() = StatusCode::ACCEPTED;
    }
    Ok(response)
}

fn switchover_order(
    at: Option<&str>,
    from: Option<NodeId>,
    to: Option<NodeId>,
) -> Result<Order, ApiError> {
    let Some(at) = at else { return Ok(Order::Switchover { to }) };
    let at: UnixTime = at.parse().map_err(ApiError::bad_request)?;
    Ok(Order::ScheduleSwitchover { at, from, to })
}

/// `DELETE /switchover`: cancels the scheduled one.
pub(super) async fn cancel_switchover(
    State(api): State<Shared>,
    mut fields: RequestFields,
) -> Result<Response, ApiError> {
    let delivery = fields.delivery(&*api.backend)?;
    fields.reject_unknown()?;
    // I10: the Raft leader decides. This member's control state may be outdated, or may already
    // show the effect of an order that the client now repeats.
    execute(&api, delivery, Order::CancelSwitchover { scheduled: None }).await
}

/// A base backup ends with a restart or a promotion of the server that it is taken from, and a new
/// one begins at zero.
async fn check_backups(api: &ApiState, to: Option<NodeId>) -> Result<(), ApiError> {
    let reports = api.report_cache.get(&api.board, &*api.backend).await;
    let primary = api.board.snapshot().control.elected.primary;
    let source = reports.latest.values().find(|(report, _)| {
        let is_involved = to.is_none() || to == Some(report.node) || primary == Some(report.node);
        report.details.serves_backup && is_involved
    });
    let Some((source, _)) = source else { return Ok(()) };
    let why = format!(
        "a base backup is being taken from {}, and this switchover would end it; wait until it is \
         complete (`pg_replica status`), choose another member, or interrupt it \
         (`--interrupt-backups`, over HTTP `\"interrupt_backups\": true`)",
        source.node
    );
    Err(ApiError::new(ErrorCode::Refused, why))
}

/// A standby gets its copy of a new replication slot after some seconds. If it became primary
/// before that, the slot would be gone, and its subscriber would have to copy all data again.
async fn check_slots(api: &ApiState, to: Option<NodeId>) -> Result<(), ApiError> {
    let reports = api.report_cache.get(&api.board, &*api.backend).await;
    let control = api.board.snapshot().control.clone();
    let all = reports.latest.values().map(|(report, _)| report);
    let Some((node, slot)) = slot_lost_by_switchover(&control, all, to) else { return Ok(()) };
    let why = format!(
        "{node} has no copy of the replication slot {slot} yet, so this switchover would lose the \
         slot; a copy usually takes less than a minute (`pg_replica status`). To give the slot up, \
         use `--lose-slots`, over HTTP `\"lose_slots\": true`"
    );
    Err(ApiError::new(ErrorCode::Refused, why))
}

/// A standby and a slot that it lacks, if every standby that the switchover could choose lacks one.
pub(super) fn slot_lost_by_switchover<'a>(
    control: &'a ControlState,
    reports: impl Iterator<Item = &'a Report> + Clone,
    to: Option<NodeId>,
) -> Option<(NodeId, &'a String)> {
    let forecaster = Forecaster::new(control, reports.clone(), None);
    let lacks = reports
        .filter(|it| control.elected.primary != Some(it.node) && control.is_candidate(it.node))
        .filter(|it| to.is_none_or(|to| to == it.node))
        .map(|it| Some((it.node, forecaster.missing_slots(it).next()?)));
    lacks.collect::<Option<Vec<_>>>()?.into_iter().next()
}

/// `POST /failover` with Patroni's `candidate` (or `to`), and whether data loss is accepted. With
/// `leader` it is a switchover, as in Patroni.
pub(super) async fn failover(
    State(api): State<Shared>,
    mut fields: RequestFields,
) -> Result<Response, ApiError> {
    if fields.fields.get("leader").is_some_and(|leader| !leader.is_null()) {
        return switchover(State(api), fields).await;
    }
    fields.fields.remove("leader");
    let delivery = fields.delivery(&*api.backend)?;
    let to = fields.node("to")?.or(fields.node("candidate")?);
    let accept_data_loss = fields.flag("accept_data_loss")?.unwrap_or_default();
    fields.reject_unknown()?;
    if to.is_none() {
        return Err(ApiError::bad_request(
            "a failover needs a candidate, such as {\"candidate\": \"n2\"}",
        ));
    }
    execute(&api, delivery, Order::Failover { to, accept_data_loss }).await
}

/// `POST /restart`, `/reload` and `/reinitialize`, for the member `node` or else for this one.
pub(super) async fn operator_request(
    api: Shared,
    operator_request: OperatorRequest,
    mut fields: RequestFields,
) -> Result<Response, ApiError> {
    let node = fields.node("node")?.unwrap_or(api.board.snapshot().node);
    if operator_request == OperatorRequest::Restart {
        check_restart(&api, node, &mut fields).await?;
    }
    // These requests do not go through Raft, so the ID has no effect. Patroni's `force` has none
    // either.
    let _ = (fields.number("id")?, fields.flag("force")?);
    let by = fields.by.clone();
    fields.reject_unknown()?;
    tracing::info!("{by} requests: {operator_request} {node}");
    let end = api.backend.operator_request(node, operator_request).await;
    record_request(&api, by, node, operator_request, end.clone()).await;
    answer_of_member(end)
}

/// `POST /recover` with `lost`, a list of members. With `preview`, it only says what would be kept.
pub(super) async fn recover(
    State(api): State<Shared>,
    mut fields: RequestFields,
) -> Result<Response, ApiError> {
    let names = fields.fields.remove("lost").and_then(|it| serde_json::from_value(it).ok());
    let names: Vec<String> = names.filter(|it: &Vec<_>| !it.is_empty()).ok_or_else(|| {
        ApiError::bad_request("lost must be a list of members, such as [\"db1\", \"db2\"]")
    })?;
    // If the request is repeated, the names belong to removed members by now.
    let former = |name: &String| fields.control.former_names.iter().rfind(|it| it.1 == name);
    let node = |name: &String| {
        fields.node_called(name).or_else(|why| former(name).map(|it| *it.0).ok_or(why))
    };
    let lost = names.iter().map(node).collect::<Result<_, _>>()?;
    let is_preview = fields.flag("preview")?.unwrap_or_default();
    // It does not go through Raft, and may be repeated without an ID.
    fields.number("id")?;
    let by = fields.by.to_string();
    fields.reject_unknown()?;
    answer_of_member(api.backend.recover(RecoverRequest { lost, is_preview, by }).await)
}

fn answer_of_member(end: OrderEnd) -> Result<Response, ApiError> {
    match end {
        OrderEnd::Done(what) => Ok(json_response(StatusCode::OK, &json!({ "message": what }))),
        OrderEnd::InProgress => Ok(json_response(StatusCode::ACCEPTED, &json!({}))),
        OrderEnd::Refused(why) => Err(ApiError::new(ErrorCode::Refused, why.to_string())),
        OrderEnd::NotAccepted(why) => Err(ApiError::new(ErrorCode::Refused, why)),
        OrderEnd::Unknown(why) => Err(ApiError::new(ErrorCode::OutcomeUnknown, why)),
    }
}

/// Adds a request to the history. Without a Raft leader, only the log has it: an operator must be
/// able to repair a cluster that has none.
async fn record_request(
    api: &ApiState,
    by: Author,
    node: NodeId,
    request: OperatorRequest,
    end: OrderEnd,
) {
    const LEADER_SILENCE_MAX: Duration = Duration::from_secs(2);
    let outcome = match end {
        OrderEnd::Done(what) => OrderOutcome::Done(what),
        OrderEnd::InProgress => OrderOutcome::Done(String::new()),
        OrderEnd::Refused(why) => OrderOutcome::Refused(why),
        OrderEnd::NotAccepted(why) => OrderOutcome::refused(why),
        OrderEnd::Unknown(why) => OrderOutcome::Unknown(why),
    };
    let answered_at = api.board.snapshot().leader_answered_at;
    if answered_at.is_some_and(|at| api.backend.now().since(at) < LEADER_SILENCE_MAX) {
        let order = Order::RecordRequest { node, request, outcome };
        api.backend
            .send_order(api.backend.new_order_id(), order, Some(by), WaitUntil::Accepted)
            .await;
    } else {
        tracing::warn!("the history lacks `{request} {node}` of {by}: no Raft leader answers");
    }
}

/// Patroni's conditions for a restart: `restart_pending`, and `role`. Its `timeout` has no effect:
/// a primary that does not come back is replaced after `timing.restart_ms`.
async fn check_restart(
    api: &ApiState,
    node: NodeId,
    fields: &mut RequestFields,
) -> Result<(), ApiError> {
    fields.fields.remove("timeout");
    let only_if_pending = fields.flag("restart_pending")?.unwrap_or_default();
    let only_role = fields.text("role")?;
    let is_primary = api.board.snapshot().control.elected.primary == Some(node);
    let unmet = |why| Err(ApiError::new(ErrorCode::Unavailable, why));
    match only_role.as_deref() {
        None => {}
        Some("primary") if !is_primary => return unmet(format!("{node} is not the primary")),
        Some("replica") if is_primary => return unmet(format!("{node} is the primary")),
        Some("primary" | "replica") => {}
        Some(other) => {
            let why = format!("role must be \"primary\" or \"replica\", not {other:?}");
            return Err(ApiError::bad_request(why));
        }
    }
    let reports = api.reports().await;
    let report = reports.latest.get(&node).map(|(report, _)| report);
    if only_if_pending && report.is_some_and(|report| report.details.pending_restart.is_empty()) {
        return unmet(format!("no changed parameter of {node} waits for a restart"));
    }
    Ok(())
}

/// `PATCH /config`.
pub(super) async fn configure(
    State(api): State<Shared>,
    mut fields: RequestFields,
) -> Result<Response, ApiError> {
    let delivery = fields.delivery(&*api.backend)?;
    let control = api.board.snapshot().control.clone();
    let mut present = control.settings.clone();
    // I10: a patch of `timing` is completed from the settings, which have changed if the client
    // repeats it. The repetition must become the same order, or it would be refused.
    let first = control.orders.iter().find(|known| known.id == delivery.id);
    if let Some(Order::Configure(first)) = first.map(|known| &known.order) {
        present.version = first.expected_version.unwrap_or(present.version);
        present.timing = first.timing.clone().unwrap_or(present.timing);
    }
    let order = settings::order(&fields.fields, &present).map_err(ApiError::bad_request)?;
    if let Order::Configure(change) = &order {
        // The check starts PostgreSQL with these values.
        rights::require(&api, order.needs(), &delivery.by)?;
        api.backend.check_settings(change.clone()).await.map_err(ApiError::bad_request)?;
    }
    execute(&api, delivery, order).await
}

/// `POST /members`: adds a member whose node is already running.
pub(super) async fn add_member(
    State(api): State<Shared>,
    mut fields: RequestFields,
) -> Result<Response, ApiError> {
    let delivery = fields.delivery(&*api.backend)?;
    let missing = |key: &str| ApiError::bad_request(format!("{key} is missing"));
    let node = fields.node("node")?.ok_or_else(|| missing("node"))?;
    let address = fields.text("address")?.ok_or_else(|| missing("address"))?;
    let name = fields.text("name")?.or_else(|| {
        // I10: if the order is repeated, the member has that name by now.
        let is_taken = |name: &str| fields.control.node_called(name).is_ok_and(|it| it != node);
        default_name(&address.parse().ok()?, is_taken)
    });
    let witness = fields.flag("witness")?.unwrap_or_default();
    let postgres = fields.text("postgres")?;
    let priority = fields.small_number("priority")?.unwrap_or(Member::DEFAULT_PRIORITY);
    let no_failover = fields.flag("no_failover")?.unwrap_or_default();
    let no_vote = fields.flag("no_vote")?.unwrap_or_default();
    fields.reject_unknown()?;
    let kind = if witness { MemberKind::Witness } else { MemberKind::Data };
    let postgres = match (postgres, kind) {
        (Some(postgres), _) => postgres,
        (None, MemberKind::Witness) => String::new(),
        (None, MemberKind::Data) => return Err(missing("postgres")),
    };
    if node == NodeId::default() {
        return Err(ApiError::bad_request("the numbers of members begin with 1"));
    }
    let store_id = api.backend.store_id_at(node, address.clone()).await.map_err(|why| {
        ApiError::new(ErrorCode::MemberUnreachable, format!("cannot add {node}: {why}"))
    })?;
    if store_id == StoreId::default() {
        let why = format!("cannot add {node}: its node is still starting; try again");
        return Err(ApiError::new(ErrorCode::MemberUnreachable, why));
    }
    let (tags, zone) = (MemberTags { no_vote, ..MemberTags::default() }, None);
    let member =
        Member { name, kind, address, postgres, store_id, priority, no_failover, tags, zone };
    execute(&api, delivery, Order::AddMember { node, member }).await
}

/// `DELETE /members/<node>`: the member's number cannot be used again.
pub(super) async fn remove_member(
    State(api): State<Shared>,
    Path(name): Path<String>,
    mut fields: RequestFields,
) -> Result<Response, ApiError> {
    let delivery = fields.delivery(&*api.backend)?;
    let node = fields.node_called(&name)?;
    fields.reject_unknown()?;
    execute(&api, delivery, Order::RemoveMember { node }).await
}

/// `PATCH /members/<node>`: changes the member's name, tags and addresses.
pub(super) async fn tag_member(
    State(api): State<Shared>,
    Path(name): Path<String>,
    mut fields: RequestFields,
) -> Result<Response, ApiError> {
    let delivery = fields.delivery(&*api.backend)?;
    let node = fields.node_called(&name)?;
    let change = MemberChange {
        name: fields.text("name")?,
        address: address(&mut fields, "address")?,
        postgres: address(&mut fields, "postgres")?,
        priority: fields.small_number("priority")?,
        no_failover: fields.flag("no_failover")?,
        no_load_balance: fields.flag("no_load_balance")?,
        no_sync: fields.flag("no_sync")?,
        no_vote: fields.flag("no_vote")?,
        delay_seconds: fields.small_number("delay_seconds")?,
    };
    let force = fields.flag("force")?.unwrap_or_default();
    fields.reject_unknown()?;
    let control = api.board.snapshot().control.clone();
    let Some(member) = control.members.get(&node) else {
        return Err(ApiError::new(ErrorCode::NotFound, format!("{node} is not a member")));
    };
    if let Some(address) = change.address.as_ref().filter(|_| !force) {
        check_address(&api, node, member.store_id, address).await?;
    }
    execute(&api, delivery, Order::ChangeMember { node, change }).await
}

/// From now on the others look for the member there, so its node has to answer.
async fn check_address(
    api: &ApiState,
    node: NodeId,
    store_id: StoreId,
    address: &str,
) -> Result<(), ApiError> {
    let why = match api.backend.store_id_at(node, address.to_owned()).await {
        Ok(found) if found == store_id => return Ok(()),
        Ok(_) => format!("another node than that of {node} answers at {address}"),
        Err(why) => why,
    };
    let why = format!("cannot move {node}: {why}. Start its node at the new address first");
    Err(ApiError::new(ErrorCode::Refused, why))
}

/// An address that the other members can use.
fn address(fields: &mut RequestFields, key: &str) -> Result<Option<String>, ApiError> {
    let Some(text) = fields.text(key)? else { return Ok(None) };
    match text.parse::<Address>() {
        Ok(_) => Ok(Some(text)),
        Err(why) => {
            Err(ApiError::bad_request(format!("{key} must be HOST:PORT, and {text:?} {why}")))
        }
    }
}

/// Sends the order and responds with its outcome.
pub(super) async fn execute(
    api: &ApiState,
    delivery: Delivery,
    order: Order,
) -> Result<Response, ApiError> {
    rights::require(api, order.needs(), &delivery.by)?;
    let (id, wait, by) = (delivery.id, delivery.wait, Some(delivery.by));
    let until = if wait { WaitUntil::Ended } else { WaitUntil::Accepted };
    let end = api.backend.send_order(id, order, by, until).await;
    let refused = |code, message| ApiError { code, message, id: Some(id.0) };
    match end {
        OrderEnd::Done(text) => {
            let body = json!({ "id": id.0, "outcome": "done", "message": text });
            Ok(json_response(StatusCode::OK, &body))
        }
        OrderEnd::InProgress => {
            let message = format!("accepted; GET /orders shows the outcome of order {}", id.0);
            let body = json!({ "id": id.0, "outcome": "in progress", "message": message });
            Ok(json_response(StatusCode::ACCEPTED, &body))
        }
        // Patroni's status for this case.
        OrderEnd::Refused(why @ Refusal::NoSwitchoverScheduled) => {
            Err(refused(ErrorCode::NotFound, why.to_string()))
        }
        OrderEnd::Refused(why) => Err(refused(ErrorCode::Refused, why.to_string())),
        OrderEnd::NotAccepted(why) => Err(refused(ErrorCode::NoRaftLeader, why)),
        OrderEnd::Unknown(why) => Err(refused(ErrorCode::OutcomeUnknown, why)),
    }
}
