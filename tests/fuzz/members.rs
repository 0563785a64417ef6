//! Fuzzes the peer port. Arbitrary bytes must either be decoded into messages or be rejected.
//! Accepted messages are passed to the control state or to a Raft leader's protocol core, without
//! running Raft itself.
#![no_main]

use pg_replica_node::api::fixtures::{TestNode, cluster, report, standby};
use pg_replica_node::net::messages_in;
use pg_replica_node::runtime::PeerKind;
use pg_replica_node::runtime::wire::Request;
use pg_replica_protocol::control::{Command, ClusterRequest, SettingsChange};
use pg_replica_protocol::ha::{Ask, Event};
use pg_replica_protocol::ids::{CommandId, NodeId, Term, UnixTime};
use pg_replica_protocol::rules::Rules;

const OF_RAFT: [&str; 2] = [
    r#"{"Raft":{"from":VOTE,"call":{"Vote":{"last":null}}}}"#,
    r#"{"Raft":{"from":VOTE,"call":{"Append":{"previous":null,"entries":[],"committed":null}}}}"#,
];

fn examples() -> impl Iterator<Item = String> {
    let member = cluster().members[&NodeId(1)].clone();
    let requests = [
        ClusterRequest::Pause,
        ClusterRequest::AddMember { node: NodeId(4), member },
        ClusterRequest::RemoveMember { node: NodeId(3) },
        ClusterRequest::Configure(SettingsChange::default()),
        ClusterRequest::Revoke { name: "anonymous".into() },
    ];
    let commands = requests.map(|request| Command::Operate { id: CommandId(1), request, by: None });
    let report = Box::new(report(2, &standby(900)));
    let heartbeat =
        Request::Heartbeat { report, ask: Ask::Nothing, relayed: false, promise: false };
    let messages = commands.map(|command| Request::Propose(command.into())).into_iter();
    let vote = r#"{"term":5,"node":2,"leads":false}"#;
    (messages.chain([heartbeat]).filter_map(|message| serde_json::to_string(&message).ok()))
        .chain(OF_RAFT.map(|message| message.replace("VOTE", vote)))
        .map(|message| format!(r#"{{"id":1,"body":{message}}}"#))
}

fn receive(bytes: &[u8]) {
    let (mut node, mut control) = (None, None);
    for message in messages_in::<Request>(bytes) {
        if PeerKind::Trusted.admits(NodeId(2), &message, || Term(5)).is_err() {
            continue;
        }
        match message {
            Request::Propose(command) => {
                let control = control.get_or_insert_with(cluster);
                control.apply(&command, UnixTime::default(), Rules::ALL_KEPT);
            }
            Request::Heartbeat { report, .. } => {
                let node = node.get_or_insert_with(TestNode::primary);
                node.leads(1_001, vec![*report]);
                node.step(9_000, Event::Wake);
            }
            _ => {}
        }
    }
}

libfuzzer_sys::fuzz_target!(init: fuzz::start_from(examples()), |bytes: &[u8]| {
    receive(bytes);
    // Again with each line as one message, because most changes would make its length wrong.
    let lines = bytes.split(|byte| *byte == b'\n');
    let framed = lines.map(|line| [&(line.len() as u32).to_be_bytes(), line].concat());
    receive(&framed.flatten().collect::<Vec<u8>>());
});
