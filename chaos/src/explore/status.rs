//! Extracts what an operator would look for in `GET /status`: the failover forecast, the reported
//! problems and the suggested commands.

use std::time::Duration;

use pg_replica_protocol::health::{Health, HealthCode, Severity, Verdict};
use serde::Deserialize;
use serde_json::Value;

/// The commands that only show something.
const HARMLESS: [&str; 4] = ["status", "explain", "history", "can-stop"];

/// What `status` says about a failure of the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promise {
    pub verdict: Verdict,
    /// Whether writes would go on.
    pub writes_continue: bool,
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
        Self {
            verdict: health(status).verdict,
            writes_continue: status["failover"]["writes_continue"] == true,
            expected,
            complaints,
        }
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

/// The verdict and the failing checks. The verdict is UNKNOWN if no member has answered.
#[must_use]
pub fn health(status: &Value) -> Health {
    Health::deserialize(status).unwrap_or_default()
}

/// What blocks single members, or what they are still doing.
#[must_use]
pub fn troubles_of_members(status: &Value) -> Vec<String> {
    let checks = health(status).checks.into_iter();
    let troubles = checks.filter(|check| {
        check.code.blocks_member()
            || check.code == HealthCode::EventLogFailing
            || check.severity > Severity::Warning
    });
    troubles.map(|check| check.to_string()).chain(work_in_progress(status)).collect()
}

/// Whether a node is rewinding, copying or starting its PostgreSQL.
#[must_use]
pub fn is_busy(status: &Value) -> bool {
    work_in_progress(status).next().is_some()
}

fn work_in_progress(status: &Value) -> impl Iterator<Item = String> {
    status["members"].as_array().into_iter().flatten().filter_map(|member| {
        Some(format!("{}: {}", member["member"].as_str()?, member["in_progress"].as_str()?))
    })
}

fn complaints(status: &Value) -> Vec<String> {
    if status.is_null() {
        // The command line says that, too.
        return vec!["no member answers".into()];
    }
    let checks = health(status).checks.into_iter().filter(|it| it.severity > Severity::Notice);
    checks.map(|check| format!("{check}. Next: `{}`. {}", check.command, check.hint)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_commands_that_change_something_are_found_in_every_complaint() {
        let check = |code: &str, command: &str, hint: &str| {
            json!({
                "code": code, "severity": "warning", "members": [], "summary": "", "details": [],
                "command": command, "hint": hint, "runbook": "",
            })
        };
        let checks = [
            check("REPAIR_FAILING", "journalctl", "Run `pg_replica reinit n2`."),
            check("FAILOVER_PAUSED", "pg_replica resume", ""),
            check("STANDBY_NOT_READY", "pg_replica explain n3", ""),
        ];
        let promise = Promise::of(&json!({"verdict": "DEGRADED", "checks": checks}));
        assert!(!promise.writes_continue);
        assert_eq!(promise.commands(), ["pg_replica reinit n2", "pg_replica resume"]);
    }

    #[test]
    fn a_cluster_without_a_primary_promises_nothing() {
        assert!(!Promise::of(&json!({"failover": null})).writes_continue);
        assert!(Promise::of(&json!({"failover": {"writes_continue": true}})).writes_continue);
    }
}
