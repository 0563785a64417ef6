//! Third-party software that some tests need. The software is installed on first use, which
//! requires network access. For that reason, call these functions before a cluster enters its
//! namespaces. They return `None` if the test has to be skipped.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

use crate::{Postgres, outcome, skip, source_path};

/// Installs these Debian packages unless they are installed already.
#[must_use]
pub fn debian(packages: &[&str]) -> Option<()> {
    if outcome(Command::new("dpkg").arg("--status").args(packages)).is_ok() {
        return Some(());
    }
    install("RUNLEVEL=1 packages \"$@\"", packages).map(drop)
}

/// Installs a conda-forge package into a private directory, and returns its `bin`.
#[must_use]
pub fn conda(package: &str) -> Option<PathBuf> {
    let printed = install("provide_tools \"$@\" 2>&1 && echo \"$tools\"", &[package])?;
    printed.lines().last().map(PathBuf::from)
}

/// Calls the helpers in `ci/lib.sh`, one test at a time because apt allows no more.
fn install(script: &str, packages: &[&str]) -> Option<String> {
    let lock = File::open(source_path("ci/lib.sh")).expect("it is in the source tree");
    lock.lock().expect("files can be locked");
    let mut bash = Command::new("bash");
    bash.args(["-ec", &format!(". ci/lib.sh; {script}"), "install"]).args(packages);
    match outcome(bash.current_dir(source_path(""))) {
        Ok(printed) => Some(printed),
        Err(printed) => skip(&format!("cannot install {}: {printed}", packages.join(", "))),
    }
}

#[derive(Clone, Copy, Debug)]
pub struct PgBackRest {
    /// The 45 in 2.45.
    minor: u32,
}

impl PgBackRest {
    /// Installs it if it is missing.
    #[must_use]
    pub fn install() -> Option<Self> {
        debian(&["pgbackrest"])?;
        let version = crate::exits_with(0, Command::new("pgbackrest").arg("version"));
        let minor = version.trim().split('.').nth(1).and_then(|minor| minor.parse().ok());
        Some(Self { minor: minor.unwrap_or_else(|| panic!("unexpected version {version}")) })
    }

    /// Whether it can back up this major version of PostgreSQL.
    #[must_use]
    pub fn supports(self, major: u32) -> bool {
        let needs = match major {
            ..=15 => 41,
            16 => 46,
            17 => 53,
            18.. => 55,
        };
        self.minor >= needs
    }

    /// The PostgreSQL under test, or version 15 if this pgBackRest is too old for it, as Debian
    /// 12's is. `ci/tests/postgresql-19` runs the same tests with the newest versions of both.
    #[must_use]
    pub fn postgres(self) -> Option<Postgres> {
        let under_test = Postgres::under_test()?;
        if self.supports(under_test.major()) { Some(under_test) } else { Postgres::version("15") }
    }
}
