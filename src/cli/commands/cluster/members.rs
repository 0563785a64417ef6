//! `pg_replica members`: the members of the cluster.

use axum::http::Method;
use clap::{Args, Subcommand};
use pg_replica_node::api::{MemberStatus, Status};
use serde_json::{Map, Value};

use super::confirm;
use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::{print_json, print_line, table};

/// The arguments of `pg_replica members`.
#[derive(Debug, Args)]
pub(crate) struct MembersArgs {
    #[command(subcommand)]
    pub(super) command: MembersCommand,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

/// The subcommands of `pg_replica members`.
#[derive(Debug, Subcommand)]
pub(super) enum MembersCommand {
    /// Show the members with their addresses and tags.
    List,
    /// Add a member. Its node must be running, and its number must never have been used before.
    Add {
        /// Name of the new member, such as n4.
        node: String,
        /// Address at which the other members reach its node (`peers` in its configuration file).
        #[arg(long, value_name = "HOST:PORT")]
        address: String,
        /// Address at which members and clients reach its PostgreSQL. A witness has none.
        #[arg(long, value_name = "HOST:PORT", required_unless_present = "witness")]
        postgres: Option<String>,
        /// Add a witness, which votes and stores no data.
        #[arg(long)]
        witness: bool,
        /// If several standbys have the same WAL, the one with the highest priority is elected.
        #[arg(long)]
        priority: Option<u32>,
        /// This member must not become primary, not even by a switchover.
        #[arg(long)]
        no_failover: bool,
    },
    /// Change what a member is used for.
    Tag {
        /// Name of the member, such as n4.
        node: String,
        /// If several standbys have the same WAL, the one with the highest priority is elected.
        #[arg(long)]
        priority: Option<u32>,
        /// `true`: this member must not become primary, not even by a switchover. `false`: it may.
        #[arg(long)]
        no_failover: Option<bool>,
        /// `true`: `/replica` returns 503, so that load balancers send no queries to this member.
        #[arg(long)]
        no_load_balance: Option<bool>,
        /// `true`: commits wait for this member only while too few other standbys are connected.
        #[arg(long)]
        no_sync: Option<bool>,
    },
    /// Change the addresses at which the others reach a member. Change them in its own
    /// configuration file, too, and restart its node.
    Move {
        /// Name of the member, such as n4.
        node: String,
        /// New address of its node (`peers` in its configuration file).
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
        /// New address of its PostgreSQL.
        #[arg(long, value_name = "HOST:PORT")]
        postgres: Option<String>,
        /// Change the address even if the node of this member does not respond there.
        #[arg(long)]
        force: bool,
    },
    /// Remove a member. Its number cannot be used again. The primary cannot be removed; switch over
    /// first. While there is no primary, only a witness can be removed.
    Remove {
        /// Name of the member, such as n4.
        node: String,
        /// Skip the confirmation prompt.
        #[arg(long, short)]
        yes: bool,
    },
}

pub(super) async fn run(args: &MembersArgs, client: &ApiClient) -> Result<(), ClientError> {
    let response = match &args.command {
        MembersCommand::List => return list(client).await,
        MembersCommand::Add { node, address, postgres, witness, priority, no_failover } => {
            let mut body = Map::new();
            body.insert("node".into(), node.clone().into());
            body.insert("address".into(), address.clone().into());
            body.insert("witness".into(), (*witness).into());
            body.insert("no_failover".into(), (*no_failover).into());
            insert(&mut body, "postgres", postgres.clone());
            insert(&mut body, "priority", *priority);
            client.send_order(Method::POST, "/members", body).await?
        }
        MembersCommand::Tag { node, priority, no_failover, no_load_balance, no_sync } => {
            let mut body = Map::new();
            insert(&mut body, "priority", *priority);
            insert(&mut body, "no_failover", *no_failover);
            insert(&mut body, "no_load_balance", *no_load_balance);
            insert(&mut body, "no_sync", *no_sync);
            change(client, node, body).await?
        }
        MembersCommand::Move { node, address, postgres, force } => {
            let mut body = Map::new();
            insert(&mut body, "address", address.clone());
            insert(&mut body, "postgres", postgres.clone());
            insert(&mut body, "force", force.then_some(true));
            change(client, node, body).await?
        }
        MembersCommand::Remove { node, yes } => {
            let path = member_path(node)?;
            let question = format!(
                "Remove {node} from the cluster? Its data directory is kept, but its number cannot \
                 be used again."
            );
            confirm(&question, *yes)?;
            client.send_order(Method::DELETE, &path, Map::new()).await?
        }
    };
    client.print_outcome(&response);
    Ok(())
}

async fn change(
    client: &ApiClient,
    node: &str,
    body: Map<String, Value>,
) -> Result<Value, ClientError> {
    if body.is_empty() {
        return Err(ClientError::Usage("nothing to change: --help lists the options".into()));
    }
    client.send_order(Method::PATCH, &member_path(node)?, body).await
}

fn insert(body: &mut Map<String, Value>, key: &str, value: Option<impl Into<Value>>) {
    if let Some(value) = value {
        body.insert(key.to_owned(), value.into());
    }
}

fn member_path(node: &str) -> Result<String, ClientError> {
    if node.is_empty() || !node.chars().all(|letter| letter.is_ascii_alphanumeric()) {
        return Err(ClientError::Usage(format!(
            "{node:?} is not the name of a member, such as n2"
        )));
    }
    Ok(format!("/members/{node}"))
}

async fn list(client: &ApiClient) -> Result<(), ClientError> {
    if client.json() {
        let mut status: Value = client.get("/status").await?;
        print_json(&status["members"].take());
    } else {
        print_line(&text(&client.get("/status").await?));
    }
    Ok(())
}

pub(super) fn text(status: &Status) -> String {
    let heading = ["NODE", "ROLE", "ADDRESS", "POSTGRESQL", "PRIORITY", "RAFT VOTER", "TAGS"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    for member in &status.members {
        let votes = status.raft_voters.contains(&member.node);
        rows.push(vec![
            member.node.clone(),
            member.role.clone(),
            member.address.clone(),
            if member.postgres.is_empty() { "-".into() } else { member.postgres.clone() },
            member.priority.to_string(),
            if votes { "yes".into() } else { "no".into() },
            tags(member),
        ]);
    }
    table(&rows)
}

fn tags(member: &MemberStatus) -> String {
    let all = [
        ("no_failover", member.no_failover),
        ("no_load_balance", member.no_load_balance),
        ("no_sync", member.no_sync),
    ];
    let set: Vec<&str> =
        all.into_iter().filter(|(_, is_set)| *is_set).map(|(tag, _)| tag).collect();
    if set.is_empty() { "-".into() } else { set.join(", ") }
}
