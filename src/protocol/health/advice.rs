//! What to do about a failing check, given the state of the whole cluster.
//!
//! An operator must be able to run the next command without thinking, so it never deletes data or
//! gives up commits. Commands that can do so appear only in hints, which state the cost.

use super::{ClusterView, Finding, HealthCode as Code};
use crate::control::Mode;
use crate::ids::NodeId;

const START_SERVICE: &str = "systemctl start pg_replica";
const READ_LOG: &str = "journalctl -u pg_replica -n 50";
const WATCH: &str = "pg_replica status --watch";

/// The next command for this finding, and the member on whose host it has to run.
pub(super) fn next_command(
    finding: &Finding,
    all: &[Finding],
    view: &ClusterView<'_>,
) -> (String, Option<NodeId>) {
    let same_code = all.iter().filter(|other| other.code == finding.code);
    let member = same_code.filter_map(|other| other.member).min().unwrap_or(view.observer);
    let on_its_host = |command: &str| (command.to_owned(), Some(member));
    let anywhere = |command: &str| (command.to_owned(), None);
    match finding.code {
        Code::NoPrimary | Code::CommitsBlocked | Code::FailoverNotReady => {
            match cause(finding, all, view) {
                Some(cause) => next_command(cause, all, view),
                None => anywhere(WATCH),
            }
        }
        Code::NoQuorum | Code::MemberDown => on_its_host(START_SERVICE),
        Code::PrimaryDiskFull | Code::DiskFull | Code::DiskLow => on_its_host("df -h"),
        Code::PrimaryReadOnly => on_its_host(&show("pg_file_settings")),
        Code::XidWraparound => on_its_host("sudo -u postgres vacuumdb --all"),
        Code::TooManyConnections => on_its_host(&show("pg_stat_activity")),
        Code::DiskFailing => on_its_host("journalctl -k -n 50"),
        Code::NotAMember
        | Code::PrimaryUnresponsive
        | Code::ClusterSplit
        | Code::MemberUnverified
        | Code::ParametersRejected
        | Code::MemberBlocked
        | Code::RepairFailing
        | Code::LoginFailing
        | Code::EventLogFailing
        | Code::Other => on_its_host(READ_LOG),
        Code::MemberUnfit
        | Code::StandbyNotReady
        | Code::SlotsNotCopied
        | Code::CommitsUnconfirmed => anywhere(&format!("pg_replica explain {member}")),
        Code::ViewStale | Code::StoreRestored | Code::VoterLeaving => anywhere(WATCH),
        Code::ReplayStalled => anywhere(&format!("pg_replica restart {member}")),
        // In async mode, a failover loses the commits that only the failed primary has.
        Code::FailoverPaused if failover_may_lose_rows(view) => anywhere(WATCH),
        Code::FailoverPaused => anywhere("pg_replica resume"),
        Code::ArchiveFailing if view.control.backup_stanza.is_none() => {
            on_its_host(&show("pg_stat_archiver"))
        }
        Code::ArchiveFailing | Code::BackupFailing => anywhere("pg_replica backup now"),
        Code::NoRecoveryWindow | Code::BackupWarning => anywhere("pg_replica backup list"),
        Code::BackupsDisabled => anywhere("pg_replica backup --help"),
        Code::CertificateExpiring => anywhere("pg_replica certs --help"),
        Code::ConfigurationInvalid => anywhere(&format!("pg_replica reload {member}")),
        Code::RestartPending | Code::PostgresOutdated => anywhere("pg_replica restart --pending"),
        Code::ServiceOutdated => anywhere(&format!("pg_replica can-stop {member}")),
        Code::ClockSkew => on_its_host("timedatectl"),
        Code::ReleaseNotFinalized => anywhere("pg_replica release status"),
        Code::DataRetained => anywhere("pg_replica purge --help"),
    }
}

fn show(system_view: &str) -> String {
    format!("sudo -u postgres psql -c 'table {system_view}'")
}

/// The finding that most probably explains why writes have stopped, or why a failover would fail.
fn cause<'a>(effect: &Finding, all: &'a [Finding], view: &ClusterView<'_>) -> Option<&'a Finding> {
    let pause = all.iter().find(|finding| finding.code == Code::FailoverPaused);
    if effect.code == Code::NoPrimary && pause.is_some() && !failover_may_lose_rows(view) {
        return pause;
    }
    let causes = Code::MemberDown..=Code::StandbyNotReady;
    all.iter().find(|finding| causes.contains(&finding.code))
}

fn failover_may_lose_rows(view: &ClusterView<'_>) -> bool {
    !view.has_sound_primary() && !view.control.sync.relies_on_standbys()
}

