//! Initializes the database on a container's first start. The environment variables and
//! `/docker-entrypoint-initdb.d` follow the conventions of the official `postgres` image.
//!
//! The database is built in the staging directory `$PGDATA/new`, using a temporary server that
//! clients cannot reach. The files are then moved up into `$PGDATA`. `PG_VERSION` is moved last.
//! After an interruption, the next start either initializes from scratch or completes the move.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pg_replica_host::account::Account;
use pg_replica_host::mounts::{is_mount_point, mount_points_of};
use pg_replica_host::postgres::files::{
    append_to_file, in_batch, make_directory, make_private, remove_directory, replace_file,
    sibling, volatile,
};
use pg_replica_host::postgres::{check_no_old_wal, new_wal_option};
use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, Uid, chownat, fstat, mkdirat, openat};
use rustix::io::Errno;

use crate::config::{POSTGRES_PORT, resolved};

use super::environment::Environment;
use super::{CliError, DATA, LocalServer, SOCKET_DIRECTORY, failed, log};

/// Marks the staging directory as fully initialized.
const COMPLETE: &str = "complete";

/// Directory containing the user's initialization scripts.
const INIT_DIRECTORY: &str = "/docker-entrypoint-initdb.d";

/// Options for a new database. They are read from the same variables that the official image uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DatabaseOptions {
    user: String,
    password: Option<String>,
    database: String,
    initdb_options: Vec<String>,
    auth_method: String,
}

impl DatabaseOptions {
    pub(super) fn read(environment: &Environment) -> Result<Self, CliError> {
        let user = environment.text_or("POSTGRES_USER", "postgres")?;
        let password = environment.text("POSTGRES_PASSWORD")?;
        let auth_method = environment.text_or("POSTGRES_HOST_AUTH_METHOD", "scram-sha-256")?;
        if password.is_none() && auth_method != "trust" {
            return Err(CliError::usage(format!(
                "POSTGRES_PASSWORD is missing; set it to the desired password for superuser {user}"
            )));
        }
        let options = environment.text_or("POSTGRES_INITDB_ARGS", "")?;
        if options.split_whitespace().any(|it| it.starts_with("--waldir") || it.starts_with("-X")) {
            let why = "POSTGRES_INITDB_ARGS must not set the WAL directory; set \
                       POSTGRES_INITDB_WALDIR instead";
            return Err(CliError::usage(why));
        }
        Ok(Self {
            database: environment.text_or("POSTGRES_DB", &user)?,
            user,
            password,
            initdb_options: options.split_whitespace().map(ToOwned::to_owned).collect(),
            auth_method,
        })
    }
}

/// Creates the server's directories and makes `account` their owner. The parent of the data
/// directory could be a system directory such as `/var/lib`. We therefore change the parent's owner
/// only if the parent is new or is a mount point.
pub(super) fn chown_directories(
    account: &Account,
    data: &Path,
    wal: Option<&Path>,
) -> io::Result<()> {
    let parent = data.parent().unwrap_or(data);
    let mut directories = vec![data, Path::new(SOCKET_DIRECTORY)];
    directories.extend(wal);
    if !parent.exists() || is_mount_point(parent) {
        directories.insert(0, parent);
    }
    directories.into_iter().try_for_each(|directory| chown_directory(account, directory))
}

/// Changes a directory's owner without following untrusted symlinks. For example, the unprivileged
/// user could replace a path component with a symlink to `/etc`, tricking root into changing the
/// owner of `/etc`. We therefore follow a symlink only if root owns it.
fn chown_directory(account: &Account, directory: &Path) -> io::Result<()> {
    let mut reached = openat(CWD, ".", OFlags::PATH, Mode::empty())?;
    for part in directory {
        let open = |flags| openat(&reached, part, OFlags::PATH | flags, Mode::empty());
        let mut next = open(OFlags::NOFOLLOW);
        if matches!(next, Err(Errno::NOENT)) {
            mkdirat(&reached, part, Mode::from_raw_mode(0o755))?;
            next = open(OFlags::NOFOLLOW);
        }
        let next = next?;
        let found = fstat(&next)?;
        reached = match (FileType::from_raw_mode(found.st_mode).is_symlink(), found.st_uid) {
            (false, _) => next,
            (true, 0) => open(OFlags::DIRECTORY)?,
            (true, _) => return Ok(()),
        };
    }
    let user = Uid::from_raw(account.user);
    let group = Gid::from_raw(account.group);
    // Using "." makes the call fail on a regular file, which could be a hard link to a root-owned
    // file.
    Ok(chownat(&reached, ".", Some(user), Some(group), AtFlags::empty())?)
}

