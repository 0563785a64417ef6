//! `initdb`, `pg_basebackup` and `pg_rewind`: tools that work on a stopped server's data directory.
//!
//! A stop request or a node crash can interrupt a tool during any step that takes time. As the
//! `env::Postgres` trait requires, the data directory is then either absent, unchanged or marked as
//! broken.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, SystemId};
use pg_replica_protocol::postgres::{
    PostgresError, RewindReport, SOURCE_TIMEOUT, ServerRole, Unusable, Upstream,
};
use tokio::sync::oneshot;

use super::durable::{Directory, Fork, Retained};
use super::operations::within;
use super::server::{Core, Server};
use super::state::State;
use crate::env::clock::sleep;
use crate::env::fabric::Port;
use crate::record::facts::{Fact, Row};
use crate::scenario::PostgresFlaw;

/// A running tool. A stop interrupts it.
pub(super) struct Tool<'a> {
    core: &'a Core,
    stopped: oneshot::Receiver<()>,
}

/// Creates a new database.
pub(super) async fn initdb(
    server: &Server,
    cluster: ClusterId,
    epoch: Epoch,
) -> Result<SystemId, PostgresError> {
    let mut tool = Tool::begin(server.core())?;
    if tool.core.state().directory.is_some() {
        return Err(PostgresError::Permanent("the data directory is not empty".into()));
    }
    if tool.core.state().flaws.has(PostgresFlaw::InitdbFails) {
        return Err(PostgresError::Permanent("initdb: permission denied".into()));
    }
    let span = tool.core.draw_time(Duration::from_millis(600), Duration::from_secs(3));
    tool.wait(span).await?;
    let system_id = SystemId(tool.core.stream.next_u64());
    tool.core.state().directory = Some(Directory::new(system_id, Some(cluster), epoch));
    Ok(system_id)
}

/// Takes a base backup of a standby or, if none can be used, of the primary, which is the last
/// source. The old directory is retained once the copy is complete.
pub(super) async fn base_backup(
    server: &Server,
    sources: &[Upstream],
) -> Result<(), PostgresError> {
    let mut tool = Tool::begin(server.core())?;
    let Some((primary, standbys)) = sources.split_last() else {
        return Err(PostgresError::Transient("there is no member to copy".into()));
    };
    let (mut source, mut start_lsn) = (primary, tool.copy_source(primary, true).await?.flush_lsn());
    for standby in standbys {
        let streams = tool.core.registry.server(standby.node);
        let streams = streams.is_some_and(|standby| standby.streams_from(primary.node));
        // I3: the copy must not lack a commit that this member has confirmed.
        if streams
            && let Ok(copy) = tool.copy_source(standby, false).await
            && copy.flush_lsn() >= start_lsn
        {
            (source, start_lsn) = (standby, copy.flush_lsn());
            break;
        }
    }
    tool.wait_for_tool(Duration::from_millis(220), Duration::from_secs(4)).await?;
    if tool.core.state().flaws.has(PostgresFlaw::BaseBackupFails) {
        return Err(PostgresError::Transient("the base backup was interrupted".into()));
    }
    let mut copy = tool.copy_source(source, false).await?;
    copy.recycle_to(start_lsn);
    copy.upgraded.iter_mut().for_each(|it| it.has_bundle = false);
    let mut state = tool.core.state();
    if state.flaws.has_full_disk() {
        return Err(PostgresError::Transient("no space left on device".into()));
    }
    if let Some(old) = state.directory.replace(copy) {
        tool.core.record_replacement(&mut state, old.retain());
    }
    Ok(())
}

