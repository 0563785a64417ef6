//! Plain TCP proxying, used for standby connections and for listeners that other hosts can reach.
//! The client negotiates TLS and authenticates directly with the server, so these sessions cannot
//! move.

use std::sync::atomic::Ordering::Relaxed;

use tokio::io::copy_bidirectional;
use tokio::time::timeout;

use crate::message::Problem;

use super::Shared;
use super::connection::{CLIENT_LIMIT, Connection, connect};
use super::login::{Failure, with_primary};
use super::server_stream::ServerStream;

pub(super) async fn serve(mut client: Connection, prefers_standby: bool, shared: &Shared) {
    let Ok(_admitted) = shared.sessions.try_acquire() else {
        return refuse(client, &shared.too_many_sessions(), shared).await;
    };
    let _counted = shared.counts.copied.enter();
    if prefers_standby && let Some(mut standby) = next_standby(shared).await {
        let _ = copy_bidirectional(&mut client.stream, &mut standby).await;
        return;
    }
    let connected = with_primary(shared, |route, to| async move {
        Ok((connect(&shared.cluster, &to.address).await?, route))
    });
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
    // Wait for the startup packet before sending the error. Clients do not display errors that
    // arrive in response to an `SSLRequest`.
    let _ = timeout(CLIENT_LIMIT, client.opening(None)).await;
    shared.refuse(client, problem).await;
}

/// Connects to the next reachable standby in round-robin order.
async fn next_standby(shared: &Shared) -> Option<ServerStream> {
    let standbys = shared.cluster.standbys();
    let turn = shared.counts.standby_turn.fetch_add(1, Relaxed) % standbys.len().max(1);
    for address in standbys.iter().cycle().skip(turn).take(standbys.len()) {
        if let Ok(stream) = connect(&shared.cluster, address).await {
            return Some(stream);
        }
    }
    None
}
