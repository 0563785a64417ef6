//! The faults that can be injected from the keyboard, and the messages describing their outcome.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use pg_replica_host::postgres::{KillReason, kill_server_blocking};
use pg_replica_protocol::control::Timing;
use pg_replica_protocol::ids::NodeId;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::nodes::{DATA, DemoCluster};
use super::poller::Polled;
use super::processes::signal_member;
use super::writer::{OUTAGE_MIN, WriteResults};

/// An outage is considered over once writes have been succeeding for this long.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// If no outage starts within this time, we conclude that the fault did not affect the clients.
const OUTAGE_WAIT: Duration = Duration::from_secs(4);
/// How long a blip lasts. This is half of the default `failover_timeout_ms`, which leaves a margin
/// in case the host is busy and the primary resumes late.
const BLIP: Duration = Duration::from_secs(1);

/// An action against the primary, triggered by a key press. The legend lists the keys in this
/// order, so the first one must always cause a failover to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray)]
pub(super) enum DemoFault {
    KillMachine,
    Blip,
    KillPostgres,
    Freeze,
    CutOff,
    FillDisk,
    SwitchOver,
}

impl DemoFault {
    pub(super) fn key(self) -> char {
        match self {
            Self::KillMachine => 'k',
            Self::Blip => 'b',
            Self::KillPostgres => 'p',
            Self::Freeze => 'f',
            Self::CutOff => 'c',
            Self::FillDisk => 'd',
            Self::SwitchOver => 's',
        }
    }

    /// The key's label in the legend at the bottom of the screen.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::KillMachine => "kill the primary",
            Self::Blip => "pause it briefly",
            Self::KillPostgres => "kill only its PostgreSQL",
            Self::Freeze => "freeze the primary",
            Self::CutOff => "cut the primary's network",
            Self::FillDisk => "fill the primary's disk",
            Self::SwitchOver => "switch over",
        }
    }

    fn description(self, node: &str) -> String {
        match self {
            Self::KillMachine => {
                format!("You killed PostgreSQL, pg_replica and the guard on the primary {node}.")
            }
            Self::Blip => format!("You paused the primary {node} for {} s.", BLIP.as_secs()),
            Self::KillPostgres => format!("You killed PostgreSQL on the primary {node}."),
            Self::Freeze => format!("You froze all processes on the primary {node}."),
            Self::CutOff => format!("You cut the primary {node} off from the network."),
            Self::FillDisk => format!("You filled the disk on the primary {node}."),
            Self::SwitchOver => format!("You requested a switchover from {node}."),
        }
    }

    /// Whether the fault stays in effect until the user undoes it.
    fn is_persistent(self) -> bool {
        matches!(self, Self::Freeze | Self::CutOff | Self::FillDisk)
    }

    /// Whether the primary merely falls silent, so that the other members cannot tell whether it
    /// will come back.
    fn is_silent(self) -> bool {
        matches!(self, Self::Blip | Self::Freeze | Self::CutOff)
    }

    /// Injects the fault, or undoes it if `active` is false. Only persistent faults can be undone.
    async fn set(self, cluster: &DemoCluster, member: usize, active: bool) -> Result<()> {
        let directory = cluster.directory_of(member);
        let data = directory.join(DATA);
        match self {
            Self::KillMachine => signal_member(&directory, &data, Signal::KILL),
            Self::Blip => {
                signal_member(&directory, &data, Signal::STOP);
                // Resume in the background, so that the screen is redrawn during the blip.
                drop(tokio::spawn(async move {
                    sleep(BLIP).await;
                    signal_member(&directory, &data, Signal::CONT);
                }));
            }
            Self::KillPostgres => drop(kill_server_blocking(&data, KillReason::SimulatedCrash)),
            Self::Freeze if active => signal_member(&directory, &data, Signal::STOP),
            Self::Freeze => signal_member(&directory, &data, Signal::CONT),
            Self::CutOff => cluster.lab()?.set_link(member, !active)?,
            Self::FillDisk => cluster.lab()?.set_disk_full(member, active)?,
            Self::SwitchOver => cluster.switch_over().await?,
        }
        Ok(())
    }
}

/// An injected fault and its measured effect on the clients.
#[derive(Debug)]
pub(super) struct Experiment {
    fault: DemoFault,
    node: String,
    member: usize,
    started: Instant,
    epoch_before: Option<u64>,
    outages_before: usize,
    errors_before: u64,
    undone: bool,
    /// A description of the outcome, set by `conclude`.
    outcome: Option<String>,
}