/// Fails if removing the container would destroy the database. Also fails if the official
/// `postgres` image left a database in a directory other than PGDATA.
pub(super) fn check_volumes(server: &LocalServer) -> Result<(), CliError> {
    let other = Path::new("/var/lib/postgresql/data");
    let data = server.data.display();
    let is_on_volume = |directory: &Path| mount_points_of(&resolved(directory)).next().is_some();
    let shown = other.display();
    let parent = server.data.parent().unwrap_or(other).display();
    // A member whose WAL volume was replaced can recover by taking a base backup.
    let can_heal = |wal: &Path| is_member(&server.data) && wal.parent().is_some_and(is_on_volume);
    let why = if !server.data.starts_with(other) && other.join("PG_VERSION").exists() {
        format!(
            "there is a database in {shown}, but PGDATA is {data}; set PGDATA={shown} to use it"
        )
    } else if let Some(wal) = missing_wal_directory(&server.data).filter(|wal| !can_heal(wal)) {
        format!("WAL directory {} is missing; mount the WAL volume there", wal.display())
    } else if !is_missing(server) {
        return Ok(());
    } else if let Some(found) = overlooked_database(&server.data) {
        let found = found.display();
        format!(
            "there is a database in {found}, but PGDATA is {data}; set PGDATA={found} to use it, \
             or set PGDATA to another directory to create a new database"
        )
    } else if !server.data.starts_with(other) && is_mount_point(other) {
        format!(
            "a volume is mounted at {shown}, but the database would be in {data}; mount the volume \
             at {parent} instead"
        )
    } else if !is_on_volume(&server.data) {
        format!(
            "no volume is mounted at {parent}, so the database would be lost when the container is \
             removed; add `--volume NAME:{parent}`, or `--tmpfs {parent}:uid=999` for a test"
        )
    } else if let Some(wal) = server.wal_parent.as_ref().filter(|wal| !is_on_volume(wal)) {
        format!(
            "no volume is mounted at POSTGRES_INITDB_WALDIR={}, so the WAL would be lost when the \
             container is removed; mount a volume there, or unset the variable",
            wal.display()
        )
    } else {
        return Ok(());
    };
    Err(CliError::usage(why))
}

/// Whether the volume contains a cluster member's state directory.
fn is_member(data: &Path) -> bool {
    sibling(data, "pg_replica").exists()
}

/// Returns the target of the `pg_wal` symlink if the link is dangling.
fn missing_wal_directory(data: &Path) -> Option<PathBuf> {
    let link = data.join("pg_wal");
    if link.exists() { None } else { fs::read_link(&link).ok() }
}

/// If PGDATA has its default value, looks for an existing database elsewhere on the volume. Cluster
/// members skip this check, because they take a base backup rather than create a second database.
fn overlooked_database(data: &Path) -> Option<PathBuf> {
    let is_first_start = data == Path::new(DATA) && !is_member(data);
    if !is_first_start {
        return None;
    }
    let volume = data.parent()?;
    let inside = |directory: &PathBuf| {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|path| !path.starts_with(data))
    };
    let near: Vec<PathBuf> = inside(&volume.to_owned()).collect();
    let mut all = near.iter().cloned().chain(near.iter().flat_map(inside)).chain([volume.into()]);
    all.find(|directory| directory.join("global/pg_control").exists())
}

/// Kubernetes makes everything on a volume accessible to the group. This has to be undone, because
/// PostgreSQL rejects a data directory that is group-writable or world-accessible.
pub(super) fn restrict_permissions(data: &Path) -> io::Result<()> {
    const GROUP_WRITES_OR_OTHERS: u32 = 0o027;
    match fs::metadata(data) {
        Ok(found) if found.mode() & GROUP_WRITES_OR_OTHERS != 0 => make_private(data),
        _ => Ok(()),
    }
}

