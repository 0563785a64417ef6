//! Operator requests. Each is executed at most once, and its outcome is recorded (I10).
//!
//! Most requests finish immediately. Some stay pending, such as a switchover (`switchover`) or the
//! removal of a synchronous standby (`removal`).

use crate::ids::{CommandId, UnixTime};
use crate::rules::Rules;

use super::access::Author;
use super::apply::Applied;
use super::command::ClusterRequest;
use super::history::ClusterEvent;
use super::refusal::{Refusal, refuse};
use super::settings::{Mode, SettingsChange};
use super::state::{ControlState, REQUESTS_MAX, RequestOutcome, RequestRecord};
use super::switchover::{ScheduledSwitchover, SwitchoverKind};

/// Number of request IDs that are remembered after their outcomes have been dropped.
const FORGOTTEN_REQUESTS_MAX: usize = 256;
/// How far the timestamp in a request ID may be ahead of the cluster's time. The limit is one year,
/// so requests still work if a clock is off by hours or days.
const ID_AHEAD_MAX_MS: u64 = 365 * 86_400_000;

impl ControlState {
    /// Returns `by_clock` or the time of the latest history entry, whichever is later. The result
    /// is roughly correct even if the given clock is far behind.
    #[must_use]
    pub fn latest_time(&self, by_clock: UnixTime) -> UnixTime {
        self.history.back().map_or(by_clock, |last| last.at.max(by_clock))
    }

    /// Executes a request unless it is a duplicate (I10).
    pub(super) fn operate(
        &mut self,
        id: CommandId,
        request: &ClusterRequest,
        by: Option<&Author>,
        at: UnixTime,
        rules: Rules,
    ) -> Applied {
        if rules.carry_out_requests_once()
            && let Some(answer) = self.answer_known_request(id, request, at)
        {
            return answer;
        }
        if id.wall_ms().saturating_sub(self.latest_time(at).0) > ID_AHEAD_MAX_MS {
            return Applied::Refused(Refusal::from(format!(
                "the request ID {} contains a timestamp more than a year after {at}; correct the \
                 client's clock, or omit the ID",
                id.0
            )));
        }
        let allowed = by.map_or(Ok(()), |by| self.require(request.needs(), &by.credential));
        let result = allowed
            .map_err(Refusal::from)
            .and_then(|()| self.carry_out_or_defer(id, request, rules));
        let outcome = result.clone().unwrap_or_else(RequestOutcome::Refused);
        let record =
            RequestRecord { id, request: request.clone(), by: by.map(Author::to_string), outcome };
        self.note_request(&record);
        self.version += 1;
        self.remember_request(record, at, rules);
        result.map_or_else(Applied::Refused, |_| Applied::Done)
    }

    pub(super) fn carry_out(
        &mut self,
        id: CommandId,
        request: &ClusterRequest,
        rules: Rules,
    ) -> Result<RequestOutcome, Refusal> {
        self.refuse_during_upgrade(request)?;
        match request {
            ClusterRequest::Switchover { to } => {
                self.begin_switchover(id, SwitchoverKind::Planned, *to)
            }
            ClusterRequest::Failover { to, accept_data_loss } => self.begin_switchover(
                id,
                SwitchoverKind::ManualFailover { accept_data_loss: *accept_data_loss },
                *to,
            ),
            ClusterRequest::Pause => self.set_paused(true),
            ClusterRequest::Resume => self.set_paused(false),
            ClusterRequest::Configure(change) => self.configure(change),
            ClusterRequest::AddMember { node, member } => self.add_member(*node, member),
            ClusterRequest::RemoveMember { node } => self.remove_member(*node, rules),
            ClusterRequest::ScheduleSwitchover { at, from, to } => {
                self.schedule_switchover(ScheduledSwitchover { id, at: *at, from: *from, to: *to })
            }
            ClusterRequest::CancelSwitchover { scheduled } => self.cancel_switchover(*scheduled),
            ClusterRequest::BeginScheduledSwitchover { scheduled } => {
                self.begin_scheduled_switchover(id, *scheduled)
            }
            ClusterRequest::ChangeMember { node, change } => self.change_member(*node, change),
            ClusterRequest::Grant { name, grant } => self.grant(name, grant),
            ClusterRequest::Revoke { name } => self.revoke(name),
            ClusterRequest::Upgrade(plan) => self.begin_upgrade(id, plan),
            ClusterRequest::CancelUpgrade => self.cancel_upgrade(),
            ClusterRequest::FinalizeRelease => Ok(RequestOutcome::Pending),
            ClusterRequest::RecordMemberRequest { outcome, .. } => Ok(outcome.clone()),
            ClusterRequest::RecordStanza { stanza } => self.record_stanza(stanza),
        }
    }

