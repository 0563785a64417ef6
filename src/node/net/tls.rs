//! Loads and verifies TLS certificates.
//!
//! A certificate authenticates a name, such as `n2.main.pg-replica`, but grants no access on its
//! own. This matters because the CA may be shared across an entire company. The control state
//! determines what each name is allowed to do.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use parking_lot::Mutex;
use pg_replica_protocol::certificate_names::{is_server_name, member_name, wildcard_name};
use pg_replica_protocol::ids::{self, NodeId};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ClientCertVerifierBuilder, WebPkiClientVerifier};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use webpki::{EndEntityCert, KeyUsage};

/// A leaf certificate followed by any intermediate CA certificates.
pub(crate) type Chain = Vec<CertificateDer<'static>>;

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read or has the wrong content.
    #[error("{file}: {why}")]
    File {
        /// The name of the offending file.
        file: String,
        /// A description of what is wrong with the file.
        why: String,
    },
    /// Each file is valid, but they do not belong together.
    #[error("the certificate, its key and the CA certificate do not match: {0}")]
    Mismatch(String),
}

/// Certificates or a key in PEM format.
#[derive(Clone, PartialEq, Eq)]
pub struct Pem {
    /// The source of the data, used in error messages.
    pub file: String,
    /// The PEM-encoded contents.
    pub text: Vec<u8>,
}

impl Pem {
    /// Reads a file without parsing its contents.
    pub fn read(path: &Path) -> Result<Self, TlsError> {
        let pem = Self { file: path.display().to_string(), text: Vec::new() };
        match fs::read(path) {
            Ok(text) => Ok(Self { text, ..pem }),
            Err(error) => Err(pem.error(format!("could not be read: {error}"))),
        }
    }

    /// Parses the certificates, and fails if there are none.
    pub(crate) fn certificates(&self) -> Result<Chain, TlsError> {
        let read: Result<Chain, _> = CertificateDer::pem_slice_iter(&self.text).collect();
        let read = read.map_err(|error| self.error(format!("is not a PEM file: {error}")))?;
        if read.is_empty() { Err(self.error("contains no certificate".into())) } else { Ok(read) }
    }

    /// Returns each CA's public key, one per line. Keys identify a CA more reliably than
    /// certificates do, because a CA derived from a shared secret is re-signed at every startup.
    #[must_use]
    pub fn keys_of_authorities(&self) -> String {
        let line = |certificate: &CertificateDer<'_>| {
            let anchor = webpki::anchor_from_trusted_cert(certificate).ok()?;
            Some(format!("{:?}\n", &*anchor.subject_public_key_info))
        };
        self.certificates().unwrap_or_default().iter().filter_map(line).collect()
    }

    fn root_store(&self) -> Result<RootCertStore, TlsError> {
        let mut store = RootCertStore::empty();
        for root in self.certificates()? {
            store.add(root).map_err(|error| self.error(error.to_string()))?;
        }
        Ok(store)
    }

    fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        let key = PrivateKeyDer::from_pem_slice(&self.text);
        key.map_err(|error| self.error(format!("contains no private key: {error}")))
    }

    fn error(&self, why: String) -> TlsError {
        TlsError::File { file: self.file.clone(), why }
    }
}

/// A loaded certificate and key, together with the trusted CAs. All clones see the effect of
/// [`Certificates::replace`].
#[derive(Clone)]
pub struct Certificates(Arc<Mutex<Arc<Loaded>>>);

/// An immutable snapshot of [`Certificates`].
pub(crate) struct Loaded {
    /// The CAs, the certificate, and its key.
    pem: [Pem; 3],
    roots: Chain,
    chain: Chain,
    members_only: TlsAcceptor,
    pub(crate) any_client: TlsAcceptor,
    connector: TlsConnector,
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Certificates({})", self.now().pem[1].file)
    }
}

impl Certificates {
    /// Reads the certificates and the key from PEM files.
    pub fn read(authority: &Path, certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        Self::new([Pem::read(authority)?, Pem::read(certificate)?, Pem::read(key)?])
    }

    /// Parses the CA certificates, the certificate and its key, given in that order.
    pub fn new(pem: [Pem; 3]) -> Result<Self, TlsError> {
        let chain = pem[1].certificates()?;
        let key = pem[2].key()?;
        let roots = pem[0].certificates()?;
        let provider = provider();
        let store = Arc::new(pem[0].root_store()?);
        let asking =
            || WebPkiClientVerifier::builder_with_provider(store.clone(), provider.clone());
        let listening = |verifier: ClientCertVerifierBuilder| {
            let server = ServerConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions()
                .map_err(mismatch)?
                .with_client_cert_verifier(verifier.build().map_err(mismatch)?)
                .with_single_cert(chain.clone(), key.clone_key())
                .map_err(mismatch)?;
            Ok(TlsAcceptor::from(Arc::new(server)))
        };
        let members_only = listening(asking())?;
        let any_client = listening(asking().allow_unauthenticated())?;
        let client = client_config(&pem[0], Some((&pem[1], &pem[2])))?;
        let connector = TlsConnector::from(Arc::new(client));
        let loaded = Loaded { pem, roots, chain, members_only, any_client, connector };
        Ok(Self(Arc::new(Mutex::new(Arc::new(loaded)))))
    }

