//! What to do about a failing check, given the state of the whole cluster.
//!
//! The suggested command must be safe to run blindly during an incident, so it never deletes data
//! or discards commits. Commands that can lose data appear only in hints, which explain the risk.

use super::platform::{Platform, Suggestion};
use super::{ClusterView, Finding, HealthCode as Code};
use crate::control::Mode;

const WATCH: &str = "pg_replica status --watch";

/// Returns the suggested command for this finding.
pub(super) fn next_command(
    finding: &Finding,
    all: &[Finding],
    view: &ClusterView<'_>,
) -> Suggestion {
    let same_code = all.iter().filter(|other| other.code == finding.code);
    let member = same_code.filter_map(|other| other.member).min().unwrap_or(view.observer);
    let platform = view.platform;
    let show = |table: &str| platform.run_as_postgres(member, &format!("psql -c 'table {table}'"));
    let anywhere = |command: &str| (command.to_owned(), None);
    match finding.code {
        Code::NoPrimary | Code::CommitsBlocked | Code::SingleCopy | Code::FailoverNotReady => {
            match cause(finding, all, view) {
                Some(cause) => next_command(cause, all, view),
                None => anywhere(WATCH),
            }
        }
        Code::NoQuorum | Code::MemberDown => platform.start(member),
        Code::PrimaryDiskFull | Code::DiskFull | Code::DiskLow => platform.run(member, "df -h"),
        Code::PrimaryReadOnly => show("pg_file_settings"),
        Code::XidWraparound => platform.run_as_postgres(member, "vacuumdb --all"),
        Code::TooManyConnections => show("pg_stat_activity"),
        Code::DiskFailing => platform.inspect_machine(member, "journalctl -k -n 50"),
        Code::NotAMember => platform.read_log_of_newcomer(member),
        Code::PrimaryUnresponsive
        | Code::ClusterSplit
        | Code::MemberUnverified
        | Code::ParametersRejected
        | Code::MemberBlocked
        | Code::RepairFailing
        | Code::LoginFailing
        | Code::MaintenanceFailing
        | Code::EventLogFailing
        | Code::Other => platform.read_log(member),
        Code::MemberUnfit
        | Code::StandbyNotReady
        | Code::SlotsNotCopied
        | Code::CommitsUnconfirmed => anywhere(&format!("pg_replica explain {member}")),
        Code::ViewStale | Code::StoreRestored | Code::VoterLeaving => anywhere(WATCH),
        Code::ReplayStalled => anywhere(&format!("pg_replica restart {member}")),
        // Do not suggest `resume` here. It would trigger a failover, which in async mode loses any
        // commits that exist only on the failed primary.
        Code::FailoverPaused if failover_may_lose_rows(view) => anywhere(WATCH),
        Code::FailoverPaused => anywhere("pg_replica resume"),
        Code::ArchiveFailing if view.control.backup_stanza.is_none() => show("pg_stat_archiver"),
        Code::ArchiveFailing | Code::BackupFailing => anywhere("pg_replica backup now"),
        Code::VerifyFailed => {
            platform.run(member, "pg_replica pgbackrest verify --output=text --verbose")
        }
        Code::NoBackup | Code::BackupWarning => anywhere("pg_replica backup list"),
        Code::BackupsDisabled => anywhere("pg_replica backup --help"),
        Code::CertificateExpiring => anywhere("pg_replica certs --help"),
        Code::ConfigurationInvalid => anywhere(&format!("pg_replica reload {member}")),
        Code::RestartPending | Code::PostgresOutdated => anywhere("pg_replica restart --pending"),
        Code::ServiceOutdated => anywhere(&format!("pg_replica can-stop {member}")),
        Code::ClockSkew => platform.inspect_machine(member, "timedatectl"),
        Code::ReleaseNotFinalized => anywhere("pg_replica release status"),
        Code::DataRetained => anywhere("pg_replica purge --help"),
    }
}

