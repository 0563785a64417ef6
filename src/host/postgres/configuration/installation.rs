//! Locates the PostgreSQL binaries and determines their version.

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, bail};
use parking_lot::Mutex;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};

/// The oldest supported major version. The node needs the `pg_rewind` features available in that
/// version, and must be able to change `primary_conninfo` without a restart.
const OLDEST_MAJOR: u32 = 14;

/// Why no usable PostgreSQL installation is available.
#[derive(Debug, thiserror::Error)]
pub enum InstallationError {
    /// None of the usual directories contains an installation.
    #[error(
        "could not find the PostgreSQL server binaries (looked for `initdb` in {looked}); install \
         the `postgresql` package, or set postgres.bin_dir"
    )]
    Missing {
        /// The directories that were searched.
        looked: String,
    },
    /// The extension is not installed. The node needs it to observe and fence the server.
    #[error(
        "the pg_replica extension is not installed for PostgreSQL {major}; install the package \
         postgresql-{major}-pg-replica (Debian, Ubuntu) or pg_replica_{major} (RPM)"
    )]
    NoExtension {
        /// PostgreSQL's major version.
        major: u32,
    },
    /// The configured installation is incomplete, broken or too old.
    #[error("cannot use PostgreSQL in {directory}: {why}")]
    Unusable {
        /// The configured binary directory.
        directory: String,
        /// What is wrong with the installation.
        why: String,
    },
}

/// The binaries of one PostgreSQL version. Clones share their state, so they all switch to the new
/// binaries after a major upgrade.
#[derive(Clone, Debug)]
pub struct Installation {
    /// The binary directory and the major version.
    binaries: Arc<Mutex<(PathBuf, u32)>>,
    /// Whether `postgres.bin_dir` is set, in which case no other installation may be used.
    is_configured: bool,
}

impl fmt::Display for Installation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PostgreSQL {}", self.major())
    }
}

impl ToDiagnostic for Installation {
    fn to_diagnostic(&self) -> Diagnostic {
        Diagnostic::public(self)
    }
}

impl Installation {
    /// Uses the binaries in `configured` if it is set. Otherwise, searches the Debian, PGDG RPM and
    /// conda locations, `PATH`, and `pg_config --bindir`. The version that created the data
    /// directory is preferred, followed by the newest version that has the extension installed.
    pub fn find(configured: Option<&Path>, data: Option<&Path>) -> Result<Self, InstallationError> {
        if let Some(directory) = configured {
            return Ok(Self { is_configured: true, ..Self::at(directory)? });
        }
        let data_major = data.and_then(|data| major_version_of(data).ok());
        Self::all()
            .max_by_key(|it| (Some(it.major()) == data_major, it.has_extension(), it.major()))
            .ok_or_else(|| {
                let mut directories = usual_directories();
                let patterns = ["/usr/lib/postgresql/*/bin", "/usr/pgsql-*/bin", "$PATH"];
                directories.extend(patterns.map(PathBuf::from));
                let looked: Vec<String> =
                    directories.iter().map(|f| f.display().to_string()).collect();
                InstallationError::Missing { looked: looked.join(", ") }
            })
    }

    /// Finds an installation for the demo and the tests: `PG_REPLICA_POSTGRES_BIN_DIR` if it is
    /// set, and otherwise the newest version.
    pub fn find_any() -> Result<Self, InstallationError> {
        let configured = std::env::var_os("PG_REPLICA_POSTGRES_BIN_DIR").map(PathBuf::from);
        Self::find(configured.as_deref(), None)
    }

    fn all() -> impl Iterator<Item = Self> {
        usual_directories().into_iter().filter_map(|directory| Self::at(&directory).ok())
    }

