//! Uses `pg_waldump` to find record boundaries and the end of WAL.

use std::path::PathBuf;

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::ids::{Lsn, Timeline};
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::programs::run;

use super::parse_lsn;

/// The size of a WAL page.
const PAGE: u64 = 8_192;
/// The size of a page's header.
const SHORT_HEADER: u64 = 24;
/// The header size for the first page in a segment.
const LONG_HEADER: u64 = 40;

/// `pg_waldump` prints this text and an LSN when a record is incomplete or missing.
const INVALID_RECORD: &str = "error in WAL record at ";

/// The WAL files of a data directory.
pub(crate) struct WalReader<'a> {
    instance: &'a PostgresInstance,
    segment_bytes: u64,
}

impl<'a> WalReader<'a> {
    pub(crate) fn new(instance: &'a PostgresInstance, segment_bytes: u64) -> Self {
        Self { instance, segment_bytes }
    }

    /// Whether a complete record starts at the given LSN. Returns `true` if in doubt.
    pub(crate) async fn may_have_record(&self, timeline: Timeline, at: Lsn) -> bool {
        if at.0.is_multiple_of(PAGE) {
            // The record would begin after the page header.
            return true;
        }
        match self.first_record(timeline, at).await {
            Ok(printed) => record_length(&printed).is_some() && !printed.contains("skipping over"),
            Err(why) => !found_no_record(&why),
        }
    }

    /// Returns the end of the record that starts at the given LSN.
    pub(crate) async fn end_of_record(&self, timeline: Timeline, at: Lsn) -> Option<Lsn> {
        let printed = self.first_record(timeline, at).await.ok()?;
        let end = end_of_record(at, record_length(&printed)?, self.segment_bytes);
        // A SWITCH record occupies the rest of its file.
        let is_switch = printed.contains("desc: SWITCH");
        Some(if is_switch { Lsn(end.0.next_multiple_of(self.segment_bytes)) } else { end })
    }

    /// Finds the end of the readable WAL on `timeline`. The scan normally starts at the last
    /// checkpoint. If the timeline's `start_lsn` is later, the scan starts at the timeline's first
    /// segment instead.
    pub(crate) async fn end_of_wal(
        &self,
        timeline: Timeline,
        checkpoint: Lsn,
        start_lsn: Lsn,
    ) -> Result<Lsn, PostgresError> {
        let at = self.last_record(timeline, checkpoint, start_lsn).await?;
        // pg_waldump may have reported the first incomplete record instead of the last complete
        // one.
        Ok(self.end_of_record(timeline, at).await.unwrap_or(at))
    }

    /// Whether the WAL of `timeline` ends with a shutdown checkpoint. A primary writes this record
    /// last, so a standby that has received it has every commit.
    pub(crate) async fn ends_with_shutdown(
        &self,
        timeline: Timeline,
        checkpoint: Lsn,
        start_lsn: Lsn,
    ) -> Result<bool, PostgresError> {
        let at = self.last_record(timeline, checkpoint, start_lsn).await?;
        let printed = self.first_record(timeline, at).await;
        Ok(printed.is_ok_and(|printed| printed.contains("desc: CHECKPOINT_SHUTDOWN")))
    }

    /// The start of the last record on `timeline`.
    async fn last_record(
        &self,
        timeline: Timeline,
        checkpoint: Lsn,
        start_lsn: Lsn,
    ) -> Result<Lsn, PostgresError> {
        let from = if start_lsn > checkpoint { self.start_of_file(start_lsn) } else { checkpoint };
        let last = self.last_file(timeline, from);
        let last_record = match self.dump(timeline, from, last, &["--quiet"]).await {
            // The WAL extends to the very end of the last segment, so use the final record that
            // pg_waldump prints.
            Ok(_) => {
                let last_file = self.start_of_file(last).max(from);
                let printed = self.dump(timeline, last_file, last, &[]).await?;
                let at = printed.rsplit_once("lsn: ").and_then(|(_, rest)| rest.split(',').next());
                at.and_then(parse_lsn)
            }
            Err(why) => {
                let why = why.to_string();
                let at = why.split_once(INVALID_RECORD);
                at.and_then(|(_, rest)| rest.split(':').next()).and_then(parse_lsn)
            }
        };
        last_record.ok_or_else(|| {
            PostgresError::Transient(diagnostic!(
                "could not find the end of WAL on {} after {}: unexpected output from pg_waldump",
                timeline,
                from
            ))
        })
    }

