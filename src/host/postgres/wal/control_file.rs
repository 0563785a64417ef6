//! Reads a data directory's control file by parsing the output of `pg_controldata`.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;

use anyhow::Context;
use parking_lot::Mutex;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{Lsn, SystemId, Timeline};
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::installation::major_version_of;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::briefly_blocking;
use crate::postgres::programs::{ChildPriority, run_at};

use super::parse_lsn;

/// The size of `pg_control`, which is the same in all versions.
const FILE_BYTES: u64 = 8_192;
/// PostgreSQL's `FirstNormalUnloggedLSN`.
const FIRST_FAKE_LSN: Lsn = Lsn(1_000);

/// The `pg_control` fields that the node needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ControlFile {
    pub(crate) system_id: SystemId,
    /// Whether the server was shut down cleanly.
    pub(crate) clean: bool,
    /// Whether the server was running as a primary and has not recorded a shutdown. It either
    /// crashed or is still running.
    pub(crate) crashed: bool,
    /// Whether the server was in recovery when the file was written.
    pub(crate) in_recovery: bool,
    /// The higher of the checkpoint timeline and the minimum recovery point's timeline.
    pub(crate) timeline: Timeline,
    /// The timeline of the last checkpoint.
    pub(crate) checkpoint_timeline: Timeline,
    /// Recovery has to replay WAL up to this point before the directory is consistent.
    pub(crate) min_recovery_point: (Timeline, Lsn),
    /// The start of the last checkpoint record.
    pub(crate) checkpoint: Lsn,
    /// Whether the last primary had `wal_level = logical`.
    pub(crate) is_logical: bool,
    /// Whether an unlogged index has advanced the fake LSN counter.
    pub(crate) has_used_fake_lsns: bool,
    /// The WAL segment size.
    pub(crate) segment_bytes: u64,
    /// Some parameters must be at least as high on a standby as on the primary. These are the
    /// primary's values.
    pub(crate) standby_minimums: Vec<(&'static str, u64)>,
    /// The values of the [`PAGE_FORMAT`] fields. Not every PostgreSQL version has all of them.
    pub(crate) page_format: BTreeMap<String, String>,
}

/// The fields that determine the on-disk format of tables and indexes.
const PAGE_FORMAT: [&str; 12] = [
    "Catalog version number",
    "Maximum data alignment",
    "Database block size",
    "Blocks per segment of large relation",
    "Maximum length of identifiers",
    "Maximum columns in an index",
    "Maximum size of a TOAST chunk",
    "Size of a large-object chunk",
    "Date/time type storage",
    "Float8 argument passing",
    "Data page checksum version",
    "Default char data signedness",
];

/// Maps `pg_controldata` labels to parameter names.
const STANDBY_MINIMUMS: [(&str, &str); 5] = [
    ("max_connections setting", "max_connections"),
    ("max_worker_processes setting", "max_worker_processes"),
    ("max_wal_senders setting", "max_wal_senders"),
    ("max_prepared_xacts setting", "max_prepared_transactions"),
    ("max_locks_per_xact setting", "max_locks_per_transaction"),
];

impl ControlFile {
    /// Reads the control file of the instance's data directory.
    ///
    /// While the server is starting or down, the node reads this file on every status poll. Running
    /// `pg_controldata` each time would slow down switchovers, so the result is cached until the
    /// file changes.
    pub(crate) async fn read(instance: &PostgresInstance) -> Result<Self, PostgresError> {
        /// The major version of `pg_controldata`, and the file's content.
        type Input = (u32, Vec<u8>);
        static LAST: Mutex<Option<(Input, ControlFile)>> = Mutex::new(None);
        let read_input = || {
            let file = instance.data.join("global/pg_control");
            let major = instance.installation.major();
            briefly_blocking(move || Ok((major, fs::read(file)?)))
        };

        let Ok(input) = read_input().await else { return Self::read_uncached(instance).await };
        if let Some((_, control)) = LAST.lock().as_ref().filter(|(known, _)| *known == input) {
            return Ok(control.clone());
        }
        let control = Self::read_uncached(instance).await?;
        if read_input().await.is_ok_and(|afterward| afterward == input) {
            *LAST.lock() = Some((input, control.clone()));
        }
        Ok(control)
    }

