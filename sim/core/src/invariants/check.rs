//! The names of the checks, and what it takes for each to apply.
//!
//! A run in which the primary never changes cannot lose a commit in a failover, so it says nothing
//! about I3. Each check therefore notes when a run has reached a situation in which it could have
//! failed. A sweep reports the share of such runs.

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use strum::{Display, EnumMessage, VariantArray};

/// The file of each invariant begins with its claim. Each comment here says when the check applies.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    Display,
    EnumMessage,
    VariantArray,
)]
pub enum Check {
    /// an epoch ended while its primary was still running
    I1,
    /// a second primary was elected
    I2,
    /// a new primary had to have the commits of an earlier one
    I3,
    /// an asynchronous primary was lost while a standby lagged by more than max_lag
    I4,
    /// a lease expired while its primary was still running
    I5,
    /// the members or the voters changed
    I6,
    /// a data directory was replaced, and had rows that the new one lacked
    I7,
    /// a member restarted, and had to remember its vote and its log
    I8,
    /// the cluster had not yet recovered when the faults ended
    I9,
    /// a request went through Raft
    I10,
    /// the event log had to survive a change of the primary
    I11,
    /// a router moved a session
    I12,
    /// a core had to make progress while other faults stayed
    I13,
    /// a running, reachable primary was replaced automatically
    I14,
    /// a disturbance had to be ridden out
    I15,
    /// the primary's host was lost after `status` had promised a failover
    R1,
    /// the history had to record an outage
    R7,
    /// no client could commit for long enough that the verdict had to say so
    R10,
    /// the clients' history had to be linearizable across a change of the primary
    #[serde(rename = "client")]
    #[strum(to_string = "client")]
    Client,
    /// a minority crashed when the faults ended, and writes had to resume without it
    #[serde(rename = "last-crash")]
    #[strum(to_string = "last-crash")]
    LastCrash,
    /// a single copy was recorded, and had to end
    #[serde(rename = "single-copy")]
    #[strum(to_string = "single-copy")]
    SingleCopy,
}

impl Check {
    pub const ALL: &[Self] = Self::VARIANTS;

    pub fn named(name: &str) -> Result<Self, String> {
        Self::ALL.iter().copied().find(|check| check.to_string() == name).ok_or_else(|| {
            format!("unknown check {name:?}; expected one of {}", Self::ALL.iter().join(", "))
        })
    }

    /// What happened in the runs in which this check applied.
    #[must_use]
    pub fn condition(self) -> &'static str {
        self.get_documentation().unwrap_or_default()
    }
}
