//! The `pg_replica` command line, with one file per subcommand.
//!
//! Each subcommand is an argument struct with a `run` method. To add a subcommand, create its file
//! and list it in [`CliCommand`], [`CliCommand::run`] and `help::GROUPS`. The actual work belongs
//! in other modules, mostly in `src/host`.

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

use pg_replica_host::log_queue;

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
    /// Start a three-member demo cluster on this host.
    ///
    /// Runs three members in a temporary directory, along with clients that write continuously.
    /// Press Ctrl-C to stop the demo and delete the directory.
    Demo(DemoArgs),
    /// Run pg_replica on this host. Normally started by the service manager.
    Run(run::RunArgs),
    /// Route an application's sessions to the primary, even across a failover.
    ///
    /// Run the router on the application's host, and point the application at localhost.
    Router(router::RouterArgs),
    /// Generate a commented configuration file.
    Init(init::InitArgs),
    /// Check the configuration file and print the resulting settings.
    Check(check::CheckArgs),
    /// Prepare an existing database for a new cluster.
    Adopt(adopt::AdoptArgs),
    /// Rehearse a crash and a switchover, and report the impact on a client.
    ///
    /// Run this command on the primary's host. A test client connects through a router and writes
    /// numbered rows to a scratch table during the crash and the switchover. Afterward, the drill
    /// switches back to the original primary and drops the table. The faults are real, so they also
    /// affect your other clients.
    Drill(drill::DrillArgs),
    /// Restore a backup to create a new cluster or a standby.
    Restore(restore::RestoreArgs),
    /// Run pgBackRest on this host, with the cluster's repository, stanza and keys.
    #[command(name = "pgbackrest")]
    PgBackRest(pgbackrest::PgBackRestArgs),
    /// Create TLS certificates for a cluster's members and users.
    Certs(certs::CertsArgs),
    /// Create new certificates for all members of a running cluster.
    ///
    /// Each new certificate covers the member's addresses, plus all host names and addresses in the
    /// certificate that it replaces. This command only writes the files. To install them, see
    /// docs/tasks/certificates.md.
    Renew(renew::RenewArgs),
    /// Kill PostgreSQL if its lease stays expired. Started automatically by `pg_replica run`.
    #[command(hide = true)]
    Guard(guard::GuardArgs),
    /// Turn an existing PostgreSQL service into a member of a cluster. Started automatically by the
    /// extension.
    #[command(hide = true, name = "take-over")]
    BecomeMember(BecomeMemberArgs),
    /// Write the man pages and the shell completions.
    #[command(hide = true)]
    PackageFiles(package_files::PackageFilesArgs),
    /// Start PostgreSQL in a container (the image's entrypoint).
    Container(ContainerArgs),
    /// The subcommands that talk to a running cluster.
    #[command(flatten)]
    Cluster(cluster::ClusterCommand),
    /// Print the SQL script that creates an event log for your own applications.
    ///
    /// To create the event log in the database `app`, run `pg_replica event-log | psql -d app`.
    EventLog,
    /// Print the versions of pg_replica, its data format and its protocol.
    Version,
}

const EXAMPLES: &str = "\
To try it out on this host:
    pg_replica demo
To set up a member of your own cluster:
    pg_replica init --help
To watch a simulated network partition (from a source checkout):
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

/// Parses the command line and runs the requested subcommand.
#[must_use]
pub fn main() -> ExitCode {
    let mut command_line = help::command_line();
    let parsed = Cli::from_arg_matches(&command_line.get_matches_mut());
    let subcommand = match parsed.unwrap_or_else(|error| error.exit()).subcommand {
        Some(subcommand) => subcommand,
        None if is_called_node() => CliCommand::Demo(DemoArgs::default()),
        None => {
            // Ignore write errors, such as a closed pipe.
            let _ = command_line.print_help();
            return ExitCode::SUCCESS;
        }
    };
    let exit_code = match subcommand.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if !error.message.is_empty() {
                log_queue::write(format!("{}\n", error.message));
            }
            ExitCode::from(error.exit_code)
        }
    };
    log_queue::flush();
    exit_code
}

/// Whether the binary was invoked as `node`, for example by `cargo run --bin node`. The name is
/// checked at run time because the same binary may be installed as `pg_replica`. Under that name,
/// it should not start a demo by default.
fn is_called_node() -> bool {
    std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with("node"))
}
