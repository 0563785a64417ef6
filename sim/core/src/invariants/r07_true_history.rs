//! **R7 the history is true.** The outages in `history` match what the clients saw to within 0.5 s.
//!
//! **Check.** Every time without a commit must appear in the history, and vice versa. An outage
//! that is marked "at least" may have begun earlier, and one that is marked "at most" may have
//! begun later or ended earlier. The bound itself must hold. "About" combines the two. No outage
//! may appear twice.
//!
//! The simulator (`world::outages`) and `chaos explore` both use this check. Each supplies the
//! times of the commits, for one *round*: from a fault until the cluster has recovered.

use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::control::Accuracy;

const ERROR_MAX: Duration = Duration::from_millis(500);

/// How much longer an outage can look than it was: the clients write every 50 ms, and try to
/// connect every 100 ms.
pub const RESOLUTION: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    pub from: Duration,
    pub to: Duration,
}

impl Span {
    #[must_use]
    pub fn length(self) -> Duration {
        self.to.saturating_sub(self.from)
    }

    /// How much of it these spans cover, which do not overlap each other.
    #[must_use]
    pub fn covered_by(self, spans: &[Self]) -> Duration {
        let common = |it: &Self| Self { from: it.from.max(self.from), to: it.to.min(self.to) };
        spans.iter().map(|span| common(span).length()).sum()
    }
}

/// The parts of `within` between one of these commits and the next.
#[must_use]
pub fn gaps(commits: &[Duration], within: Span) -> Vec<Span> {
    let first = commits.partition_point(|at| *at <= within.from);
    let inside = commits[first..].iter().copied().take_while(|at| *at < within.to);
    let mut from = within.from;
    inside
        .chain([within.to])
        .map(|to| Span { from: std::mem::replace(&mut from, to), to })
        .collect()
}

/// When commits were acknowledged, in order.
#[derive(Clone, Copy, Debug)]
pub struct CommitTimes<'a> {
    /// Those of the clients on the network. The history must not call these times an outage.
    pub ordinary: &'a [Duration],
    /// Also those of a client on the primary's own host. The history must have every gap in these.
    pub luckiest: &'a [Duration],
    /// When the clients could not run, or the members could not watch the primary.
    pub stalls: &'a [Span],
    /// How precise the times are. On real servers, this is [`RESOLUTION`].
    pub resolution: Duration,
    /// A gap that is no longer than this may be missing from the history altogether.
    pub unrecorded: Duration,
}

/// What is wrong with the history in this round, and since when.
#[must_use]
pub fn history_error(
    history: &[(Span, Accuracy)],
    round: Span,
    commits: CommitTimes<'_>,
) -> Option<(Duration, String)> {
    let longest = |(span, accuracy): &(Span, Accuracy)| match accuracy {
        Accuracy::AtLeast | Accuracy::About => Span { from: span.from.min(round.from), ..*span },
        Accuracy::Measured | Accuracy::AtMost => *span,
    };
    let reported: Vec<Span> = history.iter().map(longest).collect();
    let outages_in = |commits: &[Duration], within| {
        let all = gaps(commits, within).into_iter();
        all.filter(|gap| gap.length() > RESOLUTION).collect::<Vec<_>>()
    };
    let is_off = |span: Span, others: &[Span]| {
        let uncertainty = commits.resolution + span.covered_by(commits.stalls);
        span.length().saturating_sub(span.covered_by(others)) > ERROR_MAX + uncertainty
    };
    let seconds = |span: Duration| format!("{:.2} s", span.as_secs_f64());

    if let Some(again) = repeated(history).find(|it| !round.covered_by(&[*it]).is_zero()) {
        let what = format!("the history has an outage of {} twice", seconds(again.length()));
        return Some((again.from, what));
    }
    let may_be_missing =
        |gap: &Span| gap.length() <= commits.unrecorded && gap.covered_by(&reported).is_zero();
    let mut real = outages_in(commits.luckiest, round).into_iter();
    if let Some(gap) = real.find(|gap| !may_be_missing(gap) && is_off(*gap, &reported)) {
        let (length, known) = (seconds(gap.length()), seconds(gap.covered_by(&reported)));
        let what =
            format!("no client could write for {length}, and the history has {known} of that");
        return Some((gap.from, what));
    }
    let certain =
        history.iter().filter(|(_, it)| matches!(it, Accuracy::Measured | Accuracy::AtLeast));
    let mut in_round =
        certain.map(|(span, _)| *span).filter(|it| !round.covered_by(&[*it]).is_zero());
    let invented = in_round.find(|it| is_off(*it, &outages_in(commits.ordinary, *it)))?;
    let seen = seconds(invented.covered_by(&outages_in(commits.ordinary, invented)));
    let length = seconds(invented.length());
    let what = format!("the history has an outage of {length}, and clients saw {seen} of that");
    Some((invented.from, what))
}

/// The outages that overlap an earlier entry of the history, and end no later than it does.
fn repeated(history: &[(Span, Accuracy)]) -> impl Iterator<Item = Span> {
    let spans = history.iter().map(|(span, _)| *span);
    let repeats = |(earlier, later): &(Span, Span)| {
        later.covered_by(&[*earlier]) > ERROR_MAX && later.to <= earlier.to + ERROR_MAX
    };
    spans.tuple_combinations().filter(repeats).map(|(_, later)| later)
}