    /// Replaces the contents with those of `new`, and returns whether anything changed.
    pub fn replace(&self, new: &Self) -> bool {
        let new = new.now();
        let mut present = self.0.lock();
        let differs = new.pem != present.pem;
        if differs {
            *present = new;
        }
        differs
    }

    /// The CAs, the certificate, and its key.
    #[must_use]
    pub fn pem(&self) -> [Pem; 3] {
        self.now().pem.clone()
    }

    /// Performs the checks that clients will make. The certificate must be signed by a trusted CA,
    /// be currently valid, and contain either this member's name or the cluster's wildcard name.
    pub fn check_as_server(&self, node: NodeId, cluster: &str) -> Result<(), TlsError> {
        self.check_names(&[member_name(node, cluster), wildcard_name(cluster)])
    }

    fn check_names(&self, accepted: &[String]) -> Result<(), TlsError> {
        let loaded = self.now();
        loaded.check(KeyUsage::server_auth())?;
        if names_in(&loaded.chain).iter().any(|name| accepted.contains(name)) {
            return Ok(());
        }
        let names = accepted.join(" or ");
        Err(loaded.pem[1].error(format!("is not the certificate of this member ({names})")))
    }

    /// Like [`Self::check_as_server`], but rejects wildcards, and also checks that other members
    /// will accept this certificate for client authentication.
    pub fn check_as_member(&self, node: NodeId, cluster: &str) -> Result<(), TlsError> {
        self.check_names(&[member_name(node, cluster)])?;
        let loaded = self.now();
        let name = member_name(node, cluster);
        loaded.check(KeyUsage::client_auth())?;
        let parsed = EndEntityCert::try_from(&loaded.chain[0]).map_err(mismatch)?;
        // Match the DER encoding of the common name: its OID, a string tag, a length and the text.
        let is_own = |part: &[u8]| match part {
            [0x55, 4, 3, _, length, text @ ..] => {
                usize::from(*length) == name.len() && text == name.as_bytes()
            }
            _ => false,
        };
        if parsed.subject().windows(5 + name.len()).any(is_own) {
            return Ok(());
        }
        Err(loaded.pem[1].error(format!("needs the common name {name}, which PostgreSQL checks")))
    }

    /// Returns the expiry time of the certificate or its issuing CA, whichever is earlier.
    #[must_use]
    pub fn expiry(&self) -> Option<ids::UnixTime> {
        let Loaded { chain, roots, .. } = &*self.now();
        let has_signed = |root: &&CertificateDer<'static>| {
            verify_chain(chain, std::slice::from_ref(root), KeyUsage::server_auth()).is_ok()
        };
        let of_authority = roots.iter().filter(has_signed).filter_map(expiry_of).max();
        chain.iter().filter_map(expiry_of).chain(of_authority).min()
    }

    pub(crate) fn now(&self) -> Arc<Loaded> {
        self.0.lock().clone()
    }
}

impl Loaded {
    /// Performs the server side of the TLS handshake, and returns the client's verified certificate
    /// chain.
    pub(super) async fn accept<S>(&self, stream: S) -> io::Result<(TlsStream<S>, Chain)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = self.members_only.accept(stream).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        Ok((TlsStream::Server(stream), chain))
    }

    /// Performs the client's side of the TLS handshake. The server's certificate must identify it
    /// as member `node` in `cluster`.
    pub(super) async fn connect<S>(
        &self,
        stream: S,
        node: NodeId,
        cluster: &str,
    ) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(member_name(node, cluster)).map_err(io::Error::other)?;
        self.connector.connect(name, stream).await.map(TlsStream::Client)
    }

    /// Whether a client presenting this certificate would be accepted now.
    pub(super) fn trusts(&self, chain: &Chain) -> bool {
        verify_chain(chain, &self.roots, KeyUsage::client_auth()).is_ok()
    }

    fn check(&self, usage: KeyUsage) -> Result<(), TlsError> {
        let [authority, certificate, _] = &self.pem;
        verify_chain(&self.chain, &self.roots, usage).map_err(|error| {
            let authority = &authority.file;
            certificate.error(format!(
                "could not be verified against the CA certificate {authority}: {error}"
            ))
        })
    }
}

