//! A cluster's private certificate authority (CA) and the certificates it issues.
//!
//! The CA can be managed in two ways. [`provide`] keeps it in a directory, together with a
//! certificate and key for each member and user. Existing files are never overwritten, so members
//! added later get certificates from the same CA. Alternatively, the CA can be derived from a
//! [`SharedSecret`], which requires no files.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use p256::pkcs8::{EncodePrivateKey, LineEnding};
use pg_replica_protocol::certificate_names::{DOMAIN, member_name, parse_member_name};
use pg_replica_protocol::ids::NodeId;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use ring::hkdf;
use rustls::pki_types::ServerName;

use crate::net::{Certificates, Pem, TlsError, verify_chain};

/// The certificates to create.
#[derive(Clone, Debug, Default)]
pub struct CertificatePlan {
    /// The cluster name, which is part of every certificate's name.
    pub cluster: String,
    /// The members that need a certificate.
    pub nodes: Vec<NodeId>,
    /// Host names and IP addresses for the HTTP API. An entry applies to all members unless it
    /// specifies a member ID.
    pub hosts: Vec<(Option<NodeId>, String)>,
    /// The output directory, which is created if necessary.
    pub directory: PathBuf,
    /// The users and tools that need a certificate, in addition to `admin`.
    pub users: Vec<String>,
}

/// A file that `provide` has created or found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvidedFile {
    /// The certificate's path. The key has the same name with a `.key` extension.
    pub file: PathBuf,
    /// Whether the file already existed.
    pub kept: bool,
}

/// An error from creating certificates.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// A file cannot be read or written.
    #[error("{}: {cause}", file.display())]
    File {
        /// The path that could not be accessed.
        file: PathBuf,
        /// The underlying I/O error.
        cause: io::Error,
    },
    /// A certificate exists without its key, or vice versa.
    #[error(
        "{} exists, but {} does not; restore the missing file, or move the remaining file \
         elsewhere to regenerate both",
        present.display(),
        absent.display()
    )]
    Half {
        /// The file that exists.
        present: PathBuf,
        /// The file that is missing.
        absent: PathBuf,
    },
    /// An existing certificate belongs to another member or cluster.
    #[error(
        "{0}; use a separate directory for each cluster, or move the file elsewhere so that a new \
         one can be generated"
    )]
    Foreign(#[from] TlsError),
    /// The existing CA belongs to another cluster.
    #[error(
        "{} is not the CA for cluster {cluster} ({why}); use a separate directory for each \
         cluster",
        file.display()
    )]
    ForeignAuthority {
        /// The CA's certificate.
        file: PathBuf,
        /// The cluster for which certificates were requested.
        cluster: String,
        /// The verification error.
        why: String,
    },
    /// The host name is malformed, or is in the domain reserved for members.
    #[error("\"{0}\" is not a valid host name or address for a certificate; remove it")]
    Host(String),
    /// The user name is malformed or reserved.
    #[error(
        "invalid user name \"{0}\"; use lowercase letters, digits and hyphens, as in \"alice\""
    )]
    User(String),
    /// The cryptographic library returned an error.
    #[error("could not create a certificate: {0}")]
    Making(#[from] rcgen::Error),
}

/// Creates any missing certificates, starting with the CA, and returns both new and existing ones.
pub fn provide(wanted: &CertificatePlan) -> Result<Vec<ProvidedFile>, AuthorityError> {
    provide_with(wanted, None)
}

