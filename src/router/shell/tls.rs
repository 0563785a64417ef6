//! The router's certificates: whom it believes, and what it shows.

use std::path::PathBuf;
use std::sync::Arc;

use pg_replica_node::net::{Pem, TlsError, client_config, client_config_for_any_member};
use rustls::ServerConfig;
use rustls::crypto::ring::default_provider;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::member_client::MemberClient;

/// The files with certificates. The router reads them again every few seconds.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The cluster's CA.
    pub ca: PathBuf,
    /// The CA of PostgreSQL's certificates, if the servers do not show those of their members.
    pub server_ca: Option<PathBuf>,
    /// A certificate and its key, with which sessions log in.
    pub own: Option<(PathBuf, PathBuf)>,
}

#[derive(Clone)]
pub(super) struct Connectors {
    /// For the members' HTTP interfaces.
    pub(super) api: Arc<MemberClient>,
    pub(super) postgres: TlsConnector,
    /// Whether PostgreSQL's certificate has to name its host. Otherwise it names the member.
    pub(super) checks_host: bool,
    /// What they were made from.
    pems: Vec<Option<Pem>>,
}

impl CertificateFiles {
    /// Keeps the present connectors if the files are the same, because they have open connections.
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

/// For clients that insist on TLS. They are on this host, so the certificate has nothing to prove.
pub(super) fn self_signed() -> anyhow::Result<TlsAcceptor> {
    let own = rcgen::generate_simple_self_signed(["localhost".into()])?;
    let key = own.signing_key.serialize_der().try_into().map_err(anyhow::Error::msg)?;
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![own.cert.into()], key)?;
    Ok(Arc::new(config).into())
}
