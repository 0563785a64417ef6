//! The local steps of a major upgrade. The protocol is in `control::upgrade`.
//!
//! The new data directory is built in `DATA.upgrade`, called the *second* directory. Once it is
//! complete, the two directories are swapped atomically. Comparing their `PG_VERSION` files shows
//! how far the upgrade has progressed. Whichever directory is no longer needed is renamed to
//! `DATA.discarded` and deleted in the background.

mod bundle;
mod check;
mod databases;
mod pg_upgrade;
mod relation_files;
mod untrusted_functions;

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use pg_replica_protocol::control::UpgradePlan;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};
use pg_replica_protocol::ids::{ClusterId, CommandId, Epoch, SystemId};
use pg_replica_protocol::postgres::{
    Observation, PostgresError, SecondDirectory, ServerRole, UpgradeWork, Upstream,
};
use tokio_util::task::AbortOnDropHandle;

use crate::guard::kill_upgrade_tools;

use super::configuration::installation::major_version_of;
use super::configuration::instance::PostgresInstance;
use super::configuration::user_files::UserFile;
use super::data_directory::wal_directory::remove_with_wal;
use super::data_directory::{check_version, tablespaces, volumes};
use super::directory_state::{CONTROL_FILE, DirectoryState, install};
use super::files::{
    Batch, blocking, entries, in_batch, make_directory, remove_directory, remove_file, rename,
    replace_file, sibling, transient,
};
use super::managed_server::ManagedServer;
use super::process::kill::{KillReason, kill_server_blocking};
use super::programs::run;
use super::wal::archive::unarchived_file;
use super::wal::control_file::ControlFile;
use super::wal::timeline_epochs::TimelineEpochs;

use bundle::Packed;
use relation_files::RelationFiles;

/// Files with these name prefixes hold transient server state, so they are not carried over to the
/// new directory.
const TRANSIENT_PREFIXES: [&str; 7] = [
    "postmaster.",
    "standby.signal",
    "backup_label",
    "backup_manifest",
    "tablespace_map",
    "pgsql_tmp",
    "pg_replica.age",
];

#[derive(Default)]
struct UpgradeMemory {
    /// The most recent pre-upgrade check. The check creates an empty data directory, and this value
    /// is kept until that directory is used or deleted.
    check: Mutex<Option<RunningCheck>>,
    /// Serializes work on the second directory. The lock is needed because canceling an operation
    /// does not stop its thread.
    working: Mutex<()>,
    /// Held by the thread that is deleting the discarded directory.
    sweeping: Mutex<()>,
}

struct RunningCheck {
    request: CommandId,
    task: AbortOnDropHandle<()>,
    result: Option<Result<(), Diagnostic>>,
}

fn second(instance: &PostgresInstance) -> PathBuf {
    sibling(&instance.data, "upgrade")
}

/// Returns an instance for the second directory, using the PostgreSQL `major` binaries.
fn second_of_version(old: &PostgresInstance, major: u32) -> io::Result<PostgresInstance> {
    let installation = old.installation.of_version(major).map_err(io::Error::other)?;
    Ok(PostgresInstance { data: second(old), installation, ..old.clone() })
}

/// Performs this host's steps of a major upgrade. Clones share their state.
#[derive(Clone)]
pub(super) struct Upgrader {
    server: Arc<ManagedServer>,
    memory: Arc<UpgradeMemory>,
}

impl Upgrader {
    pub(super) fn new(server: Arc<ManagedServer>) -> Self {
        Self { server, memory: Arc::default() }
    }

    fn instance(&self) -> &PostgresInstance {
        self.server.instance()
    }

    /// Deletes the files that earlier upgrades left behind. This function performs blocking I/O.
    pub(super) fn sweep(&self) -> io::Result<()> {
        self.memory.sweep(self.instance())
    }

    pub(super) fn second_directory(&self) -> io::Result<Option<SecondDirectory>> {
        if let Some(check) = &*self.memory.check.lock() {
            return Ok(Some(SecondDirectory::Empty(check.request, check.result.clone())));
        }
        let second = second(self.instance());
        let data = &self.instance().data;
        if !second.try_exists()? {
            return Ok(None);
        }
        let versions = major_version_of(&second).ok().zip(major_version_of(data).ok());
        let is_old = versions.is_some_and(|(second, used)| second < used);
        Ok(Some(if is_old { SecondDirectory::Old } else { SecondDirectory::Unfinished }))
    }

