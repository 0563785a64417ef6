//! `pg_replica members`: lists and changes the cluster's membership.

use std::time::Duration;

use clap::{Args, Subcommand};
use pg_replica_host::OsClock;
use pg_replica_node::api::requests::{AddMember, ChangeMember, RemoveMember};
use pg_replica_node::api::{MemberStatus, Status};
use pg_replica_node::env::Clock;
use pg_replica_protocol::control::{self, MemberChange};
use pg_replica_protocol::ids::NodeId;
use serde_json::Value;

use super::confirm;
use super::replace::{self, ReplaceArgs, number_of_node};
use crate::client::{ApiClient, ClientError};
use crate::screen::{headed_table, print_json};

const VOTER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The subcommands of `pg_replica members`.
#[derive(Debug, Subcommand)]
pub(crate) enum MembersCommand {
    /// Show the members with their addresses and tags.
    List,
    /// Add a member.
    ///
    /// pg_replica must already be running on the new host. Use `pg_replica init --join` to generate
    /// the new member's configuration and certificate.
    Add(AddArgs),
    /// Replace a member. The replacement inherits the old member's name and tags.
    ///
    /// pg_replica must already be running on the new host; use `pg_replica init --join` to generate
    /// the new member's configuration and certificate. If the old member is down, it is removed
    /// immediately. Otherwise it is removed once the new member has caught up. If the command is
    /// interrupted, run it again.
    Replace(ReplaceArgs),
    /// Change a member's name, priority or tags.
    Tag(TagArgs),
    /// Change a member's advertised addresses.
    ///
    /// You must also update the member's configuration file and restart pg_replica on its host.
    Move {
        /// Name of the member, such as db4.
        member: String,
        /// New peer address (`peers` in the member's configuration file).
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
        /// New PostgreSQL address.
        #[arg(long, value_name = "HOST:PORT")]
        postgres: Option<String>,
        /// Change the address even if the member does not respond at the new address.
        #[arg(long)]
        force: bool,
    },
    /// Remove a member permanently.
    ///
    /// To remove the primary, switch over first. While there is no primary, only a witness can be
    /// removed. Shut down the member's host only if the exit code is 0. Exit code 3 means that the
    /// cluster may still need the member's vote.
    Remove {
        /// Name of the member, such as db4.
        member: String,
        /// Skip the confirmation prompt.
        #[arg(long, short)]
        yes: bool,
    },
}

/// The arguments of `pg_replica members add`.
#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// Name of the new member, such as db4.
    member: String,
    /// Address that the other members connect to (`peers` in the new member's configuration file).
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    /// PostgreSQL address that members and clients connect to. Omit this for a witness.
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "witness")]
    postgres: Option<String>,
    /// Add a witness, which votes but stores no data.
    #[arg(long)]
    witness: bool,
    /// Failover priority. Among equally up-to-date standbys, the highest priority wins.
    #[arg(long)]
    priority: Option<u32>,
    /// Never promote this member, not even in a switchover.
    #[arg(long)]
    no_failover: bool,
    /// Add a non-voting member. It is never promoted, and its failure does not affect the quorum.
    #[arg(long)]
    no_vote: bool,
    /// The new member's number, as set in its configuration file [default: read from the new
    /// member's API on port 8008].
    #[arg(long, value_name = "N")]
    number: Option<u64>,
}

