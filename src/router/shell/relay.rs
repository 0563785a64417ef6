//! One client of the router, from its first packet to its end: carries bytes to and from its
//! [`ClientSession`], and gives the session a server whenever it needs one.

use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::message::{self, HEADER_BYTES, KEPT_BYTES_MAX, Message, Opening, Startup, server};
use crate::session::{ClientSession, Need};

use super::cluster::{Route, Server};
use super::connection::{CHUNK_BYTES, CLIENT_LIMIT, Connection, shrink};
use super::login::{self, Failure, LoggedIn, SavedLogin};
use super::metrics::Entered;
use super::{Shared, WAIT_LIMIT};

/// How a request of a session is cancelled.
#[derive(Default)]
pub(super) struct Cancellation {
    /// Its server, and the server's key for it.
    target: Mutex<Option<(Server, [u8; 8])>>,
    wanted: Notify,
}

pub(super) async fn serve(mut client: Connection, shared: &Shared) {
    match timeout(CLIENT_LIMIT, client.opening()).await {
        Ok(Ok(Ok(Opening::Startup(startup)))) => Box::pin(begin(client, startup, shared)).await,
        Ok(Ok(Ok(Opening::Cancel(key)))) => {
            let _ = timeout(CLIENT_LIMIT, Box::pin(cancel(key, shared))).await;
        }
        Ok(Ok(Err(problem))) => client.refuse(&problem).await,
        Ok(Ok(Ok(Opening::Encryption)) | Err(_)) | Err(_) => {}
    }
}

/// Returns when the server has closed the connection, as a client expects.
async fn cancel(key: [u8; 8], shared: &Shared) -> Option<()> {
    let session = shared.cancellations.lock().get(&key)?.clone();
    session.wanted.notify_one();
    let (to, key) = session.target.lock().clone()?;
    let (mut server, mut request) = (login::connect_with_tls(shared, &to).await.ok()?, Vec::new());
    message::put_packet(&mut request, &[&message::CANCEL_REQUEST.to_be_bytes(), &key]);
    server.send(request).await.ok()?;
    server.receive().await.ok()
}

async fn begin(mut client: Connection, startup: Startup, shared: &Shared) {
    let mut credentials = SavedLogin::new(startup);
    if client.send(std::mem::take(&mut credentials.startup.negotiation)).await.is_err() {
        return;
    }
    let login = match Box::pin(credentials.log_in(shared, Some(&mut client))).await {
        Ok(login) => login,
        Err(Failure::Refused(error)) => return client.end_with(error).await,
        Err(Failure::Own(problem)) => return client.refuse(&problem).await,
        Err(Failure::Passing(_)) => return,
    };
    // The process ID is that of the first server. The secret is the router's own.
    let Ok(secret) = login::random() else { return };
    let mut key = login.greeting.cancel_key;
    key[4..].copy_from_slice(&secret.to_be_bytes()[4..]);
    let mut session = ClientSession::new(login.greeting.clone());
    let mut welcome = Vec::new();
    message::put(&mut welcome, server::AUTHENTICATION, &[&[0; 4]]);
    session.to_client.splice(..0, welcome.into_iter().chain(login.notices.iter().copied()));
    message::put(&mut session.to_client, server::BACKEND_KEY, &[&key]);
    message::put(&mut session.to_client, server::READY, &[b"I"]);
    let mut relay = Relay {
        shared,
        session,
        client,
        server: None,
        route: login.route.clone(),
        cancellation: Arc::default(),
        busy: None,
    };
    relay.attach(login);
    shared.cancellations.lock().insert(key, relay.cancellation.clone());
    let _counted = shared.counts.sessions.enter();
    relay.run(&mut credentials).await;
    shared.cancellations.lock().remove(&key);
    relay.end().await;
}

struct Relay<'a> {
    shared: &'a Shared,
    session: ClientSession,
    client: Connection,
    server: Option<Connection>,
    /// The route of the last login.
    route: Route,
    cancellation: Arc<Cancellation>,
    /// `Some` while a request is open.
    busy: Option<Entered<'a>>,
}

async fn until(end: Option<Instant>) {
    match end {
        Some(end) => sleep_until(end).await,
        None => pending().await,
    }
}

/// The client has closed its connection.
struct Gone;

