//! The agent's knowledge of PostgreSQL, and how it is collected. Nothing here starts an operation.
//!
//! [`observe`] requests observations, and [`postgres_view`] tracks whether the latest one is still
//! valid. [`checks`] tests logins and disks. The remaining modules record what a single observation
//! cannot show. [`instructions`] records what PostgreSQL was told to do, and [`streaming`] detects
//! a stalled standby. [`data_directory`] tracks whether the directory needs replacing, and
//! [`continuity`] tracks whether it may have lost writes.

pub(super) mod checks;
pub(super) mod continuity;
pub(super) mod data_directory;
pub(super) mod instructions;
mod observe;
pub(super) mod postgres_view;
pub(super) mod streaming;
