//! What an operator's client does in several requests: waiting until a member can stop, and the
//! rolling restart. The command line and the simulator both run this code.

use std::fmt::Display;
use std::future::Future;
use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::control::MemberRequest;
use pg_replica_protocol::health::HealthCode;
use pg_replica_protocol::ids::Moment;

use super::requests::{ApiRequest, DirectRequest, Switchover};
use super::{MemberStatus, PostgresState, Status};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for the members to apply the settings. This normally takes one heartbeat.
const SETTINGS_LIMIT: Duration = Duration::from_secs(20);
/// Commits that stay blocked for this long are not just waiting out a brief disturbance.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// A restart is complete once PostgreSQL has been reported as running for this long.
const SETTLED_AFTER: Duration = Duration::from_secs(1);
/// The restart is considered to have failed if the member still reports a blocker after this time.
const PROBLEM_AFTER: Duration = Duration::from_secs(10);
/// How long to wait for PostgreSQL to come back before reporting an error.
const RESTART_LIMIT: Duration = Duration::from_mins(2);
/// How long to wait for a member to become safe to stop.
const CAN_STOP_LIMIT: Duration = Duration::from_secs(20);

/// A client of the HTTP API.
pub trait Operator: Sync {
    /// Why a request has failed, or why a procedure has given up.
    type Error: Display + From<ProcedureError> + Send;

    /// Fetches the status from any member.
    fn status(&self) -> impl Future<Output = Result<Status, Self::Error>> + Send;
    /// Sends a request, and waits for its outcome.
    fn request(&self, request: ApiRequest) -> impl Future<Output = Result<(), Self::Error>> + Send;
    /// Reads the monotonic clock.
    fn now(&self) -> Moment;
    /// Waits until `span` has passed on that clock.
    fn pause(&self, span: Duration) -> impl Future<Output = ()> + Send;
    /// Tells the operator what the procedure is waiting for.
    fn note_wait(&self, why: &str);
}

/// Why a procedure has given up.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum ProcedureError {
    /// There is no member with this name.
    #[display("{_0} is not a member; see `pg_replica status`")]
    UnknownMember(String),
    /// The cluster is not in a state that allows the next step.
    Refused(String),
}

fn refused<T, E: From<ProcedureError>>(why: String) -> Result<T, E> {
    Err(ProcedureError::Refused(why).into())
}

/// Waits until the named member is safe to stop. If no member is given, waits until any one member
/// could be stopped safely.
pub async fn wait_until_stoppable<O: Operator>(
    operator: &O,
    member: Option<&str>,
    limit: Duration,
) -> Result<Status, O::Error> {
    let started = operator.now();
    let mut last_noted = None;
    let mut not_before = started;
    loop {
        let now = operator.now();
        let why = match operator.status().await {
            Ok(status) => match stop_blocker(&status, member)? {
                None if is_newer_than(&status, now.since(not_before)) => return Ok(status),
                None => None,
                Some(why) => Some(ProcedureError::Refused(why).into()),
            },
            Err(why) => Some(why),
        };
        if let Some(why) = why {
            if now.since(started) >= limit {
                return Err(why);
            }
            let text = why.to_string();
            if last_noted.as_ref() != Some(&text) {
                operator.note_wait(&text);
            }
            last_noted = Some(text);
            not_before = now;
        }
        operator.pause(POLL_INTERVAL).await;
    }
}

fn stop_blocker(status: &Status, member: Option<&str>) -> Result<Option<String>, ProcedureError> {
    if status.raft_leader_unreachable.is_some() || status.epoch == 0 {
        let why = "the Raft leader is unreachable, or the cluster has not been bootstrapped yet; \
                   see `pg_replica status`";
        return Ok(Some(why.into()));
    }
    let unknown = |name: &str| ProcedureError::UnknownMember(name.into());
    let named = member.map(|name| status.member(name).ok_or_else(|| unknown(name))).transpose()?;
    let mut asked = status.members.iter().filter(|it| named.is_none_or(|named| named == *it));
    let needed = asked.find_map(|it| Some((&it.member, it.stop_blocker.as_ref()?)));
    Ok(needed.map(|(member, why)| format!("{member} cannot stop now: {why}")))
}

