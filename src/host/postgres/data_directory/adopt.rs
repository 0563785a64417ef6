//! `pg_replica adopt`: prepares an existing primary or standby so that a new cluster can manage it.
//! The command is idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, anyhow, bail};
use pg_replica_protocol::ids::{SystemId, Timeline};
use pg_replica_protocol::postgres::PostgresError;
use rustix::process::geteuid;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::NODE_ROLE;
use crate::postgres::configuration::parameters;
use crate::postgres::configuration::settings::{self, DEFAULTS, ServerSettings, WAL_KEEP_MB_MAX};
use crate::postgres::configuration::user_files::{self, BrokenFile, UserFile};
use crate::postgres::directory_state::{DirectoryState, record_file, sync_volumes};
use crate::postgres::files::{make_directory, remove_file, replace_file};
use crate::postgres::process::postmaster::is_running;
use crate::postgres::programs::run;
use crate::postgres::replication::user_slots;
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_epochs::{self, TimelineEpochs};
use crate::postgres::wal::timeline_history::{TimelineHistory, newest_with_wal};
use crate::postgres::wal::waldump::WalReader;

use super::check_startable;
use super::roles::adopt_roles;

/// Where Debian keeps `postgresql.conf`, in a directory per version and cluster.
const DEBIAN_DIRECTORY: &str = "/etc/postgresql";
/// Parameters that hold host-specific paths. The configuration is copied to other members along
/// with the data directory, so we comment these parameters out. The server does not need them.
const PATH_PARAMETERS: [&str; 4] =
    ["data_directory", "hba_file", "ident_file", "external_pid_file"];

/// A data directory that [`adopt`] has prepared for a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adopted {
    /// The system identifier from `pg_control`.
    pub system_id: SystemId,
    /// The newest timeline in the control file or in `pg_wal`.
    pub timeline: Timeline,
    /// Whether the data directory belonged to a standby.
    pub is_standby: bool,
    /// Whether this standby may be missing commits, in which case it cannot become the first
    /// primary.
    pub is_missing_commits: bool,
    /// Existing parameter values that are kept because they are higher than the node's defaults.
    pub kept: BTreeMap<String, String>,
    /// The parameters in the user's files that now have another value, with the old and new values.
    pub overridden: BTreeMap<String, [String; 2]>,
}

/// Prepares the instance's data directory for adoption. The server must be stopped.
///
/// `config_dir` is the location of `postgresql.conf`. By default, we look in the data directory and
/// then in Debian's configuration directory. `accept_data_loss` allows a standby to become the
/// first primary even if it may be missing commits.
pub async fn adopt(
    instance: &PostgresInstance,
    config_dir: Option<&Path>,
    accept_data_loss: bool,
) -> anyhow::Result<Adopted> {
    let (control, is_standby) = check(instance).await?;
    let data = instance.data.display();
    let cannot_prepare = || format!("could not prepare {data}");
    let timeline = control.timeline.max(newest_with_wal(&instance.data));
    let is_missing_commits =
        is_standby && !accept_data_loss && !has_all_commits(instance, &control, timeline).await?;
    let signal = instance.data.join("standby.signal");
    instance.prepare().with_context(cannot_prepare)?;
    copy_configuration(instance, config_dir)?;
    let before = original_values(instance).await.with_context(cannot_prepare)?;
    let kept = configure(instance, &control).await.with_context(cannot_prepare)?;
    let overridden = overridden(instance, before).await.with_context(cannot_prepare)?;
    if !is_standby {
        // The roles are created in single-user mode, which does not support standby mode.
        remove_file(&signal).with_context(cannot_prepare)?;
        adopt_roles(instance).await?;
    }
    // These changes come last, so that the user can still start the server as before if one of the
    // steps above fails.
    user_files::include_for_start_by_hand(instance);
    replace_file(&signal, b"").with_context(cannot_prepare)?;
    super::volumes::forget(&instance.data).with_context(cannot_prepare)?;
    sync_volumes(&instance.data).await.with_context(cannot_prepare)?;
    // A standby must never look adopted without also being known to lack commits.
    if is_missing_commits {
        let state = DirectoryState::Restored { catch_up_to: None };
        state.write(&instance.data).with_context(cannot_prepare)?;
    }
    let mut epochs = TimelineEpochs::read(&instance.data).with_context(cannot_prepare)?;
    epochs.is_adopted = true;
    epochs.write(&instance.data).with_context(cannot_prepare)?;
    if !is_missing_commits {
        DirectoryState::Ready.write(&instance.data).with_context(cannot_prepare)?;
    }
    let system_id = control.system_id;
    Ok(Adopted { system_id, timeline, is_standby, is_missing_commits, kept, overridden })
}

