//! `pg_replica can-stop`: checks whether writes would continue without a member.

use std::time::Duration;

use clap::Args;
use pg_replica_host::OsClock;
use pg_replica_node::api::{PostgresState, Status};
use pg_replica_node::env::Clock;
use serde_json::json;

use super::warn_of_unlogged_tables;
use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::print_error;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The arguments of `pg_replica can-stop`.
#[derive(Debug, Args)]
pub(crate) struct CanStopArgs {
    /// Name of the member, such as db2 [default: check each member individually].
    member: Option<String>,
    /// Maximum time to wait for the member to become safe to stop.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    wait: u32,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &CanStopArgs, client: &ApiClient) -> Result<(), ClientError> {
    let status =
        wait(client, args.member.as_deref(), Duration::from_secs(args.wait.into())).await?;
    let named = args.member.as_deref().and_then(|name| status.member(name));
    if named.is_some_and(|member| member.is_primary) {
        warn_of_unlogged_tables(&status, "stopping the primary");
    }
    let who = args.member.as_deref().unwrap_or("Any one member");
    client.print(&json!({ "can_stop": true }), &format!("{who} can stop now."));
    Ok(())
}

/// Waits until the named member is safe to stop. If no member is given, waits until any one member
/// could be stopped safely.
pub(crate) async fn wait(
    client: &ApiClient,
    member: Option<&str>,
    limit: Duration,
) -> Result<Status, ClientError> {
    let started = OsClock.now();
    let mut last_printed = None;
    let mut not_before = started;
    loop {
        let now = OsClock.now();
        match client.status().await.and_then(|status| check(&status, member).map(|()| status)) {
            Ok(status) if is_newer_than(&status, now.since(not_before)) => return Ok(status),
            Ok(_) => {}
            Err(why) if now.since(started) >= limit || matches!(why, ClientError::Usage(_)) => {
                return Err(why);
            }
            Err(why) => {
                if last_printed.as_ref() != Some(&why) {
                    print_error(&format!("waiting: {why}"));
                }
                last_printed = Some(why);
                not_before = now;
            }
        }
        OsClock.sleep_until(now + POLL_INTERVAL).await;
    }
}

fn check(status: &Status, member: Option<&str>) -> Result<(), ClientError> {
    if status.raft_leader_unreachable.is_some() || status.epoch == 0 {
        let why = "the Raft leader is unreachable, or the cluster has not been bootstrapped yet; \
                   see `pg_replica status`";
        return Err(ClientError::Refused(why.into()));
    }
    let unknown =
        |name| ClientError::Usage(format!("{name} is not a member; see `pg_replica status`"));
    let named = member.map(|name| status.member(name).ok_or_else(|| unknown(name))).transpose()?;
    let mut asked = status.members.iter().filter(|it| named.is_none_or(|named| named == *it));
    let needed = asked.find_map(|it| Some((&it.member, it.stop_blocker.as_ref()?)));
    needed.map_or(Ok(()), |(member, why)| {
        Err(ClientError::Refused(format!("{member} cannot stop now: {why}")))
    })
}

/// Whether every live member has reported within `age_max`.
///
/// A member that has just died still appears to be alive until its last report expires. If n2
/// crashed a moment before `can-stop n3` was run, we could wrongly approve stopping n3. The caller
/// therefore requires reports that were sent after the command started.
fn is_newer_than(status: &Status, age_max: Duration) -> bool {
    let mut alive = status.members.iter().filter(|it| it.state != PostgresState::Unknown);
    alive.all(|it| it.report_age_ms.map(Duration::from_millis) < Some(age_max))
}
