//! Cluster-wide server parameters. They are stored in the node's home directory, and validated by
//! PostgreSQL before use.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fs, io};

use futures_util::future::join_all;
use itertools::Itertools;
use pg_replica_protocol::control::{is_own_archive_command, runs_programs};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::files::{replace_file, transient, volatile};
use crate::postgres::programs::{run, run_with};

use super::instance::PostgresInstance;
use super::settings::quoted;
use super::user_files;

/// The cluster parameters as applied to the local server.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterParameters {
    pub(crate) values: BTreeMap<String, String>,
    /// The parameters whose new values require a restart. This is `None` until the node first
    /// queries the server.
    pub(crate) pending_restart: Option<Vec<String>>,
    /// The new parameters that caused the last startup to fail, along with the error. Cleared once
    /// the failure has been reported.
    pub(crate) refused: Option<(BTreeMap<String, String>, Diagnostic)>,
}

/// The file that holds the parameters to use when the server next starts.
const WANTED: &str = "parameters.json";
/// The file that holds the last known good parameters.
const PROVEN: &str = "parameters.proven.json";

/// Loads the most recently saved parameters. If that file is missing or damaged, this falls back to
/// the last known good parameters.
pub(crate) fn load(instance: &PostgresInstance) -> io::Result<BTreeMap<String, String>> {
    let saved = read(instance, WANTED)?.map_or_else(|| load_proven(instance), Ok)?;
    Ok(allowed(instance, saved))
}

/// Enforces `restrict_commands`. When it is enabled, any parameter that runs a command keeps its
/// locally configured value.
pub(crate) fn allowed(
    instance: &PostgresInstance,
    mut parameters: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    if instance.restrict_commands {
        parameters
            .retain(|name, value| !runs_programs(name) || is_own_archive_command(name, value));
        parameters
            .extend(instance.parameters.clone().into_iter().filter(|it| runs_programs(&it.0)));
    }
    parameters
}

/// Loads the parameters that the server last ran with, falling back to the node's configuration.
pub(crate) fn load_proven(instance: &PostgresInstance) -> io::Result<BTreeMap<String, String>> {
    Ok(read(instance, PROVEN)?.unwrap_or_else(|| instance.parameters.clone()))
}

/// Loads the parameter values carried over by `pg_replica adopt`. Adoption keeps values that are
/// higher than the node's defaults.
pub(super) fn load_adopted(instance: &PostgresInstance) -> BTreeMap<String, String> {
    serde_json::from_slice(&fs::read(adopted_file(instance)).unwrap_or_default())
        .unwrap_or_default()
}

/// This file is in the data directory, so that base backups copy it to other members.
pub(crate) fn adopted_file(instance: &PostgresInstance) -> PathBuf {
    instance.data.join(user_files::DIRECTORY).join("adopted.json")
}

fn read(instance: &PostgresInstance, name: &str) -> io::Result<Option<BTreeMap<String, String>>> {
    match fs::read(instance.home.join(name)) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::other(format!("could not read {name}: {error}"))),
    }
}

pub(crate) fn save(
    instance: &PostgresInstance,
    parameters: &BTreeMap<String, String>,
) -> io::Result<()> {
    write(instance, WANTED, parameters)
}

/// Records that the server is running with these parameters, except for those in `pending_restart`.
pub(crate) fn save_proven(
    instance: &PostgresInstance,
    parameters: &BTreeMap<String, String>,
    pending_restart: &[String],
) -> io::Result<()> {
    let mut proven = load_proven(instance)?;
    proven.retain(|name, _| pending_restart.contains(name));
    proven.extend(parameters.clone().into_iter().filter(|it| !pending_restart.contains(&it.0)));
    write(instance, PROVEN, &proven)
}

fn write(
    instance: &PostgresInstance,
    name: &str,
    parameters: &BTreeMap<String, String>,
) -> io::Result<()> {
    if read(instance, name).is_ok_and(|present| present.as_ref() == Some(parameters)) {
        return Ok(());
    }
    let bytes = serde_json::to_vec_pretty(parameters).map_err(io::Error::other)?;
    replace_file(&instance.home.join(name), &bytes)
}

