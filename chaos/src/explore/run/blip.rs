//! Injects the blip of a run, and records what the cluster did about it.

use std::time::Duration;

use itertools::{Itertools, iproduct};
use pg_replica_protocol::ids::NodeId;
use sim::env::endpoint::Endpoint;
use sim::nemesis::FaultInjector;
use sim::scenario::Process;
use tokio::time::{sleep, timeout};

use super::Explorer;
use crate::explore::blip::{Blip, Disturbance};
use crate::explore::record::{BlipOutcome, Span};
use crate::transactions::RoutedClients;
use crate::world::RECOVERY_LIMIT;
use crate::world::sql::PostgresSession;

/// How long a session may take to open, or to answer once the cluster has healed.
const SESSION_LIMIT: Duration = Duration::from_secs(20);

impl Explorer<'_> {
    /// Returns when the cluster has healed, or has been given up.
    pub(super) async fn run_blip(&mut self, blip: Blip) -> Result<(), String> {
        let members = match blip.on {
            Some(place) => self.members_at(place, blip.chance),
            None => self.world.all_hosts(),
        };
        let mut sessions = Vec::new();
        for server in self.servers() {
            let begun = self.begin_transaction(server).await;
            sessions.push((server, begun.map_err(|why| format!("no session on {server}: {why}"))?));
        }
        let epoch = self.epoch().await;
        let postmasters = self.postmasters();

        self.note(format!("{blip} on {}", members.iter().join(", ")));
        let from = self.world.now();
        self.disturb(blip.disturbance, &members, true);
        sleep(blip.lasts.saturating_sub(self.world.now() - from)).await;
        self.disturb(blip.disturbance, &members, false);
        self.note("the blip ends".into());
        self.record.unhealed =
            self.recovery_blocker().await.map(|why| format!("after {blip}: {why}"));

        let mut lost_sessions = Vec::new();
        for (server, session) in sessions {
            if !matches!(timeout(SESSION_LIMIT, session.text_rows("commit")).await, Ok(Ok(_))) {
                lost_sessions.push(server);
            }
        }
        self.record.blip = Some(BlipOutcome {
            blip,
            span: Span { from, to: self.world.now() },
            elections: self.epoch().await.saturating_sub(epoch),
            ended_servers: self.ended_of(postmasters),
            lost_sessions,
            has_disrupted_routers: self.routed_clients.iter().any(RoutedClients::were_disrupted),
        });
        Ok(())
    }

    /// Waits for the cluster to recover, and returns what is still wrong. Unlike `heal`, this
    /// accepts the warnings that an action's `before_start` script causes, and runs no commands.
    async fn recovery_blocker(&self) -> Option<String> {
        let limit = self.world.now() + RECOVERY_LIMIT;
        if !self.world.wait_until(limit, || self.is_writable()).await {
            return Some("clients cannot write".into());
        }
        self.world.wait_for_recovery(RECOVERY_LIMIT).await
    }

    /// Unlike the clients that measure outages, this session never gives up on a silent host.
    async fn begin_transaction(&self, server: NodeId) -> Result<PostgresSession, String> {
        let role = self.world.cluster.setup().writer.clone();
        let beginning = self.world.lab.client_namespace.spawn(async move {
            let session =
                PostgresSession::over_network(Endpoint::Operator, server, &role, false).await?;
            session.text_rows("begin").await?;
            Ok(session)
        });
        let finished = timeout(SESSION_LIMIT, beginning).await.map_err(|why| why.to_string())?;
        finished.map_err(|why| why.to_string())?
    }

    /// Begins or ends a disturbance. Cuts take effect for all members at one instant.
    fn disturb(&self, disturbance: Disturbance, members: &[NodeId], on: bool) {
        let world = self.world;
        let freeze = |process| {
            for &node in members {
                if on {
                    world.pause(node, process, false);
                } else {
                    world.resume(node, process);
                }
            }
        };
        match disturbance {
            Disturbance::HostFrozen => freeze(Process::Host),
            Disturbance::NodeFrozen => freeze(Process::Node),
            Disturbance::PostgresFrozen => freeze(Process::Postgres),
            Disturbance::CutOff => {
                let links = iproduct!(world.all_hosts(), world.all_hosts());
                let is_cut = |(from, to): &(NodeId, NodeId)| {
                    from != to && (members.contains(from) || members.contains(to))
                };
                for (from, to) in links.filter(is_cut) {
                    let [from, to] = [from, to].map(Endpoint::Host);
                    if on { world.block(from, to, None) } else { world.unblock(from, to, None) }
                }
            }
            Disturbance::Disconnected if on => {
                world.lab.switch.faults.lock().silent.extend(members)
            }
            Disturbance::Disconnected => world.lab.switch.faults.lock().silent.clear(),
        }
        world.apply_cuts();
    }
}