/// A parameter's value in its base unit, with `file` as the server's configuration file.
async fn value_with(
    instance: &PostgresInstance,
    file: &str,
    name: &str,
) -> Result<String, PostgresError> {
    let mut command = instance.command("postgres");
    command.args(["-C", name, "-D"]).arg(&instance.data);
    command.arg(format!("--config-file={}", instance.data.join(file).display()));
    Ok(run(command).await?.stdout.trim().to_owned())
}

/// The current values of the parameters that are set both by the user's files and by the node.
async fn original_values(instance: &PostgresInstance) -> io::Result<BTreeMap<String, String>> {
    let own = settings::text(instance, &ServerSettings::default(), parameters::load(instance)?)?;
    let files = [UserFile::Parameters, UserFile::AlterSystem].map(|file| file.present(instance));
    let mut values = BTreeMap::new();
    for name in names_in(&files.join("\n")).intersection(&names_in(&own)) {
        // This fails only if a file is broken, which `configure` explains.
        if let Ok(value) = value_with(instance, UserFile::Parameters.name(), name).await {
            values.insert(name.clone(), value);
        }
    }
    Ok(values)
}

fn names_in(configuration: &str) -> BTreeSet<String> {
    let ends_name = |letter: char| !letter.is_alphanumeric() && !"_.".contains(letter);
    let name = |line: &str| Some(line.trim().split(ends_name).next()?.to_ascii_lowercase());
    configuration.lines().filter_map(name).filter(|name| !name.is_empty()).collect()
}

/// Finds the parameters for which the node's file has another value than `before`.
async fn overridden(
    instance: &PostgresInstance,
    before: BTreeMap<String, String>,
) -> Result<BTreeMap<String, [String; 2]>, PostgresError> {
    let mut changes = BTreeMap::new();
    for (name, old) in before {
        let new = value_with(instance, settings::FILE, &name).await?;
        if new != old {
            changes.insert(name, [old, new]);
        }
    }
    Ok(changes)
}

/// Writes the node's configuration files. Returns the existing parameter values that override the
/// node's defaults.
async fn configure(
    instance: &PostgresInstance,
    control: &ControlFile,
) -> io::Result<BTreeMap<String, String>> {
    if let Some(BrokenFile { place, why, .. }) = user_files::check(instance).await?.first() {
        return Err(io::Error::other(format!("{place}: {why}; correct the file and try again")));
    }
    let mut kept = values_above_defaults(instance, control).await.map_err(io::Error::other)?;
    replace_file(&parameters::adopted_file(instance), &serde_json::to_vec_pretty(&kept)?)?;
    if let Some(slot) = user_slots::unusable(instance)?.first() {
        return Err(io::Error::other(format!(
            "the logical replication slot in {} requires wal_level = logical; add this setting to \
             [postgres.parameters] on all members",
            slot.display()
        )));
    }
    user_files::write_config_file(instance, &[])?;
    settings::write(instance, &ServerSettings::default())?;
    kept.retain(|name, _| !instance.parameters.contains_key(name));
    Ok(kept)
}

