//! Reads the configuration file and checks the paths in it.
//!
//! Within `config`, only this module and `credentials` access the disk. Errors point to the line
//! that sets the offending path.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use pg_replica_host::account::Account;
use pg_replica_host::mounts::{self, Disks, is_mount_point};
use pg_replica_host::postgres::files::{replace_file, sibling};
use pg_replica_host::postgres::{Installation, PostgresInstance};
use rustix::fs::{Access, access};
use rustix::process::geteuid;
use serde_json::{Map, Value};

use super::credentials::{Credentials, token};
use super::entries::Overrides;
use super::error::{ConfigError, ConfigSource};
use super::{Address, Config, check, read};

/// The default configuration file locations, in search order.
pub const FILES: [&str; 2] = ["./pg_replica.toml", "/etc/pg_replica/pg_replica.toml"];

/// Maximum file size, so that a mistyped path cannot exhaust memory.
const FILE_MAX: u64 = 1 << 20;

/// A valid configuration, with the contents of the files that it refers to.
#[derive(Clone)]
pub struct LoadedConfig {
    /// The path that the configuration was read from.
    pub file: PathBuf,
    /// The validated values, with overrides applied.
    pub config: Config,
    /// The certificates for the node and for PostgreSQL.
    pub credentials: Credentials,
    /// The hash of the token in `api.token_file`; `None` if there is none.
    pub token_hash: Option<String>,
    /// A warning to display if the node fell back to the last good version of the file.
    pub notice: Option<String>,
}

impl LoadedConfig {
    /// The second half of [`load`], which checks the paths and reads the referenced files.
    pub(super) fn of(file: PathBuf, config: Config) -> Result<Self, ConfigError> {
        check::directories(&config, &resolved)?;
        check_bin_dir(&config)?;
        check_mount_point(&config)?;
        check_watchdog(&config)?;
        let credentials = Credentials::read(&config, None)?;
        let token_hash = token(&config)?;
        Ok(Self { file, config, credentials, token_hash, notice: None })
    }

    /// Saves a copy of the configuration file after a successful start. The node falls back to this
    /// copy if a later edit breaks the original.
    pub(crate) fn keep_as_last_good(&self) {
        if let (Some(copy), Ok(text)) = (last_good_file(), fs::read(&self.file)) {
            drop(replace_file(&copy, &text));
        }
    }

    /// Locates the PostgreSQL binaries and builds the instance configuration. Returns `None` on a
    /// witness.
    pub fn postgres_instance(&self) -> Result<Option<PostgresInstance>, ConfigError> {
        let config = &self.config;
        let postgres = &config.postgres;
        let (Some(data_dir), Some(address)) = (&postgres.data_dir, &config.me().postgres) else {
            return Ok(None);
        };
        let found = Installation::find(postgres.bin_dir.as_deref(), Some(data_dir));
        let found = found.and_then(|found| found.require_extension().map(|()| found));
        let installation =
            found.map_err(|error| config.error("postgres.bin_dir", error.to_string()))?;
        let user = geteuid().as_raw();
        let account = Account::named(&user.to_string()).ok_or_else(|| {
            let why = format!(
                "user ID {user} has no passwd entry, which PostgreSQL requires; create one"
            );
            config.error("postgres.user", why)
        })?;
        let keep_retained = postgres.keep_retained_days;
        let keep_retained = keep_retained.map(|days| Duration::from_hours(24 * days));
        Ok(Some(PostgresInstance {
            node: config.member,
            cluster: config.cluster.clone(),
            installation,
            data: data_dir.clone(),
            wal_parent: postgres.wal_dir.clone(),
            disks: config.disks(),
            home: config.home_dir(),
            listen: postgres.listen.clone().unwrap_or_else(|| default_listen(address)),
            port: address.port(),
            public_socket_directory: postgres.socket_dir.clone(),
            user: account.name,
            tls: self.credentials.tls.clone(),
            superuser: postgres.superuser.clone(),
            keep_retained,
            initdb_options: postgres.initdb_options.clone(),
            hba: postgres.hba.clone(),
            parameters: postgres.parameters.clone(),
            restrict_commands: postgres.restrict_commands,
        }))
    }
}

