//! Collects the result of a run and compares it with the plan's expectations.
//!
//! Invariants are not checked here. They must hold in every run regardless of the plan's
//! expectations, and the oracle reports any violations.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::rules::Mutant;
use serde::Serialize;

use crate::invariants::{self, Check};
use crate::record::plan_time::PlanTime;
use crate::record::recording::Recording;
use crate::record::sometimes::RareState;
use crate::scenario::{EndPrimary, Expect, Overlap, Plan, write_duration};
use crate::workload::{Ended, History, Operation};

/// A gap between two acknowledged commits counts as an outage if it is at least this long.
const OUTAGE_MIN: Duration = Duration::from_millis(300);

/// A violated invariant or an expectation that was not met.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// `I1` to `I15` for an invariant, `expect` for an expectation of the plan, `client` for a
    /// wrong answer to a client, `health` for a wrong health check, `log` for an error in the log,
    /// `R1` for a wrong forecast, `R7` for a wrong history, `R10` for a wrong verdict, or `panic`.
    pub invariant: String,
    /// When it happened, in true time.
    pub at: PlanTime,
    /// What happened, in one sentence.
    pub what: String,
}

impl Violation {
    /// Whether a client got a wrong answer, or may have. All other violations concern only
    /// progress, what the operator is told, or a scenario's own expectations.
    #[must_use]
    pub fn concerns_safety(&self) -> bool {
        !self.concerns_status()
            && !["I9", "I13", "I15", "log", "expect"].contains(&&*self.invariant)
    }

    fn concerns_status(&self) -> bool {
        self.invariant.starts_with('R')
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RunReport {
    /// The seed.
    pub seed: u64,
    /// Hash of the plan without its seed.
    pub plan_hash: u64,
    /// Hash of everything that happened. Equal hashes mean equal runs.
    pub trace_hash: u64,
    /// The requests that were answered, with their responses, if the options ask for them.
    pub messages: Vec<serde_json::Value>,
    /// Duration of the run in simulated time.
    pub virtual_time: Duration,
    /// Everything that went wrong. A run without violations is clean.
    pub violations: Vec<Violation>,
    /// The rare states that the run reached.
    pub sometimes: BTreeSet<&'static str>,
    /// The checks that could have failed in this run.
    pub applied: BTreeSet<Check>,
    /// Write outages: spans in which no client got a commit acknowledged.
    pub outages: Vec<Gap>,
    /// Number of acknowledged rows.
    pub acknowledged: u64,
    /// The longest time for which two servers could acknowledge writes. Counts only where the
    /// guarantee does not cover the faults.
    pub overlap: Duration,
    /// Number of commits that were acknowledged out of order or after the lease. Counts only where
    /// the guarantee does not cover the faults.
    pub late: u64,
    /// Number of acknowledged rows that are missing at the end.
    pub lost: u64,
    /// Number of elected primaries after the first one.
    pub failovers: u64,
    /// Number of completed rewinds.
    pub rewinds: u64,
    /// Number of completed base backups, without those of the bootstrap.
    pub base_backups: u64,
    /// When each primary was elected, and which member.
    pub primaries: Vec<(PlanTime, u64)>,
    /// The primary at the end.
    pub primary: Option<u64>,
    /// The operator's requests and how each ended.
    pub requests: Vec<String>,
    /// The trace in the detail that the options ask for.
    pub trace: Vec<String>,
    /// The important events, if the options ask for a trace in any detail.
    #[serde(skip)]
    pub important: Vec<ImportantEvent>,
    /// The CPU time that the run took. This is the only value that the seed does not determine.
    #[serde(skip)]
    pub cpu_time: Duration,
    /// The recording for a timeline, if the options ask for it.
    #[serde(skip)]
    pub recording: Option<Box<Recording>>,
}

/// An important event of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportantEvent {
    /// When it happened.
    pub at: PlanTime,
    /// The member that reported it. `None`: it was done to the cluster, as a fault or a request.
    pub member: Option<NodeId>,
    /// What happened.
    pub what: String,
}

impl fmt::Display for ImportantEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.at.as_secs_f64();
        match self.member {
            Some(member) => write!(f, "{seconds:>8.3}s  {member:<4} {}", self.what),
            None => write!(f, "{seconds:>8.3}s  ---- {} ----", self.what),
        }
    }
}