/// Whether every live member has reported within `age_max`.
///
/// A member that has just died still appears to be alive until its last report expires. If n2
/// crashed a moment before `can-stop n3` was run, we could wrongly approve stopping n3. The caller
/// therefore requires reports that were sent after the command started.
fn is_newer_than(status: &Status, age_max: Duration) -> bool {
    alive(status).all(|it| it.report_age_ms.map(Duration::from_millis) < Some(age_max))
}

fn alive(status: &Status) -> impl Iterator<Item = &MemberStatus> {
    status.members.iter().filter(|member| member.state != PostgresState::Unknown)
}

/// Waits until the member can restart without blocking writes.
pub async fn wait_until_restartable<O: Operator>(
    operator: &O,
    member: &str,
) -> Result<Status, O::Error> {
    wait_until_stoppable(operator, Some(member), CAN_STOP_LIMIT).await.or_else(|why| {
        refused(format!(
            "{why}; to restart anyway and accept a pause in writes, use `pg_replica restart \
             --force`"
        ))
    })
}

/// Restarts PostgreSQL on one member, and waits until it is back.
pub async fn restart<O: Operator>(operator: &O, member: &str) -> Result<(), O::Error> {
    let request = DirectRequest { member: member.into(), request: MemberRequest::Restart };
    operator.request(request.into()).await?;
    wait_until_running(operator, member).await
}

/// A restart of several members, one at a time.
#[derive(Debug)]
pub struct RollingRestart {
    /// The members to restart, in order.
    pub members: Vec<String>,
    /// Whether commits were already blocked before the restart; see [`has_stuck_primary`].
    is_stuck: bool,
}

impl RollingRestart {
    /// Plans a restart of these members.
    pub fn of<'a>(members: impl Iterator<Item = &'a MemberStatus>) -> Self {
        Self { members: in_restart_order(members), is_stuck: false }
    }

    /// Plans a restart of the members that need one. A member knows that only once it has applied
    /// the current settings.
    pub async fn of_pending<O: Operator>(operator: &O) -> Result<Self, O::Error> {
        let started = operator.now();
        let mut is_stuck = true;
        loop {
            let waited = operator.now().since(started);
            let status = operator.status().await?;
            is_stuck &= has_stuck_primary(&status);
            let is_known = is_newer_than(&status, waited) && why_unknown(&status).is_none();
            let is_decided = !is_stuck || waited >= STUCK_AFTER;
            // A member that lags behind does not hold up the others, but `run` then fails.
            if (is_known && is_decided) || waited >= SETTINGS_LIMIT {
                return Ok(Self { members: pending(&status), is_stuck });
            }
            operator.pause(POLL_INTERVAL).await;
        }
    }

    /// Restarts the members in up to two passes. With `force`, a restart may block writes. Returns
    /// the members that were skipped because they are not responding.
    ///
    /// The second pass is needed because some parameters must be at least as high on a standby as
    /// on the primary. Suppose that `max_connections` is lowered from 200 to 100. The standbys must
    /// keep the old value until the primary uses the new one. They therefore still need a restart
    /// after the first pass, and a switchover would not help. Instead, the primary is restarted in
    /// place, and the second pass applies the new value on the standbys.
    pub async fn run<O: Operator>(
        mut self,
        operator: &O,
        force: bool,
    ) -> Result<Vec<String>, O::Error> {
        for _ in 0..2 {
            for member in &self.members {
                self.restart_one(operator, member, force).await?;
            }
            self.members = pending(&operator.status().await?);
        }

        let status = operator.status().await?;
        if let Some(why) = why_unknown(&status) {
            return refused(format!(
                "could not tell whether a restart is still pending, because {why}; see \
                 `pg_replica status`"
            ));
        }
        let left = pending(&status).join(", ");
        if !left.is_empty() {
            return refused(format!(
                "a restart is still pending on {left}; see `pg_replica status`"
            ));
        }
        let silent = status.members.iter().filter(|it| it.state == PostgresState::Unknown);
        Ok(silent.filter(|it| !it.postgres.is_empty()).map(|it| it.member.clone()).collect())
    }

    async fn restart_one<O: Operator>(
        &self,
        operator: &O,
        member: &str,
        force: bool,
    ) -> Result<(), O::Error> {
        let mut status = operator.status().await?;
        let is_remedy = self.is_stuck && has_stuck_primary(&status);
        if !force && !is_remedy {
            status = wait_until_restartable(operator, member).await?;
        }
        let can_switch_over =
            status.member(member).is_some_and(|it| it.is_primary && it.stop_blocker.is_none());
        if !can_switch_over || pending(&status).iter().any(|other| other != member) {
            return restart(operator, member).await;
        }
        let switchover = Switchover { leader: Some(member.into()), ..Switchover::default() };
        operator.request(switchover.into()).await?;
        wait_until_running(operator, member).await
    }
}

