//! The user's configuration files. They cannot change a promise, and cannot block a step.
//!
//! The server's `config_file` belongs to the node. It includes `postgresql.conf` and then
//! `pg_replica.conf`, so a template cannot remove the node's settings.
//!
//! One invalid line makes PostgreSQL refuse a whole reload or start. So each new version of a file
//! gets a [`trial`], and the node keeps the last version that has passed. PostgreSQL reads that
//! copy while the user's file is broken. The copies are in the data directory, because base backups
//! and rewinds bring broken files along, too.

mod lines;
mod trial;

use std::io::Write;
use std::path::PathBuf;
use std::{fs, io};

use crate::postgres::files::{blocking, briefly_blocking, replace_file, sibling};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};

use super::instance::{PostgresInstance, make_directory};
use super::settings;

use lines::Line;

/// The directory in the data directory with the server's `config_file` and the good copies.
pub(super) const DIRECTORY: &str = "pg_replica.d";

/// A file of the user's in the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UserFile {
    Parameters,
    AlterSystem,
    Hba,
    Ident,
}

/// Why PostgreSQL would refuse a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BrokenFile {
    pub(crate) file: UserFile,
    /// The path of that file or of an included file, and the line.
    pub(crate) place: String,
    /// It may quote the line, and so a password.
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

    /// The last version that has passed its trial; `None` if no version has.
    pub(crate) fn last_good(self, instance: &PostgresInstance) -> Option<String> {
        fs::read_to_string(self.copy(instance)).ok()
    }

    /// The present version, whether it is valid or not; empty if it cannot be read.
    pub(crate) fn present(self, instance: &PostgresInstance) -> String {
        lines::text(&self.present_lines(instance))
    }

    /// The same, with the origin of each line.
    pub(super) fn present_lines(self, instance: &PostgresInstance) -> Vec<Line> {
        lines::read(instance, self).unwrap_or_default()
    }

    /// The lines of the file and of those that it includes, without the rules that the node adds;
    /// `None` if it cannot be read.
    pub(crate) fn own_rules(self, instance: &PostgresInstance) -> Option<String> {
        lines::read_own(instance, self).ok().map(|lines| lines::text(&lines))
    }

    /// Whether the present version has passed its trial.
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
    /// The sentence for `status`.
    pub(crate) fn sentence(&self) -> Diagnostic {
        diagnostic!(
            "{}; the last good version of {} stays in use until you correct that and reload",
            self,
            Diagnostic::public(self.file.name())
        )
    }
}

/// Tries the files that have changed, keeps copies of the good ones, and returns the broken ones.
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

/// A typo in `pg_hba.conf` must not block a revocation in the cluster's setting `hba`. So the good
/// copy is rebuilt from the current settings and the last good rules of the file itself.
async fn update_configured_rules(instance: &PostgresInstance) -> io::Result<()> {
    let own = instance.clone();
    let read = move || {
        let configured = lines::configured_rules(&own).ok()?;
        let text = lines::text(&configured) + &fs::read_to_string(own_rules_copy(&own)).ok()?;
        (UserFile::Hba.last_good(&own).as_ref() != Some(&text)).then_some(text)
    };
    let Some(text) = blocking(move || Ok(read())).await? else { return Ok(()) };
    if trial::complaint_about(instance, UserFile::Hba, &text).await?.is_none() {
        replace_file(&UserFile::Hba.copy(instance), text.as_bytes())?;
    }
    Ok(())
}

/// Holds the part of the good copy that came from `pg_hba.conf` itself.
fn own_rules_copy(instance: &PostgresInstance) -> PathBuf {
    instance.data.join(DIRECTORY).join("pg_hba.conf.own.good")
}

/// Fails if PostgreSQL would refuse these rules in the cluster's setting `hba`.
pub(crate) async fn check_rules(
    instance: &PostgresInstance,
    rules: &[String],
) -> Result<(), Diagnostic> {
    let text = rules.join("\n") + "\nlocal all all reject\n";
    let complaint = trial::complaint_about(instance, UserFile::Hba, &text).await;
    let complaint =
        complaint.map_err(|why| diagnostic!("this member cannot check hba now: {}", why))?;
    complaint
        .map_or(Ok(()), |it| Err(diagnostic!("rule {} of hba: {}", it.line.unwrap_or(1), it.why)))
}

/// Writes the server's `config_file`, and returns whether it has changed.
pub(crate) fn write_config_file(
    instance: &PostgresInstance,
    broken: &[BrokenFile],
) -> io::Result<bool> {
    let is_broken = broken.iter().any(|it| it.file == UserFile::Parameters);
    let uses_copy = is_broken && UserFile::Parameters.copy(instance).exists();
    let of_user = if uses_copy { "postgresql.conf.good" } else { "../postgresql.conf" };
    let text = format!(
        "# Written by pg_replica, which overwrites changes. Edit ../postgresql.conf instead.\n\
         include '{of_user}'\ninclude '../{}'\n",
        settings::FILE
    );
    instance.write_if_changed(&instance.config_file(), &text)
}

/// Replaces a broken file of parameters with its last good version, and keeps the broken one beside
/// it. Returns a warning for the operator; `None` if there is no good version.
pub(crate) fn revert(instance: &PostgresInstance, file: UserFile) -> io::Result<Option<String>> {
    let Some(good) = file.last_good(instance) else { return Ok(None) };
    let name = file.name();
    let path = instance.data.join(name);
    let broken = instance.read_text(&path).unwrap_or_default();
    replace_file(&sibling(&path, "refused"), broken.as_bytes())?;
    replace_file(&path, good.as_bytes())?;
    Ok(Some(format!(
        "reverted {name} to its last good version; the version that PostgreSQL refuses is now \
         {name}.refused in the data directory"
    )))
}

/// Makes a server that somebody starts by hand read the node's settings, too: its commits then wait
/// for standbys. The node does not depend on this, so the file may be read-only.
pub(crate) fn include_for_start_by_hand(instance: &PostgresInstance) {
    let file = instance.data.join(UserFile::Parameters.name());
    let include = format!("include_if_exists = '{}'", settings::FILE);
    if instance.read_text(&file).is_ok_and(|text| text.lines().all(|line| line != include))
        && let Ok(mut file) = fs::OpenOptions::new().append(true).open(file)
    {
        let _ = file.write_all(format!("\n{include}\n").as_bytes());
    }
}

async fn try_and_keep(
    instance: &PostgresInstance,
    file: UserFile,
    present: &[Line],
    good: Option<String>,
) -> io::Result<Option<BrokenFile>> {
    let text = lines::text(present);
    let Some(complaint) = trial::complaint_about(instance, file, &text).await? else {
        if file == UserFile::Hba
            && let Some(own) = file.own_rules(instance).filter(|own| text.ends_with(own))
        {
            instance.write_if_changed(&own_rules_copy(instance), &own)?;
        }
        return replace_file(&file.copy(instance), text.as_bytes()).map(|()| None);
    };
    // PostgreSQL names no line for an invalid value, but it quotes a part of that line.
    let good = good.unwrap_or_default();
    let mut changed = present.iter().filter(|line| good.lines().all(|it| it != line.text));
    let quoted = complaint.why.split('"').nth(1);
    let culprit = complaint.line.and_then(|number| present.get(number.checked_sub(1)?));
    let culprit = culprit
        .or_else(|| changed.clone().rfind(|line| quoted.is_some_and(|it| line.text.contains(it))))
        .or_else(|| changed.next());
    let place = culprit.map_or(file.name(), |line| &line.place).to_owned();
    Ok(Some(BrokenFile { file, place, why: complaint.why }))
}
