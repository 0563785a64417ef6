//! Tests of Raft with several members in one process: proposals, leadership, membership changes,
//! partitions and failing disks.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft_rt::{AsyncRuntime, Instant};
use tokio::sync::{mpsc, oneshot};

use pg_replica_host::guard::OsGuard;
use pg_replica_host::postgres::OsPostgres;
use pg_replica_node::env::{Clock, Entropy, Env, Incoming, Network, NetworkError, Peer, ReplyTo};
use pg_replica_node::runtime::raft::{Proposal, RaftHandle, RaftNode};
use pg_replica_node::runtime::wire::{Request, Response};
use pg_replica_node::runtime::{NoObserver, NodeConfig};
use pg_replica_protocol::control::{Applied, Command, EndReason, FencingProof};
use pg_replica_protocol::ids::{Epoch, Moment, NodeId, StoreId};
use pg_replica_protocol::postgres::SyncStandbys;

use super::bootstrap_command;
use super::disk::MemoryDisk;
use super::runtime::OrderedRuntime;

type Handle = RaftHandle<TestEnv>;

/// A clock that stands still.
#[derive(Clone, Copy, Debug)]
struct WallClock;

impl Clock for WallClock {
    fn now(&self) -> Moment {
        Moment::default()
    }
    fn wall_ms(&self) -> u64 {
        1_800_000_000_000
    }
    async fn sleep_until(&self, _: Moment) {
        unreachable!("Raft uses the timers of the async runtime")
    }
}

#[derive(Clone, Debug)]
struct FixedEntropy(u64);

impl Entropy for FixedEntropy {
    fn next_u64(&self) -> u64 {
        self.0
    }
}

type Inboxes = BTreeMap<NodeId, mpsc::UnboundedSender<Incoming<Request, Response>>>;

/// Delivers messages between the members, except to and from isolated ones.
#[derive(Clone, Default)]
struct Hub(Arc<Mutex<(Inboxes, BTreeSet<NodeId>)>>);

#[derive(Clone)]
struct TestNetwork {
    node: NodeId,
    hub: Hub,
}

impl Network for TestNetwork {
    type Request = Request;
    type Response = Response;

    async fn call(
        &self,
        peer: &Peer,
        request: Request,
        deadline: Duration,
    ) -> Result<Response, NetworkError> {
        let (send, receive) = oneshot::channel();
        {
            let (inboxes, cut) = &*self.hub.0.lock().unwrap();
            let inbox = inboxes.get(&peer.node).ok_or(NetworkError::Unreachable(peer.node))?;
            if !cut.contains(&self.node) && !cut.contains(&peer.node) {
                let reply = ReplyTo::new(move |response| drop(send.send(response)));
                drop(inbox.send(Incoming {
                    from: self.node,
                    source: String::new(),
                    request,
                    reply,
                }));
            } else {
                // The caller of an isolated member hears nothing until its deadline.
                std::mem::forget(send);
            }
        }
        match OrderedRuntime::timeout(deadline, receive).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_)) | Err(_) => Err(NetworkError::TimedOut(peer.node)),
        }
    }

    async fn accept(&self, _: StoreId) -> Option<Incoming<Request, Response>> {
        None
    }
}

#[derive(Clone)]
struct TestEnv {
    network: TestNetwork,
    disk: MemoryDisk,
    entropy: FixedEntropy,
}

impl Env for TestEnv {
    type Rt = OrderedRuntime;
    type Clock = WallClock;
    type Network = TestNetwork;
    type Disk = MemoryDisk;
    type Postgres = OsPostgres;
    type Guard = OsGuard;
    type Entropy = FixedEntropy;

    fn clock(&self) -> &WallClock {
        &WallClock
    }
    fn network(&self) -> &TestNetwork {
        &self.network
    }
    fn disk(&self) -> &MemoryDisk {
        &self.disk
    }
    fn postgres(&self) -> Option<&OsPostgres> {
        None
    }
    fn guard(&self) -> Option<&OsGuard> {
        None
    }
    fn entropy(&self) -> &FixedEntropy {
        &self.entropy
    }
}

