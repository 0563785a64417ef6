//! The node's interface to Raft, used to propose commands, confirm leadership and change the
//! voters.
//!
//! This wrapper adds a timeout to each call, and maps openraft's errors to the few outcomes that
//! the core distinguishes. It makes no decisions of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Raft, RaftMetrics, ReadPolicy, ServerState, SnapshotPolicy};
use openraft_rt::{AsyncRuntime, Select2, WatchReceiver};
use parking_lot::Mutex;
use pg_replica_protocol::control::{Applied, Command, ControlState, LogEntry, Release};
use pg_replica_protocol::ha::{DecisiveEntry, PromisedLeases, RaftView};
use pg_replica_protocol::ids::{Epoch, NodeId, StoreId, Term, UnixTime, WalPosition, millis};

use crate::env::{Clock, Entropy, Env};
use crate::net::PeerWarnings;
use crate::runtime::{NodeConfig, NodeEnv, Observer, OwnProcess};

use super::formats::{Ballot, RaftNode};
use super::network::PeerConnector;
use super::rollback_check::RollbackCheck;
use super::state_machine::StateMachine;
use super::store::{OpenError, Store, StoreOwner};
use super::ticks::{DiskContact, LastLeaderMessage, drive_ticks};
use super::types::{LogId, TypeConfig, TypesOf};
use super::watch::{self, OrderedReceiver, OrderedSender};

/// Determines how many Raft log entries are kept after a snapshot: the snapshot interval is divided
/// by this value. The retained entries let a member catch up from the log after a brief outage.
const KEPT_FRACTION: u64 = 5;
/// Timeout for sending and installing a snapshot. Snapshots are small and need only one fsync.
const SNAPSHOT_TIMEOUT_MS: u64 = 2_000;
/// The timeout for Raft requests, as a multiple of the maximum election timeout.
const TIMEOUT_ELECTIONS: u32 = 4;

type Library<E> = Raft<TypesOf<E>, StateMachine<<E as Env>::Disk>>;
type Instant<E> = <<E as Env>::Rt as AsyncRuntime>::Instant;
type Metrics<E> = RaftMetrics<TypesOf<E>>;

fn library_config(config: &NodeConfig) -> Result<openraft::Config, OpenError> {
    // openraft uses `election_timeout_max` as its leader lease. For that long after a heartbeat, a
    // follower refuses to vote and the leader may append entries, so the lease must exceed the
    // round trip. It ends just before the first follower can call an election (`ticks`). The
    // library rejects very short timeouts.
    let leader_lease_ms = millis(config.shortest_election_timeout() * 31 / 32).max(4);
    openraft::Config {
        cluster_name: config.cluster.clone(),
        // This only decides when openraft logs a heartbeat as late, because `ticks` schedules them.
        heartbeat_interval: leader_lease_ms / 2 - 1,
        enable_tick: false,
        // After a failed election, openraft tries again after a random delay in this range.
        election_timeout_min: leader_lease_ms / 2,
        election_timeout_max: leader_lease_ms,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.raft_snapshot_every),
        max_in_snapshot_log_to_keep: config.raft_snapshot_every / KEPT_FRACTION,
        enable_pre_vote: Some(true),
        // A restarted leader has to be elected again.
        enable_leader_restore: Some(false),
        // A member may have been restored from a snapshot: see `rollback_check`.
        allow_log_reversion: Some(config.rules.resend_lost_entries()),
        ..openraft::Config::default()
    }
    .validate()
    .map_err(|error| OpenError::Failed(error.to_string()))
}

/// The outcome of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proposal {
    /// The command was committed and applied, or was definitively rejected before it reached the
    /// log.
    Applied(Applied),
    /// This member is not the leader. Carries the current leader, if known.
    NotLeader(Option<NodeId>),
    /// The command may already be committed, may commit later, or may never commit.
    Unknown,
}

/// A handle to this member's Raft instance. Clones refer to the same instance.
#[derive(Clone)]
pub struct RaftHandle<E: NodeEnv>(pub(super) Arc<RaftInstance<E>>);

