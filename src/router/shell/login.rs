//! Logs in to the primary on a client's behalf, waiting for a primary if there is none.

use std::io;
use std::time::Duration;

use pg_replica_protocol::address::Address;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::message::{self, KEPT_BYTES_MAX, Message, Problem, Startup, server};
use crate::route::{Route, Server};
use crate::session::Greeting;

use super::Shared;
use super::authentication::{Authentication, Secret};
use super::connection::{self, Connection};
use super::tls::{is_untrusted, with_advice};

/// How often to attempt a login while the primary is not known to be accepting clients. PostgreSQL
/// may be usable even if its node is down or the HTTP port is blocked.
const BLIND_INTERVAL: Duration = Duration::from_secs(1);
/// The initial backoff between login attempts on the same primary. It doubles up to [`PAUSE_MAX`].
const RETRY_PAUSE: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// Timeout for a single login attempt.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(15);

/// The credentials needed to log in again after a failover.
pub(super) struct SavedLogin {
    pub(super) startup: Startup,
    secret: Secret,
    /// The backend process ID reported to the client, or zero during the first login.
    pub(super) first_process_id: u32,
}

pub(super) struct LoggedIn {
    pub(super) server: Connection,
    pub(super) greeting: Greeting,
    /// Any notices that the server sent during login.
    pub(super) notices: Vec<u8>,
    pub(super) route: Route,
}

pub(super) enum Failure {
    /// Another attempt may succeed.
    Transient(String),
    /// The server rejected the login with this `ErrorResponse`.
    Refused(Vec<u8>),
    Router(Problem),
}

impl From<io::Error> for Failure {
    fn from(why: io::Error) -> Self {
        Self::Transient(why.to_string())
    }
}

/// Retries `attempt` against the current primary until it succeeds, fails permanently or times out.
pub(super) async fn with_primary<T, F: Future<Output = Result<T, Failure>>>(
    shared: &Shared,
    mut attempt: impl FnMut(Route, Server) -> F,
) -> Result<T, Failure> {
    let _waiting = shared.counts.waiting.enter();
    let mut routes = shared.cluster.route.subscribe();
    let mut last_failure = None;
    let attempts = async {
        let mut pause = RETRY_PAUSE;
        let mut failed = Route::default();
        loop {
            let _ = timeout(BLIND_INTERVAL, routes.wait_for(|route| route.is_open)).await;
            let route = routes.borrow().clone();
            let Some(primary) = route.primary.clone() else { continue };
            let address = primary.address.clone();
            let tried = attempt(route.clone(), primary);
            let result = tokio::select! {
                result = timeout(ATTEMPT_LIMIT, tried) => result,
                _ = routes.wait_for(|now| !now.continues(&route)) => continue,
            };
            let why = match result {
                Ok(Err(Failure::Transient(why))) => why,
                Ok(result) => return result,
                Err(_) => "timed out".into(),
            };
            shared.cluster.note_failed_login(&route);
            last_failure = Some(format!("could not log in to {address}: {why}"));
            let is_repeated = route.is_open && route.continues(&failed);
            pause = if is_repeated { PAUSE_MAX.min(2 * pause) } else { RETRY_PAUSE };
            let _ = timeout(pause, routes.wait_for(|now| !now.continues(&route))).await;
            failed = route;
        }
    };
    let route = shared.cluster.route.borrow().clone();
    let limit = route.wait_limit().saturating_add(route.pause);
    let result = timeout(limit, attempts).await;
    result.unwrap_or_else(|_| {
        let why = last_failure.unwrap_or_else(|| shared.cluster.why_no_primary());
        let why = with_advice(&why);
        let text = format!("no primary became available within {} s; {why}", limit.as_secs());
        Err(Failure::Router(Problem::new("57P03", text)))
    })
}

pub(super) async fn connect_with_tls(shared: &Shared, to: &Server) -> io::Result<Connection> {
    let mut stream = connection::connect(&shared.cluster, &to.address).await?;
    let mut request = Vec::new();
    message::put_packet(&mut request, &[&message::TLS_REQUEST.to_be_bytes()]);
    stream.write_all(&request).await?;
    if stream.read_u8().await? != b'S' {
        return Err(io::Error::other("the server does not support TLS"));
    }
    let connectors = shared.cluster.connectors();
    let host = || to.address.parse::<Address>().map(|it| it.host().to_owned()).unwrap_or_default();
    let name = if connectors.checks_host { host() } else { to.name.clone() };
    let name = ServerName::try_from(name).map_err(io::Error::other)?;
    Ok(Connection::new(Box::new(connectors.postgres.connect(name, stream).await?)))
}

