//! The cluster's health: one list of failing checks, and the verdict that follows from it.
//!
//! `status`, the web page, the SQL functions, the metrics, the alerts and the log all show this
//! list. It is built in three steps:
//!
//! 1. Each member reports [`Finding`]s about itself. A finding states a fact and gives no advice,
//!    because one member cannot tell what is safe. A standby that has stopped streaming needs a
//!    new base backup if the primary is healthy, but is the last copy if the other hosts are gone.
//! 2. `cluster` and `members` add the findings that follow from all the reports together.
//! 3. `advice` turns the findings of each [`HealthCode`] into a [`HealthCheck`].

mod advice;
mod cluster;
mod codes;
mod members;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::diagnostic;
use crate::diagnostic::{Audience, Diagnostic, ToDiagnostic};
use crate::ids::NodeId;

pub use codes::{HealthCode, Severity, Verdict};
pub use view::{ClusterView, missing_majority};

/// The page of the manual that has an entry for each code.
pub const RUNBOOK: &str = "docs/on-call/health-checks.md";

/// One reason why a check fails.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Finding {
    /// The check.
    pub code: HealthCode,
    /// The member concerned; `None` if the finding is about the whole cluster.
    pub member: Option<NodeId>,
    /// The facts. Empty if the code says it all.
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

/// A failing check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// Its stable name.
    pub code: HealthCode,
    /// How it affects the verdict.
    pub severity: Severity,
    /// The members concerned. Empty if the check is about the whole cluster.
    pub members: Vec<String>,
    /// What is wrong, in one short sentence.
    pub summary: String,
    /// The facts behind the summary.
    pub details: Vec<String>,
    /// The command to run next. It never loses a row.
    pub command: String,
    /// The member on whose host to run the command; `None` if any host will do.
    pub run_on: Option<String>,
    /// What else to do. A last resort appears only here, together with its cost.
    pub hint: String,
    /// Its entry in the manual.
    pub runbook: String,
}

impl HealthCheck {
    /// Whether the check fails for the member with this name.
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
    /// The failing checks, the most urgent first.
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

    /// The check that keeps this member from doing what the cluster requires of it.
    #[must_use]
    pub fn blocker_of(&self, member: &str) -> Option<&HealthCheck> {
        self.checks.iter().find(|check| check.code.blocks_member() && check.concerns(member))
    }
}

fn check(
    own: &[Finding],
    all: &[Finding],
    view: &ClusterView<'_>,
    audience: Audience,
) -> HealthCheck {
    let code = own[0].code;
    let members: Vec<NodeId> = own.iter().filter_map(|finding| finding.member).dedup().collect();
    let (command, run_on) = advice::next_command(&own[0], all, view);
    HealthCheck {
        code,
        severity: code.severity(),
        members: members.iter().map(ToString::to_string).collect(),
        summary: code.summary(&members, view.observer),
        details: details(own, audience),
        command,
        run_on: run_on.map(|member| member.to_string()),
        hint: advice::hint(&own[0], all, view),
        runbook: format!("{RUNBOOK}#{}", code.to_string().to_lowercase()),
    }
}

/// One line for each distinct detail, because the same mistake is often made on every host.
fn details(findings: &[Finding], audience: Audience) -> Vec<String> {
    let mut members_by_detail: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for finding in findings.iter().filter(|finding| !finding.detail.reveal().is_empty()) {
        members_by_detail.entry(finding.detail.text(audience)).or_default().extend(finding.member);
    }
    let lines = members_by_detail.into_iter().map(|(detail, members)| {
        // A detail may quote a name that a client has chosen, and ends up in a terminal.
        let detail = detail.replace(char::is_control, " ");
        if members.is_empty() { detail } else { format!("{}: {detail}", members.iter().join(", ")) }
    });
    lines.sorted().collect()
}
