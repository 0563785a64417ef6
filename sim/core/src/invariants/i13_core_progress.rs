//! **I13 a healthy core makes progress.** The *core* is a majority of the voters, with enough data
//! members for the mode, that has no faults. Whatever lasting faults the other members have:
//!
//! 1. The core's clients commit within [`Limits::progress`], and keep committing.
//! 2. No member outside the core causes repeated failovers.
//! 3. A primary in the core keeps its role.
//! 4. If `status` predicts that writes would continue after a failover, they do.
//!
//! **Check.** After the last new fault, every client and every router must have a streak of
//! [`Limits::streak`] in one epoch, without a pause longer than [`Limits::pause`]. The streak must
//! begin within the limit. Then the primary is crashed if `status` has promised a failover
//! (`world::lasting`), unless a fault has no symptom that a forecast could see.
//!
//! **Assumptions.** The guarantees require a core to wait if commits may exist only outside it, or
//! if the primary outside it is serving other clients. The oracle checks that independently
//! ([`why_core_must_wait`]). `status` must then name a command, and the clients must commit once
//! the operator has run that command.
//!
//! **Tested by** the unit tests below and the mutants for I13 in `docs/internals/proof.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::limits::Limits;

use super::WorldView;

/// Once the core has been serving for this long, the faults that it had earlier are no longer a
/// reason for a failover. TCP needs up to 2 s to notice that a link has healed.
const SETTLED_AFTER: Duration = Duration::from_secs(3);
/// A primary outside the core may be re-elected once, because it may have commits that no other
/// member has.
const LOST_EPOCHS_MAX: u32 = 2;

/// How the core's clients are doing.
#[derive(Debug, PartialEq, Eq)]
pub enum Progress {
    /// It is too early to tell.
    Undecided,
    /// Every client has kept committing.
    Steady,
    /// The limit has passed. The text says what is missing.
    Overdue(String),
}

/// The state of the check.
#[derive(Debug)]
pub struct CoreProgress {
    core: BTreeSet<NodeId>,
    limits: Limits,
    /// The epoch and its primary, as of the last check.
    elected: Option<(Epoch, NodeId)>,
    /// Since when the core has been serving in that epoch.
    serves_since: Option<Duration>,
    is_settled: bool,
    lost_epochs: BTreeMap<NodeId, u32>,
    /// When the current streak began, and why the previous one ended.
    streak: (Duration, String),
}

impl CoreProgress {
    #[must_use]
    pub fn new(core: BTreeSet<NodeId>, limits: Limits) -> Self {
        Self {
            core,
            limits,
            elected: None,
            serves_since: None,
            is_settled: false,
            lost_epochs: BTreeMap::new(),
            streak: Default::default(),
        }
    }

    pub(crate) fn core(&self) -> &BTreeSet<NodeId> {
        &self.core
    }

    /// A new fault is a new reason for a failover.
    pub(crate) fn fault_began(&mut self) {
        self.lost_epochs.clear();
    }

    /// Returns the violation if an epoch has ended that should have continued. `booted` is when a
    /// host last booted.
    pub(crate) fn check_failovers(
        &mut self,
        at: Duration,
        booted: Option<Duration>,
        control: &ControlState,
        view: &WorldView,
        has_no_successor: impl FnOnce() -> bool,
    ) -> Option<String> {
        let elected = control.elected.primary.map(|primary| (control.elected.epoch, primary));
        let before = std::mem::replace(&mut self.elected, elected);
        if before == elected {
            // I8: a host that has booted may have to wait this long before it votes again.
            let wait = Duration::from_millis(control.settings.timing.election_wait_ms);
            let serves = booted.is_none_or(|booted| at > booted + wait)
                && elected.is_some_and(|(_, primary)| self.serves(primary, control, view));
            self.serves_since = serves.then(|| self.serves_since.unwrap_or(at));
            self.is_settled |= self.serves_since.is_some_and(|since| at >= since + SETTLED_AFTER);
            return None;
        }
        self.serves_since = None;
        self.streak = (at, "the primary was still changing".into());
        let (_, former) = before?;
        if std::mem::take(&mut self.is_settled) {
            return Some(format!("{former} lost its role, although it was in a healthy core"));
        }
        if has_no_successor() {
            // Electing the same member again is then the only way to get any commits.
            return None;
        }
        let lost = self.lost_epochs.entry(former).or_default();
        *lost += 1;
        (*lost == LOST_EPOCHS_MAX + 1).then(|| format!("{former} has lost its role {lost} times"))
    }

    /// Whether the primary is in the core, can acknowledge commits, and all standbys in the core
    /// are streaming from it.
    fn serves(&self, primary: NodeId, control: &ControlState, view: &WorldView) -> bool {
        let servers = view.servers.iter();
        let mut servers =
            servers.filter(|it| self.core.contains(&it.node) && control.keeps_data(it.node));
        self.core.contains(&primary)
            && servers.all(|it| {
                if it.node == primary {
                    it.could_acknowledge
                } else {
                    it.streaming_from == Some(primary)
                }
            })
    }