    async fn read_uncached(instance: &PostgresInstance) -> Result<Self, PostgresError> {
        let mut command = instance.command("pg_controldata");
        command.arg("-D").arg(&instance.data);
        // Run at the node's own priority. The node needs this output to check on the server, and a
        // primary loses its lease if that check takes too long.
        let printed = run_at(command, ChildPriority::Inherited).await;
        let is_distrusted = printed.as_ref().is_ok_and(|printed| {
            [&printed.stdout, &printed.stderr].iter().any(|it| it.contains("untrustworthy"))
        });
        let file = instance.data.join("global/pg_control");
        let is_lost = || {
            let size = file.metadata().map(|file| file.len());
            size.map_or_else(|error| error.kind() == ErrorKind::NotFound, |size| size < FILE_BYTES)
        };
        // `pg_controldata` also reports an intact file from another major version as untrustworthy.
        let is_own_version =
            || major_version_of(&instance.data).is_ok_and(|it| it == instance.installation.major());
        if (is_distrusted || (printed.is_err() && is_lost())) && is_own_version() {
            return Err(PostgresError::Permanent(diagnostic!("{} is damaged", file.display())));
        }
        Self::parse(&printed?.stdout)
            .map_err(|why| PostgresError::Transient(Diagnostic::private(format!("{why:#}"))))
    }

    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let fields: BTreeMap<&str, &str> = text
            .lines()
            .filter_map(|line| line.split_once(':'))
            .map(|(key, value)| (key.trim(), value.trim()))
            .collect();
        let field = |key: &str| {
            fields
                .get(key)
                .copied()
                .with_context(|| format!("pg_controldata did not print `{key}`"))
        };
        let invalid = |key: &str, value: &str| {
            format!("pg_controldata printed an invalid value for `{key}`: `{value}`")
        };
        let number = |key: &str| {
            let value = field(key)?;
            value.parse::<u64>().with_context(|| invalid(key, value))
        };
        let timeline = |key: &str| {
            u32::try_from(number(key)?)
                .map(Timeline)
                .with_context(|| format!("`{key}` is out of range"))
        };
        let lsn = |key: &str| {
            let value = field(key)?;
            parse_lsn(value).with_context(|| invalid(key, value))
        };
        let state = field("Database cluster state")?;
        let min_recovery_timeline = timeline("Min recovery ending loc's timeline")?;
        let checkpoint_timeline = timeline("Latest checkpoint's TimeLineID")?;
        Ok(Self {
            checkpoint_timeline,
            system_id: SystemId(number("Database system identifier")?),
            clean: matches!(state, "shut down" | "shut down in recovery"),
            crashed: matches!(state, "in production" | "in crash recovery"),
            in_recovery: matches!(state, "shut down in recovery" | "in archive recovery"),
            timeline: checkpoint_timeline.max(min_recovery_timeline),
            min_recovery_point: (min_recovery_timeline, lsn("Minimum recovery ending location")?),
            checkpoint: lsn("Latest checkpoint location")?,
            is_logical: field("wal_level setting").is_ok_and(|level| level == "logical"),
            has_used_fake_lsns: lsn("Fake LSN counter for unlogged rels").ok()
                != Some(FIRST_FAKE_LSN),
            segment_bytes: number("Bytes per WAL segment")?,
            page_format: PAGE_FORMAT
                .into_iter()
                .filter_map(|key| Some((key.to_owned(), field(key).ok()?.to_owned())))
                .collect(),
            standby_minimums: STANDBY_MINIMUMS
                .into_iter()
                .filter_map(|(key, name)| Some((name, number(key).ok()?)))
                .collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHUT_DOWN: &str = "\
pg_control version number:            1300
Database system identifier:           7575757575757575757
Database cluster state:               shut down
Latest checkpoint location:           0/1500028
Latest checkpoint's TimeLineID:       2
Minimum recovery ending location:     0/1600000
Min recovery ending loc's timeline:   3
Bytes per WAL segment:                16777216
";

    #[test]
    fn the_output_of_pg_controldata_is_parsed() {
        let control = ControlFile::parse(SHUT_DOWN).unwrap();
        assert_eq!(control.system_id, SystemId(7_575_757_575_757_575_757));
        assert!(control.clean && !control.in_recovery);
        assert_eq!((control.timeline, control.checkpoint), (Timeline(3), Lsn(0x150_0028)));
        assert_eq!(control.min_recovery_point, (Timeline(3), Lsn(0x160_0000)));
        let crashed = SHUT_DOWN.replace("shut down", "in production");
        let crashed = ControlFile::parse(&crashed).unwrap();
        assert!(!crashed.clean && crashed.crashed);
        let error = ControlFile::parse("Database system identifier: 7").unwrap_err().to_string();
        assert!(error.contains("Database cluster state"), "{error}");
    }

    #[test]
    fn the_minimums_for_standbys_are_parsed() {
        let settings = "wal_level setting:                    replica\n\
                        max_connections setting:              100\n\
                        max_prepared_xacts setting:           0\n";
        let control = ControlFile::parse(&(SHUT_DOWN.to_owned() + settings)).unwrap();
        let expected = [("max_connections", 100), ("max_prepared_transactions", 0)];
        assert_eq!(control.standby_minimums, expected);
    }
}