    /// The first segment of a timeline starts with a copy of the previous timeline's WAL up to
    /// `start_lsn`. Returns whether part of that copy is missing. PostgreSQL prefers the newest
    /// timeline's segment, so recovery would stop at the gap even though the previous timeline's
    /// segment contains the missing WAL.
    pub(crate) async fn has_incomplete_first_file(
        &self,
        timeline: Timeline,
        start_lsn: Lsn,
    ) -> Result<bool, PostgresError> {
        // pg_waldump's error contains this text if the segment does not even have a header.
        const NO_HEADER: &str = "WAL segment size";
        let file = self.start_of_file(start_lsn);
        if file == start_lsn || !self.path(timeline, file).exists() {
            return Ok(false);
        }
        let up_to_start = ["--quiet", "--end", &start_lsn.to_string()];
        match self.dump(timeline, file, file, &up_to_start).await {
            Ok(_) => Ok(false),
            // No record starts in the copied part, so check the first record after it instead.
            Err(why) if found_no_record(&why) => {
                match self.first_record(timeline, start_lsn).await {
                    Ok(_) => Ok(false),
                    Err(why) if found_no_record(&why) => Ok(true),
                    Err(why) => Err(why),
                }
            }
            Err(why) => {
                let text = why.to_string();
                let is_incomplete = text.contains(INVALID_RECORD) || text.contains(NO_HEADER);
                if is_incomplete { Ok(true) } else { Err(why) }
            }
        }
    }

    /// What `pg_waldump` prints about the first record at or after `from`.
    async fn first_record(&self, timeline: Timeline, from: Lsn) -> Result<String, PostgresError> {
        // The record may span several segments.
        let last = self.last_file(timeline, from);
        self.dump(timeline, from, last, &["--limit", "1"]).await
    }

    /// Scans forward through consecutive segment files, and returns an LSN in the last segment
    /// before a gap.
    fn last_file(&self, timeline: Timeline, from: Lsn) -> Lsn {
        let mut last = from;
        while self.path(timeline, Lsn(last.0 + self.segment_bytes)).exists() {
            last.0 += self.segment_bytes;
        }
        last
    }

    /// Rounds an LSN down to the start of its segment.
    fn start_of_file(&self, at: Lsn) -> Lsn {
        Lsn(at.0 - at.0 % self.segment_bytes)
    }

    /// Runs `pg_waldump`, starting at `from` and stopping at the end of the segment that contains
    /// `last`.
    async fn dump(
        &self,
        timeline: Timeline,
        from: Lsn,
        last: Lsn,
        options: &[&str],
    ) -> Result<String, PostgresError> {
        let mut command = self.instance.command("pg_waldump");
        command.args(options).args(["--start", &from.to_string()]);
        // Without file names, pg_waldump reads the segment size from an arbitrary segment, and
        // fails if that segment is still empty.
        command.args([self.path(timeline, from), self.path(timeline, last)]);
        Ok(run(command).await?.stdout)
    }

    fn path(&self, timeline: Timeline, at: Lsn) -> PathBuf {
        let number = at.0 / self.segment_bytes;
        let per_name = (1 << 32) / self.segment_bytes;
        let name = format!("{:08X}{:08X}{:08X}", timeline.0, number / per_name, number % per_name);
        self.instance.data.join("pg_wal").join(name)
    }
}

/// Whether `pg_waldump` failed with "could not find a valid record after …".
fn found_no_record(why: &PostgresError) -> bool {
    why.to_string().contains("valid record")
}

/// Computes where a record ends, given its start and length. The result accounts for 8-byte
/// alignment and for any page headers inside the record.
fn end_of_record(start: Lsn, length: u64, segment_bytes: u64) -> Lsn {
    let mut at = start.0;
    let mut left = length;
    loop {
        let room = PAGE - at % PAGE;
        if left <= room {
            return Lsn((at + left).next_multiple_of(8));
        }
        left -= room;
        at += room;
        at += if at.is_multiple_of(segment_bytes) { LONG_HEADER } else { SHORT_HEADER };
    }
}

/// The total length of the first record that `pg_waldump` printed.
fn record_length(printed: &str) -> Option<u64> {
    let after = printed.split_once("len (rec/tot):")?.1;
    let total = after.split_once('/')?.1;
    total.split(',').next()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_record_includes_the_page_headers_that_it_crosses() {
        let segment = 16 << 20;
        assert_eq!(end_of_record(Lsn(0x150_0028), 114, segment), Lsn(0x150_00A0));
        // 20 bytes fit on the page; the rest follows the next page's header.
        assert_eq!(end_of_record(Lsn(2 * PAGE - 20), 114, segment), Lsn(2 * PAGE + 24 + 96));
        // At a segment boundary, the next page has a long header.
        assert_eq!(end_of_record(Lsn(segment - 20), 114, segment), Lsn(segment + 40 + 96));
    }

    #[test]
    fn the_length_of_a_record_is_parsed() {
        let line = "rmgr: XLOG        len (rec/tot):    114/   114, tx:          0, \
                    lsn: 0/1500028, prev 0/14FFFB0, desc: CHECKPOINT_SHUTDOWN";
        assert_eq!(record_length(line), Some(114));
        assert_eq!(record_length("nothing"), None);
    }
}
