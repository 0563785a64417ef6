//! `pg_replica members replace`: replaces a member with a newly installed one.

use std::time::Duration;

use clap::Args;
use pg_replica_host::OsClock;
use pg_replica_node::api::{MemberRole, MemberStatus, RoutePage, Status};
use pg_replica_node::env::Clock;
use pg_replica_node::http::HttpRequest;
use pg_replica_protocol::ids::NodeId;
use serde_json::{Value, json};

use super::confirm;
use super::members::wait_for_voter_removal;
use crate::client::{ApiClient, ClientError};
use crate::config::{API_PORT, Address};
use crate::replacement::{
    Replacement, ReplacementStep, host_before, is_alive, name_after, name_before,
};
use crate::screen::print_error;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `pg_replica members replace`.
#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    /// Name of the member, such as db3.
    member: String,
    /// The new member's host. The port numbers stay the same [default: the old member's host].
    #[arg(long)]
    host: Option<String>,
    /// The new member's number, as set in its configuration file [default: read from the new
    /// member's API on port 8008].
    #[arg(long, value_name = "N")]
    number: Option<u64>,
    /// Skip the confirmation prompt.
    #[arg(long, short)]
    yes: bool,
}

pub(super) async fn run(args: &ReplaceArgs, client: &ApiClient) -> Result<Value, ClientError> {
    let status = client.status().await?;
    let (name, replacement) = plan(args, &status).await?;
    let host = replacement.address.host();
    let old = replacement.old.0;
    confirm(&format!("Replace {name} (number {old}) with the new member at {host}?"), args.yes)?;
    let mut last_printed = String::new();
    loop {
        let status = client.status().await?;
        let new = status.members.iter().find(|it| it.number == replacement.new);
        let is_copying = new.is_some_and(|new| new.is_joining && status.primary.is_some());
        match replacement.next_step(&status) {
            ReplacementStep::Done if new.is_none() => {
                return Err(ClientError::Refused(format!(
                    "{name} was removed while the replacement was in progress"
                )));
            }
            ReplacementStep::Done => {
                wait_for_voter_removal(client, &name_after(&name, replacement.old)).await?;
                let rest = if is_copying { ", and is copying the database" } else { "" };
                return Ok(json!({ "message": format!("{name} is now at {host}{rest}") }));
            }
            ReplacementStep::Send(request) => {
                let is_removal = request.method == "DELETE";
                match client.send_request(request).await {
                    // The response lists the secrets that the old host still holds.
                    Ok(response) if is_removal => {
                        print_error(response["message"].as_str().unwrap_or_default());
                    }
                    Ok(_) => {}
                    // The old member may be needed until the new one has the data.
                    Err(ClientError::Refused(_)) if is_copying => {}
                    Err(why) => {
                        print_error("The replacement is not complete; run the command again.");
                        return Err(why);
                    }
                }
            }
            ReplacementStep::Wait => {}
        }
        if let Some(progress) = new
            .and_then(|new| progress_of(&status, new))
            .filter(|progress| *progress != last_printed)
        {
            print_error(&format!("{name}: {progress}"));
            progress.clone_into(&mut last_printed);
        }
        OsClock.sleep_until(OsClock.now() + POLL_INTERVAL).await;
    }
}

/// Describes the new member's current activity or blocker, for use in progress messages.
fn progress_of(status: &Status, new: &MemberStatus) -> Option<String> {
    if new.report_age_ms.is_some() && !is_alive(new) {
        return Some(
            "the new member has stopped responding; start pg_replica on its host again".into(),
        );
    }
    let blocker = status.health.blocker_of(&new.member);
    blocker.map(ToString::to_string).or_else(|| new.in_progress.clone())
}

/// Validates the replacement before anything is changed. Returns the member's name and the plan.
async fn plan(args: &ReplaceArgs, status: &Status) -> Result<(String, Replacement), ClientError> {
    // Look for an interrupted replacement, in which the old member has already been renamed.
    // Another member may now have the original name. Member numbers always increase, so that member
    // can be the successor only if it has a higher number.
    let holder = status.member(&args.member).map(|it| it.number);
    let is_being_replaced = |it: &&MemberStatus| {
        name_before(it) == args.member && holder.is_none_or(|holder| holder > it.number)
    };
    let in_progress = status.members.iter().find(is_being_replaced);
    let old = in_progress.or_else(|| status.member(&args.member)).ok_or_else(|| {
        let why = format!("{} is not a member; see `pg_replica members list`", args.member);
        ClientError::Usage(why)
    })?;
    let name = name_before(old).to_owned();
    let successor = status.member(&name).filter(|it| it.number != old.number);
    let host = args.host.clone().unwrap_or_else(|| host_before(successor.unwrap_or(old)));
    let address = at_host(&host, &old.address)?;
    let postgres =
        (old.role != MemberRole::Witness).then(|| at_host(&host, &old.postgres)).transpose()?;
    let new = number_of_node(&address.to_string(), args.number).await?;
    let refusal = if status.primary.as_ref() == Some(&old.member) {
        format!("{name} is the primary; switch over to another member first")
    } else if let Some(other) = successor.filter(|it| it.number != new) {
        format!(
            "{name} is already being replaced by the member at {}; to use a different host, first \
             run `pg_replica members remove {name}`",
            other.address
        )
    } else if new == old.number && is_alive(old) {
        format!(
            "{host} is still running the current {name}; specify the replacement host with --host"
        )
    } else if successor.is_none() && new.0 < status.next_number {
        format!(
            "pg_replica at {host} is configured with member number {}, but a new member needs {} \
             or higher; generate new files with `pg_replica init --join`, and start the new member \
             with empty directories",
            new.0, status.next_number
        )
    } else if is_alive(old) && old.address == address.to_string() {
        format!(
            "{name} was running on {host} a moment ago; stop the old member, or specify the new \
             host with --host"
        )
    } else {
        return Ok((name, Replacement { old: old.number, new, address, postgres }));
    };
    Err(ClientError::Refused(refusal))
}

/// Combines `host` with the port from `address`.
fn at_host(host: &str, address: &str) -> Result<Address, ClientError> {
    let port = address.rsplit(':').next().unwrap_or_default();
    let at = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    at.parse()
        .map_err(|_| ClientError::Usage(format!("{host:?} is not a valid host name or IP address")))
}

/// Returns the new member's number. Unless the user supplied the number, it is fetched from the
/// node at `address`. The response does not need to be authenticated, because the cluster later
/// checks the number against the node's certificate.
pub(super) async fn number_of_node(
    address: &str,
    given: Option<u64>,
) -> Result<NodeId, ClientError> {
    if let Some(number) = given {
        return Ok(NodeId(number));
    }
    let parsed = address.parse::<Address>();
    let parsed = parsed.map_err(|why| ClientError::Usage(format!("{address:?} {why}")))?;
    let api = parsed.at_port(API_PORT).to_string();
    let response = HttpRequest::get("/route").send(&api, None, RESPONSE_TIMEOUT).await;
    let page = response.ok().and_then(|it| serde_json::from_slice::<RoutePage>(&it.body).ok());
    page.map(|page| page.member).ok_or_else(|| {
        ClientError::Refused(format!(
            "pg_replica is not responding at {api}; start the new member first, or specify its \
             number with --number"
        ))
    })
}
