//! Preserves the unlogged tables of an adopted primary across its first promotion.
//!
//! An adopted server starts as a standby, and recovery [resets](super::unlogged) unlogged tables.
//! The reset is unnecessary in this case, because the server was shut down cleanly and has no WAL
//! to replay.
//!
//! 1. Before the server starts, each file is saved under a hard link that recovery does not delete.
//! 2. Before the promotion, the files are renamed back. The init forks are hidden, so that
//!    PostgreSQL treats the relations as ordinary tables at the end of recovery.
//! 3. After the promotion, the init forks are restored. Until then, clients are rejected and the
//!    promotion is not reported, so nothing can modify the tables or start a base backup.
//!
//! If the server is not promoted, or if it crashes between these steps, the links are discarded.
//! The tables end up empty, as they would after any failover.

use anyhow::Context;
use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use parking_lot::Mutex;

use super::relfilenode_of;
use super::unlogged::{INIT, database_directories, file_names, unlogged_bytes};
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::{Batch, in_batch, remove_file, replace_file};
use crate::postgres::wal::control_file::ControlFile;

/// This marker file exists from step 1 to step 3. It records the checkpoint at which the files were
/// saved.
const MARKER: &str = "pg_replica.unlogged";
/// The file name prefix for the hard links. `pg_basebackup`, `pg_rewind` and `pg_checksums` skip
/// files with this prefix.
const SAVED: &str = "pgsql_tmp_unlogged_";
/// The suffix of a hidden init fork.
const HIDDEN: &str = "_hidden";

/// What will happen to unlogged tables when a data directory is adopted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnloggedOutcome {
    /// No unlogged table contains data.
    Empty,
    /// The tables are preserved if the member becomes the first primary. The value is their size in
    /// bytes.
    Kept(u64),
    /// The tables will be emptied, because PostgreSQL could not use their contents safely. The
    /// value is their size in bytes.
    Lost(u64),
}

impl UnloggedOutcome {
    /// Inspects a data directory that is about to be adopted.
    pub async fn of(instance: &PostgresInstance) -> anyhow::Result<Self> {
        let (control, _) = super::adopt::check(instance).await?;
        let bytes = unlogged_bytes(&instance.data)
            .with_context(|| format!("could not read {}", instance.data.display()))?;
        if bytes == 0 {
            Ok(Self::Empty)
        } else if can_keep(&control) {
            Ok(Self::Kept(bytes))
        } else {
            Ok(Self::Lost(bytes))
        }
    }
}

/// Unlogged `GiST` indexes take their page LSNs from a counter that recovery resets. If we kept
/// such an index, a scan would mistake old page splits for concurrent ones and return duplicate
/// rows. Starting with PostgreSQL 19, B-tree indexes use the same counter.
fn can_keep(control: &ControlFile) -> bool {
    control.clean && !control.in_recovery && !control.has_used_fake_lsns
}

/// Whether the data directory may still contain saved files or hidden init forks.
pub(crate) fn is_pending(data: &Path) -> bool {
    data.join(MARKER).exists()
}

/// The steps described in the module comment. Each can be repeated after an interruption.
#[derive(Debug)]
pub(crate) enum UnloggedStep {
    /// Step 1. Until the first election, this runs every time the server is about to start.
    Save(ControlFile),
    /// Step 2, just before the promotion.
    PutBack,
    /// Step 3. This also runs before any server start that skips step 1, so that recovery resets
    /// the tables as usual.
    Finish,
    /// The running standby is about to follow another member.
    Discard,
}

impl UnloggedStep {
    pub(crate) fn run(&self, data: &Path) -> io::Result<()> {
        // Steps could otherwise overlap, because observations run concurrently and canceling an
        // operation does not stop its thread.
        static LOCK: Mutex<()> = Mutex::new(());
        let _guard = LOCK.lock();
        match self {
            Self::Save(control) => save(data, control),
            Self::PutBack => in_each_database(data, put_back),
            Self::Finish => finish(data),
            Self::Discard => {
                in_each_database(data, remove_put_back)?;
                finish(data)
            }
        }
    }
}