/// What to do besides the next command.
#[allow(clippy::too_many_lines, reason = "a table with one row for each code")]
pub(super) fn hint(finding: &Finding, all: &[Finding], view: &ClusterView<'_>) -> String {
    let observer = view.observer;
    let member = finding.member.unwrap_or(observer);
    let is_standby = view.control.elected.primary != Some(member);
    let hint: &str = match finding.code {
        Code::NoQuorum => &format!(
            "Start the other hosts, or repair the network. Writes have stopped, unless the others \
             are running behind a network partition, which {observer} cannot tell. Keep the data \
             on {observer}, because it may be the last copy."
        ),
        Code::PrimaryDiskFull => {
            "Free space or enlarge the disk, but never delete files in pg_wal. If the standbys \
             have room, the cluster switches over, or you can run `pg_replica switchover` now."
        }
        Code::NoPrimary => match cause(finding, all, view) {
            Some(cause) => {
                let summary = cause.code.summary(cause.member.as_slice(), observer);
                &format!("The probable cause is that {summary}. {}", hint(cause, all, view))
            }
            None => "An election normally takes a few seconds.",
        },
        Code::CommitsBlocked if is_short_of_standbys(view) => {
            "Start a standby. If you cannot, `pg_replica config set mode=async` lets clients \
             write, but a failover can then lose commits."
        }
        Code::CommitsBlocked | Code::PrimaryUnresponsive => {
            "Check the primary's disks and firewall, and its standbys. The primary is replaced \
             automatically if a standby can do better."
        }
        Code::PrimaryReadOnly => "Unless this is intended, reset the parameter where it was set.",
        Code::XidWraparound => {
            "First end old transactions, including prepared ones, and drop unused slots."
        }
        Code::TooManyConnections => {
            "Open sessions can still write. End idle sessions, or shrink the clients' pools."
        }
        Code::NotAMember => "Start all initial members, or ask a member of the cluster.",
        Code::ViewStale => "Ask another member. If this lasts, check the network and the disks.",
        Code::ClusterSplit => "Stop the members that were declared lost, now.",
        Code::MemberDown => {
            "Start the host or container, or repair its network. Do not stop any other member."
        }
        Code::DiskFull | Code::DiskLow => {
            "Free space or enlarge the disk, but never delete files in pg_wal."
        }
        Code::DiskFailing => "Repair the disk, or replace the member.",
        Code::MemberUnverified => "Stop any clone of the host, and check the member's address.",
        Code::ParametersRejected => &format!(
            "Correct the parameter that the log names, or repair the host and run \
             `pg_replica reload {member}`. Until then, {member} is unfit to be the primary."
        ),
        Code::RepairFailing if is_standby && view.has_sound_primary() => &format!(
            "Remove the cause. If the data directory is damaged, replace it with \
             `pg_replica reinit {member}`."
        ),
        Code::MemberBlocked | Code::RepairFailing | Code::EventLogFailing => {
            "pg_replica continues automatically once the cause is removed."
        }
        Code::MemberUnfit => "Remove the cause. Until then, a switchover to it is refused.",
        Code::LoginFailing => "Check the firewall, the certificates and PostgreSQL's log.",
        Code::ReplayStalled => "A large WAL record can take a while. Restart only if this lasts.",
        Code::FailoverPaused if failover_may_lose_rows(view) => {
            "`pg_replica resume` allows a failover, which can lose the last commits in async mode."
        }
        Code::FailoverPaused => "Resume it when the maintenance is over.",
        Code::StandbyNotReady => "A standby normally catches up automatically.",
        Code::FailoverNotReady => {
            "Writes might stop if the primary failed. Do not stop any member."
        }
        Code::ArchiveFailing => {
            "PostgreSQL's log has the cause. Until you remove it, WAL piles up on the primary, and \
             new commits cannot be restored."
        }
        Code::CertificateExpiring => "Replace the files. No restart is needed.",
        Code::ConfigurationInvalid => "Correct the file first. Its last good version stays in use.",
        Code::RestartPending | Code::PostgresOutdated => {
            "This restarts one member at a time, and the primary by a switchover."
        }
        Code::BackupFailing => "Remove the cause first.",
        Code::NoRecoveryWindow => "This clears when a backup has been made and verified.",
        Code::ClockSkew => "Enable NTP. Restores to a point in time rely on the clocks.",
        Code::ServiceOutdated => {
            "If it can stop, run `systemctl restart pg_replica` there, on one member at a time."
        }
        Code::BackupWarning => "The newest data is not affected.",
        Code::BackupsDisabled => "Standbys do not protect against a dropped table.",
        Code::SlotsNotCopied => "Copying a slot usually takes less than a minute.",
        Code::CommitsUnconfirmed => {
            "A failover can lose such commits. Raise the clients' timeouts."
        }
        Code::StoreRestored => "Restore only one host at a time.",
        Code::VoterLeaving => "If its host is running, keep it running.",
        Code::ReleaseNotFinalized => "Update all members, then run `pg_replica release finalize`.",
        Code::DataRetained => &format!(
            "It may hold rows that the cluster does not have. If you do not need them, run \
             `pg_replica purge {member}`."
        ),
        Code::Other => "Ask a member that runs the newer release.",
    };
    hint.to_owned()
}

fn is_short_of_standbys(view: &ClusterView<'_>) -> bool {
    view.control.settings.mode == Mode::QuorumSync
        && view.forecaster().standbys_alive() < view.control.confirmations() as usize
}
