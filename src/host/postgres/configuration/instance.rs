//! The PostgreSQL instance that this node manages: its paths, port and certificates.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;
use rustix::fs::OFlags;
use tokio::net::UnixListener;
use tokio::process::Command;

use crate::account::SECRET_VARIABLES;
use crate::mounts::Disks;
use crate::postgres::files::{make_directory, replace_file, volatile};

use super::conninfo::FORWARDING_PORT;
use super::installation::Installation;
use super::tls::ServerTls;
use super::user_files;

/// The kernel's limit on the length of a Unix socket path.
const SOCKET_PATH_MAX: usize = 107;

/// The local configuration of the PostgreSQL instance that the node manages.
#[derive(Clone, Debug)]
pub struct PostgresInstance {
    /// The ID of the member that runs this instance.
    pub node: NodeId,
    /// The cluster name, which appears in PostgreSQL's process titles (`cluster_name`).
    pub cluster: String,
    /// The PostgreSQL binaries in use.
    pub installation: Installation,
    /// The data directory. Its parent must also be writable, because base backups are staged there.
    pub data: PathBuf,
    /// Where to create WAL directories, or `None` to keep the WAL inside the data directory.
    pub wal_parent: Option<PathBuf>,
    /// The disks that have to be mounted before a data directory is created.
    pub disks: Disks,
    /// The node's home directory, which holds the sockets, certificates, server log and retained
    /// WAL.
    pub home: PathBuf,
    /// The value of `listen_addresses`.
    pub listen: String,
    /// The port that PostgreSQL listens on.
    pub port: u16,
    /// The directory for a second Unix socket, where local clients expect to find the server.
    pub public_socket_directory: Option<PathBuf>,
    /// The operating system user that runs the node and PostgreSQL.
    pub user: String,
    /// The certificates for incoming connections and for connections to other members.
    pub tls: ServerTls,
    /// The name of the bootstrap superuser for `initdb`.
    pub superuser: String,
    /// Additional `initdb` options.
    pub initdb_options: Vec<String>,
    /// Rules that take precedence over the `pg_hba.conf` in the data directory.
    pub hba: Vec<String>,
    /// The retention period for old data directories and WAL. If this is `None`, they are kept
    /// until an operator deletes them.
    pub keep_retained: Option<Duration>,
    /// The server parameters to use until cluster-wide parameters have been set.
    pub parameters: BTreeMap<String, String>,
    /// If true, cluster settings cannot override parameters that run commands. The locally
    /// configured values are used instead.
    pub restrict_commands: bool,
}

