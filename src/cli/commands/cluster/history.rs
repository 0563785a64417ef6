//! `pg_replica history`: shows past events, outages and requests.

use clap::Args;
use itertools::Itertools;
use pg_replica_node::api::duration_text;
use serde_json::{Value, json};

use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::{cell, event_summary, headed_table, time, truncated};

/// The arguments of `pg_replica history`.
#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// Maximum number of recent events, outages and requests to show.
    #[arg(long, value_name = "NUMBER", default_value_t = 20)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(super) limit: u32,
    /// Do not truncate lines, and also list each request with its sender and outcome.
    #[arg(long)]
    pub(super) full: bool,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &HistoryArgs, client: &ApiClient) -> Result<(), ClientError> {
    let limit = args.limit;
    let history: Value = match client.get(&format!("/audit?limit={limit}")).await {
        Ok(history) => history,
        // No member could read the event log, so fall back to the recent events in the control
        // state.
        Err(why) => {
            let events: Value = client.get(&format!("/events?limit={limit}")).await?;
            eprintln!("only the latest events are available: {why}");
            json!({ "events": events })
        }
    };
    client.print(&history, &text(&history, args.full));
    Ok(())
}

/// Formats each non-empty section as a table, oldest rows first.
pub(super) fn text(history: &Value, is_full: bool) -> String {
    let months = ["MONTH", "AVAILABLE", "WITHOUT WRITES", "OUTAGES", "SWITCHOVERS"];
    let months = part(&history["availability"], months, |of| {
        let percent = of["percent"].as_f64().map_or("-".into(), |it| format!("{it:.4} %"));
        let without_writes = span(&of["ms_without_writes"]);
        [
            cell(&of["month"]),
            percent,
            without_writes,
            cell(&of["outages"]),
            cell(&of["switchovers"]),
        ]
    });
    let outages = ["NO WRITES SINCE (UTC)", "DURATION", "PRIMARY", "CAUSE"];
    let outages = part(&history["outages"], outages, |outage| {
        let next = outage["next_primary"].as_str().unwrap_or("none yet");
        let primaries = format!("{} -> {next}", cell(&outage["former_primary"]));
        let duration = match outage["accuracy"].as_str() {
            Some("measured") | None => span(&outage["ms"]),
            Some(bound) => format!("{bound} {}", span(&outage["ms"])),
        };
        [time(&outage["began_at"]), duration, primaries, cell(&outage["reason"])]
    });
    let requests =
        part(&history["requests"], ["REQUESTED AT (UTC)", "BY", "REQUEST", "OUTCOME"], |request| {
            let message = request["message"].as_str().filter(|text| !text.is_empty());
            let outcome = cell(&request["outcome"]);
            let outcome =
                message.map_or(outcome.clone(), |message| format!("{outcome}: {message}"));
            [
                time(&request["requested_at"]),
                cell(&request["requested_by"]),
                cell(&request["request"]),
                outcome,
            ]
        });
    let events = part(&history["events"], ["HAPPENED AT (UTC)", "EPOCH", "EVENT"], |event| {
        [time(&event["happened_at"]), cell(&event["epoch"]), event_summary(event)]
    });
    if is_full {
        return [months, outages, requests, events].into_iter().flatten().join("\n");
    }
    let text = [months, outages, events].into_iter().flatten().join("\n");
    text.lines().map(truncated).join("\n")
}

fn part<const N: usize>(
    rows: &Value,
    heading: [&str; N],
    row: fn(&Value) -> [String; N],
) -> Option<String> {
    let rows = rows.as_array().filter(|rows| !rows.is_empty())?;
    Some(headed_table(heading, rows.iter().map(row)))
}

fn span(ms: &Value) -> String {
    duration_text(ms.as_u64().unwrap_or_default())
}
