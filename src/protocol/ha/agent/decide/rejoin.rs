//! Compares a data directory with the cluster's timeline history, to decide whether the server can
//! follow the primary or must first be rewound or replaced.
//!
//! For example, suppose that n2 was promoted at LSN 100. A standby whose WAL ends at 90 can follow
//! it. The old primary, whose WAL ends at 130, has diverged at 100 and must be rewound.
//!
//! Two timelines are identical only if they were created in the same epoch and at the same LSN.
//! Each epoch gets its own timeline ID, but a manually promoted server can pick a duplicate ID.
//! PostgreSQL's tools compare only the IDs (docs/internals/postgres.md), so we avoid those tools
//! when an ID is ambiguous.

use crate::control::ControlState;
use crate::ids::{Lsn, SystemId};
use crate::postgres::{Observation, TimelineOrigin};

use crate::ha::action::{Action, Divergence};
use crate::ha::agent::Agent;
use crate::ha::context::Context;

/// How a data directory relates to the cluster's timeline history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    /// The directory's WAL is a prefix of the cluster's history.
    CanFollow,
    /// The directory contains WAL that is not part of the cluster's history.
    Diverged {
        /// The start of the diverged WAL.
        from: Lsn,
        repair: Repair,
    },
    /// The directory has no timeline in common with the cluster's recorded history.
    Unrelated,
    /// Only crash recovery can tell where the directory's WAL ends.
    Unknown,
}

/// How to repair a diverged data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repair {
    /// `pg_rewind` will find the same point of divergence as [`compare`].
    Rewind,
    /// Two different timelines share an ID, or a timeline starts before its parent. `pg_rewind`
    /// would either find nothing to do or rewind to the wrong point, leaving rows that the primary
    /// does not have.
    BaseBackup,
}

/// Compares a data directory's `history` with the cluster's history. `flush_lsn` is the end of the
/// directory's WAL.
#[must_use]
pub(super) fn compare(
    history: &[TimelineOrigin],
    flush_lsn: Option<Lsn>,
    cluster: &[TimelineOrigin],
) -> Relation {
    // The last common WAL is on the newest shared timeline.
    let common = history.iter().enumerate().rev().find_map(|(own, origin)| {
        cluster.iter().position(|other| other == origin).map(|at| (own, at))
    });
    let Some((own, at)) = common else { return Relation::Unrelated };
    let diverged = |from| Relation::Diverged { from, repair: repair(history, cluster) };
    // If both histories branch off the shared timeline, they diverge at the earlier branch point.
    match (end_of_common(&history[own + 1..]), end_of_common(&cluster[at + 1..])) {
        (Some(own_end), Some(cluster_end)) => diverged(own_end.min(cluster_end)),
        (Some(own_end), None) => diverged(own_end),
        (None, None) => Relation::CanFollow,
        (None, Some(cluster_end)) => match flush_lsn {
            None => Relation::Unknown,
            Some(flush_lsn) if flush_lsn > cluster_end => diverged(cluster_end),
            Some(_) => Relation::CanFollow,
        },
    }
}

/// Returns the LSN at which the `later` timelines leave the common history. This is their lowest
/// start LSN, which is not always the first in the list. A standby can be promoted before its
/// replay has reached the newest timeline in its history files. In that case, the new timeline
/// starts before its own parent (docs/internals/postgres.md).
fn end_of_common(later: &[TimelineOrigin]) -> Option<Lsn> {
    later.iter().map(|origin| origin.start_lsn).min()
}

impl Agent {
    /// I7: logs the range of WAL that a rewind or base backup is about to move out of the data
    /// directory. This is done up front because the node could crash during the operation. On a
    /// retry, the message is repeated only if something has changed.
    pub(crate) fn announce_replacement(&mut self, is_base_backup: bool, cx: &mut Context) {
        let announcement = self.announcement(is_base_backup, cx);
        if self.directory.announced.as_ref() != Some(&announcement) {
            cx.actions.extend_from_slice(&announcement);
        }
        self.directory.announced = Some(announcement);
    }

    fn announcement(&self, is_base_backup: bool, cx: &Context) -> Vec<Action> {
        let mut actions = Vec::new();
        let unknown = "PostgreSQL cannot be observed";
        let unknown = Observation::of_damaged_directory(SystemId::default(), unknown.into());
        let seen = self.postgres.trusted(cx.now).unwrap_or(&unknown);
        if let Some(why) = seen.damage() {
            let next = "taking a base backup; the old data directory will be retained";
            actions.push(Action::Log(format!("{}: {next}", why.reveal())));
        }
        if is_base_backup && let Some(newest) = seen.history.last() {
            let why = match self.permanent_refusal() {
                Some(refusal) => format!(" because the primary refused to stream ({refusal})"),
                None if self.directory.needs_base_backup(cx.now) => {
                    " because repeated attempts to rejoin have failed".into()
                }
                None => String::new(),
            };
            actions.push(Action::Log(format!(
                "taking a base backup{why}; the old data directory, on timeline {} of epoch {}, \
                 will be retained",
                newest.timeline.0, newest.epoch.0
            )));
        }
        if cx.rules.announce_diverged_wal() {
            actions.extend(divergence(seen, &cx.control).map(Action::AnnounceDivergence));
        }
        actions
    }
}