/// Validates parameter names and values with `postgres -C`, without starting a server. This cannot
/// detect conflicting values or a lack of memory, which only show up at startup.
pub(crate) async fn check(
    instance: &PostgresInstance,
    parameters: &BTreeMap<String, String>,
) -> Result<(), PostgresError> {
    if parameters.is_empty() {
        return Ok(());
    }
    // Pass the values in a file, because command lines are visible to every user on the host.
    let directory = tempfile::tempdir_in(instance.socket_directory()).map_err(transient)?;
    let lines = parameters.iter().map(|(name, value)| format!("{name} = {}\n", quoted(value)));
    let file = directory.path().join("postgresql.conf");
    volatile::replace_file(&file, lines.collect::<String>().as_bytes()).map_err(transient)?;
    // Avoid a log message about this file being missing.
    let alter_system = directory.path().join("postgresql.auto.conf");
    volatile::replace_file(&alter_system, b"").map_err(transient)?;
    let mut command = instance.command("postgres");
    command.arg("-D").arg(directory.path()).args(["-C", "cluster_name"]);
    let mut reasons = Vec::new();
    let note_reason = |line: &str| {
        let reason = ["LOG:  ", "DETAIL:  ", "HINT:  "].iter().find_map(|it| line.split_once(it));
        reasons.extend(reason.and_then(|(_, why)| Some(why.split(" in file ").next()?.to_owned())));
        false
    };
    match run_with(command, note_reason).await {
        Err(_) if !reasons.is_empty() => {
            Err(PostgresError::Permanent(Diagnostic::private(reasons.join("; "))))
        }
        // If PostgreSQL logged no reason for a failure, the parameters were not the cause.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns the subset of `wanted` that PostgreSQL accepts on this host, and the reasons for
/// rejecting the rest. One missing package must not prevent unrelated parameters, such as
/// `archive_mode`, from being applied. A missing library is therefore dropped from its list, and a
/// parameter with an invalid value keeps its previous value.
pub(crate) async fn acceptable(
    instance: &PostgresInstance,
    wanted: &BTreeMap<String, String>,
    previous: &BTreeMap<String, String>,
) -> Result<(BTreeMap<String, String>, Vec<Diagnostic>), PostgresError> {
    let mut values = wanted.clone();
    let mut rejections = Vec::new();
    let allowed = allowed(instance, wanted.clone());
    if check(instance, &allowed).await.is_err() {
        for (name, value) in &allowed {
            match check(instance, &BTreeMap::from([(name.clone(), value.clone())])).await {
                Ok(()) => continue,
                Err(why) if why.is_transient() => return Err(why),
                Err(why) => rejections.push(diagnostic!("{}: {}", Diagnostic::public(name), why)),
            }
            match previous.get(name).filter(|previous| *previous != value) {
                Some(previous) => values.insert(name.clone(), previous.clone()),
                None => values.remove(name),
            };
        }
    }
    for missing in missing_libraries(instance, &allowed).await {
        if let Some(list) = values.get_mut(&missing.parameter) {
            *list = list.split(',').filter(|it| library_name(it) != missing.library).join(",");
        }
        rejections.push(missing.to_diagnostic());
    }
    Ok((values, rejections))
}

/// Rejects preload libraries that are not installed on this host. PostgreSQL does not validate the
/// names, so a missing library would make the next startup, or every new session, fail.
pub(crate) async fn check_libraries(
    instance: &PostgresInstance,
    parameters: &BTreeMap<String, String>,
) -> Result<(), Diagnostic> {
    match missing_libraries(instance, parameters).await.first() {
        Some(missing) => Err(diagnostic!(
            "{}, so PostgreSQL would fail; install the library on every member first",
            missing
        )),
        None => Ok(()),
    }
}

struct MissingLibrary {
    parameter: String,
    library: String,
}

impl ToDiagnostic for MissingLibrary {
    fn to_diagnostic(&self) -> Diagnostic {
        let parameter = Diagnostic::public(&self.parameter);
        diagnostic!("{}: the library \"{}\" is not installed on this host", parameter, self.library)
    }
}

fn library_name(list_item: &str) -> &str {
    list_item.trim().trim_matches('"')
}

async fn missing_libraries(
    instance: &PostgresInstance,
    parameters: &BTreeMap<String, String>,
) -> Vec<MissingLibrary> {
    const SEARCH_PATH: &str = "dynamic_library_path";
    let mut missing = Vec::new();
    let preloads = |name: &str| name.to_ascii_lowercase().ends_with("_preload_libraries");
    for (name, list) in parameters.iter().filter(|(name, _)| preloads(name)) {
        // Skip the check if PostgreSQL's library search path cannot be determined.
        let Some(libdir) = instance.installation.library_directory() else { break };
        let Ok(configured) = run(instance.server_command(&["-C", SEARCH_PATH])).await else {
            break;
        };
        let mut path = parameters.get(SEARCH_PATH).unwrap_or(&configured.stdout).trim();
        if name.eq_ignore_ascii_case("local_preload_libraries") {
            path = "$libdir/plugins";
        }
        let expand = |text: &str| text.replace("$libdir", &libdir.to_string_lossy());
        let libraries = list.split(',').map(library_name);
        for library in libraries.filter(|library| !library.is_empty()) {
            // A name with a slash is a path, and may be relative to the data directory.
            let directories = if library.contains('/') { "" } else { path };
            let exists = |directory: &str| {
                let directory = instance.data.join(expand(directory));
                ["", ".so"].iter().any(|ending| directory.join(expand(library) + ending).is_file())
            };
            if !directories.split(':').any(exists) {
                missing.push(MissingLibrary { parameter: name.clone(), library: library.into() });
            }
        }
    }
    missing
}

/// The node adds its own library to this parameter on the server's command line. The value in the
/// configuration files is left unchanged. In plugin mode, a service manager starts PostgreSQL with
/// those files, and they must still list the library that launches the node.
pub(crate) const LIBRARIES: &str = "shared_preload_libraries";

/// Returns the libraries to preload when the server next starts. The list comes from the cluster
/// parameters if it is set there, and otherwise from the user's configuration files. Our own
/// library is always added.
pub(crate) async fn libraries(instance: &PostgresInstance) -> Result<String, PostgresError> {
    const OWN: &str = "pg_replica";
    let cluster_value = load(instance).map_err(transient)?.remove(LIBRARIES);
    let chosen = match cluster_value {
        Some(libraries) => libraries,
        None => run(instance.server_command(&["-C", LIBRARIES])).await?.stdout,
    };
    let others = chosen.split(',').map(str::trim);
    let mut all: Vec<&str> = others.filter(|library| !["", OWN].contains(library)).collect();
    all.push(OWN);
    Ok(all.join(", "))
}

/// A standby only starts if certain parameters are at least as high as on its primary. This returns
/// the entries in `minimums` that the local configuration does not meet. This happens when a
/// parameter has been lowered but the primary has not been restarted yet.
pub(crate) async fn below_minimum(
    instance: &PostgresInstance,
    minimums: Vec<(&'static str, u64)>,
) -> Result<Vec<(&'static str, u64)>, PostgresError> {
    let mut unmet = minimums;
    let configured =
        join_all(unmet.iter().map(|(name, _)| run(instance.server_command(&["-C", name]))));
    let configured: Result<Vec<_>, PostgresError> = configured.await.into_iter().collect();
    let mut configured =
        configured?.into_iter().map(|printed| printed.stdout.trim().parse::<u64>().ok());
    unmet.retain(|(_, minimum)| configured.next().flatten().is_some_and(|value| value < *minimum));
    Ok(unmet)
}

/// For each parameter that has been raised, returns its `previous` value. A primary that restarts
/// after a crash keeps the previous values, because standbys stop replaying WAL when their values
/// are lower than the primary's.
pub(crate) fn raised_since(
    instance: &PostgresInstance,
    mut previous: Vec<(&'static str, u64)>,
) -> io::Result<Vec<(&'static str, u64)>> {
    let parameters = load(instance)?;
    let configured = |name: &str| parameters.get(name)?.trim().parse::<u64>().ok();
    previous.retain(|(name, previous)| configured(name).is_some_and(|value| value > *previous));
    Ok(previous)
}