#[derive(Default)]
struct Cluster {
    hub: Hub,
    members: BTreeMap<NodeId, (Handle, MemoryDisk)>,
}

impl Cluster {
    /// A cluster with `size` voters, on which Raft was initialized.
    async fn of(size: u64) -> Self {
        let mut cluster = Self::default();
        for id in 1..=size {
            cluster.start(id, MemoryDisk::default()).await;
        }
        for id in 1..=size {
            assert!(!cluster.handle(id).is_initialized().await);
        }
        cluster.handle(1).initialize(nodes(1..=size)).await.unwrap();
        cluster
    }

    async fn start(&mut self, id: u64, disk: MemoryDisk) {
        let node = NodeId(id);
        let (send, mut inbox) = mpsc::unbounded_channel::<Incoming<Request, Response>>();
        let network = TestNetwork { node, hub: self.hub.clone() };
        let env = TestEnv { network, disk: disk.clone(), entropy: FixedEntropy(id) };
        let config = Arc::new(NodeConfig::joining(node, "blue"));
        let handle = Handle::open(&env, config, Arc::new(NoObserver)).await.unwrap();
        let server = handle.clone();
        drop(OrderedRuntime::spawn(async move {
            while let Some(Incoming { request, reply, .. }) = inbox.recv().await {
                let server = server.clone();
                let (_, Request::Raft(request)) = request.split_stamp() else { unreachable!() };
                drop(OrderedRuntime::spawn(async move {
                    reply.send(server.serve(request).await);
                }));
            }
        }));
        self.hub.0.lock().unwrap().0.insert(node, send);
        self.members.insert(node, (handle, disk));
    }

    /// Stops a member and returns the synced content of its disk.
    async fn stop(&mut self, id: u64) -> MemoryDisk {
        self.hub.0.lock().unwrap().0.remove(&NodeId(id));
        let (handle, disk) = self.members.remove(&NodeId(id)).unwrap();
        handle.shutdown().await;
        MemoryDisk::holding(disk.0.synced())
    }

    fn cut(&self, id: u64) {
        self.hub.0.lock().unwrap().1.insert(NodeId(id));
    }

    fn heal(&self) {
        self.hub.0.lock().unwrap().1.clear();
    }

    fn handle(&self, id: u64) -> Handle {
        self.members[&NodeId(id)].0.clone()
    }

    /// The member that is the confirmed Raft leader.
    async fn leader(&self) -> u64 {
        within("a leader is elected", || async {
            for (id, (handle, _)) in &self.members {
                if handle.view().leads && handle.confirm().await.is_some() {
                    return Some(id.0);
                }
            }
            None
        })
        .await
    }
}

/// Starts a cluster that has elected n1 as primary of epoch 1, and isolates its Raft leader.
async fn isolated_leader_in_first_epoch() -> (Cluster, Handle) {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let handle = cluster.handle(leader);
    assert_eq!(handle.propose(bootstrap_command()).await, Proposal::Applied(Applied::Done));
    let elect = Command::Elect {
        after: Epoch(0),
        primary: NodeId(1),
        sync: SyncStandbys { epoch: Epoch(1), ..SyncStandbys::default() },
        sync_version: handle.control().sync.version,
        reports: BTreeMap::new(),
        proof: FencingProof::LeaseExpired,
        absent: [].into(),
    };
    assert_eq!(handle.propose(elect).await, Proposal::Applied(Applied::Done));
    cluster.cut(leader);
    (cluster, handle)
}

fn nodes(ids: impl IntoIterator<Item = u64>) -> BTreeMap<NodeId, RaftNode> {
    let node = |id| RaftNode { address: format!("n{id}"), store_id: StoreId(id) };
    ids.into_iter().map(|id| (NodeId(id), node(id))).collect()
}

fn voters(ids: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
    ids.into_iter().map(NodeId).collect()
}

