//! The demo, which runs a three-member cluster in a temporary directory on this host.
//!
//! `nodes` runs each member as a separate process, as a service manager would. If the host allows
//! it, `lab` gives each member its own network and disk. `writer` runs clients that write
//! continuously through a router and measure every outage. In a terminal, the user can press a key
//! to inject a fault and see the outcome (`faults`). Without a terminal, `lines` prints the status
//! whenever it changes. The nodes always exit with the demo, even if the demo is killed.
#![allow(clippy::disallowed_methods, reason = "the demo deletes its files when it ends")]

mod database;
mod faults;
mod lab;
mod lines;
mod nodes;
mod poller;
mod processes;
pub(crate) mod writer;

pub use database::create_demo_database;
pub use processes::{kill_member, processes_in, signal_member};

use std::time::Duration;

use anyhow::{Context, Result, bail};
use pg_replica_host::postgres::NODE_ROLE;
use pg_replica_node::api::{PostgresState, Status};
use pg_replica_protocol::control::Mode;
use strum::VariantArray;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use crate::error::{CliError, start_runtime};
use crate::screen::{self, Chart, Picture, Sample, Terminal};

use faults::{DemoFault, Experiment};
use lines::Lines;
use nodes::DemoCluster;
use poller::{Polled, Poller};
use writer::{WriteResults, Writers};

/// The screen refresh interval. Each column of the chart covers one interval.
const INTERVAL: Duration = Duration::from_millis(250);
/// How long the cluster may take to elect its first primary.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The default number of clients. This is enough to detect every outage without slowing down the
/// host.
const WRITERS: u32 = 4;

/// The arguments of `pg_replica demo`.
#[derive(Clone, clap::Args)]
pub(crate) struct DemoArgs {
    /// Stop after writing for N seconds, and fail if any acknowledged row is missing.
    #[arg(long, value_name = "N")]
    seconds: Option<u64>,
    /// Replication mode. Commits wait for a standby in `quorum-sync` mode, but not in `async` mode.
    #[arg(long, value_name = "MODE", default_value_t = Mode::default())]
    mode: Mode,
    /// Number of clients that write continuously.
    #[arg(long, value_name = "N", default_value_t = WRITERS)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=64))]
    writers: u32,
    /// Print the final results (acknowledged rows, lost rows and outages) as JSON.
    #[arg(long, requires = "seconds")]
    json: bool,
    /// For tests, which have no terminal: press these keys one at a time, print each outcome, and
    /// then stop.
    #[arg(long, hide = true, value_name = "KEYS", value_delimiter = ',', requires = "seconds")]
    press: Vec<char>,
}

impl Default for DemoArgs {
    fn default() -> Self {
        Self {
            seconds: None,
            mode: Mode::default(),
            writers: WRITERS,
            json: false,
            press: Vec::new(),
        }
    }
}

impl DemoArgs {
    pub(crate) fn run(self) -> Result<(), CliError> {
        start_runtime(Builder::new_current_thread())?.block_on(run(self)).map_err(CliError::from)
    }
}

async fn run(options: DemoArgs) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt()).context("could not handle SIGINT")?;
    let mut terminate = signal(SignalKind::terminate()).context("could not handle SIGTERM")?;
    let mut hang_up = signal(SignalKind::hangup()).context("could not handle SIGHUP")?;
    let in_terminal = screen::is_usable() && !options.json && options.writers > 0;
    let mut cluster = DemoCluster::start(options.mode, in_terminal)?;
    let mut demo = DemoRun::new(&cluster, options.clone());
    let result = tokio::select! {
        result = demo.run(&mut cluster, in_terminal) => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = hang_up.recv() => Ok(()),
    };
    let result = match (result, &demo.writers) {
        (Ok(()), Some(writers)) if options.seconds.is_some() => {
            lines::print_result(&writers.stop_and_count().await?, options.json)
        }
        (result, _) => result,
    };
    cluster.shut_down().await;
    result
}