pub(super) struct RaftInstance<E: NodeEnv> {
    pub(super) raft: Library<E>,
    pub(super) config: Arc<NodeConfig>,
    process: Arc<OwnProcess>,
    pub(super) clock: E::Clock,
    /// The leases that this member has promised.
    pub(super) promised: Mutex<PromisedLeases>,
    /// The primary's latest WAL position, taken from its lease promise requests.
    pub(super) primary_position: OrderedSender<Option<WalPosition>>,
    pub(super) rollback_check: OrderedSender<RollbackCheck>,
    /// The number of the last history entry known to be in the event log of that epoch's primary.
    written_history: Mutex<(Epoch, u64)>,
    control: OrderedReceiver<Arc<ControlState>>,
    /// The members that are refusing Raft's connections.
    refusing: OrderedReceiver<BTreeSet<NodeId>>,
    pub(super) leader_contact: LastLeaderMessage<Instant<E>>,
    /// Tells the connections to stop waiting for the heartbeats in flight.
    pub(super) abandon_heartbeats: OrderedSender<()>,
    /// Set when a Raft leader sends entries whose format is too new for this binary. Holds that
    /// leader's ballot and the required release.
    pub(super) too_new_leader: Mutex<Option<(Ballot, Release)>>,
    pub(super) store: Store<E::Disk>,
    pub(super) disk_contact: DiskContact<Instant<E>>,
    pub(super) warnings: PeerWarnings<Instant<E>>,
    last_reported: tokio::sync::Mutex<LastReported<E>>,
}

/// The state last seen by `changed`, used to detect the next change.
struct LastReported<E: NodeEnv> {
    metrics: WatchReceiverOf<TypesOf<E>, Metrics<E>>,
    control: OrderedReceiver<Arc<ControlState>>,
    refusing: OrderedReceiver<BTreeSet<NodeId>>,
    view: RaftView,
}

impl<E: NodeEnv> RaftHandle<E> {
    /// Opens or creates this member's Raft store and starts Raft. `observer` is notified of every
    /// applied command.
    pub async fn open(
        env: &E,
        config: Arc<NodeConfig>,
        observer: Arc<dyn Observer>,
    ) -> Result<Self, OpenError> {
        let library = Arc::new(library_config(&config)?);
        let node = config.node;
        let rules = config.rules;
        let process = Arc::new(OwnProcess::new(node, env.entropy().clone()));
        let new_store_id = StoreId(env.entropy().next_u64());
        let cluster = config.cluster.clone();
        let release = config.release.clone();
        let owner = StoreOwner { node, cluster, release, new_store_id };
        let (store, stored) = Store::open(env.disk(), owner, rules).await?;
        let store = store.timed_by(env.clock().clone());
        let present = stored.control.elected.epoch;
        // No lease can have been promised before the first election.
        let had_leases = present > Epoch::default();
        let wait = if had_leases { stored.control.longest_lease_wait() } else { Duration::ZERO };
        let promised = PromisedLeases::new(present, env.clock().now() + wait);
        let (machine, control) = StateMachine::new(store.clone(), stored, observer);
        let (refused, refusing) = watch::channel(BTreeSet::new());
        let (abandon_heartbeats, abandoned_heartbeats) = watch::channel(());
        let connector = PeerConnector::<E> {
            network: env.network().clone(),
            config: config.clone(),
            process: process.clone(),
            control: control.clone(),
            refusing: refused,
            abandoned_heartbeats,
        };
        let raft = Library::<E>::new(node.0, library, connector, store.clone(), machine)
            .await
            .map_err(|error| OpenError::Failed(error.to_string()))?;
        let last_reported = tokio::sync::Mutex::new(LastReported {
            metrics: raft.metrics(),
            control: control.clone(),
            refusing: refusing.clone(),
            view: RaftView::default(),
        });
        let instance = Arc::new(RaftInstance {
            raft,
            config,
            process,
            clock: env.clock().clone(),
            promised: Mutex::new(promised),
            primary_position: watch::channel(store.primary_position()).0,
            rollback_check: watch::channel(RollbackCheck::default()).0,
            written_history: Mutex::default(),
            control,
            refusing,
            leader_contact: LastLeaderMessage::none(),
            abandon_heartbeats,
            too_new_leader: Mutex::new(None),
            store,
            disk_contact: DiskContact::new(),
            warnings: PeerWarnings::default(),
            last_reported,
        });
        let ticks =
            drive_ticks(Arc::downgrade(&instance), env.network().clone(), env.entropy().clone());
        drop(E::Rt::spawn(ticks));
        Ok(Self(instance))
    }