/// How the members of a run communicate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum WorldKind {
    /// Simulated messages between the members (fast).
    #[default]
    Messages,
    /// The real transport, TLS and HTTP interface over simulated TCP.
    Sockets,
    /// The same over the TCP of turmoil, another simulator. It knows fewer faults.
    Turmoil,
}

impl WorldKind {
    /// The name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Messages => "messages",
            Self::Sockets => "sockets",
            Self::Turmoil => "turmoil",
        }
    }
}

/// How much of the trace a report contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum TraceDetail {
    /// No trace.
    #[default]
    None,
    /// The important events only.
    Brief,
    /// Every event, with the state of each member beside it.
    All,
}

/// Options of a run that are not part of its plan.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunOptions {
    /// How much of the trace to report.
    pub trace: TraceDetail,
    /// Record the run, so that a timeline can be drawn.
    pub record: bool,
    /// Keep the messages between members. Only the messages world does that.
    pub messages: bool,
    /// The safety rule to break. `None`: the one that the plan names, if any.
    pub mutant: Option<Mutant>,
    /// Add randomness that no seed controls, to test the check of determinism.
    pub canary: bool,
    /// How the members communicate.
    pub world: WorldKind,
}

/// A function that runs a plan.
pub type Runner = fn(&Plan, &RunOptions) -> RunReport;

/// The message of a panic, in one line.
#[must_use]
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("panic without a message").replace('\n', " ")
}

/// What the world measured during a run, besides invariants. Times count from the clients' start.
#[derive(Clone, Debug, Default)]
pub struct Measured {
    /// When clients received the acknowledgments of their commits, in order.
    pub commits: Vec<Duration>,
    /// The same, without clients that a partition separates from a majority of the hosts. Commits
    /// of those clients could hide that nobody could write on the majority's side.
    pub served: Vec<Duration>,
    /// When all faults had healed.
    pub healed: Duration,
    /// When the run ended.
    pub ended: Duration,
    /// The first primary that clients used.
    pub first_primary: Option<NodeId>,
    /// The last one.
    pub last_primary: Option<NodeId>,
    /// Number of acknowledged rows.
    pub acknowledged: u64,
    /// As in [`RunReport`].
    pub overlap: Duration,
    /// As in [`RunReport`].
    pub late: u64,
    /// Number of acknowledged rows that are missing at the end.
    pub lost: u64,
    /// Number of elected primaries after the first one.
    pub failovers: u64,
    /// Number of completed rewinds.
    pub rewinds: u64,
    /// Number of completed base backups, without those of the bootstrap.
    pub base_backups: u64,
    /// How often a running server read its configuration again, for a parameter or an operator.
    pub reloads: u64,
    /// Requests that ended differently than the plan expects, one sentence each.
    pub wrong_answers: Vec<String>,
    /// The rare states that the run reached.
    pub sometimes: BTreeSet<RareState>,
}

/// A span without an acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Gap {
    /// When the last commit before it was acknowledged.
    pub from: Duration,
    /// Length of the span.
    pub lasted: Duration,
}

/// All outages between these commits that end at or after the start of `span` and begin before its
/// end. `ended` closes the last one. The world stops members once more after the plan's duration,
/// to test that a majority is enough; callers exclude that part through `span`.
#[must_use]
pub fn gaps(commits: &[Duration], ended: Duration, span: (Duration, Duration)) -> Vec<Gap> {
    let mut gaps = Vec::new();
    let mut last = commits.first().copied().unwrap_or_default();
    for at in commits.iter().copied().chain([ended]) {
        let lasted = at.saturating_sub(last);
        if lasted >= OUTAGE_MIN && at >= span.0 && last < span.1 {
            gaps.push(Gap { from: last, lasted });
        }
        last = last.max(at);
    }
    gaps
}

impl Measured {
    /// Adds the acknowledged commits of the clients. `cut_off` says which clients were separated
    /// from a majority of the hosts, from which time on. Times are converted to times since
    /// `began`.
    pub fn hear(
        &mut self,
        history: &History,
        cut_off: &BTreeMap<Duration, BTreeSet<u32>>,
        began: Duration,
    ) {
        let in_touch = |operation: &&Operation| {
            let latest = cut_off.range(..=operation.ended_at).next_back();
            latest.is_none_or(|(_, clients)| !clients.contains(&operation.row.client))
        };
        let told = || history.operations().iter().filter(|o| o.ended == Ended::Acknowledged);
        let since = |operation: &Operation| operation.ended_at.saturating_sub(began);
        self.commits = told().map(since).collect();
        self.served = told().filter(in_touch).map(since).collect();
        self.commits.sort();
        self.served.sort();
    }

