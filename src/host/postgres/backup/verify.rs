//! Runs `pgbackrest verify`, and interprets its output.

use anyhow::{Context, Result, ensure};
use itertools::Itertools;

use super::error::Cause;
use super::inventory::segment_held_by;
use super::repository::Repository;

/// The output of `pgbackrest verify`.
pub(super) struct Verification {
    /// The totals for each backup.
    summary: String,
    /// One line for each file that failed verification.
    log: String,
}

impl Repository {
    /// Verifies the whole stanza. If `only` names a backup, pgBackRest 2.55 or later verifies just
    /// that backup.
    pub(super) async fn verify(&self, only: Option<&str>) -> Result<Verification> {
        let mut command = self.command(&["verify", "--output=text", "--verbose"]);
        command.arg("--log-level-stderr=info");
        // Allow only one retry. pgBackRest waits 15 s per unreadable file before a second retry, so
        // a single truncated bundle on S3 could delay verification for hours.
        command.arg("--job-retry=1");
        if let Some(label) = only
            && self.run(self.command(&["help", "verify"])).await?.stdout.contains("--set ")
        {
            command.arg(format!("--set={label}"));
        }
        // The exit code is 0 even if files are damaged.
        let output = self.run(command).await.context("could not verify the backups")?;
        // Files appear to be missing if the repository was unmounted in the meantime.
        self.ensure_stanza_is_present().await?;
        let missing = output.log.lines().filter_map(|line| line.split_once("file missing '"));
        let paths = missing.map(|(_, path)| path.trim_end_matches('\''));
        for path in paths.unique_by(|path| path.split('/').next()).collect_vec() {
            let found = self.list(&format!("backup/{}/{path}", self.stanza), &[]).await?;
            ensure!(found.is_empty(), "the repository was unavailable during the verification");
        }
        Ok(Verification { summary: output.stdout, log: self.redact(&output.log) })
    }
}

impl Verification {
    /// Returns `None` if pgBackRest found no damage in this backup, but could not read all of it.
    pub(super) fn is_intact(&self, label: &str) -> Option<bool> {
        let (_, rest) = self.summary.split_once(&format!("backup: {label}, status: "))?;
        let totals = rest.split("backup: ").next().unwrap_or(rest);
        let has_any =
            |kind: &str| totals.split_once(kind).is_some_and(|(_, count)| !count.starts_with('0'));
        let is_damaged =
            ["missing: ", "checksum invalid: ", "size invalid: "].into_iter().any(has_any)
                || self.damage().any(|line| line.contains(&format!("{label}/")));
        if totals.starts_with("valid") { Some(true) } else { is_damaged.then_some(false) }
    }

    /// The first error that was not caused by damage.
    pub(super) fn read_error(&self) -> Option<&str> {
        let errors = self.log.lines().filter_map(|line| line.split_once("invalid result "));
        let mut errors = errors.map(|(_, error)| error);
        errors.find(|it| Cause::in_message(it) != Cause::Damage)
    }

    /// The names of the WAL segments that pgBackRest found to be corrupt.
    pub(super) fn corrupt_segments(&self) -> impl Iterator<Item = &str> {
        self.damage().flat_map(|line| line.split(['/', '\''])).filter_map(segment_held_by)
    }

    fn damage(&self) -> impl Iterator<Item = &str> {
        self.log.lines().filter(|line| {
            line.contains("invalid checksum")
                || line.contains("invalid size")
                || Cause::in_message(line) == Cause::Damage
        })
    }
}
