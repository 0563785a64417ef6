//! TLS: the certificates of the members and how they are checked.
//!
//! Every cluster has its own certificate authority (CA). A member's certificate contains the
//! member's name, such as `n2.CLUSTER.pg-replica`, so no member can pretend to be another one. The
//! operator's certificate contains no member's name.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use pg_replica_protocol::ids::NodeId;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ClientCertVerifierBuilder, WebPkiClientVerifier};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read or has the wrong content.
    #[error("{file}: {why}")]
    File {
        /// The file.
        file: String,
        /// The problem.
        why: String,
    },
    /// Each file is valid, but they do not belong together.
    #[error("the certificate, its key and the CA certificate do not match: {0}")]
    Mismatch(String),
}

/// A member's certificate and key, ready for use, with the certificate of the cluster's CA.
#[derive(Clone)]
pub struct Certificates {
    acceptor: TlsAcceptor,
    optional_auth_acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl Certificates {
    /// Reads the certificates and the key from PEM files.
    pub fn read(authority: &Path, certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let chain = read_certificates(certificate)?;
        let key_der = read_private_key(key)?;
        let mut roots = RootCertStore::empty();
        for root in read_certificates(authority)? {
            roots.add(root).map_err(|error| file_error(authority, error.to_string()))?;
        }
        let mismatch = |error: rustls::Error| TlsError::Mismatch(error.to_string());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let roots = Arc::new(roots);
        let asking =
            || WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let listening = |verifier: ClientCertVerifierBuilder| {
            let verifier = verifier.build().map_err(|e| TlsError::Mismatch(e.to_string()))?;
            let server = ServerConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions()
                .map_err(mismatch)?
                .with_client_cert_verifier(verifier)
                .with_single_cert(chain.clone(), key_der.clone_key())
                .map_err(mismatch)?;
            Ok(TlsAcceptor::from(Arc::new(server)))
        };
        let (acceptor, optional_auth_acceptor) =
            (listening(asking())?, listening(asking().allow_unauthenticated())?);
        let client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(mismatch)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key_der)
            .map_err(mismatch)?;
        Ok(Self {
            acceptor,
            optional_auth_acceptor,
            connector: TlsConnector::from(Arc::new(client)),
        })
    }

    /// An acceptor for clients with or without a certificate.
    #[must_use]
    pub fn acceptor_for_any_client(&self) -> TlsAcceptor {
        self.optional_auth_acceptor.clone()
    }

    /// Performs the server's side of the TLS handshake. The client must have a certificate of the
    /// CA.
    pub(super) async fn accept<S>(&self, stream: S) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.acceptor.accept(stream).await.map(TlsStream::Server)
    }

    /// Performs the client's side of the TLS handshake. The server must be `node` of `cluster`.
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
}

/// A TLS client configuration that accepts any member of the cluster as the server. For callers
/// that do not know which member answers at an address.
pub fn client_config_for_any_member(
    authority: &Path,
    own: Option<(&Path, &Path)>,
) -> Result<ClientConfig, TlsError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mismatch = |error: rustls::Error| TlsError::Mismatch(error.to_string());
    let verifier =
        AnyMemberVerifier { roots: read_certificates(authority)?, provider: provider.clone() };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(mismatch)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    match own {
        None => Ok(config.with_no_client_auth()),
        Some((certificate, key)) => {
            let chain = read_certificates(certificate)?;
            config.with_client_auth_cert(chain, read_private_key(key)?).map_err(mismatch)
        }
    }
}

/// Accepts every server certificate that the CA has signed, whatever name it contains.
#[derive(Debug)]
struct AnyMemberVerifier {
    roots: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for AnyMemberVerifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        verify_chain(shown, between, &self.roots, webpki::KeyUsage::server_auth())
            .map(|()| ServerCertVerified::assertion())
            .map_err(|error| {
                rustls::Error::General(format!("not signed by the cluster's CA: {error}"))
            })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, shown, signature, known)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, shown, signature, known)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The name in the certificate of a member.
