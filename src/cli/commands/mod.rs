//! The command line of `pg_replica`: one file per subcommand.
//!
//! A subcommand is a struct of its arguments with a method `run`. To add one, write its file and
//! name it in [`CliCommand`] and in [`CliCommand::run`]. The work itself is done in other modules,
//! mostly in `src/host`.

mod adopt;
mod certs;
mod check;
mod cluster;
mod demo;
mod guard;
mod init;
mod package_files;
mod restore;
mod run;
#[cfg(test)]
mod tests;
mod version;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tokio::runtime::Builder;

use crate::container::{Container, TakeOver};
use crate::error::{CliError, start_runtime};
use crate::screen::print;

/// Runs a PostgreSQL cluster with one writable primary and automatic failover.
#[derive(Parser)]
#[command(name = "pg_replica", bin_name = "pg_replica", version, after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    subcommand: Option<CliCommand>,
}

#[derive(Subcommand)]
enum CliCommand {
    /// Start a three-node demo cluster on this host (the default command).
    Demo(demo::Demo),
    /// Run the node of this host. This is the command for the service manager.
    Run(run::Run),
    /// Write a configuration file with explanations.
    Init(init::Init),
    /// Check the configuration file and show what it means.
    Check(check::Check),
    /// Prepare an existing database for a new cluster.
    Adopt(adopt::Adopt),
    /// Recover a backup, for a new cluster or for a standby.
    Restore(restore::Restore),
    /// Create the TLS certificates of a cluster, and the password for replication.
    Certs(certs::Certs),
    /// Kill PostgreSQL when its lease expires. Started automatically by `pg_replica run`.
    Guard(guard::Guard),
    /// Turn an existing PostgreSQL service into a member of a cluster. Started automatically by the
    /// extension.
    #[command(hide = true)]
    TakeOver(TakeOver),
    /// Write the man pages and the shell completions.
    #[command(hide = true)]
    PackageFiles(package_files::PackageFiles),
    /// Start PostgreSQL in a container. The entrypoint of the container image.
    Container(Container),
    /// The subcommands that talk to a running cluster.
    #[command(flatten)]
    Cluster(cluster::CliCommand),
    /// Print the SQL script that creates an event log for your own programs: `pg_replica event-log
    /// | psql -d app`.
    EventLog,
    /// Print the versions of pg_replica, its data format and its protocol.
    Version(version::Version),
}

const EXAMPLES: &str = "\
Without a command, pg_replica starts a demo cluster: three nodes with PostgreSQL in a temporary
directory, and clients that write all the time. Ctrl-C stops it and deletes the directory.

To set up a member of your own cluster:
    pg_replica init --help
To watch a simulated network partition, in a checkout of the source code:
    cargo run -p sim -- run scenarios/quorum/quorum-partitioned-primary.toml --trace";

impl CliCommand {
    fn run(self) -> Result<(), CliError> {
        match self {
            Self::Demo(subcommand) => subcommand.run(),
            Self::Run(subcommand) => subcommand.run(),
            Self::Init(subcommand) => subcommand.run(),
            Self::Check(subcommand) => subcommand.run(),
            Self::Adopt(subcommand) => subcommand.run(),
            Self::Restore(subcommand) => subcommand.run(),
            Self::Certs(subcommand) => subcommand.run(),
            Self::Guard(subcommand) => subcommand.run(),
            Self::TakeOver(subcommand) => subcommand.run(),
            Self::Container(subcommand) => subcommand.run(),
            Self::PackageFiles(subcommand) => subcommand.run(),
            Self::Cluster(subcommand) => {
                let runtime = start_runtime(Builder::new_current_thread())?;
                Ok(runtime.block_on(cluster::run(subcommand))?)
            }
            Self::EventLog => {
                print(&format!("BEGIN;\n{}COMMIT;\n", pg_replica_events::event_log_script()));
                Ok(())
            }
            Self::Version(subcommand) => subcommand.run(),
        }
    }
}

/// Runs the program with the arguments of this process.
#[must_use]
pub fn main() -> ExitCode {
    let subcommand =
        Cli::parse().subcommand.unwrap_or_else(|| CliCommand::Demo(demo::Demo::default()));
    match subcommand.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if !error.message.is_empty() {
                eprintln!("{}", error.message);
            }
            ExitCode::from(error.exit_code)
        }
    }
}