/// The state of a running demo, including its clients and their measurements.
struct DemoRun {
    options: DemoArgs,
    started: Instant,
    poller: Poller,
    writers: Option<Writers>,
    chart: Chart,
    outages_drawn: usize,
    experiment: Option<Experiment>,
    /// How many of the keys in `--press` have had their outcome printed.
    keys_finished: usize,
    /// The total number of rows lost in earlier faults.
    lost_before: u64,
    /// Why the last key press was rejected. Empty if it was accepted.
    refusal: String,
}

impl DemoRun {
    fn new(cluster: &DemoCluster, options: DemoArgs) -> Self {
        Self {
            options,
            started: Instant::now(),
            poller: Poller::start(cluster.api_addresses()),
            writers: None,
            chart: Chart::default(),
            outages_drawn: 0,
            experiment: None,
            keys_finished: 0,
            lost_before: 0,
            refusal: String::new(),
        }
    }

    async fn run(&mut self, cluster: &mut DemoCluster, in_terminal: bool) -> Result<()> {
        let mut terminal = if in_terminal {
            Some(Terminal::open().context("could not open the terminal")?)
        } else {
            None
        };
        let mut lines = Lines::default();
        loop {
            let polled = self.poller.latest();
            self.progress(cluster, polled.status.as_ref()).await?;
            let results = self.writers.as_ref().map(Writers::results);
            let Some(terminal) = &mut terminal else {
                lines.print_changes(cluster, polled.status.as_ref(), results.as_ref());
                if let Some(results) = &results {
                    self.press_given_keys(cluster, &polled, results).await;
                }
                if self.is_time_up() || self.has_pressed_given_keys() {
                    return Ok(());
                }
                sleep(INTERVAL).await;
                continue;
            };
            let results = results.unwrap_or_default();
            self.conclude(&results, &polled).await;
            self.draw(terminal, cluster, &polled, &results)
                .context("could not write to the terminal")?;
            let key = terminal.key(INTERVAL).await;
            if key == Some('q') || self.is_time_up() {
                return Ok(());
            }
            if let Some(key) = key {
                self.press(key, cluster, &polled, &results).await;
            }
        }
    }

    fn is_time_up(&self) -> bool {
        let written_for = self.writers.as_ref().map(Writers::age);
        written_for.zip(self.options.seconds).is_some_and(|(age, limit)| age.as_secs() >= limit)
    }

    /// Restarts dead nodes, and starts the writers once the cluster is ready.
    async fn progress(&mut self, cluster: &mut DemoCluster, status: Option<&Status>) -> Result<()> {
        cluster.restart_dead_nodes()?;
        if self.writers.is_none() && create_database(cluster, status).await.is_some() {
            cluster.start_router().await?;
            let writers =
                Writers::start(self.options.writers, cluster.router_port(), cluster.user());
            self.writers = Some(writers);
        }
        if self.writers.is_none() && self.started.elapsed() > START_TIMEOUT {
            bail!(
                "the cluster did not become ready within {} s. Last log lines:\n{}",
                START_TIMEOUT.as_secs(),
                cluster.last_log_lines()
            );
        }
        Ok(())
    }

    /// Handles a key press by injecting a fault or undoing the active fault.
    async fn press(
        &mut self,
        key: char,
        cluster: &DemoCluster,
        polled: &Polled,
        results: &WriteResults,
    ) {
        self.refusal.clear();
        let fault = DemoFault::VARIANTS.iter().find(|fault| fault.key() == key);
        let active = self.experiment.as_mut().filter(|last| last.can_be_undone());
        if let Some(active) = active {
            if key == 'u' {
                if let Err(error) = active.undo(cluster).await {
                    self.refusal = format!("{error:#}");
                }
            } else if fault.is_some() {
                self.refusal = "Press u to undo the current fault first.".into();
            }
            return;
        }
        let Some(&fault) = fault else { return };
        self.writers.iter().for_each(Writers::begin_experiment);
        match Experiment::begin(fault, cluster, polled, results).await {
            Ok(experiment) => self.experiment = Some(experiment),
            Err(error) => self.refusal = format!("{error:#}"),
        }
    }