#[must_use]
pub fn member_name(node: NodeId, cluster: &str) -> String {
    format!("n{}.{cluster}.pg-replica", node.0)
}

/// What the name of a server's certificate file has after that of its member: `n1-postgres.crt`.
pub const SERVER_SUFFIX: &str = "-postgres";

/// The name in the certificate of a member's PostgreSQL server. It is no member's name, so
/// somebody who can read the server's files cannot act as a member.
#[must_use]
pub fn server_name(node: NodeId, cluster: &str) -> String {
    format!("postgres.{}", member_name(node, cluster))
}

/// The certificate of the other side. The TLS handshake has already verified that the CA signed it.
pub(super) fn peer_certificate<S>(stream: &TlsStream<S>) -> Option<CertificateDer<'static>> {
    let (_, session) = stream.get_ref();
    session.peer_certificates()?.first().map(|shown| shown.clone().into_owned())
}

/// Whether this is the certificate of `node`.
pub(super) fn is_certificate_of(shown: &CertificateDer<'_>, node: NodeId, cluster: &str) -> bool {
    let Ok(certificate) = webpki::EndEntityCert::try_from(shown) else { return false };
    let Ok(name) = ServerName::try_from(member_name(node, cluster)) else { return false };
    certificate.verify_is_valid_for_subject_name(&name).is_ok()
}

/// Checks a certificate file in the same way as the other members will: it must be the certificate
/// of `node`, signed by this CA, and valid today.
pub fn check_certificate(
    authority: &Path,
    certificate: &Path,
    node: NodeId,
    cluster: &str,
) -> Result<(), TlsError> {
    let chain = read_certificates(certificate)?;
    let roots = read_certificates(authority)?;
    let (shown, between) = chain.split_first().expect("`read_certificates` returns at least one");
    for usage in [webpki::KeyUsage::server_auth(), webpki::KeyUsage::client_auth()] {
        verify_chain(shown, between, &roots, usage).map_err(|error| {
            let authority = authority.display();
            file_error(
                certificate,
                format!("is not valid for the CA certificate {authority}: {error}"),
            )
        })?;
    }
    if !is_certificate_of(shown, node, cluster) {
        let name = member_name(node, cluster);
        return Err(file_error(
            certificate,
            format!("is not the certificate of this member ({name})"),
        ));
    }
    Ok(())
}

/// Checks that one of the CA certificates `roots` has signed this certificate, and that it is valid
/// today and for this usage.
pub(crate) fn verify_chain(
    shown: &CertificateDer<'_>,
    between: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    usage: webpki::KeyUsage,
) -> Result<(), webpki::Error> {
    let anchors: Result<Vec<_>, _> = roots.iter().map(webpki::anchor_from_trusted_cert).collect();
    webpki::EndEntityCert::try_from(shown)?
        .verify_for_usage(
            webpki::ALL_VERIFICATION_ALGS,
            &anchors?,
            between,
            UnixTime::now(),
            usage,
            None,
            None,
        )
        .map(|_| ())
}

fn read_private_key(file: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(&read_file(file)?)
        .map_err(|error| file_error(file, format!("contains no private key: {error}")))
}

fn read_file(file: &Path) -> Result<Vec<u8>, TlsError> {
    fs::read(file).map_err(|error| file_error(file, format!("cannot be read: {error}")))
}

/// Reads the certificates of a PEM file, at least one.
pub(crate) fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read_file(file)?).collect();
    let read = read.map_err(|error| file_error(file, format!("is not a PEM file: {error}")))?;
    if read.is_empty() {
        return Err(file_error(file, "contains no certificate".into()));
    }
    Ok(read)
}

fn file_error(file: &Path, why: String) -> TlsError {
    TlsError::File { file: file.display().to_string(), why }
}
