//! Health check codes, with their severities and summaries.

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use strum::{Display, VariantArray};

use super::Finding;
use crate::diagnostic::Diagnostic;
use crate::ids::NodeId;

/// The overall health of the cluster.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Display, VariantArray,
)]
#[serde(rename_all = "UPPERCASE")]
#[strum(serialize_all = "UPPERCASE")]
pub enum Verdict {
    /// Clients can write, a failover would succeed, and nothing needs attention.
    Ok,
    /// Clients can write, but something needs attention.
    Degraded,
    /// Clients cannot write.
    #[serde(rename = "NO WRITES")]
    #[strum(to_string = "NO WRITES")]
    NoWrites,
    /// The queried member cannot determine whether clients can write.
    #[default]
    Unknown,
}

/// How a failing check affects the verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
#[allow(missing_docs, reason = "`verdict` defines them")]
pub enum Severity {
    Notice,
    Warning,
    Unknown,
    Critical,
}

impl Severity {
    /// The verdict to report if the worst failing check has this severity.
    #[must_use]
    pub fn verdict(self) -> Verdict {
        match self {
            Self::Notice => Verdict::Ok,
            Self::Warning => Verdict::Degraded,
            Self::Unknown => Verdict::Unknown,
            Self::Critical => Verdict::NoWrites,
        }
    }
}

/// The stable name of a check.
///
/// `status` lists checks in this order and uses the first one as its headline, so causes must come
/// before their effects. For example, if a standby has stopped because its disk is full, the full
/// disk is listed first.
///
/// The codes are not only for display: some of them steer elections. The coordinator treats a
/// member differently if its report has a code for which [`Self::blocks_member`] is true, or
/// [`Self::ParametersRejected`], and it chooses the target of a switchover by the codes that
/// `Forecast::blockers_of` returns. Reporting a problem under another code can therefore change
/// which member becomes the primary.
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
    VariantArray,
)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
#[allow(missing_docs, reason = "`summary` defines them")]
pub enum HealthCode {
    // Critical
    NoQuorum,
    PrimaryDiskFull,
    NoPrimary,
    CommitsBlocked,
    PrimaryReadOnly,
    XidWraparound,
    // Unknown
    NotAMember,
    ViewStale,
    PrimaryUnresponsive,
    // Warning
    ClusterSplit,
    TooManyConnections,
    SingleCopy,
    MemberDown,
    DiskFull,
    DiskFailing,
    MemberUnverified,
    ParametersRejected,
    MemberBlocked,
    RepairFailing,
    MemberUnfit,
    LoginFailing,
    ReplayStalled,
    FailoverPaused,
    StandbyNotReady,
    FailoverNotReady,
    ArchiveFailing,
    DiskLow,
    CertificateExpiring,
    ConfigurationInvalid,
    RestartPending,
    BackupFailing,
    VerifyFailed,
    NoBackup,
    ClockSkew,
    ServiceOutdated,
    PostgresOutdated,
    MaintenanceFailing,
    EventLogFailing,
    // Notice
    BackupWarning,
    BackupsDisabled,
    SlotsNotCopied,
    CommitsUnconfirmed,
    StoreRestored,
    VoterLeaving,
    ReleaseNotFinalized,
    DataRetained,
    /// An unrecognized code, reported by a member running a newer release.
    #[serde(other)]
    Other,
}

impl HealthCode {
    /// Creates a finding about one member. The detail is public.
    pub fn on(self, member: NodeId, detail: impl Into<String>) -> Finding {
        self.quoting(member, Diagnostic::public(detail.into()))
    }

    /// Like [`Self::on`], but the detail may include private text, such as another program's
    /// output.
    #[must_use]
    pub fn quoting(self, member: NodeId, detail: Diagnostic) -> Finding {
        Finding { code: self, member: Some(member), detail }
    }

    /// Creates a cluster-wide finding. The detail is public.
    pub fn in_cluster(self, detail: impl Into<String>) -> Finding {
        Finding { code: self, member: None, detail: Diagnostic::public(detail.into()) }
    }

    /// Whether this failure prevents the member from performing its assigned role.
    #[must_use]
    pub fn blocks_member(self) -> bool {
        matches!(self, Self::MemberBlocked | Self::RepairFailing | Self::ParametersRejected)
    }

    /// How the check affects the verdict.
    #[must_use]
    pub fn severity(self) -> Severity {
        match self {
            Self::NoQuorum
            | Self::PrimaryDiskFull
            | Self::NoPrimary
            | Self::CommitsBlocked
            | Self::PrimaryReadOnly
            | Self::XidWraparound => Severity::Critical,
            Self::NotAMember | Self::ViewStale | Self::PrimaryUnresponsive => Severity::Unknown,
            Self::ClusterSplit
            | Self::TooManyConnections
            | Self::SingleCopy
            | Self::MemberDown
            | Self::DiskFull
            | Self::DiskFailing
            | Self::MemberUnverified
            | Self::ParametersRejected
            | Self::MemberBlocked
            | Self::RepairFailing
            | Self::MemberUnfit
            | Self::LoginFailing
            | Self::ReplayStalled
            | Self::FailoverPaused
            | Self::StandbyNotReady
            | Self::FailoverNotReady
            | Self::ArchiveFailing
            | Self::DiskLow
            | Self::CertificateExpiring
            | Self::ConfigurationInvalid
            | Self::RestartPending
            | Self::BackupFailing
            | Self::VerifyFailed
            | Self::NoBackup
            | Self::ClockSkew
            | Self::ServiceOutdated
            | Self::PostgresOutdated
            | Self::MaintenanceFailing
            | Self::EventLogFailing
            | Self::Other => Severity::Warning,
            Self::BackupWarning
            | Self::BackupsDisabled
            | Self::SlotsNotCopied
            | Self::CommitsUnconfirmed
            | Self::StoreRestored
            | Self::VoterLeaving
            | Self::ReleaseNotFinalized
            | Self::DataRetained => Severity::Notice,
        }
    }

