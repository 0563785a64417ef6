//! One client of the router, from its first packet to its end: carries bytes to and from its
//! [`ClientSession`], and gives the session a server whenever it needs one.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::message::{
    self, HEADER_BYTES, KEPT_BYTES_MAX, Message, Opening, Problem, Startup, server,
};
use crate::route::{Route, Server};
use crate::session::{ClientSession, Need};

use super::Shared;
use super::connection::{CHUNK_BYTES, CLIENT_LIMIT, Connection, shrink};
use super::login::{self, Failure, LoggedIn, SavedLogin};
use super::metrics::Entered;

/// A cancelled request waits so long for a primary, which can tell whether it has committed.
const CANCEL_LIMIT: Duration = Duration::from_secs(2);

/// How a request of a session is cancelled.
#[derive(Default)]
pub(super) struct Cancellation {
    /// Its server, and the server's key for it.
    target: Mutex<Option<(Server, [u8; 8])>>,
    wanted: Notify,
}

pub(super) async fn serve(mut client: Connection, shared: &Shared) {
    match timeout(CLIENT_LIMIT, client.opening(shared.tls.as_ref())).await {
        Ok(Ok(Ok(Opening::Startup(startup)))) => Box::pin(begin(client, startup, shared)).await,
        Ok(Ok(Ok(Opening::Cancel(key)))) => {
            let _ = timeout(CLIENT_LIMIT, Box::pin(cancel(key, shared))).await;
        }
        Ok(Ok(Err(problem))) => shared.refuse(client, &problem).await,
        Ok(Ok(Ok(Opening::Tls | Opening::Kerberos)) | Err(_)) | Err(_) => {}
    }
}

/// Returns when the server has closed the connection, as a client expects.
pub(super) async fn cancel(key: [u8; 8], shared: &Shared) -> Option<()> {
    let session = shared.cancellations.lock().get(&key)?.clone();
    session.wanted.notify_one();
    let (to, key) = session.target.lock().clone()?;
    let mut server = login::connect_with_tls(shared, &to).await.ok()?;
    let mut request = Vec::new();
    message::put_packet(&mut request, &[&message::CANCEL_REQUEST.to_be_bytes(), &key]);
    server.send(request).await.ok()?;
    server.receive().await.ok()
}

async fn begin(mut client: Connection, startup: Startup, shared: &Shared) {
    let Ok(_admitted) = shared.sessions.try_acquire() else {
        return shared.refuse(client, &shared.too_many_sessions()).await;
    };
    let mut credentials = SavedLogin::new(startup);
    if client.send(std::mem::take(&mut credentials.startup.negotiation)).await.is_err() {
        return;
    }
    let login = match Box::pin(credentials.log_in(shared, Some(&mut client))).await {
        Ok(login) => login,
        Err(Failure::Refused(error)) => return client.end_with(error).await,
        Err(Failure::Router(problem)) => return shared.refuse(client, &problem).await,
        Err(Failure::Transient(_)) => return,
    };
    // The process ID is that of the first server. The secret is the router's own.
    let Ok(secret) = login::random() else { return };
    let mut key = login.greeting.cancel_key;
    key[4..].copy_from_slice(&secret.to_be_bytes()[4..]);
    credentials.first_process_id = (u64::from_be_bytes(key) >> 32) as u32;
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
        counted_pin: None,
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
    /// The reason under which the metrics count it as pinned.
    counted_pin: Option<String>,
}

/// The client has closed its connection.
struct Gone;

impl Relay<'_> {
    fn attach(&mut self, login: LoggedIn) {
        let target = login.route.primary.clone().map(|to| (to, login.greeting.cancel_key));
        *self.cancellation.target.lock() = target;
        self.server = Some(login.server);
        self.route = login.route;
    }

    async fn run(&mut self, credentials: &mut SavedLogin) {
        let cancellation = self.cancellation.clone();
        let shared = self.shared;
        let mut routes = shared.cluster.route.subscribe();
        let mut detached = None;
        loop {
            self.session.follow(&self.route, &routes.borrow_and_update());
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
                    if Box::pin(self.find_server(credentials)).await.is_err() {
                        return;
                    }
                }
                Need::Relay | Need::Nothing => tokio::select! {
                    biased;
                    () = cancellation.wanted.notified() => self.session.cancel(),
                    _ = routes.changed() => {}
                    polled = poll_fn(|cx| self.poll_until_other_need(cx, need)) => {
                        if polled.is_err() {
                            return;
                        }
                    }
                },
            }
        }
    }

    async fn find_server(&mut self, credentials: &mut SavedLogin) -> Result<(), Gone> {
        let cancellation = self.cancellation.clone();
        let shared = self.shared;
        let mut is_cancelled = self.session.is_cancelled();
        let given_up = async {
            if !is_cancelled {
                cancellation.wanted.notified().await;
                is_cancelled = true;
            }
            sleep(CANCEL_LIMIT).await;
            Failure::Router(Problem::new(
                "57014",
                "the request was cancelled, and there is no primary",
            ))
        };
        let login = tokio::select! {
            login = credentials.log_in(shared, None) => login,
            failure = given_up => Err(failure),
            polled = poll_fn(|cx| self.poll_until_other_need(cx, Need::Server)) => return polled,
        };
        if is_cancelled {
            self.session.cancel();
        }
        self.move_to(login);
        Ok(())
    }

    fn move_to(&mut self, login: Result<LoggedIn, Failure>) {
        match login {
            Ok(login) => {
                self.session.follow(&self.route, &login.route);
                self.session.move_to(login.greeting.clone());
                self.attach(login);
            }
            Err(Failure::Router(problem)) => self.session.close(problem.code, &problem.text),
            Err(Failure::Transient(why)) => self.session.close("57P03", &why),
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
            if shared.stage.lock().closes(session) {
                session.close("57P01", "the router is shutting down; connect again");
            }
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
        self.count(true);
        Poll::Pending
    }

    fn count(&mut self, is_open: bool) {
        let counts = &self.shared.counts;
        self.session.errors.drain(..).for_each(|code| counts.errors.add(code, 1));
        let pin = if is_open { self.session.why_pinned() } else { None };
        if pin != self.counted_pin.as_deref() {
            pin.inspect(|new| counts.pinned.add(new, 1));
            let old = std::mem::replace(&mut self.counted_pin, pin.map(String::from));
            old.inspect(|old| counts.pinned.add(old, -1));
        }
    }

    async fn end(mut self) {
        self.count(false);
        let Self { shared, session, client, server, .. } = self;
        if let Some(problem) = session.problem() {
            shared.counts.closed.fetch_add(1, Relaxed);
            tracing::info!("closed a session with {}: {}", problem.code, problem.text);
        }
        // Unsent requests of a closed session must not run: the client has got its error.
        let server = if session.problem().is_none() {
            server
        } else {
            drop(server);
            None
        };
        let ClientSession { to_client, to_server, .. } = session;
        client.end_with(to_client).await;
        if let Some(server) = server {
            server.end_with(to_server).await;
        }
    }
}
