//! Backup and restore. pgBackRest copies the files, while this module schedules backups, verifies
//! them and plans restores.
//!
//! Reading the repository:
//! - `repository`: pgBackRest's configuration, its commands, and their output
//! - `error`: tells damaged files apart from files that could not be read
//! - `inventory`: which backups and WAL segments exist
//! - `verify`: runs `pgbackrest verify`
//! - `catalog`: which of them have been verified, and the commit times in the WAL
//! - `archive_map`: computes the recovery window and the point at which a restore must stop
//!
//! In a running cluster:
//! - `tasks`: what each member does, depending on its role
//! - `schedule`: the primary's loop, which checks the repository, takes backups and expires them
//! - `saved_cluster`: the settings, access rules and members, which are stored with the backups
//! - `remaining_wal`: the WAL that a primary had not archived when it stopped
//!
//! For a restore:
//! - `plan`: chooses the backup, the timeline and the last record, without changing anything
//! - `fetch`: executes the plan
//! - `unfinished`: what an interrupted restore leaves for the next attempt
//!
//! The failover protocol stores the backup settings but never waits for this module. A failing or
//! unresponsive repository therefore cannot delay a failover.

mod archive_map;
mod catalog;
mod error;
mod fetch;
pub(super) mod inventory;
pub(super) mod plan;
mod remaining_wal;
pub(super) mod repository;
pub(super) mod saved_cluster;
mod schedule;
pub(super) mod tasks;
mod unfinished;
mod verify;
