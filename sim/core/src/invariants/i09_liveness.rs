//! **I9 liveness.** After the faults have cleared, the cluster recovers within a bounded time: one
//! primary accepts writes, all other members stream from it, and none of them lags behind.
//!
//! **Check.** The simulator reports which members are free of faults, when their faults cleared,
//! and how long recovery may take. By the deadline, exactly one of those members must be able to
//! acknowledge commits. All of them must have applied everything that Raft had committed when the
//! faults cleared. The standbys must be streaming the primary's timeline and using the cluster's
//! parameters. Each standby must have caught up completely at least once under this primary, even
//! though clients keep writing. The Raft leader and the primary must be different members, so that
//! the next host failure affects only one of them.
//!
//! In addition, no member starts more than [`OPERATIONS_MAX`] PostgreSQL operations within a
//! second, regardless of faults. This catches failed operations being retried in a tight loop.
//!
//! **Assumptions.** Members that are still affected by faults do not have to recover.
//!
//! **Tested by** the unit tests below and the mutants for I9 in `docs/internals/proof.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;

use super::{Check, Findings, Healed, ServerView, WorldView};

/// How many PostgreSQL operations a member may start within [`SPIN_WINDOW`]. A few are usual.
const OPERATIONS_MAX: u32 = 100;
/// See [`OPERATIONS_MAX`].
const SPIN_WINDOW: Duration = Duration::from_secs(1);

/// How many operations a member has started, and since when they are counted.
#[derive(Debug)]
struct OperationCount {
    since: Duration,
    started: u32,
}

#[derive(Debug, Default)]
pub(super) struct Liveness {
    expected: Option<Healed>,
    primary: Option<NodeId>,
    caught_up: BTreeSet<NodeId>,
    recovered_at: Option<Duration>,
    reported: bool,
    leader: Option<NodeId>,
    operations: BTreeMap<NodeId, OperationCount>,
    /// The version of each member's control state.
    versions: BTreeMap<NodeId, u64>,
    /// The highest of them when the faults ended.
    version_when_healed: u64,
}

impl Liveness {
    /// From now on the cluster has to recover.
    pub(super) fn healed(&mut self, healed: Healed) {
        self.expected = Some(healed);
        self.version_when_healed = self.versions.values().copied().max().unwrap_or_default();
        (self.primary, self.recovered_at, self.reported) = (None, None, false);
        self.caught_up.clear();
    }

    /// A member has this version of the control state.
    pub(super) fn control(&mut self, node: NodeId, version: u64) {
        self.versions.insert(node, version);
    }

    pub(super) fn set_raft_leader(&mut self, leader: Option<NodeId>) {
        self.leader = leader;
    }

    /// A member starts a PostgreSQL operation.
    pub(super) fn operation(&mut self, at: Duration, node: NodeId, findings: &mut Findings) {
        let operations =
            self.operations.entry(node).or_insert(OperationCount { since: at, started: 0 });
        if at > operations.since + SPIN_WINDOW {
            *operations = OperationCount { since: at, started: 0 };
        }
        operations.started += 1;
        if operations.started == OPERATIONS_MAX {
            let lasted = (at - operations.since).as_millis();
            let what =
                format!("{node} started {OPERATIONS_MAX} PostgreSQL operations within {lasted} ms");
            findings.add_violation(Check::I9, at, what);
        }
    }

    /// When the cluster had recovered; `None` if it has not yet.
    pub(super) fn recovered_at(&self) -> Option<Duration> {
        self.recovered_at
    }

    pub(super) fn check_servers(
        &mut self,
        at: Duration,
        view: &WorldView,
        findings: &mut Findings,
    ) {
        if self.recovered_at.is_some() || self.reported {
            return;
        }
        let Some(healed) = self.expected.clone() else { return };
        match self.first_problem(&healed, view) {
            None => self.recovered_at = Some(at),
            Some(problem) if at > healed.at + healed.within => {
                self.reported = true;
                findings.add_violation(
                    Check::I9,
                    at,
                    format!(
                        "{} ms after the faults ended, {problem}",
                        (at - healed.at).as_millis()
                    ),
                );
            }
            Some(_) => findings.applies_if(Check::I9, true),
        }
    }

    /// The first condition of a recovered cluster that does not hold.
    fn first_problem(&mut self, healed: &Healed, view: &WorldView) -> Option<String> {
        let can_acknowledge: Vec<&ServerView> =
            view.servers.iter().filter(|s| s.could_acknowledge).collect();
        let [primary] = can_acknowledge[..] else {
            self.primary = None;
            return Some(format!("{} servers could acknowledge commits", can_acknowledge.len()));
        };
        if !healed.servers.contains(&primary.node) {
            return Some(format!("the primary is {}, which still has faults", primary.node));
        }
        if self.primary != Some(primary.node) {
            self.primary = Some(primary.node);
            self.caught_up.clear();
        }
        if !primary.configured {
            return Some(format!("{} has other parameters than the cluster", primary.node));
        }
        let others = healed.servers.iter().filter(|node| **node != primary.node);
        let mut first_problem = None;
        for node in others {
            let server = view.servers.iter().find(|s| s.node == *node);
            let problem = self.problem_of(*node, server, primary);
            first_problem = first_problem.or(problem);
        }
        let version = |node: &NodeId| self.versions.get(node).copied().unwrap_or_default();
        let behind = healed.servers.iter().find(|node| version(node) < self.version_when_healed);
        first_problem = first_problem.or(behind.map(|node| format!("{node} lacks Raft entries")));
        if self.leader == Some(primary.node) && healed.servers.len() > 1 {
            first_problem = first_problem
                .or(Some(format!("{} is the primary and also the Raft leader", primary.node)));
        }
        first_problem
    }