    /// Only the check needs an observation, so `observe` is not awaited otherwise.
    pub(super) async fn run(
        &self,
        work: &UpgradeWork,
        epoch: Epoch,
        observe: impl Future<Output = Result<Observation, PostgresError>>,
    ) -> Result<(), PostgresError> {
        self.end_check().await?;
        match work.clone() {
            UpgradeWork::Check { id, plan, copies } => {
                let own = self.clone();
                let seen = observe.await?;
                let mut check = self.memory.check.lock();
                let task = AbortOnDropHandle::new(tokio::spawn(async move {
                    let result = own.check_upgrade(&seen, &plan, copies).await;
                    if let Some(check) = &mut *own.memory.check.lock() {
                        check.result = Some(result.map_err(|why| why.to_diagnostic()));
                    }
                }));
                *check = Some(RunningCheck { request: id, task, result: None });
                Ok(())
            }
            UpgradeWork::Convert { cluster, plan, needs_standbys } => {
                self.convert(cluster, epoch, &plan, needs_standbys).await
            }
            UpgradeWork::Relink(source, system_id) => self.relink(&source, system_id).await,
            UpgradeWork::KeepOld => self.keep_old().await,
            UpgradeWork::KeepNew => self.discard_second().await,
        }
    }

    async fn end_check(&self) -> Result<(), PostgresError> {
        let check = self.memory.check.lock().take();
        if let Some(RunningCheck { task, .. }) = check {
            task.abort();
            drop(task.await);
        }
        self.end_login_of_check()
    }

    async fn convert(
        &self,
        cluster: ClusterId,
        epoch: Epoch,
        plan: &UpgradePlan,
        needs_standbys: bool,
    ) -> Result<(), PostgresError> {
        let old = self.instance();
        let new =
            self.on_files(|old| second_of_version(old, major_version_of(&second(old))?)).await?;
        let why = "the shutdown did not finish in time; if archiving is slow, raise --max-pause";
        require(!old.data.join("postmaster.pid").exists(), why)?;
        self.require_archived(ServerRole::Primary).await?;
        let files_before = self.on_files(RelationFiles::record).await?;
        let before = ControlFile::read(old).await?;
        let converting = DirectoryState::Converting { system_id: before.system_id };
        converting.write(&old.data).map_err(transient)?;
        if !plan.trust_functions {
            untrusted_functions::check_after_shutdown(old).await?;
        }
        pg_upgrade::convert(old, &new).await?;
        if let Some(slot) = self.on_files(lost_slot).await? {
            require(plan.lose_slots, would_be_lost("slot", &slot))?;
        }
        let after = ControlFile::read(&new).await?.system_id;
        let pack = move |old: &PostgresInstance| {
            TimelineEpochs::of_new_cluster(cluster, epoch).write(&second(old))?;
            bundle::pack(&old.data, &second(old), &before, &files_before, after)
        };
        if let Packed::RelationChanged(relation) = self.on_files(pack).await? {
            let why = diagnostic!(
                "relation {} was modified while pg_upgrade was running, so no standby can reuse \
                 its files; disable the extension that writes to this relation",
                relation.display()
            );
            // If commits require confirmation from a standby, fail now. Otherwise, clients would
            // have to wait for a full base backup.
            require(!needs_standbys, why.clone())?;
            tracing::warn!("{why}");
        }
        self.activate_new_directory().await
    }

    /// Checks that all WAL has been archived, because it will be deleted along with the old
    /// directory. A clean shutdown does not prove that the WAL has been archived, because the
    /// archiver exits after three failed attempts.
    async fn require_archived(&self, role: ServerRole) -> Result<(), PostgresError> {
        let Some(file) = self.on_files(|old| unarchived_file(&old.data)).await? else {
            return Ok(());
        };
        let mode = run(self.instance().server_command(&["-C", "archive_mode"])).await?.stdout;
        let archives = match mode.trim() {
            "off" => false,
            "on" => role == ServerRole::Primary,
            _ => true,
        };
        let why = diagnostic!(
            "WAL file {} has not been archived, and the upgrade would delete it; see the \
             PostgreSQL log to find out why archiving is failing",
            Diagnostic::public(file)
        );
        require(!archives, why)
    }

