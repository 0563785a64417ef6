//! **I2 one primary per epoch.** Every epoch has at most one elected primary, every election
//! increments the epoch, and every timeline is written by only one server.
//!
//! **Check.** All control states on all members must agree on each epoch's primary. From one state
//! to another, the epoch must not advance by more than the number of elections. Only an epoch's
//! elected primary may acknowledge commits in that epoch. Each timeline ID belongs to a single
//! epoch, and has a single creator, switch point and history. A timeline is never recreated once it
//! contains commits. No timeline may start before its parent, because PostgreSQL would then use and
//! send WAL that is not part of that history.
//!
//! **Databases.** Once the cluster has recorded its system identifier, no server with a different
//! identifier may become primary or acknowledge commits in any epoch. The recorded identifier
//! changes only when a major upgrade is committed.
//!
//! **Assumptions.** A member may freeze during bootstrap, before its system identifier is recorded,
//! and later resume as the primary of a separate database. This is allowed because no client has
//! ever had access to that database, and its data directory is retained.
//!
//! **Tested by** the unit tests below and the mutants for I2 in `docs/internals/proof.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ids::{Epoch, NodeId, SystemId, Timeline};
use pg_replica_protocol::postgres::TimelineOrigin;

use crate::record::facts::{Acknowledged, Row};

use super::{Check, Findings};

#[derive(Debug)]
struct TimelineCreation {
    server: NodeId,
    origin: TimelineOrigin,
    has_commits: bool,
}

#[derive(Debug)]
struct PrimaryStart {
    server: NodeId,
    rows: Vec<Row>,
}

/// A server that was promoted or started as a primary.
pub(super) struct NewPrimary<'a> {
    pub(super) server: NodeId,
    pub(super) epoch: Epoch,
    pub(super) history: &'a [TimelineOrigin],
    pub(super) system_id: SystemId,
    pub(super) rows: &'a [Row],
}

#[derive(Debug, Default)]
pub(super) struct OnePrimary {
    elected: BTreeMap<Epoch, NodeId>,
    creations: BTreeMap<Timeline, TimelineCreation>,
    last_starts: BTreeMap<(Timeline, Epoch), PrimaryStart>,
    /// The recorded system identifier, and the first epoch whose timeline was recorded.
    system_id: Option<(SystemId, Epoch)>,
    /// The system identifier of the database that each server had as primary, by epoch.
    databases: BTreeMap<(NodeId, Epoch), SystemId>,
    /// The system identifier of the database in which the first commit was acknowledged.
    acknowledged: Option<SystemId>,
}

impl OnePrimary {
    /// Checks a control state that some member has reached, the newest or an older one.
    pub(super) fn control(&mut self, at: Duration, state: &ControlState, findings: &mut Findings) {
        let first = state.timelines.keys().next().copied().unwrap_or_default();
        self.system_id = self.system_id.or(state.system_id.map(|system_id| (system_id, first)));
        if let (Some(former), Some(new)) = (state.former_versions.last(), state.system_id)
            && self.system_id.is_some_and(|(known, _)| state.is_former_version(Some(known)))
        {
            // The new database has timelines of its own.
            self.system_id = Some((new, former.wal_end.epoch));
            self.creations.clear();
        }
        let Some(primary) = state.elected.primary else { return };
        let epoch = state.elected.epoch;
        let known = *self.elected.entry(epoch).or_insert(primary);
        findings.applies_if(Check::I2, self.elected.len() > 1);
        if known != primary {
            findings.add_violation(
                Check::I2,
                at,
                format!("{epoch} has two elected primaries, {known} and {primary}"),
            );
        }
        if let Some(record) = state.timelines.get(&epoch)
            && record.primary != primary
        {
            findings.add_violation(
                Check::I2,
                at,
                format!(
                    "the timeline of {epoch} was created by {}, not by the elected {primary}",
                    record.primary
                ),
            );
        }
    }

    /// The newest control state has replaced the previous one.
    pub(super) fn control_changed(
        at: Duration,
        before: &ControlState,
        after: &ControlState,
        findings: &mut Findings,
    ) {
        let commands = after.version - before.version;
        let (old, new) = (before.elected.epoch, after.elected.epoch);
        // An election needs one command, and first another one that ends the current epoch, unless
        // that has ended already.
        let elections_max =
            if before.has_no_primary() { commands.div_ceil(2) } else { commands / 2 };
        if new < old || new.0 - old.0 > elections_max {
            findings.add_violation(
                Check::I2,
                at,
                format!(
                    "the epoch went from {old} to {new} within {commands} commands; every election \
                     adds one"
                ),
            );
        }
        if new == old && before.has_no_primary() && !after.has_no_primary() && old != Epoch(0) {
            let what = format!("{old} had ended, and has an elected primary again");
            findings.add_violation(Check::I2, at, what);
        }
    }

