//! Manages this host's PostgreSQL server.
//!
//! [`OsPostgres`] implements the node's `Postgres` trait. The modules, from the lowest layer up:
//!
//! - [`files`]: every change to a file
//! - `directory_state`: what state the data directory is in, and how it is replaced
//! - `configuration`: the instance's paths and binaries, and the configuration files that the node
//!   writes
//! - `wal`: the control file, WAL and timelines of a data directory
//! - `process`: starting, stopping and killing the server, its log, and sessions
//! - `replication`: upstreams, synchronous standbys, replication slots
//! - `data_directory`: `initdb`, base backup, rewind, recovery, and adopting an existing database
//! - `observe`: the state of the server
//! - `managed_server`: the node's connections to its server, and that server's settings
//! - `backup`: backups and restores with pgBackRest
//! - `upgrade`: major version upgrades
//! - `operations`: starting and changing the server, and [`OsPostgres`] itself

mod backup;
mod configuration;
mod data_directory;
mod directory_state;
pub mod files;
mod managed_server;
mod observe;
mod operations;
mod process;
mod programs;
mod replication;
#[cfg(test)]
mod tests;
mod upgrade;
mod wal;

pub use backup::repository::{Backup, BackupList, Repository, pgbackrest_for_operator};
pub use backup::restore::{Restore, RestoreRequest, StagedRestore};
pub use backup::saved_cluster::{AccessSource, SavedCluster, SavedState};
pub use backup::stanzas::{StanzaSummary, backups_of};
pub use configuration::installation::{Installation, InstallationError};
pub use configuration::instance::PostgresInstance;
pub use configuration::names::{DRILL_ROLE, NODE_ROLE};
pub use configuration::tls::ServerTls;
pub use data_directory::adopt::{Adopted, adopt};
pub use data_directory::adopted_unlogged::UnloggedOutcome;
pub use data_directory::leave_until_copied;
pub use data_directory::restore::{
    Purpose, Recovered, RecoverySettings, is_unused, restore_in_place,
};
pub use data_directory::roles::statements_for_roles;
pub use data_directory::wal_directory::{check_no_old_wal, new_wal_option};
pub use operations::{OsPostgres, ServerAccess};
pub(crate) use process::kill::KillPermit;
pub use process::kill::{KillReason, kill_server_blocking};
pub use replication::forward::forward_replication;

/// Feeds the bytes to all the file and command output parsers. Used by `tests/fuzz`.
#[cfg(fuzzing)]
pub fn parse_in_every_way(bytes: &[u8]) {
    use wal::timeline_history::TimelineHistory;
    use wal::{control_file::ControlFile, timeline_epochs::TimelineEpochs};

    let text = String::from_utf8_lossy(bytes);
    let third = pg_replica_protocol::ids::Timeline(3);
    let known = TimelineHistory::parse(third, "1 0/1000\n2 0/2000\n").expect("a valid history");
    if let Some(history) = TimelineHistory::parse(third, &text) {
        let _ = (history.fork_with(&known), history.is_part_of(&known), history.start_lsn());
    }
    if let Ok(mut epochs) = TimelineEpochs::parse(bytes) {
        epochs.add_by_number(&known);
        epochs.origins(&known);
    }
    drop(ControlFile::parse(&text));
    configuration::names::parse_application_name(&text);
    configuration::names::parse_slot_name(&text);
    process::server_log::message_of("startup", &text);
}
