//! An append-only event log in PostgreSQL, for programs that have to know later who decided what.
//!
//! - A [`StoredEvent`] says what was decided. Events are appended, and PostgreSQL itself refuses to
//!   change or delete them.
//! - A [`LogCommand`] decides by the events of some subjects. Its new events are appended only if
//!   no other program has appended to these subjects in the meantime.
//! - A [`Projection`] is a pure function that derives tables from the events.
//!
//! Everything goes on through a failover: an [`EventLog`] connects to the next primary and tries
//! again, and nothing is appended twice. `docs/reference/events.md` explains how to build on it,
//! and `examples/control_plane.rs` is a complete program.
#![allow(clippy::disallowed_methods, reason = "it waits for a real database")]
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a test fails by a panic"))]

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
