//! The server messages that the node acts on (`postgres.messages` in the node's home directory).
//!
//! Some facts appear only in log messages, such as why a start has failed, or why an upstream
//! refuses to stream. A forged message could make the node replace a healthy data directory.
//!
//! The extension copies these messages into this file, so the server log can have any destination
//! and format. [`server_log::message_of`] parses the lines.

use std::path::PathBuf;
use std::{fs, io};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::volatile;

use super::server_log;

/// The file is truncated at this size. A standby that cannot reach its upstream takes hours to log
/// this much, whereas the node reads each message within seconds.
const FILE_BYTES_MAX: u64 = 8 << 20;

pub(crate) fn path(instance: &PostgresInstance) -> PathBuf {
    instance.home.join("postgres.messages")
}

/// The length of the file in bytes; 0 if it does not exist.
pub(crate) fn length(instance: &PostgresInstance) -> u64 {
    fs::metadata(path(instance)).map_or(0, |file| file.len())
}

/// Empties the file if it is too large.
pub(crate) fn cap(instance: &PostgresInstance) -> io::Result<()> {
    let file = path(instance);
    if fs::metadata(&file)?.len() > FILE_BYTES_MAX {
        volatile::truncate(&file)?;
    }
    Ok(())
}

/// The messages logged during server startup.
pub(super) struct StartMessages<'a> {
    instance: &'a PostgresInstance,
    messages_from: u64,
    log_from: u64,
}

impl<'a> StartMessages<'a> {
    pub(super) fn from_now(instance: &'a PostgresInstance) -> Self {
        Self { instance, messages_from: length(instance), log_from: server_log::length(instance) }
    }

    pub(super) fn read(&self) -> String {
        server_log::read_since(&path(self.instance), self.messages_from)
    }

    /// Like [`Self::read`], for a server that has exited. If the server failed before loading the
    /// extension, this reads its stderr output instead. That output can be trusted, because no
    /// client could have connected yet.
    pub(super) fn read_after_exit(&self) -> String {
        let messages = self.read();
        if messages.is_empty() {
            return server_log::read_since(&self.instance.server_log(), self.log_from);
        }
        messages
    }
}
