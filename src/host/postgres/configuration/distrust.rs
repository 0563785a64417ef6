//! Notes that a certificate which could log in cannot any more. PostgreSQL checks certificates only
//! at the login, so the node has to end the sessions that are open. A note is a file in the node's
//! home, and outlasts a restart of the node.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use crate::postgres::files::{remove_file, replace_file};

use super::instance::PostgresInstance;

/// A login that began before the change is over by then: `authentication_timeout` is 10 s.
const LOGINS_OVER_AFTER: Duration = Duration::from_secs(11);

/// What is not trusted any more.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Distrust {
    Member,
    Authority,
}

impl Distrust {
    fn file(self, instance: &PostgresInstance) -> PathBuf {
        instance.home.join(match self {
            Self::Member => "distrusted_member",
            Self::Authority => "distrusted_authority",
        })
    }

    /// Writes the note if `new` lacks a line of `old`. Both are lists of what is trusted.
    pub(super) fn note(self, instance: &PostgresInstance, old: &str, new: &str) -> io::Result<()> {
        if old.lines().all(|line| new.contains(line)) {
            return Ok(());
        }
        replace_file(&self.file(instance), b"")
    }

    /// If there is a note, and it is time to act on it: the session that was spared the last time.
    pub(crate) fn due(self, instance: &PostgresInstance) -> Option<Option<u32>> {
        let file = self.file(instance);
        let age = fs::metadata(&file).ok()?.modified().ok()?.elapsed();
        let is_due = !age.is_ok_and(|age| age < LOGINS_OVER_AFTER);
        is_due.then(|| fs::read_to_string(file).ok()?.parse().ok())
    }

    /// The sessions were ended, except for this one.
    pub(crate) fn done(self, instance: &PostgresInstance, spared: Option<u32>) -> io::Result<()> {
        match spared {
            Some(session) => replace_file(&self.file(instance), session.to_string().as_bytes()),
            None => remove_file(&self.file(instance)),
        }
    }
}
