//! The subcommands that talk to a running cluster, through the HTTP API of any node.
//!
//! They ask for confirmation where needed, send a request, and print the response: tables for
//! people, JSON for programs. All decisions and explanations come from the node.

mod access;
mod backup;
pub(super) mod can_stop;
mod config;
mod confirm;
mod explain;
mod failover;
mod force_quorum;
mod history;
mod member_request;
mod members;
mod release;
mod replace;
mod restart;
mod status;
mod switchover;
#[cfg(test)]
mod tests;
mod unlogged;
mod upgrade;

use clap::{Args, Subcommand};
use pg_replica_node::api::requests::Pause;

use crate::client::{ApiArgs, ApiClient, ClientError};

pub(super) use confirm::confirm;
pub(super) use unlogged::warn_of_unlogged_tables;

const EPOCH: &str =
    "The epoch counts the elections of a primary. Each failover or switchover adds 1.";

/// The subcommands with their arguments.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the health of the cluster, what to do next, and the state of each member.
    #[command(after_help = EPOCH)]
    Status(status::StatusArgs),
    /// Show what happened to the cluster.
    ///
    /// Lists outages and their causes, requests and who gave them, the latest events, and the
    /// availability of each month.
    #[command(after_help = EPOCH)]
    History(history::HistoryArgs),
    /// Make a standby the primary, without losing data.
    Switchover(switchover::SwitchoverArgs),
    /// Replace a failed primary by hand, when automatic failover is off or refused.
    Failover(failover::FailoverArgs),
    /// Go on with the remaining members after a majority is lost for good.
    ///
    /// The remaining members keep their data, settings and history. Commits that only the lost
    /// members have are lost. Switch the lost hosts off first: if they run and reach no remaining
    /// member, there are two primaries.
    ForceQuorum(force_quorum::ForceQuorumArgs),
    /// Switch off automatic failover.
    ///
    /// A primary that loses contact with the majority of the members is still stopped, so that
    /// there are never two primaries.
    Pause(ApiArgs),
    /// Switch on automatic failover again.
    Resume(ApiArgs),
    /// Say whether writes would go on if a member stopped now.
    ///
    /// Run it before you restart a node or reboot a host. The exit code is 0 for yes.
    CanStop(can_stop::CanStopArgs),
    /// Make a backup now, or list the backups.
    #[command(after_help = backup::HOW_TO_ENABLE)]
    Backup(WithSubcommand<backup::BackupCommand>),
    /// Restart PostgreSQL on one member, or on all members one at a time.
    Restart(restart::RestartArgs),
    /// Reload the configuration of PostgreSQL on a member.
    Reload(member_request::MemberArgs),
    /// Replace the data of a standby with a new base backup.
    ///
    /// This is refused unless a primary is running, because the standby may have the best copy.
    Reinit(member_request::MemberArgs),
    /// Delete the data directories and WAL that a base backup or a rewind has retained.
    ///
    /// If nothing was retained, and a base backup is waiting for disk space, this deletes the
    /// standby's current data directory instead, to make room for the new copy.
    Purge(member_request::MemberArgs),
    /// Show or change the settings that all members share.
    Config(WithSubcommand<config::ConfigCommand>),
    /// Show, add, replace, tag or remove members.
    Members(WithSubcommand<members::MembersCommand>),
    /// Show, grant or revoke the roles of people and tools.
    #[command(after_help = access::ROLES)]
    Access(WithSubcommand<access::AccessCommand>),
    /// Show which release of pg_replica each member runs, or finalize a new release.
    ///
    /// Install a new release on one member after the other, as in docs/tasks/minor-update.md. Until
    /// you finish the update, each member can go back in the same way.
    Release(WithSubcommand<release::ReleaseCommand>),
    /// Change to a newer major version of PostgreSQL, with a pause of seconds.
    ///
    /// The primary runs `pg_upgrade --link`, and the standbys keep their table files. If any step
    /// fails, the old version serves again by itself. docs/tasks/major-upgrade.md has the details.
    Upgrade(upgrade::UpgradeArgs),
    /// Explain whether a member can take over, and what it is waiting for.
    Explain(explain::ExplainArgs),
}

/// The arguments of a subcommand that has subcommands itself.
#[derive(Debug, Args)]
pub(crate) struct WithSubcommand<S: Subcommand> {
    #[command(subcommand)]
    command: S,
    #[command(flatten)]
    api: ApiArgs,
}

/// Runs a subcommand.
pub(super) async fn run(subcommand: ClusterCommand) -> Result<(), ClientError> {
    match subcommand {
        ClusterCommand::Status(args) => status::run(&args, &ApiClient::new(&args.api)).await,
        ClusterCommand::History(args) => history::run(&args, &ApiClient::new(&args.api)).await,
        ClusterCommand::Switchover(args) => {
            switchover::run(&args, &ApiClient::new(&args.api)).await
        }
        ClusterCommand::Failover(args) => failover::run(&args, &ApiClient::new(&args.api)).await,
        ClusterCommand::ForceQuorum(args) => {
            force_quorum::run(&args, &ApiClient::new(&args.api)).await
        }
        ClusterCommand::Pause(api) => pause(true, &ApiClient::new(&api)).await,
        ClusterCommand::Resume(api) => pause(false, &ApiClient::new(&api)).await,
        ClusterCommand::CanStop(args) => can_stop::run(&args, &ApiClient::new(&args.api)).await,
        ClusterCommand::Backup(args) => backup::run(args.command, &ApiClient::new(&args.api)).await,
        ClusterCommand::Restart(args) => restart::run(&args, &ApiClient::new(&args.api)).await,
        ClusterCommand::Reload(args) => member_request::reload(args).await,
        ClusterCommand::Reinit(args) => member_request::reinitialise(args).await,
        ClusterCommand::Purge(args) => member_request::purge(args).await,
        ClusterCommand::Config(args) => config::run(args.command, &ApiClient::new(&args.api)).await,
        ClusterCommand::Members(args) => {
            members::run(args.command, &ApiClient::new(&args.api)).await
        }
        ClusterCommand::Access(args) => access::run(args.command, &ApiClient::new(&args.api)).await,
        ClusterCommand::Release(args) => {
            release::run(args.command, &ApiClient::new(&args.api)).await
        }
        ClusterCommand::Upgrade(args) => upgrade::run(&args, &ApiClient::new(&args.api)).await,
        ClusterCommand::Explain(args) => explain::run(&args, &ApiClient::new(&args.api)).await,
    }
}

async fn pause(pause: bool, client: &ApiClient) -> Result<(), ClientError> {
    let text = if pause {
        "Automatic failover is off. To switch it on again: pg_replica resume"
    } else {
        "Automatic failover is on again."
    };
    client.send_request(Pause(pause)).await.map(|response| client.print(&response, text))
}
