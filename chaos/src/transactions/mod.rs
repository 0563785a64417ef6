//! A transactional workload in the style of Jepsen's list-append test.
//!
//! Each row holds a list. A transaction reads lists, and appends numbers that are unique in the
//! run. The final lists therefore reveal the order of all writes, and each read reveals which of
//! them it saw. `client` runs the transactions through routers, `history` records them, and `check`
//! looks for anomalies.

mod check;
mod client;
mod history;

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use harness::lab::host_address;
use itertools::Itertools;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::world::World;

pub use history::History;
use history::Isolation;

/// Each router listens on one of these loopback ports in the clients' namespace.
const ROUTER_PORTS: [u16; 2] = [6432, 6433];
/// Three are needed for the read-only anomaly of snapshot isolation.
const CLIENTS_PER_LEVEL: usize = 3;

/// The running workload. The routers end with the lab.
pub(crate) struct RoutedClients {
    history: Arc<Mutex<History>>,
    tasks: Vec<JoinHandle<()>>,
}

impl RoutedClients {
    pub(crate) async fn start(world: &Arc<World>, program: &Path) -> Result<Self, String> {
        let role = &world.cluster.setup().writer.role;
        let table = format!(
            "create table lists (key bigint primary key, elements bigint[] not null); \
             grant all on lists to {role}"
        );
        let primary = world.primary().ok_or("there is no primary")?;
        world.superuser_session(primary).await?.text_rows(&table).await?;
        for port in ROUTER_PORTS {
            start_router(world, program, port).map_err(|why| why.to_string())?;
        }
        let history = Arc::<Mutex<History>>::default();
        let levels = Isolation::ALL.iter().flat_map(|level| [*level; CLIENTS_PER_LEVEL]);
        let tasks = levels.zip(ROUTER_PORTS.iter().cycle()).map(|(level, port)| {
            let router = SocketAddr::from((Ipv4Addr::LOCALHOST, *port));
            let client = client::run(world.clone(), history.clone(), router, level);
            world.lab.client_namespace.spawn(client)
        });
        Ok(Self { tasks: tasks.collect(), history })
    }

    /// Whether any client has had to reconnect so far, or has got an error from a router.
    pub(crate) fn were_disrupted(&self) -> bool {
        let history = self.history.lock();
        history.sessions > self.tasks.len() as u64 || history.interrupted() > 0
    }

    /// Stops the clients, and reads the final lists directly from the primary.
    pub(crate) async fn finish(self, world: &World) -> Result<History, String> {
        for task in self.tasks {
            task.abort();
            if task.await.is_err_and(|why| why.is_panic()) {
                return Err("a client has panicked".into());
            }
        }
        let mut history = std::mem::take(&mut *self.history.lock());
        let primary = world.primary().ok_or("there is no primary")?;
        let query = "select key, array_to_string(elements, ' ') from lists";
        for row in world.superuser_session(primary).await?.text_rows(query).await? {
            let key = row[0].parse().map_err(|_| format!("{row:?} has no key"))?;
            history.lists.insert(key, client::parse_list(&row[1]));
        }
        if history.committed() == 0 {
            return Err("no transaction has committed".into());
        }
        Ok(history)
    }

    /// The routers' logs, and one line for each transaction: file name and content.
    pub(crate) fn logs(world: &World, history: Option<&History>) -> Vec<(String, Vec<u8>)> {
        let of_router = |port| Some((log_name(port), fs::read(log_path(world, port)).ok()?));
        let transactions = history.map(|it| ("transactions".into(), it.to_string().into_bytes()));
        ROUTER_PORTS.into_iter().filter_map(of_router).chain(transactions).collect()
    }
}

fn log_name(port: u16) -> String {
    format!("router-{port}.log")
}

fn log_path(world: &World, port: u16) -> PathBuf {
    world.lab.directory().join(log_name(port))
}

fn start_router(world: &World, program: &Path, port: u16) -> std::io::Result<()> {
    let servers = world.plan.servers_of_clients();
    // A copy, because a fault may make the member's own disk hang.
    let ca = world.lab.directory().join(format!("router-{port}.crt"));
    fs::copy(world.cluster.state_dir(servers[0]).join("home/tls/ca.crt"), &ca)?;
    let mut router = Command::new(program);
    router.args(["router", "--members", &servers.into_iter().map(host_address).join(",")]);
    router.arg(format!("--listen=127.0.0.1:{port}")).arg("--ca").arg(ca);
    router.stderr(File::create(log_path(world, port))?);
    let mut process = world.lab.client_namespace.start(router)?;
    std::thread::spawn(move || process.wait());
    Ok(())
}
