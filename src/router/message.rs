//! The subset of PostgreSQL's wire protocol (version 3.0) that the router needs to understand.
//!
//! A message consists of a type byte, a four-byte length and a body. The length includes its own
//! four bytes, but not the type byte.

/// Maximum size of a buffered message or request. Anything larger is streamed through, and
/// therefore cannot be resent after a failover.
pub(crate) const KEPT_BYTES_MAX: usize = 1 << 20;
/// One type byte plus a four-byte length.
pub(crate) const HEADER_BYTES: usize = 5;
/// The maximum startup packet size. It is slightly below PostgreSQL's limit, to leave room for the
/// parameter that the router adds.
pub(crate) const OPENING_BYTES_MAX: usize = 10_000 - 64;

pub(crate) const VERSION: u32 = 3 << 16;
pub(crate) const CANCEL_REQUEST: u32 = 80_877_102;
pub(crate) const TLS_REQUEST: u32 = 80_877_103;
const KERBEROS_REQUEST: u32 = 80_877_104;

/// Frontend message types.
pub(crate) mod client {
    pub(crate) const BIND: u8 = b'B';
    pub(crate) const CLOSE: u8 = b'C';
    pub(crate) const COPY_DATA: u8 = b'd';
    pub(crate) const COPY_DONE: u8 = b'c';
    pub(crate) const COPY_FAIL: u8 = b'f';
    pub(crate) const DESCRIBE: u8 = b'D';
    pub(crate) const EXECUTE: u8 = b'E';
    pub(crate) const FLUSH: u8 = b'H';
    pub(crate) const FUNCTION_CALL: u8 = b'F';
    pub(crate) const PARSE: u8 = b'P';
    pub(crate) const PASSWORD: u8 = b'p';
    pub(crate) const QUERY: u8 = b'Q';
    pub(crate) const SYNC: u8 = b'S';
    pub(crate) const TERMINATE: u8 = b'X';
}

/// Backend message types.
pub(crate) mod server {
    pub(crate) const AUTHENTICATION: u8 = b'R';
    pub(crate) const BACKEND_KEY: u8 = b'K';
    pub(crate) const BIND_COMPLETE: u8 = b'2';
    pub(crate) const CLOSE_COMPLETE: u8 = b'3';
    pub(crate) const COMMAND_COMPLETE: u8 = b'C';
    pub(crate) const COPY_BOTH: u8 = b'W';
    pub(crate) const COPY_DATA: u8 = b'd';
    pub(crate) const COPY_DONE: u8 = b'c';
    pub(crate) const COPY_IN: u8 = b'G';
    pub(crate) const COPY_OUT: u8 = b'H';
    pub(crate) const EMPTY_QUERY: u8 = b'I';
    pub(crate) const ERROR: u8 = b'E';
    pub(crate) const NEGOTIATE_VERSION: u8 = b'v';
    pub(crate) const NO_DATA: u8 = b'n';
    pub(crate) const NOTICE: u8 = b'N';
    pub(crate) const NOTIFICATION: u8 = b'A';
    pub(crate) const PARAMETER: u8 = b'S';
    pub(crate) const PARAMETER_DESCRIPTION: u8 = b't';
    pub(crate) const PARSE_COMPLETE: u8 = b'1';
    pub(crate) const PORTAL_SUSPENDED: u8 = b's';
    pub(crate) const READY: u8 = b'Z';
    pub(crate) const ROW_DESCRIPTION: u8 = b'T';
}

/// A complete message, with its header.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a>(pub(crate) &'a [u8]);

/// The result of parsing the start of an input buffer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Next<'a> {
    Whole(Message<'a>),
    /// The type and size of a message that is too large to buffer.
    Large(u8, usize),
    Incomplete,
    /// The length field is out of range.
    Invalid,
}

pub(crate) fn next(input: &[u8]) -> Next<'_> {
    let Some((&kind, length)) = input.split_first() else { return Next::Incomplete };
    let Some(length) = length.first_chunk() else { return Next::Incomplete };
    let Ok(length @ 4..) = usize::try_from(i32::from_be_bytes(*length)) else {
        return Next::Invalid;
    };
    match input.get(..=length) {
        _ if length >= KEPT_BYTES_MAX => Next::Large(kind, length + 1),
        Some(whole) => Next::Whole(Message(whole)),
        None => Next::Incomplete,
    }
}

/// Iterates over the complete messages at the start of `input`.
pub fn messages(mut input: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let Next::Whole(message) = next(input) else { return None };
        input = &input[message.0.len()..];
        Some(message)
    })
}

impl<'a> Message<'a> {
    /// Returns the message type byte, such as `b'Q'` for a simple query.
    #[must_use]
    pub fn kind(self) -> u8 {
        self.0[0]
    }

    pub(crate) fn body(self) -> &'a [u8] {
        &self.0[HEADER_BYTES..]
    }

    /// Returns the null-terminated string at `index` in the body, or an empty slice if there is
    /// none.
    #[must_use]
    pub fn text(self, index: usize) -> &'a [u8] {
        self.body().split(|byte| *byte == 0).nth(index).unwrap_or_default()
    }

    /// The SQLSTATE of an error or a notice.
    #[must_use]
    pub fn code(self) -> &'a [u8] {
        self.field(b'C')
    }

    /// Whether this message is an error that terminates the session.
    pub(crate) fn is_fatal(self) -> bool {
        self.kind() == server::ERROR && matches!(self.field(b'V'), b"FATAL" | b"PANIC")
    }

    pub(crate) fn field(self, name: u8) -> &'a [u8] {
        let mut fields = self.body().split(|byte| *byte == 0);
        fields.find_map(|field| field.strip_prefix(&[name])).unwrap_or_default()
    }
}

