//! Answers a server's authentication requests on a client's behalf.
//!
//! The router has to log in again after a failover, when it can no longer ask the client. By
//! default, it therefore asks for the password, and keeps it. With `--relay-scram`, it lets the
//! client answer the first server directly, and keeps a key instead (see `scram`).

use std::io;

use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::message::{self, KEPT_BYTES_MAX, Message, Problem, client, server};
use crate::route::Route;

use super::Shared;
use super::connection::{CLIENT_LIMIT, Connection};
use super::login::{Failure, random, refusal};
use super::scram::{ClientKey, Transcript};

/// Authentication request codes, as defined by the wire protocol.
const ACCEPTED: u32 = 0;
const CLEAR_TEXT: u32 = 3;
const MD5: u32 = 5;
const SCRAM: u32 = 10;
const SCRAM_CONTINUE: u32 = 11;
const SCRAM_FINAL: u32 = 12;

/// What the router knows of a client's password. This type deliberately does not implement `Debug`,
/// so that the password cannot end up in a log.
pub(super) enum Secret {
    /// No server has asked for a password.
    Unknown,
    /// The client has been asked for its password, and has not answered yet.
    Requested,
    Password(Vec<u8>),
    /// The client has begun a SCRAM exchange with one server, which no other server can finish.
    Relayed,
    Key(ClientKey),
}

/// The authentication phase of one login attempt.
pub(super) struct Authentication<'a> {
    pub(super) shared: &'a Shared,
    pub(super) route: &'a Route,
    pub(super) user: &'a [u8],
    pub(super) secret: &'a mut Secret,
    pub(super) server: &'a mut Connection,
    /// `None` during a move, because an established session cannot be prompted again.
    pub(super) client: Option<&'a mut Connection>,
    /// Collects the server's notices.
    pub(super) notices: &'a mut Vec<u8>,
}

