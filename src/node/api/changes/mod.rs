//! Handlers for the endpoints that change the cluster.
//!
//! Some checks need information from outside the control state, such as member reports or the local
//! PostgreSQL installation. Each handler runs those checks first. Most handlers then submit a
//! [`ClusterRequest`] to the Raft leader.

mod received;
mod schedule;
pub(super) mod settings;

use std::time::Duration;

use axum::extract::Path;
use axum::http::StatusCode;
use pg_replica_protocol::address::Address;
use pg_replica_protocol::control::{
    Author, ClusterRequest, ControlState, FormerArchive, MemberChange, Refusal, RequestOutcome,
    Settings, SettingsChange, UpgradePlan, default_name, lost_backup_protection,
};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Audience, Diagnostic};
use pg_replica_protocol::ha::{Forecaster, MemberRequest, Report, report_limit};
use pg_replica_protocol::ids::{NodeId, StoreId, UnixTime};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::runtime::ForceQuorumRequest;

use super::cluster_client::WaitUntil;
use super::pages::reports::ClusterReports;
use super::requests::{AddMember, Failover, ForceQuorum, MajorUpgrade, Switchover};
use super::response::{ApiError, ApiResult, ErrorCode, json_response};
use super::{ApiState, authorization};

pub(super) use received::Received;
use received::take;
pub use schedule::begin_scheduled_switchovers;

/// How long a request waits for this member's view to be up to date. This allows for a Raft leader
/// election.
const CURRENT_VIEW_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the view is checked during that time.
const CURRENT_VIEW_INTERVAL: Duration = Duration::from_millis(100);

/// The body of a request that takes no parameters other than its path.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NoFields {}

/// Returns the reports once this member's view is up to date, or after [`CURRENT_VIEW_TIMEOUT`].
/// Every change of the Raft leader makes the view stale for a moment, even in a healthy cluster.
async fn await_current_reports(api: &ApiState) -> ClusterReports {
    let deadline = api.backend.now() + CURRENT_VIEW_TIMEOUT;
    loop {
        let reports = api.reports().await;
        let now = api.backend.now();
        if now >= deadline || reports.why_outdated(&api.board.snapshot(), now).is_none() {
            return reports;
        }
        api.backend.pause(CURRENT_VIEW_INTERVAL).await;
    }
}

/// `GET /requests`: recent requests and their outcomes, oldest first.
pub(super) fn page(control: &ControlState, audience: Audience) -> Value {
    let names = control.names();
    let requests = control.requests.iter().map(|known| {
        let (outcome, mut message) = known.outcome.parts();
        if let RequestOutcome::Refused(why) = &known.outcome {
            message = why.text(audience);
        }
        json!({
            "id": known.id.0,
            "request": names.put_into(&known.request.to_string()),
            "by": known.by,
            "outcome": outcome,
            "message": names.put_into(&message),
        })
    });
    requests.collect()
}

/// `POST /switchover`.
pub(super) async fn switchover(received: Received) -> ApiResult {
    let body: Switchover = received.decode()?;
    let from = received.optional_node(body.leader.as_deref())?;
    let to = received.optional_node(body.candidate.as_deref())?;
    let at = body.scheduled_at.as_deref().map(str::parse::<UnixTime>);
    let at = at.transpose().map_err(ApiError::bad_request)?;
    let request = at.map_or(ClusterRequest::Switchover { to }, |at| {
        ClusterRequest::ScheduleSwitchover { at, from, to }
    });
    let api = &received.api;
    let control = received.api.control();
    if received.id.is_some_and(|id| control.outcome_of(id).is_some()) {
        // This is a retry of a recorded request. Skip the checks, which could now fail precisely
        // because the first attempt succeeded.
        return received.execute(request).await;
    }
    let reports = api.reports().await;
    if let Some(why) = unfit_successor(&control, reports.latest.values().map(|it| &it.0), to) {
        return Err(ApiError::new(ErrorCode::Refused, why.text(received.audience)));
    }
    if at.is_none() && !body.interrupt_backups {
        check_backups(api, to).await?;
    }
    if at.is_none() && !body.lose_slots {
        check_slots(api, to).await?;
    }
    if let Some(from) = from.filter(|from| control.elected.primary != Some(*from)) {
        let why = match control.elected.primary {
            Some(primary) => format!("the primary is {primary}, not {from}"),
            None => format!("the cluster has no primary, so {from} is not the primary"),
        };
        return Err(ApiError::new(ErrorCode::NotPrimary, why));
    }
    if let Some(at) = at.filter(|at| at.0 <= api.backend.wall_ms()) {
        return Err(ApiError::bad_request(format!("{at} is in the past")));
    }
    let mut response = received.execute(request).await?;
    if at.is_some() {
        *response.status_mut() = StatusCode::ACCEPTED;
    }
    Ok(response)
}

