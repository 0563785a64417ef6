//! What can be broken from the keyboard, and the sentence that says what came of it.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use pg_replica_host::postgres::{KillReason, kill_server_blocking};
use pg_replica_protocol::ids::NodeId;
use rustix::process::Signal;
use tokio::time::Instant;

use super::nodes::{DATA, DemoCluster};
use super::processes::signal_member;
use super::writer::{OUTAGE_MIN, WriteResults};

/// Clients have to write for so long after an outage before it counts as over.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// If writes have not stopped within this time, the fault did not interrupt the clients.
const OUTAGE_WAIT: Duration = Duration::from_secs(4);

/// What a key does to the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray)]
pub(super) enum DemoFault {
    KillPostgres,
    KillMachine,
    Freeze,
    CutOff,
    FillDisk,
    SwitchOver,
}

impl DemoFault {
    pub(super) fn key(self) -> char {
        match self {
            Self::KillPostgres => 'k',
            Self::KillMachine => 'm',
            Self::Freeze => 'f',
            Self::CutOff => 'c',
            Self::FillDisk => 'd',
            Self::SwitchOver => 's',
        }
    }

    /// What the key does, for the last line of the screen.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::KillPostgres => "kill the primary's PostgreSQL",
            Self::KillMachine => "kill all its processes",
            Self::Freeze => "freeze the primary",
            Self::CutOff => "cut the primary's network",
            Self::FillDisk => "fill the primary's disk",
            Self::SwitchOver => "switch over",
        }
    }

    fn description(self, node: &str) -> String {
        match self {
            Self::KillPostgres => format!("You killed PostgreSQL on the primary {node}."),
            Self::KillMachine => {
                format!("You killed PostgreSQL, the node and its guard on the primary {node}.")
            }
            Self::Freeze => format!("You froze all processes of the primary {node}."),
            Self::CutOff => format!("You cut the primary {node} off from the network."),
            Self::FillDisk => format!("You filled the disk of the primary {node}."),
            Self::SwitchOver => format!("You requested a switchover from {node}."),
        }
    }

    /// Whether it lasts until it is undone.
    fn is_persistent(self) -> bool {
        matches!(self, Self::Freeze | Self::CutOff | Self::FillDisk)
    }

    /// Causes the fault. Without `active`, it undoes a fault that lasts.
    async fn set(self, cluster: &DemoCluster, member: usize, active: bool) -> Result<()> {
        let directory = cluster.directory_of(member);
        let data = directory.join(DATA);
        match self {
            Self::KillPostgres => drop(kill_server_blocking(&data, KillReason::SimulatedCrash)),
            Self::KillMachine => signal_member(&directory, &data, Signal::KILL),
            Self::Freeze if active => signal_member(&directory, &data, Signal::STOP),
            Self::Freeze => signal_member(&directory, &data, Signal::CONT),
            Self::CutOff => cluster.lab()?.set_link(member, !active)?,
            Self::FillDisk => cluster.lab()?.set_disk_full(member, active)?,
            Self::SwitchOver => cluster.switch_over().await?,
        }
        Ok(())
    }
}

/// A fault that was caused from the keyboard.
#[derive(Debug)]
pub(super) struct Experiment {
    fault: DemoFault,
    node: String,
    member: usize,
    started: Instant,
    outages_before: usize,
    errors_before: u64,
    undone: bool,
    /// The result, once there is one.
    outcome: Option<String>,
}

impl Experiment {
    /// Breaks something on the primary. An error says why that is not possible.
    pub(super) async fn begin(
        fault: DemoFault,
        cluster: &DemoCluster,
        primary: Option<&str>,
        results: &WriteResults,
    ) -> Result<Self> {
        let is_writable = results.acknowledged > 0 && results.since_last < OUTAGE_MIN;
        let node = match primary {
            Some(primary) if is_writable => primary,
            _ => bail!("Wait until the clients can write."),
        };
        let id = node.parse::<NodeId>()?;
        let member = usize::try_from(id.0)?;
        let started = Instant::now();
        fault
            .set(cluster, member, true)
            .await
            .with_context(|| format!("Could not {}", fault.label()))?;
        Ok(Self {
            fault,
            node: node.to_owned(),
            member,
            started,
            outages_before: results.outages.len(),
            errors_before: results.errors,
            undone: !fault.is_persistent(),
            outcome: None,
        })
    }

    /// Whether the fault lasts until `undo`.
    pub(super) fn can_be_undone(&self) -> bool {
        !self.undone
    }

    pub(super) async fn undo(&mut self, cluster: &DemoCluster) -> Result<()> {
        self.fault.set(cluster, self.member, false).await?;
        self.undone = true;
        Ok(())
    }

    /// Whether it is time to count the rows: clients write again, or never stopped. `polled_at`:
    /// when the nodes were asked for the primary.
    pub(super) fn is_over(&self, results: &WriteResults, polled_at: Option<Instant>) -> bool {
        let is_outdated = polled_at.is_none_or(|polled_at| polled_at.elapsed() >= SETTLE_TIME);
        let waits = results.since_last >= OUTAGE_MIN || is_outdated;
        let had_outage = results.outages.len() > self.outages_before;
        let has_settled = results.since_outage.is_none_or(|since| since >= SETTLE_TIME);
        let enough = if had_outage { has_settled } else { self.started.elapsed() >= OUTAGE_WAIT };
        self.outcome.is_none() && !waits && enough
    }

    /// Sets the result. `lost`: the acknowledged rows that are gone.
    pub(super) fn conclude(
        &mut self,
        results: &WriteResults,
        primary: Option<&str>,
        lost: Result<u64>,
    ) {
        let outages = results.outages.get(self.outages_before..).unwrap_or_default();
        let total: Duration = outages.iter().sum();
        let time = if outages.is_empty() {
            "Clients could write all the time.".to_owned()
        } else {
            format!("Nobody could write for {:.1} s.", total.as_secs_f64())
        };
        let who = match primary {
            Some(primary) if primary == self.node => format!("{primary} is still the primary"),
            Some(primary) => format!("{primary} is the new primary"),
            None => "there is no primary now".into(),
        };
        let rows = match lost {
            Ok(0) => "and no acknowledged row was lost.".to_owned(),
            Ok(lost) => format!("and {lost} acknowledged rows were lost."),
            Err(why) => format!("and the rows could not be counted: {why:#}."),
        };
        let errors = match results.errors - self.errors_before {
            0 => "No client got an error.".to_owned(),
            1 => "The clients got 1 error.".to_owned(),
            errors => format!("The clients got {errors} errors."),
        };
        self.outcome = Some(format!("{time} {who}, {rows} {errors}"));
    }

    /// What happened, in words.
    pub(super) fn text(&self, results: &WriteResults, primary: Option<&str>) -> String {
        let outcome = match &self.outcome {
            Some(outcome) => outcome.clone(),
            None if results.since_last >= OUTAGE_MIN => {
                format!(
                    "Nobody has been able to write for {:.1} s.",
                    results.since_last.as_secs_f64()
                )
            }
            None => "Waiting for the result…".to_owned(),
        };
        let outcome = match (self.undone, self.fault) {
            (true, _) => outcome,
            (false, DemoFault::FillDisk) if primary == Some(&self.node) => format!(
                "{outcome} pg_replica does not fail over when a disk is full: standbys hold the \
                 same data, so their disks are usually almost full, too. Press u to free the space."
            ),
            (false, _) => format!("{outcome} Press u to undo it."),
        };
        format!("{} {outcome}", self.fault.description(&self.node))
    }
}
