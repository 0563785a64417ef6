//! What state the data directory is in, and how another directory takes its place.
//!
//! One record, `DATA.state`, holds the [`DirectoryState`]. It is next to the data directory rather
//! than inside it, because `pg_rewind` removes files that do not exist on the source. The file is
//! absent while the directory is ready and nothing is being staged.
//!
//! ```text
//!   initdb, base backup, upgrade ────────────────────────────────────────► Ready
//!   rewind ──► AwaitsRewind ──► BeingRewound ──► NeedsWal ───────────────► Ready
//!   restore ─► Recovering ─┬──► Restored ────────────────────────────────► Ready
//!                          └──► AwaitsAdoption ──────────────────────────► Ready
//! ```
//!
//! A procedure that works in place sets the state before its first change, and again after its last
//! sync. Every other procedure builds a second directory, and calls [`install`].

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use itertools::Itertools;
use parking_lot::Mutex;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{Lsn, SystemId};
use pg_replica_protocol::postgres::Unusable;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::files::{
    self, entries, parent_of, remove_file, replace_file, run_blocking, sibling, sync_directory,
    sync_file_system,
};

pub(super) const CONTROL_FILE: &str = "global/pg_control";

/// What the data directory is good for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DirectoryState {
    /// There is no database. This overrides whatever the record says.
    #[serde(skip)]
    Empty,
    /// The directory has everything that this member has written or confirmed.
    #[default]
    Ready,
    /// The cluster does not need this database, so a base backup may replace it. The directory is
    /// ready again if its control file changes, because a server has then been started on it.
    Replaceable { control_file_digest: String },
    /// A rewind has begun with crash recovery, but `pg_rewind` has not changed anything yet.
    AwaitsRewind,
    /// `pg_rewind` is changing the directory. If it is interrupted, only a new copy can help.
    BeingRewound,
    /// The server is not consistent until it has streamed more WAL. This is the case after a
    /// rewind, or if the disk has lost WAL whose changes had already reached the data files.
    NeedsWal,
    /// A backup is being recovered in place. The server log describes that from `log_position` on.
    Recovering { log_position: u64 },
    /// A backup has been recovered for a new cluster, which has yet to adopt it.
    AwaitsAdoption { log_position: u64 },
    /// The directory comes from a backup, or from a standby that was behind at its adoption. It may
    /// lack commits that this member once confirmed, and other members may rely on that
    /// confirmation. It must therefore catch up to where the primary was when they first connected.
    Restored { catch_up_to: Option<Lsn> },
    /// `pg_upgrade` is working on the directory, or has done so and must be undone.
    Converting { system_id: SystemId },
    /// The record was damaged, so the directory could be in any state.
    Unknown,
}

/// What an unfinished procedure has created outside the staging directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StagedWork {
    /// When the staging directory was created, if the file system knows.
    pub(super) created: Option<SystemTime>,
    pub(super) wal_directory: Option<PathBuf>,
    /// The tablespace locations, which were unoccupied when the procedure began.
    pub(super) tablespaces: BTreeSet<PathBuf>,
    pub(super) restore: Option<UnfinishedRestore>,
}

/// What the next attempt needs in order to resume a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UnfinishedRestore {
    /// The stanza and the options that pgBackRest was given.
    pub(super) command: String,
    /// A tablespace that has changed after this time is no longer the restore's. The operator may
    /// have put the original back.
    pub(super) active_until: SystemTime,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct StateRecord {
    state: DirectoryState,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    staged: Option<StagedWork>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    swap: Option<IntendedSwap>,
}

/// The intent of [`install`]. The swap has happened if the data directory has the new inode.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct IntendedSwap {
    inode: u64,
    new: PathBuf,
    keep_old_as: Option<PathBuf>,
    /// The state of the new directory.
    state: DirectoryState,
}

/// Observations run alongside operations, and both update the record.
static UPDATING: Mutex<()> = Mutex::new(());