/// Like [`provide`], but a new CA is derived from `secret` if one is given.
pub fn provide_with(
    wanted: &CertificatePlan,
    secret: Option<&SharedSecret>,
) -> Result<Vec<ProvidedFile>, AuthorityError> {
    let hosts = wanted.hosts.iter().map(|(node, host)| Ok((*node, host_name(host)?)));
    let hosts = hosts.collect::<Result<Vec<_>, AuthorityError>>()?;
    let users = ["admin"].into_iter().chain(wanted.users.iter().map(String::as_str));
    let users = users.map(|user| Ok((user, user_name(user, &wanted.cluster)?)));
    let users = users.collect::<Result<Vec<_>, AuthorityError>>()?;
    let directory = &wanted.directory;
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .map_err(file_error(directory))?;
    let (issuer, authority) = provide_authority(wanted, secret)?;
    let mut provided = vec![authority];
    for node in &wanted.nodes {
        let own = hosts.iter().filter(|(whose, _)| whose.is_none_or(|whose| whose == *node));
        let own = own.map(|(_, host)| host.clone()).collect();
        // On the member's host, the key is owned by root and the node reads it through group
        // permissions.
        let pair = key_pair_files(directory, &node.to_string(), 0o640, || {
            issue(&issuer, &member_name(*node, &wanted.cluster), own)
        })?;
        if pair.kept {
            let ca = directory.join("ca.crt");
            let key = pair.file.with_extension("key");
            Certificates::read(&ca, &pair.file, &key)?.check_as_member(*node, &wanted.cluster)?;
        }
        provided.push(pair);
    }
    for (user, name) in users {
        provided
            .push(key_pair_files(directory, user, 0o600, || issue(&issuer, &name, Vec::new()))?);
    }
    Ok(provided)
}

fn user_name(user: &str, cluster: &str) -> Result<String, AuthorityError> {
    let name = format!("{user}.{cluster}{DOMAIN}");
    let is_plain = user.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    let is_free = user != "ca" && parse_member_name(&name).is_none();
    let is_valid = is_plain && is_free && ServerName::try_from(name.as_str()).is_ok();
    if is_valid { Ok(name) } else { Err(AuthorityError::User(user.to_owned())) }
}

/// A secret shared by all members. Each member derives the same CA from it. Anyone who has the
/// secret can issue any certificate.
///
/// During rotation, the value consists of two secrets separated by whitespace. The first is used
/// for signing, and both are trusted.
#[derive(Clone, PartialEq, Eq)]
pub struct SharedSecret(Vec<String>);

impl SharedSecret {
    /// Parses a secret. Weak secrets are rejected, because anyone who obtains a certificate could
    /// use it for an offline brute-force attack.
    pub fn new(text: &str) -> anyhow::Result<Self> {
        let is_strong = |word: &str| {
            let word = word.as_bytes();
            let repeats = (1..=word.len() / 2).any(|period| word.starts_with(&word[period..]));
            (32..=128).contains(&word.len()) && BTreeSet::from_iter(word).len() >= 8 && !repeats
        };
        let words: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        if (1..=2).contains(&words.len()) && words.iter().all(|word| is_strong(word)) {
            return Ok(Self(words));
        }
        anyhow::bail!(
            "the secret is too weak: expected 32 to 128 random characters, for example from \
             `openssl rand -hex 32`"
        )
    }

    /// The trusted CA certificates in PEM format.
    fn authorities(&self, cluster: &str) -> Result<String, AuthorityError> {
        let params = authority_params(cluster);
        self.0.iter().map(|it| Ok(params.self_signed(&derived_key(it, cluster)?)?.pem())).collect()
    }

    /// A checksum of `text` that reveals nothing about it to anyone who lacks the secret.
    #[must_use]
    pub fn checksum(&self, text: &str) -> String {
        let value = derive(&self.0[0], text, "checksum");
        format!("{:016x}", u64::from_be_bytes(std::array::from_fn(|index| value[index])))
    }

    /// Issues an in-memory certificate for `name` and `hosts`, skipping any hosts that are invalid.
    pub fn issue(
        &self,
        cluster: &str,
        name: &str,
        hosts: &[&str],
    ) -> Result<Certificates, AuthorityError> {
        let roots = self.authorities(cluster)?;
        let issuer = Issuer::new(authority_params(cluster), derived_key(&self.0[0], cluster)?);
        let hosts = hosts.iter().flat_map(|host| host_name(host)).collect();
        let (certificate, key) = issue(&issuer, name, hosts)?;
        let pem = |text: String| Pem { file: "the shared secret".into(), text: text.into() };
        Ok(Certificates::new([roots, certificate.pem(), key.serialize_pem()].map(pem))?)
    }
}

/// Derives key material from the secret using HKDF.
fn derive(secret: &str, cluster: &str, purpose: &str) -> [u8; 32] {
    let key = hkdf::Salt::new(hkdf::HKDF_SHA256, b"pg_replica").extract(secret.as_bytes());
    let mut value = [0; 32];
    key.expand(&[purpose.as_bytes(), b" of ", cluster.as_bytes()], hkdf::HKDF_SHA256)
        .and_then(|output| output.fill(&mut value))
        .expect("the output is exactly one hash long");
    value
}