async fn within<T, F: Future<Output = Option<T>>>(what: &str, mut look: impl FnMut() -> F) -> T {
    for _ in 0..500 {
        if let Some(found) = look().await {
            return found;
        }
        OrderedRuntime::sleep(Duration::from_millis(20)).await;
    }
    panic!("timed out: {what}");
}

#[tokio::test(start_paused = true)]
async fn a_proposal_is_applied_on_every_member_once() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    assert_eq!(
        cluster.handle(leader).propose(bootstrap_command()).await,
        Proposal::Applied(Applied::Done)
    );
    assert!(matches!(
        cluster.handle(leader).propose(bootstrap_command()).await,
        Proposal::Applied(Applied::Refused(_))
    ));
    for id in 1..=3 {
        let handle = cluster.handle(id);
        within("every member applies the command", || async {
            (handle.control().cluster == "blue").then_some(())
        })
        .await;
    }
    let other = cluster.handle(leader % 3 + 1);
    assert_eq!(other.propose(bootstrap_command()).await, Proposal::NotLeader(Some(NodeId(leader))));
    assert_eq!(other.confirm().await, None);
}

#[tokio::test(start_paused = true)]
async fn leadership_can_be_transferred_without_an_election_timeout() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let next = leader % 3 + 1;
    cluster.handle(leader).transfer_leadership(NodeId(99)).await;
    assert_eq!(cluster.leader().await, leader);
    let began = <OrderedRuntime as AsyncRuntime>::Instant::now();
    cluster.handle(leader).transfer_leadership(NodeId(next)).await;
    within("the next leader", || async { cluster.handle(next).view().leads.then_some(()) }).await;
    assert!(began.elapsed() < Duration::from_millis(200), "the transfer waited for a timeout");
}

#[tokio::test(start_paused = true)]
async fn an_isolated_leader_cannot_confirm_its_leadership() {
    let cluster = Cluster::of(3).await;
    let old = cluster.leader().await;
    cluster.cut(old);
    // It does not know yet that it is isolated.
    assert!(cluster.handle(old).view().leads);
    assert_eq!(cluster.handle(old).confirm().await, None);
    let lost = cluster.handle(old).propose(bootstrap_command()).await;
    assert!(!matches!(lost, Proposal::Applied(_)), "{lost:?}");
    let new = within("a new leader is elected", || async {
        let mut others = cluster.members.iter().filter(|(id, _)| id.0 != old);
        others.find(|(_, (handle, _))| handle.view().leads).map(|(id, _)| id.0)
    })
    .await;
    let done = cluster.handle(new).propose(bootstrap_command()).await;
    assert_eq!(done, Proposal::Applied(Applied::Done));
    cluster.heal();
    let healed = cluster.handle(old);
    within("the old leader catches up", || async {
        (healed.control().cluster == "blue").then_some(())
    })
    .await;
    assert!(!healed.view().leads);
}

#[tokio::test(start_paused = true)]
async fn no_lease_is_promised_while_the_end_of_the_epoch_may_be_committed() {
    let (cluster, member) = isolated_leader_in_first_epoch().await;
    let promise = || member.promise_lease(NodeId(1), Epoch(1), None);
    assert!(promise().is_some());
    let end =
        Command::EndEpoch { epoch: Epoch(1), why: EndReason::Silent, down: Default::default() };
    assert_eq!(member.propose(end).await, Proposal::Unknown);
    assert_eq!(promise(), None);
    cluster.leader().await;
    cluster.heal();
    within("the next leader discards the entry", || async { promise() }).await;
}

#[tokio::test(start_paused = true)]
async fn no_lease_is_promised_while_a_change_of_the_membership_may_be_committed() {
    let (_cluster, member) = isolated_leader_in_first_epoch().await;
    assert!(member.promise_lease(NodeId(1), Epoch(1), None).is_some());
    member.change_voters(voters(1..=3), nodes(1..=4)).await.unwrap_err();
    assert_eq!(member.promise_lease(NodeId(1), Epoch(1), None), None);
}