    /// Finds the installation for the given major version. The result may be the current
    /// installation.
    pub(crate) fn of_version(&self, major: u32) -> anyhow::Result<Self> {
        if major == self.major() {
            return Ok(self.clone());
        }
        if self.is_configured {
            bail!(
                "postgres.bin_dir points to {self}; install PostgreSQL {major}, remove that \
                 setting, and restart pg_replica"
            );
        }
        let found = Self::all().filter(|it| it.major() == major).max_by_key(Self::has_extension);
        found.with_context(|| {
            format!("PostgreSQL {major} is not installed; install it alongside {self}")
        })
    }

    /// The oldest installation that the node may use. This is useful when a server's version is not
    /// yet known, because newer versions accept all the connection options of older ones.
    pub(crate) fn oldest(&self) -> Self {
        let found = (!self.is_configured).then(|| Self::all().min_by_key(Self::major));
        found.flatten().unwrap_or_else(|| self.clone())
    }

    /// Switches this installation and all its clones to the binaries of `other`.
    pub(crate) fn change_to(&self, other: &Self) {
        let binaries = other.binaries.lock().clone();
        *self.binaries.lock() = binaries;
    }

    fn at(directory: &Path) -> Result<Self, InstallationError> {
        let unusable = |why: String| InstallationError::Unusable {
            directory: directory.display().to_string(),
            why,
        };
        let output = Command::new(directory.join("postgres"))
            .arg("--version")
            .output()
            .map_err(|error| unusable(format!("`postgres --version` failed: {error}")))?;
        for program in ["initdb", "pg_basebackup", "pg_rewind", "pg_controldata", "pg_waldump"] {
            if !directory.join(program).is_file() {
                return Err(unusable(format!("`{program}` is missing")));
            }
        }
        let printed = String::from_utf8_lossy(&output.stdout);
        let major = parse_major(&printed).ok_or_else(|| {
            unusable(format!("unexpected output from `postgres --version`: \"{}\"", printed.trim()))
        })?;
        if major < OLDEST_MAJOR {
            return Err(unusable(format!(
                "found PostgreSQL {major}, but pg_replica requires version {OLDEST_MAJOR} or later"
            )));
        }
        Ok(Self {
            binaries: Arc::new(Mutex::new((directory.to_owned(), major))),
            is_configured: false,
        })
    }

    /// The path of a binary, such as `pg_rewind`, in this installation.
    #[must_use]
    pub fn program(&self, name: &str) -> PathBuf {
        self.binaries.lock().0.join(name)
    }

    /// Whether the `pg_replica` extension, which implements the commit fence, is installed.
    #[must_use]
    pub fn has_extension(&self) -> bool {
        self.library_directories().iter().any(|directory| directory.join("pg_replica.so").exists())
    }

    /// Fails if the extension is missing. The error names the package to install.
    pub fn require_extension(&self) -> Result<(), InstallationError> {
        // If the directory layout is nonstandard, we cannot check, and leave it to PostgreSQL to
        // report a missing library.
        if self.has_extension() || self.library_directory().is_none() {
            return Ok(());
        }
        Err(InstallationError::NoExtension { major: self.major() })
    }

    /// PostgreSQL's `$libdir`, or `None` if it is in a nonstandard location.
    pub(crate) fn library_directory(&self) -> Option<PathBuf> {
        self.library_directories()
            .into_iter()
            .find(|directory| directory.join("plpgsql.so").exists())
    }

    /// The directory that contains `extension` and `tsearch_data`. Returns `None` if the
    /// installation has a nonstandard layout.
    pub(crate) fn share_directory(&self) -> Option<PathBuf> {
        let debian = format!("../../../share/postgresql/{}", self.major());
        let directories = self.below_prefix(&["share", "share/postgresql", "share/pgsql", &debian]);
        directories.iter().find(|it| it.join("postgres.bki").exists())?.canonicalize().ok()
    }

    /// The candidate locations for `$libdir`.
    fn library_directories(&self) -> Vec<PathBuf> {
        self.below_prefix(&["lib", "lib/postgresql", "lib64/pgsql"])
    }

