//! The user's configuration files. No edit to these files may weaken the cluster's guarantees or
//! block an operation such as a failover.
//!
//! The server's `config_file` belongs to the node. It includes `postgresql.conf` and then
//! `pg_replica.conf`, so overwriting `postgresql.conf` from a template cannot remove the node's
//! settings.
//!
//! A single invalid line makes PostgreSQL reject a whole reload or fail to start. Each new version
//! of a file is therefore validated in a [`trial`]. The node keeps a copy of the last good version,
//! and PostgreSQL reads that copy while the user's file is broken. The copies are stored in the
//! data directory. If a base backup or rewind transfers a broken file, it therefore transfers the
//! good copy as well.

mod lines;
mod trial;

use std::path::PathBuf;
use std::{fs, io};

use crate::postgres::files::{
    append_to_file, blocking, briefly_blocking, make_directory, replace_file, sibling,
};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};

use super::instance::PostgresInstance;
use super::settings;

use lines::Line;

/// The subdirectory of the data directory that holds `config_file` and the last good copies.
pub(super) const DIRECTORY: &str = "pg_replica.d";

/// A user-managed configuration file in the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UserFile {
    Parameters,
    AlterSystem,
    Hba,
    Ident,
}

/// Why PostgreSQL would reject a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BrokenFile {
    pub(crate) file: UserFile,
    /// The path and line number of the error, which may be in an included file.
    pub(crate) place: String,
    /// The error message. It may quote the offending line, which could contain a password.
    pub(crate) why: String,
}

impl UserFile {
    pub(crate) const ALL: [Self; 4] = [Self::Parameters, Self::AlterSystem, Self::Hba, Self::Ident];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Parameters => "postgresql.conf",
            Self::AlterSystem => "postgresql.auto.conf",
            Self::Hba => "pg_hba.conf",
            Self::Ident => "pg_ident.conf",
        }
    }

    /// The last version that passed validation, if any.
    pub(crate) fn last_good(self, instance: &PostgresInstance) -> Option<String> {
        fs::read_to_string(self.copy(instance)).ok()
    }

    /// The current contents, whether valid or not. Empty if the file cannot be read.
    pub(crate) fn present(self, instance: &PostgresInstance) -> String {
        lines::text(&self.present_lines(instance))
    }

    /// Like [`Self::present`], but with the origin of each line.
    pub(super) fn present_lines(self, instance: &PostgresInstance) -> Vec<Line> {
        lines::read(instance, self).unwrap_or_default()
    }

    /// Returns the file's contents with includes expanded, or `None` if the file cannot be read.
    /// Rules added by the node are omitted.
    pub(crate) fn own_rules(self, instance: &PostgresInstance) -> Option<String> {
        lines::read_own(instance, self).ok().map(|lines| lines::text(&lines))
    }

    /// Whether the current contents have passed validation.
    pub(crate) fn is_good(self, instance: &PostgresInstance) -> bool {
        self.last_good(instance) == Some(self.present(instance))
    }

    pub(crate) fn has_parameters(self) -> bool {
        matches!(self, Self::Parameters | Self::AlterSystem)
    }

    pub(crate) fn copy(self, instance: &PostgresInstance) -> PathBuf {
        instance.data.join(DIRECTORY).join(format!("{}.good", self.name()))
    }
}

impl ToDiagnostic for BrokenFile {
    fn to_diagnostic(&self) -> Diagnostic {
        diagnostic!("{}: {}", Diagnostic::public(&self.place), self.why)
    }
}

impl BrokenFile {
    /// The message shown by `status`.
    pub(crate) fn sentence(&self) -> Diagnostic {
        diagnostic!(
            "{}; the last good version of {} stays in use until you fix the error and reload",
            self,
            Diagnostic::public(self.file.name())
        )
    }
}

/// Validates the files that have changed, saves copies of the good ones, and returns the broken
/// ones.
pub(crate) async fn check(instance: &PostgresInstance) -> io::Result<Vec<BrokenFile>> {
    let own = instance.clone();
    let read = move || {
        make_directory(&own.data.join(DIRECTORY))?;
        Ok(UserFile::ALL.map(|file| (file, lines::read(&own, file), file.last_good(&own))))
    };
    let mut broken = Vec::new();
    for (file, present, good) in briefly_blocking(read).await? {
        broken.extend(match present {
            Ok(present) if good == Some(lines::text(&present)) => None,
            Ok(present) => try_and_keep(instance, file, &present, good).await?,
            Err(unreadable) => Some(unreadable),
        });
    }
    if broken.iter().any(|it| it.file == UserFile::Hba) {
        update_configured_rules(instance).await?;
    }
    Ok(broken)
}