/// I7: the range of WAL that exists only in this directory. If the end of the WAL is unknown, we
/// conservatively assume that it lies beyond the common history.
fn divergence(seen: &Observation, control: &ControlState) -> Option<Divergence> {
    seen.system_id?;
    if control.system_id.is_some() && seen.system_id != control.system_id {
        return Some(Divergence { from: Lsn(0), to: seen.flush_lsn });
    }
    let end = seen.flush_lsn.unwrap_or(Lsn(u64::MAX));
    let from = match compare(&seen.history, Some(end), &control.timeline_history) {
        Relation::Diverged { from, .. } => from,
        Relation::Unrelated => Lsn(0),
        Relation::CanFollow | Relation::Unknown => return None,
    };
    Some(Divergence { from, to: seen.flush_lsn })
}

fn repair(history: &[TimelineOrigin], cluster: &[TimelineOrigin]) -> Repair {
    let one_number_names_two = history
        .iter()
        .any(|own| cluster.iter().any(|other| own.timeline == other.timeline && own != other));
    let starts_before_parent = [history, cluster]
        .iter()
        .any(|timelines| !timelines.is_sorted_by_key(|origin| origin.start_lsn));
    let misleads = one_number_names_two || starts_before_parent;
    if misleads { Repair::BaseBackup } else { Repair::Rewind }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, Timeline};

    fn origin(timeline: u32, epoch: u64, start_lsn: u64) -> TimelineOrigin {
        TimelineOrigin {
            timeline: Timeline(timeline),
            epoch: Epoch(epoch),
            start_lsn: Lsn(start_lsn),
        }
    }

    fn relation(
        history: &[TimelineOrigin],
        flush_lsn: u64,
        cluster: &[TimelineOrigin],
    ) -> Relation {
        compare(history, Some(Lsn(flush_lsn)), cluster)
    }

    fn diverged(from: u64, repair: Repair) -> Relation {
        Relation::Diverged { from: Lsn(from), repair }
    }

    #[test]
    fn a_standby_of_the_last_primary_is_behind() {
        let cluster = [origin(1, 1, 0), origin(2, 2, 100)];
        assert_eq!(relation(&cluster[..1], 90, &cluster), Relation::CanFollow);
        assert_eq!(relation(&cluster[..1], 100, &cluster), Relation::CanFollow);
        assert_eq!(relation(&cluster, 500, &cluster), Relation::CanFollow);
    }

    #[test]
    fn an_old_primary_with_more_wal_has_diverged_where_the_new_timeline_starts() {
        let cluster = [origin(1, 1, 0), origin(2, 2, 100)];
        assert_eq!(relation(&cluster[..1], 130, &cluster), diverged(100, Repair::Rewind));
    }

    #[test]
    fn a_timeline_with_the_same_number_from_another_epoch_needs_a_base_backup() {
        let cluster = [origin(1, 1, 0), origin(2, 3, 100)];
        let own = [origin(1, 1, 0), origin(2, 2, 100)];
        assert_eq!(relation(&own, 140, &cluster), diverged(100, Repair::BaseBackup));
        // The same holds after the cluster has moved on to a later timeline.
        let cluster = [origin(1, 1, 0), origin(2, 3, 100), origin(3, 4, 200)];
        assert_eq!(relation(&own, 140, &cluster), diverged(100, Repair::BaseBackup));
    }

    #[test]
    fn a_promotion_that_was_never_recorded_has_diverged() {
        let cluster = [origin(1, 1, 0)];
        let own = [origin(1, 1, 0), origin(2, 2, 70)];
        assert_eq!(relation(&own, 80, &cluster), diverged(70, Repair::Rewind));
    }

    #[test]
    fn a_timeline_that_starts_before_its_parent_ends_every_earlier_one_there() {
        // The standby that created timeline 3 had already fetched the history file for timeline 2.
        // When it was promoted, however, it was still at LSN 60 on timeline 1.
        let cluster = [origin(1, 1, 0), origin(2, 2, 100), origin(3, 3, 60)];
        assert_eq!(relation(&cluster[..1], 60, &cluster), Relation::CanFollow);
        assert_eq!(relation(&cluster[..1], 61, &cluster), diverged(60, Repair::BaseBackup));
        assert_eq!(relation(&cluster[..1], 100, &cluster), diverged(60, Repair::BaseBackup));
        assert_eq!(relation(&cluster[..2], 130, &cluster), diverged(60, Repair::BaseBackup));
        assert_eq!(relation(&cluster, 70, &cluster), Relation::CanFollow);
    }

    #[test]
    fn a_crashed_directory_on_an_older_timeline_is_unknown_until_it_recovers() {
        let cluster = [origin(1, 1, 0), origin(2, 2, 100)];
        let crashed = compare(&cluster[..1], None, &cluster);
        assert_eq!(crashed, Relation::Unknown);
    }

    #[test]
    fn a_timeline_that_starts_elsewhere_is_another_timeline() {
        let cluster = [origin(1, 1, 0), origin(2, 2, 100)];
        let own = [cluster[0], origin(2, 2, 70)];
        assert_eq!(relation(&own, 140, &cluster), diverged(70, Repair::BaseBackup));
    }

    #[test]
    fn histories_without_a_common_timeline_are_unrelated() {
        assert_eq!(relation(&[origin(1, 9, 0)], 5, &[origin(1, 1, 0)]), Relation::Unrelated);
        assert_eq!(relation(&[], 5, &[origin(1, 1, 0)]), Relation::Unrelated);
    }
}