pub(super) fn random() -> io::Result<u64> {
    Ok(getrandom::u64()?.max(1))
}

impl SavedLogin {
    pub(super) fn new(startup: Startup) -> Self {
        Self { startup, secret: Secret::Unknown, first_process_id: 0 }
    }

    /// Whether the login was relayed to a server that withheld the key for further logins.
    pub(super) fn lacks_key(&self) -> bool {
        matches!(self.secret, Secret::Relayed)
    }

    /// Logs in to the primary, prompting `client` for a password if necessary. `client` is `None`
    /// during a move, because an established session cannot be prompted again.
    pub(super) async fn log_in(
        &mut self,
        shared: &Shared,
        client: Option<&mut Connection>,
    ) -> Result<LoggedIn, Failure> {
        // The mutex exists only to satisfy the borrow checker. Attempts run sequentially, so it is
        // never contended.
        let both = tokio::sync::Mutex::new((self, client));
        let both = &both;
        with_primary(shared, |route, to| async move {
            let (credentials, client) = &mut *both.lock().await;
            credentials.attempt(shared, route, &to, client.as_deref_mut()).await
        })
        .await
    }

    async fn attempt(
        &mut self,
        shared: &Shared,
        route: Route,
        to: &Server,
        client: Option<&mut Connection>,
    ) -> Result<LoggedIn, Failure> {
        let mut server = match connect_with_tls(shared, to).await {
            // A new client gets the reason at once. An existing session waits for the repair.
            Err(why) if client.is_some() && is_untrusted(&why.to_string()) => {
                shared.cluster.note_failed_login(&route);
                let why = with_advice(&format!("could not log in to {}: {why}", to.address));
                return Err(Failure::Router(Problem::new("08001", why)));
            }
            connected => connected?,
        };
        let key = random()?;
        let may_relay = u8::from(shared.relays_scram && matches!(self.secret, Secret::Unknown));
        let own =
            format!("pg_replica.router_key\0{key:x} {:x} {may_relay}\0\0", self.first_process_id);
        let mut startup = Vec::new();
        let version = message::VERSION.to_be_bytes();
        message::put_packet(&mut startup, &[&version, &self.startup.parameters, own.as_bytes()]);
        server.send(startup).await?;
        let mut notices = Vec::new();
        let authentication = Authentication {
            shared,
            route: &route,
            user: &self.startup.user,
            secret: &mut self.secret,
            server: &mut server,
            client,
            notices: &mut notices,
        };
        let relayed = authentication.run().await?;
        let mut received = Vec::new();
        while received.len() + notices.len() < KEPT_BYTES_MAX {
            let bytes = server.message().await?;
            match Message(&bytes).kind() {
                server::PARAMETER if Message(&bytes).text(0) == b"pg_replica.stored_key" => {
                    let stored_key = Message(&bytes).text(1);
                    if let Some(key) = relayed.as_ref().and_then(|it| it.client_key(stored_key)) {
                        self.secret = Secret::Key(key);
                    }
                }
                server::ERROR => return Err(refusal(bytes, &route)),
                server::NOTICE => notices.extend(bytes),
                server::READY => break,
                _ => received.extend(bytes),
            }
        }
        let greeting = Greeting::parse(key, &received);
        if !greeting.is_of_primary(route.epoch) {
            return Err(Failure::Transient(format!(
                "the server is not the primary of {}",
                route.epoch
            )));
        }
        shared.cluster.note_login(&to.address, greeting.state.start);
        Ok(LoggedIn { server, greeting, notices, route })
    }
}

pub(super) fn refusal(error: Vec<u8>, route: &Route) -> Failure {
    // A server that is not yet ready for clients rejects them through `pg_hba.conf` (28000). The
    // extension changes that code to 57P03, but only if `log_min_messages` allows the error to be
    // logged. Either code can therefore indicate a transient failure.
    let code = Message(&error).code();
    if code.starts_with(b"57P0") || (code == b"28000" && !route.is_open) {
        return Failure::Transient(
            String::from_utf8_lossy(Message(&error).field(b'M')).into_owned(),
        );
    }
    Failure::Refused(error)
}
