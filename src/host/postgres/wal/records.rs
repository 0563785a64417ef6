//! Finds the WAL records at which a restore can stop: commits, restore points and promotions.
//!
//! The parser works on a stream, so an archived segment can be verified without a temporary file or
//! a matching version of `pg_waldump`. The layout of the page and record headers is the same in all
//! supported versions of PostgreSQL (`xlog_internal.h`, `xlogrecord.h`).

use std::fmt;
use std::str::FromStr;

use crc::{CRC_32_ISCSI, Crc};
use pg_replica_protocol::ids::{Lsn, UnixTime};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Iso8601;

use super::archive::start_of;

pub(crate) const PAGE_BYTES: usize = 8192;
const SHORT_PAGE_HEADER: usize = 24;
const LONG_PAGE_HEADER: usize = 40;
/// Set on a page that starts with the continuation of a record from the previous page.
const FIRST_IS_CONTRECORD: u16 = 1;
const RECORD_HEADER: usize = 24;
const RECORD_CRC_OFFSET: usize = 20;
const RECORD_ALIGNMENT: usize = 8;

const RM_XLOG: u8 = 0;
const RM_XACT: u8 = 1;

/// PostgreSQL's timestamp epoch, 2000-01-01, in Unix time.
const POSTGRES_EPOCH_MICROS: i64 = 946_684_800_000_000;

static CRC_32C: Crc<u32> = Crc::<u32>::new(&CRC_32_ISCSI);

/// Microseconds since the Unix epoch. [`UnixTime`] is too coarse for ordering commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Timestamp(pub(crate) i64);

impl Timestamp {
    pub(crate) const SECOND: i64 = 1_000_000;
    pub(crate) const MAX: Self = Self(i64::MAX);

    /// Returns the number of microseconds since `earlier`. The result can be negative.
    pub(crate) fn since(self, earlier: Self) -> i64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl From<UnixTime> for Timestamp {
    fn from(time: UnixTime) -> Self {
        Self(i64::try_from(time.0).unwrap_or(i64::MAX).saturating_mul(1_000))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nanos = i128::from(self.0) * 1_000;
        let at = OffsetDateTime::from_unix_timestamp_nanos(nanos);
        let Ok(at) = at else { return f.write_str("infinity") };
        let (hour, minute, second, micros) = at.to_hms_micro();
        write!(f, "{} {hour:02}:{minute:02}:{second:02}.{micros:06}+00", at.date())
    }
}

impl FromStr for Timestamp {
    type Err = <UnixTime as FromStr>::Err;

    /// Accepts the same formats as [`UnixTime`].
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let coarse = Self::from(text.parse::<UnixTime>()?);
        let compact = text.trim().replacen(' ', "T", 1).replace(' ', "");
        let exact = OffsetDateTime::parse(&compact, &Iso8601::PARSING).ok();
        // The fraction is parsed as a floating-point number, so it may be a nanosecond short.
        let micros = exact.map(|at| (at.unix_timestamp_nanos() + 1) / 1_000);
        Ok(micros.and_then(|micros| i64::try_from(micros).ok()).map_or(coarse, Self))
    }
}

/// A WAL record that is relevant to choosing a recovery target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WalRecord {
    /// Where the record begins.
    pub(crate) lsn: Lsn,
    pub(crate) kind: RecordKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// A commit, or a step of a two-phase commit.
    Commit(Timestamp),
    /// The first record of a timeline.
    Promotion(Timestamp),
    RestorePoint(Timestamp, String),
    /// The record after which a base backup is consistent.
    BackupEnd,
}

impl WalRecord {
    pub(crate) fn time(&self) -> Option<Timestamp> {
        match self.kind {
            RecordKind::Commit(time)
            | RecordKind::Promotion(time)
            | RecordKind::RestorePoint(time, _) => Some(time),
            RecordKind::BackupEnd => None,
        }
    }
}

/// The state of a [`RecordReader`] within the current segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SegmentState {
    /// The reader has not yet reached the end of the segment's records.
    #[default]
    Reading,
    /// The segment was closed by a WAL switch, so the WAL continues in the next segment.
    Switched,
    /// The segment has been recycled for future use, and still has its old contents.
    Unused,
    /// The WAL ends inside this segment.
    EndOfWal,
}

/// Parses segments page by page. A record may continue from one segment into the next.
#[derive(Default)]
pub(crate) struct RecordReader {
    /// The records found so far, to be drained by the caller.
    pub(crate) records: Vec<WalRecord>,
    /// The WAL segment size, or `None` until a valid segment has been read.
    pub(crate) segment_bytes: Option<u64>,
    pub(crate) state: SegmentState,
    /// Whether reading began in the middle of a record. That record may have been a commit.
    pub(crate) has_skipped_record: bool,
    /// The segment name, if the next page starts a new segment.
    new_segment: Option<String>,
    next_page: u64,
    record_lsn: Lsn,
    /// The part of the current record that has been read so far. For record types that we ignore,
    /// only the header is needed.
    record: Vec<u8>,
    missing_bytes: usize,
}