/// Removes the lock files left by a killed server. The PID in those files may have been reused in
/// the new container, which would prevent PostgreSQL from starting.
pub(super) fn remove_stale_locks(data: &Path) -> io::Result<()> {
    let socket_lock = Path::new(SOCKET_DIRECTORY).join(format!(".s.PGSQL.{POSTGRES_PORT}.lock"));
    volatile::remove_file(&data.join("postmaster.pid"))?;
    volatile::remove_file(&socket_lock)
}

pub(super) fn is_missing(server: &LocalServer) -> bool {
    !server.data.join("PG_VERSION").exists()
}

pub(super) fn is_standby(server: &LocalServer) -> bool {
    server.data.join("standby.signal").exists()
}

/// Whether this database has been configured for use in a cluster.
pub(super) fn belongs_to_cluster(server: &LocalServer) -> bool {
    server.data.join("pg_replica.conf").exists()
}

/// A cluster member must not be started standalone, because the cluster may have another primary.
pub(super) fn refuse_member_of_cluster(server: &LocalServer) -> Result<(), CliError> {
    if !belongs_to_cluster(server) {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "the database in {} belongs to a cluster, but CLUSTER_MEMBERS is missing; set the variable \
         again, or see docs/install/uninstall.md to run the database standalone",
        server.data.display()
    )))
}

/// Creates the database and runs the scripts in [`INIT_DIRECTORY`].
pub(super) fn create(server: &LocalServer, options: &DatabaseOptions) -> Result<(), CliError> {
    let new = empty_new_directory(server)?;
    if let Some(parent) = &server.wal_parent {
        check_no_old_wal(parent).map_err(|why| CliError::usage(format!("{why:#}")))?;
    }
    log(&format!("creating a database in {}", server.data.display()));
    initdb(server, &new, options)?;
    let unfinished = LocalServer { data: new, ..server.clone() };
    let temporary = TemporaryServer::start(&unfinished, &[])?;
    if options.database != "postgres" {
        psql(&unfinished, options, "postgres")
            .sql("create database :\"name\"", &[("name", &options.database)])?;
    }
    run_init_files(&unfinished, options)?;
    temporary.stop()?;
    move_into_place(server)
}

/// Creates an empty staging directory inside the data directory.
pub(super) fn empty_new_directory(server: &LocalServer) -> Result<PathBuf, CliError> {
    let create_error = |why: io::Error| {
        CliError::failed(format!("could not create a database in {}: {why}", server.data.display()))
    };
    let new = server.data.join("new");
    make_directory(&server.data).map_err(create_error)?;
    // Remove anything left behind by an interrupted attempt.
    let wal = fs::read_link(new.join("pg_wal")).ok();
    let wal = wal.filter(|wal| wal.parent() == server.wal_parent.as_deref());
    for directory in wal.iter().chain([&new]) {
        remove_directory(directory).map_err(create_error)?;
    }
    for entry in fs::read_dir(&server.data).map_err(create_error)? {
        let name = entry.map_err(create_error)?.file_name();
        // A freshly formatted file system may already contain `lost+found`.
        if name != "lost+found" {
            return Err(CliError::usage(format!(
                "{} is neither empty nor a PostgreSQL data directory (found \"{}\"); choose an \
                 empty directory",
                server.data.display(),
                name.display()
            )));
        }
    }
    make_directory(&new).map_err(create_error)?;
    Ok(new)
}

/// Marks the staged database as complete and moves it into the data directory.
pub(super) fn move_into_place(server: &LocalServer) -> Result<(), CliError> {
    let marker = server.data.join("new").join(COMPLETE);
    replace_file(&marker, b"").map_err(failed(&format!("could not write {}", marker.display())))?;
    finish_interrupted_move(server)
}

/// Moves any remaining files out of a completed staging directory.
pub(super) fn finish_interrupted_move(server: &LocalServer) -> Result<(), CliError> {
    let new = server.data.join("new");
    if !new.join(COMPLETE).exists() {
        return Ok(());
    }
    let moved = || -> io::Result<()> {
        let names: Vec<_> =
            fs::read_dir(&new)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<_>>()?;
        let names = names.into_iter().filter(|name| name != COMPLETE);
        let (version, others): (Vec<_>, Vec<_>) = names.partition(|name| name == "PG_VERSION");
        // PG_VERSION must not become durable before the rest.
        for names in [others, version] {
            let mut paths = names.iter().map(|name| (new.join(name), server.data.join(name)));
            in_batch(|batch| paths.try_for_each(|(from, to)| batch.rename(&from, &to)))?;
        }
        remove_directory(&new)?;
        restrict_permissions(&server.data)
    };
    moved()
        .map_err(failed(&format!("could not move the new database into {}", server.data.display())))
}

