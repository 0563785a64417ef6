//! The requests that an operator can send in a scenario.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use pg_replica_protocol::control::{Mode, Refusal, RequestOutcome};
use pg_replica_protocol::ha::MemberRequest;
use pg_replica_protocol::ids::NodeId;
use serde::{Deserialize, Serialize};

use super::format::{values, write_duration};
use super::target::Target;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClusterRequest {
    /// Make another member the primary without losing data.
    Switchover {
        /// The new primary. `None`: the most advanced standby.
        to: Option<Target>,
    },
    /// Schedule a switchover for a later time.
    ScheduleSwitchover {
        /// The new primary. `None`: the most advanced standby.
        to: Option<Target>,
        /// When it begins, counted like the times of events.
        due: Duration,
    },
    CancelSwitchover,
    /// Replace the primary although it may be alive.
    Failover {
        /// The new primary. `None`: the most advanced standby.
        to: Option<Target>,
        /// Elect it even if it lacks acknowledged rows.
        #[serde(default)]
        accept_data_loss: bool,
    },
    /// Change to PostgreSQL 18.
    Upgrade {
        /// The standby that keeps its old data directory.
        keep: Option<Target>,
        /// The longest pause. `None`: the default.
        max_pause: Option<Duration>,
    },
    /// End the upgrade in progress.
    CancelUpgrade,
    /// Finish the update of pg_replica.
    FinalizeRelease,
    /// Change a setting that only the next release has. A refusal does not go through Raft.
    UseNextLevel,
    /// Pause automatic failover.
    Pause,
    /// Resume automatic failover.
    Resume,
    Add {
        node: NodeId,
        #[serde(default)]
        witness: bool,
    },
    Remove {
        target: Target,
    },
    /// Change the replication mode.
    SetMode {
        mode: Mode,
    },
    /// Change the length of the lease.
    SetLease {
        /// The new length.
        lease: Duration,
    },
    /// Change the maximum lag of a new primary.
    SetMaxLag {
        /// In bytes.
        max_lag: u64,
    },
    /// Switch backups on. The model has their parameters, but no pgBackRest.
    SetRepository {
        /// The setting `backup.repository`.
        repository: String,
    },
    /// Set a PostgreSQL parameter on all members.
    SetParameter {
        parameter: String,
        /// Its value, as PostgreSQL shows it.
        value: String,
        /// Whether a rolling restart follows, as with `config set --restart`.
        #[serde(default, skip_serializing_if = "values::is_default")]
        restart: bool,
    },
    /// Give the role `operator` to a certificate.
    Grant {
        /// The name in the certificate.
        holder: String,
    },
    /// Take the role away again.
    Revoke {
        /// The name in the certificate.
        holder: String,
    },
    /// Change a member's tags.
    Tag {
        target: Target,
        #[serde(default = "usual_priority")]
        priority: u32,
        /// Whether automatic failover never elects it.
        #[serde(default)]
        no_failover: bool,
        /// Whether commits wait for it only if too few others are connected. `None`: unchanged.
        no_sync: Option<bool>,
        /// Whether load balancers send no queries to it. `None`: unchanged.
        no_load_balance: Option<bool>,
    },
    /// Remove or set a member's tag `no_vote`.
    SetVote {
        target: Target,
        #[serde(rename = "request", with = "values::votes")]
        votes: bool,
    },
    /// Declare a majority lost. This does not go through Raft, and may be repeated.
    ForceQuorum {
        lost: BTreeSet<NodeId>,
    },
    /// Ask one member to restart PostgreSQL, for example. This does not go through Raft, so
    /// it has no ID and I10 does not cover it.
    Member {
        target: Target,
        #[serde(rename = "request", with = "values::RequestName")]
        request: MemberRequest,
    },
}

fn usual_priority() -> u32 {
    100
}

impl ClusterRequest {
    /// The request to send after the removal of a replaced member was refused, because too few
    /// other members may become primary: it allows the new member to.
    #[must_use]
    pub fn instead_of_removal(new: NodeId, end: &RequestOutcome) -> Option<Self> {
        let RequestOutcome::Refused(why) = end else { return None };
        // Over HTTP, the operator gets only the text.
        let texts =
            [Refusal::TooFewForQuorumSync, Refusal::NoCandidateLeft].map(|it| it.to_string());
        let for_want_of_others = texts.contains(&why.to_string());
        for_want_of_others.then(|| Self::allow_failover(new))
    }

    /// The request that removes the tag `no_failover`.
    #[must_use]
    pub fn allow_failover(node: NodeId) -> Self {
        let target = Target::Node(node);
        Self::Tag { target, priority: 1, no_failover: false, no_sync: None, no_load_balance: None }
    }

