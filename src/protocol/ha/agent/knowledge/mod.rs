//! What the agent knows of its PostgreSQL, and how it finds out. Nothing here starts an operation.
//!
//! [`observe`] takes observations, and [`postgres_view`] knows how far the last one still holds.
//! [`checks`] tries what clients and a failover need. The others remember what no observation
//! shows: [`instructions`] what PostgreSQL was told, [`data_directory`] whether the directory can
//! follow the primary, and [`continuity`] whether it can have gone back in time.

pub(super) mod checks;
pub(super) mod continuity;
pub(super) mod data_directory;
pub(super) mod instructions;
mod observe;
pub(super) mod postgres_view;
pub(super) mod streaming;
