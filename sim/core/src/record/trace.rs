//! The trace of a run: a hash of everything that happened, and optionally the readable text.
//!
//! Every line is added to a running hash, so that two runs with the same seed can be compared
//! without storing their traces. The text is kept only on request.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;

use super::plan_time::PlanTime;

/// The maximum number of lines kept in memory, about 100 MB. Later lines are only hashed.
const LINES_MAX: usize = 1_000_000;

/// A running 64-bit FNV-1a hash. It detects accidental differences, not deliberate ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hasher(u64);

impl Default for Hasher {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Hasher {
    pub fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }

    /// The hash of all bytes so far.
    #[must_use]
    pub fn value(self) -> u64 {
        self.0
    }
}

/// The kind of a trace line. It decides how the table shows the line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LineKind {
    /// Something that a node did or received.
    Event,
    /// The new state of a node; the table shows it in the node's column.
    MemberState,
    /// A fault that was injected, or that ended.
    Fault,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceLine {
    /// The true time.
    pub at: Duration,
    /// The node; `None` if the line concerns the whole world.
    pub node: Option<NodeId>,
    /// How the table shows the line.
    pub kind: LineKind,
    pub text: String,
}

/// The trace of a run. Lines can only be appended.
#[derive(Clone, Debug)]
pub struct Trace {
    hasher: Hasher,
    lines: Vec<TraceLine>,
    keep: bool,
    buffer: String,
    count: u64,
    last: Duration,
}

impl Trace {
    /// An empty trace. With `keep` it stores the text, otherwise only the hash.
    #[must_use]
    pub fn new(keep: bool) -> Self {
        Self {
            hasher: Hasher::default(),
            lines: Vec::new(),
            keep,
            buffer: String::new(),
            count: 0,
            last: Duration::ZERO,
        }
    }

    #[must_use]
    pub fn keeps_text(&self) -> bool {
        self.keep
    }

    /// Appends a line. The text is formatted once, into a buffer that is reused.
    pub fn push(
        &mut self,
        at: Duration,
        node: Option<NodeId>,
        kind: LineKind,
        text: fmt::Arguments<'_>,
    ) {
        self.buffer.clear();
        self.buffer.write_fmt(text).expect("writing to a string cannot fail");
        self.hasher.write(&u64::try_from(at.as_nanos()).unwrap_or(u64::MAX).to_le_bytes());
        self.hasher.write(&node.map_or(0, |node| node.0.wrapping_add(1)).to_le_bytes());
        self.hasher.write(self.buffer.as_bytes());
        self.hasher.write(b"\n");
        self.count += 1;
        self.last = at;
        if self.keep && self.lines.len() < LINES_MAX {
            self.lines.push(TraceLine { at, node, kind, text: self.buffer.clone() });
        }
    }

    /// Adds numbers to the hash without adding a line.
    pub fn mix(&mut self, at: Duration, node: NodeId, local: Duration, count: usize) {
        for number in [at.as_nanos(), local.as_nanos(), u128::from(node.0), count as u128] {
            self.hasher.write(&u64::try_from(number).unwrap_or(u64::MAX).to_le_bytes());
        }
    }

    /// The hash of everything so far. It does not depend on whether the text is stored.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hasher.value()
    }

    /// The number of lines.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The true time of the last line, stored or not.
    #[must_use]
    pub fn last(&self) -> Duration {
        self.last
    }

    #[must_use]
    pub fn lines(&self) -> &[TraceLine] {
        &self.lines
    }

    /// Formats the trace as a table: one row for each line, one column with the state of each node,
    /// and faults across all columns. The times count from `began`, like those of the plan.
    #[must_use]
    pub fn table(&self, nodes: &[NodeId], began: Duration) -> String {
        let mut table = Table::new(nodes);
        for line in &self.lines {
            table.line(line, PlanTime::of(line.at, began));
        }
        table.out
    }
}

/// The width of a node's column. `primary e12 0/3F2A10` fits.
const COLUMN_WIDTH: usize = 22;

/// The table while it is built.
struct Table {
    nodes: Vec<NodeId>,
    latest: BTreeMap<NodeId, String>,
    out: String,
}

