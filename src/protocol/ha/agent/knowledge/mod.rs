//! The agent's knowledge of PostgreSQL, and how it is gathered. Nothing here starts an operation.
//!
//! [`observe`] requests observations, and [`postgres_view`] tracks whether the latest one is still
//! valid. [`checks`] tests logins and disks. The remaining modules record what a single observation
//! cannot show: what PostgreSQL was told to do ([`instructions`]), whether a standby has stalled
//! ([`streaming`]), and whether the data directory needs replacing ([`data_directory`]) or may have
//! gone back in time ([`continuity`]).

pub(super) mod checks;
pub(super) mod continuity;
pub(super) mod data_directory;
pub(super) mod instructions;
mod observe;
pub(super) mod postgres_view;
pub(super) mod streaming;
