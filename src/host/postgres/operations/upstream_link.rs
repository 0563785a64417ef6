//! Tracks which member a standby is following and whether that member is responding. Also holds the
//! node's own connections to the upstream.

use std::sync::Arc;

use parking_lot::Mutex;
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::postgres::{Observation, PostgresError, Upstream, timeline_of_promotion};

use crate::postgres::files::transient;
use crate::postgres::process::session::{Session, SessionError, connect_to_host};
use crate::postgres::process::{pending_promotion, server_messages};
use crate::postgres::replication::upstream::{FollowedUpstream, UpstreamInfo, UpstreamQueries};
use crate::postgres::replication::upstream_ping::UpstreamPing;
use crate::postgres::wal::timeline_epochs::TimelineEpochs;

use super::ManagedServer;

/// The upstream state that is shared between operations and maintenance.
pub(super) struct UpstreamLink {
    server: Arc<ManagedServer>,
    followed: Mutex<FollowedUpstream>,
    queries: UpstreamQueries,
    /// The cached maintenance session, with the address that it is connected to.
    session: Mutex<Option<(String, Arc<Session>)>>,
}

impl UpstreamLink {
    pub(super) fn new(server: Arc<ManagedServer>) -> Self {
        Self {
            server,
            followed: Mutex::default(),
            queries: UpstreamQueries::default(),
            session: Mutex::default(),
        }
    }

    pub(super) fn followed(&self) -> FollowedUpstream {
        self.followed.lock().clone()
    }

    pub(super) fn member_at(&self, address: (&str, u16)) -> Option<NodeId> {
        self.followed.lock().member_at(address)
    }

    pub(super) fn queries(&self) -> &UpstreamQueries {
        &self.queries
    }

    pub(super) fn close_session(&self) {
        *self.session.lock() = None;
    }

    /// Records the epochs of the upstream's timelines and starts monitoring the upstream. Both must
    /// happen before any WAL arrives from it.
    pub(super) fn prepare_to_follow(
        &self,
        upstream: &Upstream,
        info: &UpstreamInfo,
        seen: &Observation,
    ) -> Result<(), PostgresError> {
        let instance = self.server.instance();
        pending_promotion::refuse(seen, None)?;
        let mut epochs = TimelineEpochs::read(&instance.data).map_err(transient)?;
        epochs.forget_after(seen.history.last().map(|origin| origin.timeline).unwrap_or_default());
        if let Some(history) = &info.history {
            epochs.learn_from_primary(history, upstream.epoch);
        } else {
            let timeline = timeline_of_promotion(&seen.history, upstream.epoch);
            epochs.expect_promotion(timeline, upstream.epoch);
        }
        epochs.write(&instance.data).map_err(transient)?;
        let log_from = server_messages::length(instance);
        let mut followed = self.followed.lock();
        followed.addresses.retain(|_, address| *address != upstream.address);
        followed.addresses.insert(upstream.node, upstream.address.clone());
        followed.log_from = Some(log_from);
        let ping = UpstreamPing::start(instance, upstream);
        followed.ping = Some(Arc::new(ping));
        Ok(())
    }

    /// Stops querying and monitoring the former upstream.
    pub(super) async fn forget(&self) {
        self.queries.cancel().await;
        self.close_session();
        let mut followed = self.followed.lock();
        followed.log_from = None;
        followed.ping = None;
    }

    /// Returns a session on the upstream. The session is cached, because a login costs the upstream
    /// far more than all the maintenance queries together.
    pub(super) async fn session(
        &self,
        (host, port): (&str, u16),
    ) -> Result<Arc<Session>, SessionError> {
        let address = format!("{host}:{port}");
        let kept = self.session.lock().take();
        let session = match kept.filter(|(at, session)| *at == address && session.is_reusable()) {
            Some((_, session)) => session,
            None => Arc::new(connect_to_host(self.server.instance(), (host, port)).await?),
        };
        *self.session.lock() = Some((address, session.clone()));
        Ok(session)
    }
}
