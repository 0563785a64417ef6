//! `pg_replica status`: shows the cluster's health and the state of each member.

use std::io;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures_util::future::{Either, select};
use pg_replica_host::OsClock;
use pg_replica_node::api::{MemberStatus, Status};
use pg_replica_node::env::Clock;
use pg_replica_protocol::health::{Health, Verdict};
use pg_replica_protocol::ids::Moment;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::{self, Chart, Palette, Picture, Sample, Terminal, print_error};

/// The arguments of `pg_replica status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Refresh the status continuously at this interval [default: 1].
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "1")]
    pub watch: Option<u64>,
    /// Print only the verdict, for use as a monitoring plugin. The exit code is 0 for OK, 1 for
    /// DEGRADED, 2 for NO WRITES and 3 for UNKNOWN. If no member responds, the verdict is UNKNOWN.
    #[arg(long, conflicts_with = "watch")]
    pub check: bool,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &StatusArgs, client: &ApiClient) -> Result<(), ClientError> {
    if args.check {
        return check(client).await;
    }
    let show = || client.show("/status", |it| screen::status_text(it, Palette::of_stdout()));
    let Some(seconds) = args.watch else { return show().await };
    let interval = Duration::from_secs(seconds.max(1));
    if screen::is_usable() && !client.json() {
        return watch(client, interval).await;
    }
    loop {
        // Keep going after errors, because operators often run `--watch` during an outage.
        if let Err(error) = show().await {
            print_error(&error.to_string());
        }
        OsClock.sleep_until(OsClock.now() + interval).await;
    }
}

async fn check(client: &ApiClient) -> Result<(), ClientError> {
    let (line, health) = match client.status().await {
        Ok(status) => (screen::verdict_line(&status), status.health),
        Err(why) => (format!("{}: {why}", Verdict::Unknown), Health::default()),
    };
    client.print(&json!(health), &line);
    if health.verdict == Verdict::Ok { Ok(()) } else { Err(ClientError::Unhealthy(health.verdict)) }
}

/// The failing checks and notes shown below the chart.
fn notes(status: &Status) -> String {
    let checks = status.health.checks.iter().map(|it| format!("{it}. {}", it.next_step()));
    Vec::from_iter(checks.chain(screen::status_notes(status))).join("\n")
}

/// Shows the full-screen dashboard until the user presses `q` or the process receives SIGTERM.
async fn watch(client: &ApiClient, interval: Duration) -> Result<(), ClientError> {
    let failed = |why: io::Error| ClientError::Usage(format!("could not use the terminal: {why}"));
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut terminal = Terminal::open().map_err(failed)?;
    let shown = pin!(show_in(&mut terminal, client, interval));
    match select(shown, pin!(terminate.recv())).await {
        Either::Left((result, _)) => result.map_err(failed),
        Either::Right(_) => Ok(()),
    }
}

async fn show_in(
    terminal: &mut Terminal,
    client: &ApiClient,
    interval: Duration,
) -> io::Result<()> {
    let mut chart = Chart::default();
    let mut written: Option<(u64, Moment)> = None;
    loop {
        let (status, events) = match select(pin!(fetch(client)), pin!(terminal.quit())).await {
            Either::Left((fetched, _)) => fetched,
            Either::Right(_) => return Ok(()),
        };
        let message = status.as_ref().map_or_else(ToString::to_string, notes);
        let status = status.ok();
        let now = OsClock.now();
        if let Some(end) = status.as_ref().and_then(end_of_wal) {
            let sample = written.map_or(0, |(before, at)| {
                let ms = u64::try_from(now.since(at).as_millis()).unwrap_or(u64::MAX).max(1);
                end.saturating_sub(before) * 1_000 / ms / 1_024
            });
            let is_down = status.as_ref().is_some_and(|it| it.health.verdict == Verdict::NoWrites);
            chart.push(Sample { value: sample, is_down, outage: None });
            written = Some((end, now));
        }
        let picture = Picture {
            status: status.as_ref(),
            unit: "kB of WAL per second",
            chart: &chart,
            events: &events,
            message: &message,
            keys: &[('q', "quit".into())],
            hint: "",
        };
        terminal.draw(&picture)?;
        if terminal.key(interval).await == Some('q') {
            return Ok(());
        }
    }
}

/// Fetches the status and the latest events.
async fn fetch(client: &ApiClient) -> (Result<Status, ClientError>, Vec<String>) {
    let status = client.status().await;
    let events = client.get::<Vec<Value>>("/events?limit=50").await.unwrap_or_default();
    (status, events.iter().map(screen::event_line).collect())
}

/// The highest flush LSN of any member, which is normally the primary's.
fn end_of_wal(status: &Status) -> Option<u64> {
    let lsn = |member: &MemberStatus| {
        let (high, low) = member.flush_lsn.as_ref()?.split_once('/')?;
        let part = |text| u64::from_str_radix(text, 16).ok();
        Some((part(high)? << 32) | part(low)?)
    };
    status.members.iter().filter_map(lsn).max()
}