    /// Returns the response to send if the request might be a duplicate. This is the case if its ID
    /// has been used before, or is too old for us to tell.
    fn answer_known_request(
        &self,
        id: CommandId,
        request: &ClusterRequest,
        at: UnixTime,
    ) -> Option<Applied> {
        if let Some(known) = self.requests.iter().find(|known| known.id == id) {
            if known.request == *request {
                return Some(Applied::Repeated(known.outcome.clone()));
            }
            return Some(Applied::Refused(Refusal::from(format!(
                "the request ID {} belongs to another request ({}); use a new ID",
                id.0, known.request
            ))));
        }
        let is_too_old = self.newest_expired_request_at(at) >= Some(id);
        (is_too_old || self.forgotten_requests.contains(&id)).then(|| {
            Applied::Repeated(RequestOutcome::Unknown(format!(
                "request {} is too old to look up and may already have been executed; check \
                 `pg_replica status`, and retry with a new ID if necessary",
                id.0
            )))
        })
    }

    /// Returns the newest expired request ID. An ID with a future timestamp is ignored, because it
    /// would make all valid IDs look too old.
    fn newest_expired_request_at(&self, at: UnixTime) -> Option<CommandId> {
        self.newest_expired_request.filter(|id| id.wall_ms() <= at.0)
    }

    fn set_paused(&mut self, paused: bool) -> Result<RequestOutcome, Refusal> {
        if self.settings.paused == paused {
            let state = if paused { "already paused" } else { "not paused" };
            return refuse(format!("automatic failover is {state}"));
        }
        self.settings.paused = paused;
        self.settings.version += 1;
        let what = format!("automatic failover {}", if paused { "paused" } else { "resumed" });
        self.note(ClusterEvent::SettingsChanged { version: self.settings.version }, what);
        Ok(RequestOutcome::Done(String::new()))
    }

    pub(super) fn configure(&mut self, change: &SettingsChange) -> Result<RequestOutcome, Refusal> {
        if change.expected_version.is_some_and(|v| v != self.settings.version) {
            return refuse(format!(
                "the settings were changed concurrently and are now at version {}; read them again \
                 and retry",
                self.settings.version
            ));
        }
        let next = self.settings.after(change)?;
        if change.mode == Some(Mode::QuorumSync) && self.joined_candidates().count() < 2 {
            return Err(Refusal::TooFewForQuorumSync);
        }
        self.quorum_sync_after_copy &= change.mode.is_none();
        let before = std::mem::replace(&mut self.settings, next).backup;
        // pgBackRest cannot change the passphrase of a stanza.
        let differs = |name: &str| before.get(name) != self.settings.backup.get(name);
        if differs("repository") || differs("cipher_pass") {
            self.begin_backup_stanza();
        }
        let version = self.settings.version;
        let what = format!("settings changed to version {version}: {change}");
        self.note(ClusterEvent::SettingsChanged { version }, what);
        Ok(RequestOutcome::Done(format!("the settings are now at version {version}")))
    }

    fn note_request(&mut self, record: &RequestRecord) {
        let RequestRecord { id, request, by, outcome } = record;
        let (word, message) = outcome.parts();
        let event = ClusterEvent::RequestSubmitted {
            id: id.0,
            request: request.to_string(),
            by: by.clone(),
            outcome: word.into(),
            message,
        };
        let by = by.as_deref().unwrap_or("an unknown caller");
        let what = match outcome {
            RequestOutcome::Pending | RequestOutcome::Done(_) => {
                format!("{by} requested: {request}")
            }
            RequestOutcome::Refused(_) | RequestOutcome::Unknown(_) => {
                format!("{by} requested: {request} ({outcome})")
            }
        };
        self.note(event, what);
    }

    pub(super) fn record_outcome(&mut self, id: CommandId, outcome: RequestOutcome) {
        let Some(known) = self.requests.iter_mut().find(|known| known.id == id) else { return };
        let (word, message) = outcome.parts();
        let event = ClusterEvent::RequestEnded { id: id.0, outcome: word.into(), message };
        let what = match &outcome {
            RequestOutcome::Done(result) if !result.is_empty() => {
                format!("request ({}) finished: {result}", known.request)
            }
            RequestOutcome::Done(_)
            | RequestOutcome::Pending
            | RequestOutcome::Refused(_)
            | RequestOutcome::Unknown(_) => format!("request ({}) {outcome}", known.request),
        };
        known.outcome = outcome;
        self.note(event, what);
    }

    /// Keeps the last [`REQUESTS_MAX`] requests. Pending requests are never dropped, because a
    /// retry of a dropped request could execute it again (I10).
    fn remember_request(&mut self, record: RequestRecord, now: UnixTime, rules: Rules) {
        self.requests.retain(|known| known.id != record.id);
        self.requests.push_back(record);
        while self.requests.len() > rules.limit(REQUESTS_MAX)
            && let Some(at) = self.requests.iter().position(RequestRecord::has_ended)
            && let Some(oldest) = self.requests.remove(at)
        {
            self.forgotten_requests.push_back(oldest.id);
        }
        while self.forgotten_requests.len() > rules.limit(FORGOTTEN_REQUESTS_MAX) {
            let expired = self.forgotten_requests.pop_front().filter(|id| id.wall_ms() <= now.0);
            self.newest_expired_request = self.newest_expired_request_at(now).max(expired);
        }
    }
}
