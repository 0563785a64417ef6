//! Runs the product's rolling restart as `pg_replica config set --restart` does, and checks its
//! claim (R10): if it succeeds, every server that it did not skip uses the new parameters.

use std::time::Duration;

use derive_more::{Display, From};
use pg_replica_node::api::Status;
use pg_replica_node::api::procedures::{Operator, ProcedureError, RollingRestart};
use pg_replica_node::api::requests::ApiRequest;
use pg_replica_protocol::control::RequestOutcome;
use pg_replica_protocol::ids::Moment;

use crate::env::clock::{sleep, true_now};
use crate::invariants::RequestAnswer;
use crate::nemesis::FaultInjector;
use crate::nemesis::operator::RequestChannel;

use super::cluster::World;

/// The operator's command line.
struct CommandLine<'a>(&'a World);

#[derive(Display, From)]
enum Failure {
    Procedure(ProcedureError),
    Request(RequestAnswer),
    #[display("no member responded")]
    Unreachable,
}

impl Operator for CommandLine<'_> {
    type Error = Failure;

    async fn status(&self) -> Result<Status, Failure> {
        for node in self.0.hosts_in_order() {
            if let Some(status) = self.0.status_of(node).await
                && status.raft_leader_unreachable.is_none()
            {
                return Ok(status);
            }
        }
        Err(Failure::Unreachable)
    }

    async fn request(&self, request: ApiRequest) -> Result<(), Failure> {
        let world = self.0;
        let id = world.new_id(None);
        world.note(format!("rolling restart: {} {}", request.method, request.path));
        // Only a request that goes through Raft may be repeated, and I10 covers only those.
        if request.may_repeat {
            world.oracle.request_sent(id);
        }
        let answer = world.ask_over_http(id, &request, |_| true).await;
        if request.may_repeat {
            world.oracle.request_answered(id, &answer);
        }
        let is_done = matches!(answer, RequestAnswer::Known(RequestOutcome::Done(_)));
        if is_done { Ok(()) } else { Err(answer.into()) }
    }

    fn now(&self) -> Moment {
        Moment::from_origin(true_now())
    }

    async fn pause(&self, span: Duration) {
        sleep(span).await;
    }

    fn note_wait(&self, why: &str) {
        self.0.note(format!("rolling restart: waiting: {why}"));
    }
}

impl World {
    pub(super) async fn restart_pending(&self) -> RequestAnswer {
        let before = self.oracle.newest();
        let operator = CommandLine(self);
        let restart =
            async { RollingRestart::of_pending(&operator).await?.run(&operator, false).await };
        let skipped = match restart.await {
            Ok(skipped) => skipped,
            Err(why) => return RequestAnswer::Known(RequestOutcome::refused(why.to_string())),
        };

        let control = self.oracle.newest();
        let is_unchanged = control.settings.version == before.settings.version;
        let is_outdated = |node: &_| {
            let parameters = control.parameters_of(*node);
            !skipped.contains(&control.names().of(*node))
                && self.member(*node).is_some_and(|it| it.server.needs_restart_for(&parameters))
        };
        if is_unchanged && let Some(node) = control.data_members().find(is_outdated) {
            let what = format!("the rolling restart succeeded, but {node} has the old parameters");
            self.report_violation("R10", what);
        }
        RequestAnswer::Known(RequestOutcome::Done("no restart is pending".into()))
    }
}