/// Returns the path of the last good copy of the configuration. The copy is available only under
/// systemd, because otherwise we would need a valid configuration to find the state directory. Root
/// must not read the copy, because the node's user can modify it.
pub(super) fn last_good_file() -> Option<PathBuf> {
    if geteuid().is_root() {
        return None;
    }
    let directory = std::env::var_os("STATE_DIRECTORY")?;
    Some(Path::new(&directory).join("last-good.toml"))
}

/// In containers and in plugin mode, the configuration file is stored next to the data directory.
pub(crate) fn file_beside_data() -> Option<PathBuf> {
    let directory = sibling(Path::new(&std::env::var_os("PGDATA")?), "pg_replica");
    Some(directory.join("pg_replica.toml")).filter(|file| file.exists())
}

/// Reads cluster settings from a TOML or JSON file. Errors do not quote the offending line, because
/// it may contain a secret.
pub(crate) fn read_settings_file(file: &Path) -> anyhow::Result<Map<String, Value>> {
    let name = file.display();
    let (text, _) = text_and_owner(file).with_context(|| name.to_string())?;
    if text.trim_start().starts_with('{') {
        return serde_json::from_str(&text).with_context(|| name.to_string());
    }
    toml::from_str(&text).map_err(|why| {
        let before = text.bytes().take(why.span().map_or(0, |it| it.start));
        let line = before.filter(|it| *it == b'\n').count() + 1;
        anyhow!("{name} line {line}: {}", why.message())
    })
}

/// The default includes `localhost`, so that local clients can connect.
fn default_listen(address: &Address) -> String {
    let host = address.host();
    if address.is_loopback() { host.to_owned() } else { format!("{host}, localhost") }
}

impl Config {
    /// Lists the directories to check for missing mounts. Symlinks are resolved where possible.
    pub(crate) fn disks(&self) -> Disks {
        let of_postgres = self.postgres.wal_dir.iter().chain(&self.postgres.data_dir);
        let directories = of_postgres.chain([&self.state_dir]).map(|directory| resolved(directory));
        Disks { directories: directories.collect(), record: self.state_dir.join(mounts::RECORD) }
    }
}

/// Reads the configuration in `file`, or in the first of [`FILES`] that exists.
pub fn load(file: Option<&Path>, overrides: &Overrides) -> Result<LoadedConfig, ConfigError> {
    let (file, config, _) = read_file(file, overrides)?;
    LoadedConfig::of(file, config)
}

/// The first half of [`load`], which reads only the file itself. Also returns the file's owner.
pub(super) fn read_file(
    file: Option<&Path>,
    overrides: &Overrides,
) -> Result<(PathBuf, Config, u32), ConfigError> {
    let file = match file {
        Some(file) => file.to_owned(),
        None => default_file()?,
    };
    let name = file.display().to_string();
    let (text, owner) = text_and_owner(&file).map_err(|why| {
        ConfigError::at(
            ConfigSource::File(name.clone()),
            format!("{why:#}; create a configuration file with `pg_replica init`"),
        )
    })?;
    Ok((file, read(&name, &text, overrides)?, owner))
}

fn check_watchdog(config: &Config) -> Result<(), ConfigError> {
    let Some(device) = &config.guard.watchdog else { return Ok(()) };
    let why = if !device.exists() {
        "does not exist; load a watchdog driver (`modprobe softdog` needs no special hardware)"
    } else if access(device, Access::WRITE_OK).is_err() {
        "is not writable by the user running pg_replica; grant access with a udev rule"
    } else {
        return Ok(());
    };
    let why = format!("`{}` {why}, or remove the line", device.display());
    Err(config.error("guard.watchdog", why))
}