fn initdb(server: &LocalServer, new: &Path, options: &DatabaseOptions) -> Result<(), CliError> {
    let mut command = server.command("initdb");
    command.arg("-D").arg(new).args(["--username", &options.user, "--no-instructions"]);
    command.args(["--auth-local", "trust", "--auth-host", "scram-sha-256"]);
    if options.password.is_some() {
        command.arg("--pwfile=/dev/stdin");
    }
    command.args(server.wal_parent.as_deref().map(new_wal_option));
    command.args(&options.initdb_options).stdout(Stdio::null());
    let password = options.password.as_deref().unwrap_or_default();
    run_with_input("initdb", &mut command, Some(&format!("{password}\n")))?;
    append_line(new, "pg_hba.conf", &format!("\nhost all all all {}", options.auth_method))?;
    append_line(new, "postgresql.conf", "listen_addresses = '*'")
}

pub(super) fn append_line(data: &Path, file: &str, line: &str) -> Result<(), CliError> {
    let written = append_to_file(&data.join(file), format!("{line}\n").as_bytes());
    written.map_err(failed(&format!("could not write {file}")))
}

/// Runs a command to completion. `what` identifies the command in error messages.
pub(super) fn run(what: &str, command: &mut Command) -> Result<(), CliError> {
    run_with_input(what, command, None)
}

/// Like [`run`], but writes `input` to standard input. Secrets are passed this way because
/// command-line arguments are visible to other users.
fn run_with_input(what: &str, command: &mut Command, input: Option<&str>) -> Result<(), CliError> {
    let run_error = failed(&format!("could not run {what}"));
    if input.is_some() {
        command.stdin(Stdio::piped());
    }
    let mut child = command.spawn().map_err(&run_error)?;
    if let (Some(mut pipe), Some(input)) = (child.stdin.take(), input) {
        pipe.write_all(input.as_bytes()).map_err(&run_error)?;
    }
    let status = child.wait().map_err(&run_error)?;
    if status.success() {
        return Ok(());
    }
    Err(CliError::failed(format!("{what} failed ({status}); see its output above")))
}

/// A server that listens only on a socket in its data directory, so that clients and health checks
/// cannot reach it. Dropping this value stops the server.
pub(super) struct TemporaryServer<'a>(Option<&'a LocalServer>);

impl<'a> TemporaryServer<'a> {
    pub(super) fn start(server: &'a LocalServer, settings: &[&str]) -> Result<Self, CliError> {
        let directory = server.data.display();
        let mut options = format!("-c listen_addresses= -c unix_socket_directories={directory}");
        for setting in settings {
            options.push_str(&format!(" -c {setting}"));
        }
        let mut command = server.command("pg_ctl");
        command.args(["start", "--wait", "--silent", "--options", &options]).arg("-D");
        command.arg(&server.data).stdout(Stdio::null());
        run("pg_ctl start", &mut command)?;
        Ok(Self(Some(server)))
    }

    pub(super) fn stop(mut self) -> Result<(), CliError> {
        self.0.take().map_or(Ok(()), stop)
    }
}

impl Drop for TemporaryServer<'_> {
    fn drop(&mut self) {
        let _ = self.0.take().map_or(Ok(()), stop);
    }
}

fn stop(server: &LocalServer) -> Result<(), CliError> {
    let mut command = server.command("pg_ctl");
    command.args(["stop", "--wait", "--silent", "--mode", "fast", "-D"]).arg(&server.data);
    run("pg_ctl stop", command.stdout(Stdio::null()))
}

/// A `psql` command that connects to a [`TemporaryServer`] as the superuser.
pub(super) struct Psql(Command);

pub(super) fn psql(server: &LocalServer, options: &DatabaseOptions, database: &str) -> Psql {
    let mut command = server.command("psql");
    command.args(["--no-psqlrc", "--no-password", "--quiet", "--set", "ON_ERROR_STOP=1"]);
    command.args(["--username", &options.user, "--dbname", database]).env("PGHOST", &server.data);
    Psql(command)
}

