//! The command line of `pg_replica`: one file per subcommand.
//!
//! A subcommand is a struct of its arguments with a method `run`. To add one, write its file and
//! name it in [`CliCommand`] and in [`CliCommand::run`]. The work itself is done in other modules,
//! mostly in `src/host`.

mod adopt;
mod certs;
mod check;
mod cluster;
mod drill;
mod guard;
mod help;
mod init;
mod package_files;
mod pgbackrest;
mod renew;
mod restore;
mod router;
mod run;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::process::ExitCode;

use clap::{FromArgMatches, Parser, Subcommand};
use pg_replica_protocol::control::Release;
use tokio::runtime::Builder;

use crate::container::{BecomeMemberArgs, ContainerArgs};
use crate::demo::DemoArgs;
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
    /// Start a three-node demo cluster on this host.
    ///
    /// It runs three nodes with PostgreSQL in a temporary directory, and clients that write all the
    /// time. Ctrl-C stops it and deletes the directory.
    Demo(DemoArgs),
    /// Run the node of this host. This is the command for the service manager.
    Run(run::RunArgs),
    /// Lead the sessions of an application to the primary, also through a failover.
    ///
    /// Run it on the application's host, and let the application connect to localhost.
    Router(router::RouterArgs),
    /// Write a configuration file with explanations.
    Init(init::InitArgs),
    /// Check the configuration file and print the resulting settings.
    Check(check::CheckArgs),
    /// Prepare an existing database for a new cluster.
    Adopt(adopt::AdoptArgs),
    /// Test a crash and a switchover, and show what a client notices.
    ///
    /// Run it on the primary's host. It writes numbered rows through a router, into a table of its
    /// own. Then it drops the table, and switches back. Other clients notice the faults, too.
    Drill(drill::DrillArgs),
    /// Restore a backup, for a new cluster or a standby.
    Restore(restore::RestoreArgs),
    /// Run pgBackRest on this host, with the cluster's repository, stanza and keys.
    #[command(name = "pgbackrest")]
    PgBackRest(pgbackrest::PgBackRestArgs),
    /// Create the TLS certificates of a cluster, for its members and for people.
    Certs(certs::CertsArgs),
    /// Create new certificates for all members of a running cluster.
    ///
    /// Each certificate contains the member's addresses, and all host names and addresses of the
    /// certificate that the member is using now. The command only writes files. To install them,
    /// see docs/tasks/certificates.md.
    Renew(renew::RenewArgs),
    /// Kill PostgreSQL when its lease expires. Started automatically by `pg_replica run`.
    #[command(hide = true)]
    Guard(guard::GuardArgs),
    /// Turn an existing PostgreSQL service into a member of a cluster. Started automatically by the
    /// extension.
    #[command(hide = true, name = "take-over")]
    BecomeMember(BecomeMemberArgs),
    /// Write the man pages and the shell completions.
    #[command(hide = true)]
    PackageFiles(package_files::PackageFilesArgs),
    /// Start PostgreSQL in a container. The entrypoint of the container image.
    Container(ContainerArgs),
    /// The subcommands that talk to a running cluster.
    #[command(flatten)]
    Cluster(cluster::ClusterCommand),
    /// Print the SQL script that creates an event log for your own programs.
    ///
    /// To create the event log in the database `app`: `pg_replica event-log | psql -d app`.
    EventLog,
    /// Print the versions of pg_replica, its data format and its protocol.
    Version,
}

const EXAMPLES: &str = "\
To try it out on this host:
    pg_replica demo
To set up a member of your own cluster:
    pg_replica init --help
To watch a simulated network partition, in a checkout of the source code:
    cargo run -p sim -- run scenarios/quorum/quorum-partitioned-primary.toml --trace";

impl CliCommand {
    fn run(self) -> Result<(), CliError> {
        match self {
            Self::Demo(subcommand) => subcommand.run(),
            Self::Run(subcommand) => subcommand.run(),
            Self::Router(subcommand) => subcommand.run(),
            Self::Init(subcommand) => subcommand.run(),
            Self::Check(subcommand) => subcommand.run(),
            Self::Adopt(subcommand) => subcommand.run(),
            Self::Drill(subcommand) => subcommand.run(),
            Self::Restore(subcommand) => subcommand.run(),
            Self::PgBackRest(subcommand) => subcommand.run(),
            Self::Certs(subcommand) => subcommand.run(),
            Self::Renew(subcommand) => subcommand.run(),
            Self::Guard(subcommand) => subcommand.run(),
            Self::BecomeMember(subcommand) => subcommand.run(),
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
            Self::Version => {
                let Release { version, level } = Release::THIS;
                print(&format!("pg_replica {version}\nlevel {level}\n"));
                Ok(())
            }
        }
    }
}

/// Runs the program with the arguments of this process.
#[must_use]
pub fn main() -> ExitCode {
    let mut command_line = help::command_line();
    let parsed = Cli::from_arg_matches(&command_line.get_matches_mut());
    let subcommand = match parsed.unwrap_or_else(|error| error.exit()).subcommand {
        Some(subcommand) => subcommand,
        None if is_called_node() => CliCommand::Demo(DemoArgs::default()),
        None => {
            // An error means that nobody reads the output any more.
            let _ = command_line.print_help();
            return ExitCode::SUCCESS;
        }
    };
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

/// Whether the program was started as `node`, as by `cargo run --bin node`. The name decides, so
/// that a copy of `node` that is installed as `pg_replica` does not start a demo by surprise.
fn is_called_node() -> bool {
    std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with("node"))
}
