//! Small files in the node's home directory that hold state for the current server run. A run lasts
//! from postmaster startup to exit.
//!
//! The first line of each file identifies the run. A restarted node can therefore recover its state
//! if the same postmaster is still running, and ignore the file otherwise. The files are not
//! synced, because a power failure ends the run anyway.

use std::path::PathBuf;
use std::{fs, io};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::volatile;

/// A run file, identified by its name.
pub(crate) struct RunFile(pub(crate) &'static str);

impl RunFile {
    fn path(&self, instance: &PostgresInstance) -> PathBuf {
        instance.home.join(self.0)
    }

    /// Stores text for the given run ([`super::postmaster::Postmaster::run_id`]).
    pub(crate) fn write(
        &self,
        instance: &PostgresInstance,
        run_id: &str,
        text: &str,
    ) -> io::Result<()> {
        volatile::replace_file(&self.path(instance), format!("{run_id}\n{text}\n").as_bytes())
    }

    /// Returns the text stored for the given run, if any.
    pub(crate) fn read(
        &self,
        instance: &PostgresInstance,
        run_id: &str,
    ) -> io::Result<Option<String>> {
        let text = match fs::read(self.path(instance)) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let (first, rest) = text.split_once('\n').unwrap_or((&text, ""));
        Ok((first == run_id).then(|| rest.strip_suffix('\n').unwrap_or(rest).to_owned()))
    }

    pub(crate) fn remove(&self, instance: &PostgresInstance) -> io::Result<()> {
        volatile::remove_file(&self.path(instance))
    }
}