impl DirectoryState {
    pub(super) fn read(data: &Path) -> io::Result<Self> {
        if !data.join("PG_VERSION").try_exists()? {
            return Ok(Self::Empty);
        }
        let state = StateRecord::read(data)?.resolved(data)?.state;
        if matches!(state, Self::Replaceable { .. }) && state != Self::replaceable(data)? {
            return Ok(Self::Ready);
        }
        Ok(state)
    }

    pub(super) fn write(self, data: &Path) -> io::Result<()> {
        StateRecord::update(data, |record| record.state = self)
    }

    pub(super) fn replaceable(data: &Path) -> io::Result<Self> {
        let digest = digest(&SHA256, &fs::read(data.join(CONTROL_FILE))?);
        let control_file_digest = format!("{:02x}", digest.as_ref().iter().format(""));
        Ok(Self::Replaceable { control_file_digest })
    }

    /// Why no server may be started on the directory, if there is a reason.
    pub(super) fn unusable(&self, data: &Path) -> Option<Unusable> {
        let what = match self {
            Self::AwaitsRewind => return Some(Unusable::AwaitsRewind),
            Self::Converting { .. } => return Some(Unusable::InUpgrade),
            Self::BeingRewound => "was damaged by an interrupted rewind",
            Self::Recovering { .. } => "holds an unfinished restore",
            Self::Unknown => "is in an unknown state",
            Self::Empty
            | Self::Ready
            | Self::Replaceable { .. }
            | Self::NeedsWal
            | Self::AwaitsAdoption { .. }
            | Self::Restored { .. } => return None,
        };
        let record = record_file(data);
        let what = Diagnostic::from(what);
        let why = diagnostic!("{} {}, according to {}", data.display(), what, record.display());
        Some(Unusable::Damaged(why))
    }

    /// Whether local WAL is sufficient to reach a consistent state, and no commit is missing.
    pub(super) fn is_complete(&self) -> bool {
        *self != Self::NeedsWal && !self.may_lack_commits()
    }

    pub(super) fn may_lack_commits(&self) -> bool {
        matches!(
            self,
            Self::Recovering { .. } | Self::AwaitsAdoption { .. } | Self::Restored { .. }
        )
    }

    /// Records that the server is consistent and has flushed WAL up to `flush_lsn`, and returns the
    /// new state. `end_at_primary` is the end of WAL on the upstream primary.
    pub(super) fn note_consistent(
        data: &Path,
        flush_lsn: Option<Lsn>,
        end_at_primary: Option<Lsn>,
    ) -> io::Result<Self> {
        let state = Self::read(data)?;
        let next = if let Self::Restored { catch_up_to } = state {
            let catch_up_to = catch_up_to.or(end_at_primary);
            let has_caught_up = catch_up_to.is_some() && flush_lsn >= catch_up_to;
            if has_caught_up { Self::Ready } else { Self::Restored { catch_up_to } }
        } else if state == Self::NeedsWal {
            Self::Ready
        } else {
            return Ok(state);
        };
        if next != state {
            // A rewind may have begun since the server was observed.
            StateRecord::update(data, |record| {
                if record.state == state {
                    record.state = next.clone();
                }
            })?;
        }
        Ok(next)
    }
}

impl StagedWork {
    /// The work in the staging directory. The record is void if the operator has moved that
    /// directory elsewhere, because its WAL and tablespaces may then be in use.
    pub(super) fn read(data: &Path) -> io::Result<Option<Self>> {
        let Some(directory) = metadata(&staging_directory(data))? else { return Ok(None) };
        let work = StateRecord::read(data)?.resolved(data)?.staged;
        Ok(work.filter(|work| work.created == directory.created().ok()))
    }

    pub(super) fn write(work: Option<Self>, data: &Path) -> io::Result<()> {
        StateRecord::update(data, |record| record.staged = work)
    }
}

/// Where `initdb`, a base backup or a restore builds the next data directory.
pub(super) fn staging_directory(data: &Path) -> PathBuf {
    sibling(data, "staged")
}

