//! The private certificate authority (CA) of a cluster, and the certificates that it signs.
//!
//! One folder contains the CA's certificate and key, a certificate and key for every member, for
//! each member's PostgreSQL server and for the operator, and the password that the servers use
//! among each other. Existing files are never overwritten, so a member that is added later gets a
//! certificate of the same CA.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use p256::pkcs8::{EncodePrivateKey, LineEnding};
use pg_replica_protocol::ids::NodeId;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use ring::hkdf;
use rustls::pki_types::ServerName;

use crate::net::{
    Certificates, SERVER_SUFFIX, TlsError, check_certificate, member_name, read_certificates,
    server_name, verify_chain,
};

/// The domain of the members' and the operator's names. Certificates with other names in this
/// domain cannot be requested.
const MEMBER_DOMAIN: &str = ".pg-replica";

/// The certificates to create.
#[derive(Clone, Debug)]
pub struct CertificatePlan {
    /// The name of the cluster.
    pub cluster: String,
    /// The members that need a certificate.
    pub nodes: Vec<NodeId>,
    /// Host names and addresses of the HTTP API, of one member or (with `None`) of all members.
    pub hosts: Vec<(Option<NodeId>, String)>,
    /// The folder for the files.
    pub folder: PathBuf,
    /// A secret from which the CA's key and the password are derived. Members that share it need
    /// not copy files from each other. `None`: both are random.
    pub secret: Option<String>,
}

/// A file that `provide` has created or found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvidedFile {
    /// The certificate (its key is next to it), or the file with the password.
    pub file: PathBuf,
    /// Whether the file already existed.
    pub kept: bool,
}

/// Why certificates cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// A file cannot be read or written.
    #[error("{}: {cause}", file.display())]
    File {
        /// The file.
        file: PathBuf,
        /// The error.
        cause: io::Error,
    },
    /// Only one of two files that belong together exists.
    #[error(
        "{} exists, but {} does not; restore the missing file, or move the other one away to \
         create both again",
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
        "{0}; use a folder of its own for each cluster, or move the file away to create a new one"
    )]
    Foreign(#[from] TlsError),
    /// The existing CA belongs to another cluster.
    #[error(
        "{} is not the CA of the cluster {cluster} ({why}); use a folder of its own for each \
         cluster",
        file.display()
    )]
    ForeignAuthority {
        /// The CA's certificate.
        file: PathBuf,
        /// The cluster.
        cluster: String,
        /// The reason.
        why: String,
    },
    /// A certificate cannot contain this host.
    #[error("`{0}` is not a host name or address that a certificate can contain; remove it")]
    Host(String),
    /// The cryptographic library returned an error.
    #[error("cannot create a certificate: {0}")]
    Making(#[from] rcgen::Error),
}

/// Creates the files that are missing, the CA first, and returns all files.
pub fn provide(wanted: &CertificatePlan) -> Result<Vec<ProvidedFile>, AuthorityError> {
    let hosts = wanted.hosts.iter().map(|(node, host)| Ok((*node, host_name(host)?)));
    let hosts = hosts.collect::<Result<Vec<_>, AuthorityError>>()?;
    let folder = &wanted.folder;
    DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(file_error(folder))?;
    let (issuer, authority) = provide_authority(wanted)?;
    let mut provided = vec![authority];
    for node in &wanted.nodes {
        let mut names = vec![dns(&member_name(*node, &wanted.cluster))?];
        let own = hosts.iter().filter(|(whose, _)| whose.is_none_or(|whose| whose == *node));
        names.extend(own.map(|(_, host)| host.clone()));
        let pair = key_pair_files(folder, &format!("n{}", node.0), || {
            let purposes =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            issue(&issuer, &member_name(*node, &wanted.cluster), names, purposes)
        })?;
        if pair.kept {
            let (ca, certificate) = (folder.join("ca.crt"), &pair.file);
            Certificates::read(&ca, certificate, &certificate.with_extension("key"))?;
            check_certificate(&ca, certificate, *node, &wanted.cluster)?;
        }
        provided.push(pair);
        let name = server_name(*node, &wanted.cluster);
        let own = hosts.iter().filter(|(whose, _)| whose.is_none_or(|whose| whose == *node));
        let names = [dns(&name)?].into_iter().chain(own.map(|(_, host)| host.clone())).collect();
        provided.push(key_pair_files(folder, &format!("n{}{SERVER_SUFFIX}", node.0), || {
            let purposes =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            issue(&issuer, &name, names, purposes)
        })?);
    }
    let operator = format!("operator.{}{MEMBER_DOMAIN}", wanted.cluster);
    provided.push(key_pair_files(folder, "operator", || {
        let purposes = vec![ExtendedKeyUsagePurpose::ClientAuth];
        issue(&issuer, &operator, vec![dns(&operator)?], purposes)
    })?);
    provided.push(provide_password(wanted)?);
    Ok(provided)
}

