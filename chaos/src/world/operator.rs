//! Sends operator requests to a real cluster through any member that responds.

use std::sync::Mutex;
use std::time::Duration;

use pg_replica_host::{OsClock, OsEntropy};
use pg_replica_node::env::{Clock, Entropy};
use pg_replica_protocol::control::RequestOutcome;
use pg_replica_protocol::ha::MemberRequest;
use pg_replica_protocol::ids::{CommandId, NodeId, UnixTime};
use sim::invariants::RequestAnswer;
use sim::nemesis::FaultInjector;
use sim::nemesis::operator::{POLL_INTERVAL, RequestChannel, Requests};
use sim::scenario::{ClusterRequest, Target, wall_time};
use tokio::time::sleep;

use super::World;
use super::evidence::SentClusterRequest;
use crate::cluster_under_test::node::raft_history::keep_copy;

impl RequestChannel for World {
    const REQUEST_LIMIT: Duration = Duration::from_secs(60);

    fn requests(&self) -> &Mutex<Requests> {
        &self.requests
    }

    fn true_time(&self) -> Duration {
        self.now()
    }

    async fn wait(span: Duration) {
        sleep(span).await;
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.lab.client_namespace.spawn(task);
    }

    fn new_id(&self, _name: Option<u32>) -> CommandId {
        CommandId::fresh(OsClock.wall_ms(), OsEntropy.next_u64())
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.members().contains_key(&node)
    }

    async fn deliver(
        &self,
        id: CommandId,
        request: &ClusterRequest,
        is_checked: bool,
    ) -> RequestAnswer {
        if matches!(request, ClusterRequest::ForceQuorum { .. }) {
            // It replaces the Raft logs. A host without one fails the verdict anyway.
            self.hosts().into_iter().for_each(|node| drop(keep_copy(&*self.cluster, node)));
        }
        let sent_at = self.now();
        let end = self.ask_until_known(id, request).await;
        let mut evidence = self.evidence.lock();
        if is_checked {
            let (answered_at, answer) = (self.now(), end.clone());
            evidence.requests.push(SentClusterRequest { id, sent_at, answered_at, answer });
        }
        if let ClusterRequest::Member { target: Target::Node(node), request } = request
            && *request == MemberRequest::Purge
            && !matches!(end, RequestAnswer::Known(RequestOutcome::Refused(_)))
        {
            evidence.purged.insert(*node);
        }
        end
    }
}

impl World {
    /// I10: the request is sent again and again under the same ID, which carries it out once. A
    /// request to one member is not repeated if it may have arrived.
    async fn ask_until_known(&self, id: CommandId, request: &ClusterRequest) -> RequestAnswer {
        let limit = self.now() + Self::REQUEST_LIMIT;
        let began = *self.wall_began.get_or_init(|| {
            wall_time(UnixTime(0), self.wall_at_start() + self.evidence.lock().clients_began)
        });
        let may_repeat = !matches!(request, ClusterRequest::Member { .. });
        let mut last = RequestAnswer::Unknown;
        for attempt in (0..).take_while(|_| self.now() < limit) {
            let mut hosts = self.hosts();
            hosts.retain(|host| !request.declares_lost(*host));
            let Some(to) = hosts.get(attempt % hosts.len().max(1)) else { break };
            match self.cluster.send_request(*to, id, request.clone(), began).await {
                None | Some(RequestOutcome::Pending) => {}
                Some(unknown @ RequestOutcome::Unknown(_)) if may_repeat => {
                    last = RequestAnswer::Known(unknown)
                }
                Some(end) => return RequestAnswer::Known(end),
            }
            sleep(POLL_INTERVAL).await;
        }
        last
    }
}
