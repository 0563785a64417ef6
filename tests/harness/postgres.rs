//! Finds the local PostgreSQL versions, the user to run them as, and free ports.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pg_replica_host::account::Account;
use pg_replica_host::ports;
use pg_replica_host::postgres::Installation;

use crate::{skip, source_path};

/// One version of PostgreSQL, with our extension. The constructors return `None` if the test has to
/// be skipped.
#[derive(Clone, Debug)]
pub struct Postgres(pub Installation);

impl Postgres {
    /// The version that `PG_REPLICA_POSTGRES_BIN_DIR` names. Cargo's runner,
    /// `.cargo/with-postgres`, sets either that variable or `WITHOUT_POSTGRES`.
    #[must_use]
    pub fn under_test() -> Option<Self> {
        if std::env::var_os("WITHOUT_POSTGRES").is_some() {
            return skip("there is no PostgreSQL");
        }
        match Installation::find_any() {
            Ok(installation) => Some(Self(installation)),
            Err(error) => panic!("{error}; WITHOUT_POSTGRES=1 skips these tests"),
        }
    }

    /// A major version such as `14`, which is downloaded once, or the absolute path of a directory
    /// with PostgreSQL's binaries.
    #[must_use]
    pub fn version(version: &str) -> Option<Self> {
        Self::under_test()?;
        if version.starts_with('/') {
            return Some(Self::at(Path::new(version)));
        }
        let mut provide = Command::new(source_path(".cargo/provide-postgres"));
        let output = provide.arg(version).stderr(Stdio::inherit()).output().expect("it is there");
        if !output.status.success() {
            return skip(&format!("PostgreSQL {version} cannot be downloaded"));
        }
        Some(Self::at(Path::new(String::from_utf8_lossy(&output.stdout).trim())))
    }

    /// The binaries in this directory.
    #[must_use]
    pub fn at(bin_dir: &Path) -> Self {
        Self(Installation::find(Some(bin_dir), None).unwrap_or_else(|error| panic!("{error}")))
    }

    /// A copy of this installation in `directory`, without our extension.
    #[must_use]
    pub fn without_extension(&self, directory: &crate::Directory) -> Self {
        let copy = directory.create("postgres");
        let bin_dir = self.bin_dir();
        let prefix = bin_dir.ancestors().find(|it| it.join("share").exists());
        let prefix = prefix.expect("`provide-postgres` has made the installation").join(".");
        crate::exits_with(0, Command::new("cp").arg("-a").arg(prefix).arg(&copy));
        crate::exits_with(
            0,
            Command::new("find").args([&copy, "-name", "pg_replica.so", "-delete"]),
        );
        Self::at(&Path::new(&copy).join("bin"))
    }

    #[must_use]
    pub fn major(&self) -> u32 {
        self.0.major()
    }

    #[must_use]
    pub fn program(&self, name: &str) -> PathBuf {
        self.0.program(name)
    }

    /// The directory with its binaries.
    #[must_use]
    pub fn bin_dir(&self) -> PathBuf {
        self.program("postgres").parent().expect("a binary is in a directory").to_owned()
    }

    /// The answer of `pg_config` to an option such as `--pkglibdir`.
    #[must_use]
    pub fn config(&self, option: &str) -> String {
        crate::exits_with(0, Command::new(self.program("pg_config")).arg(option)).trim().to_owned()
    }
}

/// The account that runs the nodes and PostgreSQL if the test itself runs as root.
#[must_use]
pub fn account() -> Option<Account> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    // The nodes read the same variable. `.cargo/with-postgres` sets it if there is no `postgres`.
    let name = std::env::var("PG_REPLICA_POSTGRES_USER").unwrap_or_else(|_| "postgres".into());
    Some(Account::named(&name).unwrap_or_else(|| panic!("the account {name} does not exist")))
}

/// Different ports on which no process listens.
#[must_use]
pub fn free_ports<const COUNT: usize>() -> [u16; COUNT] {
    let free = ports::free(COUNT).expect("there are free ports");
    free.try_into().expect("`free` returns as many ports as requested")
}
