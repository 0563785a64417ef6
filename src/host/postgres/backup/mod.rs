//! Backup and restore. pgBackRest does the work, and this module decides when to run it.
//!
//! - `repository`: pgBackRest's configuration, its commands, and their output
//! - `error`: pgBackRest's errors
//! - `saved_cluster`: the settings, access rules and members, which are stored with the backups
//!
//! In a running cluster:
//! - `tasks`: what each member does, depending on its role
//! - `schedule`: the primary's timer
//! - `jobs`: `stanza-create`, `backup`, `expire` and `verify`
//! - `remaining_wal`: the WAL that a primary had not archived when it stopped
//!
//! For a restore:
//! - `stanzas`: lists the stanzas in a repository
//! - `restore`: runs `pgbackrest restore`, and then PostgreSQL's recovery
//! - `unfinished`: what an interrupted restore leaves for the next attempt
//!
//! The failover protocol stores the backup settings but never waits for this module. A failing or
//! unresponsive repository therefore cannot delay a failover.

mod error;
mod jobs;
mod remaining_wal;
pub(super) mod repository;
pub(super) mod restore;
pub(super) mod saved_cluster;
mod schedule;
pub(super) mod stanzas;
pub(super) mod tasks;