impl RecordReader {
    pub(crate) fn begin_segment(&mut self, name: &str) {
        self.new_segment = Some(name.to_owned());
        self.state = SegmentState::Reading;
    }

    pub(crate) fn read_page(&mut self, page: &[u8; PAGE_BYTES]) {
        if self.state != SegmentState::Reading {
            return;
        }
        let Some(mut offset) = self.read_page_header(page) else { return };
        let address = self.next_page;
        self.next_page += PAGE_BYTES as u64;
        while offset < PAGE_BYTES && self.state == SegmentState::Reading {
            if self.missing_bytes == 0 {
                self.record.clear();
                self.record_lsn = Lsn(address + offset as u64);
                self.missing_bytes = u32::from_ne_bytes(field(page, offset)) as usize;
                if self.missing_bytes < RECORD_HEADER {
                    self.missing_bytes = 0;
                    self.state = SegmentState::EndOfWal;
                    return;
                }
            }
            let length = self.missing_bytes.min(PAGE_BYTES - offset);
            self.append(&page[offset..offset + length]);
            offset = (offset + length).next_multiple_of(RECORD_ALIGNMENT);
        }
    }

    /// Parses the page header, and returns the offset at which to continue reading. Returns `None`
    /// if the page has an unexpected WAL address.
    fn read_page_header(&mut self, page: &[u8; PAGE_BYTES]) -> Option<usize> {
        let address = u64::from_ne_bytes(field(page, 8));
        let mut header = SHORT_PAGE_HEADER;
        if let Some(name) = self.new_segment.take() {
            header = LONG_PAGE_HEADER;
            let segment_bytes = u64::from(u32::from_ne_bytes(field(page, 32)));
            if segment_bytes == 0 || start_of(&name, segment_bytes) != Some(Lsn(address)) {
                self.state = SegmentState::Unused;
                return None;
            }
            self.segment_bytes = Some(segment_bytes);
        } else if address != self.next_page {
            self.state = SegmentState::EndOfWal;
            return None;
        }

        let is_continued = u16::from_ne_bytes(field(page, 2)) & FIRST_IS_CONTRECORD != 0;
        let rest = if is_continued { u32::from_ne_bytes(field(page, 16)) as usize } else { 0 };
        let has_beginning = address == self.next_page && rest == self.missing_bytes;
        self.next_page = address;
        if has_beginning {
            return Some(header);
        }
        self.missing_bytes = 0;
        self.has_skipped_record |= is_continued;
        Some(header + rest.next_multiple_of(RECORD_ALIGNMENT))
    }

    fn append(&mut self, bytes: &[u8]) {
        if self.record.len() < RECORD_HEADER || self.contents_matter() {
            self.record.extend_from_slice(bytes);
        }
        self.missing_bytes -= bytes.len();
        if self.missing_bytes == 0 && self.contents_matter() {
            self.finish_record();
        }
    }

    /// The resource manager and the type of the current record.
    fn record_type(&self) -> (u8, u8) {
        let manager = self.record[17];
        let mask = if manager == RM_XACT { 0x70 } else { 0xF0 };
        (manager, self.record[16] & mask)
    }

    fn contents_matter(&self) -> bool {
        matches!(
            self.record_type(),
            (RM_XACT, xact::COMMIT | xact::PREPARE | xact::COMMIT_PREPARED | xact::ABORT_PREPARED)
                | (RM_XLOG, xlog::SWITCH | xlog::BACKUP_END)
                | (RM_XLOG, xlog::RESTORE_POINT | xlog::END_OF_RECOVERY)
        )
    }

    fn finish_record(&mut self) {
        let mut checksum = CRC_32C.digest();
        checksum.update(&self.record[RECORD_HEADER..]);
        checksum.update(&self.record[..RECORD_CRC_OFFSET]);
        if checksum.finalize() != u32::from_ne_bytes(field(&self.record, RECORD_CRC_OFFSET)) {
            // The server was killed while writing this record.
            self.state = SegmentState::EndOfWal;
            return;
        }

        let data = main_data(&self.record[RECORD_HEADER..]);
        let time_at = |offset| {
            let micros = i64::from_ne_bytes(field(data, offset));
            Timestamp(micros.saturating_add(POSTGRES_EPOCH_MICROS))
        };
        let kind = match self.record_type() {
            (RM_XLOG, xlog::SWITCH) => {
                self.state = SegmentState::Switched;
                return;
            }
            (RM_XLOG, xlog::BACKUP_END) => RecordKind::BackupEnd,
            (RM_XLOG, xlog::END_OF_RECOVERY) => RecordKind::Promotion(time_at(0)),
            (RM_XLOG, xlog::RESTORE_POINT) => {
                let name = data.get(8..).unwrap_or_default().split(|byte| *byte == 0).next();
                let name = String::from_utf8_lossy(name.unwrap_or_default()).into_owned();
                RecordKind::RestorePoint(time_at(0), name)
            }
            (RM_XACT, xact::PREPARE) => RecordKind::Commit(time_at(xact::PREPARED_AT_OFFSET)),
            _ => RecordKind::Commit(time_at(0)),
        };
        self.records.push(WalRecord { lsn: self.record_lsn, kind });
    }
}

