//! Formats cluster history events.

use pg_replica_protocol::ids::UnixTime;
use serde_json::Value;

/// Formats an event as a timestamp followed by a summary.
pub(crate) fn event_line(event: &Value) -> String {
    format!("{}  {}", time(&event["happened_at"]), event_summary(event))
}

/// Summarizes an event. The sender of a request comes last, so that the more important details
/// survive if the line is truncated.
pub(crate) fn event_summary(event: &Value) -> String {
    let data = &event["data"];
    if event["type"] != "request_submitted" {
        return cell(&event["event"]);
    }
    let verb = if data["outcome"] == "refused" { "refused" } else { "requested" };
    format!("{verb}: {}, by {}", cell(&data["request"]), cell(&data["by"]))
}

pub(crate) fn cell(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "-".into(),
        Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => value.to_string(),
    }
}

/// Formats a timestamp in UTC, for example `2026-12-22 21:04:40`.
pub(crate) fn time(at: &Value) -> String {
    let at = at.as_str().and_then(|text| text.parse::<UnixTime>().ok());
    let text = at.map(|at| UnixTime(at.0 / 1_000 * 1_000).to_string());
    text.map_or_else(|| "-".into(), |text| text.trim_end_matches("+00:00").to_owned())
}
