//! Records that a previously trusted certificate is no longer allowed to log in.
//!
//! PostgreSQL checks certificates only at login, so the node must terminate existing sessions. The
//! pending work is recorded in a marker file in the node's home directory, so that it survives a
//! restart.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use crate::postgres::files::{remove_file, replace_file};

use super::instance::PostgresInstance;

/// How long to wait for logins that were already in progress when a certificate stopped being
/// trusted. This is slightly longer than the 10 s `authentication_timeout`.
const LOGINS_OVER_AFTER: Duration = Duration::from_secs(11);

/// The kind of certificate that is no longer trusted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Revocation {
    Member,
    Authority,
}

impl Revocation {
    fn file(self, instance: &PostgresInstance) -> PathBuf {
        instance.home.join(match self {
            Self::Member => "revoked_member",
            Self::Authority => "revoked_authority",
        })
    }

    /// Compares two trust lists, and writes the marker if a line of `old` is missing from `new`.
    pub(super) fn note(self, instance: &PostgresInstance, old: &str, new: &str) -> io::Result<()> {
        if old.lines().all(|line| new.contains(line)) {
            return Ok(());
        }
        replace_file(&self.file(instance), b"")
    }

    /// Returns `Some` if the marker exists and it is time to terminate sessions. The inner value is
    /// the session that was spared in the previous pass, if any.
    pub(crate) fn due(self, instance: &PostgresInstance) -> Option<Option<u32>> {
        let file = self.file(instance);
        let age = fs::metadata(&file).ok()?.modified().ok()?.elapsed();
        let is_due = !age.is_ok_and(|age| age < LOGINS_OVER_AFTER);
        is_due.then(|| fs::read_to_string(file).ok()?.parse().ok())
    }

    /// Records that all affected sessions except `spared` have been terminated.
    pub(crate) fn done(self, instance: &PostgresInstance, spared: Option<u32>) -> io::Result<()> {
        match spared {
            Some(session) => replace_file(&self.file(instance), session.to_string().as_bytes()),
            None => remove_file(&self.file(instance)),
        }
    }
}
