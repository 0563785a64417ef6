//! The subcommands that talk to a running cluster, through the HTTP API of any node.
//!
//! They ask for confirmation where needed, send a request, and print the response: tables for
//! people, JSON for programs. All decisions and explanations come from the node.

mod config;
mod confirm;
mod explain;
mod failover;
mod history;
mod members;
mod operator_request;
mod pause;
mod recover;
mod replace;
mod restart;
mod rights;
mod status;
mod switchover;
#[cfg(test)]
mod tests;

use clap::Subcommand;

use crate::client::{ApiClient, ClientError};

pub(super) use confirm::confirm;

const EPOCH: &str =
    "The epoch counts the elections of a primary. Each failover or switchover adds 1.";

/// The subcommands with their arguments.
#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    /// Show the members, their state, and whether they can take over.
    #[command(after_help = EPOCH)]
    Status(status::StatusArgs),
    /// Show what happened to the cluster.
    ///
    /// Lists outages and their causes, orders and who gave them, the latest events, and the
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
    Recover(recover::RecoverArgs),
    /// Switch off automatic failover.
    ///
    /// A primary that loses contact with the majority of the members is still stopped, so that
    /// there are never two primaries.
    Pause(pause::PauseArgs),
    /// Switch on automatic failover again.
    Resume(pause::PauseArgs),
    /// Restart PostgreSQL on a member, for example to apply changed parameters.
    Restart(restart::RestartArgs),
    /// Reload the configuration of PostgreSQL on a member.
    Reload(operator_request::MemberArgs),
    /// Replace the data of a standby with a new base backup.
    Reinit(operator_request::MemberArgs),
    /// Delete the data directories and WAL that a base backup or a rewind has moved aside.
    Purge(operator_request::MemberArgs),
    /// Show or change the settings that all members share.
    Config(config::ConfigArgs),
    /// Show, add, replace, tag or remove members.
    Members(members::MembersArgs),
    /// Show, grant or revoke the roles of people and tools.
    #[command(after_help = rights::ROLES)]
    Rights(rights::RightsArgs),
    /// Explain whether a member can take over, and what it is waiting for.
    Explain(explain::ExplainArgs),
}

/// Runs a subcommand.
pub(super) async fn run(subcommand: CliCommand) -> Result<(), ClientError> {
    match subcommand {
        CliCommand::Status(args) => status::run(&args, &ApiClient::new(&args.api)).await,
        CliCommand::History(args) => history::run(&args, &ApiClient::new(&args.api)).await,
        CliCommand::Switchover(args) => switchover::run(&args, &ApiClient::new(&args.api)).await,
        CliCommand::Failover(args) => failover::run(&args, &ApiClient::new(&args.api)).await,
        CliCommand::Recover(args) => recover::run(&args, &ApiClient::new(&args.api)).await,
        CliCommand::Pause(args) => pause::run(true, &ApiClient::new(&args.api)).await,
        CliCommand::Resume(args) => pause::run(false, &ApiClient::new(&args.api)).await,
        CliCommand::Restart(args) => restart::run(&args, &ApiClient::new(&args.api)).await,
        CliCommand::Reload(args) => operator_request::reload(&args).await,
        CliCommand::Reinit(args) => operator_request::reinitialise(&args).await,
        CliCommand::Purge(args) => operator_request::purge(&args).await,
        CliCommand::Config(args) => config::run(&args, &ApiClient::new(&args.api)).await,
        CliCommand::Members(args) => members::run(&args, &ApiClient::new(&args.api)).await,
        CliCommand::Rights(args) => rights::run(&args, &ApiClient::new(&args.api)).await,
        CliCommand::Explain(args) => explain::run(&args, &ApiClient::new(&args.api)).await,
    }
}
