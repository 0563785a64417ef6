//! Real nodes whose hosts are copied, or put back to a snapshot. Two members are witnesses, because
//! this is about the nodes; `chaos/plans/` has the same faults with clients and standbys.

use std::fs;
use std::process::{Child, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::folder::{Folder, give_to_nodes};
use super::machine::{free_ports, installation};
use super::{output_text, within};

const LIMIT: Duration = Duration::from_secs(60);
const STORE: &str = "raft.redb";

/// The hosts 1 to 3 of the members, and host 4 for a copy of n3.
struct Hosts {
    folder: Folder,
    secret: String,
    addresses: [String; 9],
}

/// A node that is shut down when this is dropped.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

impl Hosts {
    fn api(&self, host: usize) -> &str {
        &self.addresses[3 + host]
    }

    fn start(&self, host: usize) -> Node {
        let state = self.folder.path(&format!("host{host}"));
        let mut settings = vec![
            format!("node={}", host.min(3)),
            format!("state_dir={state}"),
            format!("tls.secret_file={}", self.secret),
            format!("api.token_file={}", self.secret),
            format!("api.listen={}", self.api(host)),
            format!("members.1.peers={}", self.addresses[0]),
            format!("members.1.postgres={}", self.addresses[8]),
            format!("members.2.peers={}", self.addresses[1]),
            format!("members.3.peers={}", self.addresses[host.max(3) - 1]),
            "members.2.kind=witness".into(),
            "members.3.kind=witness".into(),
        ];
        if host == 1 {
            settings.push(format!("postgres.data_dir={state}/data"));
        }
        let mut command = super::program(["run", "--config", "/dev/null", "--set", "cluster=c"]);
        command.args(settings.iter().flat_map(|setting| ["--set", setting]));
        let log = fs::File::create(self.folder.path(&format!("log{host}"))).expect("a log");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Node(command.spawn().expect("it runs"))
    }

    fn command(&self, host: usize, name: &str) -> String {
        let api = format!("http://{}", self.api(host));
        output_text(
            &super::program([name, "--api", &api, "--token-file", &self.secret])
                .output()
                .expect("it runs"),
        )
    }

    fn await_log(&self, host: usize, text: &str) {
        let log = self.folder.path(&format!("log{host}"));
        let what = format!("host {host} logs `{text}`");
        within(LIMIT, &what, || fs::read_to_string(&log).is_ok_and(|log| log.contains(text)));
    }

    fn await_status(&self, host: usize, text: &str) {
        let what = format!("the status on host {host} says `{text}`");
        within(LIMIT, &what, || self.command(host, "status").contains(text));
    }

    fn copy_store(&self, from: &str, to: &str) {
        let [from, to] = [from, to].map(|folder| self.folder.root().join(folder).join("raft"));
        fs::create_dir_all(&to).expect("the folder is ours");
        fs::copy(from.join(STORE), to.join(STORE)).expect("the store exists");
        give_to_nodes(to.parent().expect("it has one"));
    }
}

#[test]
fn a_copy_of_a_host_is_refused_and_a_restored_host_catches_up() {
    let Some(_) = installation() else { return };
    let folder = Folder::in_memory("restored");
    let addresses = free_ports::<9>().map(|port| format!("127.0.0.1:{port}"));
    let hosts = Hosts { secret: folder.secret(), folder, addresses };
    let [_n1, _n2, n3] = [1, 2, 3].map(|host| hosts.start(host));
    hosts.await_log(3, "timeline 1 starts at");
    drop(n3);
    hosts.copy_store("host3", "host4");
    hosts.copy_store("host3", "snapshot");

    let n3 = hosts.start(3);
    within(LIMIT, "a new entry", || {
        hosts.command(1, "pause");
        hosts.command(3, "status").contains("paused: ")
    });
    let copy = hosts.start(4);
    hosts.await_log(4, "this host is a copy of n3");
    hosts.await_status(4, "this host is a copy of n3");
    hosts.await_status(1, "n3: a copy of n3 was seen at 127.0.0.1");
    drop((copy, n3));

    hosts.copy_store("snapshot", "host3");
    let _n3 = hosts.start(3);
    hosts.await_log(3, "the Raft store of this member is older than it was");
    hosts.await_log(3, "pause automatic failover");
    hosts.await_status(1, "n3: its Raft store came back older than it was");
}