impl Table {
    fn new(nodes: &[NodeId]) -> Self {
        let mut out = format!("{:>10} ", "time");
        for node in nodes {
            out.push_str(&cell(&node.to_string()));
        }
        out.push_str("event\n");
        Self { nodes: nodes.to_vec(), latest: BTreeMap::new(), out }
    }

    fn line(&mut self, line: &TraceLine, at: PlanTime) {
        if line.kind == LineKind::MemberState
            && let Some(node) = line.node
        {
            self.latest.insert(node, line.text.clone());
        }
        let seconds = format!("{:>9.4}s ", at.as_secs_f64());
        self.out.push_str(&seconds);
        match line.kind {
            LineKind::Event | LineKind::MemberState => {
                for node in &self.nodes {
                    let text = self.latest.get(node).map_or("", String::as_str);
                    let mark = if Some(*node) == line.node { "*" } else { " " };
                    self.out.push_str(&cell(&format!("{mark}{text}")));
                }
                if let Some(node) = line.node {
                    self.out.push_str(&format!("{node} "));
                }
                self.out.push_str(&line.text);
            }
            LineKind::Fault => self.across('~', line),
        }
        self.out.push('\n');
    }

    /// A row across all columns.
    fn across(&mut self, fill: char, line: &TraceLine) {
        let node = line.node.map(|node| format!("{node} ")).unwrap_or_default();
        let text = format!("{fill}{fill}{fill} {node}{} ", line.text);
        let width = (self.nodes.len() * COLUMN_WIDTH).max(text.chars().count());
        self.out.push_str(&text);
        self.out.extend(std::iter::repeat_n(fill, width - text.chars().count()));
    }
}

/// Pads or cuts the text to the width of a column.
fn cell(text: &str) -> String {
    let cut: String = text.chars().take(COLUMN_WIDTH - 1).collect();
    format!("{cut:<COLUMN_WIDTH$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(keep: bool) -> Trace {
        let mut trace = Trace::new(keep);
        let at = Duration::from_millis;
        let (one, two) = (Some(NodeId(1)), Some(NodeId(2)));
        trace.push(at(1), one, LineKind::MemberState, format_args!("primary {} {}", "e1", "0/64"));
        trace.push(at(2), two, LineKind::MemberState, format_args!("standby e1 0/64"));
        trace.push(at(3), None, LineKind::Fault, format_args!("partition {} | {}", "n1", "n2 n3"));
        trace.push(at(4), two, LineKind::Event, format_args!("suspects n1"));
        trace
    }

    #[test]
    fn the_hash_is_the_same_whether_text_is_kept_or_not() {
        assert_eq!(sample(true).hash(), sample(false).hash());
        assert!(sample(false).lines().is_empty());
        assert_eq!(sample(false).count(), 4);
        assert_eq!(sample(false).last(), Duration::from_millis(4));
    }

    #[test]
    fn time_node_and_text_all_count() {
        let hash = |at_ms, node, text: &str| {
            let mut trace = Trace::new(false);
            let at = Duration::from_millis(at_ms);
            trace.push(at, Some(NodeId(node)), LineKind::Event, format_args!("{text}"));
            trace.hash()
        };
        let base = hash(1, 1, "a");
        assert_ne!(base, hash(2, 1, "a"));
        assert_ne!(base, hash(1, 2, "a"));
        assert_ne!(base, hash(1, 1, "b"));
        assert_eq!(base, hash(1, 1, "a"));
    }

    #[test]
    fn the_table_has_a_column_per_node_and_faults_across() {
        let table = sample(true).table(&[NodeId(1), NodeId(2)], Duration::ZERO);
        let lines: Vec<&str> = table.lines().collect();
        assert!(lines[0].contains("n1") && lines[0].contains("n2"), "{table}");
        assert!(lines[2].contains(" primary e1 0/64") && lines[2].contains("*standby"), "{table}");
        assert!(lines[3].contains("~~~ partition n1 | n2 n3 ~~~"), "{table}");
        assert!(lines[4].ends_with("n2 suspects n1"), "{table}");
    }

    #[test]
    fn the_times_in_the_table_are_those_of_the_plan() {
        let table = sample(true).table(&[NodeId(1), NodeId(2)], Duration::from_millis(3));
        assert!(table.contains("-0.0020s") && table.contains(" 0.0000s ~~~ partition"), "{table}");
    }
}