#[tokio::test(start_paused = true)]
async fn voters_are_added_and_removed() {
    let mut cluster = Cluster::of(3).await;
    for id in 4..=5 {
        cluster.start(id, MemoryDisk::default()).await;
    }
    let leader = cluster.leader().await;
    let handle = cluster.handle(leader);
    assert_eq!(handle.propose(bootstrap_command()).await, Proposal::Applied(Applied::Done));
    handle.change_voters(voters(1..=3), nodes(1..=4)).await.unwrap();
    assert_eq!(handle.view().learners, voters([4]));
    handle.change_voters(voters(1..=5), nodes(1..=5)).await.unwrap();
    assert_eq!(handle.view().voters, voters(1..=5));
    assert!(!handle.view().changing);
    assert!(cluster.handle(5).is_initialized().await);
    // Keep only a majority of the members, without the leader.
    let stay = [leader % 3 + 1, 4, 5];
    handle.change_voters(voters(stay), nodes(stay)).await.unwrap();
    let member = cluster.handle(4);
    within("the remaining members elect a leader", || async {
        let view = member.view();
        let leads = view.leader.is_some_and(|id| stay.contains(&id.0));
        (leads && view.voters == voters(stay) && view.learners.is_empty()).then_some(())
    })
    .await;
    let refused = member.change_voters(voters([9]), nodes([4])).await.unwrap_err();
    assert!(refused.to_string().contains("n9"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn a_member_that_missed_many_entries_gets_a_snapshot() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let handle = cluster.handle(leader);
    let absent = leader % 3 + 1;
    let disk = cluster.stop(absent).await;
    for _ in 0..1_200 {
        assert!(matches!(handle.propose(bootstrap_command()).await, Proposal::Applied(_)));
    }
    cluster.start(absent, disk).await;
    let late = cluster.handle(absent);
    within("the member catches up", || async { (late.control().cluster == "blue").then_some(()) })
        .await;
    within("the leader knows that the member has caught up", || async {
        (handle.view().behind.get(&NodeId(absent)) == Some(&0)).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_control_state_survives_a_power_loss_of_all_members() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let done = cluster.handle(leader).propose(bootstrap_command()).await;
    assert_eq!(done, Proposal::Applied(Applied::Done));
    let term = cluster.handle(leader).view().term;
    let mut disks = Vec::new();
    for id in 1..=3 {
        disks.push((id, cluster.stop(id).await));
    }
    for (id, disk) in disks {
        cluster.start(id, disk).await;
    }
    let again = cluster.leader().await;
    assert!(cluster.handle(again).view().term > term, "a leader returned without an election");
    assert_eq!(cluster.handle(again).control().cluster, "blue");
    assert_eq!(cluster.handle(again).store_id(), StoreId(again));
}

#[tokio::test(start_paused = true)]
async fn a_member_reports_that_its_disk_has_failed() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let (handle, disk) = &cluster.members[&NodeId(leader)];
    disk.0.fail_writes();
    let _ = handle.propose(bootstrap_command()).await;
    let noticed =
        OrderedRuntime::timeout(Duration::from_secs(5), async { while handle.changed().await {} });
    noticed.await.expect("the failure was never reported");
    assert_eq!(handle.confirm().await, None);
    assert_eq!(handle.propose(bootstrap_command()).await, Proposal::Unknown);
}

#[tokio::test(start_paused = true)]
async fn changes_are_reported_but_heartbeats_are_not() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let handle = cluster.handle(leader);
    let settle = |wait| {
        let handle = handle.clone();
        async move {
            let mut reports = 0;
            while OrderedRuntime::timeout(wait, handle.changed()).await.is_ok() {
                reports += 1;
            }
            reports
        }
    };
    settle(Duration::from_millis(300)).await;
    // There are still heartbeats, but they change nothing.
    let quiet = OrderedRuntime::timeout(Duration::from_secs(1), handle.changed()).await;
    assert!(quiet.is_err(), "a heartbeat was reported as a change");
    assert_eq!(handle.propose(bootstrap_command()).await, Proposal::Applied(Applied::Done));
    assert!(settle(Duration::from_millis(300)).await > 0);
}
