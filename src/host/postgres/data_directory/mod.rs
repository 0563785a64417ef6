//! Creating, replacing and rewinding the data directory.
//!
//! `initdb` and base backups work in a new directory beside the present one and take its place when
//! they are complete, so an interrupted attempt changes nothing. A rewind works in place; if it is
//! interrupted while it copies, only a base backup repairs the directory. What a replaced or
//! rewound directory alone had is retained, never deleted (I7).

pub(super) mod adopt;
pub(super) mod adopted_unlogged;
pub(super) mod attempts;
pub(super) mod base_backup;
pub(super) mod copy_progress;
pub(super) mod initdb;
pub(super) mod restore;
pub(super) mod retained;
pub(super) mod rewind;
pub(super) mod roles;
pub(super) mod tablespaces;
pub(super) mod unfinished_rewind;
pub(super) mod unlogged;
pub(super) mod volumes;
pub(super) mod wal_directory;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::postgres::PostgresError;

use crate::guard::kill_copy_tools;

use super::configuration::installation::major_version_of;
use super::configuration::instance::PostgresInstance;
use super::files::{blocking, replace_file, sibling};
use super::wal::control_file::ControlFile;
use super::wal::timeline_epochs::TimelineEpochs;

/// The time limit for a query to the source of a copy that costs it nothing.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The time limit for a query that makes the source look at every file.
const SIZE_TIMEOUT: Duration = Duration::from_secs(30);

/// The file beside the data directory that exists while the directory contains a database that the
/// cluster does not need. The next base backup replaces it.
fn unneeded_file(data: &Path) -> PathBuf {
    sibling(data, "unneeded")
}

/// Whether the next base backup replaces the database. The file contains a copy of `pg_control`,
/// which changes as soon as a server has run: then somebody may have used the database.
pub(super) fn is_unneeded(data: &Path) -> io::Result<bool> {
    match fs::read(unneeded_file(data)) {
        Ok(control) => Ok(control == fs::read(data.join(CONTROL_FILE))?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

pub(super) const CONTROL_FILE: &str = "global/pg_control";

/// Files of tables that `initdb` has created have lower numbers.
pub(super) const FIRST_USER_FILE: u64 = 16_384;
/// The table with all large objects.
pub(super) const LARGE_OBJECTS: &str = "2613";

/// `16384` for `16384.1` or `16384_fsm`.
pub(super) fn relfilenode_of(name: &str) -> &str {
    name.split(['.', '_']).next().unwrap_or(name)
}

/// Leaves the data directory of a new database, or of a standby, in place until the member has
/// copied another one. Refuses a database that somebody has used.
pub async fn leave_until_copied(instance: &PostgresInstance) -> Result<(), String> {
    if !instance.data.join("PG_VERSION").exists() {
        return Ok(());
    }
    let is_copy = instance.data.join("standby.signal").exists();
    let control = ControlFile::read(instance).await.map_err(|why| why.to_string())?;
    let data = instance.data.display();
    let is_used = || Ok(!control.clean || has_tables(&instance.data)?);
    if !is_copy && is_used().map_err(|why: io::Error| format!("{data}: {why}"))? {
        return Err(format!(
            "the database in {data} is not new, and this member would replace it with a copy of \
             another one: if the cluster has to begin with this database, set pg_replica.bootstrap \
             = on here and on no other member; if it is not needed, create an empty one with initdb"
        ));
    }
    fs::read(instance.data.join(CONTROL_FILE))
        .and_then(|control| replace_file(&unneeded_file(&instance.data), &control))
        .map_err(|why| format!("cannot write beside {data}: {why}"))
}

/// Whether somebody has created tables, tablespaces or large objects in this data directory.
fn has_tables(data: &Path) -> io::Result<bool> {
    if fs::read_dir(data.join("pg_tblspc"))?.next().is_some() {
        return Ok(true);
    }
    for database in fs::read_dir(data.join("base"))? {
        for file in fs::read_dir(database?.path())? {
            let file = file?;
            let name = file.file_name();
            let name = name.to_string_lossy();
            if name == LARGE_OBJECTS && file.metadata()?.len() > 0 {
                return Ok(true);
            }
            let number =
                name.split(['.', '_']).next().and_then(|number| number.parse::<u64>().ok());
            if number.is_some_and(|number| number >= FIRST_USER_FILE) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Fails if no server can be started on the data directory. The error is permanent only if a base
/// backup repairs it. That is not so for programs of another version: a base backup would have the
/// same version as the directory.
pub(super) fn check_startable(instance: &PostgresInstance) -> Result<(), PostgresError> {
    if unfinished_rewind::read(&instance.data).is_some() {
        let data = instance.data.display();
        return Err(PostgresError::Permanent(diagnostic!("the rewind of {} has not ended", data)));
    }
    check_version(instance)?;
    let extension = instance.installation.require_extension();
    extension.map_err(|why| PostgresError::Transient(Diagnostic::public(why)))
}

/// Chooses the programs that can work on the data directory. Fails if there are none.
pub(super) fn check_version(instance: &PostgresInstance) -> Result<(), PostgresError> {
    let data = instance.data.display();
    let version = match major_version_of(&instance.data) {
        Ok(version) => version,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(PostgresError::Permanent(diagnostic!("{} contains no database", data)));
        }
        Err(error) => {
            let why =
                diagnostic!("cannot read which PostgreSQL version created {}: {}", data, error);
            return Err(PostgresError::Transient(why));
        }
    };
    let programs = instance.installation.of_version(version).map_err(|why| {
        PostgresError::Transient(diagnostic!(
            "{} was created by PostgreSQL {}, but {}",
            data,
            version,
            why
        ))
    })?;
    instance.installation.change_to(&programs);
    Ok(())
}

/// Notes that a server was started on the directory: from now on it may contain a user's data.
pub(super) fn note_started(instance: &PostgresInstance) -> io::Result<()> {
    let mut epochs = TimelineEpochs::read(&instance.data)?;
    if !epochs.started {
        epochs.started = true;
        epochs.write(&instance.data)?;
    }
    Ok(())
}

/// Kills what an earlier node process began in these directories (`initdb`, `pg_basebackup`,
/// `pg_rewind`) and that outlived it. Then does `next`, which may block.
async fn end_leftover_programs(
    directories: Vec<PathBuf>,
    next: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let work = move || {
        for directory in directories {
            kill_copy_tools(&directory);
        }
        next()
    };
    blocking(work).await
}

/// Puts a complete directory in the place of an empty or missing one. A rename does not replace a
/// directory that contains something.
pub(super) fn move_into_place(new: &Path, data: &Path) -> io::Result<()> {
    fs::rename(new, data)?;
    fs::File::open(data.parent().unwrap_or(Path::new("/")))?.sync_all()
}
