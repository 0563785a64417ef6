//! `pg_replica history`: what happened to the cluster, how long clients could not write, and
//! who ordered what.

use clap::Args;
use pg_replica_node::api::duration_text;
use serde_json::{Value, json};

use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::{cell, print_json, print_line, table, time};

/// The arguments of `pg_replica history`.
#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    pub(super) api: ApiArgs,
    /// Show the newest NUMBER events, outages and orders.
    #[arg(long, value_name = "NUMBER", default_value_t = 20)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(super) limit: u32,
}

pub(super) async fn run(args: &HistoryArgs, client: &ApiClient) -> Result<(), ClientError> {
    let limit = args.limit;
    let history: Value = match client.get(&format!("/audit?limit={limit}")).await {
        Ok(history) => history,
        // No member can read its event log. The latest events are known without it.
        Err(why) => {
            let events: Value = client.get(&format!("/events?limit={limit}")).await?;
            eprintln!("only the latest events are available: {why}");
            json!({ "events": events })
        }
    };
    if client.json() {
        print_json(&history);
    } else {
        print_line(&text(&history));
    }
    Ok(())
}

/// One table for each part that is not empty, the oldest rows first.
pub(super) fn text(history: &Value) -> String {
    let part = |name: &str, heading: &[&str], row: fn(&Value) -> Vec<String>| {
        let rows = history[name].as_array().filter(|rows| !rows.is_empty())?;
        let heading = heading.iter().map(|column| (*column).to_owned()).collect();
        let rows: Vec<Vec<String>> = std::iter::once(heading).chain(rows.iter().map(row)).collect();
        Some(table(&rows))
    };
    let parts = [
        part(
            "availability",
            &["MONTH", "AVAILABLE", "WITHOUT WRITES", "OUTAGES", "SWITCHOVERS"],
            |of| {
                let percent = of["percent"].as_f64();
                vec![
                    cell(&of["month"]),
                    percent.map_or_else(|| "-".into(), |percent| format!("{percent:.4} %")),
                    span(&of["ms_without_writes"]),
                    cell(&of["outages"]),
                    cell(&of["switchovers"]),
                ]
            },
        ),
        part("outages", &["NO WRITES SINCE (UTC)", "FOR", "PRIMARY", "BECAUSE"], |outage| {
            let next = outage["next_primary"].as_str().unwrap_or("none yet");
            vec![
                time(&outage["began_at"]),
                span(&outage["ms"]),
                format!("{} -> {next}", cell(&outage["former_primary"])),
                cell(&outage["reason"]),
            ]
        }),
        part("orders", &["ORDERED AT (UTC)", "BY", "ORDER", "OUTCOME"], |order| {
            let message = order["message"].as_str().filter(|text| !text.is_empty());
            let outcome = cell(&order["outcome"]);
            vec![
                time(&order["given_at"]),
                cell(&order["ordered_by"]),
                cell(&order["order"]),
                message.map_or(outcome.clone(), |message| format!("{outcome}: {message}")),
            ]
        }),
        part("events", &["HAPPENED AT (UTC)", "EPOCH", "EVENT"], |event| {
            vec![time(&event["happened_at"]), cell(&event["epoch"]), cell(&event["event"])]
        }),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("\n")
}

fn span(ms: &Value) -> String {
    duration_text(ms.as_u64().unwrap_or_default())
}
