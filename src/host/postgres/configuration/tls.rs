//! The server's TLS certificates, and the client certificate for connections to other members.
//!
//! The node copies the certificates into its home directory for PostgreSQL to read. The originals
//! may exist only in memory or be in the middle of a rotation, and unusable certificates would
//! prevent the server from starting.

use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_node::net::{Certificates, Pem, TlsError, client_config_for_any_member};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::postgres::files::{make_directory, replace_file};

use super::instance::PostgresInstance;
use super::revocation::Revocation;

/// The certificates of a member that runs PostgreSQL.
#[derive(Clone, Debug)]
pub struct ServerTls {
    /// The certificates that authenticate this member to other servers.
    pub member: Certificates,
    /// The certificates that the server presents to clients, usually the same as `member`.
    pub server: Certificates,
}

impl ServerTls {
    /// Returns the paths of the three copied files: the CA bundle, the member certificate and the
    /// server certificate. Each certificate file includes its key.
    #[must_use]
    pub fn files(home: &Path) -> [PathBuf; 3] {
        ["ca.crt", "member.pem", "server.pem"].map(|name| home.join("tls").join(name))
    }

    /// The TLS connector for the node's own connections to other members' servers.
    pub(crate) fn connector(&self) -> Result<MakeRustlsConnect, TlsError> {
        let [_, certificate, key] = self.member.pem();
        let own = Some((&certificate, &key));
        client_config_for_any_member(&self.authorities(), own).map(MakeRustlsConnect::new)
    }

    fn authorities(&self) -> Pem {
        let [mut all, ..] = self.member.pem();
        let [server_ca, ..] = self.server.pem();
        if all != server_ca {
            all.text = [all.text, server_ca.text].join(&b'\n');
        }
        all
    }
}

impl PostgresInstance {
    /// Writes any missing or outdated copies, and returns whether anything changed. PostgreSQL
    /// reads them at startup and on reload.
    pub(crate) fn write_tls_files(&self) -> io::Result<bool> {
        let with_key = |certificates: &Certificates| {
            let [_, certificate, key] = certificates.pem();
            [certificate.text, key.text].join(&b'\n')
        };
        let tls = &self.tls;
        let texts = [tls.authorities().text, with_key(&tls.member), with_key(&tls.server)];
        let files = ServerTls::files(&self.home);
        let trusted = Pem::read(&files[0]).map(|it| it.keys_of_authorities()).unwrap_or_default();
        Revocation::Authority.note(self, &trusted, &tls.authorities().keys_of_authorities())?;
        let mut has_written = false;
        for (file, text) in files.iter().zip(texts) {
            if !fs::read(file).is_ok_and(|present| present == text) {
                make_directory(&self.home.join("tls"))?;
                replace_file(file, &text)?;
                has_written = true;
            }
        }
        Ok(has_written)
    }
}
