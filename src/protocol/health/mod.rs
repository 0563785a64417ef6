//! Cluster health: a list of failing checks, and an overall verdict based on those checks.
//!
//! `status`, the web page, the SQL functions, the metrics, the alerts and the log all show this
//! list. It is built in three steps:
//!
//! 1. Each member reports [`Finding`]s about itself. A finding states a fact but gives no advice,
//!    because the safe action depends on the rest of the cluster. For example, a standby that has
//!    stopped streaming can be rebuilt if the primary is healthy. If the other hosts are gone,
//!    however, that standby holds the last copy of the data.
//! 2. `cluster` and `members` derive further findings by comparing the reports.
//! 3. The findings are grouped by [`HealthCode`] into [`HealthCheck`]s, and `advice` adds a command
//!    and a hint to each.

mod advice;
mod cluster;
mod codes;
mod members;
mod platform;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::diagnostic;
use crate::diagnostic::{Audience, Diagnostic, ToDiagnostic};
use crate::ids::NodeId;

pub use codes::{HealthCode, Severity, Verdict};
pub use platform::Platform;
pub use view::{ClusterView, missing_majority};

/// The manual page that explains each health code.
pub const RUNBOOK: &str = "docs/on-call/health-checks.md";

/// One reason why a check fails.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Finding {
    /// The check that this finding belongs to.
    pub code: HealthCode,
    /// The affected member, or `None` if the finding applies to the whole cluster.
    pub member: Option<NodeId>,
    /// Supporting facts. Empty if the code needs no further explanation.
    pub detail: Diagnostic,
}

impl ToDiagnostic for Finding {
    fn to_diagnostic(&self) -> Diagnostic {
        match self.member {
            Some(member) => diagnostic!("{}: {}", member, self.detail),
            None => self.detail.clone(),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_diagnostic().fmt(f)
    }
}

/// A failing check as it is shown to users: all findings with the same code, plus advice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The stable identifier that alerts and scripts match on.
    pub code: HealthCode,
    /// How the check affects the verdict.
    pub severity: Severity,
    /// The affected members. Empty if the check applies to the whole cluster.
    pub members: Vec<String>,
    /// What is wrong, in one short sentence.
    pub summary: String,
    /// The facts behind the summary.
    pub details: Vec<String>,
    /// The command to run next. This command never causes data loss.
    pub command: String,
    /// Where to run the command, or `None` if any host will do.
    pub run_on: Option<String>,
    /// Further advice. Risky last resorts appear only here, along with their consequences.
    pub hint: String,
    /// A link to the check's entry in the manual.
    pub runbook: String,
}

impl HealthCheck {
    /// Whether the named member is affected.
    #[must_use]
    pub fn concerns(&self, member: &str) -> bool {
        self.members.iter().any(|name| name == member)
    }

    /// The next command, and where to run it.
    #[must_use]
    pub fn next_step(&self) -> String {
        match &self.run_on {
            Some(member) => format!("Next, on {member}: {}", self.command),
            None => format!("Next: {}", self.command),
        }
    }
}

/// The summary and the details, on one line.
impl fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary)?;
        if self.details.is_empty() {
            return Ok(());
        }
        write!(f, " ({})", self.details.join("; "))
    }
}

/// The result of all checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// The worst severity among the failing checks.
    pub verdict: Verdict,
    /// The failing checks, in order of decreasing urgency.
    pub checks: Vec<HealthCheck>,
}

impl Health {
    /// Runs all checks.
    #[must_use]
    pub fn of(view: &ClusterView<'_>, audience: Audience) -> Self {
        let mut findings = BTreeSet::new();
        findings.extend(cluster::findings(view));
        findings.extend(members::findings(view));
        let findings = Vec::from_iter(findings);
        let checks: Vec<_> = findings
            .chunk_by(|one, next| one.code == next.code)
            .map(|same_code| check(same_code, &findings, view, audience))
            .collect();
        let worst = checks.iter().map(|check| check.severity).max();
        Self { verdict: worst.map_or(Verdict::Ok, Severity::verdict), checks }
    }

    /// The check with this code, if it is failing.
    #[must_use]
    pub fn failing(&self, code: HealthCode) -> Option<&HealthCheck> {
        self.checks.iter().find(|check| check.code == code)
    }

    /// The check that determines the verdict; `None` if the verdict is OK.
    #[must_use]
    pub fn most_urgent(&self) -> Option<&HealthCheck> {
        self.checks.iter().find(|check| check.severity > Severity::Notice)
    }

    /// The failing check, if any, that prevents this member from performing its assigned role.
    #[must_use]
    pub fn blocker_of(&self, member: &str) -> Option<&HealthCheck> {
        self.checks.iter().find(|check| check.code.blocks_member() && check.concerns(member))
    }
}

fn check(
    same_code: &[Finding],
    all: &[Finding],
    view: &ClusterView<'_>,
    audience: Audience,
) -> HealthCheck {
    let code = same_code[0].code;
    let members: Vec<NodeId> =
        same_code.iter().filter_map(|finding| finding.member).dedup().collect();
    let (command, run_on) = advice::next_command(&same_code[0], all, view);
    let names = view.control.names();
    HealthCheck {
        code,
        severity: code.severity(),
        members: members.iter().map(|member| names.of(*member)).collect(),
        summary: code.summary(&members, view.observer),
        details: details(same_code, audience),
        command,
        run_on: run_on.map(|member| names.of(member)),
        hint: advice::hint(&same_code[0], all, view),
        runbook: format!("{RUNBOOK}#{}", code.to_string().to_lowercase()),
    }
}

/// Formats the details. If several members report the same detail, they share one line. This
/// happens frequently, because the same mistake is often made on every host.
fn details(findings: &[Finding], audience: Audience) -> Vec<String> {
    let mut members_by_detail: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for finding in findings.iter().filter(|finding| !finding.detail.reveal().is_empty()) {
        members_by_detail.entry(finding.detail.text(audience)).or_default().extend(finding.member);
    }
    let lines = members_by_detail.into_iter().map(|(detail, members)| {
        // A detail can contain a client-supplied name. Remove control characters so that a client
        // cannot inject escape sequences into the operator's terminal.
        let detail = detail.replace(char::is_control, " ");
        if members.is_empty() { detail } else { format!("{}: {detail}", members.iter().join(", ")) }
    });
    lines.sorted().collect()
}
