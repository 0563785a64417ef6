//! Connections whose bytes the router only copies: those to standbys, and those of other hosts.
//! Client and server do TLS and the login with each other, and no session moves.

use std::sync::atomic::Ordering::Relaxed;

use rustix::net::sockopt::set_tcp_user_timeout;
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::message::Problem;

use super::Shared;
use super::connection::{CLIENT_LIMIT, Connection, connect};
use super::login::{Failure, with_primary};

/// A standby that has not taken what was sent to it for so long counts as lost.
const STANDBY_SILENCE_MS: u32 = 10_000;

pub(super) async fn serve(mut client: Connection, prefers_standby: bool, shared: &Shared) {
    let Ok(_admitted) = shared.sessions.try_acquire() else {
        return refuse(client, &shared.too_many_sessions(), shared).await;
    };
    let _counted = shared.counts.copied.enter();
    if prefers_standby && let Some(mut standby) = next_standby(shared).await {
        let _ = copy_bidirectional(&mut client.stream, &mut standby).await;
        return;
    }
    let connected =
        with_primary(shared, |route, to| async move { Ok((connect(&to.address).await?, route)) });
    match connected.await {
        Ok((mut server, used)) => {
            let mut routes = shared.cluster.route.subscribe();
            tokio::select! {
                _ = copy_bidirectional(&mut client.stream, &mut server) => {}
                _ = routes.wait_for(|now| !now.continues(&used) || now.is_unreachable) => {}
            }
        }
        Err(Failure::Router(problem)) => refuse(client, &problem, shared).await,
        Err(Failure::Transient(_) | Failure::Refused(_)) => {}
    }
}

async fn refuse(mut client: Connection, problem: &Problem, shared: &Shared) {
    // A client shows no error in answer to its request for TLS.
    let _ = timeout(CLIENT_LIMIT, client.opening(None)).await;
    shared.refuse(client, problem).await;
}

/// The standbys take turns.
async fn next_standby(shared: &Shared) -> Option<TcpStream> {
    let standbys = shared.cluster.standbys();
    let turn = shared.counts.standby_turn.fetch_add(1, Relaxed) % standbys.len().max(1);
    for address in standbys.iter().cycle().skip(turn).take(standbys.len()) {
        if let Ok(stream) = connect(address).await {
            let _ = set_tcp_user_timeout(&stream, STANDBY_SILENCE_MS);
            return Some(stream);
        }
    }
    None
}