/// Rewinds the directory to the point where its history diverged from the source's.
pub(super) async fn rewind(
    server: &Server,
    source: &Upstream,
) -> Result<RewindReport, PostgresError> {
    let mut tool = Tool::begin(server.core())?;
    tool.with_directory(|directory| match directory.broken {
        true => Err("an earlier rewind was interrupted; take a new base backup".to_owned()),
        false => Ok(()),
    })?;
    // The checkpoint writes the source's new timeline to its control file, which `pg_rewind` reads.
    tool.wait_for_tool(Duration::from_millis(120), Duration::from_secs(2)).await?;
    let before = tool.copy_source(source, true).await?;
    if !tool.with_directory(|directory| Ok(directory.clean))? {
        tool.with_directory(|directory| {
            directory.awaits_rewind = true;
            Ok(())
        })?;
        tool.wait_for_tool(Duration::from_millis(250), Duration::from_secs(4)).await?;
        tool.with_directory(|directory| {
            directory.recover();
            Ok(())
        })?;
    }
    let (fork, end) = tool
        .with_directory(|directory| Ok((find_fork(directory, &before)?, directory.flush_lsn())))?;
    if end > fork.at {
        if tool.core.state().flaws.has(PostgresFlaw::RewindRefused) {
            return Err(PostgresError::RewindFailed("pg_rewind: permission denied".into()));
        }
        tool.rewind_to(fork, source, &before).await?;
    }
    tool.with_directory(|directory| {
        directory.become_standby_of(&before);
        Ok(())
    })?;
    Ok(RewindReport { diverged_from: fork.at.min(end), diverged_to: end })
}

/// Where the histories diverge, or why `pg_rewind` cannot help. Like the real tool it compares
/// timeline numbers, and is wrong if two timelines have the same number.
fn find_fork(target: &Directory, source: &Directory) -> Result<Fork, String> {
    if target.system_id != source.system_id {
        return Err("source and target belong to different clusters".to_owned());
    }
    let Some(mut fork) = target.fork_with(source) else {
        return Err("could not find a common ancestor of the timelines".to_owned());
    };
    if target.origin().timeline == source.origin().timeline {
        // "Source and target cluster are on the same timeline; no rewind required."
        fork.at = target.flush_lsn();
        return Ok(fork);
    }
    if target.flush_lsn() > fork.at && !target.has_record_ending_at(fork.at) {
        return Err("could not find the previous WAL record at the fork".to_owned());
    }
    if target.flush_lsn() > fork.at && target.is_missing_wal_since(fork.at) {
        return Err("the target has recycled WAL after the fork".to_owned());
    }
    if target.flush_lsn() > fork.at && source.is_missing_wal_since(fork.at) {
        return Err("the source has recycled WAL after the fork".to_owned());
    }
    Ok(fork)
}

impl<'a> Tool<'a> {
    pub(super) fn begin(core: &'a Core) -> Result<Self, PostgresError> {
        let mut state = core.state();
        state.powered_off = false;
        if state.running.is_some() {
            return Err(PostgresError::Transient("the server is running".into()));
        }
        let (stop, stopped) = oneshot::channel();
        state.tool = Some(stop);
        Ok(Self { core, stopped })
    }

    /// Waits while the tool reads or writes much of the database.
    async fn wait_for_tool(
        &mut self,
        typical: Duration,
        worst: Duration,
    ) -> Result<(), PostgresError> {
        self.wait(self.core.draw_for_size(typical, worst)).await
    }

    pub(super) async fn wait(&mut self, span: Duration) -> Result<(), PostgresError> {
        self.unless_stopped(sleep(span)).await
    }

    async fn unless_stopped<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, PostgresError> {
        let stop = || PostgresError::Transient("interrupted by a stop".into());
        if self.stopped.is_terminated() {
            return Err(stop());
        }
        match select(&mut self.stopped, pin!(work)).await {
            Either::Left(_) => Err(stop()),
            Either::Right((result, _)) => Ok(result),
        }
    }