    async fn relink(&self, source: &Upstream, system_id: SystemId) -> Result<(), PostgresError> {
        self.require_archived(ServerRole::Standby).await?;
        self.make_empty_second().await?;
        bundle::fetch(self.instance(), source, system_id, &second(self.instance())).await?;
        let unpacked = self.on_files(|old| Ok(bundle::unpack(old, &second(old)))).await?;
        unpacked.map_err(super::files::unreadable)?;
        self.activate_new_directory().await
    }

    async fn activate_new_directory(&self) -> Result<(), PostgresError> {
        let finish = |old: &PostgresInstance| {
            let new = second(old);
            // Check that the new binaries are installed before the swap, because the node needs
            // them to inspect the new data directory.
            second_of_version(old, major_version_of(&new)?)?;
            carry_over_files(&old.data, &new)?;
            replace_file(&new.join("standby.signal"), b"")
        };
        self.on_files(finish).await?;
        self.install_second(DirectoryState::Ready).await
    }

    async fn keep_old(&self) -> Result<(), PostgresError> {
        if self.second_directory().map_err(transient)? == Some(SecondDirectory::Old) {
            let prepare = |new: &PostgresInstance| {
                // The tablespaces' generation counters advanced while the new directory was in use,
                // so the old directory's counter no longer matches them.
                volumes::forget(&second(new))?;
                system_id_of_old(&second(new))
            };
            let system_id = self.on_files(prepare).await?;
            self.install_second(DirectoryState::Converting { system_id }).await?;
        }
        self.on_files(undo_pg_upgrade).await?;
        self.discard_second().await
    }

    /// Swaps the two directories.
    async fn install_second(&self, state: DirectoryState) -> Result<(), PostgresError> {
        let instance = self.instance();
        let second = second(instance);
        let installed = install(&instance.data, &second, state, Some(&second)).await;
        // After an error, either version may be in place.
        let selected = check_version(instance);
        installed.map_err(transient).and(selected)
    }

    async fn discard_second(&self) -> Result<(), PostgresError> {
        let own = self.clone();
        self.on_files(move |instance| own.memory.discard(instance)).await
    }

    async fn make_empty_second(&self) -> Result<(), PostgresError> {
        self.discard_second().await?;
        let own = self.clone();
        self.on_files(move |it| own.memory.sweep(it).and(make_directory(&second(it)))).await
    }

    async fn on_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&PostgresInstance) -> io::Result<T> + Send + 'static,
    ) -> Result<T, PostgresError> {
        let own = self.clone();
        let in_turn = move || {
            let _turn = own.memory.working.lock();
            work(own.instance())
        };
        blocking(in_turn).await.map_err(transient)
    }
}

impl UpgradeMemory {
    /// Makes the second directory permanently unusable. Its files are deleted later, so that a slow
    /// deletion cannot delay an election.
    fn discard(&self, instance: &PostgresInstance) -> io::Result<()> {
        let second = second(instance);
        let discarded = sibling(&instance.data, "discarded");
        kill_upgrade_tools(&pg_upgrade::directory(instance));
        if !second.try_exists()? {
            return Ok(());
        }
        kill_server_blocking(&second, KillReason::LeftoverUpgradeServer);
        self.sweep(instance)?;
        rename(&second, &discarded)?;
        remove_file(&discarded.join(CONTROL_FILE))
    }

    /// Deletes the discarded directory. Also deletes the upgrade bundle if it has expired.
    fn sweep(&self, instance: &PostgresInstance) -> io::Result<()> {
        let _turn = self.sweeping.lock();
        let discarded = sibling(&instance.data, "discarded");
        if let (Ok(lost), Ok(used)) =
            (major_version_of(&discarded), major_version_of(&instance.data))
            && lost != used
        {
            // Both versions have a directory in each tablespace.
            for tablespace in tablespaces::used_by(&instance.data)? {
                directory_of_version(&tablespace, lost)?
                    .map_or(Ok(()), |it| remove_directory(&it))?;
            }
        }
        remove_with_wal(instance, &discarded)?;
        bundle::expire(&instance.data)
    }
}

fn require(holds: bool, otherwise: impl Into<Diagnostic>) -> Result<(), PostgresError> {
    if holds { Ok(()) } else { Err(PostgresError::Permanent(otherwise.into())) }
}