/// `DELETE /switchover`: cancels the scheduled switchover.
pub(super) async fn cancel_switchover(received: Received) -> ApiResult {
    let NoFields {} = received.decode()?;
    // I10: let the Raft leader decide whether there is anything to cancel. The local control state
    // may be stale, and if this is a retry, the first attempt may already have canceled the
    // switchover.
    received.execute(ClusterRequest::CancelSwitchover { scheduled: None }).await
}

/// Rejects the switchover if it would interrupt a base backup. Restarting or promoting the source
/// server aborts the backup, which then has to start from scratch.
async fn check_backups(api: &ApiState, to: Option<NodeId>) -> Result<(), ApiError> {
    let reports = api.reports().await;
    let primary = api.control().elected.primary;
    let source = reports.latest.values().find(|(report, _)| {
        let is_involved = to.is_none() || to == Some(report.node) || primary == Some(report.node);
        report.details.serves_backup && is_involved
    });
    let Some((source, _)) = source else { return Ok(()) };
    let why = format!(
        "a base backup is being taken from {}, and this switchover would interrupt it. Wait for \
         the backup to finish (see `pg_replica status`), choose another member, or use \
         `--interrupt-backups` (`\"interrupt_backups\": true` over HTTP)",
        source.node
    );
    Err(ApiError::new(ErrorCode::Refused, why))
}

/// Rejects the switchover if a replication slot would be lost. It takes several seconds for a new
/// slot to be copied to a standby. Promoting the standby before then loses the slot, and forces the
/// subscriber to resynchronize all its data.
async fn check_slots(api: &ApiState, to: Option<NodeId>) -> Result<(), ApiError> {
    let reports = api.reports().await;
    let control = api.control();
    let all = reports.latest.values().map(|(report, _)| report);
    let Some((node, slot)) = slot_lost_by_switchover(&control, all, to) else { return Ok(()) };
    let why = format!(
        "replication slot {slot:?} has not been copied to {node} yet, so this switchover would \
         lose the slot. Copying usually takes less than a minute (see `pg_replica status`). To \
         switch over anyway, use `--lose-slots` (`\"lose_slots\": true` over HTTP)"
    );
    Err(ApiError::new(ErrorCode::Refused, why))
}

/// Checks whether every switchover candidate is missing a replication slot. If so, returns the
/// first candidate and the name of a slot that it is missing.
fn slot_lost_by_switchover<'a>(
    control: &'a ControlState,
    reports: impl Iterator<Item = &'a Report> + Clone,
    to: Option<NodeId>,
) -> Option<(NodeId, &'a String)> {
    let forecaster = Forecaster::new(control, reports.clone(), None);
    blocker_if_all_blocked(control, reports, to, |it| {
        Some((it.node, forecaster.missing_slots(it).next()?))
    })
}

/// Checks whether any switchover candidate could serve clients after promotion. If not, returns the
/// reason.
fn unfit_successor<'a>(
    control: &ControlState,
    reports: impl Iterator<Item = &'a Report>,
    to: Option<NodeId>,
) -> Option<Diagnostic> {
    blocker_if_all_blocked(control, reports, to, |it| {
        Some(diagnostic!("{} cannot serve as primary: {}", it.node, it.unfitness()?))
    })
}

