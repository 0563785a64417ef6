//! PostgreSQL's programs in a folder of each host, some of them behind a wrapper script.
//!
//! The wrapper counts the successful rewinds and base backups, and makes a program fail if the
//! scenario says so. If there is a script `notes/<program>.next`, the wrapper lets that script
//! start the program, once. All other programs are links to the installed ones.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_host::postgres::Installation;

/// A program with a wrapper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrappedProgram {
    /// `pg_rewind`.
    Rewind,
    /// `pg_basebackup`.
    BaseBackup,
    /// `initdb`.
    Initdb,
}

impl WrappedProgram {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Rewind, Self::BaseBackup, Self::Initdb];

    fn file_name(self) -> &'static str {
        match self {
            Self::Rewind => "pg_rewind",
            Self::BaseBackup => "pg_basebackup",
            Self::Initdb => "initdb",
        }
    }

    /// The file with one line per success.
    fn count_file(self) -> &'static str {
        match self {
            Self::Rewind => "rewinds",
            Self::BaseBackup => "base-backups",
            Self::Initdb => "initdbs",
        }
    }
}

/// How often programs succeeded on a host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProgramCounts {
    /// Rewinds.
    pub rewinds: u64,
    /// Base backups.
    pub base_backups: u64,
}

/// The programs of one host.
#[derive(Clone, Debug)]
pub struct Programs {
    folder: PathBuf,
}

impl Programs {
    /// The programs in the folder of this host.
    #[must_use]
    pub fn of(host: &Path) -> Self {
        Self { folder: host.join("bin") }
    }

    /// The folder with the programs.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Writes the links and the wrappers.
    pub(super) fn install(&self) -> io::Result<()> {
        let installed = Installation::find_any().map_err(io::Error::other)?;
        let real = installed.program("postgres");
        let real = real.parent().unwrap_or(Path::new("/"));
        fs::create_dir_all(&self.folder)?;
        for entry in fs::read_dir(real)? {
            let name = entry?.file_name();
            let link = self.folder.join(&name);
            match WrappedProgram::ALL.iter().find(|program| name == program.file_name()) {
                Some(program) => self.wrap(&real.join(&name), &link, *program)?,
                None if !link.exists() => symlink(real.join(&name), link)?,
                None => {}
            }
        }
        // The wrapper runs under PostgreSQL's account.
        let state_dir = self.state_dir();
        fs::create_dir_all(&state_dir)?;
        fs::set_permissions(state_dir, fs::Permissions::from_mode(0o777))
    }

    fn wrap(&self, real: &Path, link: &Path, program: WrappedProgram) -> io::Result<()> {
        let (name, count_file) = (program.file_name(), program.count_file());
        let (real, state_dir) = (real.display(), self.state_dir().display().to_string());
        let script = format!(
            "#!/bin/sh\n\
             case \"$*\" in *--version*) exec {real} \"$@\";; esac\n\
             if [ -e {state_dir}/{count_file}-fail ]; then\n\
             echo 'failing on purpose' >&2\n\
             exit 1\n\
             fi\n\
             if [ -e {state_dir}/{name}.next ]; then\n\
             mv {state_dir}/{name}.next {state_dir}/{name}.used\n\
             bash {state_dir}/{name}.used {real} \"$@\"\n\
             else\n\
             {real} \"$@\"\n\
             fi\n\
             code=$?\n\
             [ $code -eq 0 ] && echo done >>{state_dir}/{count_file}\n\
             exit $code\n"
        );
        fs::write(link, script)?;
        fs::set_permissions(link, fs::Permissions::from_mode(0o755))
    }

    fn state_dir(&self) -> PathBuf {
        self.folder.join("notes")
    }

    /// Makes a program fail, or work again.
    pub fn fail(&self, program: WrappedProgram, on: bool) -> io::Result<()> {
        let flag = self.state_dir().join(format!("{}-fail", program.count_file()));
        if on { fs::write(flag, "") } else { fs::remove_file(flag) }
    }

    /// How often the programs succeeded so far.
    #[must_use]
    pub fn counts(&self) -> ProgramCounts {
        let count = |program: WrappedProgram| {
            let count_file = self.state_dir().join(program.count_file());
            let lines = fs::read_to_string(count_file).unwrap_or_default();
            lines.lines().count() as u64
        };
        ProgramCounts {
            rewinds: count(WrappedProgram::Rewind),
            base_backups: count(WrappedProgram::BaseBackup),
        }
    }
}
