//! Reads `GET /status` as an operator would: what it promises, what it complains about, and which
//! commands it names.

use std::time::Duration;

use serde_json::Value;

/// The commands that only show something.
const HARMLESS: [&str; 3] = ["status", "explain", "history"];

/// What `status` says about a failure of the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promise {
    /// Whether writes would go on.
    pub writes_go_on: bool,
    /// After about how long. `None`: it names no time.
    pub expected: Option<Duration>,
    /// Everything that it names as wrong.
    pub complaints: Vec<String>,
}

impl Promise {
    /// Reads the page.
    #[must_use]
    pub fn of(status: &Value) -> Self {
        let complaints = complaints(status);
        let expected = status["failover"]["expected_ms"].as_u64().map(Duration::from_millis);
        Self { writes_go_on: status["failover"]["writes_go_on"] == true, expected, complaints }
    }

    /// The commands of `pg_replica` that the complaints name in backticks, and that change
    /// something.
    #[must_use]
    pub fn commands(&self) -> Vec<String> {
        let quoted = self.complaints.iter().flat_map(|text| text.split('`').skip(1).step_by(2));
        let changes = |command: &&str| {
            let name = command.strip_prefix("pg_replica ").and_then(|it| it.split(' ').next());
            name.is_some_and(|name| !HARMLESS.contains(&name))
        };
        quoted.filter(changes).map(str::to_owned).collect()
    }
}

/// What is wrong with single members, or what they wait for.
#[must_use]
pub fn troubles_of_members(status: &Value) -> Vec<String> {
    of_members(status, &["problem", "in_progress"])
}

/// Whether a node is rewinding, copying or starting its PostgreSQL.
#[must_use]
pub fn is_busy(status: &Value) -> bool {
    !of_members(status, &["in_progress"]).is_empty()
}

fn complaints(status: &Value) -> Vec<String> {
    let mut all = of_members(status, &["problem", "failover_obstacles", "waiting_for"]);
    all.extend(texts(&status["failover"]["obstacles"]).map(str::to_owned));
    all.extend(texts(&status["election_obstacle"]).map(str::to_owned));
    all.extend(texts(&status["raft_leader_unreachable"]).map(str::to_owned));
    // The command line says that, too.
    all.extend(status.is_null().then(|| "no member answers".to_owned()));
    all
}

fn of_members(status: &Value, fields: &[&str]) -> Vec<String> {
    let mut all = Vec::new();
    for member in status["members"].as_array().into_iter().flatten() {
        let node = member["node"].as_str().unwrap_or_default();
        // That the primary or a witness cannot take over is no news.
        let is_standby = member["is_primary"] != true && member["role"] != "witness";
        for field in fields.iter().filter(|field| is_standby || **field != "failover_obstacles") {
            all.extend(texts(&member[field]).map(|text| format!("{node}: {text}")));
        }
    }
    all
}

/// The text in a value, or the texts in a list.
fn texts(value: &Value) -> impl Iterator<Item = &str> {
    value.as_array().into_iter().flatten().chain([value]).filter_map(Value::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_commands_that_change_something_are_found_in_every_complaint() {
        let promise = Promise::of(&json!({
            "failover": {"writes_go_on": false, "obstacles": ["paused; run `pg_replica resume`"]},
            "members": [
                {"node": "n2", "problem": "`pg_rewind` failed; run `pg_replica reinit n2`"},
                {"node": "n3", "waiting_for": ["something; see `pg_replica explain n3`"]},
            ],
        }));
        assert!(!promise.writes_go_on);
        assert_eq!(promise.commands(), ["pg_replica reinit n2", "pg_replica resume"]);
    }

    #[test]
    fn a_cluster_without_a_primary_promises_nothing() {
        assert!(!Promise::of(&json!({"failover": null})).writes_go_on);
        assert!(Promise::of(&json!({"failover": {"writes_go_on": true}})).writes_go_on);
    }
}