/// Finds or creates the password that the members' PostgreSQL servers use among each other.
fn provide_password(wanted: &CertificatePlan) -> Result<ProvidedFile, AuthorityError> {
    let file = wanted.folder.join("secret");
    let kept = file.exists();
    if !kept {
        let text = match &wanted.secret {
            Some(secret) => {
                let derived = derive(secret, &wanted.cluster, "password");
                derived.iter().map(|byte| format!("{byte:02x}")).collect()
            }
            None => random_password(),
        };
        write_new(&file, &format!("{text}\n"), 0o600).map_err(file_error(&file))?;
    }
    Ok(ProvidedFile { file, kept })
}

fn random_password() -> String {
    // It fails only on a system without any generator, where no secret would be safe.
    let random = || getrandom::u64().expect("the operating system has a random number generator");
    (0..4).map(|_| format!("{:016x}", random())).collect()
}

/// Reads the members' password from a file.
pub fn read_secret(file: &Path) -> io::Result<String> {
    let text = fs::read_to_string(file)?;
    let secret = text.trim();
    let is_valid = (16..=128).contains(&secret.len())
        && secret.chars().all(|letter| letter.is_ascii_alphanumeric());
    if !is_valid {
        return Err(io::Error::other(
            "not a valid secret: expected one line of 16 to 128 letters and digits",
        ));
    }
    Ok(secret.to_owned())
}

/// Reads a secret from which a CA can be derived. An attacker who sees a certificate can test
/// guesses, so it must be longer than a password.
pub fn read_shared_secret(file: &Path) -> io::Result<String> {
    const LENGTH_MIN: usize = 32;
    if fs::metadata(file)?.mode() & 0o077 != 0 {
        return Err(io::Error::other("other users can read this file; run `chmod 600` on it"));
    }
    let secret = read_secret(file)?;
    if secret.len() < LENGTH_MIN {
        return Err(io::Error::other(format!(
            "the secret is too short: expected at least {LENGTH_MIN} random letters and digits, \
             for example from `openssl rand -hex 32`"
        )));
    }
    Ok(secret)
}

/// A value that only somebody who knows the secret can compute.
fn derive(secret: &str, cluster: &str, purpose: &str) -> [u8; 32] {
    let key = hkdf::Salt::new(hkdf::HKDF_SHA256, b"pg_replica").extract(secret.as_bytes());
    let mut value = [0; 32];
    key.expand(&[purpose.as_bytes(), b" of ", cluster.as_bytes()], hkdf::HKDF_SHA256)
        .and_then(|output| output.fill(&mut value))
        .expect("the output has the length of one hash");
    value
}

/// The CA's key, which is the same on every member that knows the secret.
fn derived_key(secret: &str, cluster: &str) -> Result<KeyPair, AuthorityError> {
    // Almost every value is a valid key. If one is not, the next one is taken.
    let valid = (0..u32::MAX).find_map(|attempt| {
        let value = derive(secret, cluster, &format!("authority {attempt}"));
        p256::SecretKey::from_slice(&value).ok()
    });
    let key = valid.and_then(|key| key.to_pkcs8_pem(LineEnding::LF).ok());
    Ok(KeyPair::from_pem(&key.ok_or(rcgen::Error::CouldNotParseKeyPair)?)?)
}

