//! Observes the server, falling back to its data directory if it cannot be queried.

mod canceled_waits;
mod end_of_replay;
mod from_files;
mod from_server;
mod stream_refusal;

use std::fmt::Display;
use std::sync::Arc;

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::postgres::{Observation, PostgresError, Process, ServerRole, Unusable};

use crate::guard::KnownServer;

use super::configuration::instance::PostgresInstance;
use super::directory_state::DirectoryState;
use super::files::{transient, unreadable};
use super::process::kill::{KillReason, KillTarget, kill};
use super::process::observer::ObserverClient;
use super::process::postmaster::{Postmaster, PostmasterStatus, may_serve_clients, postmaster};
use super::process::server_end::ServerEnd;
use super::process::server_state::ObservedStandby;
use super::process::session::SessionError;
use super::process::{pending_promotion, stuck_startup};
use super::replication::sync_standbys::SettledSync;
use super::replication::upstream::FollowedUpstream;

use canceled_waits::CanceledWaits;
use end_of_replay::IdleReplay;
use from_files::{from_files, without_unreached_timelines};
use from_server::CurrentTimeline;
use stream_refusal::StreamRefusals;

/// State carried from one observation to the next.
#[derive(Default)]
pub(super) struct ServerObserver {
    timeline: CurrentTimeline,
    /// The most recently seen postmaster.
    known: parking_lot::Mutex<Option<Arc<KnownServer>>>,
    idle_replay: IdleReplay,
    refusals: StreamRefusals,
    canceled_waits: CanceledWaits,
    pub(super) server_end: ServerEnd,
}

impl ServerObserver {
    /// Scans new log messages for canceled synchronous replication waits.
    pub(super) fn count_canceled_waits(&self, instance: &PostgresInstance) {
        self.canceled_waits.update(instance);
    }

    /// The number of synchronous replication waits canceled since the node started.
    pub(super) fn canceled_waits(&self) -> u64 {
        self.canceled_waits.total()
    }

    /// Observes the server.
    ///
    /// A server keeps running if its data directory is renamed or its disk is detached, but can no
    /// longer be found at the configured path. The node must kill such a server before reporting it
    /// as down, because the report triggers an immediate election (I1).
    pub(super) async fn observe(
        &self,
        instance: &PostgresInstance,
        client: &ObserverClient,
        upstream: &FollowedUpstream,
    ) -> Result<Observation, PostgresError> {
        // The temporary servers that `pg_upgrade` starts do not accept clients, and they must not
        // be mistaken for a primary.
        if let Ok(DirectoryState::Converting { system_id }) = DirectoryState::read(&instance.data) {
            let seen = Observation::of_damaged_directory(system_id, "".into());
            return Ok(Observation { unusable: Some(Unusable::InUpgrade), ..seen });
        }
        let known = {
            let mut known = self.known.lock();
            if known.as_ref().is_none_or(|server| server.has_ended()) {
                *known = KnownServer::of(&instance.data).map(Arc::new);
            }
            known.clone()
        };
        let seen = self.observe_at_path(instance, client, upstream).await?;
        if let Some(server) = known
            && matches!(seen.process, Process::Down { .. })
        {
            kill(KillTarget::Known(&server), KillReason::DataDirectoryGone);
        }
        Ok(seen)
    }

    async fn observe_at_path(
        &self,
        instance: &PostgresInstance,
        client: &ObserverClient,
        upstream: &FollowedUpstream,
    ) -> Result<Observation, PostgresError> {
        let state = state_of(instance)?;
        if matches!(state, DirectoryState::Empty | DirectoryState::Replaceable { .. }) {
            return Ok(Observation::of_empty_directory());
        }
        let Some(server) = postmaster(&instance.data) else {
            // Backends can outlive their postmaster. New connections fail, but existing clients are
            // still being served.
            if may_serve_clients(&instance.data) {
                return from_files(instance, Process::Hung).await;
            }
            return from_files(instance, Process::Down { clean: false }).await;
        };
        self.server_end.watch(&instance.data, &server);
        if let Some(flush_lsn) = stuck_startup::flush_lsn(instance, &server) {
            let seen = from_files(instance, Process::Starting).await?;
            let mut seen = with_pending_promotion(instance, &server, seen)?;
            seen.history = without_unreached_timelines(seen.history, Some(flush_lsn));
            return Ok(stuck_startup::observation(flush_lsn, seen));
        }
        // Read these two values before querying the server, so that its reply is at least as recent
        // as they are.
        let settled = SettledSync::read(instance, &server);
        let has_polled = self.idle_replay.has_polled();
        let state = match server.status {
            PostmasterStatus::Ready => client.state().await,
            PostmasterStatus::Starting => Err(SessionError::Starting),
            PostmasterStatus::Stopping => Err(SessionError::Stopping),
        };
        let standby = state.as_ref().ok().and_then(|state| state.standby());
        let is_streaming = standby.and_then(ObservedStandby::stream).is_some();
        let mut seen = match state {
            Ok(state) => {
                let timeline = self.timeline.of(&instance.data, &state);
                let at_end =
                    self.idle_replay.is_complete(instance, &state, timeline, has_polled).await;
                from_server::interpret(instance, &state, timeline, upstream, at_end, settled)
                    .map_err(unreadable)?
            }
            Err(error) => from_files(instance, process_after(error, instance)?).await?,
        };
        seen.stream_refusal =
            upstream.log_from.and_then(|from| self.refusals.last(instance, from, is_streaming));
        with_pending_promotion(instance, &server, seen)
    }
}

/// Infers the server's state from a failed request to its observer.
fn process_after(
    error: SessionError,
    instance: &PostgresInstance,
) -> Result<Process, PostgresError> {
    // A shutdown may have started during the request, and the observer is among the first to exit.
    let status = postmaster(&instance.data).map(|server| server.status);
    match error {
        _ if matches!(status, None | Some(PostmasterStatus::Stopping)) => Ok(Process::Stopping),
        SessionError::Stopping => Ok(Process::Stopping),
        SessionError::Starting | SessionError::NotListening(_) => Ok(Process::Starting),
        SessionError::TimedOut(_) => Ok(Process::Hung),
        SessionError::Refused(..) | SessionError::Unreachable(_) | SessionError::Failed(_) => {
            Err(error.into())
        }
    }
}

fn with_pending_promotion(
    instance: &PostgresInstance,
    server: &Postmaster,
    mut seen: Observation,
) -> Result<Observation, PostgresError> {
    // On a primary, the promotion is complete.
    if seen.role == ServerRole::Standby {
        seen.promoting = pending_promotion::epoch(instance, server).map_err(transient)?;
    }
    Ok(seen)
}

/// If the directory is unreadable or a server is still running in it, we never report it as empty.
fn state_of(instance: &PostgresInstance) -> Result<DirectoryState, PostgresError> {
    let unknown = |why: &dyn Display| {
        let data = instance.data.display();
        PostgresError::Transient(diagnostic!(
            "could not determine whether {} contains a database: {}",
            data,
            Diagnostic::public(why)
        ))
    };
    let state = DirectoryState::read(&instance.data).map_err(|error| unknown(&error))?;
    if state == DirectoryState::Empty {
        if may_serve_clients(&instance.data) {
            return Err(unknown(&"PG_VERSION is missing, but PostgreSQL is running there"));
        }
        instance.disks.check().map_err(Diagnostic::public).map_err(PostgresError::Transient)?;
    }
    Ok(state)
}
