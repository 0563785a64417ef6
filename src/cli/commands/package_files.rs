//! `pg_replica package-files`: generates man pages and shell completions for packaging.
#![allow(clippy::disallowed_methods, reason = "it runs only while a package is built")]

use std::fs::create_dir_all;
use std::io;
use std::path::PathBuf;

use clap::Args;
use clap_complete::{Shell, generate_to};

use super::help::command_line;
use crate::error::CliError;

/// The arguments of `pg_replica package-files`.
#[derive(Args)]
pub(super) struct PackageFilesArgs {
    /// Directory to write the files to.
    directory: PathBuf,
}

impl PackageFilesArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let directory = self.directory.display().to_string();
        self.write()
            .map_err(|why| CliError::failed(format!("could not write to {directory}: {why}")))
    }

    fn write(self) -> io::Result<()> {
        let manual = self.directory.join("man1");
        let completions = self.directory.join("completions");
        create_dir_all(&manual)?;
        create_dir_all(&completions)?;
        clap_mangen::generate_to(command_line(), manual)?;
        for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
            generate_to(shell, &mut command_line(), "pg_replica", &completions)?;
        }
        Ok(())
    }
}