/// Finds or creates the CA.
fn provide_authority(
    wanted: &CertificatePlan,
) -> Result<(Issuer<'static, KeyPair>, ProvidedFile), AuthorityError> {
    let mut params = CertificateParams::default();
    // Must not change: certificates name their CA by it.
    let name = format!("authority of the cluster {}", wanted.cluster);
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let pair = key_pair_files(&wanted.folder, "ca", || {
        let key = match &wanted.secret {
            Some(secret) => derived_key(secret, &wanted.cluster)?,
            None => KeyPair::generate()?,
        };
        Ok((params.self_signed(&key)?, key))
    })?;
    let key_file = pair.file.with_extension("key");
    let key = fs::read_to_string(&key_file).map_err(file_error(&key_file))?;
    let issuer = Issuer::new(params, KeyPair::from_pem(&key)?);
    // A test certificate shows whether the key, the name and the existing CA certificate match.
    let purposes = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let (probe, _) = issue(&issuer, "probe", vec![dns("probe")?], purposes)?;
    let roots = read_certificates(&pair.file)?;
    verify_chain(probe.der(), &[], &roots, webpki::KeyUsage::client_auth()).map_err(|error| {
        AuthorityError::ForeignAuthority {
            file: pair.file.clone(),
            cluster: wanted.cluster.clone(),
            why: error.to_string(),
        }
    })?;
    Ok((issuer, pair))
}

/// Creates a certificate and its key. It does not expire in practice: a cluster must not stop
/// because a date has passed or a clock is wrong. To exclude somebody, create a new CA.
fn issue(
    issuer: &Issuer<'static, KeyPair>,
    name: &str,
    names: Vec<SanType>,
    purposes: Vec<ExtendedKeyUsagePurpose>,
) -> Result<(Certificate, KeyPair), AuthorityError> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names = names;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = purposes;
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    Ok((params.signed_by(&key, issuer)?, key))
}

/// Finds or creates a certificate and its key, as two files.
fn key_pair_files(
    folder: &Path,
    name: &str,
    make: impl FnOnce() -> Result<(Certificate, KeyPair), AuthorityError>,
) -> Result<ProvidedFile, AuthorityError> {
    let certificate = folder.join(format!("{name}.crt"));
    let key = folder.join(format!("{name}.key"));
    match (certificate.exists(), key.exists()) {
        (true, true) => return Ok(ProvidedFile { file: certificate, kept: true }),
        (true, false) => return Err(AuthorityError::Half { present: certificate, absent: key }),
        (false, true) => return Err(AuthorityError::Half { present: key, absent: certificate }),
        (false, false) => {}
    }
    let (made, its_key) = make()?;
    write_new(&key, &its_key.serialize_pem(), 0o600).map_err(file_error(&key))?;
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
    new.write_all(text.as_bytes())?;
    new.sync_all()
}

fn dns(name: &str) -> Result<SanType, AuthorityError> {
    Ok(SanType::DnsName(name.try_into()?))
}