    pub(super) fn acknowledged(&mut self, ack: &Acknowledged, findings: &mut Findings) {
        self.creations.entry(ack.origin.timeline).and_modify(|it| it.has_commits = true);
        if let Some(database) = self.databases.get(&(ack.server, ack.epoch)).copied() {
            let known = self.system_id.map(|(system_id, _)| system_id).or(self.acknowledged);
            if known.is_some_and(|known| known != database) {
                let what = format!("{} acknowledged {} in another database", ack.server, ack.row);
                findings.add_violation(Check::I2, ack.at, what);
            }
            self.acknowledged.get_or_insert(database);
        }
        let what = match self.elected.get(&ack.epoch) {
            Some(primary) if *primary == ack.server => return,
            Some(primary) => format!(
                "{} acknowledged {} in {}, whose elected primary is {primary}",
                ack.server, ack.row, ack.epoch
            ),
            None => format!(
                "{} acknowledged {} in {}, which has no elected primary",
                ack.server, ack.row, ack.epoch
            ),
        };
        findings.add_violation(Check::I2, ack.at, what);
    }

    pub(super) fn timeline_created(
        &mut self,
        at: Duration,
        server: NodeId,
        origin: TimelineOrigin,
        findings: &mut Findings,
    ) {
        let creation = TimelineCreation { server, origin, has_commits: false };
        let known = self.creations.entry(origin.timeline).or_insert(creation);
        if known.server != server || known.origin != origin || known.has_commits {
            findings.add_violation(
                Check::I2,
                at,
                format!(
                    "{} was created twice: by {} in {} at {} and by {server} in {} at {}",
                    origin.timeline,
                    known.server,
                    known.origin.epoch,
                    known.origin.start_lsn,
                    origin.epoch,
                    origin.start_lsn
                ),
            );
        }
    }

    pub(super) fn became_primary(
        &mut self,
        at: Duration,
        primary: &NewPrimary<'_>,
        findings: &mut Findings,
    ) {
        let NewPrimary { server, epoch, history, system_id, rows } = *primary;
        let origin = *history.last().expect("a server has at least the timeline of its initdb");
        self.databases.insert((server, epoch), system_id);
        if self.system_id.is_some_and(|(known, since)| epoch >= since && known != system_id) {
            findings.add_violation(
                Check::I2,
                at,
                format!("{server} is primary in {epoch} with another database than the cluster's"),
            );
        }
        if !history.is_sorted_by_key(|origin| origin.start_lsn) {
            findings.add_violation(
                Check::I2,
                at,
                format!(
                    "{server} is primary, but in its history a timeline begins before its parent"
                ),
            );
        }
        let key = (origin.timeline, origin.epoch);
        if let Some(creation) = self.creations.get(&origin.timeline)
            && creation.server != server
        {
            findings.add_violation(
                Check::I2,
                at,
                format!(
                    "{server} writes on {} of {}, which {} created",
                    origin.timeline, origin.epoch, creation.server
                ),
            );
        }
        if let Some(last_starts) = self.last_starts.get(&key) {
            let has_other_rows = !rows.starts_with(&last_starts.rows);
            if last_starts.server != server || has_other_rows {
                findings.add_violation(
                    Check::I2,
                    at,
                    format!(
                        "{server} continues {} of {}, which {} had continued with other rows",
                        origin.timeline, origin.epoch, last_starts.server
                    ),
                );
            }
        }
        self.last_starts.insert(key, PrimaryStart { server, rows: rows.to_vec() });
    }
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::TimelineRecord;
    use pg_replica_protocol::ids::Lsn;

    use super::super::testing::{
        assert_no_violation, assert_violation, commit, ms, origin, rows, state,
    };
    use super::*;

