//! Blips: disturbances that the cluster must ride out without any intervention (R8).
//!
//! A run injects its blip before the actions, while the cluster is healthy. Nothing else can then
//! justify an election, a killed server or a closed session.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sim::streams::Stream;

use super::action::Place;
use super::plan::{CHANCES, Layout, duration_text};

/// How long a cluster without a majority must wait for its members to return.
const WITHOUT_A_MAJORITY_MAX: Duration = Duration::from_secs(10);

/// What happens during a blip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Disturbance {
    HostFrozen,
    NodeFrozen,
    PostgresFrozen,
    /// The members are cut off from all other members, but not from the clients.
    CutOff,
    /// The members are cut off from everybody.
    Disconnected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Blip {
    pub disturbance: Disturbance,
    /// The members that it happens to. `None`: all of them, including a witness.
    pub on: Option<Place>,
    #[serde(with = "duration_text::required")]
    pub lasts: Duration,
    /// Chooses the standby.
    #[serde(default)]
    pub chance: u64,
}

impl Blip {
    /// Half of the blips are shorter than the failover timeout, and may hit any members. The others
    /// are longer, but leave no majority that could elect another primary.
    pub(super) fn draw(layout: Layout, failover_timeout: Duration, stream: &Stream) -> Self {
        use Disturbance::{CutOff, Disconnected, HostFrozen, NodeFrozen, PostgresFrozen};
        use Place::{Primary, Standby, Standbys, Witness};
        let between = |least: Duration, most: Duration| {
            let range_ms =
                u64::try_from(most.saturating_sub(least).as_millis()).unwrap_or_default();
            least + Duration::from_millis(stream.below(range_ms + 1))
        };
        let chance = stream.below(CHANCES);
        if stream.below(2) == 0 {
            let (disturbance, on) = *stream.pick(&[
                (CutOff, None),
                (Disconnected, None),
                (HostFrozen, None),
                (HostFrozen, Some(Standbys)),
            ]);
            let lasts = between(failover_timeout, WITHOUT_A_MAJORITY_MAX);
            return Self { disturbance, on, lasts, chance };
        }
        let disturbance =
            *stream.pick(&[HostFrozen, NodeFrozen, PostgresFrozen, CutOff, Disconnected]);
        let mut places = vec![Some(Primary), Some(Primary), Some(Standby), Some(Standbys), None];
        if layout.has(Witness) && disturbance != PostgresFrozen {
            places.push(Some(Witness));
        }
        // The last quarter is left for injecting the blip, and for a busy machine.
        let lasts = between(failover_timeout / 4, failover_timeout * 3 / 4);
        Self { disturbance, on: *stream.pick(&places), lasts, chance }
    }
}

impl fmt::Display for Blip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let on = self.on.map_or("all".to_owned(), |on| format!("{on:?}").to_lowercase());
        let what = match self.disturbance {
            Disturbance::HostFrozen => "host frozen",
            Disturbance::NodeFrozen => "node frozen",
            Disturbance::PostgresFrozen => "PostgreSQL frozen",
            Disturbance::CutOff => "cut off",
            Disturbance::Disconnected => "disconnected",
        };
        write!(f, "a blip of {:.1} s ({on}: {what})", self.lasts.as_secs_f64())
    }
}
