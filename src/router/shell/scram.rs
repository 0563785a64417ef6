//! The parts of SCRAM-SHA-256 (RFC 5802) that let the router log in without a password.
//!
//! A client's proof is its `ClientKey`, masked with a signature of the exchange. That signature is
//! computed from the role's `StoredKey`, which the server reports after a successful login
//! (`extension/stored_key.c`). The router then removes the mask, and keeps the `ClientKey`.

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use ring::{digest, hmac};

/// The header of a client that does not support channel binding, and its Base64 encoding.
const HEADER: &str = "n,,";
const ENCODED_HEADER: &str = "biws";

type Key = [u8; 32];

/// Allows logging in as a role until its password changes. This type deliberately does not
/// implement `Debug`.
#[derive(Clone, Copy)]
pub(super) struct ClientKey(Key);

/// The messages of an exchange, up to the client's proof.
pub(super) struct Transcript {
    pub(super) client_first: Vec<u8>,
    pub(super) server_first: Vec<u8>,
    pub(super) client_final: Vec<u8>,
}

impl Transcript {
    /// Returns `None` unless the proof was made with the key that `stored_key` is the hash of.
    pub(super) fn client_key(&self, stored_key: &[u8]) -> Option<ClientKey> {
        let stored_key = BASE64.decode(stored_key).ok()?;
        let without_header = self.client_first.splitn(3, |byte| *byte == b',').nth(2)?;
        let (without_proof, proof) = str::from_utf8(&self.client_final).ok()?.rsplit_once(",p=")?;
        let proof = BASE64.decode(proof).ok()?.try_into().ok()?;
        let signed = [without_header, &self.server_first, without_proof.as_bytes()];
        let key = ClientKey(mask(proof, &stored_key, signed));
        (key.stored_key().as_ref() == stored_key).then_some(key)
    }
}

impl ClientKey {
    pub(super) fn first_message(nonce: &str) -> String {
        format!("{HEADER}n=,r={nonce}")
    }

    /// Returns `None` if the server's message does not extend our nonce.
    pub(super) fn final_message(self, nonce: &str, server_first: &[u8]) -> Option<String> {
        let full_nonce = str::from_utf8(server_first).ok()?.split(',').next()?;
        full_nonce.strip_prefix("r=")?.strip_prefix(nonce)?;
        let first = Self::first_message(nonce);
        let without_proof = format!("c={ENCODED_HEADER},{full_nonce}");
        let signed = [&first.as_bytes()[HEADER.len()..], server_first, without_proof.as_bytes()];
        let proof = mask(self.0, self.stored_key().as_ref(), signed);
        Some(format!("{without_proof},p={}", BASE64.encode(proof)))
    }

    fn stored_key(self) -> digest::Digest {
        digest::digest(&digest::SHA256, &self.0)
    }
}

/// Turns a `ClientKey` into a proof, and a proof back into the `ClientKey`.
fn mask(value: Key, stored_key: &[u8], messages: [&[u8]; 3]) -> Key {
    let key = hmac::Key::new(hmac::HMAC_SHA256, stored_key);
    let signature = hmac::sign(&key, &messages.join(&b','));
    std::array::from_fn(|index| value[index] ^ signature.as_ref()[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example in RFC 7677, and the `StoredKey` of its password.
    const NONCE: &str = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const STORED_KEY: &[u8] = b"WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=";

    fn example() -> Transcript {
        let proof = "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
        Transcript {
            client_first: "n,,n=user,r=rOprNGfwEbeRWgbNEkqO".into(),
            server_first: format!("r={NONCE},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096").into(),
            client_final: format!("c=biws,r={NONCE},p={proof}").into(),
        }
    }

    #[test]
    fn a_recovered_key_makes_valid_proofs() {
        let key = example().client_key(STORED_KEY).unwrap();
        let server_first = b"r=oursTheirs,s=c2FsdA==,i=4096";
        let next = Transcript {
            client_first: ClientKey::first_message("ours").into(),
            server_first: server_first.into(),
            client_final: key.final_message("ours", server_first).unwrap().into(),
        };
        assert!(next.client_key(STORED_KEY).is_some());
        assert!(key.final_message("other", server_first).is_none());
    }

    #[test]
    fn another_password_or_a_damaged_exchange_yields_no_key() {
        assert!(example().client_key(BASE64.encode([0; 32]).as_bytes()).is_none());
        for client_final in ["", ",p=", "c=biws,p=AAAA", "c=biws,p=\u{e9}"] {
            let damaged = Transcript { client_final: client_final.into(), ..example() };
            assert!(damaged.client_key(STORED_KEY).is_none());
        }
    }
}
