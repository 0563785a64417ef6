//! A black-box check of I7. If an acknowledged row is missing at the end of a run, it must still be
//! in the WAL on the host that acknowledged it. That WAL must either be in use or have been
//! retained. If it was retained, the operator must have been notified first.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use pg_replica_protocol::ids::{Lsn, NodeId, Timeline};
use sim::record::facts::Row;

use crate::cluster_under_test::ClusterUnderTest;
use crate::world::evidence::{Evidence, FinalRows};
use crate::world::sql::parse_lsn;

/// The size of a WAL segment.
const SEGMENT: u64 = 16 << 20;
/// The size of a WAL page.
const PAGE: u64 = 8 << 10;
/// The length of a page header.
const HEADER: usize = 24;
/// The length of the page header at the start of a segment.
const LONG_HEADER: usize = 40;
/// How far the row may be before the LSN that its client got: each table and index may have been
/// written as a full-page image.
const BEHIND: usize = 4 * (PAGE as usize);

/// All WAL segments on a host, wherever they are.
struct WalFiles {
    node: NodeId,
    data_dir: PathBuf,
    /// The segments by name.
    files: BTreeMap<String, Vec<PathBuf>>,
    /// The WAL ranges that were announced to the operator before they were retained.
    announced: Vec<(Lsn, Option<Lsn>)>,
}

/// Describes the first lost row that its host has not preserved. A host whose disk was lost, or
/// that the operator purged, is not responsible for its rows.
pub(super) fn destroyed(
    cluster: &dyn ClusterUnderTest,
    evidence: &Evidence,
    last: &FinalRows,
) -> Option<String> {
    let rows: BTreeSet<Row> = last.rows.iter().map(|(row, _)| *row).collect();
    let mut excused = evidence.purged.clone();
    excused.extend(evidence.disks_lost.iter().map(|(node, _)| *node));
    let mut hosts: BTreeMap<NodeId, WalFiles> = BTreeMap::new();
    let lost = evidence.acks.iter().filter(|ack| !rows.contains(&ack.row));
    lost.filter(|ack| !excused.contains(&ack.server)).find_map(|ack| {
        let files = hosts.entry(ack.server).or_insert_with(|| WalFiles::of(cluster, ack.server));
        files.check(ack.row, ack.timeline, ack.lsn).err()
    })
}

impl WalFiles {
    fn of(cluster: &dyn ClusterUnderTest, node: NodeId) -> Self {
        let mut files = BTreeMap::new();
        collect(&cluster.directory(node), &mut files);
        let log = fs::read_to_string(cluster.node_log(node)).unwrap_or_default();
        Self {
            node,
            data_dir: cluster.data_dir(node),
            files,
            announced: log.lines().filter_map(announced).collect(),
        }
    }

    fn check(&self, row: Row, timeline: Timeline, lsn: Lsn) -> Result<(), String> {
        let Self { node, .. } = self;
        let name = segment(timeline, lsn.0.saturating_sub(1));
        let segments = self.files.get(&name).map_or(&[][..], Vec::as_slice);
        let mut containing = segments
            .iter()
            .filter(|file| contains_row(file, timeline, lsn, row).unwrap_or(false))
            .peekable();
        if containing.peek().is_none() {
            return Err(format!(
                "{node} acknowledged {row:?} at {lsn} of {timeline}. The row is lost, and none of \
                 the {} WAL segments {name} on its host contains it",
                segments.len()
            ));
        }
        let announced =
            |(from, to): &(Lsn, Option<Lsn>)| *from < lsn && to.is_none_or(|to| lsn <= to);
        if containing.any(|file| file.starts_with(&self.data_dir))
            || self.announced.iter().any(announced)
        {
            return Ok(());
        }
        Err(format!(
            "{node} acknowledged {row:?} at {lsn} of {timeline}. The row is lost, and its WAL was \
             retained without notice; announced ranges: {:?}",
            self.announced
        ))
    }
}

/// Finds every file in a directory that is named like a WAL segment.
fn collect(directory: &Path, files: &mut BTreeMap<String, Vec<PathBuf>>) {
    let Ok(entries) = fs::read_dir(directory) else { return };
    for entry in entries.flatten() {
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            collect(&path, files);
            continue;
        }
        let name = name.strip_suffix(".partial").unwrap_or(&name);
        if name.len() == 24 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            files.entry(name.to_owned()).or_default().push(path);
        }
    }
}

/// The name of the segment that contains this byte of the WAL.
fn segment(timeline: Timeline, byte: u64) -> String {
    let (number, of_one) = (byte / SEGMENT, (1 << 32) / SEGMENT);
    format!("{:08X}{:08X}{:08X}", timeline.0, number / of_one, number % of_one)
}