    pub(super) fn summary(self, members: &[NodeId], observer: NodeId) -> String {
        let who = members.iter().join(", ");
        let is = if members.len() == 1 { "is" } else { "are" };
        match self {
            Self::NoQuorum => format!("{observer} cannot reach a majority of the members"),
            Self::PrimaryDiskFull => format!("the primary, {who}, is out of disk space"),
            Self::NoPrimary => "the cluster has no primary".into(),
            Self::CommitsBlocked => format!("clients cannot commit on the primary, {who}"),
            Self::PrimaryReadOnly => format!("the primary, {who}, is configured as read-only"),
            Self::XidWraparound => "PostgreSQL is out of transaction IDs".into(),
            Self::NotAMember => format!("{observer} is not a member of a running cluster"),
            Self::ViewStale => format!("{observer} cannot determine the state of the cluster"),
            Self::PrimaryUnresponsive => format!("the primary, {who}, may not be serving clients"),
            Self::ClusterSplit => "a second primary may be running".into(),
            Self::TooManyConnections => format!("the primary, {who}, is refusing new connections"),
            Self::SingleCopy => format!("the latest commits exist only on {who}"),
            Self::MemberDown => format!("{who} {is} not responding"),
            Self::DiskFull => format!("{who} {is} out of disk space"),
            Self::DiskFailing => format!("a disk is failing on {who}"),
            Self::MemberUnverified => format!("the identity of {who} could not be verified"),
            Self::ParametersRejected => format!("{who} rejected a PostgreSQL parameter"),
            Self::MemberBlocked => format!("{who} cannot make progress"),
            Self::RepairFailing => format!("automatic repairs are failing on {who}"),
            Self::MemberUnfit => format!("{who} {is} unfit to be the primary"),
            Self::LoginFailing => format!("logins to PostgreSQL are failing on {who}"),
            Self::ReplayStalled => format!("WAL replay has stalled on {who}"),
            Self::FailoverPaused => "automatic failover is paused".into(),
            Self::StandbyNotReady => format!("{who} {is} not keeping up with the primary"),
            Self::FailoverNotReady => "the cluster is not ready for a failover".into(),
            Self::ArchiveFailing => format!("WAL archiving is failing or behind on {who}"),
            Self::DiskLow => format!("{who} {is} low on disk space"),
            Self::CertificateExpiring => format!("a certificate needs renewal on {who}"),
            Self::ConfigurationInvalid => format!("a configuration file is invalid on {who}"),
            Self::RestartPending => format!("parameter changes require a restart of {who}"),
            Self::BackupFailing => format!("backups are failing on {who}"),
            Self::VerifyFailed => "the last verification of the backups found errors".into(),
            Self::NoBackup => "there is no backup yet".into(),
            Self::ClockSkew => format!("the clock is out of sync on {who}"),
            Self::ServiceOutdated => format!("{who} {is} running an outdated pg_replica"),
            Self::PostgresOutdated => format!("{who} {is} running outdated binaries"),
            Self::MaintenanceFailing => format!("routine maintenance is failing on {who}"),
            Self::EventLogFailing => format!("{who} cannot write to the event log"),
            Self::Other => format!("a health check added in a newer release is failing on {who}"),
            Self::BackupWarning => "pgBackRest issued a warning during the last backup".into(),
            Self::BackupsDisabled => "backups are not configured".into(),
            Self::SlotsNotCopied => format!("a failover to {who} would lose a replication slot"),
            Self::CommitsUnconfirmed => {
                format!("clients canceled the wait for synchronous replication on {who}")
            }
            Self::StoreRestored => {
                format!("the Raft store on {who} has reverted to an older state")
            }
            Self::VoterLeaving => format!("{who} {is} still part of the Raft quorum"),
            Self::ReleaseNotFinalized => "the new pg_replica release has not been finalized".into(),
            Self::DataRetained => format!("old data is being retained on {who}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runbook_has_an_entry_for_each_code_under_its_severity() {
        let runbook = include_str!("../../../docs/on-call/health-checks.md");
        for code in HealthCode::VARIANTS {
            let heading = format!("\n### {code}\n");
            let section = runbook.split("\n## ").find(|it| it.contains(&heading)).expect(&heading);
            assert!(section.to_lowercase().starts_with(&code.severity().to_string()), "{code}");
        }
    }

    #[test]
    fn the_most_severe_codes_come_first() {
        let known = HealthCode::VARIANTS.iter().filter(|code| **code != HealthCode::Other);
        assert!(known.rev().is_sorted_by_key(|code| code.severity()));
    }
}