/// Appends a message whose body is the concatenation of `parts`.
pub fn put(output: &mut Vec<u8>, kind: u8, parts: &[&[u8]]) {
    output.push(kind);
    put_packet(output, parts);
}

/// Like [`put`], but omits the type byte, as the startup packet format requires.
pub(crate) fn put_packet(output: &mut Vec<u8>, parts: &[&[u8]]) {
    let length = 4 + parts.iter().map(|part| part.len()).sum::<usize>();
    output.extend(u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    for part in parts {
        output.extend_from_slice(part);
    }
}

/// An error raised by the router itself, rather than relayed from a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The five-character SQLSTATE, which clients use to decide whether a retry is safe.
    pub code: &'static str,
    /// The error message shown to the client.
    pub text: String,
}

impl Problem {
    pub(crate) fn new(code: &'static str, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }

    /// Appends this error as an `ErrorResponse`. `severity` is `FATAL` if the session is being
    /// closed, and `ERROR` otherwise.
    pub(crate) fn put(&self, output: &mut Vec<u8>, severity: &str) {
        let code = self.code;
        let text = self.text.replace('\0', "");
        let body = format!("S{severity}\0V{severity}\0C{code}\0Mpg_replica router: {text}\0\0");
        put(output, server::ERROR, &[body.as_bytes()]);
    }
}

/// The first packet of a connection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Opening {
    /// An `SSLRequest`. The client sends another opening packet once it has our response.
    Tls,
    /// A `GSSENCRequest`, which is also followed by another opening packet.
    Kerberos,
    /// A `CancelRequest`, carrying the target session's cancel key.
    Cancel([u8; 8]),
    Startup(Startup),
}

/// A parsed `StartupMessage`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Startup {
    pub(crate) user: Vec<u8>,
    /// The parameters to forward to the server, as null-terminated names and values.
    pub(crate) parameters: Vec<u8>,
    /// The `NegotiateProtocolVersion` response to send. It is empty unless the client requested
    /// protocol options or a version above 3.0.
    pub(crate) negotiation: Vec<u8>,
}

impl Opening {
    /// Parses a packet whose length prefix has already been removed.
    pub(crate) fn parse(packet: &[u8]) -> Result<Self, Problem> {
        let invalid = || Problem::new("08P01", "invalid startup packet");
        let (code, body) = packet.split_first_chunk().ok_or_else(invalid)?;
        match u32::from_be_bytes(*code) {
            TLS_REQUEST => Ok(Self::Tls),
            KERBEROS_REQUEST => Ok(Self::Kerberos),
            CANCEL_REQUEST => body.try_into().map(Self::Cancel).map_err(|_| invalid()),
            version if version >> 16 == 3 => {
                Startup::parse(version, body).map(Self::Startup).ok_or_else(invalid)
            }
            _ => Err(Problem::new("0A000", "only version 3 of PostgreSQL's protocol is supported")),
        }
    }
}

impl Startup {
    fn parse(version: u32, body: &[u8]) -> Option<Self> {
        let texts: Vec<&[u8]> = body.strip_suffix(b"\0\0")?.split(|byte| *byte == 0).collect();
        let mut startup = Self::default();
        let mut unknown = Vec::new();
        let mut count = 0_u32;
        for pair in texts.chunks(2) {
            let &[name @ [_, ..], value] = pair else { return None };
            if name == b"user" {
                startup.user = value.to_vec();
            }
            if name.starts_with(b"_pq_.") {
                unknown.extend([name, b"\0"].concat());
                count += 1;
            } else {
                startup.parameters.extend([name, b"\0", value, b"\0"].concat());
            }
        }
        if version > VERSION || count > 0 {
            let parts: [&[u8]; 3] = [&VERSION.to_be_bytes(), &count.to_be_bytes(), &unknown];
            put(&mut startup.negotiation, server::NEGOTIATE_VERSION, &parts);
        }
        Some(startup)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_version_and_its_options_are_declined() {
        let packet = b"\0\x03\0\x02user\0anna\0_pq_.new\0on\0options\0\0\0";
        let Ok(Opening::Startup(startup)) = Opening::parse(packet) else { panic!() };
        assert_eq!(startup.user, b"anna");
        assert_eq!(startup.parameters, b"user\0anna\0options\0\0");
        assert_eq!(startup.negotiation, b"v\0\0\0\x15\0\x03\0\0\0\0\0\x01_pq_.new\0");
    }

    #[test]
    fn a_damaged_opening_gets_an_error() {
        let damaged: [&[u8]; 4] =
            [b"\0\x03", b"\0\x03\0\0user\0\0", b"\0\x03\0\0\0x\0\0", b"\x04\xd2\x16\x2e123"];
        for packet in damaged {
            assert_eq!(Opening::parse(packet).unwrap_err().code, "08P01", "{packet:?}");
        }
        assert_eq!(Opening::parse(b"GET / HTTP").unwrap_err().code, "0A000");
    }
}
