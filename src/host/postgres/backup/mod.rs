//! Backups. pgBackRest copies the files, and this module tells it when and where.
//!
//! - `repository`: pgBackRest's configuration, its commands, and their answers
//! - `schedule`: the task of each node, which makes the backups while its member is the primary
//! - `fetch`: from a repository to a recovered data directory
//!
//! The protocol knows only the settings. It waits for nothing here, so a repository that fails or
//! hangs cannot delay a failover.

pub(super) mod fetch;
pub(super) mod repository;
mod schedule;
