//! What an operator may request for one member's PostgreSQL: restart, reload, reinitialise, purge.
//!
//! A request is only accepted or refused here. `reconcile` carries it out later, because fencing,
//! elections and promotions come first.

use crate::postgres::Process;

use crate::ha::core::Core;
use crate::ha::event::OperatorRequest;

impl Core {
    /// Returns what will be done, or why the request is refused.
    pub(in crate::ha) fn accept_request(
        &mut self,
        request: OperatorRequest,
    ) -> Result<String, String> {
        let answer = self.check_request(request)?;
        self.agent.operator_requests.insert(request);
        Ok(answer)
    }

    fn check_request(&self, request: OperatorRequest) -> Result<String, String> {
        let me = self.me;
        if !self.control.keeps_data(me) {
            return Err(format!("{me} is a witness and has no PostgreSQL"));
        }
        let is_up = self.agent.postgres.last().is_some_and(|seen| seen.process == Process::Up);
        let primary = self.control.elected.primary;
        let aside = self.agent.postgres.last().map_or(0, |seen| seen.moved_aside_bytes);
        match request {
            OperatorRequest::Purge if aside == 0 => {
                Err(format!("{me} has no data directory or WAL that was moved aside"))
            }
            OperatorRequest::Purge => {
                Ok(format!("{me} deletes what was moved aside ({} MB)", aside.div_ceil(1 << 20)))
            }
            OperatorRequest::Restart | OperatorRequest::Reload if !is_up => {
                Err(format!("PostgreSQL on {me} is not running"))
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