    /// Presses the next key in `--press`, or prints its outcome once that is available. A key that
    /// is rejected because the clients cannot write yet is pressed again on the next call.
    async fn press_given_keys(
        &mut self,
        cluster: &DemoCluster,
        polled: &Polled,
        results: &WriteResults,
    ) {
        let Some(&key) = self.options.press.get(self.keys_finished) else { return };
        if self.experiment.is_none() {
            self.press(key, cluster, polled, results).await;
            return;
        }
        self.conclude(results, polled).await;
        if let Some(last) = self.experiment.take_if(|last| last.is_concluded()) {
            screen::print_line(&last.text(results, polled.primary()));
            self.keys_finished += 1;
        }
    }

    fn has_pressed_given_keys(&self) -> bool {
        !self.options.press.is_empty() && self.keys_finished == self.options.press.len()
    }

    /// Checks for lost rows once writes have resumed after a fault.
    async fn conclude(&mut self, results: &WriteResults, polled: &Polled) {
        let Some(writers) = &self.writers else { return };
        let Some(last) = &mut self.experiment else { return };
        if !last.is_over(results, polled.at) {
            return;
        }
        // Do not attribute rows lost in earlier faults to this one.
        let lost = writers
            .count_lost()
            .await
            .map(|total| total.saturating_sub(std::mem::replace(&mut self.lost_before, total)));
        last.conclude(results, polled, lost);
    }

    fn draw(
        &mut self,
        terminal: &mut Terminal,
        cluster: &DemoCluster,
        polled: &Polled,
        results: &WriteResults,
    ) -> std::io::Result<()> {
        let new = results.outages.get(self.outages_drawn..).unwrap_or_default();
        let outage = (!new.is_empty()).then(|| new.iter().sum());
        self.outages_drawn = results.outages.len();
        if self.writers.is_some() {
            let value = results.rate_now;
            self.chart.push(Sample { value, is_down: value == 0, outage });
        }
        let experiment = self.experiment.as_ref().map(|last| last.text(results, polled.primary()));
        let experiment = experiment.unwrap_or_default();
        let start = "Press k to kill the primary, and watch a standby take over.";
        let message = match (self.refusal.is_empty(), experiment.is_empty()) {
            (false, _) => &self.refusal,
            (true, false) => &experiment,
            (true, true) if self.writers.is_some() => start,
            (true, true) => "The cluster is starting…",
        };
        let mut keys: Vec<(char, String)> = DemoFault::VARIANTS
            .iter()
            .map(|fault| (fault.key(), fault.label().to_owned()))
            .collect();
        keys.push(('u', "undo".into()));
        keys.push(('q', "quit".into()));
        let page = cluster.api_addresses().swap_remove(0);
        let hint = format!(
            "In a browser: http://{page}/ (token: {})\nTo connect: psql '{}'",
            cluster.token(),
            lines::connection_string(cluster)
        );
        terminal.draw(&Picture {
            status: polled.status.as_ref(),
            unit: "commits per second",
            chart: &self.chart,
            events: &polled.events,
            message,
            keys: &keys,
            hint: &hint,
        })
    }
}

/// Creates the demo role and database. Returns `None` if the cluster is not ready yet.
async fn create_database(cluster: &DemoCluster, status: Option<&Status>) -> Option<()> {
    let members = &status?.members;
    let primary = members.iter().find(|member| member.is_primary)?;
    // Wait until all standbys are streaming. Otherwise a commit could block on a standby's initial
    // base backup, which would look like an outage.
    if members.iter().any(|member| !member.is_primary && member.state != PostgresState::Streaming) {
        return None;
    }
    let (socket, port) = cluster.socket_of(&primary.member)?;
    let superuser = (NODE_ROLE, cluster.account());
    let user = cluster.user();
    create_demo_database(&socket, port, superuser, (&user.role, &user.password)).await.ok()
}