impl PostgresInstance {
    /// Creates the directories and files that PostgreSQL needs outside of its data directory.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        let socket = self.socket_file();
        if socket.as_os_str().len() > SOCKET_PATH_MAX {
            return Err(io::Error::other(format!(
                "the PostgreSQL socket path {} is longer than {SOCKET_PATH_MAX} bytes; choose a \
                 shorter state_dir",
                socket.display()
            )));
        }
        for directory in [self.home.clone(), self.socket_directory(), self.retained_directory()] {
            make_directory(&directory)?;
        }
        if let Some(parent) = self.data.parent().filter(|parent| !parent.exists()) {
            make_directory(parent)?;
        }
        self.write_tls_files().map(drop)
    }

    /// The directory of the server's Unix socket.
    #[must_use]
    pub fn socket_directory(&self) -> PathBuf {
        self.home.join("socket")
    }

    /// The server's Unix socket.
    pub(crate) fn socket_file(&self) -> PathBuf {
        self.socket_directory().join(format!(".s.PGSQL.{}", self.port))
    }

    /// The Unix socket on which the node forwards replication to another member.
    pub(crate) fn forwarding_socket(&self) -> PathBuf {
        self.socket_directory().join(format!(".s.PGSQL.{FORWARDING_PORT}"))
    }

    /// The Unix socket through which the extension's SQL functions reach the node.
    pub(crate) fn api_socket(&self) -> PathBuf {
        self.socket_directory().join("api.sock")
    }

    /// The Unix socket of the extension's observer.
    pub(crate) fn observer_socket(&self) -> PathBuf {
        self.socket_directory().join("state.sock")
    }

    /// Listens on [`Self::api_socket`], whose directory is accessible only to the node's account.
    pub fn listen_for_sql_functions(&self) -> io::Result<UnixListener> {
        let socket = self.api_socket();
        volatile::remove_file(&socket)?;
        UnixListener::bind(&socket)
    }

    /// The file that the server reads instead of `postgresql.conf`.
    pub(crate) fn config_file(&self) -> PathBuf {
        self.data.join(user_files::DIRECTORY).join("server.conf")
    }

    /// The `pg_hba.conf` that the node writes.
    pub(crate) fn hba_file(&self) -> PathBuf {
        self.home.join("hba.conf")
    }

    /// The `pg_ident.conf` that the node writes.
    pub(crate) fn ident_file(&self) -> PathBuf {
        self.home.join("ident.conf")
    }

    /// The file that holds the rules from the `hba` cluster setting, one per line.
    pub(crate) fn cluster_hba_file(&self) -> PathBuf {
        self.home.join("cluster.hba")
    }

    /// The pgBackRest configuration file that `archive_command` uses.
    pub(crate) fn backup_config(&self) -> PathBuf {
        self.home.join("pgbackrest.conf")
    }

    /// This file exists while `pg_upgrade --check` is running. It names the superuser that
    /// `pg_upgrade` connects as.
    pub(crate) fn upgrade_login_file(&self) -> PathBuf {
        self.home.join("upgrade_login")
    }

    /// The file that receives the server's standard output and standard error.
    #[must_use]
    pub fn server_log(&self) -> PathBuf {
        self.home.join("postgres.log")
    }

    /// The default `log_directory`. PostgreSQL's own default is inside the data directory. With
    /// that default, rewinding a failed primary would replace its logs with the new primary's logs.
    pub(crate) fn log_directory(&self) -> PathBuf {
        self.home.join("log")
    }

    /// The directory for WAL that was retained before a rewind.
    #[must_use]
    pub fn retained_directory(&self) -> PathBuf {
        self.home.join("retained")
    }

    /// Reads a user-managed file. A missing file is treated as empty, so that deleting a file
    /// cannot prevent the node from detaching or promoting the server.
    pub(crate) fn read_text(&self, file: &Path) -> io::Result<String> {
        // A named pipe would block the node.
        let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
        let mut opened = match OpenOptions::new().read(true).custom_flags(nonblocking).open(file) {
            Ok(opened) => opened,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
            Err(why) => return Err(io::Error::other(format!("{}: {why}", file.display()))),
        };
        if !opened.metadata()?.is_file() {
            return Err(io::Error::other(format!("{} is not a regular file", file.display())));
        }
        let mut bytes = Vec::new();
        opened.read_to_end(&mut bytes)?;
        // PostgreSQL accepts comments in any encoding.
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Writes the file unless it is up to date, and returns whether it changed. A failover rewrites
    /// the settings several times, so this saves several fsyncs.
    pub(crate) fn write_if_changed(&self, file: &Path, text: &str) -> io::Result<bool> {
        let is_same = self.read_text(file).is_ok_and(|present| present == text);
        if is_same { Ok(false) } else { replace_file(file, text.as_bytes()).map(|()| true) }
    }

    /// Free space on the WAL disk, or `u64::MAX` if unknown.
    pub(crate) fn free_wal_bytes(&self) -> u64 {
        free_bytes(&self.data.join("pg_wal"))
    }

    /// Free space on the disk where base backups are staged, or `u64::MAX` if unknown.
    pub(crate) fn free_bytes(&self) -> u64 {
        free_bytes(self.data.parent().unwrap_or(&self.data))
    }

    /// Builds a `postgres` command. The `first` arguments are placed before the options for the
    /// data directory and the configuration file.
    pub(crate) fn server_command(&self, first: &[&str]) -> Command {
        let mut command = self.command("postgres");
        command.args(first).arg("-D").arg(&self.data);
        command.arg(format!("--data_directory={}", self.data.display()));
        command.arg(format!("--config_file={}", self.config_file().display()));
        command
    }

    /// A command that runs a PostgreSQL binary with untranslated messages.
    pub(crate) fn command(&self, program: &str) -> Command {
        command_for(&self.installation.program(program))
    }
}

/// Builds a command, and removes the environment variables that are meant only for the node.
pub(crate) fn command_for(program: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .current_dir("/")
        .env("LC_ALL", "C")
        .env_remove("PGDATA")
        .env_remove("PGHOST")
        .env_remove("PGPORT")
        .env_remove("PGUSER")
        .env_remove("PGPASSWORD")
        // Otherwise PostgreSQL would notify systemd that our service is ready or stopping.
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null());
    for secret in SECRET_VARIABLES {
        command.env_remove(secret);
    }
    command
}

/// Quotes a path for use in `archive_command` or `restore_command`.
pub(crate) fn shell_word(path: &Path) -> String {
    format!("'{}'", path.to_string_lossy().replace('\'', "'\\''").replace('%', "%%"))
}

/// Free space on the file system that contains `path`, or `u64::MAX` if unknown.
pub(crate) fn free_bytes(path: &Path) -> u64 {
    rustix::fs::statvfs(path).map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}