/// Why the status may not list every pending restart. The Raft leader's own member has the newest
/// settings, so all members have applied those if they agree on the version.
fn why_unknown(status: &Status) -> Option<String> {
    if status.raft_leader_unreachable.is_some() {
        return Some("the Raft leader is unreachable".into());
    }
    let newest = alive(status).filter_map(|member| member.settings_version).max();
    let is_behind =
        |it: &&MemberStatus| it.settings_version.is_none() || it.settings_version < newest;
    let behind = alive(status).find(is_behind)?;
    Some(format!("{} has not applied the settings yet", behind.member))
}

/// Whether commits are blocked even though the primary is promoted and running. A restart with new
/// parameters may fix that. During an election or promotion, however, a restart would only prolong
/// the outage.
fn has_stuck_primary(status: &Status) -> bool {
    status.health.failing(HealthCode::CommitsBlocked).is_some()
        && status.members.iter().any(|member| member.is_primary)
}

fn pending(status: &Status) -> Vec<String> {
    in_restart_order(alive(status).filter(|member| member.details.needs_restart()))
}

/// Sorts the members into restart order. The list starts with the standbys that can safely be
/// stopped, and ends with the primary. For example, if n2 is unhealthy, commits depend on n3.
/// Restarting n2 first may fix it, which makes n3 safe to stop.
fn in_restart_order<'a>(members: impl Iterator<Item = &'a MemberStatus>) -> Vec<String> {
    let in_order = members.sorted_by_key(|it| (it.is_primary, it.stop_blocker.is_some()));
    in_order.map(|member| member.member.clone()).collect()
}

/// Waits for PostgreSQL to come back up, so that the next member can be restarted safely.
async fn wait_until_running<O: Operator>(operator: &O, name: &str) -> Result<(), O::Error> {
    let started = operator.now();
    let mut runs_since = None;
    while operator.now().since(started) < RESTART_LIMIT {
        operator.pause(POLL_INTERVAL).await;
        let Ok(status) = operator.status().await else { continue };
        let now = operator.now();
        // The member may keep reporting an old blocker until it retries the operation that failed.
        let problem =
            status.member(name).and_then(|member| status.health.blocker_of(&member.member));
        if let Some(problem) = problem
            && now.since(started) > PROBLEM_AFTER
        {
            return refused(problem.to_string());
        }
        let runs = status.member(name).is_some_and(|member| {
            matches!(member.state, PostgresState::Running | PostgresState::Streaming)
                && member.in_progress.is_none()
                && problem.is_none()
        });
        // A slightly stale status may still show the old server as running.
        runs_since = runs.then(|| runs_since.unwrap_or(now));
        if runs_since.is_some_and(|since| now.since(since) > SETTLED_AFTER) {
            return Ok(());
        }
    }
    refused(format!(
        "PostgreSQL on {name} is still not running {} s after the restart; see `pg_replica \
         explain {name}`",
        RESTART_LIMIT.as_secs()
    ))
}