fn save(data: &Path, control: &ControlFile) -> io::Result<()> {
    let checkpoint = control.checkpoint.0.to_string();
    let is_saved = fs::read_to_string(data.join(MARKER)).is_ok_and(|saved| saved == checkpoint);
    if is_saved && control.in_recovery {
        return Ok(());
    }
    finish(data)?;
    if !can_keep(control) || !has_unlogged_relations(data)? {
        return Ok(());
    }
    replace_file(&data.join(MARKER), checkpoint.as_bytes())?;
    in_each_database(data, |batch, directory, names| {
        for name in sibling_forks(names, INIT) {
            batch.hard_link(&directory.join(name), &directory.join(format!("{SAVED}{name}")))?;
        }
        Ok(())
    })
}

fn has_unlogged_relations(data: &Path) -> io::Result<bool> {
    for directory in database_directories(data)? {
        if file_names(&directory)?.iter().any(|name| name.ends_with(INIT)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn put_back(batch: &mut Batch, directory: &Path, names: &[String]) -> io::Result<()> {
    for saved in names {
        let Some(name) = saved.strip_prefix(SAVED) else { continue };
        let relation = relfilenode_of(name);
        let init = directory.join(format!("{relation}{INIT}"));
        if init.try_exists()? {
            batch.rename(&init, &directory.join(format!("{relation}{HIDDEN}")))?;
        }
        batch.rename(&directory.join(saved), &directory.join(name))?;
    }
    Ok(())
}

/// Undoes step 2. A later promotion would fail if it found a main fork next to an init fork.
fn remove_put_back(batch: &mut Batch, directory: &Path, names: &[String]) -> io::Result<()> {
    let forks = sibling_forks(names, HIDDEN);
    forks.into_iter().try_for_each(|name| batch.remove_file(&directory.join(name)))
}

fn finish(data: &Path) -> io::Result<()> {
    in_each_database(data, |batch, directory, names| {
        for name in names {
            if name.starts_with(SAVED) {
                batch.remove_file(&directory.join(name))?;
            } else if let Some(relation) = name.strip_suffix(HIDDEN) {
                let init = directory.join(format!("{relation}{INIT}"));
                batch.rename(&directory.join(name), &init)?;
            }
        }
        Ok(())
    })?;
    remove_file(&data.join(MARKER))
}

/// Applies `change` to each database directory. Does nothing unless the marker exists.
fn in_each_database(
    data: &Path,
    change: impl Fn(&mut Batch, &Path, &[String]) -> io::Result<()>,
) -> io::Result<()> {
    if !is_pending(data) {
        return Ok(());
    }
    for directory in database_directories(data)? {
        in_batch(|batch| change(batch, &directory, &file_names(&directory)?))?;
    }
    Ok(())
}

/// Finds the relations that have a file with this suffix, and returns all their other files.
fn sibling_forks<'a>(names: &'a [String], suffix: &str) -> Vec<&'a String> {
    let relations: BTreeSet<&str> = names.iter().filter_map(|it| it.strip_suffix(suffix)).collect();
    let others = names.iter().filter(|name| !name.ends_with(suffix));
    others.filter(|name| relations.contains(relfilenode_of(name))).collect()
}

#[cfg(test)]
mod tests {
    use super::UnloggedStep::{Discard, Finish, PutBack};
    use super::*;

    /// Runs `steps` on a directory in which step 1 has completed and recovery has started. Returns
    /// the remaining files.
    fn files_after(steps: &[UnloggedStep]) -> String {
        let data = tempfile::tempdir().unwrap();
        let database = data.path().join("base/5");
        fs::create_dir_all(&database).unwrap();
        fs::write(data.path().join("PG_VERSION"), "17").unwrap();
        fs::write(data.path().join(MARKER), "1").unwrap();
        for name in ["20_init", &format!("{SAVED}20"), &format!("{SAVED}20.1"), "200"] {
            fs::write(database.join(name), "").unwrap();
        }
        for step in steps {
            step.run(data.path()).unwrap();
        }
        assert!(!is_pending(data.path()));
        let mut names = file_names(&database).unwrap();
        names.sort();
        names.join(" ")
    }

    #[test]
    fn steps_can_be_repeated_and_an_abandoned_promotion_leaves_only_init_forks() {
        assert_eq!(files_after(&[PutBack, PutBack, Finish, Finish]), "20 20.1 200 20_init");
        assert_eq!(files_after(&[PutBack, Discard]), "200 20_init");
        assert_eq!(files_after(&[Discard, PutBack]), "200 20_init");
    }
}
