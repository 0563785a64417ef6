//! What an operator may request for one member's PostgreSQL: restart, reload, reinitialise, purge.
//!
//! A request is only accepted or refused here. `reconcile` carries it out later, because fencing,
//! elections and promotions come first.

use crate::postgres::{Observation, Process};

use super::decide::fencing::is_of_other_cluster;
use crate::ha::action::Operation;
use crate::ha::core::Core;
use crate::ha::event::OperatorRequest;

impl Core {
    /// Returns what will be done, or why the request is refused.
    pub(in crate::ha) fn accept_request(
        &mut self,
        request: OperatorRequest,
    ) -> Result<String, String> {
        let answer = self.check_request(request)?;
        self.agent.retry.at = self.now;
        // A server that is down is started in any case, and must not be stopped again afterwards.
        if request != OperatorRequest::Restart || !self.has_nothing_to_restart() {
            self.agent.operator_requests.insert(request);
        }
        // A base backup that hangs begins again. One that makes progress is what was asked for.
        if request == OperatorRequest::Reinitialise && self.stalled_operation().is_some() {
            self.agent.operator_requests.insert(OperatorRequest::Restart);
        }
        Ok(answer)
    }

    fn has_nothing_to_restart(&self) -> bool {
        let postgres = &self.agent.postgres;
        let is_down = |seen: &Observation| matches!(seen.process, Process::Down { .. });
        let is_down = postgres.is_stopped || postgres.trusted(self.now).is_some_and(is_down);
        is_down && !matches!(self.agent.operation(), Some(Operation::Start(_)))
    }

    fn check_request(&self, request: OperatorRequest) -> Result<String, String> {
        let me = self.me;
        if !self.control.keeps_data(me) {
            return Err(format!("{me} is a witness and has no PostgreSQL"));
        }
        let primary = self.control.elected.primary;
        let aside = self.agent.postgres.last().map_or(0, |seen| seen.details.moved_aside_bytes);
        match request {
            OperatorRequest::Purge if aside == 0 => {
                Err(format!("{me} has no data directory or WAL that was moved aside"))
            }
            OperatorRequest::Purge => {
                Ok(format!("{me} deletes what was moved aside ({} MB)", aside.div_ceil(1 << 20)))
            }
            _ if is_of_other_cluster(&self.agent, &self.control) => Err(format!(
                "the data directory of {me} belongs to another cluster, so the node does not touch \
                 it; move it away"
            )),
            OperatorRequest::Restart if self.has_nothing_to_restart() => {
                Ok(format!("PostgreSQL on {me} is not running; {me} starts it as soon as it can"))
            }
            OperatorRequest::Restart => Ok(format!("{me} restarts its PostgreSQL")),
            OperatorRequest::Reload => Ok(format!("{me} reloads PostgreSQL's configuration")),
            OperatorRequest::Reinitialise if primary == Some(me) => {
                Err(format!("{me} is the primary; only a standby can be replaced by a base backup"))
            }
            OperatorRequest::Reinitialise if primary.is_none() => {
                Err("the cluster has no primary to take a base backup from; try again after the \
                 election"
                    .into())
            }
            OperatorRequest::Reinitialise => Ok(format!(
                "{me} replaces its data directory by a base backup; the old one is moved aside"
            )),
        }
    }
}