/// The finding that most likely explains why writes have stopped, or why a failover would fail.
fn cause<'a>(effect: &Finding, all: &'a [Finding], view: &ClusterView<'_>) -> Option<&'a Finding> {
    let pause = all.iter().find(|finding| finding.code == Code::FailoverPaused);
    if effect.code == Code::NoPrimary && pause.is_some() && !failover_may_lose_rows(view) {
        return pause;
    }
    let causes = Code::MemberDown..=Code::StandbyNotReady;
    all.iter().find(|finding| causes.contains(&finding.code))
}

fn is_login_to_primary(finding: &Finding, view: &ClusterView<'_>) -> bool {
    finding.code == Code::LoginFailing && finding.member == view.control.elected.primary
}

fn failover_may_lose_rows(view: &ClusterView<'_>) -> bool {
    !view.has_sound_primary() && !view.control.sync.is_lossless()
}

/// Returns the advice that accompanies the suggested command.
#[allow(clippy::too_many_lines, reason = "a table with one row for each code")]
pub(super) fn hint(finding: &Finding, all: &[Finding], view: &ClusterView<'_>) -> String {
    let observer = view.observer;
    let member = finding.member.unwrap_or(observer);
    let is_standby = view.control.elected.primary != Some(member);
    let has_room = !all.iter().any(|other| {
        other.member == Some(member) && matches!(other.code, Code::DiskFull | Code::DiskLow)
    });
    let has_chart = view.platform == Platform::Kubernetes;
    let hint: &str = match finding.code {
        Code::NoQuorum => &format!(
            "Start the other hosts or repair the network. Either writes have stopped, or \
             {observer} is cut off from a majority that is still running. Keep the data on \
             {observer}, because it may be the last copy."
        ),
        Code::PrimaryDiskFull => {
            "Free up space or enlarge the disk, but never delete files in pg_wal. If the standbys \
             have enough space, the cluster will switch over automatically. To switch over now, \
             run `pg_replica switchover`."
        }
        Code::NoPrimary => match cause(finding, all, view) {
            Some(cause) => {
                let summary = cause.code.summary(cause.member.as_slice(), observer);
                &format!("The probable cause is that {summary}. {}", hint(cause, all, view))
            }
            None if view.control.sync.single_copy().is_some() => {
                "The election needs the former primary and its data, because it has the only copy \
                 of the latest commits."
            }
            None => "An election normally takes a few seconds.",
        },
        Code::CommitsBlocked if is_short_of_standbys(view) => &format!(
            "Start a standby. If that is not possible, {} to unblock writes. New commits then \
             exist only on the primary until a standby has caught up.",
            if has_chart {
                "set the chart's value `allowSingleCopy=true`"
            } else {
                "run `pg_replica config set allow_single_copy=true`"
            }
        ),
        Code::CommitsBlocked | Code::PrimaryUnresponsive => {
            "Check the primary's disks, its firewall and the standbys. It will be replaced if a \
             standby can safely take over. If no client can commit, the last resort is \
             `pg_replica failover --to MEMBER --accept-data-loss`, which can lose commits."
        }
        Code::PrimaryReadOnly => {
            "If this is not intended, find where the parameter is set and reset it."
        }
        Code::XidWraparound => {
            "First commit or roll back old transactions, including prepared transactions, and \
             drop unused replication slots."
        }
        Code::TooManyConnections => {
            "Existing sessions can still write. Terminate idle sessions, or reduce the size of \
             your connection pools."
        }
        Code::NotAMember => {
            "Start all initial members, or query a member that has already joined the cluster."
        }
        Code::ViewStale => {
            "Query another member. If the problem persists, check the network and the disks."
        }
        Code::ClusterSplit => "Immediately stop the members that were declared lost.",
        Code::SingleCopy => &format!(
            "Do not stop {member} until a standby has caught up. A standby that has failed \
             repeatedly must also stream for 30 s. If {member} fails first, writes stop until it \
             returns, or until you give up its latest commits."
        ),
        Code::MemberDown => {
            "Start the host or container, or repair its network. Do not stop any other member."
        }
        Code::DiskFull | Code::DiskLow => {
            "Free up space or enlarge the disk, but never delete files in pg_wal."
        }
        Code::DiskFailing => "Repair the disk, or replace the member.",
        Code::MemberUnverified => "Stop any clone of the host, and check the member's address.",
        Code::ParametersRejected if has_chart => &format!(
            "See `kubectl logs {member}`, and correct the chart's `parameters` or roll the release \
             back. Until then, {member} is unfit to be the primary."
        ),
        Code::ParametersRejected => &format!(
            "Correct the parameter named in the log, or fix the problem on the host and run \
             `pg_replica reload {member}`. Until then, {member} is unfit to be the primary."
        ),
        Code::RepairFailing if is_standby && view.has_sound_primary() && has_room => &format!(
            "Fix the underlying problem. If the data directory is damaged, rebuild the standby \
             with `pg_replica reinit {member}`."
        ),
        Code::MemberBlocked
        | Code::RepairFailing
        | Code::MaintenanceFailing
        | Code::EventLogFailing => {
            "pg_replica will continue automatically once the underlying problem is fixed."
        }
        Code::MemberUnfit => {
            "A switchover to this member will be refused until the problem is fixed."
        }
        Code::LoginFailing if all.iter().any(|it| is_login_to_primary(it, view)) => {
            "Check the firewall, the certificates and PostgreSQL's log. The primary stays while \
             clients are committing. If other clients cannot reach it, run `pg_replica \
             switchover`. The last resort is `pg_replica failover --to MEMBER \
             --accept-data-loss`, which can lose commits."
        }
        Code::LoginFailing => "Check the firewall, the certificates and PostgreSQL's log.",
        Code::ReplayStalled => {
            "Replaying a large WAL record can take a while. Restart only if the stall persists."
        }
        Code::FailoverPaused if failover_may_lose_rows(view) => {
            "Run `pg_replica resume` to allow a failover. In async mode, recent commits may be \
             lost."
        }
        Code::FailoverPaused => "Resume automatic failover when the maintenance is complete.",
        Code::StandbyNotReady => "A standby normally catches up automatically.",
        Code::FailoverNotReady => "Writes may stop if the primary fails. Do not stop any member.",
        Code::ArchiveFailing => {
            "See PostgreSQL's log for the cause. Until archiving catches up, WAL accumulates on \
             the primary, and new commits cannot be restored from a backup."
        }
        Code::CertificateExpiring => "Replace the certificate files. No restart is needed.",
        Code::ConfigurationInvalid => {
            "Correct the file before reloading. The last valid version remains in effect."
        }
        Code::RestartPending | Code::PostgresOutdated => {
            "The command restarts one member at a time. Restarting the primary involves a \
             switchover."
        }
        Code::BackupFailing => "Fix the underlying problem before starting another backup.",
        Code::VerifyFailed => "Take a full backup, and then expire the damaged ones.",
        Code::NoBackup => "This warning clears once the primary has found or taken a backup.",
        Code::ClockSkew => "Enable NTP. Point-in-time recovery depends on accurate clocks.",
        Code::ServiceOutdated => &format!(
            "If it is safe to stop the member, run `{}` on its host. Restart only one member at a \
             time.",
            view.platform.restart(member)
        ),
        Code::BackupWarning => "The backup has finished regardless.",
        Code::BackupsDisabled if has_chart => {
            "Replication does not protect against mistakes such as dropping a table. Set the \
             chart's value `backup.repository`."
        }
        Code::BackupsDisabled => {
            "Replication does not protect against mistakes such as dropping a table."
        }
        Code::SlotsNotCopied => "Copying a slot usually takes less than a minute.",
        Code::CommitsUnconfirmed => {
            "These commits can be lost in a failover. Increase the client timeouts."
        }
        Code::StoreRestored => "Restore only one host at a time.",
        Code::VoterLeaving => "Do not stop this member until this notice clears.",
        Code::ReleaseNotFinalized => "Update all members, then run `pg_replica release finalize`.",
        Code::DataRetained => &format!(
            "The retained data may contain rows that are missing from the cluster. If you do not \
             need them, run `pg_replica purge {member}`."
        ),
        Code::Other => "For details, query a member that is running the newer release.",
    };
    hint.to_owned()
}

fn is_short_of_standbys(view: &ClusterView<'_>) -> bool {
    view.control.settings.mode == Mode::QuorumSync
        && !view.control.allows_single_copy()
        && view.forecaster().standbys_alive() < view.control.confirmations() as usize
}
