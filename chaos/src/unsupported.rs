//! Identifies scenarios that cannot run on real processes, so that they can be skipped with an
//! explanation.

use sim::scenario::{ClusterRequest, DiskFlaw, Fault, Plan, PostgresFlaw, SocketFlaw};

use crate::cluster_under_test::WrappedProgram;

/// The first reason why this plan cannot be run here, in one sentence.
#[must_use]
pub fn unsupported(plan: &Plan) -> Option<&'static str> {
    if plan.messages_only.is_some() {
        return Some("the scenario says that it proves nothing over TCP (`messages_only`)");
    }
    if plan.mutant.is_some() {
        return Some("a real node has no mutants");
    }
    if plan.expect.sometimes.iter().any(|state| state.needs_core()) {
        return Some("only the simulator follows the advice of `status` under a lasting fault");
    }
    if plan.cluster.before_bootstrap {
        return Some("clients need their table before the first fault");
    }
    if !plan.cluster.existing.is_empty() {
        return Some("an existing database cannot be prepared here");
    }
    let joining = plan.joining().map(|(node, _)| node);
    if plan.cluster.members().chain(joining).any(|node| u8::try_from(node.0).is_err()) {
        return Some("a member's number is the last part of its IP address, so it is at most 255");
    }
    plan.events.iter().find_map(|event| in_fault(&event.fault))
}

fn in_fault(fault: &Fault) -> Option<&'static str> {
    match fault {
        Fault::HostCopy { .. } => Some("`chaos explore` has the copies of hosts"),
        Fault::Install { .. } | Fault::Request { request: ClusterRequest::UseNextLevel, .. } => {
            Some("`tests/node/update.rs` has the updates")
        }
        Fault::Older { .. } => Some("`chaos explore` has the disks that go back"),
        Fault::ClockRate { .. } | Fault::ClockJump { .. } => Some("all hosts share one clock"),
        Fault::Freeze { with_clock: true, .. } => Some("all hosts share one clock"),
        Fault::Sockets { flaw: SocketFlaw::DnsOutage, .. } => None,
        Fault::Sockets { .. } => Some("the kernel's TCP connections cannot be given faults"),
        Fault::Disk { flaw: DiskFlaw::Errors { .. } | DiskFlaw::BitFlips, .. } => {
            Some("a disk cannot be made to return errors or wrong data")
        }
        Fault::Postgres { flaw, .. } => fault_method(*flaw).err(),
        Fault::Request { request: ClusterRequest::Failover { to: None, .. }, .. } => {
            Some("the HTTP API needs a candidate for a failover")
        }
        Fault::Request { request: ClusterRequest::Upgrade { .. }, .. } => {
            Some("`tests/node/upgrade` has the major upgrades")
        }
        Fault::Request { request: ClusterRequest::SetRepository { .. }, .. } => {
            Some("`chaos explore` and `tests/node/backup` have the backups")
        }
        Fault::Request { request, .. } if request.restarts() => {
            Some("`chaos explore` has the rolling restarts")
        }
        Fault::Partition { .. }
        | Fault::Firewall { .. }
        | Fault::HalfOpen { .. }
        | Fault::LogStall { .. }
        | Fault::Crash { .. }
        | Fault::CrashLoop { .. }
        | Fault::PowerLoss { .. }
        | Fault::Freeze { with_clock: false, .. }
        | Fault::ReplaceHost { .. }
        | Fault::Link { .. }
        | Fault::Disk { flaw: DiskFlaw::Slow { .. } | DiskFlaw::Full | DiskFlaw::Stall, .. }
        | Fault::Request { .. } => None,
    }
}

/// How a fault is applied to a real server.
pub(crate) enum FaultMethod {
    /// Freezes its processes.
    Hang,
    /// Freezes its WAL receiver.
    StopReceiver,
    /// Makes this program fail on its host.
    Fail(WrappedProgram),
    /// Fills the disk with its data directory.
    Fill,
    /// Freezes the file system with its data directory.
    Stall,
}

/// How this fault is applied to a real server, or why that is impossible.
pub(crate) fn fault_method(flaw: PostgresFlaw) -> Result<FaultMethod, &'static str> {
    match flaw {
        PostgresFlaw::Hang => Ok(FaultMethod::Hang),
        PostgresFlaw::WalreceiverStopped => Ok(FaultMethod::StopReceiver),
        PostgresFlaw::RewindFails | PostgresFlaw::RewindRefused => {
            Ok(FaultMethod::Fail(WrappedProgram::Rewind))
        }
        PostgresFlaw::BaseBackupFails => Ok(FaultMethod::Fail(WrappedProgram::BaseBackup)),
        PostgresFlaw::InitdbFails => Ok(FaultMethod::Fail(WrappedProgram::Initdb)),
        PostgresFlaw::DiskFull => Ok(FaultMethod::Fill),
        PostgresFlaw::DiskStall => Ok(FaultMethod::Stall),
        PostgresFlaw::DataVolumeFull => Err("the lab's hosts have one disk for tables and WAL"),
        PostgresFlaw::SlowStart
        | PostgresFlaw::PostmasterHang
        | PostgresFlaw::SlowStop
        | PostgresFlaw::SlowExit
        | PostgresFlaw::StopHangs
        | PostgresFlaw::StopFails
        | PostgresFlaw::SlowRecovery
        | PostgresFlaw::SlowPromotion
        | PostgresFlaw::ObservationFails
        | PostgresFlaw::FileDamaged
        | PostgresFlaw::WalsenderStuck
        | PostgresFlaw::CheckpointerStuck
        | PostgresFlaw::ReplayStuck
        | PostgresFlaw::LongTransaction
        | PostgresFlaw::BulkLoad
        | PostgresFlaw::WalRecycled
        | PostgresFlaw::ForeignData => Err("a real PostgreSQL cannot be made to fail in this way"),
    }
}
