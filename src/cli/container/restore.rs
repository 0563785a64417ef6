//! When a container restores a backup, and when it creates an empty cluster.
//!
//! Both happen once, but the variables that ask for them stay in a Compose file or a Helm release
//! for years, and come back with every rollback or reinstallation. Two rules disarm them:
//!
//! - A cluster is created only if no newer backups exist that the operator has not named.
//! - Every member records which restore created its cluster, and any other restore is refused.

use clap::Parser;
use itertools::Itertools;
use pg_replica_host::postgres::StanzaSummary;
use pg_replica_protocol::health::Platform;
use tokio::runtime::Builder;

use crate::error::start_runtime;
use crate::service::restored::BackupChoice;

use super::become_member::CLUSTER;
use super::environment::Environment;
use super::{CliError, platform};

/// The options of `pg_replica restore` that `CLUSTER_RESTORE_OPTIONS` may contain.
#[derive(Parser)]
struct RestoreOptions {
    #[command(flatten)]
    choice: BackupChoice,
}

/// What the operator has to edit, which differs between the image and the chart.
struct SettingNames {
    time: &'static str,
    stanza: &'static str,
    ignore: &'static str,
    options: &'static str,
}

fn setting_names() -> SettingNames {
    match platform() {
        Platform::Kubernetes => SettingNames {
            time: "restore.time",
            stanza: "restore.stanza",
            ignore: "restore.ignoreStanzas",
            options: "restore.options",
        },
        Platform::Docker | Platform::Systemd => SettingNames {
            time: "CLUSTER_RESTORE",
            stanza: "CLUSTER_RESTORE_STANZA",
            ignore: "CLUSTER_RESTORE_IGNORE_STANZAS",
            options: "CLUSTER_RESTORE_OPTIONS",
        },
    }
}

/// The repository, without a choice of backup.
fn repository(environment: &Environment) -> Result<BackupChoice, CliError> {
    let ignored = environment.text_or("CLUSTER_RESTORE_IGNORE_STANZAS", "")?;
    Ok(BackupChoice {
        from: Some(environment.text_or("CLUSTER_RESTORE_FROM", "/var/lib/pgbackrest")?),
        ignore_stanzas: ignored.split(',').map(|name| name.trim().to_owned()).collect(),
        ..BackupChoice::default()
    })
}

/// The restore that the variables ask for, if any.
pub(super) fn requested(environment: &Environment) -> Result<Option<BackupChoice>, CliError> {
    let Some(time) = environment.text("CLUSTER_RESTORE")? else { return Ok(None) };
    let BackupChoice { from, ignore_stanzas, .. } = repository(environment)?;
    let from = from.unwrap_or_default();
    let options = environment.text_or("CLUSTER_RESTORE_OPTIONS", "")?;
    let words = ["restore", "--from", &from].into_iter().chain(options.split_whitespace());
    let RestoreOptions { mut choice } = RestoreOptions::try_parse_from(words)
        .map_err(|why| CliError::usage(format!("{}: {why}", setting_names().options)))?;
    if time != "latest" {
        choice.target_time = Some(time);
    }
    choice.stanza = environment.text("CLUSTER_RESTORE_STANZA")?.or(choice.stanza);
    choice.no_backups |= environment.is_true("CLUSTER_RESTORE_NO_BACKUPS")?;
    choice.ignore_stanzas.extend(ignore_stanzas);
    choice.only_if_newest = true;
    choice.config_members = true;
    Ok(Some(choice))
}

/// Identifies a restore by the options that determine its data.
pub(super) fn origin(choice: &BackupChoice) -> String {
    let targets = [&choice.target_time, &choice.target_lsn, &choice.target_name];
    let mut origin = targets.into_iter().flatten().next().map_or("latest", |it| it).to_owned();
    for (words, value) in [
        ("on timeline", &choice.target_timeline),
        ("from backup", &choice.backup),
        ("in stanza", &choice.stanza),
    ] {
        origin.extend(value.iter().map(|value| format!(" {words} {value}")));
    }
    origin
}