/// The arguments of `pg_replica members tag`.
#[derive(Debug, Args)]
pub(crate) struct TagArgs {
    /// Name of the member, such as db4.
    member: String,
    /// New name for the member.
    #[arg(long)]
    name: Option<String>,
    /// Failover priority. Among equally up-to-date standbys, the highest priority wins.
    #[arg(long)]
    priority: Option<u32>,
    /// If `true`, this member is never promoted, not even in a switchover.
    #[arg(long)]
    no_failover: Option<bool>,
    /// If `true`, `/replica` returns 503, so that load balancers send no queries to this member.
    #[arg(long)]
    no_load_balance: Option<bool>,
    /// If `true`, this member is used as a synchronous standby only when too few other standbys are
    /// connected.
    #[arg(long)]
    no_sync: Option<bool>,
    /// If `true`, this member does not vote and is never promoted, so its failure does not affect
    /// the quorum.
    #[arg(long)]
    no_vote: Option<bool>,
    /// Delay WAL replay by this many seconds. Requires the no_vote tag.
    #[arg(long, value_name = "SECONDS")]
    delay_seconds: Option<u32>,
}

pub(super) async fn run(command: MembersCommand, client: &ApiClient) -> Result<(), ClientError> {
    let response = match command {
        MembersCommand::List => return list(client).await,
        MembersCommand::Add(args) => add(args, client).await?,
        MembersCommand::Replace(args) => replace::run(&args, client).await?,
        MembersCommand::Tag(args) => tag(args, client).await?,
        MembersCommand::Move { member, address, postgres, force } => {
            let addresses = MemberChange { address, postgres, ..MemberChange::default() };
            change(client, ChangeMember { member, change: addresses, force }).await?
        }
        MembersCommand::Remove { member, yes } => {
            check_name(&member)?;
            let question = format!(
                "Remove {member} from the cluster? Its data directory will be kept, but the host \
                 can only rejoin as a new member."
            );
            confirm(&question, yes)?;
            remove(client, member).await?
        }
    };
    client.print_outcome(&response);
    Ok(())
}

/// Waits until the member is no longer a Raft voter.
///
/// A member remains in the Raft configuration for a short time after it is removed or tagged
/// `no_vote`. Shutting down its host during that time could cost the cluster its quorum, so the
/// command must wait for the removal before reporting success.
pub(super) async fn wait_for_voter_removal(
    client: &ApiClient,
    name: &str,
) -> Result<(), ClientError> {
    let limit = OsClock.now() + VOTER_REMOVAL_TIMEOUT;
    let mut why = format!("{name} may still be a Raft voter");
    while OsClock.now() <= limit {
        match client.status().await.ok().and_then(|status| votes(&status, name)) {
            Some(false) => return Ok(()),
            Some(true) => why = format!("{name} is still a Raft voter"),
            None => {}
        }
        OsClock.sleep_until(OsClock.now() + CHECK_INTERVAL).await;
    }
    Err(ClientError::Unknown(format!(
        "the change was saved, but {why}; start or replace the members that are down, and keep \
         {name} running until `pg_replica status` no longer reports it as a voter"
    )))
}

/// Whether the named member is a Raft voter. Returns `None` if the status is inconclusive. If the
/// responding node cannot reach the Raft leader, we trust only what it reports about itself.
fn votes(status: &Status, name: &str) -> Option<bool> {
    let knows = status.raft_leader_unreachable.is_none() || status.member == name;
    let voters = &status.raft_voters;
    (knows && !voters.is_empty()).then(|| voters.iter().any(|voter| voter == name))
}

/// Resolves a member name or number to the name used in the status.
async fn shown_name(client: &ApiClient, node: &str) -> Result<String, ClientError> {
    let status = client.status().await?;
    Ok(status.member(node).map_or(node, |member| &member.member).to_owned())
}

async fn remove(client: &ApiClient, node: String) -> Result<Value, ClientError> {
    let name = shown_name(client, &node).await?;
    let response = client.send_request(RemoveMember(node)).await?;
    wait_for_voter_removal(client, &name).await?;
    Ok(response)
}

async fn add(args: AddArgs, client: &ApiClient) -> Result<Value, ClientError> {
    let AddArgs { member, address, postgres, witness, priority, no_failover, no_vote, number } =
        args;
    // The user may have given a member number instead of a name.
    let (member, name) = match member.parse::<NodeId>() {
        Ok(number) => (number.to_string(), None),
        Err(_) => (number_of_node(&address, number).await?.to_string(), Some(member)),
    };
    let new =
        AddMember { member, name, address, postgres, witness, priority, no_failover, no_vote };
    client.send_request(new).await
}

