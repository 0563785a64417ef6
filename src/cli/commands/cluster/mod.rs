//! The subcommands that manage a running cluster through any member's HTTP API.
//!
//! Each subcommand prompts for confirmation if necessary, sends a request, and prints the response
//! as text or JSON. All decisions and explanations come from the server.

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

const EPOCH: &str = "The epoch increases by one whenever a primary is elected, such as in a \
                     failover or switchover.";

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show cluster health, recommended actions and the state of each member.
    #[command(after_help = EPOCH)]
    Status(status::StatusArgs),
    /// Show the cluster's history.
    ///
    /// Lists recent events, outages, requests and monthly availability. Each outage includes its
    /// cause, and each request includes its sender.
    #[command(after_help = EPOCH)]
    History(history::HistoryArgs),
    /// Promote a standby to primary without losing data.
    Switchover(switchover::SwitchoverArgs),
    /// Fail over manually when automatic failover is paused or blocked.
    Failover(failover::FailoverArgs),
    /// Continue with the surviving members after a majority is permanently lost.
    ///
    /// The surviving members keep their data, settings and history, but any commits that did not
    /// reach them are lost. Power off the lost hosts first. If they are still running and cannot
    /// reach a surviving member, you will have two primaries.
    ForceQuorum(force_quorum::ForceQuorumArgs),
    /// Pause automatic failover.
    ///
    /// Even while failover is paused, the primary is stopped if it loses contact with a majority of
    /// the members. This ensures that there are never two primaries.
    Pause(ApiArgs),
    /// Resume automatic failover.
    Resume(ApiArgs),
    /// Check whether a member can be stopped without blocking writes.
    ///
    /// Run this before restarting pg_replica or rebooting a host. The exit code is 0 if it is safe
    /// to stop the member.
    CanStop(can_stop::CanStopArgs),
    /// Take a backup, or list existing backups.
    #[command(after_help = backup::HOW_TO_ENABLE)]
    Backup(WithSubcommand<backup::BackupCommand>),
    /// Restart PostgreSQL on one member, or on all members one at a time.
    Restart(restart::RestartArgs),
    /// Reload the PostgreSQL configuration on a member.
    Reload(member_request::MemberArgs),
    /// Rebuild a standby from a new base backup.
    ///
    /// This command requires a running primary. Without a primary, the standby might hold the best
    /// remaining copy of the data.
    Reinit(member_request::MemberArgs),
    /// Delete old data directories and WAL retained after a base backup or rewind.
    ///
    /// If a standby needs disk space for a base backup but has no retained data, this command
    /// deletes its current data directory instead.
    Purge(member_request::MemberArgs),
    /// Show or change cluster-wide settings.
    Config(WithSubcommand<config::ConfigCommand>),
    /// Show, add, replace, tag or remove members.
    Members(WithSubcommand<members::MembersCommand>),
    /// Show, grant or revoke roles for users and tools.
    #[command(after_help = access::ROLES)]
    Access(WithSubcommand<access::AccessCommand>),
    /// Show which release of pg_replica each member runs, or finalize a new release.
    ///
    /// Install a new release on one member at a time, as described in docs/tasks/minor-update.md.
    /// Until you finalize the release, you can roll members back in the same way.
    Release(WithSubcommand<release::ReleaseCommand>),
    /// Upgrade to a new major version of PostgreSQL with only seconds of downtime.
    ///
    /// The primary runs `pg_upgrade --link`, and the standbys reuse their existing table files. If
    /// any step fails, the cluster automatically rolls back to the old version. See
    /// docs/tasks/major-upgrade.md for details.
    Upgrade(upgrade::UpgradeArgs),
    /// Explain whether a member can take over, and what it is waiting for.
    Explain(explain::ExplainArgs),
}

/// Adds the connection options to a group of nested subcommands.
#[derive(Debug, Args)]
pub(crate) struct WithSubcommand<S: Subcommand> {
    #[command(subcommand)]
    command: S,
    #[command(flatten)]
    api: ApiArgs,
}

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
        ClusterCommand::Reinit(args) => member_request::reinitialize(args).await,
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
        "Automatic failover is paused. Run `pg_replica resume` to enable it again."
    } else {
        "Automatic failover has been resumed."
    };
    client.send_request(Pause(pause)).await.map(|response| client.print(&response, text))
}