    /// Whether it is a `force-quorum` without this member.
    #[must_use]
    pub fn declares_lost(&self, node: NodeId) -> bool {
        matches!(self, Self::ForceQuorum { lost } if lost.contains(&node))
    }

    /// Whether it is followed by a rolling restart.
    #[must_use]
    pub fn restarts(&self) -> bool {
        matches!(self, Self::SetParameter { restart: true, .. })
    }

    /// Whether it goes through Raft, so that it has an ID and I10 covers it.
    #[must_use]
    pub fn is_proposed(&self) -> bool {
        !matches!(self, Self::Member { .. } | Self::ForceQuorum { .. } | Self::UseNextLevel)
    }

    #[must_use]
    pub fn target(&self) -> Option<Target> {
        self.clone().target_mut().copied()
    }

    /// The same, to replace it by the member that it means now.
    pub fn target_mut(&mut self) -> Option<&mut Target> {
        match self {
            Self::Switchover { to }
            | Self::ScheduleSwitchover { to, .. }
            | Self::Upgrade { keep: to, .. }
            | Self::Failover { to, .. } => to.as_mut(),
            Self::Remove { target }
            | Self::Tag { target, .. }
            | Self::SetVote { target, .. }
            | Self::Member { target, .. } => Some(target),
            Self::CancelSwitchover
            | Self::CancelUpgrade
            | Self::FinalizeRelease
            | Self::UseNextLevel
            | Self::ForceQuorum { .. }
            | Self::Pause
            | Self::Resume
            | Self::Add { .. }
            | Self::SetMode { .. }
            | Self::SetLease { .. }
            | Self::SetMaxLag { .. }
            | Self::Grant { .. }
            | Self::Revoke { .. }
            | Self::SetRepository { .. }
            | Self::SetParameter { .. } => None,
        }
    }
}

impl fmt::Display for ClusterRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Switchover { to: None } => f.write_str("switchover"),
            Self::Switchover { to: Some(to) } => write!(f, "switchover to {to}"),
            Self::ScheduleSwitchover { to, due } => {
                write!(f, "{} at {}", Self::Switchover { to: *to }, write_duration(*due))
            }
            Self::CancelSwitchover => f.write_str("cancel the scheduled switchover"),
            Self::Failover { to, accept_data_loss } => {
                f.write_str("failover")?;
                to.map_or(Ok(()), |to| write!(f, " to {to}"))?;
                f.write_str(if *accept_data_loss { ", data loss accepted" } else { "" })
            }
            Self::Upgrade { keep: None, .. } => f.write_str("upgrade"),
            Self::Upgrade { keep: Some(keep), .. } => write!(f, "upgrade, and keep {keep}"),
            Self::CancelUpgrade => f.write_str("cancel the upgrade"),
            Self::FinalizeRelease => f.write_str("finalize the release"),
            Self::UseNextLevel => f.write_str("change a setting of the next release"),
            Self::Pause => f.write_str("pause automatic failover"),
            Self::Resume => f.write_str("resume automatic failover"),
            Self::Add { node, witness: false } => write!(f, "add {node}"),
            Self::Add { node, witness: true } => write!(f, "add {node} as witness"),
            Self::Remove { target } => write!(f, "remove {target}"),
            Self::SetMode { mode } => write!(f, "change the mode to {mode}"),
            Self::SetLease { lease } => write!(f, "change the lease to {}", write_duration(*lease)),
            Self::SetMaxLag { max_lag } => write!(f, "change max_lag to {max_lag} bytes"),
            Self::SetRepository { repository } => write!(f, "back up to {repository}"),
            Self::SetParameter { parameter, value, restart } => {
                write!(f, "set {parameter} = {value}")?;
                f.write_str(if *restart { ", and restart" } else { "" })
            }
            Self::Tag { target, priority, no_failover, no_sync, no_load_balance } => {
                let ineligible = if *no_failover { ", no_failover" } else { "" };
                write!(f, "tag {target} with priority {priority}{ineligible}")?;
                no_sync.map_or(Ok(()), |tag| write!(f, ", no_sync {tag}"))?;
                no_load_balance.map_or(Ok(()), |tag| write!(f, ", no_load_balance {tag}"))
            }
            Self::SetVote { target, votes: true } => write!(f, "give {target} a vote"),
            Self::SetVote { target, votes: false } => write!(f, "take the vote of {target}"),
            Self::ForceQuorum { lost } => {
                f.write_str("force-quorum without")?;
                lost.iter().try_for_each(|node| write!(f, " {node}"))
            }
            Self::Grant { holder } => write!(f, "grant a role to {holder}"),
            Self::Revoke { holder } => write!(f, "revoke the role of {holder}"),
            Self::Member { target, request } => write!(f, "{request} {target}"),
        }
    }
}