/// The CA's key, which is the same on every member that knows the secret.
fn derived_key(secret: &str, cluster: &str) -> Result<KeyPair, AuthorityError> {
    // Almost every value is a valid P-256 key. If the derived value happens to be invalid, derive
    // another.
    let valid = (0..u32::MAX).find_map(|attempt| {
        let value = derive(secret, cluster, &format!("authority {attempt}"));
        p256::SecretKey::from_slice(&value).ok()
    });
    let key = valid.and_then(|key| key.to_pkcs8_pem(LineEnding::LF).ok());
    Ok(KeyPair::from_pem(&key.ok_or(rcgen::Error::CouldNotParseKeyPair)?)?)
}

fn authority_params(cluster: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    // Do not change this name, because existing certificates refer to it as their issuer.
    let name = format!("authority of the cluster {cluster}");
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Finds or creates the CA.
fn provide_authority(
    wanted: &CertificatePlan,
    secret: Option<&SharedSecret>,
) -> Result<(Issuer<'static, KeyPair>, ProvidedFile), AuthorityError> {
    let params = authority_params(&wanted.cluster);
    let pair = key_pair_files(&wanted.directory, "ca", 0o600, || {
        let key = match secret {
            Some(secret) => derived_key(&secret.0[0], &wanted.cluster)?,
            None => KeyPair::generate()?,
        };
        Ok((params.self_signed(&key)?, key))
    })?;
    if let Some(secret) = secret.filter(|_| !pair.kept) {
        // During a rotation, both secrets have to be trusted.
        fs::write(&pair.file, secret.authorities(&wanted.cluster)?)
            .map_err(file_error(&pair.file))?;
    }
    let key_file = pair.file.with_extension("key");
    let key = fs::read_to_string(&key_file).map_err(file_error(&key_file))?;
    let issuer = Issuer::new(params, KeyPair::from_pem(&key)?);
    // Issue a test certificate to verify that the key and the cluster name match the existing CA
    // certificate.
    let probe = [issue(&issuer, "probe", Vec::new())?.0.der().clone()];
    let roots = Pem::read(&pair.file)?.certificates()?;
    verify_chain(&probe, &roots, webpki::KeyUsage::client_auth()).map_err(|error| {
        AuthorityError::ForeignAuthority {
            file: pair.file.clone(),
            cluster: wanted.cluster.clone(),
            why: error.to_string(),
        }
    })?;
    Ok((issuer, pair))
}

/// Creates a certificate and its key. The certificate effectively never expires, so that neither a
/// missed renewal nor a wrong clock can take the cluster down.
fn issue(
    issuer: &Issuer<'static, KeyPair>,
    name: &str,
    hosts: Vec<SanType>,
) -> Result<(Certificate, KeyPair), AuthorityError> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names = [dns(name)?].into_iter().chain(hosts).collect();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let as_server = parse_member_name(name).map(|_| ExtendedKeyUsagePurpose::ServerAuth);
    params.extended_key_usages = [ExtendedKeyUsagePurpose::ClientAuth].into();
    params.extended_key_usages.extend(as_server);
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    Ok((params.signed_by(&key, issuer)?, key))
}

/// Creates a certificate file and a key file, unless they already exist.
fn key_pair_files(
    directory: &Path,
    name: &str,
    key_mode: u32,
    make: impl FnOnce() -> Result<(Certificate, KeyPair), AuthorityError>,
) -> Result<ProvidedFile, AuthorityError> {
    let certificate = directory.join(format!("{name}.crt"));
    let key = directory.join(format!("{name}.key"));
    match (certificate.exists(), key.exists()) {
        (true, true) => return Ok(ProvidedFile { file: certificate, kept: true }),
        (true, false) => return Err(AuthorityError::Half { present: certificate, absent: key }),
        (false, true) => return Err(AuthorityError::Half { present: key, absent: certificate }),
        (false, false) => {}
    }
    let (made, its_key) = make()?;
    write_new(&key, &its_key.serialize_pem(), key_mode).map_err(file_error(&key))?;
    write_new(&certificate, &made.pem(), 0o644).map_err(|cause| {
        // A key without its certificate would make the next attempt fail.
        let _ = fs::remove_file(&key);
        AuthorityError::File { file: certificate.clone(), cause }
    })?;
    Ok(ProvidedFile { file: certificate, kept: false })
}