    /// `since` is the time of the last fault. `commits` names each client, and says when it last
    /// committed.
    pub fn check_clients(
        &mut self,
        at: Duration,
        since: Duration,
        commits: &[(String, Duration)],
    ) -> Progress {
        let pause = self.limits.pause();
        if let Some((client, last)) = commits.iter().find(|(_, last)| at > *last + pause) {
            self.streak =
                (at, format!("{client} had not committed for {} s", (at - *last).as_secs()));
        }
        let (began, why) = &self.streak;
        if *began > since + self.limits.progress() {
            Progress::Overdue(format!(
                "{} s after the last new fault, {why}",
                (at - since).as_secs()
            ))
        } else if at >= since.max(*began) + self.limits.streak() {
            Progress::Steady
        } else {
            Progress::Undecided
        }
    }
}

/// How much the other members can learn from the last primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PrimaryContact {
    /// Its node is down, or cannot call a majority.
    Lost,
    /// Its node can call a majority.
    Node,
    /// In addition, its server is intact and has a lease, so it can name its last commit.
    Server,
}

/// What the oracle knows about the data inside and outside the core.
#[derive(Debug)]
pub(crate) struct CoreData {
    /// The members of the core that have a usable data directory.
    pub(crate) usable: BTreeSet<NodeId>,
    /// Those that have not caught up since a restart, and whose disks may have lost commits (L6).
    pub(crate) restarted: BTreeSet<NodeId>,
    /// The amount of the last primary's WAL that no usable member has.
    pub(crate) missing_bytes: u64,
    /// Whether no usable member has the last commit that a client may know of.
    pub(crate) lacks_commit: bool,
    pub(crate) primary: PrimaryContact,
    /// Whether the data members of the core cannot reach each other's PostgreSQL ports.
    pub(crate) has_closed_ports: bool,
    /// Whether any client has had a commit acknowledged just now.
    pub(crate) has_recent_commit: bool,
}

/// Why the guarantees forbid an automatic election in the core; `None` if they allow it.
pub(crate) fn why_core_must_wait(control: &ControlState, data: &CoreData) -> Option<String> {
    let CoreData { usable, restarted, missing_bytes, .. } = data;
    let elected = &control.elected;
    if elected.primary.or(elected.last_primary).is_some_and(|primary| usable.contains(&primary)) {
        return None;
    }
    if usable.is_empty() {
        return Some("no member of the core has a usable copy of the database".into());
    }
    if data.has_recent_commit {
        return Some("a primary outside the core is still serving other clients".into());
    }
    if data.has_closed_ports && data.primary != PrimaryContact::Lost {
        return Some("no member can tell whether clients could reach a standby".into());
    }
    if data.primary == PrimaryContact::Server {
        // A running primary is replaced only by a member with its last commit, in either mode.
        let why = "the primary cannot hand over the last commit that a client may know of";
        return data.lacks_commit.then(|| why.into());
    }
    if let Some(member) = control.sync.single_copy().filter(|it| !usable.contains(it)) {
        return Some(format!("{member}, which is outside the core, holds the only copy"));
    }
    if !control.sync.is_lossless() {
        let is_protected = data.lacks_commit && data.primary != PrimaryContact::Lost;
        let is_too_much = *missing_bytes > control.settings.max_lag_bytes;
        return (is_protected || is_too_much)
            .then(|| format!("{missing_bytes} bytes of WAL exist only outside the core"));
    }
    let sound = usable - restarted;
    let mut sets = control.sync.sets();
    let set =
        sets.find(|set| set.standbys.difference(&sound).count() >= set.confirmations as usize)?;
    Some(format!("commits confirmed by {set} may exist only outside the core"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn new_check() -> CoreProgress {
        let plan = crate::scenario::read("test.toml", "claim = \"c\"\nduration = \"9s\"");
        CoreProgress::new(BTreeSet::new(), Limits::of(plan.expect("a scenario").base()))
    }

    /// The result at the end of a run in which one client commits whenever `commits` says so.
    fn progress(commits: impl Fn(u64) -> bool) -> (u64, Progress) {
        let mut check = new_check();
        let mut last = Duration::ZERO;
        for at in 0.. {
            if commits(at) {
                last = seconds(at);
            }
            let progress = check.check_clients(seconds(at), Duration::ZERO, &[("c".into(), last)]);
            if progress != Progress::Undecided {
                return (at, progress);
            }
        }
        unreachable!("the limit ends the loop")
    }

    #[test]
    fn clients_that_keep_committing_pass_after_one_streak() {
        assert_eq!(progress(|_| true), (20, Progress::Steady));
        assert_eq!(progress(|at| at >= 50), (69, Progress::Steady));
    }

    #[test]
    fn clients_that_commit_only_now_and_then_fail() {
        assert!(matches!(progress(|at| at % 25 < 10).1, Progress::Overdue(_)));
    }

    #[test]
    fn a_member_that_loses_three_epochs_is_reported() {
        let mut check = new_check();
        let mut control = ControlState::default();
        control.elected.primary = Some(NodeId(3));
        let mut elect_again = || {
            control.elected.epoch = control.elected.epoch.next();
            check.check_failovers(Duration::ZERO, None, &control, &WorldView::default(), || false)
        };
        assert_eq!([elect_again(), elect_again(), elect_again()], [None, None, None]);
        assert_eq!(elect_again().as_deref(), Some("n3 has lost its role 3 times"));
    }
}