/// Checks whether all switchover candidates are blocked. If so, returns the first candidate's
/// blocker.
fn blocker_if_all_blocked<'a, T>(
    control: &ControlState,
    reports: impl Iterator<Item = &'a Report>,
    to: Option<NodeId>,
    blocker: impl Fn(&'a Report) -> Option<T>,
) -> Option<T> {
    let successors = reports
        .filter(|it| control.elected.primary != Some(it.node) && control.is_candidate(it.node))
        .filter(|it| to.is_none_or(|to| to == it.node));
    successors.map(blocker).collect::<Option<Vec<_>>>()?.into_iter().next()
}

/// `POST /failover`. As in Patroni, a request that specifies `leader` is treated as a switchover.
pub(super) async fn failover(received: Received) -> ApiResult {
    if received.fields.get("leader").is_some_and(|leader| !leader.is_null()) {
        return switchover(received).await;
    }
    let Failover { candidate, accept_data_loss } = received.decode()?;
    if candidate.is_empty() {
        let why = "a failover requires a candidate, such as {\"candidate\": \"db2\"}";
        return Err(ApiError::bad_request(why));
    }
    let to = Some(received.node(&candidate)?);
    received.execute(ClusterRequest::Failover { to, accept_data_loss }).await
}

/// `POST /upgrade`.
pub(super) async fn upgrade(received: Received) -> ApiResult {
    let request: MajorUpgrade = received.decode()?;
    let plan = UpgradePlan {
        to: request.version,
        check_only: request.check,
        max_pause_seconds: request.max_pause_seconds.unwrap_or(UpgradePlan::DEFAULT_PAUSE_S),
        keep: received.optional_node(request.keep.as_deref())?,
        lose_slots: request.lose_slots,
        archive_command: request.archive_command,
        trust_functions: request.trust_functions,
        reindex_later: request.reindex_later,
    };
    received.execute(ClusterRequest::Upgrade(plan)).await
}

/// `DELETE /upgrade`.
pub(super) async fn cancel_upgrade(received: Received) -> ApiResult {
    let NoFields {} = received.decode()?;
    received.execute(ClusterRequest::CancelUpgrade).await
}

/// `POST /release/finalize`.
pub(super) async fn finalize_release(received: Received) -> ApiResult {
    let NoFields {} = received.decode()?;
    received.execute(ClusterRequest::FinalizeRelease).await
}

/// The body of a [`DirectRequest`](super::requests::DirectRequest).
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RequestedMember {
    /// Defaults to the member that receives the request.
    member: Option<String>,
}

/// `POST /restart`, `/reload` and similar endpoints. These requests bypass Raft, so they are not
/// deduplicated by ID. Patroni's `force` field is accepted but ignored.
pub(super) async fn member_request(request: MemberRequest, mut received: Received) -> ApiResult {
    take::<bool>(&mut received.fields, "force")?;
    let conditions = (request == MemberRequest::Restart).then(|| restart_conditions(&mut received));
    let RequestedMember { member } = received.decode()?;
    let api = &received.api;
    let node = received.optional_node(member.as_deref())?.unwrap_or(api.board.snapshot().node);
    if let Some((role, only_if_pending)) = conditions.transpose()? {
        check_restart(api, node, role.as_deref(), only_if_pending).await?;
    }
    if request == MemberRequest::Reinitialize {
        check_reinitialize(api, node).await?;
    }
    tracing::info!("{} requested {request} of {node}", received.by);
    let outcome = api.backend.member_request(node, request).await;
    record_member_request(api, received.by, node, request, outcome.clone()).await;
    member_response(api, outcome, received.audience)
}

/// Rejects a reinit request unless the reports show a working primary. The target member cannot
/// check this itself, because its control state may still list a primary whose host failed long
/// ago.
async fn check_reinitialize(api: &ApiState, node: NodeId) -> Result<(), ApiError> {
    let reports = await_current_reports(api).await;
    let snapshot = api.board.snapshot();
    let view = reports.view(&snapshot, api.backend.now());
    if view.has_sound_primary() {
        return Ok(());
    }
    // If our view is stale, return a code that makes the client try another member.
    let code = if view.why_stale.is_some() { ErrorCode::NoRaftLeader } else { ErrorCode::Refused };
    let why = format!(
        "refusing to replace the data on {node}, which may be the best remaining copy; no primary \
         is known to be working, so check `pg_replica status` first"
    );
    Err(ApiError::new(code, why))
}