    /// What the source has on its disk.
    pub(super) async fn copy_source(
        &mut self,
        source: &Upstream,
        primary_only: bool,
    ) -> Result<Directory, PostgresError> {
        let answer =
            self.core.registry.copy(self.core.place(), (source.node, Port::Postgres), primary_only);
        match self.unless_stopped(within(SOURCE_TIMEOUT, answer)).await? {
            Some(Ok(Ok(copy))) => Ok(copy),
            Some(Ok(Err(why))) => Err(PostgresError::Transient(Diagnostic::public(why))),
            Some(Err(_)) | None => Err(PostgresError::Transient(Diagnostic::public(format!(
                "{} does not answer",
                source.node
            )))),
        }
    }

    pub(super) fn with_directory<T>(
        &self,
        read: impl FnOnce(&mut Directory) -> Result<T, String>,
    ) -> Result<T, PostgresError> {
        match &mut self.core.state().directory {
            Some(directory) => {
                read(directory).map_err(Diagnostic::public).map_err(PostgresError::Permanent)
            }
            None => Err(PostgresError::Permanent("the data directory is empty".into())),
        }
    }

    /// Copies blocks from the source. The directory is unusable meanwhile. The copied WAL ends
    /// where the source was at the beginning, but the copied blocks are newer: the directory is
    /// consistent only after it has streamed what the source wrote in between.
    async fn rewind_to(
        &mut self,
        fork: Fork,
        source: &Upstream,
        before: &Directory,
    ) -> Result<(), PostgresError> {
        let diverged = self.with_directory(|directory| {
            directory.broken = true;
            Ok(directory.rewind_to(fork))
        })?;
        self.core.record_replacement(&mut self.core.state(), diverged);
        self.wait_for_tool(Duration::from_millis(380), Duration::from_secs(4)).await?;
        if self.core.state().flaws.has(PostgresFlaw::RewindFails) {
            return Err(PostgresError::RewindFailed("the rewind was interrupted".into()));
        }
        let after = self.copy_source(source, true).await?;
        self.with_directory(|directory| {
            directory.receive(before.flushed_after(fork.at), before.history());
            directory.flush_to(before.flush_lsn());
            directory.min_recovery = Some((after.origin().timeline, after.flush_lsn()));
            directory.broken = false;
            directory.restored = None;
            Ok(())
        })
    }
}

impl Core {
    /// I7: moves aside what the directory has lost, and reports it.
    fn record_replacement(&self, state: &mut State, old: Retained) {
        let left: BTreeSet<Row> =
            state.directory.iter().flat_map(Directory::flushed_rows).collect();
        let lost: Vec<(Lsn, Row)> =
            old.positions().filter(|(_, row)| !left.contains(row)).collect();
        let ends = || lost.iter().map(|(end, _)| *end);
        let span = (ends().min().unwrap_or_default(), ends().max().unwrap_or_default());
        let lost = lost.iter().map(|(_, row)| *row).collect();
        let retained = self.rules.keep_replaced_directory();
        if retained {
            state.retained.push(old);
        }
        self.report(Fact::DirectoryReplaced { server: self.node, lost, span, retained });
    }
}

impl Directory {
    /// Whether a server in this directory is a primary or a standby.
    pub(super) fn role(&self) -> ServerRole {
        if self.standby_signal { ServerRole::Standby } else { ServerRole::Primary }
    }

    /// Why no server can be started here.
    pub(super) fn unusable(&self) -> Option<Unusable> {
        if self.broken || self.has_damaged_file {
            return Some(Unusable::Damaged("the data directory is damaged".into()));
        }
        if self.is_converting {
            return Some(Unusable::InUpgrade);
        }
        self.awaits_rewind.then_some(Unusable::AwaitsRewind)
    }

    /// Single-user recovery: flushes all WAL; a former primary adds its checkpoint.
    fn recover(&mut self) {
        if !self.standby_signal {
            self.append(self.origin().epoch, None, 120);
        }
        self.flush_to(Lsn(u64::MAX));
        self.clean = true;
    }

    fn become_standby_of(&mut self, source: &Self) {
        self.save_histories(source.history());
        self.awaits_rewind = false;
        self.standby_signal = true;
        self.clean = true;
        self.upstream = None;
    }
}