/// A TLS client that checks the server's name. `own` is the client's certificate and key.
pub fn client_config(authority: &Pem, own: Option<(&Pem, &Pem)>) -> Result<ClientConfig, TlsError> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(mismatch)?
        .with_root_certificates(authority.root_store()?);
    let Some((certificate, key)) = own else { return Ok(config.with_no_client_auth()) };
    config.with_client_auth_cert(certificate.certificates()?, key.key()?).map_err(mismatch)
}

/// Configures a TLS client to accept any member's certificate. Use this if you do not know which
/// member you are connecting to. `own` is the client's certificate and key.
pub fn client_config_for_any_member(
    authority: &Pem,
    own: Option<(&Pem, &Pem)>,
) -> Result<ClientConfig, TlsError> {
    let verifier = AnyMemberVerifier { roots: authority.certificates()?, provider: provider() };
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(mismatch)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let Some((certificate, key)) = own else { return Ok(config.with_no_client_auth()) };
    config.with_client_auth_cert(certificate.certificates()?, key.key()?).map_err(mismatch)
}

/// Accepts any server certificate that is signed by a trusted CA and contains a member name or the
/// members' wildcard name.
#[derive(Debug)]
struct AnyMemberVerifier {
    roots: Chain,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for AnyMemberVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let chain: Vec<_> = [leaf].into_iter().chain(intermediates).cloned().collect();
        let why = match verify_chain(&chain, &self.roots, KeyUsage::server_auth()) {
            Err(error) => format!("not signed by the cluster's CA: {error}"),
            Ok(()) if names_in(&chain).iter().any(|name| is_server_name(name)) => {
                return Ok(ServerCertVerified::assertion());
            }
            Ok(()) => "the server did not present a member certificate".into(),
        };
        Err(rustls::Error::General(why))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, leaf, signature, known)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, leaf, signature, known)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The DNS names in a certificate.
pub(crate) fn names_in(chain: &[CertificateDer<'_>]) -> Vec<String> {
    let parsed = chain.first().and_then(|leaf| EndEntityCert::try_from(leaf).ok());
    parsed.iter().flat_map(|it| it.valid_dns_names()).map(str::to_ascii_lowercase).collect()
}

/// Verifies that the certificate chains to one of `roots`, is currently valid, and permits `usage`.
pub(crate) fn verify_chain(
    chain: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    usage: KeyUsage,
) -> Result<(), webpki::Error> {
    verify_at(chain, roots, usage, UnixTime::now())
}

fn verify_at(
    chain: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    usage: KeyUsage,
    time: UnixTime,
) -> Result<(), webpki::Error> {
    let (leaf, intermediates) = chain.split_first().ok_or(webpki::Error::BadDer)?;
    let anchors: Result<Vec<_>, _> = roots.iter().map(webpki::anchor_from_trusted_cert).collect();
    let leaf = EndEntityCert::try_from(leaf)?;
    let algorithms = webpki::ALL_VERIFICATION_ALGS;
    leaf.verify_for_usage(algorithms, &anchors?, intermediates, time, usage, None, None).map(drop)
}

/// Returns a certificate's expiry time. webpki exposes this time only in its `CertExpired` error,
/// so we trigger that error by verifying the certificate against a date in the far future.
fn expiry_of(certificate: &CertificateDer<'_>) -> Option<ids::UnixTime> {
    let end_of_time = UnixTime::since_unix_epoch(Duration::MAX);
    let chain = std::slice::from_ref(certificate);
    let error = verify_at(chain, &[], KeyUsage::server_auth(), end_of_time).err()?;
    let webpki::Error::CertExpired { not_after, .. } = error else { return None };
    Some(ids::UnixTime(not_after.as_secs().saturating_mul(1_000)))
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn mismatch(error: impl fmt::Display) -> TlsError {
    TlsError::Mismatch(error.to_string())
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

    use super::*;

    #[test]
    fn a_server_needs_the_name_of_a_member_or_the_wildcard() {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let roots = vec![authority.der().clone()];
        let verifier = AnyMemberVerifier { roots, provider: provider() };
        let accepts = |name: &str| {
            let params = CertificateParams::new([name.to_owned()]).unwrap();
            let leaf = params.signed_by(&KeyPair::generate().unwrap(), &authority).unwrap();
            let host = ServerName::try_from("db1").unwrap();
            verifier.verify_server_cert(leaf.der(), &[], &host, &[], UnixTime::now()).is_ok()
        };
        let names =
            ["n2.main.pg-replica", "*.main.pg-replica", "alice.main.pg-replica", "*.example.org"];
        assert_eq!(names.map(accepts), [true, true, false, false]);
    }
}