/// Record types from `pg_control.h`.
mod xlog {
    pub(super) const SWITCH: u8 = 0x40;
    pub(super) const BACKUP_END: u8 = 0x50;
    pub(super) const RESTORE_POINT: u8 = 0x70;
    pub(super) const END_OF_RECOVERY: u8 = 0x90;
}

/// Record types from `xact.h`.
mod xact {
    pub(super) const COMMIT: u8 = 0x00;
    pub(super) const PREPARE: u8 = 0x10;
    pub(super) const COMMIT_PREPARED: u8 = 0x30;
    pub(super) const ABORT_PREPARED: u8 = 0x40;
    pub(super) const PREPARED_AT_OFFSET: usize = 16;
}

/// Returns a record's main data by skipping the optional headers. The record must not have block
/// references.
fn main_data(body: &[u8]) -> &[u8] {
    const TOPLEVEL_XID: u8 = 252;
    const ORIGIN: u8 = 253;
    const DATA_LONG: u8 = 254;
    const DATA_SHORT: u8 = 255;
    match body {
        [TOPLEVEL_XID, _, _, _, _, rest @ ..] | [ORIGIN, _, _, rest @ ..] => main_data(rest),
        [DATA_LONG, _, _, _, _, data @ ..] | [DATA_SHORT, _, data @ ..] => data,
        _ => &[],
    }
}

/// Reads `N` bytes at `offset`, or returns zeros if the slice is too short.
fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    bytes.get(offset..).and_then(|rest| rest.first_chunk().copied()).unwrap_or([0; N])
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "000000010000000000000002";
    const START: u64 = 2 << 24;

    fn commit(seconds: i64, padding: usize) -> Vec<u8> {
        let micros = seconds * Timestamp::SECOND - POSTGRES_EPOCH_MICROS;
        let body = [&[255, 8][..], &micros.to_ne_bytes(), &vec![7; padding]].concat();
        let mut header = vec![0; RECORD_CRC_OFFSET];
        let length = u32::try_from(RECORD_HEADER + body.len()).unwrap();
        header[..4].copy_from_slice(&length.to_ne_bytes());
        header[17] = RM_XACT;
        let checksum = CRC_32C.checksum(&[&body[..], &header].concat());
        [&header[..], &checksum.to_ne_bytes(), &body].concat()
    }

    /// Lays out the records as the first pages of a segment.
    fn pages(records: &[Vec<u8>]) -> Vec<u8> {
        let mut wal = Vec::new();
        for record in records {
            for (written, byte) in record.iter().enumerate() {
                if wal.len() % PAGE_BYTES == 0 {
                    let rest = if written == 0 { 0 } else { record.len() - written };
                    let mut header = [0; LONG_PAGE_HEADER];
                    header[2..4].copy_from_slice(&u16::from(rest > 0).to_ne_bytes());
                    header[8..16].copy_from_slice(&(START + wal.len() as u64).to_ne_bytes());
                    header[16..20].copy_from_slice(&u32::try_from(rest).unwrap().to_ne_bytes());
                    header[32..36].copy_from_slice(&(1_u32 << 24).to_ne_bytes());
                    let length = if wal.is_empty() { LONG_PAGE_HEADER } else { SHORT_PAGE_HEADER };
                    wal.extend(&header[..length]);
                }
                wal.push(*byte);
            }
            wal.resize(wal.len().next_multiple_of(RECORD_ALIGNMENT), 0);
        }
        wal.resize(wal.len().next_multiple_of(PAGE_BYTES), 0);
        wal
    }

    fn read(name: &str, wal: &[u8]) -> (Vec<i64>, SegmentState) {
        let mut reader = RecordReader::default();
        reader.begin_segment(name);
        wal.as_chunks().0.iter().for_each(|page| reader.read_page(page));
        let times = reader.records.iter().filter_map(WalRecord::time);
        (times.map(|time| time.0 / Timestamp::SECOND).collect(), reader.state)
    }

    #[test]
    fn a_commit_is_found_wherever_a_page_boundary_splits_it() {
        for padding in (8_060..8_130).chain([20_000]) {
            let wal = pages(&[commit(1, padding), commit(2, 0), commit(3, 0)]);
            assert_eq!(read(NAME, &wal).0, [1, 2, 3], "with {padding} bytes before it");
        }
    }

    #[test]
    fn the_wal_ends_at_a_record_that_was_written_only_in_part() {
        let mut torn = commit(2, 0);
        torn[30] ^= 1;
        let wal = pages(&[commit(1, 0), torn, commit(3, 0)]);
        assert_eq!(read(NAME, &wal), (vec![1], SegmentState::EndOfWal));
    }

    #[test]
    fn a_recycled_segment_has_no_records() {
        let wal = pages(&[commit(1, 0)]);
        assert_eq!(read("000000010000000000000009", &wal), (vec![], SegmentState::Unused));
    }

    #[test]
    fn a_time_keeps_its_microseconds() {
        for micros in (0..1_000_000).step_by(997) {
            let time = Timestamp(1_798_000_059_000_000 + micros);
            assert_eq!(time.to_string().parse().ok(), Some(time));
        }
    }
}