pub(super) fn record_file(data: &Path) -> PathBuf {
    sibling(data, "state")
}

/// Makes the complete directory `new` the data directory, in the given state. The old directory is
/// renamed to `keep_old_as`, which may be the same path as `new`. Without that path, the data
/// directory must be empty or missing.
///
/// After an error or a crash, either the old directory is in place in its old state, or the new one
/// is in place in its new state.
pub(super) async fn install(
    data: &Path,
    new: &Path,
    state: DirectoryState,
    keep_old_as: Option<&Path>,
) -> io::Result<()> {
    sync_volumes(new).await?;
    let inode = fs::metadata(new)?.ino();
    let keep_old_as = keep_old_as.map(Path::to_owned);
    let intent = IntendedSwap { inode, new: new.to_owned(), keep_old_as, state };
    // This must not run on another thread, which could swap after the operation has been canceled.
    run_blocking(|| {
        let _updating = UPDATING.lock();
        let record = StateRecord::settle(data)?;
        StateRecord { swap: Some(intent.clone()), ..record }.write(data)?;
        let swapped = intent.perform(data);
        swapped.and(StateRecord::settle(data).map(drop))
    })
}

/// Syncs the file systems that hold a data directory, its WAL and its tablespaces.
pub(super) async fn sync_volumes(directory: &Path) -> io::Result<()> {
    let own = [directory.to_owned(), directory.join("pg_wal")];
    for volume in own.into_iter().chain(entries(&directory.join("pg_tblspc"))?) {
        sync_file_system(volume).await?;
    }
    Ok(())
}

/// Finishes an interrupted [`install`]: commits it if the swap has happened, or else undoes it.
pub(super) fn settle(data: &Path) -> io::Result<()> {
    StateRecord::update(data, |_| {})
}

impl IntendedSwap {
    /// The data directory is never missing in between, if the file system allows that. In plugin
    /// mode, the service cannot start without one.
    fn perform(&self, data: &Path) -> io::Result<()> {
        let Some(old) = &self.keep_old_as else { return files::rename(&self.new, data) };
        if *old == self.new {
            return files::exchange(old, data);
        }
        // Rename first, so that the old directory never has a name that marks it as disposable.
        files::rename(&self.new, old)?;
        match files::exchange(old, data) {
            Err(error) if files::is_unsupported(&error) => {
                files::rename(old, &self.new)?;
                files::rename(data, old)?;
                files::rename(&self.new, data)
            }
            exchanged => exchanged,
        }
    }

    fn has_new_directory_at(&self, path: &Path) -> io::Result<bool> {
        Ok(metadata(path)?.is_some_and(|directory| directory.ino() == self.inode))
    }