fn would_be_lost(kind: &'static str, name: &str) -> Diagnostic {
    diagnostic!(
        "replication {} \"{}\" would be lost; add --lose-slots to upgrade anyway",
        Diagnostic::from(kind),
        name.escape_debug().to_string()
    )
}

/// Finds a user-created replication slot that is missing from the new directory. This can happen if
/// the slot was created after the pre-upgrade check.
fn lost_slot(old: &PostgresInstance) -> io::Result<Option<String>> {
    let slots = entries(&old.data.join("pg_replslot"))?;
    let is_kept = |name: &str| second(old).join("pg_replslot").join(name).exists();
    let mut names = slots.iter().map(|it| name_of(it));
    Ok(names.find(|name| !name.starts_with("pg_replica_") && !is_kept(name)).map(Into::into))
}

/// Kills `pg_upgrade` and any server that it started on the old directory. Then restores the old
/// `pg_control`.
fn undo_pg_upgrade(old: &PostgresInstance) -> io::Result<()> {
    let control = old.data.join(CONTROL_FILE);
    if !matches!(DirectoryState::read(&old.data)?, DirectoryState::Converting { .. }) {
        return Ok(());
    }
    kill_upgrade_tools(&pg_upgrade::directory(old));
    kill_server_blocking(&old.data, KillReason::LeftoverUpgradeServer);
    if !control.try_exists()? {
        let renamed = sibling(&control, "old");
        match relation_files::written_by_new_version(old, &renamed)? {
            None => rename(&renamed, &control)?,
            // Without `pg_control`, the directory is treated as damaged, and a standby is elected.
            Some(relation) => tracing::error!(
                "the new version has written to {}, so the old version can no longer use this \
                 data directory; this member will take a base backup",
                old.data.join(relation).display()
            ),
        }
    }
    DirectoryState::Ready.write(&old.data)
}

/// Reads the system identifier, with which `pg_control` begins. `pg_upgrade` renames that file.
fn system_id_of_old(old: &Path) -> io::Result<SystemId> {
    let control = old.join(CONTROL_FILE);
    let mut file = File::open(&control).or_else(|_| File::open(sibling(&control, "old")))?;
    let mut bytes = [0; 8];
    file.read_exact(&mut bytes)?;
    Ok(SystemId(u64::from_ne_bytes(bytes)))
}

/// Finds the tablespace's subdirectory for a major version, such as `PG_15_202209061`.
fn directory_of_version(tablespace: &Path, major: u32) -> io::Result<Option<PathBuf>> {
    let is_of_version = |it: &PathBuf| name_of(it).starts_with(&format!("PG_{major}_"));
    Ok(tablespaces::contents(tablespace)?.into_iter().find(is_of_version))
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Carries the configuration files and any other user files over to the new directory.
fn carry_over_files(old: &Path, new: &Path) -> io::Result<()> {
    // Remove the default configuration files that `initdb` created. A file that is absent from the
    // old directory must also be absent from the new one.
    UserFile::ALL.iter().try_for_each(|file| remove_file(&new.join(file.name())))?;
    let is_user_file = |path: &PathBuf| {
        let name = name_of(path);
        !bundle::CONTENT.contains(&name)
            && !TRANSIENT_PREFIXES.iter().any(|it| name.starts_with(it))
    };
    let mut user_files = entries(old)?.into_iter().filter(is_user_file);
    in_batch(|batch| user_files.try_for_each(|path| link_into(batch, new, &path)))
}

fn link_into(batch: &mut Batch, directory: &Path, from: &Path) -> io::Result<()> {
    let to = directory.join(from.file_name().unwrap_or_default());
    let mut link = || {
        if from.is_symlink() {
            batch.remove_file(&to)?;
            batch.symlink(&fs::read_link(from)?, &to)
        } else if from.is_dir() {
            batch.make_directory(&to)?;
            entries(from)?.iter().try_for_each(|inside| link_into(batch, &to, inside))
        } else {
            batch.remove_file(&to)?;
            // Fall back to copying, because hard-linking another user's file may not be permitted.
            batch
                .hard_link(from, &to)
                .or_else(|_| batch.write_file(&to, File::open(from)?).map(drop))
        }
    };
    match link() {
        Err(why) if why.kind() != io::ErrorKind::NotFound => {
            Err(io::Error::other(format!("could not copy {}: {why}", from.display())))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}
