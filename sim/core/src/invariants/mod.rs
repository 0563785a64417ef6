//! The invariants I1 to I15, one file each, the lemmas behind them, and the oracle that passes
//! facts to them.
//!
//! The simulator reports each fact to the [`Oracle`] as it happens, in true time. It also passes in
//! the state of all servers about ten times a second, and whenever a server changes. Each check is
//! a struct that keeps its own state, and adds a message to the [`Findings`] when its invariant is
//! violated. Checks never stop a run or consume random numbers. They rely only on pg_replica's
//! observable behavior, never on conclusions that pg_replica has drawn.
//!
//! Some faults are not covered by the guarantee (`docs/internals/proof.md`), for example a host
//! that is frozen together with its clock in `async` mode. The effect of such a fault is measured
//! rather than treated as a violation. See [`Exemption`].

mod check;
mod i01_single_writer;
mod i02_one_primary;
mod i03_durability;
mod i04_bounded_loss;
mod i05_self_fencing;
mod i06_membership;
mod i07_nothing_destroyed;
mod i08_raft;
mod i09_liveness;
mod i10_answers;
mod i11_event_log;
mod i12_routed_commits;
mod i13_core_progress;
mod i14_no_abandoned_commit;
mod i15_no_needless_intervention;
mod lemmas;
mod oracle;
mod r07_true_history;
mod rare;
#[cfg(test)]
mod testing;
mod view;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

pub use check::Check;
pub(crate) use i12_routed_commits::{Told, untrue_answer};
pub(crate) use i13_core_progress::{CoreData, PrimaryContact, why_core_must_wait};
pub use i13_core_progress::{CoreProgress, Progress};
pub use i15_no_needless_intervention::{Conditions, Intervention};
pub use lemmas::DetachedReport;
pub use oracle::{Oracle, Summary};
pub use r07_true_history::{CommitTimes, RESOLUTION, Span, gaps, history_error};
pub use view::{Exemption, Healed, RequestAnswer, ServerView, WorldView};

/// How many violations of a run are stored. The first ones explain a failure; later ones repeat
/// them.
const VIOLATIONS_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Check,
    /// The true time.
    pub at: Duration,
    /// Which member did what, and why that violates the invariant.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {:.3}s: {}", self.invariant, self.at.as_secs_f64(), self.what)
    }
}

/// The results of all checks.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// The first violations of the run, oldest first.
    pub violations: Vec<Violation>,
    pub violations_total: u64,
    /// The checks that could have failed.
    pub applied: BTreeSet<Check>,
    /// The longest time during which two servers could acknowledge commits where the guarantee
    /// allows it.
    pub overlap_longest: Duration,
    /// The number of commits that were acknowledged in a later epoch, or after the lease, where the
    /// guarantee allows it.
    pub late_acknowledgments: u64,
}

impl Findings {
    fn add_violation(&mut self, invariant: Check, at: Duration, what: String) {
        self.violations_total += 1;
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(Violation { invariant, at, what });
        }
    }

    /// Notes that the run is in a situation in which this check could fail.
    fn applies_if(&mut self, check: Check, condition: bool) {
        if condition {
            self.applied.insert(check);
        }
    }

    fn overlap(&mut self, lasted: Duration) {
        self.overlap_longest = self.overlap_longest.max(lasted);
    }

    fn late(&mut self) {
        self.late_acknowledgments += 1;
    }
}