/// Extracts Patroni's restart conditions, `role` and `restart_pending`. Patroni's `timeout` is
/// ignored. Instead, `timing.restart_ms` limits how long a primary may take to restart before it is
/// replaced.
fn restart_conditions(received: &mut Received) -> Result<(Option<String>, bool), ApiError> {
    let fields = &mut received.fields;
    fields.remove("timeout");
    Ok((take(fields, "role")?, take(fields, "restart_pending")?.unwrap_or_default()))
}

async fn check_restart(
    api: &ApiState,
    node: NodeId,
    role: Option<&str>,
    only_if_pending: bool,
) -> Result<(), ApiError> {
    let is_primary = api.control().elected.primary == Some(node);
    let unmet = |why| Err(ApiError::new(ErrorCode::Unavailable, why));
    match role {
        Some("primary") if !is_primary => return unmet(format!("{node} is not the primary")),
        Some("replica") if is_primary => return unmet(format!("{node} is the primary")),
        Some("primary" | "replica") | None => {}
        Some(other) => {
            let why = format!("role must be \"primary\" or \"replica\", not {other:?}");
            return Err(ApiError::bad_request(why));
        }
    }
    let reports = api.reports().await;
    let report = reports.latest.get(&node).map(|(report, _)| report);
    if only_if_pending && report.is_some_and(|report| report.details.pending_restart.is_empty()) {
        return unmet(format!("{node} has no parameter changes that require a restart"));
    }
    Ok(())
}

/// `POST /force-quorum`. The request bypasses Raft and is safe to retry without an ID.
pub(super) async fn force_quorum(received: Received) -> ApiResult {
    let ForceQuorum { lost, dry_run: is_preview } = received.decode()?;
    if lost.is_empty() {
        let why = "\"lost\" must be a list of members, such as [\"db1\", \"db2\"]";
        return Err(ApiError::bad_request(why));
    }
    // On a retry, the lost members have already been removed, so also look up former names.
    let control = received.api.control();
    let node = |name: &String| {
        received.node(name).or_else(|error| {
            let former = control.former_names.iter().rfind(|(_, former)| *former == name);
            former.map(|(node, _)| *node).ok_or(error)
        })
    };
    let lost = lost.iter().map(node).collect::<Result<_, _>>()?;
    let request = ForceQuorumRequest { lost, is_preview, by: received.by.to_string() };
    let outcome = received.api.backend.force_quorum(request).await;
    member_response(&received.api, outcome, received.audience)
}

fn member_response(api: &ApiState, outcome: RequestOutcome, audience: Audience) -> ApiResult {
    match outcome {
        RequestOutcome::Done(what) => {
            let message = api.control().names().put_into(&what);
            Ok(json_response(StatusCode::OK, &json!({ "message": message })))
        }
        RequestOutcome::Pending => Ok(json_response(StatusCode::ACCEPTED, &json!({}))),
        RequestOutcome::Refused(why) => Err(ApiError::new(ErrorCode::Refused, why.text(audience))),
        RequestOutcome::Unknown(why) => Err(ApiError::new(ErrorCode::OutcomeUnknown, why)),
    }
}

/// Records a member request in the history. If there is no Raft leader, the request is just written
/// to the log. It is not refused, because operators must still be able to repair a cluster that has
/// lost its quorum.
async fn record_member_request(
    api: &ApiState,
    by: Author,
    node: NodeId,
    request: MemberRequest,
    outcome: RequestOutcome,
) {
    let silence_max = report_limit(&api.control().settings.timing) * 2;
    let backend = &api.backend;
    let answered_at = api.board.snapshot().leader_answered_at;
    if answered_at.is_some_and(|at| backend.now().since(at) < silence_max) {
        let request = ClusterRequest::RecordMemberRequest { node, request, outcome };
        backend
            .send_request(backend.new_request_id(), request, Some(by), WaitUntil::Accepted)
            .await;
    } else {
        tracing::warn!(
            "could not add a history entry for `{request} {node}` (requested by {by}): no Raft \
             leader is responding"
        );
    }
}

