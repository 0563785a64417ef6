//! Message framing: a four-byte big-endian length, followed by that many bytes of JSON.

use std::io;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_rustls::TlsStream;
use tokio_util::codec::{Framed, LengthDelimitedCodec};

/// Maximum message size. In practice, the largest messages carry the control state and are far
/// below this limit.
pub(super) const FRAME_MAX: usize = 8 << 20;
/// Maximum message size for a sender that is not known to be a member.
pub(super) const UNTRUSTED_FRAME_MAX: usize = 16 << 10;

/// A connection between two members, as a stream of messages.
pub(super) type FramedTls<Stream> = Framed<TlsStream<Stream>, LengthDelimitedCodec>;

/// Splits the byte stream into messages.
pub(super) fn frames() -> LengthDelimitedCodec {
    let mut builder = LengthDelimitedCodec::builder();
    builder.length_field_type::<u32>().max_frame_length(FRAME_MAX).new_codec()
}

pub(super) fn encode<T: Serialize>(message: &T) -> io::Result<Bytes> {
    let body = serde_json::to_vec(message).map_err(io::Error::other)?;
    if body.len() > FRAME_MAX {
        return Err(io::Error::other(format!(
            "message size of {} bytes exceeds the limit of {FRAME_MAX} bytes",
            body.len()
        )));
    }
    Ok(body.into())
}

pub(super) fn decode<T: DeserializeOwned>(frame: &[u8]) -> io::Result<T> {
    serde_json::from_slice(frame).map_err(|error| {
        io::Error::new(io::ErrorKind::InvalidData, format!("could not decode a message: {error}"))
    })
}

/// Decodes all the messages in a byte stream. This is an entry point for `tests/fuzz`.
#[cfg(fuzzing)]
pub fn messages_in<T: DeserializeOwned>(bytes: &[u8]) -> impl Iterator<Item = T> {
    use tokio_util::codec::Decoder;
    let mut frames = frames();
    let mut buffer = bytes::BytesMut::from(bytes);
    std::iter::from_fn(move || frames.decode(&mut buffer).ok()?).filter_map(|frame| {
        drop((decode::<super::Handshake>(&frame), decode::<super::HandshakeReply>(&frame)));
        Some(decode::<super::Envelope<T>>(&frame).ok()?.body)
    })
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use tokio_util::codec::{Decoder, Encoder};

    use crate::runtime::wire::Request;

    use super::*;

    #[test]
    fn messages_are_read_back_even_if_they_arrive_byte_by_byte() {
        let mut wire = BytesMut::new();
        for message in ["first", "", "third"] {
            frames().encode(encode(&message).unwrap(), &mut wire).unwrap();
        }
        let mut decoder = frames();
        let mut buffer = BytesMut::new();
        let mut seen = Vec::new();
        for byte in wire {
            buffer.extend_from_slice(&[byte]);
            while let Some(frame) = decoder.decode(&mut buffer).unwrap() {
                seen.push(decode::<String>(&frame).unwrap());
            }
        }
        assert_eq!(seen, ["first", "", "third"]);
    }

    #[test]
    fn a_length_of_four_gigabytes_is_refused_before_memory_is_allocated() {
        let mut buffer = BytesMut::from(&[0xff, 0xff, 0xff, 0xff, b'{'][..]);
        let refused = frames().decode(&mut buffer).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::InvalidData);
        assert!(buffer.capacity() < FRAME_MAX);
    }

    /// Random input must produce a message or an error, never a panic.
    #[test]
    fn random_bytes_cause_no_panic() {
        use rand::{RngCore, SeedableRng};
        let mut draw = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        for _ in 0..20_000 {
            let length = (draw.next_u32() % 64) as usize;
            let mut bytes = vec![0; length];
            draw.fill_bytes(&mut bytes);
            if draw.next_u32().is_multiple_of(2) && length >= 4 {
                // Use a valid length, so that the body decoder is exercised too.
                bytes[..4].copy_from_slice(&(length as u32 - 4).to_be_bytes());
            }
            let mut buffer = BytesMut::from(&bytes[..]);
            if let Ok(Some(frame)) = frames().decode(&mut buffer) {
                let _ = decode::<super::super::HandshakeReply>(&frame);
                let _ = decode::<super::super::Envelope<Request>>(&frame);
            }
        }
    }
}
