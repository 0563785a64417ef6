//! The state of the whole cluster, and the steps that can change it.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use derive_more::Deref;
use itertools::iproduct;
use serde::Serialize;

use crate::control::FencingProof;
use crate::control::{Applied, Command, ControlState, Downtime, EndReason, MemberKind, Mode};
use crate::ha::tests::fixtures::{SYSTEM, bootstrapped, do_it, origin, position, sync_standbys};
use crate::ids::{Epoch, NodeId, UnixTime, WalPosition};
use crate::postgres::{SyncStandbys, TimelineOrigin};
use crate::rules::Rules;

use super::leader::{self, PrimaryReport};
use super::server::{Role, Server, Wal};
use super::{Budget, Layout};

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// A client asks this primary to commit.
    Write(NodeId),
    /// A standby receives and confirms all the WAL of its upstream.
    Stream(NodeId),
    /// A member sees the current control state.
    Learn(NodeId),
    /// A member crashes and restarts, with this many WAL records left.
    Crash(NodeId, usize, Option<Loss>),
    /// Raft commits a command at once.
    Commit(Command),
    /// A command is held up, perhaps until another leader has taken over.
    DelayCommand(Command),
    CommitDelayedCommand,
    /// The primary sends a report that may arrive at any later time, and more than once.
    DelayReport,
    /// Only for the mutant: the primary stops waiting for standbys on its own.
    StopWaiting(NodeId),
}

/// The two cases in which L6 tolerates a disk that loses WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Loss {
    /// The member's position had been recorded in `known_wal`.
    OfRecordedWal,
    /// Nothing reveals the loss, but no election stops waiting for the other members.
    Unnoticed,
}

/// A commit that a client has been told about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Acknowledged {
    end: WalPosition,
    primary: NodeId,
    pub(super) was_single_copy: bool,
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(super) struct World {
    control: Hashed<ControlState>,
    servers: BTreeMap<NodeId, Server>,
    delayed_command: Option<Hashed<Command>>,
    delayed_report: Option<PrimaryReport>,
    acknowledged: BTreeSet<Acknowledged>,
    /// Whether an earlier epoch has acknowledged a commit after a later one was promoted.
    has_overlapped: bool,
    loss: Option<Loss>,
    left: Budget,
}

impl World {
    /// n1 is the primary, and the other data members are streaming from it.
    pub(super) fn new(layout: Layout, budget: Budget) -> Self {
        let mut control = bootstrapped(3, Mode::QuorumSync);
        control.settings.allow_single_copy = true;
        if layout == Layout::TwoAndWitness {
            control.members.get_mut(&NodeId(3)).expect("a member").kind = MemberKind::Witness;
        }
        let standbys: Vec<u64> = control.data_members().skip(1).map(|node| node.0).collect();
        let sync = sync_standbys(&control, 1, &standbys);
        let elect = Command::Elect {
            after: Epoch(0),
            primary: NodeId(1),
            sync: sync.clone(),
            sync_version: control.sync.version,
            reports: BTreeMap::new(),
            proof: FencingProof::LeaseExpired,
            absent: BTreeSet::new(),
        };
        do_it(&mut control, &elect);
        let wal = Wal(vec![Epoch(1)]);
        do_it(&mut control, &promotion(&wal));
        let server = |role| Server { wal: wal.clone(), role, has_caught_up: true, reported: None };
        let primary = server(Role::Primary { sync, version: control.sync.target_since });
        let standbys = standbys.iter().map(|it| (NodeId(*it), server(Role::Standby(Epoch(1)))));
        Self {
            servers: standbys.chain([(NodeId(1), primary)]).collect(),
            control: Hashed::new(control),
            delayed_command: None,
            delayed_report: None,
            acknowledged: BTreeSet::new(),
            has_overlapped: false,
            loss: None,
            left: budget,
        }
    }

    pub(super) fn has_single_writer(&self) -> bool {
        !self.has_overlapped
    }