/// `PATCH /config`.
pub(super) async fn configure(mut received: Received) -> ApiResult {
    let is_confirmed: bool = take(&mut received.fields, "confirm")?.unwrap_or_default();
    let api = &received.api;
    let control = received.api.control();
    let mut current = control.settings.clone();
    // I10: a retry must produce the same request as the first attempt, or the cluster will refuse
    // the retry. A `timing` patch is merged with the current settings, which the first attempt may
    // have changed. For example, if the first attempt expected version 4, a naive retry would
    // expect version 5. We therefore reuse the version and timing of the recorded request.
    let first = control.requests.iter().find(|known| Some(known.id) == received.id);
    if let Some(ClusterRequest::Configure(first)) = first.map(|known| &known.request) {
        current.version = first.expected_version.unwrap_or(current.version);
        current.timing = first.timing.clone().unwrap_or(current.timing);
    }
    let request = settings::request(&received.fields, &current).map_err(ApiError::bad_request)?;
    if let ClusterRequest::Configure(change) = &request {
        // Authorize first, because validation runs PostgreSQL with the caller's values.
        authorization::require(api, request.needs(), &received.by)?;
        if let Ok(next) = current.after(change) {
            check_protection(&control, &next, is_confirmed)?;
        }
        check_on_host(&received, change).await?;
    }
    received.execute(request).await
}

/// Validates the new values against this host's PostgreSQL and pgBackRest.
async fn check_on_host(received: &Received, change: &SettingsChange) -> Result<(), ApiError> {
    let checked = received.api.backend.check_settings(change.clone()).await;
    checked.map_err(|why| ApiError::bad_request(why.text(received.audience)))
}

/// Guards against an outdated or incomplete settings file. Such a file could silently disable
/// backups or backup encryption, or cause WAL from two major versions to be mixed in one archive.
fn check_protection(
    control: &ControlState,
    next: &Settings,
    is_confirmed: bool,
) -> Result<(), ApiError> {
    let risk = match control.former_archive_in(next) {
        Some(why @ FormerArchive::Restored) => {
            return Err(ApiError::new(ErrorCode::Refused, why));
        }
        Some(why @ FormerArchive::PossiblyRestored) => Some(why.to_string()),
        None => lost_backup_protection(&control.settings.backup, &next.backup).map(String::from),
    };
    match risk {
        Some(why) if !is_confirmed => Err(ApiError::new(ErrorCode::ConfirmationRequired, why)),
        Some(_) | None => Ok(()),
    }
}

/// `PUT /config`. The response lists the settings that differ from the current ones.
pub(super) async fn apply_settings(mut received: Received) -> ApiResult {
    let is_dry_run: bool = take(&mut received.fields, "dry_run")?.unwrap_or_default();
    let is_confirmed: bool = take(&mut received.fields, "confirm")?.unwrap_or_default();
    if !received.fields.contains_key("mode") {
        // Do not fall back to the default, because an accidental mode change could block writes.
        return Err(ApiError::bad_request(
            "mode is missing from the settings; set it to \"quorum-sync\" or \"async\"",
        ));
    }
    let wanted = settings::read_settings(&received.fields).map_err(ApiError::bad_request)?;
    let api = received.api.clone();
    let reports = await_current_reports(&api).await;
    if let Some(why) = reports.why_outdated(&api.board.snapshot(), api.backend.now()) {
        // Refuse the request, because the local settings may be stale and the comparison could be
        // wrong.
        return Err(ApiError::new(ErrorCode::NoRaftLeader, why));
    }
    let current = &api.control().configured_settings();
    if !current.hba.is_empty() && !received.fields.contains_key("hba") {
        // Accidentally omitting `hba` must not lock out every application.
        return Err(ApiError::bad_request(
            "hba is missing from the settings, but the cluster has client authentication rules; \
             copy them from `pg_replica config show`, or specify `hba = []` to remove them",
        ));
    }
    let differences = settings::differences(&wanted, current, received.audience);
    let change = settings::change_to(&wanted, current);
    check_protection(&api.control(), &wanted, is_confirmed || is_dry_run)?;
    check_on_host(&received, &change).await?;
    if !is_dry_run && !differences.is_empty() {
        received.execute(ClusterRequest::Configure(change)).await?;
    }
    Ok(json_response(StatusCode::OK, &json!({ "differences": differences })))
}