    /// This member's store ID.
    #[must_use]
    pub fn store_id(&self) -> StoreId {
        self.0.store.store_id()
    }

    /// Returns the store, which also holds some node state that is not part of Raft.
    pub(crate) fn store(&self) -> &Store<E::Disk> {
        &self.0.store
    }

    /// Returns the process identity used to stamp this member's outgoing requests.
    pub(crate) fn process(&self) -> &OwnProcess {
        &self.0.process
    }

    /// Whether Raft has been initialized on this member, either by calling `initialize` or by
    /// receiving a membership from a leader.
    pub async fn is_initialized(&self) -> bool {
        self.0.raft.is_initialized().await.unwrap_or(false)
    }

    /// Initializes Raft with these voters. Several members can safely call this, provided that they
    /// pass the same voters. Fails if this member already has a Raft log.
    pub async fn initialize(&self, members: BTreeMap<NodeId, RaftNode>) -> anyhow::Result<()> {
        let members: BTreeMap<u64, RaftNode> =
            members.into_iter().map(|(id, node)| (id.0, node)).collect();
        Ok(self.0.raft.initialize(members).await?)
    }

    /// Records that the event log on the primary of `epoch` has the history up to entry `number`.
    pub fn set_written_history(&self, epoch: Epoch, number: u64) {
        *self.0.written_history.lock() = (epoch, number);
    }

    /// How much of the history may be dropped. A former primary's position does not count, because
    /// its successor may have to write those entries again.
    fn written_history(&self) -> u64 {
        let (epoch, number) = *self.0.written_history.lock();
        let elected = &self.control().elected;
        if elected.epoch == epoch && elected.primary.is_some() { number } else { 0 }
    }