/// Rebuilds the good copy by combining the current settings with the last valid rules from
/// `pg_hba.conf`. This lets an operator revoke access through the `hba` cluster setting even while
/// the file contains a typo.
async fn update_configured_rules(instance: &PostgresInstance) -> io::Result<()> {
    let own = instance.clone();
    let read = move || {
        let configured = lines::configured_rules(&own).ok()?;
        let text = lines::text(&configured) + &fs::read_to_string(own_rules_copy(&own)).ok()?;
        (UserFile::Hba.last_good(&own).as_ref() != Some(&text)).then_some(text)
    };
    let Some(text) = blocking(move || Ok(read())).await? else { return Ok(()) };
    if trial::find_error(instance, UserFile::Hba, &text).await?.is_none() {
        replace_file(&UserFile::Hba.copy(instance), text.as_bytes())?;
    }
    Ok(())
}

/// This file holds the last valid rules from `pg_hba.conf`. It excludes rules that come from
/// settings.
fn own_rules_copy(instance: &PostgresInstance) -> PathBuf {
    instance.data.join(DIRECTORY).join("pg_hba.conf.own.good")
}

/// Fails if PostgreSQL would reject these rules for the `hba` cluster setting.
pub(crate) async fn check_rules(
    instance: &PostgresInstance,
    rules: &[String],
) -> Result<(), Diagnostic> {
    let text = rules.join("\n") + "\nlocal all all reject\n";
    let error = trial::find_error(instance, UserFile::Hba, &text).await;
    let error = error
        .map_err(|why| diagnostic!("could not validate the hba rules on this member: {}", why))?;
    error.map_or(Ok(()), |it| {
        Err(diagnostic!("invalid hba rule {}: {}", it.line.unwrap_or(1), it.why))
    })
}

/// Writes the server's `config_file`, and returns whether it has changed.
pub(crate) fn write_config_file(
    instance: &PostgresInstance,
    broken: &[BrokenFile],
) -> io::Result<bool> {
    let is_broken = broken.iter().any(|it| it.file == UserFile::Parameters);
    let uses_copy = is_broken && UserFile::Parameters.copy(instance).exists();
    let user_file = if uses_copy { "postgresql.conf.good" } else { "../postgresql.conf" };
    let text = format!(
        "# Written by pg_replica, which overwrites changes. Edit ../postgresql.conf instead.\n\
         include '{user_file}'\ninclude '../{}'\n",
        settings::FILE
    );
    instance.write_if_changed(&instance.config_file(), &text)
}

/// Replaces a broken parameter file with its last good version, and saves the broken version next
/// to it. Returns a warning for the operator, or `None` if there is no good version.
pub(crate) fn revert(instance: &PostgresInstance, file: UserFile) -> io::Result<Option<String>> {
    let Some(good) = file.last_good(instance) else { return Ok(None) };
    let name = file.name();
    let path = instance.data.join(name);
    let broken = instance.read_text(&path).unwrap_or_default();
    replace_file(&sibling(&path, "refused"), broken.as_bytes())?;
    replace_file(&path, good.as_bytes())?;
    Ok(Some(format!(
        "reverted {name} to its last good version; the invalid version was saved as \
         {name}.refused in the data directory"
    )))
}

/// Adds an include directive for the node's settings to `postgresql.conf`. This ensures that
/// commits still wait for standbys if someone starts the server manually. The node does not depend
/// on this, so errors such as a read-only file are ignored.
pub(crate) fn include_for_start_by_hand(instance: &PostgresInstance) {
    let file = instance.data.join(UserFile::Parameters.name());
    let include = format!("include_if_exists = '{}'", settings::FILE);
    if instance.read_text(&file).is_ok_and(|text| text.lines().all(|line| line != include)) {
        let _ = append_to_file(&file, format!("\n{include}\n").as_bytes());
    }
}

async fn try_and_keep(
    instance: &PostgresInstance,
    file: UserFile,
    present: &[Line],
    good: Option<String>,
) -> io::Result<Option<BrokenFile>> {
    let text = lines::text(present);
    let Some(error) = trial::find_error(instance, file, &text).await? else {
        if file == UserFile::Hba
            && let Some(own) = file.own_rules(instance).filter(|own| text.ends_with(own))
        {
            instance.write_if_changed(&own_rules_copy(instance), &own)?;
        }
        return replace_file(&file.copy(instance), text.as_bytes()).map(|()| None);
    };
    // For an invalid value, PostgreSQL does not report a line number, but it quotes part of the
    // line.
    let good = good.unwrap_or_default();
    let mut changed = present.iter().filter(|line| good.lines().all(|it| it != line.text));
    let quoted = error.why.split('"').nth(1);
    let culprit = error.line.and_then(|number| present.get(number.checked_sub(1)?));
    let culprit = culprit
        .or_else(|| changed.clone().rfind(|line| quoted.is_some_and(|it| line.text.contains(it))))
        .or_else(|| changed.next());
    let place = culprit.map_or(file.name(), |line| &line.place).to_owned();
    Ok(Some(BrokenFile { file, place, why: error.why }))
}
