//! A client that sends individual protocol messages, either to a server or to the router's session.

use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use harness::LIMIT;
use pg_replica_router::session::{ClientSession, Greeting, Need};

use super::generate::EMPTY_UNLOGGED;

/// A client's message.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Sent {
    Query(Vec<String>),
    Parse(&'static str, String),
    Describe(&'static str),
    /// The portal, the statement, and the number of parameters.
    Bind(&'static str, &'static str, u8),
    /// The portal, and a limit for its rows.
    Execute(&'static str, u8),
    Close(&'static str),
    /// A `FunctionCall` of `version()`.
    Call,
    Flush,
    Sync,
}

impl Sent {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        let (kind, body) = match self {
            Self::Query(statements) => (b'Q', format!("{}\0", statements.join(";"))),
            Self::Parse(name, text) => (b'P', format!("{name}\0{text}\0\0\0")),
            Self::Describe(name) => (b'D', format!("S{name}\0")),
            Self::Bind(portal, name, count) => {
                let values = "\0\0\0\u{1}1".repeat(usize::from(*count));
                (b'B', format!("{portal}\0{name}\0\0\0\0{}{values}\0\0", char::from(*count)))
            }
            Self::Execute(portal, rows) => (b'E', format!("{portal}\0\0\0\0{}", char::from(*rows))),
            Self::Close(name) => (b'C', format!("S{name}\0")),
            Self::Call => (b'F', "\0\0\0\x59\0\0\0\0\0\0".into()),
            Self::Flush => (b'H', String::new()),
            Self::Sync => (b'S', String::new()),
        };
        [&[kind][..], &packet(&body)].concat()
    }

    pub(super) fn ends_request(&self) -> bool {
        matches!(self, Self::Query(_) | Self::Call | Self::Sync)
    }
}

fn packet(body: &str) -> Vec<u8> {
    [&(4 + body.len() as u32).to_be_bytes(), body.as_bytes()].concat()
}

fn read_message(from: &mut impl Read) -> Option<Vec<u8>> {
    let mut message = vec![0; 5];
    from.read_exact(&mut message).ok()?;
    message.resize(1 + u32::from_be_bytes(*message.last_chunk()?) as usize, 0);
    from.read_exact(&mut message[5..]).ok().map(|()| message)
}

fn take_message(buffer: &mut Vec<u8>) -> Option<Vec<u8>> {
    read_message(&mut &buffer[..]).inspect(|message| drop(buffer.drain(..message.len())))
}

/// A reply as its type and its content, without what differs between two runs. An error of the
/// router has the type `!`. `None` for the messages that may come at any time.
fn describe(message: &[u8]) -> Option<String> {
    let (kind, mut body) = (char::from(message[0]), message[5..].to_vec());
    let text = String::from_utf8_lossy(&body).into_owned();
    match kind {
        // No generated statement causes a warning without a code of its own.
        'N' if text.contains("\0C01000") => {}
        'N' | 'S' => return None,
        'E' => {
            let code = text.split('\0').find_map(|field| field.strip_prefix('C'))?;
            let is_own = code == "40001" || text.contains("Mpg_replica router");
            return Some(format!("{} {code}", if is_own { '!' } else { 'E' }));
        }
        // Each column names the OID of its table.
        'T' => {
            let mut at = 2;
            while let Some(name) = body[at..].iter().position(|byte| *byte == 0) {
                body[at + name + 1..][..4].fill(0);
                at += name + 19;
            }
        }
        _ => body.truncate(1_000),
    }
    Some(format!("{kind} {}", body.escape_ascii()).replace("\\x00", ".").replace("xxxxxxxxxx", ""))
}

/// Whether it is the last reply to a message of the extended protocol that has succeeded.
pub(super) fn is_last(reply: &str) -> bool {
    reply.starts_with(['1', '2', '3', 'T', 'n', 'C', 's', 'I'])
}

pub(super) fn is_error(reply: &str) -> bool {
    reply.starts_with(['E', '!'])
}

pub(crate) trait Peer {
    fn send(&mut self, message: &[u8]);
    /// `None` once the connection has ended.
    fn receive(&mut self) -> Option<Vec<u8>>;

    /// Sends the messages, and waits for the replies after each `Flush` and at the end.
    fn ask(&mut self, request: &[Sent]) -> Vec<String> {
        let (mut replies, mut awaited) = (Vec::<String>::new(), 0);
        for message in request {
            self.send(&message.bytes());
            awaited += usize::from(*message != Sent::Flush);
            while if message.ends_request() {
                replies.last().is_none_or(|last| !last.starts_with('Z'))
            } else {
                *message == Sent::Flush
                    && !replies.iter().any(|it| is_error(it))
                    && replies.iter().filter(|it| is_last(it)).count() < awaited
            } {
                let Some(reply) = self.receive() else { return replies };
                replies.extend(describe(&reply));
            }
        }
        replies
    }
}

/// A connection to the server.
pub(crate) struct Direct(BufReader<TcpStream>);

impl Direct {
    /// Also returns what the server has said. With the key 0, the session is an ordinary one.
    pub(crate) fn log_in(address: SocketAddr, key: u64) -> (Self, Greeting) {
        let parameters = format!("user\0postgres\0pg_replica.router_key\0{key:x}\0");
        let (server, said) =
            Self::try_log_in(address, &parameters).unwrap_or_else(|it| panic!("{it}"));
        (server, Greeting::parse(key, &said))
    }

    /// `parameters` has null-terminated names and values.
    pub(crate) fn try_log_in(
        address: SocketAddr,
        parameters: &str,
    ) -> Result<(Self, Vec<u8>), String> {
        let stream = TcpStream::connect(address).map_err(|why| why.to_string())?;
        stream.set_nodelay(true).and(stream.set_read_timeout(Some(LIMIT))).expect("it is open");
        let (mut server, mut said) = (Self(BufReader::new(stream)), Vec::new());
        server.send(&packet(&format!("\0\x03\0\0{parameters}\0")));
        while !said.ends_with(b"Z\0\0\0\x05I") {
            said.extend(server.receive().ok_or_else(|| said.escape_ascii().to_string())?);
        }
        Ok((server, said))
    }

    /// Returns when the server has run all that it has received, and its process has ended.
    fn end(&mut self) {
        let _ = self.0.get_ref().shutdown(Shutdown::Write);
        while self.receive().is_some() {}
    }
}

impl Drop for Direct {
    fn drop(&mut self) {
        self.end();
    }
}

impl Peer for Direct {
    fn send(&mut self, message: &[u8]) {
        // The next read notices an error.
        let _ = self.0.get_mut().write_all(message);
    }

    fn receive(&mut self) -> Option<Vec<u8>> {
        read_message(&mut self.0)
    }
}

/// When a session loses its server, counted in messages of either side.
#[derive(Clone, Debug, Default)]
pub(super) struct Changes {
    pub(super) at: Vec<usize>,
    /// Whether the client then cancels its request.
    pub(super) cancels: bool,
}

/// A connection through the router's session.
pub(super) struct Routed {
    session: ClientSession,
    address: SocketAddr,
    server: Direct,
    input: Vec<u8>,
    changes: Changes,
    pub(super) messages: usize,
}

impl Routed {
    pub(super) fn log_in(address: SocketAddr, changes: Changes) -> Self {
        let (server, greeting) = Self::log_in_to_next_primary(address);
        let session = ClientSession::new(greeting);
        Self { session, address, server, input: Vec::new(), changes, messages: 0 }
    }

    /// A new process has what the next primary would have: the commits, and nothing of the session.
    fn log_in_to_next_primary(address: SocketAddr) -> (Direct, Greeting) {
        let key = uuid::Uuid::new_v4().as_u64_pair().0;
        let (server, mut greeting) = Direct::log_in(address, key);
        greeting.state.start.as_mut().expect("the extension is loaded").id = key;
        (server, greeting)
    }

    fn count_message(&mut self) {
        self.messages += 1;
        if self.changes.at.contains(&self.messages) {
            self.server.end();
            let empty = Sent::Query(vec![EMPTY_UNLOGGED.into()]);
            let replies = Direct::log_in(self.address, 0).0.ask(&[empty]);
            assert!(!replies.iter().any(|it| is_error(it)), "{replies:?}");
            self.session.lose_server();
            if self.changes.cancels {
                self.session.cancel();
            }
        }
    }

    pub(super) fn has_server(&self) -> bool {
        self.session.is_up()
    }
}

impl Peer for Routed {
    fn send(&mut self, message: &[u8]) {
        self.input.extend(message);
    }

    fn receive(&mut self) -> Option<Vec<u8>> {
        loop {
            if let Some(reply) = take_message(&mut self.session.to_client) {
                return Some(reply);
            }
            self.session.read_client(&mut self.input);
            match self.session.need() {
                Need::End => return take_message(&mut self.session.to_client),
                Need::Nothing => return None,
                Need::Server => {
                    let greeting;
                    (self.server, greeting) = Self::log_in_to_next_primary(self.address);
                    self.session.move_to(greeting);
                }
                Need::Relay => match take_message(&mut self.session.to_server) {
                    Some(message) => self.server.send(&message),
                    None => self.session.read_server(&mut self.server.receive()?),
                },
            }
            self.count_message();
        }
    }
}
