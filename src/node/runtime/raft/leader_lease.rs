//! Gets an entry into the log of a leader whose followers are far away.
//!
//! openraft accepts an entry only while a quorum has acknowledged a heartbeat that was *sent*
//! within the leader lease. It also keeps only one heartbeat in flight per follower. With a lease
//! of 340 ms and a round trip of 250 ms, a follower therefore counts for 90 ms after each response.
//! If the quorum needs two such followers, and they respond 125 ms apart, it is never complete.

use std::future::Future;
use std::time::Duration;

use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use openraft_rt::{AsyncRuntime, WatchSender};

use crate::env::Clock;
use crate::runtime::NodeEnv;

use super::handle::RaftHandle;
use super::types::TypesOf;

/// The interval between attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

type WriteResult<T, E> = Result<T, RaftError<TypesOf<E>, ClientWriteError<TypesOf<E>>>>;

impl<E: NodeEnv> RaftHandle<E> {
    /// Repeats `write` until the leader lease is valid. If that does not happen within one round
    /// trip, the leader stops waiting for the heartbeats in flight. The next ones then leave
    /// together, and so their responses arrive together.
    pub(super) async fn write_within_lease<T, F: Future<Output = WriteResult<T, E>>>(
        &self,
        write: impl Fn() -> F,
    ) -> WriteResult<T, E> {
        let written = self.retry_for_one_round_trip(&write).await;
        if !is_lease_expired::<T, E>(&written) || !self.0.config.rules.realign_heartbeats() {
            return written;
        }
        self.0.abandon_heartbeats.send_if_modified(|()| true);
        self.retry_for_one_round_trip(&write).await
    }

    async fn retry_for_one_round_trip<T, F: Future<Output = WriteResult<T, E>>>(
        &self,
        write: &impl Fn() -> F,
    ) -> WriteResult<T, E> {
        let until = self.0.clock.now() + self.0.config.round_trip_limit();
        loop {
            let written = write().await;
            if !is_lease_expired::<T, E>(&written) || self.0.clock.now() > until + POLL_INTERVAL {
                return written;
            }
            // A heartbeat counts as sent when it is requested, even if it has to wait its turn.
            self.0.raft.trigger().heartbeat().await?;
            E::Rt::sleep(POLL_INTERVAL).await;
        }
    }
}

fn is_lease_expired<T, E: NodeEnv>(written: &WriteResult<T, E>) -> bool {
    matches!(written, Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))
        if forward.reason == ForwardReason::LeaseExpired)
}
