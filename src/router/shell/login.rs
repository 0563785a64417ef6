//! Logs in to the primary on a client's behalf, waiting for a primary if there is none.

use std::io;
use std::time::Duration;

use pg_replica_protocol::address::Address;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::message::{self, KEPT_BYTES_MAX, Message, Problem, Startup, client, server};
use crate::route::{Route, Server, WAIT_LIMIT};
use crate::session::Greeting;

use super::Shared;
use super::connection::{self, CLIENT_LIMIT, Connection};
use super::tls::{is_untrusted, with_advice};

/// How often to attempt a login while the primary is not known to be accepting clients. PostgreSQL
/// may be usable even if its node is down or the HTTP port is blocked.
const BLIND_INTERVAL: Duration = Duration::from_secs(1);
/// The initial backoff between login attempts on the same primary. It doubles up to [`PAUSE_MAX`].
const RETRY_PAUSE: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// Timeout for a single login attempt.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(15);

/// Authentication request codes, as defined by the wire protocol.
const ACCEPTED: u32 = 0;
const CLEAR_TEXT: u32 = 3;
const MD5: u32 = 5;
const SCRAM: u32 = 10;
const SCRAM_CONTINUE: u32 = 11;
const SCRAM_FINAL: u32 = 12;

/// The credentials needed to log in again after a failover. This type deliberately does not
/// implement `Debug`, so that the password cannot end up in a log.
pub(super) struct SavedLogin {
    pub(super) startup: Startup,
    /// `None` until a server requests a password.
    password: Option<Vec<u8>>,
    has_asked_client: bool,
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
            let why = format!("could not log in to {address}: {why}");
            shared.cluster.note_failed_login(&route, &why);
            last_failure = Some(why);
            let is_repeated = route.is_open && route.continues(&failed);
            pause = if is_repeated { PAUSE_MAX.min(2 * pause) } else { RETRY_PAUSE };
            let _ = timeout(pause, routes.wait_for(|now| !now.continues(&route))).await;
            failed = route;
        }
    };
    let limit = WAIT_LIMIT.saturating_add(shared.cluster.route.borrow().pause);
    let result = timeout(limit, attempts).await;
    result.unwrap_or_else(|_| {
        let why = last_failure.unwrap_or_else(|| shared.cluster.why_no_primary());
        let why = with_advice(&why);
        let text = format!("no primary became available within {} s; {why}", limit.as_secs());
        Err(Failure::Router(Problem::new("57P03", text)))
    })
}