    fn new_primary(server: u64, system_id: u64, rows: &[Row]) -> NewPrimary<'_> {
        NewPrimary {
            server: NodeId(server),
            epoch: Epoch(2),
            history: &[TimelineOrigin {
                timeline: Timeline(2),
                epoch: Epoch(2),
                start_lsn: Lsn(100),
            }],
            system_id: SystemId(system_id),
            rows,
        }
    }

    #[test]
    fn a_second_elected_primary_of_one_epoch_is_reported() {
        let (mut check, mut findings) = (OnePrimary::default(), Findings::default());
        check.control(ms(1), &state(2, 1, Some(1)), &mut findings);
        check.control(ms(2), &state(3, 1, None), &mut findings);
        check.control(ms(3), &state(4, 2, Some(2)), &mut findings);
        assert_no_violation(&findings);
        check.control(ms(4), &state(5, 2, Some(3)), &mut findings);
        assert_violation(&findings, Check::I2, "e2 has two elected primaries, n2 and n3");
    }

    #[test]
    fn a_timeline_that_begins_before_its_parent_is_reported() {
        let (mut check, mut findings) = (OnePrimary::default(), Findings::default());
        check.became_primary(ms(1), &new_primary(1, 7, &[]), &mut findings);
        assert_no_violation(&findings);
        let history = [origin(2, 2, 100), origin(3, 3, 60)];
        let primary = NewPrimary { epoch: Epoch(3), history: &history, ..new_primary(1, 7, &[]) };
        check.became_primary(ms(2), &primary, &mut findings);
        assert_violation(&findings, Check::I2, "a timeline begins before its parent");
    }

    #[test]
    fn a_skipped_epoch_is_reported() {
        let mut findings = Findings::default();
        let (elected, ended) = (state(4, 1, Some(1)), state(5, 1, None));
        OnePrimary::control_changed(ms(1), &elected, &ended, &mut findings);
        OnePrimary::control_changed(ms(1), &elected, &state(6, 2, Some(2)), &mut findings);
        OnePrimary::control_changed(ms(1), &ended, &state(6, 2, Some(2)), &mut findings);
        OnePrimary::control_changed(ms(1), &ended, &state(8, 3, Some(2)), &mut findings);
        assert_no_violation(&findings);
        OnePrimary::control_changed(ms(1), &ended, &state(6, 3, Some(2)), &mut findings);
        assert_violation(&findings, Check::I2, "from e1 to e3 within 1 commands");
    }

    #[test]
    fn an_ended_epoch_that_gets_a_primary_again_is_reported() {
        let mut findings = Findings::default();
        OnePrimary::control_changed(
            ms(1),
            &state(5, 1, None),
            &state(6, 1, Some(2)),
            &mut findings,
        );
        assert_violation(&findings, Check::I2, "e1 had ended, and has an elected primary again");
    }

    #[test]
    fn a_commit_of_another_server_than_the_elected_primary_is_reported() {
        let (mut check, mut findings) = (OnePrimary::default(), Findings::default());
        check.control(ms(1), &state(2, 1, Some(1)), &mut findings);
        check.acknowledged(&commit(2, 1, 1, 1), &mut findings);
        assert_no_violation(&findings);
        check.acknowledged(&commit(3, 2, 1, 2), &mut findings);
        assert_violation(&findings, Check::I2, "whose elected primary is n1");
    }

    #[test]
    fn a_timeline_with_two_creators_is_reported() {
        let (mut check, mut findings) = (OnePrimary::default(), Findings::default());
        check.timeline_created(ms(1), NodeId(1), origin(2, 2, 100), &mut findings);
        check.timeline_created(ms(2), NodeId(1), origin(2, 2, 100), &mut findings);
        check.timeline_created(ms(2), NodeId(2), origin(3, 3, 90), &mut findings);
        assert_no_violation(&findings);
        check.timeline_created(ms(3), NodeId(2), origin(2, 4, 100), &mut findings);
        assert_violation(&findings, Check::I2, "created twice: by n1 in e2 at 0/64 and by n2");
    }

    #[test]
    fn a_restart_with_the_same_history_is_correct_and_one_with_another_is_reported() {
        let (mut check, mut findings) = (OnePrimary::default(), Findings::default());
        check.became_primary(ms(1), &new_primary(1, 7, &rows(&[1, 2])), &mut findings);
        check.became_primary(ms(2), &new_primary(1, 7, &rows(&[1, 2, 3])), &mut findings);
        assert_no_violation(&findings);
        check.became_primary(ms(3), &new_primary(1, 7, &rows(&[1, 2, 4])), &mut findings);
        assert_violation(&findings, Check::I2, "with other rows");
    }

    #[test]
    fn a_primary_with_another_database_is_reported() {
        let (mut check, mut findings) = (OnePrimary::default(), Findings::default());
        let mut promoted = state(3, 1, Some(1));
        promoted.system_id = Some(SystemId(7));
        check.control(ms(1), &promoted, &mut findings);
        check.became_primary(ms(1), &new_primary(1, 7, &[]), &mut findings);
        assert_no_violation(&findings);
        check.became_primary(ms(2), &new_primary(1, 8, &[]), &mut findings);
        assert_violation(&findings, Check::I2, "with another database");
    }

    #[test]
    fn a_member_from_an_unfinished_bootstrap_may_continue_but_not_acknowledge() {
        let (mut check, mut findings) = (OnePrimary::default(), Findings::default());
        check.control(ms(1), &state(2, 1, Some(1)), &mut findings);
        let mut promoted = state(5, 2, Some(2));
        promoted.system_id = Some(SystemId(7));
        promoted
            .timelines
            .insert(Epoch(2), TimelineRecord { primary: NodeId(2), origin: origin(1, 2, 0) });
        check.control(ms(2), &promoted, &mut findings);
        let primary =
            NewPrimary { epoch: Epoch(1), history: &[origin(1, 1, 0)], ..new_primary(1, 8, &[]) };
        check.became_primary(ms(3), &primary, &mut findings);
        assert_no_violation(&findings);
        check.acknowledged(&commit(4, 1, 1, 1), &mut findings);
        assert_violation(&findings, Check::I2, "in another database");
    }
}