impl Authentication<'_> {
    /// Returns once the server has accepted the login. The result is the exchange that was relayed,
    /// if there was one.
    pub(super) async fn run(mut self) -> Result<Option<Transcript>, Failure> {
        if matches!(self.secret, Secret::Relayed) {
            let text = "the server was lost during the login; please reconnect";
            return Err(Failure::Router(Problem::new("57P03", text)));
        }
        let mut relayed = None;
        loop {
            match self.next_request().await? {
                (ACCEPTED, _) => return Ok(relayed),
                (CLEAR_TEXT | MD5, _) if !self.shared.allows_weak_logins => {
                    return Err(unsupported(
                        "the server requested cleartext or MD5 password authentication; give the \
                         role a SCRAM password, or start the router with --allow-weak-logins",
                    ));
                }
                (CLEAR_TEXT, _) => {
                    let password = self.password().await?;
                    self.answer(&[&password, b"\0"]).await?;
                }
                (MD5, salt) => {
                    let password = self.password().await?;
                    let hash = md5_hash(self.user, &password, salt.try_into().unwrap_or_default());
                    self.answer(&[hash.as_bytes(), b"\0"]).await?;
                }
                (SCRAM, offer) if offers_scram(&offer) => match *self.secret {
                    Secret::Key(key) => self.scram_with_key(key).await?,
                    Secret::Unknown if self.shared.relays_scram && self.client.is_some() => {
                        relayed = Some(self.relay_scram().await?);
                    }
                    Secret::Unknown | Secret::Requested | Secret::Password(_) | Secret::Relayed => {
                        self.scram_with_password().await?;
                    }
                },
                _ => return Err(unsupported_method()),
            }
        }
    }

    /// The server's certificate was checked, so channel binding would add nothing.
    async fn scram_with_password(&mut self) -> Result<(), Failure> {
        let password = self.password().await?;
        // A pooler that has only the role's secret sends that instead of the password.
        if password.starts_with(b"SCRAM-SHA-256$") {
            return Err(unsupported(
                "the client sent a SCRAM secret instead of a password; if it is PgBouncer, start \
                 the router with --relay-scram",
            ));
        }
        let mut exchange = ScramSha256::new(&password, ChannelBinding::unsupported());
        let server_first = self.begin_scram(exchange.message()).await?;
        // Key derivation takes several milliseconds, and must not block the other sessions.
        let updated = spawn_blocking(move || exchange.update(&server_first).map(|()| exchange));
        let mut exchange = updated.await.map_err(io::Error::other)?.map_err(unsupported)?;
        let server_final = self.finish_scram(exchange.message()).await?;
        exchange.finish(&server_final).map_err(unsupported)
    }

    /// Without `ServerKey`, we cannot check the server's signature, and rely on its certificate.
    async fn scram_with_key(&mut self, key: ClientKey) -> Result<(), Failure> {
        let nonce = format!("{:016x}{:016x}", random()?, random()?);
        let server_first = self.begin_scram(ClientKey::first_message(&nonce).as_bytes()).await?;
        let proof = key.final_message(&nonce, &server_first);
        let proof = proof.ok_or(unsupported("the server sent an invalid SCRAM nonce"))?;
        self.finish_scram(proof.as_bytes()).await.map(drop)
    }

    async fn relay_scram(&mut self) -> Result<Transcript, Failure> {
        *self.secret = Secret::Relayed;
        // Channel binding is left out of the offer, because the client has no TLS connection to
        // the server.
        let mechanism = [SCRAM_SHA_256.as_bytes(), b"\0"].concat();
        self.tell_client(SCRAM, &[&mechanism[..], b"\0"].concat()).await?;
        let response = self.client_response().await?;
        let client_first = response.strip_prefix(&mechanism[..]).and_then(|rest| rest.get(4..));
        let client_first = client_first.ok_or(unsupported("the client does not support SCRAM"))?;
        let server_first = self.begin_scram(client_first).await?;
        self.tell_client(SCRAM_CONTINUE, &server_first).await?;
        let client_final = self.client_response().await?;
        let server_final = self.finish_scram(&client_final).await?;
        self.tell_client(SCRAM_FINAL, &server_final).await?;
        Ok(Transcript { client_first: client_first.to_vec(), server_first, client_final })
    }

    async fn begin_scram(&mut self, client_first: &[u8]) -> Result<Vec<u8>, Failure> {
        let length = u32::try_from(client_first.len()).unwrap_or_default().to_be_bytes();
        self.answer(&[SCRAM_SHA_256.as_bytes(), b"\0", &length, client_first]).await?;
        self.expect(SCRAM_CONTINUE).await
    }

    async fn finish_scram(&mut self, client_final: &[u8]) -> Result<Vec<u8>, Failure> {
        self.answer(&[client_final]).await?;
        self.expect(SCRAM_FINAL).await
    }

    async fn expect(&mut self, expected: u32) -> Result<Vec<u8>, Failure> {
        let (code, data) = self.next_request().await?;
        if code == expected { Ok(data) } else { Err(unsupported_method()) }
    }

    /// Returns the code and the data of the server's next authentication request.
    async fn next_request(&mut self) -> Result<(u32, Vec<u8>), Failure> {
        loop {
            let bytes = self.server.message().await?;
            match (Message(&bytes).kind(), Message(&bytes).body().split_first_chunk()) {
                (server::AUTHENTICATION, Some((code, data))) => {
                    return Ok((u32::from_be_bytes(*code), data.to_vec()));
                }
                (server::ERROR, _) => return Err(refusal(bytes, self.route)),
                (server::NOTICE, _) if self.notices.len() < KEPT_BYTES_MAX => {
                    self.notices.extend(bytes);
                }
                _ => return Err(unsupported_method()),
            }
        }
    }

    async fn answer(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        let mut answer = Vec::new();
        message::put(&mut answer, client::PASSWORD, parts);
        self.server.send(answer).await
    }

    async fn password(&mut self) -> Result<Vec<u8>, Failure> {
        match self.secret {
            Secret::Password(password) => return Ok(password.clone()),
            Secret::Key(_) | Secret::Relayed => return Err(no_password()),
            Secret::Requested => {}
            Secret::Unknown => {
                *self.secret = Secret::Requested;
                self.tell_client(CLEAR_TEXT, &[]).await?;
            }
        }
        let mut password = self.client_response().await?;
        password.truncate(password.iter().position(|byte| *byte == 0).unwrap_or(password.len()));
        *self.secret = Secret::Password(password.clone());
        Ok(password)
    }

    async fn tell_client(&mut self, code: u32, data: &[u8]) -> Result<(), Failure> {
        let client = self.client.as_mut().ok_or_else(no_password)?;
        let mut request = Vec::new();
        message::put(&mut request, server::AUTHENTICATION, &[&code.to_be_bytes(), data]);
        timeout(CLIENT_LIMIT, client.send(request))
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or_else(no_response)
    }

    async fn client_response(&mut self) -> Result<Vec<u8>, Failure> {
        let client = self.client.as_mut().ok_or_else(no_password)?;
        match timeout(CLIENT_LIMIT, client.message()).await {
            Ok(Ok(bytes)) if Message(&bytes).kind() == client::PASSWORD => {
                Ok(Message(&bytes).body().to_vec())
            }
            _ => Err(no_response()),
        }
    }
}

fn offers_scram(mechanisms: &[u8]) -> bool {
    mechanisms.split(|byte| *byte == 0).any(|it| it == SCRAM_SHA_256.as_bytes())
}

/// Builds a permanent authentication failure, which is not retried.
fn unsupported(why: impl ToString) -> Failure {
    Failure::Router(Problem::new("28000", why.to_string()))
}

fn unsupported_method() -> Failure {
    unsupported(
        "the server requested an authentication method that the router does not support, such as \
         Kerberos or OAuth; use a password or a certificate",
    )
}

fn no_password() -> Failure {
    let text = "the new primary requires a password, but the session logged in without one";
    Failure::Router(Problem::new("28P01", text))
}

fn no_response() -> Failure {
    Failure::Router(Problem::new("28P01", "the client did not supply a password"))
}
