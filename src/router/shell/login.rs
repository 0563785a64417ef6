//! Logging in to the primary in a client's name, however long it takes to find one.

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

/// The primary is tried so often although its node has not received that it is open. The node may
/// be down, or its port closed.
const BLIND_INTERVAL: Duration = Duration::from_secs(1);
/// The first pause between two attempts at one primary. It doubles, up to [`PAUSE_MAX`].
const RETRY_PAUSE: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// How long one attempt may take.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(15);

/// What follows the type of an authentication message.
const ACCEPTED: u32 = 0;
const CLEAR_TEXT: u32 = 3;
const MD5: u32 = 5;
const SCRAM: u32 = 10;
const SCRAM_CONTINUE: u32 = 11;
const SCRAM_FINAL: u32 = 12;

/// What the router needs to log in again. It has no `Debug`, so that no log can show the password.
pub(super) struct SavedLogin {
    pub(super) startup: Startup,
    /// `None` until a server has asked for it.
    password: Option<Vec<u8>>,
    has_asked_client: bool,
    /// The process ID that the client was told; zero before that.
    pub(super) first_process_id: u32,
}

pub(super) struct LoggedIn {
    pub(super) server: Connection,
    pub(super) greeting: Greeting,
    /// The notices of the login.
    pub(super) notices: Vec<u8>,
    pub(super) route: Route,
}

pub(super) enum Failure {
    /// Another attempt may succeed.
    Transient(String),
    /// The server's error message.
    Refused(Vec<u8>),
    Router(Problem),
}

impl From<io::Error> for Failure {
    fn from(why: io::Error) -> Self {
        Self::Transient(why.to_string())
    }
}

/// Repeats the attempt until it succeeds or is refused, or until the time is over.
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
                Err(_) => "no answer in time".into(),
            };
            last_failure = Some(format!("cannot log in to {address}: {why}"));
            shared.cluster.note_failed_login(&route);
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
        let text = format!("no primary for {} s: {why}", limit.as_secs());
        Err(Failure::Router(Problem::new("57P03", text)))
    })
}

pub(super) async fn connect_with_tls(shared: &Shared, to: &Server) -> io::Result<Connection> {
    let mut stream = connection::connect(&to.address).await?;
    let mut request = Vec::new();
    message::put_packet(&mut request, &[&message::TLS_REQUEST.to_be_bytes()]);
    stream.write_all(&request).await?;
    if stream.read_u8().await? != b'S' {
        return Err(io::Error::other("the server does not answer with TLS"));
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

    /// `client` can be asked for its password; `None` once its session has exchange.
    pub(super) async fn log_in(
        &mut self,
        shared: &Shared,
        client: Option<&mut Connection>,
    ) -> Result<LoggedIn, Failure> {
        // Attempts follow each other, so nobody waits for this lock.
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
        let mut server = connect_with_tls(shared, to).await?;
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
            return Err(Failure::Transient(format!("it is not the primary of {}", route.epoch)));
        }
        greeting.state.start.inspect(|start| shared.cluster.note_login(*start));
        Ok(LoggedIn { server, greeting, notices, route })
    }

    /// The message that answers the server's challenge; empty if it needs none.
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
                    "the server asks for the password in clear text or by MD5; give the role a \
                     SCRAM password, or start the router with --allow-weak-logins",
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
                // It takes milliseconds, in which other sessions must go on.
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
                let text = "the server asks for a login that the router does not support, such as \
                            Kerberos or OAuth; use a password or a certificate";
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
        let client = client.ok_or(missing("the new primary asks for a password"))?;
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
            _ => Err(missing("the client has sent no password")),
        }
    }
}

/// A failure that no further attempt can mend.
fn unsupported(why: impl ToString) -> Failure {
    Failure::Router(Problem::new("28000", why.to_string()))
}

fn refusal(error: Vec<u8>, route: &Route) -> Failure {
    // A server that is not open rejects clients in `pg_hba.conf`. The extension changes that
    // error to 57P03, but only if `log_min_messages` lets the error be logged.
    let code = Message(&error).code();
    if code.starts_with(b"57P0") || (code == b"28000" && !route.is_open) {
        return Failure::Transient(
            String::from_utf8_lossy(Message(&error).field(b'M')).into_owned(),
        );
    }
    Failure::Refused(error)
}
