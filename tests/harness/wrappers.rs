//! A per-host directory of PostgreSQL binaries, some of which are replaced by a wrapper script.
//!
//! The wrapper counts successful rewinds and base backups, and injects failures when the scenario
//! calls for them. If `notes/<program>.next` exists, the next invocation runs through that script.
//! The remaining binaries are links to the installed ones.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_host::postgres::Installation;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrappedProgram {
    Rewind,
    BaseBackup,
    Initdb,
}

impl WrappedProgram {
    pub const ALL: [Self; 3] = [Self::Rewind, Self::BaseBackup, Self::Initdb];

    fn file_name(self) -> &'static str {
        match self {
            Self::Rewind => "pg_rewind",
            Self::BaseBackup => "pg_basebackup",
            Self::Initdb => "initdb",
        }
    }
}

/// The directory with the programs of one host.
#[derive(Clone, Debug)]
pub struct Programs(pub PathBuf);

impl Programs {
    /// Writes the links and the wrappers.
    pub fn install(&self) -> io::Result<()> {
        let installed = Installation::find_any().map_err(io::Error::other)?;
        let real = installed.program("postgres");
        let real = real.parent().unwrap_or(Path::new("/"));
        fs::create_dir_all(&self.0)?;
        for entry in fs::read_dir(real)? {
            let name = entry?.file_name();
            let link = self.0.join(&name);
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
        let name = program.file_name();
        let (real, state_dir) = (real.display(), self.state_dir().display().to_string());
        let script = format!(
            "#!/bin/sh\n\
             case \"$*\" in *--version*) exec {real} \"$@\";; esac\n\
             if [ -e {state_dir}/{name}.fails ]; then\n\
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
             [ $code -eq 0 ] && echo done >>{state_dir}/{name}.done\n\
             exit $code\n"
        );
        fs::write(link, script)?;
        fs::set_permissions(link, fs::Permissions::from_mode(0o755))
    }

    fn state_dir(&self) -> PathBuf {
        self.0.join("notes")
    }

    /// Makes a program fail, or work again.
    pub fn fail(&self, program: WrappedProgram, on: bool) -> io::Result<()> {
        let flag = self.state_dir().join(format!("{}.fails", program.file_name()));
        if on { fs::write(flag, "") } else { fs::remove_file(flag) }
    }

    /// How often a program has succeeded so far.
    pub fn successes(&self, program: WrappedProgram) -> u64 {
        let file = self.state_dir().join(format!("{}.done", program.file_name()));
        fs::read_to_string(file).unwrap_or_default().lines().count() as u64
    }
}
