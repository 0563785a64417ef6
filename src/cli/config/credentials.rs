//! Loads the certificates, shared secret and API token that the configuration refers to.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use pg_replica_host::postgres::ServerTls;
use pg_replica_node::api::token_hash;
use pg_replica_node::certificate_authority::SharedSecret;
use pg_replica_node::net::{Certificates, TlsError};
use pg_replica_protocol::certificate_names::member_name;

use super::files::text_and_owner;
use super::{Config, ConfigError, TlsFiles};

/// Minimum token length, to prevent guessing.
const TOKEN_MIN: usize = 16;

/// The current certificates, which were either loaded from disk or derived from the shared secret.
#[derive(Clone)]
pub struct Credentials {
    /// The member certificate and PostgreSQL's server certificate.
    pub tls: ServerTls,
    /// The secret that the member certificate was derived from. `None` if the certificate was read
    /// from a file.
    secret: Option<SharedSecret>,
}

impl Credentials {
    /// Loads and validates the certificates. If the secret has not changed, the previously derived
    /// certificate is reused.
    pub fn read(config: &Config, before: Option<&Self>) -> Result<Self, ConfigError> {
        let node = config.member;
        let cluster = &config.cluster;
        let (member, secret) = match &config.tls_files() {
            Some(files) => {
                let check = |read: &Certificates| read.check_as_member(node, cluster);
                (from_files(config, files, "tls.", check)?, None)
            }
            None => {
                let secret = secret(config)?;
                let member = match before.filter(|it| it.secret.as_ref() == Some(&secret)) {
                    Some(before) => before.tls.member.clone(),
                    None => derive(config, &secret)?,
                };
                (member, Some(secret))
            }
        };
        let server = match &config.postgres_tls_files() {
            Some(files) => {
                let check = |read: &Certificates| read.check_as_server(node, cluster);
                from_files(config, files, "postgres.tls_", check)?
            }
            None => member.clone(),
        };
        Ok(Self { tls: ServerTls { member, server }, secret })
    }

    /// Switches to the new certificates, and returns whether they differ from the old ones.
    pub fn replace(&mut self, new: Self) -> bool {
        self.secret = new.secret;
        self.tls.member.replace(&new.tls.member) | self.tls.server.replace(&new.tls.server)
    }
}

/// Reads a shared secret from a file, which must not be world-accessible.
pub(crate) fn read_secret(file: &Path) -> anyhow::Result<SharedSecret> {
    let (text, _) = text_and_owner(file)?;
    check_permissions(file)?;
    parse_secret(&text)
}

fn parse_secret(text: &str) -> anyhow::Result<SharedSecret> {
    SharedSecret::new(text).map_err(|why| anyhow!(why))
}

/// The hash of the token in `api.token_file`.
pub(super) fn token(config: &Config) -> Result<Option<String>, ConfigError> {
    let Some(file) = &config.api.token_file else { return Ok(None) };
    let error = |why: String| config.error("api.token_file", why);
    let (text, _) = text_and_owner(file).map_err(|why| {
        error(format!(
            "{}: {why:#}; create a token with `openssl rand -hex 32 > FILE && chmod 600 FILE`, and \
             make user {} the owner of the file",
            file.display(),
            config.postgres.user
        ))
    })?;
    let token = text.trim();
    if token.len() < TOKEN_MIN || token.contains(|letter: char| !letter.is_ascii_graphic()) {
        return Err(error(format!(
            "{} does not contain a valid token (a single line of at least {TOKEN_MIN} letters and \
             digits); create one with `openssl rand -hex 32`",
            file.display()
        )));
    }
    check_permissions(file).map_err(|why| error(why.to_string()))?;
    Ok(Some(token_hash(token)))
}

fn from_files(
    config: &Config,
    files: &TlsFiles,
    prefix: &str,
    check: impl FnOnce(&Certificates) -> Result<(), TlsError>,
) -> Result<Certificates, ConfigError> {
    let refusal = |error: TlsError| {
        let named = [("ca", &files.ca), ("key", &files.key)].into_iter().find(
            |(_, path)| matches!(&error, TlsError::File { file, .. } if Path::new(file) == *path),
        );
        let (key, path) = named.unwrap_or(("cert", &files.cert));
        let cluster = &config.cluster;
        let user = &config.postgres.user;
        let shown = path.display();
        let remedy = if path.exists() && fs::File::open(path).is_err() {
            format!("run `chgrp {user} {shown} && chmod 640 {shown}`")
        } else {
            let node = config.member.0;
            format!(
                "to create certificates, run `pg_replica certs --cluster {cluster} --members \
                 {node}`"
            )
        };
        config.error(&format!("{prefix}{key}"), format!("{error}; {remedy}"))
    };
    let certificates = Certificates::read(&files.ca, &files.cert, &files.key).map_err(refusal)?;
    check(&certificates).map_err(refusal)?;
    check_permissions(&files.key)
        .map_err(|why| config.error(&format!("{prefix}key"), why.to_string()))?;
    Ok(certificates)
}

/// Reads the shared secret from `tls.secret_file` or, in a container, from the environment.
fn secret(config: &Config) -> Result<SharedSecret, ConfigError> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let secret = if let Some(file) = &config.tls.secret_file {
        read_secret(file).with_context(|| file.display().to_string())
    } else if let Some(text) = variable("CLUSTER_SECRET") {
        parse_secret(&text)
    } else if let Some(file) = variable("CLUSTER_SECRET_FILE") {
        // Skip the permission check, because the container engine sets the file's mode and the
        // container has no other users.
        text_and_owner(Path::new(&file)).and_then(|(text, _)| parse_secret(&text)).context(file)
    } else {
        Err(anyhow!(
            "no certificates are configured; in `[tls]`, set either `ca`, `cert` and `key`, or \
             `secret_file`"
        ))
    };
    secret.map_err(|why| config.error("tls.secret_file", format!("{why:#}")))
}

fn derive(config: &Config, secret: &SharedSecret) -> Result<Certificates, ConfigError> {
    let me = config.me();
    let own = me.postgres.iter().chain([&me.peers]).map(|address| address.host());
    let more = config.api.hosts.iter().map(String::as_str);
    let hosts: Vec<&str> = own.chain(more).chain(["localhost"]).collect();
    let issued =
        secret.issue(&config.cluster, &member_name(config.member, &config.cluster), &hosts);
    issued.map_err(|why| config.error("tls.secret_file", why.to_string()))
}

/// Rejects a secret file that is world-accessible.
fn check_permissions(file: &Path) -> anyhow::Result<()> {
    let mode = fs::metadata(file).map(|found| found.permissions().mode()).unwrap_or_default();
    ensure!(mode & 0o007 == 0, "{} is accessible to all users; run `chmod o= {0}`", file.display());
    Ok(())
}
