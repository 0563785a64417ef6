//! The Raft state machine: applies committed log entries to the control state.
//!
//! A new control state is made durable before it is published, so a restart can never lose a state
//! that the node has acted on. The commands themselves are defined in
//! [`control`](pg_replica_protocol::control).

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use openraft_rt::{AsyncRuntime, WatchSender};
use pg_replica_protocol::control::{Applied, ControlState};

use crate::env::Disk;
use crate::runtime::Observer;

use super::formats::AppliedProgress;
use super::store::{Store, StoredState};
use super::types::{LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use super::watch::{self, OrderedReceiver, OrderedSender};

/// This member's Raft state machine.
#[derive(Debug)]
pub struct StateMachine<D: Disk> {
    store: Store<D>,
    progress: AppliedProgress,
    /// The published control state. The state machine keeps no separate copy, so it always sees the
    /// same state as the rest of the node.
    published: OrderedSender<Arc<ControlState>>,
    observer: Arc<dyn Observer>,
}

/// The control state as of one log entry, from which a snapshot can be built.
#[derive(Debug)]
pub struct SnapshotSource {
    progress: AppliedProgress,
    control: Arc<ControlState>,
}

impl<D: Disk> StateMachine<D> {
    /// Resumes from the stored state. Every new control state is sent to the returned receiver, and
    /// every applied command is reported to `observer`.
    pub fn new(
        store: Store<D>,
        stored: StoredState,
        observer: Arc<dyn Observer>,
    ) -> (Self, OrderedReceiver<Arc<ControlState>>) {
        let (published, receiver) = watch::channel(Arc::new(stored.control));
        (Self { store, progress: stored.progress, published, observer }, receiver)
    }

    fn control(&self) -> Arc<ControlState> {
        self.published.borrow_watched().clone()
    }

    fn snapshot_source(&self) -> SnapshotSource {
        SnapshotSource { progress: self.progress.clone(), control: self.control() }
    }

    #[cfg(feature = "sim")]
    fn assert_follows(&self, progress: &AppliedProgress, control: &ControlState) {
        assert!(
            progress.group_since <= progress.last_applied,
            "the membership comes from an entry that has not been applied"
        );
        // I8: a version must identify exactly one state, because the event loop ignores versions
        // that it has already seen.
        let before = self.control();
        assert!(
            control.version > before.version || *control == *before,
            "the control state changed without a version increment"
        );
    }

    async fn advance(
        &mut self,
        progress: AppliedProgress,
        control: ControlState,
    ) -> io::Result<()> {
        let changed = control != *self.control();
        if self.store.rules().persist_applied_state() {
            // Entries that change nothing can safely be reapplied after a restart, so they need no
            // fsync. This matters for a new leader's initial no-op entry, because lease renewals
            // are blocked until that entry is applied.
            let has_effect = changed || progress.group_since != self.progress.group_since;
            self.store.save_applied(&progress, changed.then_some(&control), has_effect).await?;
        }
        self.progress = progress;
        if changed {
            self.published.send_if_modified(|published| {
                *published = Arc::new(control);
                true
            });
        }
        Ok(())
    }
}

impl<D: Disk, Rt: AsyncRuntime + Send + Sync> RaftStateMachine<TypeConfig<Rt>> for StateMachine<D> {
    type SnapshotData = Arc<ControlState>;
    type SnapshotBuilder = SnapshotSource;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let meta = SnapshotMeta::from(self.progress.clone());
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig<Rt>>>> + Unpin + OptionalSend,
    {
        let mut progress = self.progress.clone();
        let mut control = (*self.control()).clone();
        let mut answers = Vec::new();
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let id = Some(entry.log_id.into());
            #[cfg(feature = "sim")]
            assert!(progress.last_applied < id, "entries are applied out of order");
            progress.last_applied = id;
            let applied = match entry.payload {
                EntryPayload::Blank => Applied::Done,
                EntryPayload::Normal(normal) => {
                    let applied = control.apply_entry(&normal, self.store.rules());
                    self.observer.applied(entry.log_id.index, &normal.command, &applied);
                    applied
                }
                EntryPayload::Membership(membership) => {
                    progress.group = (&membership).into();
                    progress.group_since = id;
                    Applied::Done
                }
            };
            answers.extend(responder.map(|responder| (responder, applied)));
        }
        #[cfg(feature = "sim")]
        self.assert_follows(&progress, &control);
        self.advance(progress, control).await?;
        for (responder, applied) in answers {
            responder.send(applied);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotSource {
        self.snapshot_source()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        control: Arc<ControlState>,
    ) -> io::Result<()> {
        self.advance(meta.into(), Arc::unwrap_or_clone(control)).await?;
        self.observer.installed(meta.last_log_id.map_or(0, |last| last.index));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        // Snapshots are not stored. The applied state is durable, so a snapshot can be built from
        // it at any time.
        Ok(self.progress.last_applied.map(|_| self.snapshot_source().snapshot()))
    }
}

impl<Rt: AsyncRuntime + Send + Sync> RaftSnapshotBuilder<TypeConfig<Rt>> for SnapshotSource {
    type SnapshotData = Arc<ControlState>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(self.snapshot())
    }
}

impl SnapshotSource {
    fn snapshot(&self) -> Snapshot {
        Snapshot { meta: self.progress.clone().into(), snapshot: self.control.clone() }
    }
}