pub(super) async fn connect_with_tls(shared: &Shared, to: &Server) -> io::Result<Connection> {
    let mut stream = connection::connect(&to.address).await?;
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
        Self { startup, password: None, has_asked_client: false, first_process_id: 0 }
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
        mut client: Option<&mut Connection>,
    ) -> Result<LoggedIn, Failure> {
        let mut server = match connect_with_tls(shared, to).await {
            // A new client gets the reason at once. An existing session waits for the repair.
            Err(why) if client.is_some() && is_untrusted(&why.to_string()) => {
                let why = format!("could not log in to {}: {why}", to.address);
                shared.cluster.note_failed_login(&route, &why);
                let why = with_advice(&why);
                return Err(Failure::Router(Problem::new("08001", why)));
            }
            connected => connected?,
        };
        let key = random()?;
        let own = format!("pg_replica.router_key\0{key:x} {:x}\0\0", self.first_process_id);
        let mut startup = Vec::new();
        let version = message::VERSION.to_be_bytes();
        message::put_packet(&mut startup, &[&version, &self.startup.parameters, own.as_bytes()]);
        server.send(startup).await?;
        let mut received = Vec::new();
        let mut notices = Vec::new();
        let mut scram = None;
        while received.len() + notices.len() < KEPT_BYTES_MAX {
            let bytes = server.message().await?;
            match Message(&bytes).kind() {
                server::AUTHENTICATION => {
                    let challenge = Message(&bytes).body();
                    let answer =
                        self.answer(shared, challenge, &mut scram, client.as_deref_mut()).await?;
                    server.send(answer).await?;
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
        greeting.state.start.inspect(|start| shared.cluster.note_login(*start));
        Ok(LoggedIn { server, greeting, notices, route })
    }

    /// Builds the response to an authentication request. The result is empty if no response is
    /// needed.
    async fn answer(
        &mut self,
        shared: &Shared,
        challenge: &[u8],
        scram: &mut Option<ScramSha256>,
        client: Option<&mut Connection>,
    ) -> Result<Vec<u8>, Failure> {
        let (kind, data) = challenge.split_first_chunk().unwrap_or((&[0xff; 4], &[]));
        let body = match (u32::from_be_bytes(*kind), scram.take()) {
            (ACCEPTED, None) => return Ok(Vec::new()),
            (CLEAR_TEXT | MD5, None) if !shared.allows_weak_logins => {
                return Err(unsupported(
                    "the server requested cleartext or MD5 password authentication; give the role \
                     a SCRAM password, or start the router with --allow-weak-logins",
                ));
            }
            (CLEAR_TEXT, None) => [&self.password(client).await?[..], b"\0"].concat(),
            (MD5, None) => {
                let password = self.password(client).await?;
                let salt = data.try_into();
                let hash = md5_hash(&self.startup.user, &password, salt.unwrap_or_default());
                [hash.as_bytes(), b"\0"].concat()
            }
            (SCRAM, None) if data.split(|it| *it == 0).any(|it| it == SCRAM_SHA_256.as_bytes()) => {
                // The server's certificate was checked, so channel binding would add nothing.
                let password = self.password(client).await?;
                let first =
                    scram.insert(ScramSha256::new(&password, ChannelBinding::unsupported()));
                let length = u32::try_from(first.message().len()).unwrap_or_default().to_be_bytes();
                [SCRAM_SHA_256.as_bytes(), b"\0", &length, first.message()].concat()
            }
            (SCRAM_CONTINUE, Some(mut exchange)) => {
                // Key derivation takes several milliseconds, and must not block the other sessions.
                let data = data.to_vec();
                let updated =
                    spawn_blocking(move || exchange.update(&data).map(|()| exchange)).await;
                scram
                    .insert(updated.map_err(io::Error::other)?.map_err(unsupported)?)
                    .message()
                    .to_vec()
            }
            (SCRAM_FINAL, Some(mut exchange)) => {
                return exchange.finish(data).map(|()| Vec::new()).map_err(unsupported);
            }
            _ => {
                let text = "the server requested an authentication method that the router does not \
                     support, such as Kerberos or OAuth; use a password or a certificate";
                return Err(unsupported(text));
            }
        };
        let mut answer = Vec::new();
        message::put(&mut answer, client::PASSWORD, &[&body]);
        Ok(answer)
    }

    async fn password(&mut self, client: Option<&mut Connection>) -> Result<Vec<u8>, Failure> {
        if let Some(password) = &self.password {
            return Ok(password.clone());
        }
        let missing = |text| Failure::Router(Problem::new("28P01", text));
        let client = client.ok_or(missing(
            "the new primary requires a password, but the session logged in without one",
        ))?;
        let ask = async {
            if !std::mem::replace(&mut self.has_asked_client, true) {
                let mut challenge = Vec::new();
                message::put(&mut challenge, server::AUTHENTICATION, &[&CLEAR_TEXT.to_be_bytes()]);
                client.send(challenge).await?;
            }
            client.message().await
        };
        match timeout(CLIENT_LIMIT, ask).await {
            Ok(Ok(answer)) if Message(&answer).kind() == client::PASSWORD => {
                Ok(self.password.insert(Message(&answer).text(0).to_vec()).clone())
            }
            _ => Err(missing("the client did not supply a password")),
        }
    }
}

/// Builds a permanent authentication failure, which is not retried.
fn unsupported(why: impl ToString) -> Failure {
    Failure::Router(Problem::new("28000", why.to_string()))
}

fn refusal(error: Vec<u8>, route: &Route) -> Failure {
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
