//! A cluster whose hosts all get new addresses.

use std::fs;
use std::process::{Child, Stdio};
use std::time::Duration;

use pg_replica_host::guard::kill_postgres;
use pg_replica_node::api::Status;
use rustix::process::{Pid, Signal, kill_process};

use super::folder::Folder;
use super::machine::{free_ports, installation};
use super::within;

/// The ports of the node, of PostgreSQL and of the HTTP interface, for each member.
type Ports = [[u16; 3]; 3];

/// Three running nodes. They are shut down when this is dropped.
struct Nodes<'a> {
    folder: &'a Folder,
    ports: Ports,
    processes: Vec<Child>,
}

impl<'a> Nodes<'a> {
    fn start(folder: &'a Folder, ports: Ports) -> Self {
        let secret = folder.secret();
        let start = |(number, [_, _, api]): (u64, [u16; 3])| {
            let state = folder.path(&format!("n{number}"));
            let mut settings = vec![
                "cluster=c".to_owned(),
                format!("node={number}"),
                format!("state_dir={state}"),
                format!("api.listen=127.0.0.1:{api}"),
                format!("postgres.data_dir={state}/data"),
                format!("tls.secret_file={secret}"),
            ];
            for (member, [node, postgres, _]) in (1..).zip(ports) {
                settings.push(format!("members.{member}.peers=127.0.0.1:{node}"));
                settings.push(format!("members.{member}.postgres=127.0.0.1:{postgres}"));
            }
            let mut command = super::program(["run", "--config", "/dev/null"]);
            command.args(settings.iter().flat_map(|setting| ["--set", setting]));
            let log = fs::File::create(format!("{state}.log")).expect("a log");
            command.stdin(Stdio::null()).stderr(log).spawn().expect("it runs")
        };
        Self { folder, ports, processes: (1..).zip(ports).map(start).collect() }
    }

    /// Waits until two standbys stream, and the members have these ports on record.
    #[track_caller]
    fn await_streaming(&self) {
        let api = format!("127.0.0.1:{}", self.ports[0][2]);
        let expected = self.ports.map(|ports| ports.map(|port| format!("127.0.0.1:{port}")));
        within(Duration::from_secs(60), "two standbys stream", || {
            let output = super::program(["status", "--json", "--api", &api]).output();
            let status = serde_json::from_slice::<Status>(&output.expect("it runs").stdout);
            status.is_ok_and(|Status { members, .. }| {
                let is_recorded =
                    members.iter().zip(&expected).all(|(member, [node, server, _])| {
                        (&member.address, &member.postgres) == (node, server)
                    });
                is_recorded && members.iter().filter(|it| it.state == "streaming").count() == 2
            })
        });
    }
}

impl Drop for Nodes<'_> {
    fn drop(&mut self) {
        for node in &self.processes {
            let _ = kill_process(Pid::from_child(node), Signal::TERM);
        }
        for (number, node) in (1..).zip(&mut self.processes) {
            let _ = node.wait();
            kill_postgres(&self.folder.root().join(format!("n{number}/data")));
            if std::thread::panicking() {
                let log = fs::read_to_string(self.folder.path(&format!("n{number}.log")));
                eprintln!("{}", log.unwrap_or_default());
            }
        }
    }
}

#[test]
fn a_cluster_comes_back_when_all_addresses_have_changed() {
    let Some(_) = installation() else { return };
    let folder = Folder::in_memory("addresses");
    let [a, b, c, d] = [(); 4].map(|()| free_ports());
    Nodes::start(&folder, [a, b, c]).await_streaming();
    // One address is new, and two belonged to other members.
    Nodes::start(&folder, [b, c, d]).await_streaming();
}
