//! Creating, replacing and rewinding the data directory.
//!
//! `initdb`, base backups and restores write to the [`staging`] directory. The data directory is
//! not replaced until the new one is complete, so an interrupted attempt changes nothing. A rewind,
//! in contrast, works in place. If it is interrupted while copying files, only a new copy can
//! repair the directory. Any data that existed only in a replaced or rewound directory is retained
//! rather than deleted (I7).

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
mod single_user;
pub(super) mod staging;
pub(super) mod tablespaces;
pub(super) mod unlogged;
pub(super) mod volumes;
pub(super) mod wal_directory;

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, bail};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::postgres::{PostgresError, Unusable};

use super::configuration::installation::major_version_of;
use super::configuration::instance::PostgresInstance;
use super::directory_state::DirectoryState;
use super::files::transient;
use super::wal::control_file::ControlFile;
use super::wal::timeline_epochs::TimelineEpochs;

/// Timeout for cheap queries on the source of a base backup or rewind.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for size queries, which are slow because the source server calls `stat` on every file.
const SIZE_TIMEOUT: Duration = Duration::from_secs(30);

/// PostgreSQL's `FirstNormalObjectId`. Relations created by `initdb` have lower file numbers.
pub(super) const FIRST_USER_FILE: u64 = 16_384;
/// The relfilenode of `pg_largeobject`.
pub(super) const LARGE_OBJECTS: &str = "2613";

/// Strips the fork and segment suffixes from a file name. For example, `16384.1` and `16384_fsm`
/// both become `16384`.
pub(super) fn relfilenode_of(name: &str) -> &str {
    name.split(['.', '_']).next().unwrap_or(name)
}

/// Marks the data directory as replaceable, but leaves it in place until the member has taken a
/// base backup. Fails unless the directory is freshly initialized or belongs to a standby.
pub async fn leave_until_copied(instance: &PostgresInstance) -> anyhow::Result<()> {
    if !instance.data.join("PG_VERSION").exists() {
        return Ok(());
    }
    let is_copy = instance.data.join("standby.signal").exists();
    let control = ControlFile::read(instance).await?;
    let data = instance.data.display();
    let cannot_read = || format!("could not read {data}");
    if !is_copy && (!control.clean || has_tables(&instance.data).with_context(cannot_read)?) {
        bail!(
            "the database in {data} has already been used. Joining the cluster would replace it \
             with a base backup of another member. To create the cluster from this database, set \
             pg_replica.bootstrap = on for this member only. If you do not need the database, \
             replace it with an empty one using initdb"
        );
    }
    DirectoryState::replaceable(&instance.data)
        .and_then(|state| state.write(&instance.data))
        .with_context(|| format!("could not record the state of {data}"))
}

/// Whether the data directory contains user tables, tablespaces or large objects.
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

/// Fails if a server cannot be started on the data directory. The error is permanent only if a base
/// backup would fix the problem. Missing binaries are therefore a transient error, since a new base
/// backup would need the same binaries.
pub(super) fn check_startable(instance: &PostgresInstance) -> Result<(), PostgresError> {
    let state = DirectoryState::read(&instance.data).map_err(transient)?;
    let data = instance.data.display();
    let why = match state.unusable(&instance.data) {
        None => return check_binaries(instance),
        Some(Unusable::Damaged(why)) => why,
        Some(Unusable::AwaitsRewind) => diagnostic!("the rewind of {} has not finished", data),
        Some(Unusable::InUpgrade) => diagnostic!("the upgrade of {} has not finished", data),
    };
    Err(PostgresError::Permanent(why))
}

/// Selects the binaries for the data directory, and checks that they include the extension.
fn check_binaries(instance: &PostgresInstance) -> Result<(), PostgresError> {
    check_version(instance)?;
    let extension = instance.installation.require_extension();
    extension.map_err(|why| PostgresError::Transient(Diagnostic::public(why)))
}

/// Selects the binaries that match the data directory's major version, or fails if they are not
/// available.
pub(super) fn check_version(instance: &PostgresInstance) -> Result<(), PostgresError> {
    let data = instance.data.display();
    let version = match major_version_of(&instance.data) {
        Ok(version) => version,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(PostgresError::Permanent(diagnostic!(
                "{} does not contain a database",
                data
            )));
        }
        Err(error) => {
            let why = diagnostic!(
                "could not determine which PostgreSQL version created {}: {}",
                data,
                error
            );
            return Err(PostgresError::Transient(why));
        }
    };
    let installation = instance.installation.of_version(version).map_err(|why| {
        PostgresError::Transient(diagnostic!(
            "{} was created by PostgreSQL {}, but {}",
            data,
            version,
            why.to_string()
        ))
    })?;
    instance.installation.change_to(&installation);
    Ok(())
}

/// Records that a server has been started on the directory. From then on, the directory may contain
/// user data.
pub(super) fn note_started(instance: &PostgresInstance) -> io::Result<()> {
    let mut epochs = TimelineEpochs::read(&instance.data)?;
    if !epochs.started {
        epochs.started = true;
        epochs.write(&instance.data)?;
    }
    Ok(())
}
