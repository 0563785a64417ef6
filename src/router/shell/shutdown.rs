//! Graceful shutdown. Whenever possible, a session is closed between requests, so that its client
//! is not left in doubt about a commit.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::session::ClientSession;

use super::{Shared, relay};

/// The timeout for each stage. The total must stay under 10 s, which is how long Docker waits
/// before killing a container.
const STAGES: [(ShutdownStage, Duration); 3] = [
    (ShutdownStage::AwaitsTransactions, Duration::from_secs(4)),
    (ShutdownStage::CancelsRequests, Duration::from_secs(3)),
    (ShutdownStage::ClosesAll, Duration::from_secs(1)),
];
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ShutdownStage {
    #[default]
    NotBegun,
    AwaitsTransactions,
    CancelsRequests,
    ClosesAll,
}

impl ShutdownStage {
    pub(super) fn closes(self, session: &ClientSession) -> bool {
        match self {
            Self::NotBegun => false,
            Self::AwaitsTransactions => !session.is_waiting() && !session.is_in_transaction(),
            Self::CancelsRequests => !session.is_waiting(),
            Self::ClosesAll => true,
        }
    }
}

pub(super) async fn end_sessions(shared: &Arc<Shared>) {
    tracing::info!("shutting down: waiting for open transactions");
    for (stage, limit) in STAGES {
        *shared.stage.lock() = stage;
        // This wakes every session.
        shared.cluster.route.send_modify(|_| ());
        if stage == ShutdownStage::CancelsRequests {
            for &key in shared.cancellations.lock().keys() {
                let shared = shared.clone();
                tokio::spawn(async move { relay::cancel(key, &shared).await });
            }
        }
        let end = Instant::now() + limit;
        while shared.counts.sessions.get() > 0 && Instant::now() < end {
            sleep(POLL_INTERVAL).await;
        }
    }
}
