//! Tests of request forwarding when messages are lost, repeated or refused.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_protocol::control::{
    Applied, ClusterRequest, MemberRequest, RequestOutcome, RequestRecord,
};
use pg_replica_protocol::ha::{Event, RaftView};
use pg_replica_protocol::ids::{CommandId, Moment, NodeId, StoreId};

use crate::api::WaitUntil::{Accepted, Ended};
use crate::api::{Backend, ClusterClient, RequestEnd, StatusBoard};
use crate::env::{Clock, Entropy, Incoming, Network, NetworkError, Peer};
use crate::runtime::wire::{Request, Response};

use crate::api::fixtures::{TestNode, cluster};

type Answer = Result<Response, NetworkError>;

const SWITCH: ClusterRequest = ClusterRequest::Switchover { to: None };
const ID: CommandId = CommandId(5);

/// A clock that jumps forward instead of sleeping.
#[derive(Clone, Default)]
struct JumpingClock(Arc<AtomicU64>);

impl Clock for JumpingClock {
    fn now(&self) -> Moment {
        Moment::from_origin(Duration::from_millis(self.0.load(Ordering::Relaxed)))
    }

    fn wall_ms(&self) -> u64 {
        0
    }

    async fn sleep_until(&self, deadline: Moment) {
        let ms = u64::try_from(deadline.since_origin().as_millis()).unwrap();
        self.0.fetch_max(ms, Ordering::Relaxed);
        tokio::task::yield_now().await;
    }
}

#[derive(Clone)]
struct FixedEntropy;

impl Entropy for FixedEntropy {
    fn next_u64(&self) -> u64 {
        u64::MAX
    }
}

type Script = dyn Fn(usize, &Peer, &Request) -> Answer + Send + Sync;

/// A network with scripted responses, which records the members that were contacted.
#[derive(Clone)]
struct ScriptedNetwork {
    script: Arc<Script>,
    asked: Arc<Mutex<Vec<NodeId>>>,
    clock: JumpingClock,
}

impl Network for ScriptedNetwork {
    type Request = Request;
    type Response = Response;

    async fn call(&self, peer: &Peer, request: Request, deadline: Duration) -> Answer {
        let turn = {
            let mut asked = self.asked.lock().unwrap();
            asked.push(peer.node);
            asked.len()
        };
        let answer = (self.script)(turn, peer, &request);
        if matches!(answer, Err(NetworkError::TimedOut(_))) {
            self.clock.sleep_until(self.clock.now() + deadline).await;
        }
        answer
    }

    async fn accept(&self, _: StoreId) -> Option<Incoming<Request, Response>> {
        None
    }
}

struct Setup {
    node: TestNode,
    network: ScriptedNetwork,
    client: ClusterClient<ScriptedNetwork, JumpingClock, FixedEntropy>,
}

fn setup(script: impl Fn(usize, &Peer, &Request) -> Answer + Send + Sync + 'static) -> Setup {
    let node = TestNode::primary();
    let clock = JumpingClock::default();
    let network =
        ScriptedNetwork { script: Arc::new(script), asked: Arc::default(), clock: clock.clone() };
    let client = ClusterClient::new(node.board.clone(), network.clone(), clock, FixedEntropy);
    Setup { node, network, client }
}

/// The node applies a control state in which the request has this outcome.
fn apply_outcome(node: &mut TestNode, outcome: RequestOutcome) {
    let mut control = cluster();
    control.version += 1;
    control.requests.push_back(RequestRecord {
        id: ID,
        request: ClusterRequest::Pause,
        by: None,
        outcome,
    });
    node.step(1_100, Event::Control(Arc::new(control)));
}

fn proposed(applied: Applied) -> Answer {
    Ok(Response::Proposed(applied))
}

fn repeated(outcome: RequestOutcome) -> Answer {
    proposed(Applied::Repeated(outcome))
}

#[tokio::test]
async fn a_request_goes_to_the_raft_leader_and_its_outcome_is_read_from_the_local_control_state() {
    let mut setup = setup(|_, peer, request| {
        assert_eq!((peer.node, peer.store_id), (NodeId(3), StoreId(3)));
        assert!(matches!(request, Request::Propose(_)));
        proposed(Applied::Done)
    });
    apply_outcome(&mut setup.node, RequestOutcome::Done("n2 is primary of e2".into()));
    let end = setup.client.send_request(ID, SWITCH, None, Ended).await;
    assert_eq!(end, RequestEnd::Done("n2 is primary of e2".into()));
    assert_eq!(setup.network.asked.lock().unwrap().len(), 1);
    assert_eq!(setup.node.board.counters().requests.get("done"), Some(&1));
}

#[tokio::test]
async fn if_the_local_control_state_lags_the_request_is_sent_again_under_the_same_id() {
    let setup = setup(|turn, _, _| match turn {
        1 => proposed(Applied::Done),
        2 | 3 => repeated(RequestOutcome::Pending),
        _ => repeated(RequestOutcome::Refused("no standby was ready in time".into())),
    });
    let end = setup.client.send_request(ID, SWITCH, None, Ended).await;
    assert_eq!(end, RequestEnd::Refused("no standby was ready in time".into()));
    assert_eq!(setup.network.asked.lock().unwrap().len(), 4);
}

#[tokio::test]
async fn a_direct_request_is_not_lost_on_a_dead_connection() {
    let setup = setup(|turn, peer, request| {
        assert_eq!(matches!(request, Request::MemberRequest(_)), turn == 2);
        match turn {
            1 => Err(NetworkError::TimedOut(peer.node)),
            _ => Ok(Response::Accepted("restarting".into())),
        }
    });
    let outcome = setup.client.member_request(NodeId(2), MemberRequest::Restart).await;
    assert_eq!(outcome, RequestOutcome::Done("restarting".into()));
}