    /// Whether every primary that may serve clients has the commits of all earlier epochs.
    pub(super) fn is_durable(&self) -> bool {
        self.open_primaries().all(|(_, epoch, server)| {
            let mut earlier = self.acknowledged.iter().filter(|commit| commit.end.epoch < epoch);
            earlier.all(|commit| server.wal.contains(commit.end))
        })
    }

    /// Whether another member has taken over after such a commit.
    pub(super) fn has_inherited_commit(&self, is_wanted: fn(&Acknowledged) -> bool) -> bool {
        self.open_primaries().any(|(node, epoch, _)| {
            let mut commits = self.acknowledged.iter().filter(|commit| is_wanted(commit));
            commits.any(|commit| commit.end.epoch < epoch && commit.primary != node)
        })
    }

    pub(super) fn possible_steps(&self, rules: Rules) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.left.commits > 0 {
            steps.extend(self.open_primaries().map(|(node, ..)| Step::Write(node)));
        }
        let standbys = self.each_server().filter(|(_, it)| matches!(it.role, Role::Standby(_)));
        steps.extend(standbys.map(|(node, _)| Step::Stream(node)));
        if self.left.failovers == 0 && self.control.primary_is_promoted() {
            // No primary will follow, so only a former primary's commits can still do harm.
            return steps;
        }
        for (node, server) in self.each_server() {
            steps.push(Step::Learn(node));
            steps.extend(self.possible_crashes(node, server.wal.0.len()));
            steps.extend((!rules.record_single_copy_first()).then_some(Step::StopWaiting(node)));
        }
        for command in self.possible_commands(rules) {
            let step = Step::Commit(command.clone());
            if !steps.contains(&step) {
                steps.push(step);
                // An epoch can end at any time anyway.
                let may_wait = self.left.delays > 0 && !matches!(command, Command::EndEpoch { .. });
                steps.extend(may_wait.then_some(Step::DelayCommand(command)));
            }
        }
        steps.extend(self.delayed_command.is_some().then_some(Step::CommitDelayedCommand));
        steps.extend((self.left.delays > 0).then_some(Step::DelayReport));
        steps
    }

    fn possible_crashes(&self, node: NodeId, records: usize) -> Vec<Step> {
        if self.left.crashes == 0 {
            return Vec::new();
        }
        let without_loss = Step::Crash(node, records, None);
        if self.loss.is_some() {
            return vec![without_loss];
        }
        let losses = iproduct!(1..records, [Loss::OfRecordedWal, Loss::Unnoticed]);
        let losses = losses.map(|(kept, loss)| Step::Crash(node, kept, Some(loss)));
        losses.chain([without_loss]).collect()
    }

    fn possible_commands(&self, rules: Rules) -> Vec<Command> {
        let control = &*self.control;
        let epoch = control.elected.epoch;
        if control.has_no_primary() {
            let reported = self.servers.iter().filter_map(|(node, it)| Some((*node, it.reported?)));
            return leader::elections(control, reported, self.loss != Some(Loss::Unnoticed), rules);
        }
        // A healthy primary can be deposed too.
        let down = Downtime::default();
        let mut commands = vec![Command::EndEpoch { epoch, why: EndReason::Silent, down }];
        if !control.primary_is_promoted() {
            commands.extend(self.primary_of(epoch).map(|(_, server)| promotion(&server.wal)));
            return commands;
        }
        if self.left.sync_changes == 0 && !control.sync.is_joint() {
            return commands;
        }
        let current = self.report_of_primary();
        let reports: Vec<&PrimaryReport> = self.delayed_report.iter().chain(&current).collect();
        commands.extend(leader::sync_steps(control, &reports, rules));
        if let [delayed, current] = reports[..] {
            commands.extend(leader::sync_steps(control, &[current, delayed], rules));
        }
        commands
    }

    /// Takes a step, unless it is impossible or over budget.
    pub(super) fn after(mut self, step: Step, rules: Rules) -> Option<Self> {
        match step {
            Step::Write(node) => {
                spend(&mut self.left.commits)?;
                let (_, epoch, _) = self.open_primaries().find(|(it, ..)| *it == node)?;
                self.server(node).wal.0.push(epoch);
            }
            Step::Stream(node) => {
                let Role::Standby(epoch) = self.servers[&node].role else { return None };
                let wal = self.primary_of(epoch)?.1.wal.clone();
                let server = self.server(node);
                server.wal = wal;
                server.has_caught_up = true;
            }
            Step::Learn(node) => {
                let control = self.control.clone();
                let upstream = self.primary_of(control.elected.epoch).map(|(_, it)| it.wal.clone());
                self.server(node).learn(node, &control, upstream.as_ref(), rules);
            }
            Step::Crash(node, kept, loss) => self.crash(node, kept, loss, rules)?,
            Step::Commit(command) => self.commit(&command, rules)?,
            Step::DelayCommand(command) => {
                spend(&mut self.left.delays)?;
                self.delayed_command = Some(Hashed::new(command));
            }
            Step::CommitDelayedCommand => {
                let command = self.delayed_command.take()?;
                self.commit(&command, rules)?;
            }
            Step::DelayReport => {
                spend(&mut self.left.delays)?;
                self.delayed_report = Some(self.report_of_primary()?);
            }
            Step::StopWaiting(node) => {
                let Role::Primary { sync, .. } = &mut self.server(node).role else { return None };
                *sync = SyncStandbys { epoch: sync.epoch, ..SyncStandbys::default() };
            }
        }
        self.acknowledge();
        Some(self)
    }

    fn crash(&mut self, node: NodeId, kept: usize, loss: Option<Loss>, rules: Rules) -> Option<()> {
        spend(&mut self.left.crashes)?;
        self.loss = self.loss.or(loss);
        if loss == Some(Loss::OfRecordedWal) {
            let epoch = self.control.elected.epoch;
            let end = Some(self.servers[&node].wal.end()).filter(|end| end.epoch == epoch)?;
            self.commit(&Command::NoteKnownWal { epoch, known: [(node, end)].into() }, rules)?;
        }
        let server = self.server(node);
        server.wal.0.truncate(kept);
        server.role = Role::Detached;
        server.has_caught_up = false;
        // This is the price of a single copy: it does not survive the loss of its disk.
        let wal = server.wal.clone();
        self.acknowledged.retain(|commit| {
            !(commit.was_single_copy && commit.primary == node) || wal.contains(commit.end)
        });
        Some(())
    }

    fn commit(&mut self, command: &Command, rules: Rules) -> Option<()> {
        match command {
            Command::EndEpoch { .. } => spend(&mut self.left.failovers)?,
            Command::ProposeSync { .. } => spend(&mut self.left.sync_changes)?,
            _ => {}
        }
        let control = applied(&self.control, command, rules)?;
        // Epochs and versions only grow, so a command that is refused now will always be refused.
        self.delayed_command.take_if(|delayed| applied(&control, delayed, rules).is_none());
        // The leader ignores reports from another epoch.
        if control.has_no_primary() {
            self.delayed_report = None;
        } else {
            self.servers.values_mut().for_each(|server| server.reported = None);
        }
        self.control = Hashed::new(control);
        Some(())
    }

    /// Acknowledges every commit as early as its primary's setting allows.
    fn acknowledge(&mut self) {
        let mut new = Vec::new();
        for (primary, epoch, server) in self.open_primaries() {
            let Role::Primary { sync, .. } = &server.role else { continue };
            let records = (1..).zip(&server.wal.0).filter(|(_, written)| **written == epoch);
            for end in records.skip(1).map(|(lsn, _)| position(epoch.0, lsn)) {
                let confirms = |(node, standby): &(NodeId, &Server)| {
                    sync.standbys.contains(node) && standby.wal.contains(end)
                };
                let confirmed = self.standbys_in(epoch).filter(confirms).count();
                let is_new = self.acknowledged.iter().all(|commit| commit.end != end);
                if is_new && confirmed >= sync.confirmations as usize {
                    new.push(Acknowledged { end, primary, was_single_copy: confirmed == 0 });
                }
            }
        }
        let newest = self.control.timelines.keys().max();
        self.has_overlapped |= new.iter().any(|commit| Some(&commit.end.epoch) < newest);
        self.acknowledged.extend(new);
    }

    fn report_of_primary(&self) -> Option<PrimaryReport> {
        if self.control.has_no_primary() {
            return None;
        }
        let epoch = self.control.elected.epoch;
        let (node, server) = self.primary_of(epoch)?;
        let Role::Primary { sync, version } = server.role.clone() else { return None };
        let confirmed = self.standbys_in(epoch).map(|(node, it)| (node, it.wal.end().flush_lsn));
        let confirmed = confirmed.collect();
        Some(PrimaryReport { node, version, sync, end: server.wal.end(), confirmed })
    }

    fn server(&mut self, node: NodeId) -> &mut Server {
        self.servers.get_mut(&node).expect("a data member")
    }

    fn each_server(&self) -> impl Iterator<Item = (NodeId, &Server)> {
        self.servers.iter().map(|(node, server)| (*node, server))
    }

    fn primary_of(&self, epoch: Epoch) -> Option<(NodeId, &Server)> {
        self.each_server().find(|(_, server)| server.writes_in() == Some(epoch))
    }

    fn standbys_in(&self, epoch: Epoch) -> impl Iterator<Item = (NodeId, &Server)> {
        self.each_server().filter(move |(_, server)| server.role == Role::Standby(epoch))
    }

    /// The running primaries that accept clients, because their promotion has been recorded.
    fn open_primaries(&self) -> impl Iterator<Item = (NodeId, Epoch, &Server)> {
        let primaries =
            self.each_server().filter_map(|(node, it)| Some((node, it.writes_in()?, it)));
        primaries.filter(|(_, epoch, _)| self.control.timelines.contains_key(epoch))
    }
}