    /// The write outages from the plan's first event on.
    #[must_use]
    pub fn outages(&self, plan: &Plan) -> Vec<Gap> {
        let first = plan.events.first().map_or(Duration::ZERO, |event| event.at);
        gaps(&self.served, self.ended, (first, plan.duration))
    }

    /// Compares the measurements with what the plan expects. Returns the violations `found` during
    /// the run in order of time, followed by the unmet expectations, which are known at the end
    /// only.
    #[must_use]
    pub fn judge(&self, plan: &Plan, found: Vec<Violation>) -> Vec<Violation> {
        let mut all = found;
        all.sort_by_key(|violation| violation.at);
        all.extend(self.unmet(plan));
        all
    }

    fn unmet(&self, plan: &Plan) -> Vec<Violation> {
        let expect = &plan.expect;
        let mut unmet = Vec::new();
        let mut add_unmet = |at: Duration, what: String| {
            unmet.push(Violation { invariant: "expect".into(), at: at.into(), what });
        };
        if let Some(within) = expect.writable_within {
            let gaps = self.outages(plan);
            for Gap { from, lasted } in gaps.into_iter().filter(|gap| gap.lasted > within) {
                let (gap, within) = (write_duration(lasted), write_duration(within));
                add_unmet(from, format!("no commit was acknowledged for {gap}; limit: {within}"));
            }
        }
        if let Some(after) = expect.writable_after {
            let next = self.served.iter().find(|at| **at >= self.healed);
            if next.is_none_or(|at| *at > self.healed + after) {
                let after = write_duration(after);
                add_unmet(
                    self.healed,
                    format!("no commit was acknowledged within {after} after the faults ended"),
                );
            }
        }
        for (from, to) in &expect.silent {
            if let Some(at) = self.commits.iter().find(|at| (*from..*to).contains(*at)) {
                add_unmet(*at, "a commit was acknowledged in a span where none is expected".into());
            }
        }
        for sentence in self.unmet_in_the_end(expect) {
            add_unmet(self.ended, sentence);
        }
        for answer in &self.wrong_answers {
            add_unmet(self.ended, answer.clone());
        }
        unmet
    }

    fn unmet_in_the_end(&self, expect: &Expect) -> Vec<String> {
        let mut unmet = Vec::new();
        let overlap_most = match expect.overlap {
            Overlap::None => Some(Duration::ZERO),
            Overlap::AtMost(most) => Some(most),
            Overlap::Reported => None,
        };
        if let Some(most) = overlap_most.filter(|most| self.overlap > *most) {
            let (overlap, most) = (write_duration(self.overlap), write_duration(most));
            unmet.push(format!(
                "two servers could acknowledge writes at the same time for {overlap}; at most \
                 {most} allowed"
            ));
        }
        if let Some(most) = expect.lost_acknowledged
            && self.lost > most
        {
            let lost = self.lost;
            unmet.push(format!("{lost} acknowledged rows are lost; at most {most} allowed"));
        }
        let counts = [
            ("failovers", self.failovers, expect.failovers),
            ("rewinds", self.rewinds, expect.rewinds),
            ("base backups", self.base_backups, expect.base_backups),
            ("reloads", self.reloads, expect.reloads),
        ];
        for (what, count, bounds) in counts {
            if let Some(bounds) = bounds
                && !bounds.holds(count)
            {
                unmet.push(format!("{count} {what}; expected {bounds}"));
            }
        }
        let named = |node: Option<NodeId>| node.map_or("no member".into(), |node| node.to_string());
        let (first, last) = (named(self.first_primary), named(self.last_primary));
        let right = match expect.primary {
            None => true,
            Some(EndPrimary::Same) => self.last_primary == self.first_primary,
            Some(EndPrimary::Other) => {
                self.last_primary.is_some() && self.last_primary != self.first_primary
            }
            Some(EndPrimary::Node(node)) => self.last_primary == Some(node),
        };
        if !right {
            unmet.push(format!("at the end {last} is the primary; at the start it was {first}"));
        }
        for state in &expect.sometimes {
            if !self.sometimes.contains(state) {
                unmet.push(format!("the expected rare state `{state}` was not reached"));
            }
        }
        unmet
    }
}