/// Finds the existing settings that exceed our defaults, because adoption must never lower a limit.
/// We also check the control file, because it records values that were passed on the server's
/// command line.
async fn values_above_defaults(
    instance: &PostgresInstance,
    control: &ControlFile,
) -> Result<BTreeMap<String, String>, PostgresError> {
    let mut higher = BTreeMap::new();
    if control.is_logical {
        higher.insert("wal_level".to_owned(), "logical".to_owned());
    }
    let counts = DEFAULTS.iter().filter_map(|(name, value)| Some((*name, value.parse().ok()?)));
    for (name, default) in counts.chain([("wal_keep_size", WAL_KEEP_MB_MAX)]) {
        let configured =
            value_with(instance, UserFile::Parameters.name(), name).await?.parse().ok();
        let recorded = control.standby_minimums.iter().find(|it| it.0 == name).map(|it| it.1);
        let value = configured.max(recorded).filter(|value| *value > default);
        higher.extend(value.map(|value| (name.to_owned(), value.to_string())));
    }
    Ok(higher)
}

/// Checks whether the standby's WAL ends with a shutdown checkpoint. A primary sends this final
/// record to all connected standbys during a clean shutdown, so no commit can follow it.
async fn has_all_commits(
    instance: &PostgresInstance,
    control: &ControlFile,
    timeline: Timeline,
) -> anyhow::Result<bool> {
    let history = TimelineHistory::read(&instance.data, timeline)?;
    let wal = WalReader::new(instance, control.segment_bytes);
    let start_lsn = history.start_lsn().unwrap_or_default();
    Ok(wal.ends_with_shutdown(timeline, control.checkpoint, start_lsn).await?)
}

