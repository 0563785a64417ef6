//! Operator requests that concern a single member, such as restart, reload, reinit and purge.
//!
//! This module only accepts or refuses a request. `reconcile` carries it out later, because
//! fencing, elections and promotions take priority.

use super::Agent;
use crate::control::{Refusal, refuse};
use crate::ha::action::Operation;
use crate::ha::context::Context;
use crate::ha::event::MemberRequest;

impl Agent {
    /// Returns what will be done, or why the request is refused.
    pub(crate) fn accept_request(
        &mut self,
        request: MemberRequest,
        cx: &Context,
    ) -> Result<String, Refusal> {
        let answer = self.check_request(request, cx)?;
        if matches!(request, MemberRequest::Backup | MemberRequest::FullBackup) {
            // The host runs backups outside the protocol, so that a failover never waits for a
            // backup.
            return Ok(answer);
        }
        self.retry.at = cx.now;
        // If the server is stopped, it will be started anyway. Queuing the request would cause a
        // needless restart afterward.
        if request != MemberRequest::Restart || !self.has_nothing_to_restart(cx) {
            self.member_requests.insert(request);
        }
        // If a base backup is already running, it satisfies the request. Restart the backup only if
        // it is stuck.
        if request == MemberRequest::Reinitialize && self.is_operation_stuck(cx) {
            self.member_requests.insert(MemberRequest::Restart);
        }
        Ok(answer)
    }

    pub(super) fn is_requested(&self, request: MemberRequest) -> bool {
        self.member_requests.contains(&request)
    }

    /// Whether an operator has requested a base backup, and there is a primary to take it from.
    pub(super) fn is_reinitialize_due(&self, cx: &Context) -> bool {
        self.is_requested(MemberRequest::Reinitialize) && cx.should_stream()
    }

    fn has_nothing_to_restart(&self, cx: &Context) -> bool {
        let is_down = self.postgres.is_stopped
            || self.postgres.trusted(cx.now).is_some_and(|seen| seen.process.is_down());
        is_down && !matches!(self.operation(), Some(Operation::Start(_)))
    }

    fn check_request(&self, request: MemberRequest, cx: &Context) -> Result<String, Refusal> {
        let me = cx.me;
        if !cx.control.keeps_data(me) {
            return refuse(format!("{me} is a witness and does not run PostgreSQL"));
        }
        let primary = cx.control.elected.primary;
        let retained = self.postgres.last().map_or(0, |seen| seen.details.retained_bytes);
        let repair_fails = self.retry.failures > 0 && self.is_down(cx) && cx.should_stream();
        match request {
            MemberRequest::Purge if retained == 0 && repair_fails => {
                Ok(format!("{me} will delete its data directory if a base backup needs the space"))
            }
            MemberRequest::Purge if retained == 0 => {
                refuse(format!("{me} has no retained data directories or WAL"))
            }
            MemberRequest::Purge => Ok(format!(
                "{me} is deleting its retained data ({} MB)",
                retained.div_ceil(1 << 20)
            )),
            _ if self.is_of_other_cluster(cx) => refuse(format!(
                "the data directory of {me} belongs to another cluster, so pg_replica will not \
                 modify it; move the directory elsewhere"
            )),
            MemberRequest::Restart if self.has_nothing_to_restart(cx) => Ok(format!(
                "PostgreSQL on {me} is not running; it will be started as soon as possible"
            )),
            MemberRequest::Backup | MemberRequest::FullBackup => match &cx.control.backup_stanza {
                None => refuse("backups are not configured; set backup.repository"),
                Some(_) if primary != Some(me) => refuse(format!("{me} is not the primary")),
                Some(_) => Ok(format!("{me} is taking a backup")),
            },
            MemberRequest::Restart => Ok(format!("{me} is restarting PostgreSQL")),
            MemberRequest::Reload => Ok(format!("{me} is reloading the PostgreSQL configuration")),
            MemberRequest::Reinitialize if primary == Some(me) => {
                refuse(format!("{me} is the primary; only a standby can be reinitialized"))
            }
            MemberRequest::Reinitialize if primary.is_none() => refuse(
                "the cluster has no primary to take a base backup from; try again after the \
                 election",
            ),
            MemberRequest::Reinitialize => Ok(format!(
                "{me} is replacing its data directory with a base backup; the old directory will \
                 be retained"
            )),
        }
    }
}