    fn problem_of(
        &mut self,
        node: NodeId,
        server: Option<&ServerView>,
        primary: &ServerView,
    ) -> Option<String> {
        let Some(server) = server.filter(|s| s.up) else {
            return Some(format!("{node} is not running"));
        };
        if server.streaming_from != Some(primary.node) {
            return Some(format!("{node} does not stream from {}", primary.node));
        }
        if !server.configured {
            return Some(format!("{node} has other parameters than the cluster"));
        }
        let timeline = |s: &ServerView| s.position.map(|p| (p.timeline, p.epoch));
        if timeline(server) != timeline(primary) {
            return Some(format!("{node} is not on the timeline of {}", primary.node));
        }
        if server.lag_bytes == 0 {
            self.caught_up.insert(node);
        }
        if self.caught_up.contains(&node) {
            return None;
        }
        Some(format!("{node} is {} bytes behind and has never caught up", server.lag_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_no_violation, assert_violation, ms, primary, standby};
    use super::*;

    fn healed() -> Liveness {
        let mut check = Liveness::default();
        let servers = [1, 2, 3].map(NodeId).into();
        check.healed(Healed { at: ms(0), within: ms(1_000), servers });
        check
    }

    fn recovered() -> WorldView {
        WorldView { servers: vec![primary(1, 2), standby(2, 1, 2), standby(3, 1, 2)] }
    }

    #[test]
    fn a_recovery_in_time_is_correct_and_its_time_is_stored() {
        let (mut check, mut findings) = (healed(), Findings::default());
        let mut late = recovered();
        late.servers[2].up = false;
        check.check_servers(ms(500), &late, &mut findings);
        assert_eq!(check.recovered_at(), None);
        check.check_servers(ms(900), &recovered(), &mut findings);
        check.check_servers(ms(5_000), &late, &mut findings);
        assert_no_violation(&findings);
        assert_eq!(check.recovered_at(), Some(ms(900)));
    }

    #[test]
    fn a_standby_may_lag_again_after_it_has_caught_up() {
        let (mut check, mut findings) = (healed(), Findings::default());
        let (mut first, mut second) = (recovered(), recovered());
        first.servers[1].lag_bytes = 10;
        second.servers[2].lag_bytes = 10;
        check.check_servers(ms(100), &first, &mut findings);
        check.check_servers(ms(200), &second, &mut findings);
        assert_eq!(check.recovered_at(), Some(ms(200)));
    }

    #[test]
    fn a_missing_primary_is_reported_once() {
        let (mut check, mut findings) = (healed(), Findings::default());
        let no_primary = WorldView { servers: vec![standby(2, 1, 2), standby(3, 1, 2)] };
        check.check_servers(ms(1_000), &no_primary, &mut findings);
        assert_no_violation(&findings);
        check.check_servers(ms(1_100), &no_primary, &mut findings);
        check.check_servers(ms(1_200), &no_primary, &mut findings);
        assert_violation(&findings, Check::I9, "0 servers could acknowledge");
    }

    #[test]
    fn a_server_with_other_parameters_than_the_cluster_is_reported() {
        let (mut check, mut findings) = (healed(), Findings::default());
        let mut unconfigured = recovered();
        unconfigured.servers[2].configured = false;
        check.check_servers(ms(2_000), &unconfigured, &mut findings);
        assert_violation(&findings, Check::I9, "n3 has other parameters than the cluster");
    }

    #[test]
    fn a_member_that_streams_and_gets_no_raft_entries_is_reported() {
        let (mut check, mut findings) = (Liveness::default(), Findings::default());
        for (node, version) in [(1, 9), (2, 9), (3, 5)] {
            check.control(NodeId(node), version);
        }
        let servers = [1, 2, 3].map(NodeId).into();
        check.healed(Healed { at: ms(0), within: ms(1_000), servers });
        check.check_servers(ms(2_000), &recovered(), &mut findings);
        assert_violation(&findings, Check::I9, "n3 lacks Raft entries");
    }

    #[test]
    fn a_standby_on_another_timeline_is_reported() {
        let (mut check, mut findings) = (healed(), Findings::default());
        let mut diverged = recovered();
        diverged.servers[1] = standby(2, 1, 1);
        check.check_servers(ms(2_000), &diverged, &mut findings);
        assert_violation(&findings, Check::I9, "n2 is not on the timeline of n1");
    }

    #[test]
    fn a_raft_leader_that_stays_on_the_primary_is_reported() {
        let (mut check, mut findings) = (healed(), Findings::default());
        check.set_raft_leader(Some(NodeId(1)));
        check.check_servers(ms(500), &recovered(), &mut findings);
        assert_eq!(check.recovered_at(), None);
        check.check_servers(ms(2_000), &recovered(), &mut findings);
        assert_violation(&findings, Check::I9, "n1 is the primary and also the Raft leader");
    }

    #[test]
    fn a_member_that_repeats_operations_without_a_pause_is_reported() {
        let (mut check, mut findings) = (Liveness::default(), Findings::default());
        for n in 0..u64::from(OPERATIONS_MAX) {
            check.operation(ms(15 * n), NodeId(1), &mut findings);
            check.operation(ms(n), NodeId(2 + n % 2), &mut findings);
        }
        assert_no_violation(&findings);
        for n in 0..u64::from(OPERATIONS_MAX) {
            check.operation(ms(5_000 + n), NodeId(2), &mut findings);
        }
        assert_violation(&findings, Check::I9, "n2 started 100 PostgreSQL operations within 99 ms");
    }

    #[test]
    fn nothing_is_expected_before_the_faults_have_ended() {
        let (mut check, mut findings) = (Liveness::default(), Findings::default());
        check.check_servers(ms(9_000), &WorldView::default(), &mut findings);
        assert_no_violation(&findings);
    }
}
