//! Simulates hostile clients, which connect and then send either nothing or garbage.

use std::sync::Arc;
use std::time::Duration;

use pg_replica_node::sockets::Sockets;
use pg_replica_protocol::ids::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::env::clock::sleep;
use crate::env::endpoint::Endpoint;
use crate::env::engine;
use crate::scenario::SocketFlaw;
use crate::sockets::{Service, SimSockets, SimStream, address};
use crate::streams::{Concern, Stream};

use super::cluster::World;

/// Number of connections that a flood keeps open, half of them at each of the two ports. A member
/// accepts fewer.
const FLOOD_CONNECTIONS: usize = 600;
/// Delay before a closed connection is opened again.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Interval between two connections that send garbage.
const GARBAGE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum length of the garbage in bytes.
const GARBAGE_MAX: u64 = 4_096;
/// How long a connection stays open after it has sent garbage.
const GARBAGE_LINGER: Duration = Duration::from_millis(500);

impl World {
    /// Starts the hostile clients of this fault. They stop when the fault ends.
    pub(super) fn start_hostile_clients(&self, node: NodeId, flaw: SocketFlaw) {
        let world = self.shared_self();
        match flaw {
            SocketFlaw::Flood => {
                for number in 0..FLOOD_CONNECTIONS {
                    let world = world.clone();
                    drop(engine::spawn(world.hold_connection(node, service(number))));
                }
            }
            SocketFlaw::Garbage => drop(engine::spawn(world.send_garbage(node))),
            SocketFlaw::DnsOutage | SocketFlaw::CutFrames | SocketFlaw::SlowReaders => {}
        }
    }

    fn has_fault(&self, node: NodeId, flaw: SocketFlaw) -> bool {
        self.tcp.as_ref().is_some_and(|tcp| tcp.has_flaw(node, flaw))
    }

    fn attacker(&self) -> SimSockets {
        let tcp = self.tcp.as_ref().expect("only the sockets world has hostile clients");
        tcp.at(Endpoint::Operator)
    }

    /// Keeps one silent connection open, and opens a new one when it is closed.
    async fn hold_connection(self: Arc<Self>, node: NodeId, service: Service) {
        let address = address(node, service);
        while self.has_fault(node, SocketFlaw::Flood) {
            if let Ok(mut stream) = self.attacker().connect(&address).await {
                read_until_closed(&mut stream).await;
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn send_garbage(self: Arc<Self>, node: NodeId) {
        let stream = self.streams.stream(Concern::Strangers);
        let mut number = 0;
        while self.has_fault(node, SocketFlaw::Garbage) {
            let (bytes, address) = (garbage(&stream), address(node, service(number)));
            number += 1;
            let sockets = self.attacker();
            drop(engine::spawn(async move {
                let Ok(mut stream) = sockets.connect(&address).await else { return };
                // It does not matter whether the member reads all of it.
                let _ = stream.write_all(&bytes).await;
                sleep(GARBAGE_LINGER).await;
            }));
            sleep(GARBAGE_INTERVAL).await;
        }
    }
}

/// Alternates between the port for members and the HTTP port.
fn service(number: usize) -> Service {
    if number.is_multiple_of(2) { Service::Peers } else { Service::Http }
}

async fn read_until_closed(stream: &mut SimStream) {
    let mut heard = [0; 64];
    while let Ok(1..) = stream.read(&mut heard).await {}
}

/// Random bytes. Some of them begin like a valid request.
fn garbage(stream: &Stream) -> Vec<u8> {
    const BEGINNINGS: [&[u8]; 5] = [
        b"",
        b"GET /primary HTTP/1.1\r\n",
        b"\x16\x03\x01\x02\x00\x01",
        b"\xff\xff\xff\xff{",
        b"\x00\x00\x00\x10{\"protocol\":1}",
    ];
    let mut bytes = stream.pick(&BEGINNINGS).to_vec();
    for _ in 0..stream.below(GARBAGE_MAX / 8) {
        bytes.extend(stream.next_u64().to_le_bytes());
    }
    bytes
}
