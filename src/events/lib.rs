//! An append-only event log in PostgreSQL, for applications that need an audit trail of their
//! decisions.
//!
//! - A [`StoredEvent`] records a decision. PostgreSQL itself rejects any attempt to update or
//!   delete an event.
//! - A [`LogCommand`] derives new events from the history of one or more subjects. The new events
//!   are appended only if no other client has appended to those subjects in the meantime.
//! - A [`Projection`] is a pure function that derives tables from the events.
//!
//! After a failover, an [`EventLog`] reconnects to the new primary and retries, using event IDs to
//! avoid duplicates. See `docs/reference/events.md` for a guide, and `examples/control_plane.rs`
//! for a complete application.
#![allow(clippy::disallowed_methods, reason = "this crate uses a real database and real timeouts")]
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests report failure by panicking"))]

mod command;
mod error;
mod event;
mod event_log;
mod migrations;
mod projection;
mod sql;

pub use command::{CommandError, History, LogCommand};
pub use error::Error;
pub use event::{NewEvent, StoredEvent};
pub use event_log::{Connect, EventLog};
pub use migrations::{event_log_script, migrate, migration_script, run_migrations};
pub use projection::{Projection, Rows, Stop, Table, project, rebuild};
pub use sql::{append, events_of, literal, read_events};
