//! Tests whether PostgreSQL would start with a given configuration file. This works whether or not
//! the real server is running.
//!
//! A second server is started in a temporary directory that contains a control file but no data. It
//! reads the configuration, loads the libraries and the authentication rules, and then exits
//! because there is no WAL. This takes about 50 ms. `pg_file_settings` is no substitute, because it
//! needs a running server, covers only the files in use, and accepts nonexistent libraries.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use tempfile::TempDir;
use tokio::time::timeout;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::parameters::{self, LIBRARIES};
use crate::postgres::configuration::settings::{self, ServerSettings};
use crate::postgres::files::{blocking, volatile};
use crate::postgres::programs::{run, run_with};

use super::UserFile;

/// Timeout for the trial server, because a library may block while it is being loaded.
const TIME_LIMIT: Duration = Duration::from_secs(5);

/// The directories that must exist for PostgreSQL to get as far as recovery.
const DIRECTORIES: [&str; 5] = ["base", "global", "pg_dynshmem", "pg_notify", "pg_tblspc"];

/// Options that isolate the trial from the real server. PostgreSQL still validates a value in the
/// file even if one of these options overrides it.
const OVERRIDES: [&str; 12] = [
    "--unix_socket_directories=.",
    "--listen_addresses=",
    "--external_pid_file=pid",
    "--shared_buffers=1MB",
    "--huge_pages=off",
    "--dynamic_shared_memory_type=mmap",
    "--pg_replica.commit_fence=off",
    // Each message begins with its SQLSTATE.
    "--log_line_prefix=%e ",
    "--log_min_messages=log",
    "--log_error_verbosity=default",
    "--log_destination=stderr",
    "--logging_collector=off",
];

/// PostgreSQL reads the files named by these parameters at startup. The paths may be relative to
/// the real data directory.
const PATH_PARAMETERS: [&str; 2] = ["ssl_crl_file", "ssl_dh_params_file"];

/// PostgreSQL's reason for rejecting a file.
#[derive(Debug)]
pub(super) struct TrialError {
    pub(super) why: String,
    /// The line number, if the message contains one.
    pub(super) line: Option<usize>,
}

/// Runs a trial with `text` as the contents of `file`. Returns `None` if PostgreSQL accepts it.
pub(super) async fn find_error(
    instance: &PostgresInstance,
    file: UserFile,
    text: &str,
) -> io::Result<Option<TrialError>> {
    let own = instance.clone();
    let text = text.to_owned();
    let directory = blocking(move || prepare(&own, file, &text)).await?;
    let data = directory.path().join("data");
    let mut command = instance.command("postgres");
    command.arg("-D").arg(&data).args(OVERRIDES);
    let paths =
        [("data_directory", ""), ("hba_file", "pg_hba.conf"), ("ident_file", "pg_ident.conf")];
    command.args(paths.map(|(name, file)| format!("--{name}={}", data.join(file).display())));
    for name in PATH_PARAMETERS {
        let mut show = instance.command("postgres");
        show.args(["-C", name, "-D"])
            .arg(&data)
            .arg(format!("--data_directory={}", data.display()));
        if let Ok(path) = run(show).await
            && !path.stdout.trim().is_empty()
        {
            command.arg(format!("--{name}={}", instance.data.join(path.stdout.trim()).display()));
        }
    }
    if parameters::load(instance)?.contains_key(LIBRARIES) {
        // The cluster parameter overrides the libraries listed in the files, so the trial must not
        // load them.
        command.arg(format!("--{LIBRARIES}="));
    }
    let mut log = Vec::new();
    let keep = |line: &str| {
        log.push(line.to_owned());
        false
    };
    let ended = timeout(TIME_LIMIT, run_with(command, keep)).await?;
    match ended {
        Err(why) if log.is_empty() => Err(io::Error::other(why)),
        Ok(_) | Err(_) => Ok(error_in_log(file, &log)),
    }
}

/// Creates the trial directory. All other files are empty or known to be good, so any error must
/// come from `text`.
fn prepare(instance: &PostgresInstance, file: UserFile, text: &str) -> io::Result<TempDir> {
    let directory = tempfile::tempdir_in(instance.socket_directory())?;
    let data = directory.path().join("data");
    DIRECTORIES.iter().try_for_each(|name| volatile::make_directory(&data.join(name), 0o700))?;
    for name in ["PG_VERSION", "global/pg_control"].map(Path::new) {
        volatile::replace_file(&data.join(name), &fs::read(instance.data.join(name))?)?;
    }
    for other in UserFile::ALL {
        let good = if file.has_parameters() { other.last_good(instance) } else { None };
        let mut text = match other {
            _ if other == file => text.to_owned(),
            UserFile::Parameters | UserFile::AlterSystem => good.unwrap_or_default(),
            UserFile::Hba => "local all all reject\n".into(),
            UserFile::Ident => String::new(),
        };
        if other == UserFile::Parameters {
            let proven = parameters::load_proven(instance)?;
            text += &settings::text(instance, &ServerSettings::default(), proven)?;
        }
        volatile::replace_file(&data.join(other.name()), text.as_bytes())?;
    }
    Ok(directory)
}

fn error_in_log(file: UserFile, log: &[String]) -> Option<TrialError> {
    let recovery = log.iter().position(|line| line.contains("FATAL:  required WAL directory"));
    // If `pg_ident.conf` contains errors, the server still starts but ignores the whole file.
    if recovery.is_some() && file != UserFile::Ident {
        return None;
    }
    let start = &log[..recovery.unwrap_or(log.len())];
    let mut errors = start.iter().filter(|line| !line.starts_with("00000 "));
    let first = match errors.next() {
        Some(error) => error,
        None if recovery.is_none() => log.last()?,
        None => return None,
    };
    let number =
        |line: &String| line.rsplit_once("line ")?.1.split([' ', ',']).next()?.parse().ok();
    let context = errors.find(|line| !line.contains("HINT:") && !line.contains("DETAIL:"));
    let context = context.filter(|line| line.contains("CONTEXT:"));
    let message = first.split_once(":  ").map_or(first.as_str(), |(_, message)| message);
    let why = message.split(" in file ").next().unwrap_or_default().to_owned();
    Some(TrialError { why, line: number(first).or_else(|| number(context?)) })
}
