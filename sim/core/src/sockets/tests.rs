//! How simulated TCP connections behave, with and without faults.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::env::clock::{sleep, true_now};
use crate::streams::{Concern, Streams};

const SECOND: Duration = Duration::from_secs(1);
const TWO: NodeId = NodeId(2);
const ONE: Endpoint = Endpoint::Host(NodeId(1));

/// Runs a test with a network and TCP over it.
fn run(test: impl AsyncFnOnce(Fabric, SimTcp)) {
    let streams = Streams::new(7);
    let runtime = madsim::runtime::Runtime::with_seed_and_config(7, Default::default());
    runtime.block_on(async {
        let fabric = Fabric::new(&streams);
        let tcp = SimTcp::new(fabric.clone(), streams.stream(Concern::Sockets));
        test(fabric.clone(), tcp.clone()).await;
        tcp.shut_down();
        fabric.shut_down();
    });
}

async fn pair(tcp: &SimTcp) -> (SimStream, SimStream) {
    let listener = tcp.listen(TWO, Service::Peers);
    let own = tcp.at(ONE).connect("n2").await.expect("n2 listens");
    let (other, from) = SimSockets::accept(&listener).await.expect("a connection was opened");
    assert_eq!(from.to_string(), "10.1.0.1");
    (own, other)
}

/// Whether nothing arrives within a second.
async fn receives_nothing(stream: &mut SimStream) -> bool {
    let mut byte = [0];
    let reading = std::pin::pin!(stream.read(&mut byte));
    let limit = std::pin::pin!(sleep(SECOND));
    matches!(
        futures_util::future::select(reading, limit).await,
        futures_util::future::Either::Right(_)
    )
}

#[test]
fn data_arrives_in_order_followed_by_the_end_of_the_stream() {
    run(async |_, tcp| {
        let (mut own, mut other) = pair(&tcp).await;
        let data: Vec<u8> = (0..200_000_u32).map(|n| n as u8).collect();
        let sent = data.clone();
        let writing = madsim::task::spawn(async move {
            own.write_all(&sent).await.expect("the stream accepts data");
            own.shutdown().await.expect("the stream can be shut down");
            own
        });
        let mut received = Vec::new();
        other.read_to_end(&mut received).await.expect("the stream ends without an error");
        assert!(received == data);
        drop(writing.await.expect("the task does not panic"));
    });
}

#[test]
fn a_full_window_blocks_the_writer_until_the_other_end_reads() {
    run(async |_, tcp| {
        let (mut own, mut other) = pair(&tcp).await;
        let writing = madsim::task::spawn(async move {
            own.write_all(&[7; 100_000]).await.expect("the stream accepts data");
            (own, true_now())
        });
        sleep(SECOND).await;
        let opened = true_now();
        let mut received = vec![0; 100_000];
        other.read_exact(&mut received).await.expect("the data arrives");
        assert!(
            writing.await.expect("the task does not panic").1 >= opened,
            "the writer did not wait for the reader"
        );
    });
}

#[test]
fn a_closed_port_refuses_and_a_crashed_host_is_silent_until_it_is_back() {
    run(async |fabric, tcp| {
        let refused = tcp.at(ONE).connect("n2").await.expect_err("n2 does not listen");
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        let (mut own, other) = pair(&tcp).await;
        tcp.host_crashed(TWO);
        drop(other);
        for (from, to) in [(ONE, Endpoint::Host(TWO)), (Endpoint::Host(TWO), ONE)] {
            fabric.block(from, to, None);
        }
        own.write_all(b"are you there?").await.expect("the stream accepts data");
        assert!(receives_nothing(&mut own).await);
        fabric.heal_all();
        let reset =
            own.read(&mut [0]).await.expect_err("the restarted host does not know the connection");
        assert_eq!(reset.kind(), io::ErrorKind::ConnectionReset);
    });
}

#[test]
fn a_dropped_stream_is_closed_or_reset_if_data_was_unread() {
    run(async |_, tcp| {
        let (mut own, other) = pair(&tcp).await;
        drop(other);
        assert_eq!(own.read(&mut [0]).await.expect("the end of the stream"), 0);
        let (mut own, other) = pair(&tcp).await;
        own.write_all(b"unread").await.expect("the stream accepts data");
        sleep(SECOND).await;
        drop(other);
        assert!(own.read(&mut [0]).await.is_err());
    });
}

#[test]
fn a_half_open_connection_is_silent_at_both_ends_and_a_new_one_works() {
    run(async |fabric, tcp| {
        let (mut own, mut other) = pair(&tcp).await;
        fabric.forget_connections(ONE, Endpoint::Host(TWO), None);
        own.write_all(b"anybody?").await.expect("the stream accepts data");
        assert!(receives_nothing(&mut other).await && receives_nothing(&mut own).await);
        let (mut own, mut other) = pair(&tcp).await;
        own.write_all(b"x").await.expect("the stream accepts data");
        assert_eq!(other.read_u8().await.expect("the data arrives"), b'x');
    });
}

#[test]
fn a_frozen_host_receives_data_only_after_it_continues() {
    run(async |_, tcp| {
        let (mut own, mut other) = pair(&tcp).await;
        tcp.freeze(TWO);
        own.write_all(b"x").await.expect("the stream accepts data");
        assert!(receives_nothing(&mut other).await);
        tcp.thaw(TWO);
        assert_eq!(other.read_u8().await.expect("the data arrives"), b'x');
    });
}

#[test]
fn a_cut_frame_resets_the_connection_before_all_data_arrived() {
    run(async |_, tcp| {
        let (mut own, mut other) = pair(&tcp).await;
        tcp.set_flaw(TWO, SocketFlaw::CutFrames, true);
        let mut sent = 0;
        while own.write_all(&[1; 100]).await.is_ok() {
            sent += 100;
            sleep(SECOND).await;
            let mut received = [0; 4_096];
            let received = other.read(&mut received).await.unwrap_or_default();
            sent -= received;
        }
        assert!(sent > 0, "all data arrived");
    });
}

#[test]
fn a_frame_cut_to_nothing_causes_a_reset_and_not_the_end_of_the_stream() {
    run(async |_, tcp| {
        let (mut own, mut other) = pair(&tcp).await;
        tcp.set_flaw(TWO, SocketFlaw::CutFrames, true);
        // A segment of one byte that is cut short has no bytes left.
        while own.write_all(b"x").await.is_ok() {
            sleep(SECOND).await;
            match other.read_u8().await {
                Ok(received) => assert_eq!(received, b'x'),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::ConnectionReset),
            }
        }
    });
}

#[test]
fn a_slow_reader_needs_the_same_time_for_segments_of_any_length() {
    let time = |length: usize| {
        let taken = std::sync::Mutex::default();
        run(async |_, tcp| {
            let (mut own, mut other) = pair(&tcp).await;
            tcp.set_flaw(TWO, SocketFlaw::SlowReaders, true);
            for _ in 0..10 {
                own.write_all(&vec![1; length]).await.expect("the stream accepts data");
            }
            sleep(SECOND).await;
            let began = true_now();
            other.read_exact(&mut vec![0; 10 * length]).await.expect("the data arrives");
            *lock(&taken) = true_now() - began;
        });
        taken.into_inner().expect("no thread panicked")
    };
    let taken = time(1_000);
    assert!(taken > SECOND / 2, "{taken:?}");
    for length in [70, 71, 255, 256, 257, 1_001] {
        assert_eq!(time(length), taken, "{length} bytes");
    }
}