    fn undo(&self) -> io::Result<()> {
        match &self.keep_old_as {
            Some(old) if *old != self.new && self.has_new_directory_at(old)? => {
                files::rename(old, &self.new)
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl StateRecord {
    fn read(data: &Path) -> io::Result<Self> {
        let file = record_file(data);
        let unknown = || Self { state: DirectoryState::Unknown, ..Self::default() };
        match fs::read(&file) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).unwrap_or_else(|_| unknown())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(io::Error::other(format!("{}: {error}", file.display()))),
        }
    }

    fn write(&self, data: &Path) -> io::Result<()> {
        if *self == Self::default() {
            return remove_file(&record_file(data));
        }
        replace_file(&record_file(data), &serde_json::to_vec(self)?)
    }

    /// The record as it will be once any intended swap has been committed or undone.
    fn resolved(self, data: &Path) -> io::Result<Self> {
        match self.swap {
            Some(swap) if swap.has_new_directory_at(data)? => {
                Ok(Self { state: swap.state, ..Self::default() })
            }
            Some(_) | None => Ok(Self { swap: None, ..self }),
        }
    }

    fn settle(data: &Path) -> io::Result<Self> {
        let record = Self::read(data)?;
        let Some(swap) = &record.swap else { return Ok(record) };
        swap.undo()?;
        // The process that swapped may have died before its sync.
        sync_directory(parent_of(data))?;
        let record = record.resolved(data)?;
        record.write(data)?;
        Ok(record)
    }

    fn update(data: &Path, change: impl FnOnce(&mut Self)) -> io::Result<()> {
        run_blocking(|| {
            let _updating = UPDATING.lock();
            let before = Self::settle(data)?;
            let mut record = before.clone();
            change(&mut record);
            if record == before { Ok(()) } else { record.write(data) }
        })
    }
}

/// The metadata of a file, or `None` if it does not exist.
fn metadata(path: &Path) -> io::Result<Option<fs::Metadata>> {
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::DirectoryState::{BeingRewound, Empty, NeedsWal, Ready, Restored, Unknown};
    use super::*;

    fn database(path: PathBuf) -> PathBuf {
        fs::create_dir_all(path.join("global")).unwrap();
        fs::write(path.join("PG_VERSION"), "18").unwrap();
        fs::write(path.join(CONTROL_FILE), "control").unwrap();
        path
    }

    #[test]
    fn a_restored_standby_needs_what_the_primary_had_when_they_connected() {
        let root = tempfile::tempdir().unwrap();
        let data = database(root.path().join("data"));
        let note = |flush, primary: Option<u64>| {
            DirectoryState::note_consistent(&data, Some(Lsn(flush)), primary.map(Lsn)).unwrap()
        };
        Restored { catch_up_to: None }.write(&data).unwrap();
        assert_eq!(note(50, None), Restored { catch_up_to: None });
        assert_eq!(note(60, Some(100)), Restored { catch_up_to: Some(Lsn(100)) });
        assert_eq!(note(99, Some(200)), Restored { catch_up_to: Some(Lsn(100)) });
        assert_eq!(note(100, Some(300)), Ready);
        NeedsWal.write(&data).unwrap();
        assert_eq!(note(0, None), Ready);
        assert!(!record_file(&data).exists());
    }

    #[test]
    fn the_state_follows_the_directory_that_is_in_place() {
        let root = tempfile::tempdir().unwrap();
        let data = database(root.path().join("data"));
        let new = database(staging_directory(&data));
        let old = root.path().join("old");
        let inode = fs::metadata(&new).unwrap().ino();
        let keep_old_as = Some(old.clone());
        let intent = IntendedSwap { inode, new: new.clone(), keep_old_as, state: NeedsWal };
        let record = StateRecord { state: BeingRewound, staged: None, swap: Some(intent.clone()) };

        record.write(&data).unwrap();
        fs::rename(&new, &old).unwrap();
        assert_eq!(DirectoryState::read(&data).unwrap(), BeingRewound);
        settle(&data).unwrap();
        assert!(new.exists() && !old.exists());

        record.write(&data).unwrap();
        intent.perform(&data).unwrap();
        assert_eq!(DirectoryState::read(&data).unwrap(), NeedsWal);
        settle(&data).unwrap();
        assert_eq!(DirectoryState::read(&data).unwrap(), NeedsWal);
        assert!(old.exists() && !new.exists());
    }

    #[test]
    fn the_record_does_not_outweigh_what_the_directory_shows() {
        let root = tempfile::tempdir().unwrap();
        let data = database(root.path().join("data"));
        DirectoryState::replaceable(&data).unwrap().write(&data).unwrap();
        assert_ne!(DirectoryState::read(&data).unwrap(), Ready);
        fs::write(data.join(CONTROL_FILE), "a server has run").unwrap();
        assert_eq!(DirectoryState::read(&data).unwrap(), Ready);

        fs::write(record_file(&data), "{").unwrap();
        assert_eq!(DirectoryState::read(&data).unwrap(), Unknown);
        fs::remove_dir_all(&data).unwrap();
        assert_eq!(DirectoryState::read(&data).unwrap(), Empty);
    }
}