impl Psql {
    /// Runs a statement, passing values as `psql` variables so that they are quoted safely.
    pub(super) fn sql(mut self, sql: &str, variables: &[(&str, &str)]) -> Result<(), CliError> {
        let mut script = String::new();
        for (name, value) in variables {
            let value = value.replace('\\', "\\\\").replace('\'', "\\'").replace('\n', "\\n");
            script.push_str(&format!("\\set {name} '{value}'\n"));
        }
        script.push_str(sql);
        script.push_str(";\n");
        run_with_input("psql", &mut self.0, Some(&script))
    }
}

/// Runs the initialization scripts in file name order, each in a separate process.
fn run_init_files(server: &LocalServer, options: &DatabaseOptions) -> Result<(), CliError> {
    let Ok(entries) = fs::read_dir(INIT_DIRECTORY) else { return Ok(()) };
    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    files.sort();
    for file in files {
        let name = file.display().to_string();
        let kind = [".sql.gz", ".sql", ".sh"].into_iter().find(|kind| name.ends_with(kind));
        let mut command = match kind {
            Some(".sh") => {
                let mut command = Command::new("bash");
                command.arg(&file);
                command
            }
            Some(".sql") => {
                let mut command = psql(server, options, &options.database).0;
                command.arg("--file").arg(&file);
                command
            }
            Some(_) => pipe_from_gzip(&file, &psql(server, options, &options.database).0),
            None => {
                log(&format!("ignoring {name}, which is not a .sql, .sql.gz or .sh file"));
                continue;
            }
        };
        log(&format!("running {name}"));
        command
            .env("PGDATA", &server.data)
            .env("PGHOST", &server.data)
            .env("POSTGRES_USER", &options.user)
            .env("POSTGRES_DB", &options.database);
        run(&name, &mut command)?;
    }
    Ok(())
}

/// Builds a pipeline that decompresses `file` and pipes the output to `reader`.
fn pipe_from_gzip(file: &Path, reader: &Command) -> Command {
    let mut command = Command::new("bash");
    command.args(["-c", "set -o pipefail; gzip -dc \"$0\" | \"$@\""]).arg(file);
    command.arg(reader.get_program()).args(reader.get_args());
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chown_does_not_follow_symlinks_owned_by_the_account() {
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let account = Account::named("nobody").unwrap();
        let root = std::env::temp_dir().join(format!("pg_replica-links-{}", std::process::id()));
        let path = |name: &str| root.join(name);
        fs::create_dir_all(path("of_root/main")).unwrap();
        for (link, owner) in [("planted", account.user), ("wanted", 0)] {
            std::os::unix::fs::symlink("of_root", path(link)).unwrap();
            std::os::unix::fs::lchown(path(link), Some(owner), None).unwrap();
        }
        for data in ["planted", "planted/", "planted/main", "wanted/18/main"] {
            chown_directory(&account, &path(data)).unwrap();
        }
        let directories = ["of_root", "of_root/main", "of_root/18/main"];
        let owners = directories.map(|it| fs::metadata(path(it)).unwrap().uid());
        fs::remove_dir_all(&root).unwrap();
        assert_eq!(owners, [0, 0, account.user]);
    }

    #[test]
    fn the_variables_of_the_official_image_are_understood() {
        let read = |variables: &[(&str, &str)]| {
            DatabaseOptions::read(&Environment::with(variables)).map_err(|error| error.message)
        };
        let refused = read(&[("POSTGRES_USER", "app")]).unwrap_err();
        assert!(refused.contains("password for superuser app"), "{refused}");
        let options = read(&[
            ("POSTGRES_USER", "app"),
            ("POSTGRES_PASSWORD", "p"),
            ("POSTGRES_INITDB_ARGS", "--locale=C  --wal-segsize=1"),
        ]);
        let options = options.unwrap();
        assert_eq!((&*options.user, &*options.database), ("app", "app"));
        assert_eq!(options.initdb_options, ["--locale=C", "--wal-segsize=1"]);
        let trusting = read(&[("POSTGRES_HOST_AUTH_METHOD", "trust"), ("POSTGRES_DB", "d")]);
        assert_eq!(trusting.unwrap().database, "d");
    }
}