fn default_file() -> Result<PathBuf, ConfigError> {
    let found =
        FILES.iter().map(PathBuf::from).find(|file| file.exists()).or_else(file_beside_data);
    found.ok_or_else(|| {
        ConfigError::at(
            ConfigSource::CommandLine,
            format!(
                "no configuration file found at {} or {}; create one with `pg_replica init`, or \
                 specify one with `--config FILE`",
                FILES[0], FILES[1]
            ),
        )
    })
}

pub(super) fn text_and_owner(file: &Path) -> anyhow::Result<(String, u32)> {
    let opened = File::open(file).context("could not open the file")?;
    let owner = opened.metadata().context("could not stat the file")?.uid();
    let mut bytes = Vec::new();
    opened.take(FILE_MAX + 1).read_to_end(&mut bytes).context("could not read the file")?;
    ensure!(
        bytes.len() as u64 <= FILE_MAX,
        "the file is longer than {FILE_MAX} bytes; check the path"
    );
    let text = String::from_utf8(bytes).map_err(|error| {
        let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
        anyhow!("line {line} is not valid UTF-8")
    })?;
    Ok((text, owner))
}

/// Resolves symlinks in the longest existing prefix of the path.
pub(crate) fn resolved(path: &Path) -> PathBuf {
    for ancestor in path.ancestors() {
        let Ok(target) = fs::canonicalize(ancestor) else { continue };
        return match path.strip_prefix(ancestor) {
            Ok(rest) if rest.as_os_str().is_empty() => target,
            Ok(rest) => target.join(rest),
            Err(_) => path.to_owned(),
        };
    }
    path.to_owned()
}

fn check_bin_dir(config: &Config) -> Result<(), ConfigError> {
    let Some(bin_dir) = &config.postgres.bin_dir else { return Ok(()) };
    Installation::find(Some(bin_dir), None).map(|_| ()).map_err(|error| {
        config.error(
            "postgres.bin_dir",
            format!(
                "{error}; correct the path, or remove the line to let pg_replica search for \
                 PostgreSQL"
            ),
        )
    })
}

