//! Runs a clone of a member's host, along with a client that tries to write to the clone. The clone
//! has the same files as the member but a different address. It is not registered with the world,
//! so it is neither monitored nor affected by faults.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use harness::lab::host_address;
use pg_replica_protocol::ids::NodeId;
use sim::env::endpoint::Endpoint;
use sim::nemesis::FaultInjector;
use sim::record::facts::Row;
use tokio::time::{sleep, timeout};

use crate::world::World;
use crate::world::host::Host;
use crate::world::sql::PostgresSession;

/// The number of the first copy's host, and of its client.
const COPIES: u32 = 100;
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// A commit that waits for a standby is not acknowledged yet, so the next one is tried.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The number from which the clone of a host has its directory and its address.
pub(super) fn copy_of(node: NodeId) -> NodeId {
    NodeId(node.0 + u64::from(COPIES))
}

/// Boots the clone of a host from its directory.
pub(super) fn boot_copy(world: &Arc<World>, node: NodeId) -> io::Result<Host> {
    let namespace = world.lab.host_namespace(copy_of(node))?;
    let mut host = Host::new(copy_of(node), namespace, None, world.cluster.clone());
    host.start()?;
    drop(world.lab.client_namespace.spawn(write_to_copy(world.clone(), node)));
    Ok(host)
}

/// Ends with the first commit that the copy acknowledges, which is one too many.
async fn write_to_copy(world: Arc<World>, node: NodeId) {
    let (from, to, role) = (Endpoint::Client(0), copy_of(node), &world.cluster.setup().writer);
    for number in 1.. {
        sleep(WRITE_INTERVAL).await;
        let row = Row { client: COPIES, number };
        let writing = async {
            let session = PostgresSession::over_network(from, to, role, true).await.ok()?;
            session.write(row).await.ok()
        };
        if let Ok(Some(_)) = timeout(WRITE_TIMEOUT, writing).await {
            let what = format!("the copy of {node} at {} acknowledged {row}", host_address(to));
            world.note(what.clone());
            return world.report_violation("I1", what);
        }
    }
}