impl Relay<'_> {
    fn attach(&mut self, login: LoggedIn) {
        let target = login.route.primary.clone().map(|to| (to, login.greeting.cancel_key));
        *self.cancellation.target.lock() = target;
        (self.server, self.route) = (Some(login.server), login.route);
    }

    async fn run(&mut self, credentials: &mut SavedLogin) {
        let (cancellation, shared) = (self.cancellation.clone(), self.shared);
        let mut routes = shared.cluster.route.subscribe();
        let (mut detached, mut move_ends) = (None, None);
        loop {
            self.follow(&mut routes);
            let need = self.session.need();
            if need == Need::Relay {
                detached = None;
            } else if need != Need::End {
                self.server = None;
                *cancellation.target.lock() = None;
                detached.get_or_insert_with(|| shared.counts.detached.enter());
            }
            match need {
                Need::End => return,
                Need::Server => {
                    let login = Box::pin(credentials.log_in(shared, None));
                    let login = tokio::select! {
                        login = login => login,
                        _ = poll_fn(|cx| self.poll_until_other_need(cx, need)) => return,
                    };
                    self.move_to(login);
                    move_ends = Some(Instant::now() + WAIT_LIMIT);
                }
                Need::Relay | Need::Nothing => tokio::select! {
                    biased;
                    () = cancellation.wanted.notified() => self.session.cancel(),
                    _ = routes.changed() => {}
                    () = until(move_ends) => self.end_overdue_move(&mut move_ends),
                    polled = poll_fn(|cx| self.poll_until_other_need(cx, need)) => {
                        if polled.is_err() {
                            return;
                        }
                    }
                },
            }
        }
    }

    fn end_overdue_move(&mut self, move_ends: &mut Option<Instant>) {
        *move_ends = None;
        if self.session.is_moving() {
            let why = format!(
                "the move to the new primary has taken {} s; a lock on a table of a prepared \
                 statement may be the cause",
                WAIT_LIMIT.as_secs()
            );
            self.session.close("57P03", &why);
        }
    }

    /// Does what the newest route means for this session.
    fn follow(&mut self, routes: &mut watch::Receiver<Route>) {
        let now = routes.borrow_and_update().clone();
        if self.close_if_lossy(&now) {
            return;
        }
        if !now.continues(&self.route) {
            self.session.lose_server();
        } else if now.is_unreachable && self.session.is_waiting() && self.server.is_some() {
            let seconds = WAIT_LIMIT.as_secs();
            self.session.close("57P03", &format!("the primary has been silent for {seconds} s"));
        } else if now.is_unreachable {
            self.session.lose_server();
        }
    }

    fn close_if_lossy(&mut self, now: &Route) -> bool {
        let is_lossy = now.cluster != self.route.cluster || now.last_lossy_epoch > self.route.epoch;
        if is_lossy {
            let why = "a failover may have lost commits that this session has seen; connect again";
            self.session.close("57P01", why);
        }
        is_lossy
    }

    fn move_to(&mut self, login: Result<LoggedIn, Failure>) {
        match login {
            Ok(login) if self.close_if_lossy(&login.route) => {}
            Ok(login) => {
                self.session.move_to(login.greeting.clone());
                self.attach(login);
            }
            Err(Failure::Own(problem)) => self.session.close(problem.code, &problem.text),
            Err(Failure::Passing(why)) => self.session.close("57P03", &why),
            Err(Failure::Refused(error)) => {
                let why = String::from_utf8_lossy(Message(&error).field(b'M'));
                self.session.close("57P01", &format!("the new primary refuses the login: {why}"));
            }
        }
    }

    /// Carries bytes. A side is not read while what it has sent waits for the other side.
    fn poll_until_other_need(
        &mut self,
        cx: &mut Context<'_>,
        need: Need,
    ) -> Poll<Result<(), Gone>> {
        let Self { shared, session, client, server, busy, .. } = self;
        loop {
            if !client.input.is_empty() {
                shared.cluster.share_lsn(session);
                session.read_client(&mut client.input);
            }
            if busy.is_some() != session.is_waiting() {
                *busy = session.is_waiting().then(|| shared.counts.busy.enter());
            }
            if session.need() != need {
                return Poll::Ready(Ok(()));
            }
            if let Poll::Ready(Err(_)) = client.poll_send(cx, &mut session.to_client) {
                return Poll::Ready(Err(Gone));
            }
            if let Some(server) = server {
                // The server's last words may still be unread.
                if let Poll::Ready(Err(_)) = server.poll_send(cx, &mut session.to_server) {
                    session.to_server.clear();
                }
                let has_room = session.to_client.len() < CHUNK_BYTES;
                if let Some(Poll::Ready(received)) = has_room.then(|| server.poll_receive(cx)) {
                    let moves = session.moves();
                    session.read_server(&mut server.input);
                    received.unwrap_or_else(|_| session.lose_server());
                    shared.counts.server_reads.fetch_add(1, Relaxed);
                    shared.counts.moved.fetch_add(session.moves() - moves, Relaxed);
                    continue;
                }
            }
            let has_room = session.to_server.len() < CHUNK_BYTES
                && client.input.len() < KEPT_BYTES_MAX + HEADER_BYTES;
            match has_room.then(|| client.poll_receive(cx)) {
                Some(Poll::Ready(Ok(()))) => {}
                Some(Poll::Ready(Err(_))) => return Poll::Ready(Err(Gone)),
                Some(Poll::Pending) | None => break,
            }
        }
        if !session.is_waiting() {
            let buffers = [&mut session.to_client, &mut session.to_server, &mut client.input];
            buffers.into_iter().chain(server.as_mut().map(|it| &mut it.input)).for_each(shrink);
        }
        Poll::Pending
    }

    async fn end(self) {
        let Self { shared, session, client, server, .. } = self;
        if let Some(problem) = session.problem() {
            shared.counts.closed.fetch_add(1, Relaxed);
            tracing::info!("closed a session with {}: {}", problem.code, problem.text);
        }
        // Unsent requests of a closed session must not run: the client has got its error.
        let server = server.filter(|_| session.problem().is_none());
        let ClientSession { to_client, to_server, .. } = session;
        client.end_with(to_client).await;
        if let Some(server) = server {
            server.end_with(to_server).await;
        }
    }
}