/// A new base backup is written next to the data directory and then renamed into place. The rename
/// is impossible if the data directory is a mount point.
fn check_mount_point(config: &Config) -> Result<(), ConfigError> {
    let data_dir = config.postgres.data_dir.as_ref();
    let Some(data_dir) = data_dir.filter(|it| is_mount_point(it)) else { return Ok(()) };
    Err(config.error(
        "postgres.data_dir",
        format!(
            "{} is a mount point, so it cannot be replaced by a new base backup; use a \
             subdirectory instead",
            data_dir.display()
        ),
    ))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use pg_replica_node::api::token_hash;
    use pg_replica_node::certificate_authority::{CertificatePlan, provide};
    use pg_replica_protocol::ids::NodeId;

    use super::*;

    const SECRET: &str = "q7Lw0cXe5RmB2hTz9VkA4sYd8NfG1uJp\n";

    struct ConfigDirectory(PathBuf);

    impl ConfigDirectory {
        fn new(name: &str) -> Self {
            let directory =
                std::env::temp_dir().join(format!("config-{name}-{}", std::process::id()));
            let _ = fs::remove_dir_all(&directory);
            fs::create_dir_all(directory.join("data")).unwrap();
            let directory = Self(directory);
            directory.write("secret", SECRET, 0o600);
            directory
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.join(name)
        }

        fn write(&self, name: &str, text: impl AsRef<[u8]>, mode: u32) {
            fs::write(self.path(name), text).unwrap();
            fs::set_permissions(self.path(name), fs::Permissions::from_mode(mode)).unwrap();
        }

        /// Loads a configuration for member 1 with `lines` appended. `@` expands to the test
        /// directory.
        fn load(&self, lines: &str) -> Result<LoadedConfig, ConfigError> {
            let secret =
                if lines.starts_with("tls") { "" } else { "tls.secret_file = \"@/secret\"" };
            let text = format!(
                "cluster = \"main\"\nmember = 1\nstate_dir = \"@/state\"\n\
                 members.1 = {{ peers = \"127.0.0.1:1\", postgres = \"127.0.0.1:2\" }}\n\
                 postgres.data_dir = \"@/data\"\n{secret}\n{lines}\n"
            );
            self.write("node.toml", text.replace('@', &self.0.display().to_string()), 0o644);
            load(Some(&self.path("node.toml")), &Overrides::default())
        }

        #[track_caller]
        fn assert_refused(&self, lines: &str, line: usize, parts: &[&str]) {
            let Err(bad) = self.load(lines) else { panic!("expected a configuration error") };
            let error = bad.to_string();
            assert!(error.contains(&format!("node.toml:{line}:")), "expected line {line}: {error}");
            for part in parts {
                assert!(error.contains(part), "no `{part}` in: {error}");
            }
        }
    }

    impl Drop for ConfigDirectory {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    const TLS: &str = "tls = { ca = \"@/t/ca.crt\", cert = \"@/t/n1.crt\", key = \"@/t/n1.key\" }";

    fn certificates_for(directory: &ConfigDirectory, cluster: &str) {
        let wanted = CertificatePlan {
            cluster: cluster.into(),
            nodes: vec![NodeId(1), NodeId(2)],
            hosts: Vec::new(),
            directory: directory.path("t"),
            users: Vec::new(),
        };
        provide(&wanted).unwrap();
    }

    #[test]
    fn a_missing_or_unreadable_configuration_file_is_refused() {
        let directory = ConfigDirectory::new("absent");
        let error = |name: &str| {
            let loaded = load(Some(&directory.path(name)), &Overrides::default());
            loaded.err().expect("loading should fail").to_string()
        };
        assert!(error("none.toml").contains("could not open"), "{}", error("none.toml"));
        assert!(error("none.toml").contains("`pg_replica init`"));
        assert!(error("data").contains("could not read"), "{}", error("data"));
        directory.write("latin.toml", b"a = 1\nb = \"\xfc\"\n", 0o644);
        assert!(error("latin.toml").contains("line 2 is not valid UTF-8"));
        directory.write("long.toml", vec![b'#'; 2 << 20], 0o644);
        assert!(error("long.toml").contains("longer than 1048576 bytes"));
    }

    #[test]
    fn the_certificate_of_another_member_is_refused() {
        let directory = ConfigDirectory::new("tls");
        directory.assert_refused(
            TLS,
            7,
            &["ca.crt", "`pg_replica certs --cluster main --members 1`"],
        );
        certificates_for(&directory, "main");
        assert!(directory.load(TLS).is_ok());
        let other = TLS.replace("n1", "n2");
        directory.assert_refused(&other, 7, &["n2.crt", "n1.main.pg-replica"]);
        directory.assert_refused(&TLS.replace("n1.key", "n2.key"), 7, &["`pg_replica certs"]);
        directory.assert_refused(&TLS.replace("ca.crt", "ca.key"), 7, &["ca.key"]);
    }

    #[test]
    fn a_certificate_of_another_authority_is_refused() {
        let directory = ConfigDirectory::new("foreign");
        certificates_for(&directory, "main");
        fs::rename(directory.path("t"), directory.path("old")).unwrap();
        certificates_for(&directory, "main");
        fs::copy(directory.path("old/ca.crt"), directory.path("t/ca.crt")).unwrap();
        directory.assert_refused(TLS, 7, &["n1.crt"]);
    }

    #[test]
    fn a_secret_file_that_every_user_can_read_is_refused() {
        let directory = ConfigDirectory::new("secrets");
        certificates_for(&directory, "main");
        let key = directory.path("t/n1.key");
        fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
        directory.assert_refused(TLS, 7, &["accessible to all users", "chmod o="]);
        let line = "api.token_file = \"@/token\"";
        directory.assert_refused(line, 7, &["token", "could not open", "openssl rand"]);
        directory.write("token", "0123456789abcdef\n", 0o644);
        directory.assert_refused(line, 7, &["accessible to all users"]);
        directory.write("token", "short\n", 0o600);
        directory.assert_refused(line, 7, &["does not contain a valid token"]);
        directory.write("token", "0123456789abcdef\n", 0o640);
        assert_eq!(directory.load(line).unwrap().token_hash, Some(token_hash("0123456789abcdef")));
    }

    #[test]
    fn the_plan_for_postgresql_has_the_values_of_the_file() {
        let directory = ConfigDirectory::new("plan");
        let loaded = directory.load("postgres.parameters.work_mem = \"8MB\"").unwrap();
        // The test also runs on hosts without PostgreSQL.
        match loaded.postgres_instance() {
            Ok(plan) => {
                let plan = plan.unwrap();
                assert_eq!((plan.port, plan.listen.as_str()), (2, "127.0.0.1"));
                assert_eq!(plan.home, directory.path("state/home"));
                assert_eq!(plan.parameters["work_mem"], "8MB");
            }
            Err(bad) => {
                let bad = bad.to_string();
                let is_missing = ["could not find", "does not exist", "is not installed"]
                    .iter()
                    .any(|text| bad.contains(text));
                assert!(bad.contains("node.toml:") && is_missing, "{bad}");
            }
        }
    }

    #[test]
    fn a_missing_weak_or_unprotected_secret_is_refused() {
        let directory = ConfigDirectory::new("password");
        directory.write("secret", SECRET, 0o604);
        directory.assert_refused("", 6, &["accessible to all users"]);
        directory.write("secret", "a".repeat(32), 0o600);
        directory.assert_refused("", 6, &["too weak", "openssl rand"]);
        fs::remove_file(directory.path("secret")).unwrap();
        directory.assert_refused("", 6, &["No such file"]);
    }

    #[test]
    fn the_certificate_changes_only_if_the_secret_does() {
        let directory = ConfigDirectory::new("renewed");
        let LoadedConfig { config, mut credentials, .. } = directory.load("").unwrap();
        let mut renew = || {
            let new = Credentials::read(&config, Some(&credentials)).unwrap();
            credentials.replace(new)
        };
        assert!(!renew());
        directory.write("secret", format!("{SECRET}Z3bH6nQr0tWc8yEk5MxV2aSj7DgU4oLf"), 0o600);
        assert_eq!([renew(), renew()], [true, false]);
    }

    #[test]
    fn missing_programs_and_watchdog_devices_are_reported() {
        let directory = ConfigDirectory::new("missing");
        directory.assert_refused(
            "postgres.bin_dir = \"@/bin\"",
            7,
            &["remove the line to let pg_replica search"],
        );
        directory.assert_refused(
            "guard.watchdog = \"@/dog\"",
            7,
            &["does not exist", "modprobe softdog"],
        );
    }

    #[test]
    fn a_data_directory_that_is_a_mount_point_is_refused() {
        assert!(is_mount_point(Path::new("/proc")));
        let directory = ConfigDirectory::new("mounted");
        assert!(!is_mount_point(&directory.path("data")) && !is_mount_point(Path::new("/nowhere")));
        fs::remove_dir(directory.path("data")).unwrap();
        symlink("/proc", directory.path("data")).unwrap();
        directory.assert_refused("", 5, &["is a mount point"]);
    }

    #[test]
    fn a_symbolic_link_to_the_data_directory_is_followed() {
        let directory = ConfigDirectory::new("links");
        symlink(directory.path("data"), directory.path("state")).unwrap();
        directory.assert_refused("", 3, &["is inside the data directory"]);
        fs::remove_file(directory.path("state")).unwrap();
        assert!(directory.load("").is_ok());
    }
}
