//! Clusters whose hosts get new addresses, are replaced, or are lost.

use std::fs;
use std::process::{Child, Stdio};
use std::time::Duration;

use pg_replica_host::guard::kill_postgres;
use pg_replica_node::api::Status;
use rustix::process::{Pid, Signal, kill_process};

use super::folder::Folder;
use super::machine::{free_ports, installation};
use super::{output_text, within};

/// The ports of the node, of PostgreSQL and of the HTTP interface, for each member.
type Ports = [[u16; 3]; 3];

/// Three running nodes. They are shut down when this is dropped.
struct Nodes<'a> {
    folder: &'a Folder,
    ports: Ports,
    processes: Vec<(u64, Child)>,
}

impl<'a> Nodes<'a> {
    fn start(folder: &'a Folder, ports: Ports) -> Self {
        let mut nodes = Self { folder, ports, processes: Vec::new() };
        for (number, [_, _, api]) in (1..).zip(ports) {
            nodes.start_node(number, api, (1..).zip(ports).collect());
        }
        nodes
    }

    /// The members are called db1 and so on, and have their WAL outside of the data directory.
    fn start_node(&mut self, number: u64, api: u16, members: Vec<(u64, [u16; 3])>) {
        let state = self.folder.path(&format!("n{number}"));
        let mut settings = vec![
            "cluster=c".to_owned(),
            format!("node={number}"),
            format!("join={}", members.len() == 1),
            format!("state_dir={state}"),
            format!("api.listen=127.0.0.1:{api}"),
            format!("api.token_file={}", self.folder.path("secret")),
            format!("postgres.data_dir={state}/data"),
            format!("postgres.wal_dir={state}/wal"),
            format!("tls.secret_file={}", self.folder.path("secret")),
        ];
        for (member, [node, postgres, _]) in members {
            settings.push(format!("members.{member}.name=db{member}"));
            settings.push(format!("members.{member}.peers=127.0.0.1:{node}"));
            settings.push(format!("members.{member}.postgres=127.0.0.1:{postgres}"));
        }
        let mut command = super::program(["run", "--config", "/dev/null"]);
        command.args(settings.iter().flat_map(|setting| ["--set", setting]));
        let log = fs::File::create(format!("{state}.log")).expect("a log");
        let node = command.stdin(Stdio::null()).stderr(log).spawn().expect("it runs");
        self.processes.push((number, node));
    }

    /// Runs a command against the first node. Returns what it prints, as an error if it fails.
    fn command(&self, words: &str) -> Result<String, String> {
        let (api, token) = (format!("127.0.0.1:{}", self.ports[0][2]), self.folder.path("secret"));
        let words = words.split(' ').chain(["--api", &api, "--token-file", &token]);
        let output = super::program(words).output().expect("it runs");
        if output.status.success() { Ok(output_text(&output)) } else { Err(output_text(&output)) }
    }

    fn status(&self) -> Option<Status> {
        serde_json::from_str(&self.command("status --json").ok()?).ok()
    }