/// `POST /members`: adds a member whose node is already running.
pub(super) async fn add_member(received: Received) -> ApiResult {
    let mut new: AddMember = received.decode()?;
    let node = received.node(&new.member)?;
    if new.postgres.is_none() && !new.witness {
        return Err(ApiError::bad_request(
            "field \"postgres\" is missing; specify PostgreSQL's address as HOST:PORT, or set \
             \"witness\"",
        ));
    }
    if node == NodeId::default() {
        return Err(ApiError::bad_request("member numbers start at 1"));
    }
    // I10: on a retry, the name may already belong to the member being added. Do not treat that as
    // a conflict.
    let is_taken = |name: &str| received.node(name).is_ok_and(|it| it != node);
    new.name = new.name.or_else(|| default_name(&new.address.parse().ok()?, is_taken));
    let why = match received.api.backend.store_id_at(node, new.address.clone()).await {
        Ok(store_id) if store_id != StoreId::default() => {
            return received
                .execute(ClusterRequest::AddMember { node, member: new.member(store_id) })
                .await;
        }
        Ok(_) => "pg_replica is still starting on that host; try again shortly".into(),
        Err(why) => format!("{why:#}"),
    };
    Err(ApiError::new(ErrorCode::MemberUnreachable, format!("could not add {node}: {why}")))
}

/// `DELETE /members/<member>`. The member's number can never be reused.
pub(super) async fn remove_member(Path(name): Path<String>, received: Received) -> ApiResult {
    let node = received.node(&name)?;
    let NoFields {} = received.decode()?;
    received.execute(ClusterRequest::RemoveMember { node }).await
}

/// `PATCH /members/<member>`: changes the member's name, tags or addresses.
pub(super) async fn change_member(Path(name): Path<String>, mut received: Received) -> ApiResult {
    let force: bool = take(&mut received.fields, "force")?.unwrap_or_default();
    let node = received.node(&name)?;
    let change: MemberChange = received.decode()?;
    for (key, text) in [("address", &change.address), ("postgres", &change.postgres)] {
        if let Some(text) = text
            && let Err(why) = text.parse::<Address>()
        {
            return Err(ApiError::bad_request(format!(
                "{key} must be HOST:PORT, but {text:?} {why}"
            )));
        }
    }
    let Some(store_id) = received.api.control().members.get(&node).map(|it| it.store_id) else {
        return Err(ApiError::new(ErrorCode::NotFound, Refusal::NotAMember(node).to_string()));
    };
    if let Some(address) = &change.address
        && !force
    {
        check_address(&received.api, node, store_id, address).await?;
    }
    received.execute(ClusterRequest::ChangeMember { node, change }).await
}

/// Verifies that the member responds at its new address, because the other members will stop using
/// the old one.
async fn check_address(
    api: &ApiState,
    node: NodeId,
    store_id: StoreId,
    address: &str,
) -> Result<(), ApiError> {
    let why = match api.backend.store_id_at(node, address.to_owned()).await {
        Ok(found) if found == store_id => return Ok(()),
        Ok(_) => {
            format!("the pg_replica process at {address} does not have the Raft store of {node}")
        }
        Err(why) => format!("{why:#}"),
    };
    let why = format!(
        "could not change the address of {node}: {why}. Start the member at its new address first"
    );
    Err(ApiError::new(ErrorCode::Refused, why))
}