/// A host name or address as it is written in a certificate. Names in the members' domain are
/// refused: with such a certificate, one member could pretend to be another.
fn host_name(host: &str) -> Result<SanType, AuthorityError> {
    let refused = || AuthorityError::Host(host.to_owned());
    let plain = host.trim_end_matches('.').to_ascii_lowercase();
    match ServerName::try_from(plain.as_str()).map_err(|_| refused())? {
        ServerName::IpAddress(address) => Ok(SanType::IpAddress(address.into())),
        ServerName::DnsName(_) if plain.ends_with(MEMBER_DOMAIN) => Err(refused()),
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
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    struct Folder(PathBuf);

    impl Folder {
        fn new(name: &str) -> Self {
            let folder = std::env::temp_dir().join(format!("{name}-{}", std::process::id()));
            let _ = fs::remove_dir_all(&folder);
            Self(folder)
        }

        fn wanted(&self, cluster: &str, nodes: &[u64]) -> CertificatePlan {
            CertificatePlan {
                cluster: cluster.into(),
                nodes: nodes.iter().copied().map(NodeId).collect(),
                hosts: vec![(None, "localhost".into()), (Some(NodeId(1)), "10.0.0.1".into())],
                folder: self.0.clone(),
                secret: None,
            }
        }
    }

    impl Drop for Folder {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn read(folder: &Path, node: u64) -> Result<(), TlsError> {
        let [ca, cert, key] = ["ca.crt".into(), format!("n{node}.crt"), format!("n{node}.key")]
            .map(|f| folder.join(f));
        Certificates::read(&ca, &cert, &key)?;
        check_certificate(&ca, &cert, NodeId(node), "main")
    }

    #[test]
    fn a_members_certificate_is_valid_for_that_member_only() {
        let folder = Folder::new("authority-members");
        let pairs = provide(&folder.wanted("main", &[1, 2])).unwrap();
        assert_eq!(pairs.len(), 7);
        assert!(pairs.iter().all(|pair| !pair.kept));
        read(&folder.0, 1).unwrap();
        read(&folder.0, 2).unwrap();
        read_secret(&folder.0.join("secret")).unwrap();
        let (ca, one) = (folder.0.join("ca.crt"), folder.0.join("n1.crt"));
        let why = check_certificate(&ca, &one, NodeId(2), "main").unwrap_err().to_string();
        assert!(why.contains("not the certificate of this member (n2.main.pg-replica)"), "{why}");
        // The operator's certificate is valid for no member.
        assert!(check_certificate(&ca, &folder.0.join("operator.crt"), NodeId(1), "main").is_err());
    }

    #[test]
    fn a_members_certificate_contains_its_own_hosts_and_the_common_ones() {
        let folder = Folder::new("authority-hosts");
        provide(&folder.wanted("main", &[1, 2])).unwrap();
        let is_for = |node: u64, host: &str| {
            let chain = read_certificates(&folder.0.join(format!("n{node}.crt"))).unwrap();
            let parsed = webpki::EndEntityCert::try_from(&chain[0]).unwrap();
            let name = ServerName::try_from(host.to_owned()).unwrap();
            parsed.verify_is_valid_for_subject_name(&name).is_ok()
        };
        assert!(is_for(1, "localhost") && is_for(2, "localhost"));
        assert!(is_for(1, "10.0.0.1") && !is_for(2, "10.0.0.1"));
    }

    #[test]
    fn members_with_the_same_secret_trust_each_other_without_exchanging_files() {
        let folders = [Folder::new("authority-secret-1"), Folder::new("authority-secret-2")];
        let with = |folder: &Folder, node, secret: &str| {
            provide(&CertificatePlan {
                secret: Some(secret.into()),
                ..folder.wanted("main", &[node])
            })
        };
        with(&folders[0], 1, "abcdefghijklmnop").unwrap();
        with(&folders[1], 2, "abcdefghijklmnop").unwrap();
        let check = |authority: &Folder, member: &Folder, node| {
            let certificate = member.0.join(format!("n{node}.crt"));
            check_certificate(&authority.0.join("ca.crt"), &certificate, NodeId(node), "main")
        };
        check(&folders[0], &folders[1], 2).unwrap();
        check(&folders[1], &folders[0], 1).unwrap();
        let password = |folder: &Folder| read_secret(&folder.0.join("secret")).unwrap();
        assert_eq!(password(&folders[0]), password(&folders[1]));
        let other = Folder::new("authority-secret-3");
        with(&other, 2, "abcdefghijklmnoq").unwrap();
        check(&folders[0], &other, 2).unwrap_err();
        assert_ne!(password(&folders[0]), password(&other));
    }

    #[test]
    fn only_the_owner_can_read_the_keys() {
        let folder = Folder::new("authority-modes");
        provide(&folder.wanted("main", &[1])).unwrap();
        for key in ["ca.key", "n1.key", "operator.key", "secret"] {
            let mode = fs::metadata(folder.0.join(key)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{key}");
        }
    }

    #[test]
    fn a_new_member_gets_a_certificate_of_the_same_ca_and_no_file_is_overwritten() {
        let folder = Folder::new("authority-later");
        provide(&folder.wanted("main", &[1])).unwrap();
        let before = fs::read(folder.0.join("n1.crt")).unwrap();
        let pairs = provide(&folder.wanted("main", &[1, 4])).unwrap();
        let kept: Vec<bool> = pairs.iter().map(|pair| pair.kept).collect();
        assert_eq!(kept, [true, true, true, false, false, true, true]);
        assert_eq!(fs::read(folder.0.join("n1.crt")).unwrap(), before);
        read(&folder.0, 4).unwrap();
    }

    #[test]
    fn the_ca_of_another_cluster_is_refused_and_no_file_is_created() {
        let folder = Folder::new("authority-foreign");
        provide(&folder.wanted("other", &[1])).unwrap();
        let why = provide(&folder.wanted("main", &[2])).unwrap_err().to_string();
        assert!(why.contains("not the CA of the cluster main"), "{why}");
        assert!(!folder.0.join("n2.crt").exists());
    }

    #[test]
    fn a_key_without_its_certificate_is_refused() {
        let folder = Folder::new("authority-half");
        provide(&folder.wanted("main", &[1])).unwrap();
        fs::remove_file(folder.0.join("n1.crt")).unwrap();
        let why = provide(&folder.wanted("main", &[1])).unwrap_err().to_string();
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