/// Writes a new file and syncs it. Fails if the file exists.
fn write_new(file: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut new = OpenOptions::new().write(true).create_new(true).mode(mode).open(file)?;
    // Set the mode explicitly, since the umask may have cleared some bits.
    new.set_permissions(fs::Permissions::from_mode(mode))?;
    new.write_all(text.as_bytes())?;
    new.sync_all()
}

fn dns(name: &str) -> Result<SanType, AuthorityError> {
    Ok(SanType::DnsName(name.try_into()?))
}

/// Whether the host name or address can be included in a certificate issued by this CA.
#[must_use]
pub fn is_certifiable(host: &str) -> bool {
    host_name(host).is_ok()
}

/// Converts a host name or address to a subject alternative name. Names in the domain reserved for
/// members are rejected, because they would let one member impersonate another.
fn host_name(host: &str) -> Result<SanType, AuthorityError> {
    let refused = || AuthorityError::Host(host.to_owned());
    let plain = host.trim_end_matches('.').to_ascii_lowercase();
    match ServerName::try_from(plain.as_str()).map_err(|_| refused())? {
        ServerName::IpAddress(address) => Ok(SanType::IpAddress(address.into())),
        ServerName::DnsName(_) if plain.ends_with(DOMAIN) => Err(refused()),
        ServerName::DnsName(_) => dns(&plain),
        _ => Err(refused()),
    }
}

