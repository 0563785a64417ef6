//! The control state that the members agree on through Raft, and the commands that change it.
//!
//! The Raft log consists of [`Command`]s, which every member applies in the same order to its
//! [`ControlState`]. Applying a command is deterministic, and does not depend on clocks, random
//! numbers or the host. Every command refers to a specific epoch, version or request ID. A stale
//! command is therefore refused, whether it was delayed, duplicated or proposed by a former Raft
//! leader.
//!
//! The `ha` module decides which commands to propose, and `runtime::raft` implements the log.
//!
//! To check the proof, start with `evidence`, which determines when a primary may be elected. Then
//! read `apply` for what each command guarantees, and `members` for how many standbys must confirm
//! a commit.

mod access;
mod apply;
mod avoidable_failover;
mod backups;
mod command;
#[cfg(feature = "sim")]
mod consistency;
mod evidence;
mod history;
mod lost_majority;
mod members;
mod names;
mod outage;
mod parameters;
mod refusal;
mod release;
mod removal;
mod requests;
mod settings;
mod state;
mod switchover;
mod sync_configs;
#[cfg(test)]
mod tests;
mod upgrade;
mod zones;

pub use access::{
    ANONYMOUS, AccessRole, Author, Credential, Grant, InsufficientRole, ParseRoleError,
};
pub use apply::Applied;
pub use avoidable_failover::SilentPrimary;
pub use backups::{
    BackupPlan, BackupSettingError, is_backup_schedule, is_backup_secret, is_own_archive_command,
    lost_backup_protection,
};
pub use command::{
    ClusterRequest, Command, EndReason, FencingProof, LogEntry, MemberChange, MemberRequest,
};
pub use evidence::{MissingEvidence, Positions, holds_without, missing_evidence};
pub use history::{ClusterEvent, HISTORY_MAX, HistoryEntry};
pub use lost_majority::ForcedQuorum;
pub use members::check_bootstrap;
pub use names::{MemberNameError, MemberNames, UnknownMemberName, check_name, default_name};
pub use outage::{Accuracy, Downtime, Writes};
pub use parameters::{
    OWN_PARAMETERS, ParameterError, check_parameter, is_own_parameter, loggable_value,
    runs_programs,
};
pub use refusal::Refusal;
pub(crate) use refusal::refuse;
pub use release::{Release, TooOld};
pub use settings::{
    InvalidSettings, Mode, ParseModeError, Settings, SettingsChange, Timing, TimingError,
};
pub use state::{
    ControlState, ElectedPrimary, Member, MemberKind, MemberTags, RequestOutcome, RequestRecord,
    TimelineRecord,
};
pub use switchover::{PendingSwitchover, ScheduledSwitchover, SwitchoverKind};
pub use sync_configs::{SyncConfig, SyncConfigs};
pub use upgrade::{FormerArchive, FormerVersion, Upgrade, UpgradePlan, UpgradeStep};
pub use zones::{InvalidZone, check_zone};
