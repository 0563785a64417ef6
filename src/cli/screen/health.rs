//! Formats the verdict and the failing health checks.

use std::io::{self, IsTerminal};

use itertools::Itertools;
use pg_replica_node::api::Status;
use pg_replica_protocol::health::{HealthCheck, Severity, Verdict};
use ratatui::crossterm::style::Stylize;

use super::text::{WIDTH, wrapped};

/// Whether to color the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Palette {
    Plain,
    Colored,
}

impl Palette {
    /// Enables color if standard output is a terminal and `NO_COLOR` is not set.
    pub(crate) fn of_stdout() -> Self {
        let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        if io::stdout().is_terminal() && !is_disabled { Self::Colored } else { Self::Plain }
    }

    fn paint(self, text: &str, verdict: Verdict) -> String {
        if self == Self::Plain {
            return text.into();
        }
        let painted = match verdict {
            Verdict::Ok => text.dark_green(),
            Verdict::Degraded | Verdict::Unknown => text.dark_yellow(),
            Verdict::NoWrites => text.dark_red(),
        };
        painted.bold().to_string()
    }
}

/// Formats the verdict, its cause and the suggested command as a single unwrapped line.
pub(crate) fn verdict_line(status: &Status) -> String {
    let verdict = status.health.verdict;
    match status.health.most_urgent() {
        Some(check) => format!("{verdict}: {}. {}", check.summary, check.next_step()),
        None => format!("{verdict}: clients can write, and the cluster is ready for a failover"),
    }
}

/// Formats the top of the `status` output, which gives the verdict and the most urgent check.
pub(super) fn headline(status: &Status, palette: Palette) -> String {
    let verdict = status.health.verdict;
    let mut line = verdict_line(status);
    let Some(check) = status.health.most_urgent() else { return palette.paint(&line, verdict) };
    if line.chars().count() > WIDTH {
        line = format!("{verdict}. {}\n{}", check.next_step(), field("CAUSE", &check.summary));
    }
    let mut lines = vec![palette.paint(&line, verdict), field("HINT", &check.hint)];
    lines.extend(check.details.iter().map(|detail| field("DETAIL", detail)));
    lines.push(field("SEE", &format!("{} in {}", check.code, check.runbook)));
    lines.join("\n")
}

/// Formats a failing check with its details and advice.
pub(crate) fn check_text(check: &HealthCheck, palette: Palette) -> String {
    let title = wrapped(&format!("{} {}: {}", check.severity, check.code, check.summary), 2);
    let title = match check.severity {
        Severity::Notice => title,
        Severity::Warning | Severity::Unknown | Severity::Critical => {
            palette.paint(&title, check.severity.verdict())
        }
    };
    let details = check.details.iter().map(|detail| field("DETAIL", detail));
    let place = check.run_on.as_ref().map(|member| format!(" (on {member})")).unwrap_or_default();
    let advice = [field("NEXT", &format!("{}{place}", check.command)), field("HINT", &check.hint)];
    std::iter::once(title).chain(details).chain(advice).join("\n")
}

fn field(label: &str, text: &str) -> String {
    let label = format!("  {:8}", format!("{label}:"));
    wrapped(&format!("{label}{text}"), label.len())
}