    /// Resolves paths against the installation prefix. Like PostgreSQL, we derive the prefix from
    /// the location of the `postgres` binary, after following symbolic links.
    fn below_prefix(&self, directories: &[&str]) -> Vec<PathBuf> {
        let Ok(program) = fs::canonicalize(self.program("postgres")) else { return Vec::new() };
        let prefix = program.ancestors().nth(2).unwrap_or(Path::new("/"));
        directories.iter().map(|it| prefix.join(it)).collect()
    }

    /// The major version, which must match that of the data directory.
    #[must_use]
    pub fn major(&self) -> u32 {
        self.binaries.lock().1
    }

    /// Whether the role `pg_checkpoint` exists. Without it, only a superuser may run `CHECKPOINT`.
    pub(crate) fn has_checkpoint_role(&self) -> bool {
        self.major() >= 15
    }
}

/// The major version that created a data directory.
pub(crate) fn major_version_of(data: &Path) -> io::Result<u32> {
    let text = fs::read_to_string(data.join("PG_VERSION"))?;
    let major = text.trim().split('.').next().unwrap_or_default().parse();
    major.map_err(|_| io::Error::other(format!("invalid version number \"{}\"", text.trim())))
}

/// The directories to search. If two contain the same version, the later one takes precedence.
fn usual_directories() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut directories: Vec<_> =
        std::env::split_paths(&path).filter(|it| has_server(it)).collect();
    directories.reverse();
    directories.extend(std::env::var_os("CONDA_PREFIX").map(|it| Path::new(&it).join("bin")));
    directories.extend(packaged_directories(Path::new("/usr")));
    directories.extend(pg_config_bindir());
    directories
}

/// Relative paths are ignored, because they would depend on the working directory.
fn has_server(directory: &Path) -> bool {
    directory.is_absolute() && directory.join("initdb").is_file()
}

/// The binary directories of the Debian and PGDG RPM packages.
fn packaged_directories(usr: &Path) -> Vec<PathBuf> {
    let below = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
    let is_pgdg = |it: &fs::DirEntry| it.file_name().to_string_lossy().starts_with("pgsql-");
    let all = below(usr.into()).filter(is_pgdg).chain(below(usr.join("lib/postgresql")));
    all.map(|entry| entry.path().join("bin")).collect()
}

fn pg_config_bindir() -> Option<PathBuf> {
    let output = Command::new("pg_config").arg("--bindir").output().ok()?;
    let directory = String::from_utf8(output.stdout).ok()?;
    (!directory.trim().is_empty()).then(|| directory.trim().into())
}

/// The major version in `postgres (PostgreSQL) 15.18 (Debian …)`.
fn parse_major(version: &str) -> Option<u32> {
    let number = version.split_whitespace().nth(2)?;
    number.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_major_version_is_read_from_what_postgres_prints() {
        assert_eq!(parse_major("postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)\n"), Some(15));
        assert_eq!(parse_major("postgres (PostgreSQL) 18beta1"), Some(18));
        assert_eq!(parse_major("bash: no such file"), None);
    }

    #[test]
    fn the_directories_of_debian_and_of_pgdg_are_searched() {
        let usr = std::env::temp_dir().join(format!("pg_replica-usr-{}", std::process::id()));
        let expected =
            ["pgsql-17/bin", "lib/postgresql/15/bin"].map(|directory| usr.join(directory));
        for directory in expected.iter().chain([&usr.join("local/bin")]) {
            fs::create_dir_all(directory).unwrap();
        }
        let found = packaged_directories(&usr);
        fs::remove_dir_all(&usr).unwrap();
        assert_eq!(found, expected);
    }

    #[test]
    fn the_error_names_a_configured_directory_without_postgresql() {
        let error = Installation::find(Some(Path::new("/nowhere")), None).unwrap_err().to_string();
        assert!(error.starts_with("cannot use PostgreSQL in /nowhere"), "{error}");
    }
}
