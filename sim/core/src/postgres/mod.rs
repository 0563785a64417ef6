//! A model of PostgreSQL.
//!
//! It behaves like the real server wherever a difference could affect the cluster's safety, and
//! models nothing else. Its WAL is a list of records; each may commit one row.
//!
//! **A commit** appends its record and waits for the disk. Then it waits until enough synchronous
//! standbys have confirmed the record; only standbys count that are connected under a name with the
//! epoch of `synchronous_standby_names`. Then it passes the commit fence, if that is loaded, and
//! the client is answered. Other sessions see the row only after the wait for standbys. A crash, a
//! restart or a promotion makes everything in the WAL visible, confirmed or not.
//!
//! **Streaming**: a primary sends WAL as soon as it is on the primary's disk. A standby connects
//! with its timeline number and the end of its WAL. The upstream compares both with its own history
//! as PostgreSQL does, by timeline number and switch point. Two timelines with the same number look
//! the same to it, even if they were created in different epochs. Telling them apart is the task of
//! `pg_replica`, which records the epoch of each timeline.
//!
//! **A process** is one task (`process`) that works on a data directory (`durable`). Commands of
//! the node, clients and other servers reach it through its inbox, which a frozen process does not
//! read. When the process is killed, its flushed WAL survives and possibly some of the rest; after
//! a power loss only the flushed WAL does.
//!
//! Suggested reading order: `durable`, `state`, `process`, `commit`, `walsender`, `receiver`,
//! `wire` and `session` (connections), `operations`, `upstream` and `tools` (what the node does),
//! `server` (what the simulated world does, and what it can see).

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