async fn tag(args: TagArgs, client: &ApiClient) -> Result<Value, ClientError> {
    let tags = MemberChange {
        name: args.name,
        priority: args.priority,
        no_failover: args.no_failover,
        no_load_balance: args.no_load_balance,
        no_sync: args.no_sync,
        no_vote: args.no_vote,
        delay_seconds: args.delay_seconds,
        ..MemberChange::default()
    };
    change(client, ChangeMember { member: args.member, change: tags, force: false }).await
}

async fn change(client: &ApiClient, request: ChangeMember) -> Result<Value, ClientError> {
    if request.change == MemberChange::default() {
        return Err(ClientError::Usage(
            "nothing to change; see --help for the available options".into(),
        ));
    }
    check_name(&request.member)?;
    let removes_vote = request.change.no_vote == Some(true);
    let node = request.change.name.clone().unwrap_or_else(|| request.member.clone());
    let response = client.send_request(request).await?;
    if removes_vote {
        wait_for_voter_removal(client, &shown_name(client, &node).await?).await?;
    }
    Ok(response)
}

/// Validates the name on the client side, because it becomes part of the URL path.
fn check_name(node: &str) -> Result<(), ClientError> {
    if node.parse::<NodeId>().is_ok() {
        return Ok(());
    }
    control::check_name(node).map_err(|why| ClientError::Usage(why.to_string()))
}

async fn list(client: &ApiClient) -> Result<(), ClientError> {
    if client.json() {
        client.get::<Value>("/status").await.map(|status| print_json(&status["members"]))
    } else {
        client.show("/status", text).await
    }
}

pub(super) fn text(status: &Status) -> String {
    let heading =
        ["MEMBER", "NUMBER", "ROLE", "ADDRESS", "POSTGRESQL", "PRIORITY", "RAFT VOTER", "TAGS"];
    let row = |member: &MemberStatus| {
        let votes = status.raft_voters.contains(&member.member);
        [
            member.member.clone(),
            member.number.0.to_string(),
            member.role.to_string(),
            member.address.clone(),
            if member.postgres.is_empty() { "-".into() } else { member.postgres.clone() },
            member.priority.to_string(),
            if votes { "yes".into() } else { "no".into() },
            tags(member),
        ]
    };
    headed_table(heading, status.members.iter().map(row))
}

fn tags(member: &MemberStatus) -> String {
    let all = [
        ("no_failover", member.no_failover),
        ("no_load_balance", member.tags.no_load_balance),
        ("no_sync", member.tags.no_sync),
        ("no_vote", member.tags.no_vote),
    ];
    let set = all.into_iter().filter(|(_, is_set)| *is_set).map(|(tag, _)| tag.to_owned());
    let delay = Some(member.tags.delay_seconds).filter(|seconds| *seconds > 0);
    let set: Vec<String> = set
        .chain(delay.map(|seconds| format!("delay {seconds} s")))
        .chain(member.zone.iter().map(|zone| format!("zone {zone}")))
        .chain(member.streams_from.iter().map(|via| format!("streams from {via}")))
        .collect();
    if set.is_empty() { "-".into() } else { set.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_cut_off_does_not_know_whether_another_one_votes() {
        let mut status = Status { member: "db5".into(), ..Status::default() };
        assert_eq!(votes(&status, "db3"), None, "the node has just started");
        status.raft_voters = vec!["db1".into()];
        assert_eq!([votes(&status, "db1"), votes(&status, "db3")], [Some(true), Some(false)]);
        status.raft_leader_unreachable = Some("cannot connect".into());
        assert_eq!([votes(&status, "db3"), votes(&status, "db5")], [None, Some(false)]);
    }
}