fn file_error(file: &Path) -> impl FnOnce(io::Error) -> AuthorityError + use<> {
    let file = file.to_owned();
    move |cause| AuthorityError::File { file, cause }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct AuthorityDirectory(PathBuf);

    impl AuthorityDirectory {
        fn new(name: &str) -> Self {
            let directory = std::env::temp_dir().join(format!("{name}-{}", std::process::id()));
            let _ = fs::remove_dir_all(&directory);
            Self(directory)
        }

        fn wanted(&self, cluster: &str, nodes: &[u64]) -> CertificatePlan {
            CertificatePlan {
                cluster: cluster.into(),
                nodes: nodes.iter().copied().map(NodeId).collect(),
                hosts: vec![(None, "localhost".into()), (Some(NodeId(1)), "10.0.0.1".into())],
                directory: self.0.clone(),
                users: vec!["alice".into()],
            }
        }
    }

    impl Drop for AuthorityDirectory {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn check(directory: &Path, file: &str, node: u64) -> Result<(), TlsError> {
        let [ca, cert, key] = ["ca.crt".into(), format!("{file}.crt"), format!("{file}.key")]
            .map(|f| directory.join(f));
        Certificates::read(&ca, &cert, &key)?.check_as_member(NodeId(node), "main")
    }

    #[test]
    fn a_secret_gives_the_frozen_ca() {
        let key = derived_key("the-secret-of-the-frozen-samples-of-0.1.0", "main").unwrap();
        let issuer = Issuer::new(authority_params("main"), key);
        let chain = [issue(&issuer, "probe", Vec::new()).unwrap().0.der().clone()];
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats/0.1.0/ca.crt");
        let roots = Pem::read(&file).unwrap().certificates().unwrap();
        assert!(verify_chain(&chain, &roots, webpki::KeyUsage::client_auth()).is_ok());
    }

    #[test]
    fn a_members_certificate_is_valid_for_that_member_only() {
        let directory = AuthorityDirectory::new("authority-members");
        let pairs = provide(&directory.wanted("main", &[1, 2])).unwrap();
        assert_eq!(pairs.len(), 5);
        assert!(pairs.iter().all(|pair| !pair.kept));
        check(&directory.0, "n1", 1).unwrap();
        check(&directory.0, "n2", 2).unwrap();
        let why = check(&directory.0, "n1", 2).unwrap_err().to_string();
        assert!(why.contains("not the certificate of this member (n2.main.pg-replica)"), "{why}");
        assert!(check(&directory.0, "admin", 1).is_err());
    }

    #[test]
    fn a_member_needs_its_name_as_the_common_name_too() {
        let check = |common_name: &str| {
            let params = authority_params("main");
            let key = KeyPair::generate().unwrap();
            let root = params.self_signed(&key).unwrap().pem();
            let mut leaf = CertificateParams::new(["n1.main.pg-replica".into()]).unwrap();
            leaf.distinguished_name.push(DnType::CommonName, common_name);
            let own_key = KeyPair::generate().unwrap();
            let leaf = leaf.signed_by(&own_key, &Issuer::new(params, key)).unwrap().pem();
            let pem = |text: String| Pem { file: "n1.crt".into(), text: text.into() };
            let all = Certificates::new([root, leaf, own_key.serialize_pem()].map(pem)).unwrap();
            all.check_as_member(NodeId(1), "main").map_err(|why| why.to_string())
        };
        assert_eq!(check("n1.main.pg-replica"), Ok(()));
        for other in ["db1.example.org", "n1.main.pg-replica.example.org"] {
            assert!(check(other).unwrap_err().contains("needs the common name"), "{other}");
        }
    }

    #[test]
    fn a_user_cannot_get_the_name_of_a_member_or_the_files_of_the_ca() {
        for user in ["n1", "ca", "", "../x", "n1.other", "Alice"] {
            assert!(user_name(user, "main").is_err(), "{user}");
        }
    }

    #[test]
    fn the_expiry_is_that_of_the_certificate_or_of_its_ca_if_that_comes_first() {
        let expiry = |of_authority: i32, own: i32| {
            let mut params = authority_params("main");
            let key = KeyPair::generate().unwrap();
            params.not_after = rcgen::date_time_ymd(of_authority, 1, 1);
            let root = params.self_signed(&key).unwrap().pem();
            let mut leaf = CertificateParams::default();
            let own_key = KeyPair::generate().unwrap();
            leaf.not_after = rcgen::date_time_ymd(own, 1, 1);
            let leaf = leaf.signed_by(&own_key, &Issuer::new(params, key)).unwrap().pem();
            let pem = |text: String| Pem { file: String::new(), text: text.into() };
            let all = Certificates::new([root, leaf, own_key.serialize_pem()].map(pem)).unwrap();
            all.expiry().unwrap().to_string()
        };
        assert!(expiry(2200, 2100).starts_with("2100-01-01"));
        assert!(expiry(2100, 2200).starts_with("2100-01-01"));
    }

    #[test]
    fn a_members_certificate_contains_its_own_hosts_and_the_common_ones() {
        let directory = AuthorityDirectory::new("authority-hosts");
        provide(&directory.wanted("main", &[1, 2])).unwrap();
        let is_for = |node: u64, host: &str| {
            let chain = Pem::read(&directory.0.join(format!("n{node}.crt"))).unwrap();
            let chain = chain.certificates().unwrap();
            let parsed = webpki::EndEntityCert::try_from(&chain[0]).unwrap();
            let name = ServerName::try_from(host.to_owned()).unwrap();
            parsed.verify_is_valid_for_subject_name(&name).is_ok()
        };
        assert!(is_for(1, "localhost") && is_for(2, "localhost"));
        assert!(is_for(1, "10.0.0.1") && !is_for(2, "10.0.0.1"));
    }

    #[test]
    fn members_trust_each_other_if_one_knows_the_secret_that_the_other_signs_with() {
        let old = "q7Lw0cXe5RmB2hTz9VkA4sYd8NfG1uJp";
        let new = "Z3bH6nQr0tWc8yEk5MxV2aSj7DgU4oLf";
        let issue = |text: &str| {
            let secret = SharedSecret::new(text).unwrap();
            secret.issue("main", "n1.main.pg-replica", &["db1"]).unwrap().pem()
        };
        let trusts = |verifier: &str, signer: &str| {
            let [authority, ..] = issue(verifier);
            let [_, certificate, key] = issue(signer);
            let all = Certificates::new([authority, certificate, key]).unwrap();
            all.check_as_member(NodeId(1), "main").is_ok()
        };
        assert!(trusts(old, old) && !trusts(old, new));
        assert!(trusts(&format!("{old} {new}"), new) && trusts(old, &format!("{old}\n{new}")));
    }

    #[test]
    fn the_ca_of_a_secret_is_recognized_after_a_restart() {
        let keys = |secret: &str| {
            let issued = SharedSecret::new(secret).unwrap().issue("main", "n1", &[]).unwrap();
            issued.pem()[0].keys_of_authorities()
        };
        let one = "q7Lw0cXe5RmB2hTz9VkA4sYd8NfG1uJp";
        let other = "Z3bH6nQr0tWc8yEk5MxV2aSj7DgU4oLf";
        assert_eq!(keys(one), keys(one));
        assert_ne!(keys(one), keys(other));
    }

    #[test]
    fn a_witness_trusts_both_secrets_during_a_rotation() {
        let both = "q7Lw0cXe5RmB2hTz9VkA4sYd8NfG1uJp Z3bH6nQr0tWc8yEk5MxV2aSj7DgU4oLf";
        let secret = SharedSecret::new(both).unwrap();
        let directory = AuthorityDirectory::new("authority-rotation");
        provide_with(&directory.wanted("main", &[1]), Some(&secret)).unwrap();
        let [of_member, ..] = secret.issue("main", "n1", &[]).unwrap().pem();
        let of_witness = Pem::read(&directory.0.join("ca.crt")).unwrap();
        assert_eq!(of_witness.keys_of_authorities(), of_member.keys_of_authorities());
    }

    #[test]
    fn a_weak_secret_is_refused() {
        for weak in ["a".repeat(32), "0123456789abcdef".repeat(2), "q7Lw0cXe5".into(), "".into()] {
            assert!(SharedSecret::new(&weak).is_err(), "{weak}");
        }
    }

    #[test]
    fn other_users_cannot_read_the_keys() {
        let directory = AuthorityDirectory::new("authority-modes");
        provide(&directory.wanted("main", &[1])).unwrap();
        for (file, mode) in
            [("", 0o700), ("ca.key", 0o600), ("n1.key", 0o640), ("alice.key", 0o600)]
        {
            let found = fs::metadata(directory.0.join(file)).unwrap().permissions().mode();
            assert_eq!(found & 0o777, mode, "{file}");
        }
    }

    #[test]
    fn a_new_member_gets_a_certificate_of_the_same_ca_and_no_file_is_overwritten() {
        let directory = AuthorityDirectory::new("authority-later");
        provide(&directory.wanted("main", &[1])).unwrap();
        let before = fs::read(directory.0.join("n1.crt")).unwrap();
        let pairs = provide(&directory.wanted("main", &[1, 4])).unwrap();
        let kept: Vec<bool> = pairs.iter().map(|pair| pair.kept).collect();
        assert_eq!(kept, [true, true, false, true, true]);
        assert_eq!(fs::read(directory.0.join("n1.crt")).unwrap(), before);
        check(&directory.0, "n4", 4).unwrap();
    }

    #[test]
    fn the_ca_of_another_cluster_is_refused_and_no_file_is_created() {
        let directory = AuthorityDirectory::new("authority-foreign");
        provide(&directory.wanted("other", &[1])).unwrap();
        let why = provide(&directory.wanted("main", &[2])).unwrap_err().to_string();
        assert!(why.contains("not the CA for cluster main"), "{why}");
        assert!(!directory.0.join("n2.crt").exists());
    }

    #[test]
    fn a_key_without_its_certificate_is_refused() {
        let directory = AuthorityDirectory::new("authority-half");
        provide(&directory.wanted("main", &[1])).unwrap();
        fs::remove_file(directory.0.join("n1.crt")).unwrap();
        let why = provide(&directory.wanted("main", &[1])).unwrap_err().to_string();
        assert!(why.contains("n1.key exists, but") && why.contains("n1.crt does not"), "{why}");
    }

    #[test]
    fn a_certificate_for_a_host_cannot_contain_a_members_name() {
        for host in ["n2.main.pg-replica", "N2.Main.PG-Replica.", "", "*.example.org", "a b", "é"]
        {
            assert!(host_name(host).is_err(), "{host}");
        }
        for host in ["db1.example.org", "10.0.0.1", "::1", "localhost"] {
            assert!(host_name(host).is_ok(), "{host}");
        }
    }
}