/// Whether the node's database role exists on a stopped standby. There is no server to query, but
/// role names are stored verbatim in a shared catalog, so searching the files in `global` is
/// enough.
fn has_role(data: &Path) -> io::Result<bool> {
    let name = format!("{NODE_ROLE}\0");
    for entry in fs::read_dir(data.join("global"))? {
        let entry = entry?;
        let bytes = if entry.file_type()?.is_file() { fs::read(entry.path())? } else { continue };
        if bytes.windows(name.len()).any(|window| window == name.as_bytes()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Checks that the data directory can be adopted safely. Returns its control file, and whether it
/// belongs to a standby.
pub(super) async fn check(instance: &PostgresInstance) -> anyhow::Result<(ControlFile, bool)> {
    let data = instance.data.display();
    if DirectoryState::read(&instance.data)?.unusable(&instance.data).is_some() {
        bail!(
            "{data} cannot be adopted, because a rewind, restore or upgrade has not finished \
             there; if you have replaced the directory since, delete {}",
            record_file(&instance.data).display()
        );
    }
    check_startable(instance)?;
    check_stopped(instance)?;
    let epochs = TimelineEpochs::read(&instance.data)?;
    if epochs.has_any() {
        bail!(
            "{data} already belongs to a pg_replica cluster (it contains {}); to create a new \
             cluster from a backup of that cluster, run `pg_replica restore`",
            timeline_epochs::FILE
        );
    }
    let control = ControlFile::read(instance).await?;
    // An interrupted adoption may have left a standby.signal on a primary.
    let was_prepared = instance.data.join(settings::FILE).exists();
    let has_signal = instance.data.join("standby.signal").exists();
    let is_standby = control.in_recovery || (has_signal && !was_prepared);
    if is_standby && !has_role(&instance.data).with_context(|| format!("could not read {data}"))? {
        bail!(
            "{data} belongs to a standby, so the roles that pg_replica needs cannot be created \
             here; start the servers again, run the output of `pg_replica adopt --print-sql` on \
             the primary, and then retry the adoption"
        );
    }
    // An interrupted adoption may have left the database in a crashed state. That is acceptable,
    // because crash recovery runs when we start the single-user server to create the roles.
    if !control.clean && !was_prepared && !is_standby {
        bail!(
            "PostgreSQL was not shut down cleanly in {data}; start it the way you normally do, \
             then stop it with `pg_ctl stop -m fast`"
        );
    }
    Ok((control, is_standby))
}

/// Fails if PostgreSQL is running in the data directory, or if another user owns the directory.
pub(super) fn check_stopped(instance: &PostgresInstance) -> anyhow::Result<()> {
    if is_running(&instance.data) {
        bail!(
            "PostgreSQL is running in {}; stop it and make sure that it is not restarted, for \
             example with `systemctl disable --now postgresql`",
            instance.data.display()
        );
    }
    let owner = fs::metadata(&instance.data)?.uid();
    let runs_as = geteuid().as_raw();
    if owner == runs_as {
        return Ok(());
    }
    Err(anyhow!(
        "{} is owned by user {owner}, but PostgreSQL would run as user {runs_as}; set \
         postgres.user to the owner, or run this command as the owner",
        instance.data.display()
    ))
}

/// Copies the configuration files into the data directory, so that base backups include them.
fn copy_configuration(
    instance: &PostgresInstance,
    config_dir: Option<&Path>,
) -> anyhow::Result<()> {
    if instance.data.join("postgresql.conf").exists() {
        return Ok(());
    }
    let directory = match config_dir {
        Some(directory) => directory.to_owned(),
        None => debian_config_dir(instance).with_context(|| {
            format!(
                "could not find postgresql.conf for {} in the data directory or under \
                 {DEBIAN_DIRECTORY}; specify its location with --config-dir",
                instance.data.display()
            )
        })?,
    };
    let cannot_copy = |file: &Path| format!("could not copy {}", file.display());
    for name in ["pg_hba.conf", "pg_ident.conf"] {
        let file = directory.join(name);
        let bytes = fs::read(&file).with_context(|| cannot_copy(&file))?;
        replace_file(&instance.data.join(name), &bytes).with_context(|| cannot_copy(&file))?;
    }
    copy_conf_d(instance, &directory).with_context(|| cannot_copy(&directory.join("conf.d")))?;
    // postgresql.conf is copied last, so its presence means that the other files are in place.
    let file = directory.join("postgresql.conf");
    let text = fs::read_to_string(&file).with_context(|| cannot_copy(&file))?;
    let text = without_path_parameters(&text);
    let copy = instance.data.join("postgresql.conf");
    replace_file(&copy, text.as_bytes()).with_context(|| cannot_copy(&file))
}

fn copy_conf_d(instance: &PostgresInstance, config_dir: &Path) -> io::Result<()> {
    let directory = config_dir.join("conf.d");
    if !directory.is_dir() {
        return Ok(());
    }
    let copy = instance.data.join("conf.d");
    make_directory(&copy)?;
    for entry in fs::read_dir(&directory)? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "conf") {
            replace_file(&copy.join(entry.file_name()), &fs::read(entry.path())?)?;
        }
    }
    Ok(())
}

/// Finds the directory under `/etc/postgresql` whose `data_directory` refers to this instance.
fn debian_config_dir(instance: &PostgresInstance) -> Option<PathBuf> {
    let version = Path::new(DEBIAN_DIRECTORY).join(instance.installation.major().to_string());
    let mut directories = fs::read_dir(version).ok()?.flatten().map(|entry| entry.path());
    let is_ours = |text: &str| {
        text.lines().any(|line| {
            let Some((key, value)) = line.split_once('=') else { return false };
            let value = value.split('#').next().unwrap_or_default().trim().trim_matches('\'');
            key.trim() == "data_directory" && Path::new(value) == instance.data
        })
    };
    directories.find(|directory| {
        fs::read_to_string(directory.join("postgresql.conf")).is_ok_and(|text| is_ours(&text))
    })
}

/// Comments out the [`PATH_PARAMETERS`].
fn without_path_parameters(text: &str) -> String {
    let has_path = |line: &str| {
        let key = line.split(['=', ' ']).next().unwrap_or_default().trim();
        PATH_PARAMETERS.contains(&key)
    };
    let mut changed = String::new();
    for line in text.lines() {
        if has_path(line.trim_start()) {
            changed.push('#');
        }
        changed.push_str(line);
        changed.push('\n');
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_with_paths_of_one_host_are_commented_out() {
        let text = "data_directory = '/var/lib/postgresql/15/main'\nwork_mem=4MB\n hba_file='x'\n";
        let expected =
            "#data_directory = '/var/lib/postgresql/15/main'\nwork_mem=4MB\n# hba_file='x'\n";
        assert_eq!(without_path_parameters(text), expected);
    }
}