    /// Proposes a command. Works only on the leader.
    pub async fn propose(&self, command: Command) -> Proposal {
        if let Err(why) = self.control().check_before_proposal(&command, self.0.config.rules) {
            return Proposal::Applied(Applied::Refused(why));
        }
        if !self.0.disk_contact.answers() {
            return Proposal::NotLeader(None);
        }
        self.await_promised(DecisiveEntry::of(&command)).await;
        let entry = LogEntry {
            command,
            at: UnixTime(self.0.clock.wall_ms()),
            written_history: self.written_history(),
        };
        let written = self.write_within_lease(|| self.0.raft.client_write(entry.clone()));
        match E::Rt::timeout(self.request_timeout(), written).await {
            Ok(Ok(response)) => Proposal::Applied(response.data),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                Proposal::NotLeader(forward.leader_id.map(NodeId))
            }
            Ok(Err(RaftError::APIError(
                ClientWriteError::LogEntryDiscarded(_)
                | ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_),
            )))
            | Ok(Err(RaftError::Fatal(_)))
            | Err(_) => Proposal::Unknown,
        }
    }

    /// Confirms that this member is the leader (Raft's ReadIndex). Returns the current term, or
    /// `None` if leadership could not be confirmed.
    ///
    /// Success means that a quorum acknowledged this leader after the call started. It also means
    /// that this member has applied and published everything committed before the call.
    pub async fn confirm(&self) -> Option<Term> {
        if !self.0.disk_contact.answers() {
            return None;
        }
        // A slow disk can block the library, but must not block the caller for long.
        E::Rt::timeout(self.request_timeout(), self.read_index()).await.ok()?
    }

    /// The current state of Raft on this member.
    #[must_use]
    pub fn view(&self) -> RaftView {
        view(&self.0.raft.metrics().borrow_watched(), &self.0.refusing.borrow_watched())
    }

    /// The current term.
    #[must_use]
    pub fn term(&self) -> Term {
        Term(self.0.raft.metrics().borrow_watched().current_term)
    }

    /// Whether this member is the Raft leader, or has heard from the leader within the last
    /// election timeout.
    #[must_use]
    pub fn has_live_leader(&self) -> bool {
        let timeout = self.0.config.election_timeout();
        self.0.leader_contact.silence().is_some_and(|silence| silence < timeout)
    }

    /// Returns all nodes in the current Raft membership, including learners.
    #[must_use]
    pub fn nodes(&self) -> BTreeMap<NodeId, RaftNode> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let nodes = metrics.membership_config.membership().nodes();
        nodes.map(|(id, node)| (NodeId(*id), node.clone())).collect()
    }

    /// The control state that this member has applied.
    #[must_use]
    pub fn control(&self) -> Arc<ControlState> {
        self.0.control.borrow_watched().clone()
    }

    /// Waits until `view` or `control` has changed since the last call. Returns `false` if Raft has
    /// failed locally, in which case the node must exit.
    ///
    /// This method is cancellation-safe. Only one task may call it, because each change is reported
    /// only once across all clones.
    pub async fn changed(&self) -> bool {
        let last_reported = &mut *self.0.last_reported.lock().await;
        loop {
            let (alive, present) = {
                let metrics = last_reported.metrics.borrow_and_update();
                let refusing = last_reported.refusing.borrow_and_update();
                (metrics.running_state.is_ok(), view(&metrics, &refusing))
            };
            if !alive {
                return false;
            }
            if present != last_reported.view {
                last_reported.view = present;
                return true;
            }
            let LastReported { metrics, control, refusing, .. } = last_reported;
            let raft = E::Rt::select2(metrics.changed(), refusing.changed());
            match E::Rt::select2(control.changed(), raft).await {
                Select2::First(Ok(())) => return true,
                Select2::Second(Select2::First(Ok(())) | Select2::Second(Ok(()))) => {}
                Select2::First(Err(_))
                | Select2::Second(Select2::First(Err(_)) | Select2::Second(Err(_))) => {
                    return false;
                }
            }
        }
    }

    /// Starts transferring leadership to another voter; the result becomes visible in `view`. At
    /// worst, a failed transfer causes one extra election.
    pub async fn transfer_leadership(&self, to: NodeId) {
        let view = self.view();
        // Once a transfer starts, no commands are accepted until there is a new leader, so check
        // first that the target is eligible.
        if view.leads && to != self.0.config.node && view.voters.contains(&to) {
            // The error can be ignored. It means that Raft itself has failed, and `changed` will
            // report that.
            let _ = self.0.raft.trigger().transfer_leader(to.0).await;
        }
    }

    /// Stops Raft on this member.
    pub async fn shutdown(&self) {
        // An error means that Raft has already stopped.
        let _ = self.0.raft.shutdown().await;
    }

    async fn read_index(&self) -> Option<Term> {
        if self.view().leads {
            self.0.leader_contact.record_now();
        }
        // The quorum's response can take two round trips, because a heartbeat may be in flight.
        let limit = self.0.config.round_trip_limit() * 2;
        let read_index = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(limit);
        let linearizer = self.0.raft.get_read_linearizer(read_index).await.ok()?;
        let term = linearizer.read_log_id().log_id().leader_id.term;
        linearizer.await_ready(&self.0.raft).await.ok()?;
        Some(Term(term))
    }

    pub(super) fn request_timeout(&self) -> Duration {
        self.0.config.election_timeout() * TIMEOUT_ELECTIONS
    }
}

fn view<Rt: AsyncRuntime + Send + Sync>(
    metrics: &RaftMetrics<TypeConfig<Rt>>,
    refusing: &BTreeSet<NodeId>,
) -> RaftView {
    // I8: openraft exposes a new term before the vote is on disk. Report only the durable term,
    // because the newer term would be lost in a restart.
    let term = metrics.vote.leader_id.term;
    let is_durable = term == metrics.current_term;
    let leads = is_durable && metrics.state == ServerState::Leader;
    let membership = metrics.membership_config.membership();
    let length = metrics.last_log_index.map_or(0, |last| last + 1);
    let lag = |held: &Option<LogId>| length.saturating_sub(held.map_or(0, |id| id.index + 1));
    let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id);
    RaftView {
        term: Term(term),
        leader: if is_durable { metrics.current_leader.map(NodeId) } else { None },
        leads,
        voters: membership.get_joint_config().iter().flatten().copied().map(NodeId).collect(),
        learners: membership.non_write_voter_ids().map(NodeId).collect(),
        behind: others.map(|(id, held)| (NodeId(*id), lag(held))).collect(),
        changing: membership.get_joint_config().len() > 1
            || *metrics.membership_config.log_id() > metrics.last_applied,
        refusing: if leads { refusing.clone() } else { BTreeSet::new() },
    }
}