impl RunReport {
    /// Adapts the report of a plan that breaks a rule and names the violation that must come first.
    /// If it came first, the run is clean. Otherwise the report contains only that mismatch.
    #[must_use]
    pub fn with_expected_violation(mut self, plan: &Plan) -> Self {
        let Some(wanted) = &plan.expect.violation else { return self };
        let first = self.first_violation_for(wanted);
        if first.is_some_and(|first| first.invariant == *wanted) {
            self.violations.clear();
            return self;
        }
        let other = first.map_or("there was none".into(), ToString::to_string);
        let at = first.map_or_else(|| plan.duration.into(), |first| first.at);
        let what = format!("expected {wanted} as the first violation, but: {other}");
        self.violations = vec![Violation { invariant: "expect".into(), at, what }];
        self
    }

    /// The violation that a mutant's scenario compares with the `wanted` one. A broken rule often
    /// misleads `status` as well, which counts only if the scenario is about that.
    #[must_use]
    pub fn first_violation_for(&self, wanted: &str) -> Option<&Violation> {
        self.violations.iter().find(|it| !it.concerns_status() || it.invariant == wanted)
    }

    #[must_use]
    pub fn longest_outage(&self) -> Duration {
        self.outages.iter().map(|gap| gap.lasted).max().unwrap_or_default()
    }

    /// Whether nothing went wrong.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.violations.is_empty()
    }
}

/// The violation of a cluster that was never completely up, before any fault.
pub const CLUSTER_NOT_READY: &str = "the cluster did not start completely";

impl Violation {
    /// A violation that the oracle found, with its time relative to the clients' start at `began`.
    #[must_use]
    pub fn found(found: &invariants::Violation, began: Duration) -> Self {
        let (invariant, what) = (found.invariant.to_string(), found.what.clone());
        Self { invariant, at: PlanTime::of(found.at, began), what }
    }

    /// Violations of the same kind count as the same failure. The kind of an invariant's violation
    /// is its number, where a cluster that never started is a kind of its own. Other violations can
    /// have many causes, so their text without numbers belongs to the kind.
    #[must_use]
    pub fn kind(&self) -> String {
        let is_digit = |c: char| c.is_ascii_digit();
        if self.invariant.strip_prefix('I').is_some_and(|number| number.chars().all(is_digit)) {
            let at_start =
                if self.what.starts_with(CLUSTER_NOT_READY) { " at the start" } else { "" };
            return format!("{}{at_start}", self.invariant);
        }
        let words = self.what.split(|c: char| !c.is_alphabetic()).filter(|word| !word.is_empty());
        let words: Vec<&str> = words.collect();
        format!("{}: {}", self.invariant, words.join(" "))
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}: {}", self.invariant, self.at, self.what)
    }
}