#[tokio::test]
async fn a_member_learns_the_outcome_of_its_own_removal() {
    let Setup { mut node, network, client } = setup(|turn, _, _| match turn {
        1 => proposed(Applied::Done),
        _ => Ok(Response::Refused("not a member".into())),
    });
    let removal = async {
        while network.asked.lock().unwrap().len() < 2 {
            tokio::task::yield_now().await;
        }
        apply_outcome(&mut node, RequestOutcome::Done("removed".into()));
    };
    let (end, ()) = tokio::join!(client.send_request(ID, SWITCH, None, Ended), removal);
    assert_eq!(end, RequestEnd::Done("removed".into()));
}

#[tokio::test]
async fn a_refusal_is_final_at_once() {
    let setup = setup(|_, _, _| proposed(Applied::Refused("paused already".into())));
    let end = setup.client.send_request(ID, ClusterRequest::Pause, None, Ended).await;
    assert_eq!(end, RequestEnd::Refused("paused already".into()));
    assert_eq!(setup.network.asked.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn after_a_lost_response_the_outcome_is_found_out_or_reported_as_unknown() {
    let silent = setup(|_, peer, _| Err(NetworkError::TimedOut(peer.node)));
    let end = silent.client.send_request(ID, SWITCH, None, Ended).await;
    let RequestEnd::Unknown(why) = end else { panic!("{end:?}") };
    assert!(why.contains("request 5") && why.contains("same id"), "{why}");
    let recovers = setup(|turn, peer, _| match turn {
        1 => Err(NetworkError::TimedOut(peer.node)),
        _ => repeated(RequestOutcome::Done("n2 is primary of e2".into())),
    });
    let end = recovers.client.send_request(ID, SWITCH, None, Ended).await;
    assert_eq!(end, RequestEnd::Done("n2 is primary of e2".into()));
}

#[tokio::test]
async fn a_request_that_no_leader_accepted_is_refused_and_not_unknown() {
    let unreachable = setup(|_, peer, _| Err(NetworkError::Unreachable(peer.node)));
    let end = unreachable.client.send_request(ID, SWITCH, None, Ended).await;
    let RequestEnd::NotAccepted(why) = end else { panic!("{end:?}") };
    assert!(why.starts_with("no Raft leader accepted the request: "), "{why}");
    let mut leaderless = setup(|_, _, _| panic!("there is no leader to send a request to"));
    leaderless.node.step(1_100, Event::Raft(RaftView::default()));
    let end = leaderless.client.send_request(ID, SWITCH, None, Ended).await;
    assert!(matches!(end, RequestEnd::NotAccepted(_)), "{end:?}");
    let board = Arc::new(StatusBoard::new(NodeId(1), "test", Moment::default()));
    let no_member =
        ClusterClient::new(board, unreachable.network, JumpingClock::default(), FixedEntropy);
    let end = no_member.send_request(ID, SWITCH, None, Ended).await;
    let RequestEnd::NotAccepted(why) = end else { panic!("{end:?}") };
    assert!(why.contains("not a member of a running cluster yet"), "{why}");
}

#[tokio::test]
async fn a_client_can_leave_as_soon_as_the_cluster_has_accepted_the_request() {
    let setup = setup(|_, _, _| Ok(Response::Proposed(Applied::Done)));
    assert_eq!(setup.client.send_request(ID, SWITCH, None, Accepted).await, RequestEnd::InProgress);
}

#[tokio::test]
async fn a_request_follows_a_new_raft_leader() {
    let setup = setup(|turn, peer, _| match turn {
        1 => Err(NetworkError::Unreachable(peer.node)),
        _ if peer.node == NodeId(2) => repeated(RequestOutcome::Done(String::new())),
        _ => Ok(Response::Refused("this member is not the Raft leader".into())),
    });
    let board = setup.node.board.clone();
    let mut node = setup.node;
    let request = setup.client.send_request(ID, SWITCH, None, Ended);
    let elects = async {
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        let view = RaftView { leader: Some(NodeId(2)), ..RaftView::default() };
        node.step(1_200, Event::Raft(view));
    };
    let (end, ()) = futures_util::future::join(request, elects).await;
    assert_eq!(end, RequestEnd::Done(String::new()));
    assert_eq!(board.snapshot().raft.leader, Some(NodeId(2)));
}

#[tokio::test]
async fn requests_for_reports_and_store_ids_return_a_result_or_a_reason() {
    let setup = setup(|turn, peer, request| match (turn, request) {
        (1, Request::Reports) => {
            Ok(Response::Reports { heard: Vec::new(), blocker: Some("paused".into()) })
        }
        (_, Request::Hello) => Err(NetworkError::Unreachable(peer.node)),
        _ => Ok(Response::Refused("this member is not the Raft leader".into())),
    });
    assert_eq!(setup.client.reports().await.unwrap().write_blocker.as_deref(), Some("paused"));
    assert_eq!(
        setup.client.reports().await.unwrap_err().to_string(),
        "n3: this member is not the Raft leader"
    );
    let why =
        setup.client.store_id_at(NodeId(4), "10.0.0.4:7400".into()).await.unwrap_err().to_string();
    assert!(why.contains("n4") && why.contains("start it first"), "{why}");
    assert!(setup.client.new_request_id().0 < 1 << 53);
}