/// Whether a segment contains the row shortly before this LSN. The pages belong to this timeline or
/// to an earlier one, because a new timeline begins with a copy of the last segment before it.
fn contains_row(file: &Path, timeline: Timeline, lsn: Lsn, row: Row) -> io::Result<bool> {
    let file = File::open(file)?;
    let (mut bytes, mut end) = (Vec::new(), lsn.0);
    while bytes.len() < BEHIND {
        let begin = end.saturating_sub(1) / PAGE * PAGE;
        let mut page = vec![0; usize::try_from(end - begin).unwrap_or_default()];
        file.read_exact_at(&mut page, begin % SEGMENT)?;
        let number = |at: usize, length: usize| {
            let bytes = page.get(at..at + length).unwrap_or_default();
            bytes.iter().rev().fold(0_u64, |sum, byte| (sum << 8) | u64::from(*byte))
        };
        if number(8, 8) != begin || !(1..=timeline.0.into()).contains(&number(4, 4)) {
            break;
        }
        let is_first = begin.is_multiple_of(SEGMENT);
        let header = if is_first { LONG_HEADER } else { HEADER };
        bytes.splice(0..0, page.get(header..).unwrap_or_default().iter().copied());
        if is_first && bytes.len() < BEHIND {
            // The record may begin in the previous segment, which was kept together with this one.
            return Ok(true);
        }
        end = begin;
    }
    let wanted = [u64::from(row.client).to_le_bytes(), row.number.to_le_bytes()].concat();
    Ok(bytes.windows(wanted.len()).any(|window| window == wanted))
}

/// Reads the WAL range from the log line that announces it to the operator.
fn announced(line: &str) -> Option<(Lsn, Option<Lsn>)> {
    let (from, rest) = line.split_once("WAL from ")?.1.split_once(" to ")?;
    let (to, _) = rest.split_once(" may exist nowhere else")?;
    Some((parse_lsn(from)?, if to == "its end" { None } else { Some(parse_lsn(to)?) }))
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::ha::Divergence;

    use super::*;

    const ROW: Row = Row { client: 3, number: 7_000 };

    /// A WAL segment with one page of this timeline, and this row right before the LSN.
    fn file(directory: &Path, timeline: u32, at: Lsn, row: Row) -> PathBuf {
        fs::create_dir_all(directory).unwrap();
        let page = at.0 - at.0 % PAGE;
        let mut bytes = vec![0; usize::try_from(page % SEGMENT).unwrap()];
        bytes.extend([0; 4]);
        bytes.extend(timeline.to_le_bytes());
        bytes.extend(page.to_le_bytes());
        bytes.resize(usize::try_from(at.0 % SEGMENT).unwrap() - 16, 0xaa);
        bytes.extend(u64::from(row.client).to_le_bytes());
        bytes.extend(row.number.to_le_bytes());
        let path = directory.join(segment(Timeline(2), at.0));
        fs::write(&path, bytes).unwrap();
        path
    }

    fn wal_files(root: &Path, announced: &[(Lsn, Option<Lsn>)]) -> WalFiles {
        let mut files = BTreeMap::new();
        collect(root, &mut files);
        WalFiles {
            node: NodeId(1),
            data_dir: root.join("data"),
            files,
            announced: announced.to_vec(),
        }
    }

    #[test]
    fn segment_names_are_those_of_postgresql() {
        assert_eq!(segment(Timeline(2), 0x1_2345_6789), "000000020000000100000023");
    }

    #[test]
    fn announced_wal_ranges_are_parsed() {
        for range in [(Lsn(0x0150_c118), Some(Lsn(0x0150_96f8))), (Lsn(0xa0), None)] {
            let divergence = Divergence { from: range.0, to: range.1 };
            let line = format!("{{\"message\":\"{divergence}\"}}");
            assert_eq!(announced(&line), Some(range), "{line}");
        }
        assert_eq!(announced("WAL from yesterday"), None);
    }

    #[test]
    fn wal_in_use_is_kept_and_wal_retained_must_be_announced() {
        let root = std::env::temp_dir().join(format!("chaos-remains-{}", std::process::id()));
        let at = Lsn(0x0300_9100);
        let _ = fs::remove_dir_all(&root);
        let check_row = |announced: &[(Lsn, Option<Lsn>)]| {
            wal_files(&root, announced).check(ROW, Timeline(2), at)
        };
        assert!(check_row(&[]).unwrap_err().contains("0 WAL segments"));
        // A page of another timeline, or another row on the right one, does not count.
        file(&root.join("retained/first"), 3, at, ROW);
        file(&root.join("retained/second"), 2, at, Row { number: 7_001, ..ROW });
        assert!(check_row(&[]).unwrap_err().contains("2 WAL segments"));
        file(&root.join("retained/third"), 2, at, ROW);
        assert!(check_row(&[]).unwrap_err().contains("announced ranges: []"));
        assert!(check_row(&[(Lsn(0x0300_0000), Some(Lsn(0x0300_90ff)))]).is_err());
        assert!(check_row(&[(at, None)]).is_err());
        assert!(check_row(&[(Lsn(0x0300_0000), Some(at))]).is_ok());
        assert!(check_row(&[(Lsn(0x0300_0000), None)]).is_ok());
        file(&root.join("data/pg_wal"), 2, at, ROW);
        assert!(check_row(&[]).is_ok());
        fs::remove_dir_all(&root).unwrap();
    }
}