impl Experiment {
    /// Injects a fault on the primary. If the fault cannot be injected, the error is shown to the
    /// user.
    pub(super) async fn begin(
        fault: DemoFault,
        cluster: &DemoCluster,
        polled: &Polled,
        results: &WriteResults,
    ) -> Result<Self> {
        let is_writable = results.acknowledged > 0 && results.since_last < OUTAGE_MIN;
        let node = match polled.primary() {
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
            epoch_before: polled.epoch(),
            outages_before: results.outages.len(),
            errors_before: results.errors,
            undone: !fault.is_persistent(),
            outcome: None,
        })
    }

    /// Whether the fault is still in effect.
    pub(super) fn can_be_undone(&self) -> bool {
        !self.undone
    }

    /// Whether the outcome has been recorded.
    pub(super) fn is_concluded(&self) -> bool {
        self.outcome.is_some()
    }

    pub(super) async fn undo(&mut self, cluster: &DemoCluster) -> Result<()> {
        self.fault.set(cluster, self.member, false).await?;
        self.undone = true;
        Ok(())
    }

    /// Whether writes have resumed (or never stopped), so that the outcome can be reported. The
    /// report names the current primary, so the last status poll (`polled_at`) must also be recent.
    pub(super) fn is_over(&self, results: &WriteResults, polled_at: Option<Instant>) -> bool {
        let is_outdated = polled_at.is_none_or(|polled_at| polled_at.elapsed() >= SETTLE_TIME);
        let waits = results.since_last >= OUTAGE_MIN || is_outdated;
        let had_outage = results.outages.len() > self.outages_before;
        let has_settled = results.since_outage.is_none_or(|since| since >= SETTLE_TIME);
        let enough = if had_outage { has_settled } else { self.started.elapsed() >= OUTAGE_WAIT };
        self.outcome.is_none() && !waits && enough
    }

    /// Records the outcome. `lost` is the number of acknowledged rows that are now missing.
    pub(super) fn conclude(&mut self, results: &WriteResults, polled: &Polled, lost: Result<u64>) {
        let outages = results.outages.get(self.outages_before..).unwrap_or_default();
        let total: Duration = outages.iter().sum();
        let time = if outages.is_empty() {
            format!(
                "The longest pause between commits was {} ms.",
                results.longest_recent_pause.as_millis()
            )
        } else {
            format!("Writes stopped for {:.1} s.", total.as_secs_f64())
        };
        let who = match polled.primary() {
            Some(_) if polled.epoch() == self.epoch_before => "There was no failover".into(),
            Some(primary) if primary == self.node => format!("{primary} was re-elected"),
            Some(primary) => format!("{primary} is the new primary"),
            None => "There is currently no primary".into(),
        };
        let rows = match lost {
            Ok(0) => "and no acknowledged rows were lost.".to_owned(),
            Ok(lost) => format!("and {lost} acknowledged rows were lost."),
            Err(why) => format!("and the rows could not be counted: {why:#}."),
        };
        let errors = match results.errors - self.errors_before {
            0 => "The clients saw no errors.".to_owned(),
            1 => "The clients saw 1 error.".to_owned(),
            errors => format!("The clients saw {errors} errors."),
        };
        self.outcome = Some(format!("{time} {who}, {rows} {errors}"));
    }

    /// Describes the fault and its outcome so far.
    pub(super) fn text(&self, results: &WriteResults, primary: Option<&str>) -> String {
        let outcome = match &self.outcome {
            Some(outcome) => outcome.clone(),
            None if results.since_last >= OUTAGE_MIN => {
                format!("Writes have been blocked for {:.1} s.", results.since_last.as_secs_f64())
            }
            None => "Waiting for the result…".to_owned(),
        };
        let outcome = match (self.undone, self.fault) {
            (true, _) => outcome,
            (false, DemoFault::FillDisk) if primary == Some(&self.node) => format!(
                "{outcome} If the disk stays full and the standbys have enough space, pg_replica \
                 will switch over. Press u to free the space."
            ),
            (false, _) => format!("{outcome} Press u to undo it."),
        };
        let mut text = self.fault.description(&self.node);
        if self.fault.is_silent() {
            let timeout = Timing::default().failover_timeout().as_secs();
            text +=
                &format!(" The cluster rides out {timeout} s of silence (failover_timeout_ms).");
        }
        format!("{text} {outcome}")
    }
}
