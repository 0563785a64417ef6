//! The certificates of the server, and those with which this member logs in to other servers.
//!
//! PostgreSQL gets copies in the node's home. The originals may exist only in memory, or be half
//! replaced, and a server with unusable certificates does not start.

use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_node::net::{Certificates, Pem, TlsError, client_config_for_any_member};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::postgres::files::replace_file;

use super::distrust::Distrust;
use super::instance::{PostgresInstance, make_directory};

/// The certificates of a member with data.
#[derive(Clone, Debug)]
pub struct ServerTls {
    /// With these, the member logs in to other servers.
    pub member: Certificates,
    /// The server shows these to its clients. Usually they are the member's.
    pub server: Certificates,
}

impl ServerTls {
    /// The copies in this home: the CAs, then the member's and the server's certificate, each with
    /// its key.
    #[must_use]
    pub fn files(home: &Path) -> [PathBuf; 3] {
        ["ca.crt", "member.pem", "server.pem"].map(|name| home.join("tls").join(name))
    }

    /// For the node's own connections to another member's server.
    pub(crate) fn connector(&self) -> Result<MakeRustlsConnect, TlsError> {
        let [_, certificate, key] = self.member.pem();
        let own = Some((&certificate, &key));
        client_config_for_any_member(&self.authorities(), own).map(MakeRustlsConnect::new)
    }

    fn authorities(&self) -> Pem {
        let ([mut all, ..], [of_server, ..]) = (self.member.pem(), self.server.pem());
        if all != of_server {
            all.text = [all.text, of_server.text].join(&b'\n');
        }
        all
    }
}

impl PostgresInstance {
    /// Writes the copies that are missing or differ, and returns whether there were any.
    /// PostgreSQL reads them when it starts or reloads.
    pub(crate) fn write_tls_files(&self) -> io::Result<bool> {
        let with_key = |certificates: &Certificates| {
            let [_, certificate, key] = certificates.pem();
            [certificate.text, key.text].join(&b'\n')
        };
        let tls = &self.tls;
        let texts = [tls.authorities().text, with_key(&tls.member), with_key(&tls.server)];
        let files = ServerTls::files(&self.home);
        let trusted = Pem::read(&files[0]).map(|it| it.keys_of_authorities()).unwrap_or_default();
        Distrust::Authority.note(self, &trusted, &tls.authorities().keys_of_authorities())?;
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
