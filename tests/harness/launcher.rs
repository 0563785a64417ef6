//! How `pg_replica` is started on one host.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::service_command;

/// Bind-mounts each pair of arguments up to `--`, and then executes the remaining arguments.
const MOUNT_AND_EXECUTE: &str =
    r#"until [ "$1" = -- ]; do mount --bind "$1" "$2" || exit; shift 2; done; shift; exec "$@""#;

/// What is installed on a host. A change takes effect at the next start, as with a package.
#[derive(Clone, Debug, Default)]
pub struct Launcher {
    /// The `pg_replica` binary.
    pub program: PathBuf,
    /// Environment variables to set, or with `None` to remove.
    pub variables: BTreeMap<&'static str, Option<OsString>>,
    /// Files or directories that only this host sees, each with its mount point. Needs root.
    pub mounts: Vec<(PathBuf, PathBuf)>,
    /// Whether the process gets a session of its own; see [`service_command`]. Ctrl-C does not
    /// reach it then, so this is for labs, which clean up in any case.
    pub is_service: bool,
}

impl Launcher {
    /// The variable that tells a node which PostgreSQL to use. It overrides `postgres.bin_dir`.
    pub const POSTGRES: &str = "PG_REPLICA_POSTGRES_BIN_DIR";

    /// The command that runs a subcommand on this host, not started yet.
    #[must_use]
    pub fn command(&self, subcommand: &str) -> Command {
        let mut command = if self.mounts.is_empty() {
            self.process(self.program.clone())
        } else {
            let mut unshare = self.process("unshare".into());
            unshare.args(["--mount", "sh", "-c", MOUNT_AND_EXECUTE, "mount"]);
            for (source, mount_point) in &self.mounts {
                unshare.arg(source).arg(mount_point);
            }
            unshare.arg("--").arg(&self.program);
            unshare
        };
        for (name, value) in &self.variables {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command.arg(subcommand).stdin(Stdio::null());
        command
    }

    fn process(&self, program: PathBuf) -> Command {
        if self.is_service { service_command(program) } else { Command::new(program) }
    }
}
