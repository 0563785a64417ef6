//! The router's trust roots and certificates.

use std::path::PathBuf;
use std::sync::Arc;

use pg_replica_node::net::{Pem, TlsError, client_config, client_config_for_any_member};
use rustls::ServerConfig;
use rustls::crypto::ring::default_provider;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::member_client::MemberClient;

/// Paths to the certificate files, which the router reloads every few seconds.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The cluster's CA certificate, used to verify the members.
    pub ca: PathBuf,
    /// The CA for PostgreSQL's server certificates. It is needed only if the servers do not use
    /// their member certificates.
    pub server_ca: Option<PathBuf>,
    /// The client certificate and key to present when logging in to PostgreSQL.
    pub own: Option<(PathBuf, PathBuf)>,
}

#[derive(Clone)]
pub(super) struct Connectors {
    /// The client used to poll the members' HTTP APIs.
    pub(super) api: Arc<MemberClient>,
    pub(super) postgres: TlsConnector,
    /// Whether PostgreSQL's certificate is verified against the host name rather than the member
    /// name.
    pub(super) checks_host: bool,
    /// The contents of the certificate files when they were last loaded. They are kept in order to
    /// detect changes.
    pems: Vec<Option<Pem>>,
}

impl CertificateFiles {
    /// Loads the certificates. If the files are unchanged, the existing connectors are reused so
    /// that their connections stay open.
    pub(super) fn load(&self, present: Option<&Connectors>) -> Result<Connectors, TlsError> {
        let ca = Pem::read(&self.ca)?;
        let (certificate, key) = self.own.clone().unzip();
        let read = |file: Option<PathBuf>| file.map(|file| Pem::read(&file)).transpose();
        let server_ca = read(self.server_ca.clone())?;
        let certificate = read(certificate)?;
        let key = read(key)?;
        let pems = vec![Some(ca.clone()), server_ca.clone(), certificate.clone(), key.clone()];
        if let Some(same) = present.filter(|present| present.pems == pems) {
            return Ok(same.clone());
        }
        let own = certificate.as_ref().zip(key.as_ref());
        Ok(Connectors {
            api: Arc::new(MemberClient::new(client_config_for_any_member(&ca, None)?)),
            postgres: Arc::new(client_config(server_ca.as_ref().unwrap_or(&ca), own)?).into(),
            checks_host: server_ca.is_some(),
            pems,
        })
    }
}

/// Whether this error message says that a server's certificate was rejected.
pub(super) fn is_untrusted(why: &str) -> bool {
    ["invalid peer certificate", "not signed by the cluster's CA"].iter().any(|it| why.contains(it))
}

pub(super) fn with_advice(why: &str) -> String {
    let advice = "; if the cluster's CA or secret has been rotated, update the router's CA file";
    format!("{why}{}", if is_untrusted(why) { advice } else { "" })
}

/// Creates a self-signed certificate for clients that require TLS. These clients are on the same
/// host, so they do not need to authenticate the router.
pub(super) fn self_signed() -> anyhow::Result<TlsAcceptor> {
    let own = rcgen::generate_simple_self_signed(["localhost".into()])?;
    let key = own.signing_key.serialize_der().try_into().map_err(anyhow::Error::msg)?;
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![own.cert.into()], key)?;
    Ok(Arc::new(config).into())
}