/// Fails if the variables ask for a restore other than the one that created the cluster. Carrying
/// on would report success although nothing was restored.
pub(super) fn check_origin(
    environment: &Environment,
    recorded: Option<&str>,
) -> Result<(), CliError> {
    let Some(wanted) = requested(environment)?.as_ref().map(origin) else { return Ok(()) };
    let history = match recorded {
        Some(recorded) if recorded == wanted => return Ok(()),
        Some(recorded) => format!("was restored to \"{recorded}\""),
        None => "was not created by a restore".into(),
    };
    Err(CliError::usage(format!(
        "cannot restore to \"{wanted}\", because the volumes already hold a cluster that \
         {history}\nHINT: To keep that cluster, unset {}. To restore, use new volumes; see \
         docs/tasks/restore.md.",
        setting_names().time
    )))
}

/// Refuses to create an empty database next to the backups of an earlier cluster. After the loss of
/// all volumes, applications would otherwise write to it as if nothing had happened.
pub(super) fn check_for_backups(environment: &Environment) -> Result<(), CliError> {
    let choice = repository(environment)?;
    if !choice.settings()?.backup.contains_key("repository") {
        return Ok(());
    }
    let SettingNames { time, stanza, ignore, .. } = setting_names();
    let found = start_runtime(Builder::new_current_thread())?.block_on(choice.existing(CLUSTER));
    let why = match found.map(Option::unwrap_or_default) {
        Ok(stanzas) if stanzas.is_empty() => return Ok(()),
        Ok(stanzas) => format!(
            "the repository already has backups\n  {}\nHINT: To restore one, set {time} to \
             `latest` or to a time, and choose with {stanza} if there are several. To create an \
             empty cluster, add {} to {ignore}.",
            stanzas.iter().join("\n  "),
            stanzas.iter().map(StanzaSummary::name).join(",")
        ),
        Err(why) => format!(
            "the repository could not be checked for backups: {why:#}\nHINT: Correct the \
             repository's settings, or create the cluster without them."
        ),
    };
    Err(CliError::usage(format!("refusing to create an empty cluster, because {why}")))
}

/// Adds how to pass the options that the messages of `pg_replica restore` mention.
pub(super) fn with_hint(why: anyhow::Error) -> CliError {
    let SettingNames { stanza, ignore, options, .. } = setting_names();
    CliError::failed(format!(
        "{why:#}\nHINT: In a container, --stanza is {stanza}, --ignore-stanzas is {ignore}, and \
         other options go into {options}."
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(variables: &[(&str, &str)], recorded: Option<&str>) -> Result<(), String> {
        check_origin(&Environment::with(variables), recorded).map_err(|error| error.message)
    }

    #[test]
    fn a_cluster_starts_without_a_restore_or_with_the_one_that_created_it() {
        let created = Some("latest in stanza main-1");
        assert_eq!(check(&[], None), Ok(()));
        assert_eq!(check(&[("CLUSTER_RESTORE_STANZA", "main-2")], created), Ok(()));
        let same = [
            ("CLUSTER_RESTORE", "latest"),
            ("CLUSTER_RESTORE_IGNORE_STANZAS", "main-2"),
            ("CLUSTER_RESTORE_OPTIONS", "--stanza main-1 -- --process-max=8"),
        ];
        assert_eq!(check(&same, created), Ok(()));
    }

    #[test]
    fn a_cluster_refuses_any_other_restore() {
        let latest = ("CLUSTER_RESTORE", "latest");
        assert!(check(&[latest], None).unwrap_err().contains("was not created by a restore"));
        for other in [
            ("CLUSTER_RESTORE", "2026-12-24 03:00+01"),
            ("CLUSTER_RESTORE_STANZA", "main-2"),
            ("CLUSTER_RESTORE_OPTIONS", "--target-timeline 3"),
            ("CLUSTER_RESTORE_OPTIONS", "--target-lsn 0/3000060"),
        ] {
            let refusal = check(&[latest, other], Some("latest")).unwrap_err();
            assert!(refusal.contains("was restored to \"latest\""), "{refusal}");
        }
    }
}