impl fmt::Display for RunReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.trace {
            writeln!(f, "{line}")?;
        }
        for request in &self.requests {
            writeln!(f, "request      {request}")?;
        }
        for Gap { from, lasted } in &self.outages {
            let (from, lasted) = (from.as_secs_f64(), lasted.as_secs_f64());
            writeln!(f, "outage       no commit for {lasted:.2} s, from {from:.2}s")?;
        }
        writeln!(
            f,
            "seed {}: simulated {:.1} s, {} rows acknowledged, {} lost, {} failovers, {} rewinds, \
             {} base backups, longest write outage {:.2} s",
            self.seed,
            self.virtual_time.as_secs_f64(),
            self.acknowledged,
            self.lost,
            self.failovers,
            self.rewinds,
            self.base_backups,
            self.longest_outage().as_secs_f64()
        )?;
        if self.overlap > Duration::ZERO || self.late > 0 {
            writeln!(
                f,
                "outside the guarantee: two servers could acknowledge writes for {:.3} s, {} \
                 commits were acknowledged too late",
                self.overlap.as_secs_f64(),
                self.late
            )?;
        }
        writeln!(f, "plan hash {:016x}, trace hash {:016x}", self.plan_hash, self.trace_hash)?;
        if !self.sometimes.is_empty() {
            let names: Vec<&str> = self.sometimes.iter().copied().collect();
            writeln!(f, "rare states reached: {}", names.join(", "))?;
        }
        for violation in &self.violations {
            writeln!(f, "VIOLATION  {violation}")?;
        }
        write!(f, "{}", if self.is_clean() { "no violations" } else { "FAILED" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_ends_with_the_next_commit_or_the_run() {
        let ms = Duration::from_millis;
        let commits = [0, 100, 1_900, 2_000].map(ms);
        let lengths = |from, until| -> Vec<u128> {
            let gaps = gaps(&commits, ms(3_000), (from, until));
            gaps.into_iter().map(|gap| gap.lasted.as_millis()).collect()
        };
        assert_eq!(lengths(Duration::ZERO, Duration::MAX), [1_800, 1_000]);
        assert_eq!(lengths(ms(2_500), Duration::MAX), [1_000]);
        assert_eq!(lengths(Duration::ZERO, ms(2_000)), [1_800]);
    }

    #[test]
    fn violations_are_sorted_by_time_and_unmet_expectations_come_last() {
        let text = "claim = \"c\"\nduration = \"3s\"\n[expect]\nfailovers = \"1\"\n";
        let plan = crate::scenario::read("test.toml", text).expect("a scenario").plan(0);
        let found = [("I3", 2_000), ("client", 900), ("log", 1_500), ("I9", 2_000)];
        let found = found.map(|(invariant, ms)| Violation {
            invariant: invariant.into(),
            at: Duration::from_millis(ms).into(),
            what: "it happened".into(),
        });
        let all = Measured::default().judge(&plan, found.into());
        let names: Vec<&str> = all.iter().map(|violation| violation.invariant.as_str()).collect();
        assert_eq!(names, ["client", "log", "I3", "I9", "expect"]);
    }

    #[test]
    fn violations_of_an_invariant_are_of_one_kind_whatever_their_text() {
        let kind = |invariant: &str, what: &str| {
            let at = PlanTime::default();
            Violation { invariant: invariant.into(), at, what: what.into() }.kind()
        };
        assert_eq!(kind("I3", "row 4 is lost"), kind("I3", "n2 has less"));
        assert_eq!(kind("I10", "one answer"), kind("I10", "another"));
        assert_ne!(kind("I3", "row 4 is lost"), kind("I1", "row 4 is lost"));
        assert_ne!(
            kind("I9", CLUSTER_NOT_READY),
            kind("I9", "60 s after the faults ended, n2 is behind")
        );
        for word in ["expect", "client", "health", "log", "panic", "R10"] {
            assert_eq!(kind(word, "there were 2 rewinds"), kind(word, "there were 14 rewinds"));
            assert_ne!(kind(word, "there were 2 rewinds"), kind(word, "there were 2 clones"));
        }
        assert_ne!(kind("panic", "it broke"), kind("log", "it broke"));
    }

    #[test]
    fn a_mutant_must_cause_the_expected_violation_first() {
        let text = "claim = \"c\"\nduration = \"3s\"\n[expect]\nviolation = \"I3\"\n\
                    [mutant]\nname = \"reuse-epoch\"\n";
        let plan = crate::scenario::read("test.toml", text).expect("a scenario").plan(0);
        let judged = |found: &[&str]| {
            let violations = found.iter().map(|name| Violation {
                invariant: (*name).into(),
                at: PlanTime::default(),
                what: "it happened".into(),
            });
            let report = RunReport { violations: violations.collect(), ..RunReport::default() };
            report.with_expected_violation(&plan).is_clean()
        };
        assert!(judged(&["I3"]) && judged(&["I3", "I9"]));
        assert!(!judged(&[]) && !judged(&["I9", "I3"]) && !judged(&["expect"]));
    }

    #[test]
    fn a_commit_on_the_minority_side_of_a_partition_ends_no_outage() {
        let ms = Duration::from_millis;
        let text = "claim = \"c\"\nduration = \"3s\"\n[expect]\nwritable_within = \"2s\"\n";
        let plan = crate::scenario::read("test.toml", text).expect("a scenario").plan(0);
        let commits: Vec<Duration> = [0, 1_500, 3_000].map(ms).into();
        let served = |served: &[Duration]| {
            let (commits, served) = (commits.clone(), served.to_vec());
            let seen = Measured { commits, served, ended: ms(3_100), ..Measured::default() };
            seen.judge(&plan, Vec::new()).len()
        };
        assert_eq!(served(&commits), 0);
        assert_eq!(served(&[ms(0), ms(3_000)]), 1);
    }
}
