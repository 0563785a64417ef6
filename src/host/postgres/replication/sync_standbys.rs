//! Determines when a change to `synchronous_standby_names` has fully taken effect ("settled").
//!
//! The output of `SHOW` is not enough, because each process has its own copy of the setting. The
//! checkpointer and the walsenders decide when a commit is acknowledged:
//!
//! - A flag in shared memory determines whether commits wait at all. The checkpointer sets the flag
//!   when it reloads the configuration, and a slow disk can delay that reload.
//! - A walsender releases waiting commits when enough standbys have confirmed them. It takes the
//!   required number from its own copy of the setting. It counts every standby whose walsender is
//!   marked as synchronous. That mark is the only part of this state that we can observe
//!   (`pg_stat_replication.sync_priority`).
//!
//! Consider a change from `ANY 2 (n2, n3)` to `ANY 1 (n2)`. If n2's walsender reloads first, it
//! requires only one confirmation but still counts n3. It could then release a commit that only n3
//! has, which neither setting allows.
//!
//! A change is therefore made in two steps, unless it only adds standbys or lowers the number of
//! required confirmations. First, commits are blocked by listing a name that no standby uses. This
//! step has settled once the flag is set and no walsender is marked as synchronous. Then the new
//! names are written, at which point no process can acknowledge a commit under the old setting. If
//! the primary uses synchronous replication, its standbys start with the blocking setting already
//! in place.
//!
//! The settled value is saved for the lifetime of the postmaster, so that it survives a node
//! restart.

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

/// The setting that every process in a running server is known to be using.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SettledSync {
    run_id: String,
    pub(crate) names: SyncStandbyNames,
}

impl SettledSync {
    /// The settled setting on this server, or `None` if a change may be pending.
    pub(crate) fn read(instance: &PostgresInstance, server: &Postmaster) -> Option<Self> {
        Self::of_run(instance, &server.run_id)
    }

    fn of_run(instance: &PostgresInstance, run_id: &str) -> Option<Self> {
        let text = FILE.read(instance, run_id).ok().flatten()?;
        let (names, epoch) = text.split_once('\n')?;
        let names = SyncStandbyNames { names: names.into(), epoch: epoch.into() };
        Some(Self { run_id: run_id.to_owned(), names })
    }

    /// Records that a user has changed the setting. Even if the user reverts the change, the node
    /// must wait for the setting to settle again.
    pub(crate) fn invalidate(&self, instance: &PostgresInstance) {
        if Self::of_run(instance, &self.run_id).as_ref() == Some(self) {
            // If the file cannot be removed, the next observation retries.
            let _ = forget(instance);
        }
    }
}

/// Records that every process of the running server is using this setting.
pub(crate) fn store(instance: &PostgresInstance, names: &SyncStandbyNames) -> io::Result<()> {
    let Some(server) = postmaster(&instance.data) else { return forget(instance) };
    FILE.write(instance, &server.run_id, &format!("{}\n{}", names.names, names.epoch))
}

/// Discards the settled value. Call this before changing the setting.
pub(crate) fn forget(instance: &PostgresInstance) -> io::Result<()> {
    FILE.remove(instance)
}

/// Whether the change can safely be made in one step. This requires that every commit acknowledged
/// under the old setting also satisfies the new setting. Removing or renaming a standby is not
/// safe. Its walsender may still be marked as synchronous, so walsenders that have already reloaded
/// would count its confirmations.
pub(crate) fn can_change_directly(old: &SyncStandbys, new: &SyncStandbys) -> bool {
    let only_adds = old.epoch == new.epoch && old.standbys.is_subset(&new.standbys);
    old.confirmations > 0 && only_adds && old.confirmations >= new.confirmations
}

/// Whether exactly the named walsenders are marked as synchronous.
pub(crate) fn walsenders_use(state: &ServerState, names: &[String]) -> bool {
    state.walsenders.iter().all(|walsender| {
        // If a standby is still connecting, its walsender has not evaluated the setting yet.
        let is_connecting =
            walsender.flush_lsn.is_none() && parse_application_name(&walsender.name).is_some();
        !is_connecting && walsender.is_synchronous == names.contains(&walsender.name)
    })
}

/// Writes a WAL record to prompt a confirmation from every standby. A walsender releases waiting
/// commits only when it receives a confirmation, and on an idle server the next confirmation could
/// be seconds away.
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
        // n3 may still be marked as synchronous when n2's walsender already requires only one
        // confirmation.
        assert!(!can_change_directly(&two_of_two, &sync(1, 1, &[2])));
        assert!(!can_change_directly(&one_of_two, &sync(2, 1, &[2, 3])), "other names");
    }
}
