//! What an operator may request for one member's PostgreSQL: restart, reload, reinitialise, purge.
//!
//! A request is only accepted or refused here. `reconcile` carries it out later, because fencing,
//! elections and promotions come first.

use super::Agent;
use crate::ha::action::Operation;
use crate::ha::context::Context;
use crate::ha::event::MemberRequest;
use crate::postgres::CheckFailure;

impl Agent {
    /// Returns what will be done, or why the request is refused.
    pub(crate) fn accept_request(
        &mut self,
        request: MemberRequest,
        cx: &Context,
    ) -> Result<String, String> {
        let answer = self.check_request(request, cx)?;
        if matches!(request, MemberRequest::Backup | MemberRequest::FullBackup) {
            // The host makes backups beside the protocol, so that no failover waits for one.
            return Ok(answer);
        }
        self.retry.at = cx.now;
        // A server that is down is started in any case, and must not be stopped again afterwards.
        if request != MemberRequest::Restart || !self.has_nothing_to_restart(cx) {
            self.member_requests.insert(request);
        }
        // A base backup that hangs begins again. One that makes progress is what was asked for.
        if request == MemberRequest::Reinitialise && self.is_operation_stuck(cx) {
            self.member_requests.insert(MemberRequest::Restart);
        }
        Ok(answer)
    }

    pub(super) fn is_requested(&self, request: MemberRequest) -> bool {
        self.member_requests.contains(&request)
    }

    /// Whether an operator has requested a base backup, and there is a primary to take it from.
    pub(super) fn is_reinitialise_due(&self, cx: &Context) -> bool {
        self.is_requested(MemberRequest::Reinitialise) && cx.should_stream()
    }

    fn has_nothing_to_restart(&self, cx: &Context) -> bool {
        let is_down = self.postgres.is_stopped
            || self.postgres.trusted(cx.now).is_some_and(|seen| seen.process.is_down());
        is_down && !matches!(self.operation(), Some(Operation::Start(_)))
    }

    /// A primary can keep serving with a full volume. After a restart it would stay closed to
    /// clients, because opening it means writing `hba.conf` and other files.
    fn could_not_reopen(&self, cx: &Context) -> bool {
        let failure = self.checks.disk_failure();
        let is_unwritable =
            matches!(failure, Some(CheckFailure::Refused(_) | CheckFailure::Full { .. }));
        is_unwritable && cx.is_elected() && self.postgres.serves_clients()
    }

    fn check_request(&self, request: MemberRequest, cx: &Context) -> Result<String, String> {
        let me = cx.me;
        if !cx.control.keeps_data(me) {
            return Err(format!("{me} is a witness and has no PostgreSQL"));
        }
        let primary = cx.control.elected.primary;
        let retained = self.postgres.last().map_or(0, |seen| seen.details.retained_bytes);
        let repair_fails = self.retry.failures > 0 && self.is_down(cx) && cx.should_stream();
        match request {
            MemberRequest::Purge if retained == 0 && repair_fails => {
                Ok(format!("{me} deletes its data directory if a base backup waits for that room"))
            }
            MemberRequest::Purge if retained == 0 => {
                Err(format!("{me} has no data directory or WAL that was retained"))
            }
            MemberRequest::Purge => {
                Ok(format!("{me} deletes what was retained ({} MB)", retained.div_ceil(1 << 20)))
            }
            _ if self.is_of_other_cluster(cx) => Err(format!(
                "the data directory of {me} belongs to another cluster, so the node does not touch \
                 it; move it away"
            )),
            MemberRequest::Restart if self.has_nothing_to_restart(cx) => {
                Ok(format!("PostgreSQL on {me} is not running; {me} starts it as soon as it can"))
            }
            MemberRequest::Backup | MemberRequest::FullBackup => match &cx.control.backup_stanza {
                None => Err("backups are off; set backup.repository".into()),
                Some(_) if primary != Some(me) => Err(format!("{me} is not the primary")),
                Some(_) => Ok(format!("{me} makes a backup")),
            },
            MemberRequest::Restart if self.could_not_reopen(cx) => Err(format!(
                "the primary {me} might not come back from a restart, because one of its disks is \
                 full or not writable; fix the disk that `pg_replica status` names, or switch over"
            )),
            MemberRequest::Restart => Ok(format!("{me} restarts its PostgreSQL")),
            MemberRequest::Reload => Ok(format!("{me} reloads PostgreSQL's configuration")),
            MemberRequest::Reinitialise if primary == Some(me) => {
                Err(format!("{me} is the primary; only a standby can be replaced by a base backup"))
            }
            MemberRequest::Reinitialise if primary.is_none() => {
                Err("the cluster has no primary to take a base backup from; try again after the \
                 election"
                    .into())
            }
            MemberRequest::Reinitialise => Ok(format!(
                "{me} replaces its data directory by a base backup; the old one is retained"
            )),
        }
    }
}
