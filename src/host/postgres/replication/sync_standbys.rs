//! When a change of `synchronous_standby_names` has really taken effect ("settled").
//!
//! `SHOW` is no proof, because two other kinds of processes decide when a commit is acknowledged,
//! and each has its own copy of the setting:
//!
//! - Whether commits wait at all is a flag in shared memory. The checkpointer sets it from its
//!   copy, and may read the new configuration late if the disk is slow.
//! - A walsender releases waiting commits when, by its copy, enough standbys have confirmed them.
//!   It counts every standby whose own walsender considers itself synchronous. Only this last fact
//!   is visible, in `pg_stat_replication.sync_priority`.
//!
//! So a change is made in two steps, unless it only adds standbys or needs fewer confirmations.
//! First, commits are blocked by a name that no standby has. That has settled when no walsender
//! considers itself synchronous and the flag has been set. Then the new names are written, and
//! no process is left that could acknowledge a commit by the old ones. A standby blocks commits
//! from its start if its primary is synchronous.
//!
//! The settled value is stored for the current run of the server, so that a restarted node knows
//! it.

use std::io;

use pg_replica_protocol::postgres::SyncStandbys;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::parse_application_name;
use crate::postgres::configuration::sync_standby_names::SyncStandbyNames;
use crate::postgres::process::postmaster::{Postmaster, postmaster};
use crate::postgres::process::run_file::RunFile;
use crate::postgres::process::server_state::ServerState;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, SessionError};

const FILE: RunFile = RunFile("settled_sync_standbys");

/// The setting that every process of a certain run of the server uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SettledSync {
    run_id: String,
    pub(crate) names: SyncStandbyNames,
}

impl SettledSync {
    /// What is known to have settled on this server; `None` if a change may be pending.
    pub(crate) fn read(instance: &PostgresInstance, server: &Postmaster) -> Option<Self> {
        Self::of_run(instance, &server.run_id)
    }

    fn of_run(instance: &PostgresInstance, run_id: &str) -> Option<Self> {
        let text = FILE.read(instance, run_id).ok().flatten()?;
        let (names, epoch) = text.split_once('\n')?;
        let names = SyncStandbyNames { names: names.into(), epoch: epoch.into() };
        Some(Self { run_id: run_id.to_owned(), names })
    }

    /// Notes that a user has changed the setting: even if it changes back, it has to settle again.
    pub(crate) fn invalidate(&self, instance: &PostgresInstance) {
        if Self::of_run(instance, &self.run_id).as_ref() == Some(self) {
            // If it cannot be removed, the next observation tries again.
            let _ = forget(instance);
        }
    }
}

/// Stores that every process of the running server uses this setting.
pub(crate) fn store(instance: &PostgresInstance, names: &SyncStandbyNames) -> io::Result<()> {
    let Some(server) = postmaster(&instance.data) else { return forget(instance) };
    FILE.write(instance, &server.run_id, &format!("{}\n{}", names.names, names.epoch))
}

/// The setting is about to change, so nothing is known to have settled.
pub(crate) fn forget(instance: &PostgresInstance) -> io::Result<()> {
    FILE.remove(instance)
}

/// Whether the change may be made in one step, because every commit that is acknowledged under the
/// old setting also has the confirmations that the new one requires. That is not so if a standby
/// leaves or gets another name: it may still consider itself synchronous, and walsenders that
/// already use the new setting would count it.
pub(crate) fn can_change_directly(old: &SyncStandbys, new: &SyncStandbys) -> bool {
    let only_adds = old.epoch == new.epoch && old.standbys.is_subset(&new.standbys);
    old.confirmations > 0 && only_adds && old.confirmations >= new.confirmations
}

/// Whether exactly the walsenders with these names consider themselves synchronous.
pub(crate) fn walsenders_use(state: &ServerState, names: &[String]) -> bool {
    state.walsenders.iter().all(|walsender| {
        // A standby that is still connecting has not evaluated the setting yet.
        let is_connecting =
            walsender.flush_lsn.is_none() && parse_application_name(&walsender.name).is_some();
        !is_connecting && walsender.is_synchronous == names.contains(&walsender.name)
    })
}

/// Writes a WAL record that every standby confirms. A walsender releases waiting commits when it
/// receives a confirmation, and on an idle server that may take seconds.
pub(crate) async fn request_confirmations(client: &Session) -> Result<(), SessionError> {
    client.execute("select pg_logical_emit_message(true, 'pg_replica', '')", LOCAL_TIMEOUT).await
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::ids::{Epoch, NodeId};

    use super::*;

    fn sync(epoch: u64, confirmations: u32, standbys: &[u64]) -> SyncStandbys {
        let standbys = standbys.iter().copied().map(NodeId).collect();
        SyncStandbys { epoch: Epoch(epoch), confirmations, standbys }
    }

    #[test]
    fn adding_standbys_or_needing_fewer_confirmations_takes_one_step() {
        let one_of_two = sync(1, 1, &[2, 3]);
        assert!(can_change_directly(&one_of_two, &one_of_two));
        assert!(can_change_directly(&one_of_two, &sync(1, 1, &[2, 3, 4])));
        assert!(can_change_directly(&sync(1, 2, &[2, 3]), &one_of_two));
    }

    #[test]
    fn every_other_change_blocks_commits_first() {
        let one_of_two = sync(1, 1, &[2, 3]);
        assert!(!can_change_directly(&sync(1, 0, &[]), &one_of_two), "commits do not wait yet");
        let two_of_two = sync(1, 2, &[2, 3]);
        assert!(!can_change_directly(&one_of_two, &two_of_two), "one confirmation may be enough");
        assert!(!can_change_directly(&one_of_two, &sync(1, 1, &[2])), "n3 alone may be enough");
        // n3 still considers itself synchronous, and n2's walsender already needs only one.
        assert!(!can_change_directly(&two_of_two, &sync(1, 1, &[2])));
        assert!(!can_change_directly(&one_of_two, &sync(2, 1, &[2, 3])), "other names");
    }
}