    /// Waits until two standbys stream, and the members have these ports on record.
    #[track_caller]
    fn await_streaming(&self) {
        let expected = self.ports.map(|ports| ports.map(|port| format!("127.0.0.1:{port}")));
        within(Duration::from_secs(60), "two standbys stream", || {
            self.status().is_some_and(|Status { members, .. }| {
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
        for (_, node) in &self.processes {
            let _ = kill_process(Pid::from_child(node), Signal::TERM);
        }
        for (number, node) in &mut self.processes {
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
    folder.secret();
    let [a, b, c, d] = [(); 4].map(|()| free_ports());
    Nodes::start(&folder, [a, b, c]).await_streaming();
    // One address is new, and two belonged to other members.
    Nodes::start(&folder, [b, c, d]).await_streaming();
}

#[test]
fn a_replaced_member_keeps_its_name_and_its_tags() {
    let Some(_) = installation() else { return };
    let folder = Folder::in_memory("replace");
    folder.secret();
    let ports = [(); 3].map(|()| free_ports());
    let mut nodes = Nodes::start(&folder, ports);
    nodes.await_streaming();
    let until_done = |nodes: &Nodes, words: &str| {
        within(Duration::from_secs(60), words, || nodes.command(words).is_ok());
    };
    until_done(&nodes, "members tag db3 --priority 7 --no-load-balance true");
    let replace = "members replace db3 --yes --number 4";
    assert!(nodes.command(replace).is_err(), "db3 is alive");
    let (_, mut old) = nodes.processes.pop().expect("there are three");
    kill_process(Pid::from_child(&old), Signal::TERM).expect("it runs");
    old.wait().expect("it ends");
    nodes.start_node(4, ports[2][2], vec![(4, ports[2])]);
    until_done(&nodes, replace);
    let voters = nodes.status().expect("it answers").raft_voters;
    assert!(voters.iter().all(|voter| voter != "db3.old-3"), "its host may be switched off now");
    nodes.await_streaming();
    let members = nodes.status().expect("it answers").members;
    let new = members.last().expect("there are members");
    assert_eq!((members.len(), &*new.node, new.number.0), (3, "db3", 4));
    assert_eq!((new.priority, new.no_load_balance), (7, true));
    let log = fs::read_to_string(folder.path("n1.log")).expect("a log");
    assert!(log.contains("remove member db3.old-3") && !log.contains(" n1 "), "{log}");

    // The copy has its own folder for the WAL, and the old one is deleted with the old directory.
    let wal_folders = || fs::read_dir(folder.path("n4/wal")).expect("it exists").count();
    assert_eq!(wal_folders(), 1);
    until_done(&nodes, "reinit db3 --yes");
    until_done(&nodes, "purge db3 --yes");
    nodes.await_streaming();
    within(Duration::from_secs(60), "the old WAL is deleted", || wal_folders() == 1);
}

#[test]
fn a_primary_whose_data_directory_is_renamed_is_killed() {
    let Some(_) = installation() else { return };
    let folder = Folder::in_memory("renamed");
    folder.secret();
    let nodes = Nodes::start(&folder, [(); 3].map(|()| free_ports()));
    nodes.await_streaming();
    let primary = |nodes: &Nodes| {
        let status = nodes.status()?;
        Some(status.member(status.primary.as_ref()?)?.number.0)
    };
    let first = primary(&nodes).expect("there is a primary");
    let [data, renamed] = ["data", "old"].map(|it| folder.root().join(format!("n{first}/{it}")));
    fs::rename(data, &renamed).expect("it can be renamed");
    within(Duration::from_secs(60), "a failover", || primary(&nodes).is_some_and(|it| it != first));
    assert_eq!(kill_postgres(&renamed), 0, "the former primary is still running");
}

#[test]
fn one_member_goes_on_with_its_settings_after_the_others_were_declared_lost() {
    let Some(_) = installation() else { return };
    let folder = Folder::in_memory("recover");
    folder.secret();
    let ports = [(); 3].map(|()| free_ports());
    let mut nodes = Nodes::start(&folder, ports);
    nodes.await_streaming();
    nodes.command("config set parameters.work_mem=7MB").expect("it is valid");
    let recover = "recover --lost db2,db3 --yes";
    assert!(nodes.command(recover).unwrap_err().contains("is not lost"));
    for (_, mut lost) in nodes.processes.drain(1..).rev() {
        kill_process(Pid::from_child(&lost), Signal::TERM).expect("it runs");
        lost.wait().expect("it ends");
    }
    let refused = nodes.command("recover --lost db2 --yes").unwrap_err();
    assert!(refused.contains("db3 does not answer"), "{refused}");
    for _ in 0..2 {
        assert!(nodes.command(recover).expect("it works").contains("db1 is primary"));
    }
    assert!(nodes.command("config show").expect("it answers").contains("7MB"));

    for number in [2, 3] {
        nodes.start_node(number, ports[number as usize - 1][2], (1..).zip(ports).collect());
        let log = folder.path(&format!("n{number}.log"));
        let is_told = || fs::read_to_string(&log).is_ok_and(|it| it.contains("was declared lost"));
        within(Duration::from_secs(60), "it learns that it is lost", is_told);
    }
    let status = nodes.status().expect("it answers");
    assert_eq!((status.recoveries, status.members.len(), status.epoch > 100), (1, 1, true));
}

#[test]
fn a_member_that_only_the_lost_ones_knew_stops_too() {
    let Some(_) = installation() else { return };
    let folder = Folder::in_memory("unknown");
    folder.secret();
    let (ports, own) = ([(); 3].map(|()| free_ports()), free_ports());
    let start = |nodes: &mut Nodes, number: usize| {
        nodes.start_node(number as u64, ports[number - 1][2], (1..).zip(ports).collect());
    };
    let stop = |(_, mut node): (u64, Child)| {
        kill_process(Pid::from_child(&node), Signal::TERM).expect("it runs");
        node.wait().expect("it ends");
    };
    let mut nodes = Nodes::start(&folder, ports);
    nodes.await_streaming();
    stop(nodes.processes.remove(0));
    // Commands go to db2 while db1 is away.
    nodes.ports.swap(0, 1);
    nodes.start_node(4, own[2], vec![(4, own)]);
    let add =
        format!("members add n4 --address 127.0.0.1:{} --postgres 127.0.0.1:{}", own[0], own[1]);
    within(Duration::from_secs(60), "db4 has joined", || {
        drop(nodes.command(&add));
        nodes.status().is_some_and(|it| it.member("n4").is_some_and(|it| it.state == "streaming"))
    });
    nodes.processes.drain(..).rev().for_each(stop);

    nodes.ports = ports;
    start(&mut nodes, 1);
    within(Duration::from_secs(60), "a recovery", || {
        nodes.command("recover --lost db2,db3 --yes").is_ok()
    });
    nodes.start_node(4, own[2], vec![(4, own)]);
    let log = folder.path("n4.log");
    let is_told = || fs::read_to_string(&log).is_ok_and(|it| it.contains("-> removed"));
    within(Duration::from_secs(60), "it learns that it is no member", is_told);
}
