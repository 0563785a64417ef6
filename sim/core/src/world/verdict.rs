//! **R10 the verdict matches what a client experiences.** Within 10 s, the verdict is NO WRITES if
//! and only if no client can commit. OK implies that a standby could take over, and the advice
//! never puts a row at risk.
//!
//! **Check.** Once a second, the health checks run on the Raft leader's reports, because
//! `pg_replica status` prefers that view. If no leader has a majority, the checks run on each
//! member's stale view. Any mismatch between the verdict and the servers' actual state must last
//! less than [`Limits::verdict`]. R1 (`forecast`) checks that a failover really succeeds when the
//! verdict was OK.
//!
//! **Assumptions.** UNKNOWN is acceptable as long as a server is running as primary. `chaos
//! explore` checks R10 on real servers, where it also runs the suggested commands.

use std::collections::BTreeMap;
use std::time::Duration;

use derive_more::Display;
use pg_replica_protocol::diagnostic::Audience;
use pg_replica_protocol::ha::{Core, Event, report_limit};
use pg_replica_protocol::health::{ClusterView, Health, Platform, Verdict, missing_majority};
use pg_replica_protocol::ids::{Moment, NodeId};
use pg_replica_protocol::rules::Rules;

use crate::invariants::WorldView;
use crate::limits::Limits;
use crate::workload::Workload;

const INTERVAL: Duration = Duration::from_secs(1);
/// A member whose last assessment is older has stopped or is frozen.
const VALID_FOR: Duration = Duration::from_millis(1_500);
/// A member that has just started may not know yet, so the verdicts of the others count.
const STARTUP: Duration = Duration::from_secs(3);
/// Words of the commands that can lose rows.
const DESTRUCTIVE: [&str; 5] =
    ["reinit", "purge n", "force-quorum", "accept-data-loss", "mode=async"];

#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
enum Contradiction {
    #[display("no server could acknowledge a commit")]
    MissedOutage,
    #[display("clients kept committing")]
    FalseAlarm,
    #[display("no standby was running")]
    NoStandby,
    #[display("its advice could lose rows")]
    DestructiveAdvice,
}

#[derive(Debug)]
struct Assessment {
    at: Duration,
    has_majority: bool,
    health: Health,
}

#[derive(Debug)]
pub(super) struct VerdictCheck {
    rules: Rules,
    limit: Duration,
    /// When a server could last have acknowledged a commit.
    writable_at: Option<Duration>,
    /// When that was last impossible. A verdict from such a moment is no false alarm.
    blocked_at: Duration,
    started_at: BTreeMap<NodeId, Duration>,
    assessments: BTreeMap<NodeId, Assessment>,
    /// The current contradiction, and when it began.
    contradiction: Option<(Contradiction, Duration)>,
}

impl VerdictCheck {
    pub(super) fn new(rules: Rules, limits: &Limits) -> Self {
        Self {
            rules,
            limit: limits.verdict(),
            writable_at: None,
            blocked_at: Duration::ZERO,
            started_at: BTreeMap::new(),
            assessments: BTreeMap::new(),
            contradiction: None,
        }
    }

    /// A member has taken a step `at` this true time, and at `now` by its own clock.
    pub(super) fn stepped(&mut self, at: Duration, now: Moment, event: &Event, core: &Core) {
        if matches!(event, Event::Started { .. }) {
            self.started_at.insert(core.me(), at);
        }
        let control = core.control();
        let is_due = self.assessments.get(&core.me()).is_none_or(|last| at >= last.at + INTERVAL);
        if !is_due || !control.members.contains_key(&core.me()) {
            return;
        }
        let reports = core.reports(now).unwrap_or_default();
        let primary = control.elected.primary.and_then(|primary| reports.get(&primary));
        let mut view = ClusterView {
            observer: core.me(),
            control,
            voters: &core.raft().voters,
            reports: reports.iter().map(|(node, (report, age))| (*node, (report, *age))).collect(),
            report_age_max: report_limit(&control.settings.timing),
            primary_position: primary.and_then(|(report, _)| report.position),
            write_blocker: core.write_blocker(),
            why_stale: Some("not the Raft leader".into()),
            has_sign_of_primary: core.has_sign_of_primary(),
            local_findings: core.findings(),
            platform: Platform::default(),
            rules: self.rules,
        };
        if !reports.is_empty() {
            view.why_stale = missing_majority(core.me(), view.voters, view.live_reports());
        }
        let has_majority = view.why_stale.is_none();
        let is_starting = self.started_at.get(&core.me()).is_some_and(|it| at < *it + STARTUP);
        if is_starting && !has_majority {
            return;
        }
        self.assessments.insert(
            core.me(),
            Assessment { at, has_majority, health: Health::of(&view, Audience::Public) },
        );
    }

    /// Whether writes have stopped for so long that the verdict has to say so.
    pub(super) fn must_show_outage(&self, at: Duration) -> bool {
        self.writable_at.is_some_and(|writable| at >= writable + self.limit)
    }

    /// The violation, if a contradiction has lasted too long.
    pub(super) fn check_servers(
        &mut self,
        at: Duration,
        world: &WorldView,
        clients: &Workload,
    ) -> Option<String> {
        if world.servers.iter().any(|server| server.could_acknowledge) {
            self.writable_at = Some(at);
        } else {
            self.blocked_at = at;
        }
        let before = self.contradiction.take();
        let valid = self.assessments.values().filter(|it| at <= it.at + VALID_FOR);
        let best = valid.max_by_key(|it| (it.has_majority, it.health.verdict != Verdict::NoWrites));
        let health = &best?.health;
        let clients_commit = || {
            let since = at.saturating_sub(INTERVAL);
            self.blocked_at < since && clients.acknowledged_since(since)
        };
        let found = contradiction(health, world, clients_commit)?;
        let since = before.filter(|(known, _)| *known == found).map_or(at, |(_, since)| since);
        if at < since + self.limit {
            self.contradiction = Some((found, since));
            return None;
        }
        let cause = health.most_urgent().map(|check| format!(", because {check}"));
        let verdict = format!("{}{}", health.verdict, cause.unwrap_or_default());
        Some(format!("the verdict was {verdict}, although for {} s {found}", self.limit.as_secs()))
    }
}

fn contradiction(
    health: &Health,
    world: &WorldView,
    clients_commit: impl Fn() -> bool,
) -> Option<Contradiction> {
    let servers = || world.servers.iter();
    let has_primary = servers().any(|server| server.primary_epoch.is_some());
    let is_destructive = health.checks.iter().any(|check| {
        DESTRUCTIVE.iter().any(|word| check.command.contains(word))
            || (!has_primary && check.hint.contains("reinit"))
    });
    let is_writable = servers().any(|server| server.could_acknowledge);
    match health.verdict {
        _ if is_destructive => Some(Contradiction::DestructiveAdvice),
        Verdict::Ok | Verdict::Degraded if !is_writable => Some(Contradiction::MissedOutage),
        Verdict::Unknown if !has_primary => Some(Contradiction::MissedOutage),
        Verdict::NoWrites if clients_commit() => Some(Contradiction::FalseAlarm),
        Verdict::Ok if servers().filter(|it| it.up).count() < 2 => Some(Contradiction::NoStandby),
        Verdict::Ok | Verdict::Degraded | Verdict::NoWrites | Verdict::Unknown => None,
    }
}
