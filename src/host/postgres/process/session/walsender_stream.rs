//! Connections that the server treats as walsenders.
//!
//! Clients can use up all ordinary connection slots (`max_connections`), but not the walsender
//! slots (`max_wal_senders`). A connection gets a walsender slot if its startup message includes
//! the `replication` parameter. `tokio-postgres` cannot send that parameter, so this stream wrapper
//! inserts it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

/// The kind of replication connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Replication {
    /// Connects to a database, and can also run ordinary SQL.
    Database,
    /// Does not connect to a database, and accepts only replication commands.
    Physical,
}

impl Replication {
    /// The parameter as encoded in the startup message.
    fn parameter(self) -> &'static [u8] {
        match self {
            Self::Database => b"replication\0database\0",
            Self::Physical => b"replication\0true\0",
        }
    }
}

/// Wraps a connection on which the startup message has not yet been sent.
pub(super) struct WalsenderStream<S> {
    inner: S,
    startup: StartupMessage,
}

enum StartupMessage {
    /// The next bytes to write are the startup message.
    Expected(Replication),
    /// The modified message, and the number of bytes written so far.
    Sending(Vec<u8>, usize),
    Sent,
}

impl<S> WalsenderStream<S> {
    fn new(inner: S, replication: Replication) -> Self {
        Self { inner, startup: StartupMessage::Expected(replication) }
    }
}

impl<S: AsyncWrite + Unpin> WalsenderStream<S> {
    fn send_startup(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let StartupMessage::Sending(message, sent) = &mut self.startup {
            let rest = message.get(*sent..).unwrap_or_default();
            let written = ready!(Pin::new(&mut self.inner).poll_write(context, rest))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            *sent += written;
            if *sent == message.len() {
                self.startup = StartupMessage::Sent;
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Appends the parameter to a startup message, which consists of a length, the protocol version,
/// the parameters and a terminating zero byte.
fn with_parameter(message: &[u8], parameter: &[u8]) -> io::Result<Vec<u8>> {
    let length = u32::try_from(message.len() + parameter.len()).map_err(io::Error::other)?;
    let Some((0, rest)) = message.get(4..).and_then(<[u8]>::split_last) else {
        return Err(io::Error::other("the startup message is incomplete"));
    };
    Ok([&length.to_be_bytes(), rest, parameter, &[0]].concat())
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WalsenderStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let StartupMessage::Expected(replication) = self.startup {
            self.startup =
                StartupMessage::Sending(with_parameter(bytes, replication.parameter())?, 0);
            return Poll::Ready(Ok(bytes.len()));
        }
        ready!(self.send_startup(context))?;
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.send_startup(context))?;
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WalsenderStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, into)
    }
}

impl<S: TlsStream + Unpin> TlsStream for WalsenderStream<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.inner.channel_binding()
    }
}

/// Places a [`WalsenderStream`] on top of TLS, so that the startup message is modified before it is
/// encrypted.
pub(super) struct WalsenderTls<T>(pub(super) T, pub(super) Replication);

impl<S, T: TlsConnect<S>> TlsConnect<S> for WalsenderTls<T>
where
    T::Future: Send + 'static,
{
    type Stream = WalsenderStream<T::Stream>;
    type Error = T::Error;
    type Future = BoxFuture<'static, Result<Self::Stream, T::Error>>;

    fn connect(self, stream: S) -> Self::Future {
        let connecting = self.0.connect(stream);
        let replication = self.1;
        Box::pin(async move { Ok(WalsenderStream::new(connecting.await?, replication)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_startup_message_gets_one_more_parameter() {
        let message = b"\x00\x00\x00\x13\x00\x03\x00\x00user\0anna\0\0";
        let expected = b"\x00\x00\x00\x28\x00\x03\x00\x00user\0anna\0replication\0database\0\0";
        let parameter = Replication::Database.parameter();
        assert_eq!(with_parameter(message, parameter).unwrap(), expected);
        assert_eq!(expected.len(), 0x28);
        assert!(with_parameter(b"\x00\x00", parameter).is_err());
    }
}
