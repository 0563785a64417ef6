//! The Unix socket on which `psql` and other local clients expect to find PostgreSQL.
//!
//! The node uses a separate socket in a private directory, so a problem with the public socket must
//! not prevent the server from starting.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use rustix::process::{Pid, test_kill_process};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::volatile;

/// Returns the value for `unix_socket_directories`. It always lists the node's private directory,
/// and also lists the public directory if that is usable.
pub(super) fn socket_directories(instance: &PostgresInstance) -> String {
    let own = instance.socket_directory().display().to_string();
    let Some(public) = &instance.public_socket_directory else { return own };
    match prepare(instance, public) {
        Ok(()) => format!("{own},{}", public.display()),
        Err(why) => {
            let public = public.display();
            tracing::warn!(
                member = %instance.node,
                "could not create a PostgreSQL socket in {public}: {why}. On this host, connect \
                 with `psql -h {own}`"
            );
            own
        }
    }
}

/// Creates the directory, and removes any lock file left by a killed server. Fails if the server
/// would be unable to create its socket there.
fn prepare(instance: &PostgresInstance, directory: &Path) -> io::Result<()> {
    volatile::make_directory(directory, 0o755)?;
    if access(directory, Access::WRITE_OK | Access::EXEC_OK).is_err() {
        return Err(io::Error::other("the directory is not writable by the PostgreSQL user"));
    }
    let lock = directory.join(format!(".s.PGSQL.{}.lock", instance.port));
    let text = match fs::read_to_string(&lock) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    // The first line holds the process ID, and the second holds the data directory.
    let mut lines = text.lines();
    let pid = lines.next().and_then(|line| Pid::from_raw(line.trim().parse().ok()?));
    let data = lines.next().map(PathBuf::from).unwrap_or_default();
    let is_alive = pid.is_some_and(|pid| test_kill_process(pid) != Err(rustix::io::Errno::SRCH));
    if is_alive && data != instance.data {
        let data = data.display();
        let port = instance.port;
        let why =
            format!("another server (data directory {data}) is using the socket for port {port}");
        return Err(io::Error::other(why));
    }
    volatile::remove_file(&lock)
}