/// The control state after a command, or `None` if the command is refused.
fn applied(before: &ControlState, command: &Command, rules: Rules) -> Option<ControlState> {
    let mut control = before.clone();
    let is_done = control.apply(command, UnixTime(1), rules) == Applied::Done;
    // The history affects no decision, and would tell apart states that are otherwise equal.
    control.history.clear();
    is_done.then_some(control)
}

fn spend(left: &mut u8) -> Option<()> {
    *left = left.checked_sub(1)?;
    Some(())
}

/// Records the promotion of a primary that has this WAL.
fn promotion(wal: &Wal) -> Command {
    let timeline = |epoch: &Epoch| u32::try_from(epoch.0).expect("a small epoch");
    let records = (0..).zip(&wal.0).map(|(lsn, epoch)| origin(timeline(epoch), epoch.0, lsn));
    let mut history: Vec<TimelineOrigin> = records.collect();
    history.dedup_by_key(|origin| origin.epoch);
    Command::Promoted { epoch: wal.end().epoch, system_id: SYSTEM, history }
}

/// A large value that many states share, with its hash computed once.
#[derive(Clone, Debug, PartialEq, Deref)]
struct Hashed<T> {
    #[deref(forward)]
    value: Arc<T>,
    hash: u64,
}

impl<T: Serialize> Hashed<T> {
    fn new(value: T) -> Self {
        let mut hasher = DefaultHasher::new();
        serde_json::to_vec(&value).expect("serializable").hash(&mut hasher);
        Self { value: Arc::new(value), hash: hasher.finish() }
    }
}

impl<T> Hash for Hashed<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.hash.hash(hasher);
    }
}
