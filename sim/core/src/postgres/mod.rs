//! A model of PostgreSQL.
//!
//! The model behaves like the real server wherever a difference could affect the cluster's safety,
//! and models nothing else. Its WAL is a list of records, each of which commits at most one row.
//!
//! **A commit** appends its record, flushes it, and waits for enough synchronous standbys to
//! confirm it. A standby qualifies only if its connection name carries the epoch used in
//! `synchronous_standby_names`. The commit then passes the commit fence (if the fence is enabled)
//! and is acknowledged to the client. Other sessions see the row only after the wait for standbys.
//! A crash, restart or promotion makes everything in the WAL visible, whether confirmed or not.
//!
//! **Streaming**: a primary sends WAL as soon as it is on the primary's disk. When a standby
//! connects, it sends its timeline number and its last WAL position. Like PostgreSQL, the upstream
//! checks them against the timeline numbers and switch points in its own history. Two timelines
//! with the same number look the same to the upstream, even if they were created in different
//! epochs. Telling them apart is up to `pg_replica`, which records the epoch of each timeline.
//!
//! **A process** is one task (`process`) that works on a data directory (`durable`). Commands from
//! the node, clients and other servers reach it through its inbox, which a frozen process does not
//! read. When the process is killed, all flushed WAL survives, and some unflushed WAL may survive
//! as well. After a power loss, only the flushed WAL remains.
//!
//! Suggested reading order: `durable`, `state`, `process`, `commit`, `walsender`, `receiver`,
//! `wire` and `session` (connections), `operations`, `upstream` and `tools` (what the node does),
//! `server` (fault injection and inspection).

mod commit;
mod control;
mod durable;
mod operations;
mod process;
mod receiver;
mod routed;
mod server;
mod session;
mod state;
mod tools;
mod upgrade;
mod upstream;
mod walsender;
mod wire;

pub use durable::{Directory, Fork, InterruptedPromotion, Marker, Record, Retained};
pub use operations::SimPostgres;
pub(crate) use operations::within;
pub(crate) use routed::RoutedBackend;
pub use server::{FOREIGN_ROW, FOREIGN_SYSTEM_ID, Server, ServerConfig};
pub use session::{ConnectError, Session, SessionEnded, VisibleRows, WriteOutcome};
pub use wire::Registry;

/// The WAL that the fault `bulk-load` writes.
pub(crate) const BULK_LOAD_BYTES: u64 = 4 << 20;
