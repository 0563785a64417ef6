//! Reconstructs the committed Raft history from the members' stores after all nodes have exited.
//! The nodes' log files provide the time at which each entry was applied.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use openraft::EntryPayload;
use openraft::storage::RaftLogReader;
use openraft_rt_tokio::TokioRuntime;
use pg_replica_host::OsDisk;
use pg_replica_node::api::BY_SNAPSHOT;
use pg_replica_node::runtime::raft::{FILE, Store, StoreOwner, TypeConfig};
use pg_replica_protocol::control::{Applied, Command, ControlState, Release};
use pg_replica_protocol::ids::{NodeId, StoreId, UnixTime};
use pg_replica_protocol::rules::Rules;
use serde_json::Value;

use crate::cluster_under_test::ClusterUnderTest;

/// The directory with copies of a store that were taken during the run.
const COPIES: &str = "raft-logs";

/// A command, and the time that its entry has. The result of a command can depend on that time.
type TimedCommand = (Command, UnixTime);

/// What the members agreed on through Raft.
#[derive(Debug, Default)]
pub struct RaftHistory {
    /// The applied entries, in the order of time.
    pub entries: Vec<AppliedEntry>,
    /// Violations found in the history itself: the invariant and the reason.
    pub violations: Vec<(&'static str, String)>,
}

/// A Raft log entry, as one member applied it.
#[derive(Clone, Debug)]
pub struct AppliedEntry {
    /// When it was applied, since the run began.
    pub at: Duration,
    pub node: NodeId,
    /// The index in the Raft log.
    pub index: u64,
    pub command: Command,
    pub applied: Applied,
    /// The control state after it.
    pub state: Arc<ControlState>,
}

/// Reads the history of these members. `run_start` is the wall clock time at which the run began.
/// Only members that lost their disk (`lost`) may have no Raft store.
pub async fn read(
    cluster: &dyn ClusterUnderTest,
    members: &[NodeId],
    lost: &BTreeSet<NodeId>,
    run_start: Duration,
) -> Result<RaftHistory, String> {
    let mut history = RaftHistory::default();
    let earlier = read_copies(cluster).await;
    for node in members.iter().copied() {
        let source = store_of(cluster, node);
        if lost.contains(&node) && !source.exists() {
            continue;
        }
        let log = fs::read_to_string(cluster.node_log(node));
        let log = log.map_err(|error| format!("cannot read the log of {node}: {error}"))?;
        let logged = logged_entries(&log, run_start);
        let stored = read_store(cluster, node, &source).await;
        let StoredLog { commands, voters, mut recovered } =
            stored.map_err(|why| format!("cannot read the Raft store of {node}: {why}"))?;
        let first = commands.first().map(|(index, _)| *index);
        let first = first.or(recovered.as_ref().map(|it| it.version)).unwrap_or_default();
        let compacted = earlier.range(..first).map(|(index, command)| (*index, command.clone()));
        let commands: Vec<_> = compacted.chain(commands).collect();
        if let Some((first, _)) = commands.first().filter(|(first, _)| *first > 16) {
            return Err(format!("the Raft log of {node} begins with entry {first}"));
        }
        if logged.is_empty() && !commands.is_empty() {
            return Err(format!("the log of {node} has no times at which entries were applied"));
        }
        if !lost.contains(&node) {
            // A recovery has moved the earlier entries aside.
            let kept = logged.range(recovered.as_ref().map_or(0, |first| first.version)..);
            history.violations.extend(missing_in_store(node, kept, &commands));
        }
        history.violations.extend(multiple_voter_changes(node, &voters));
        let mut state = ControlState::default();
        for (index, (command, proposed_at)) in commands {
            if let Some(first) = recovered.take_if(|first| first.version < index) {
                state = (*first).clone();
            }
            let applied = state.apply(&command, proposed_at, Rules::ALL_KEPT);
            // An entry that was committed, but not applied here before the end, had no effect here.
            let Some((at, message)) = logged.get(&index) else { continue };
            if !matches_entry(message, &command, &applied) {
                let what = format!(
                    "entry {index} is `{command}` ({applied}), but {node} logged `{message}`"
                );
                history.violations.push(("I8", what));
            }
            let state = Arc::new(state.clone());
            history.entries.push(AppliedEntry { at: *at, node, index, command, applied, state });
        }
    }
    history.entries.sort_by_key(|entry| (entry.at, entry.index));
    Ok(history)
}

/// The panics in the logs of these members. Each one is a violation.
pub fn panics(cluster: &dyn ClusterUnderTest, members: &[NodeId]) -> impl Iterator<Item = String> {
    let mut panics = BTreeSet::new();
    for node in members {
        let log = fs::read_to_string(cluster.node_log(*node)).unwrap_or_default();
        let lines = log.lines().filter(|line| line.contains("panicked at"));
        panics.extend(lines.map(|line| format!("{node}: {line}")));
    }
    panics.into_iter()
}

/// Keeps a copy of a member's store, because a snapshot or a recovery will shorten its Raft log.
/// The name of the copy sorts after those of earlier ones.
pub fn keep_copy(cluster: &dyn ClusterUnderTest, node: NodeId) -> io::Result<()> {
    let directory = cluster.setup().directory.join(COPIES);
    fs::create_dir_all(&directory)?;
    let name = format!("{:06}.{node}", fs::read_dir(&directory)?.count());
    fs::copy(store_of(cluster, node), directory.join(name)).map(drop)
}

/// The entries in those copies. A copy that was taken in the middle of a write may be unreadable,
/// and then its neighbors have its entries.
async fn read_copies(cluster: &dyn ClusterUnderTest) -> BTreeMap<u64, TimedCommand> {
    let copies =
        fs::read_dir(cluster.setup().directory.join(COPIES)).into_iter().flatten().flatten();
    let mut commands = BTreeMap::new();
    for copy in copies.map(|entry| entry.path()).collect::<BTreeSet<_>>() {
        let Some(node) = copy.extension().and_then(|it| it.to_str()?.parse().ok()) else {
            continue;
        };
        commands.extend(read_store(cluster, node, &copy).await.unwrap_or_default().commands);
    }
    commands
}

/// The Raft log of a member's store, by index.
#[derive(Default)]
struct StoredLog {
    commands: Vec<(u64, TimedCommand)>,
    /// The voters, from this entry on.
    voters: Vec<(u64, BTreeSet<u64>)>,
    /// The state with which the log began again after a recovery.
    recovered: Option<Arc<ControlState>>,
}

/// I8: an entry that a member logged as applied is in its store, unless a snapshot covers it.
fn missing_in_store<'a>(
    node: NodeId,
    logged: impl Iterator<Item = (&'a u64, &'a (Duration, String))>,
    commands: &[(u64, TimedCommand)],
) -> Option<(&'static str, String)> {
    let stored: BTreeSet<u64> = commands.iter().map(|(index, _)| *index).collect();
    let mut missing =
        logged.filter(|(index, (_, message))| message != BY_SNAPSHOT && !stored.contains(*index));
    let (index, (_, message)) = missing.next()?;
    let what =
        format!("{node} applied entry {index} (`{message}`), which is missing in its Raft store");
    Some(("I8", what))
}

/// I6: voters change one at a time.
fn multiple_voter_changes(
    node: NodeId,
    voters: &[(u64, BTreeSet<u64>)],
) -> Option<(&'static str, String)> {
    let change =
        voters.windows(2).find(|pair| pair[0].1.symmetric_difference(&pair[1].1).count() > 1)?;
    let (from, (index, to)) = (&change[0].1, &change[1]);
    Some((
        "I6",
        format!("entry {index} of {node} changed the voters from {from:?} to {to:?} in one step"),
    ))
}

/// Reads the Raft log of a member from a copy of its store, so that the original stays unchanged.
async fn read_store(
    cluster: &dyn ClusterUnderTest,
    node: NodeId,
    source: &Path,
) -> Result<StoredLog, Box<dyn Error>> {
    let copy = cluster.directory(node).join("examined");
    fs::create_dir_all(&copy)?;
    fs::copy(source, copy.join(FILE))?;
    let disk = OsDisk::new(&copy)?;
    let owner = StoreOwner {
        node,
        cluster: "chaos".into(),
        release: Release::THIS,
        new_store_id: StoreId::default(),
    };
    let (mut store, _) = Store::open(&disk, owner, Rules::ALL_KEPT).await?;
    let entries =
        RaftLogReader::<TypeConfig<TokioRuntime>>::try_get_log_entries(&mut store, ..).await?;
    let mut stored =
        StoredLog { recovered: store.first_after_forced_quorum(), ..StoredLog::default() };
    for entry in entries {
        let index = entry.log_id.index;
        match entry.payload {
            EntryPayload::Normal(entry) => stored.commands.push((index, (entry.command, entry.at))),
            EntryPayload::Membership(members) => {
                stored.voters.push((index, members.voter_ids().collect()));
            }
            EntryPayload::Blank => {}
        }
    }
    Ok(stored)
}

fn store_of(cluster: &dyn ClusterUnderTest, node: NodeId) -> PathBuf {
    cluster.state_dir(node).join("raft").join(FILE)
}

/// When a member applied each entry, and what it logged about it. The first time counts, because a
/// restart applies nothing twice.
fn logged_entries(log: &str, run_start: Duration) -> BTreeMap<u64, (Duration, String)> {
    let mut logged = BTreeMap::new();
    for line in log.lines() {
        let Ok(line) = serde_json::from_str::<Value>(line) else { continue };
        let Some(index) = line["index"].as_u64() else { continue };
        let Some(at) = line["timestamp"].as_str().and_then(wall_time) else { continue };
        let message = line["message"].as_str().unwrap_or_default().to_owned();
        logged.entry(index).or_insert((at.saturating_sub(run_start), message));
    }
    logged
}

/// Whether the log line belongs to this command and this result. A snapshot has no lines for the
/// entries that it covers.
fn matches_entry(message: &str, command: &Command, applied: &Applied) -> bool {
    match message.strip_prefix(&command.to_string()) {
        Some("") => *applied == Applied::Done,
        Some(end) => end == format!(": {applied}"),
        None => message == BY_SNAPSHOT,
    }
}

/// Seconds since 1970 of a time like `2026-11-22T04:00:00.123456Z`.
fn wall_time(text: &str) -> Option<Duration> {
    // `UnixTime` alone would drop the microseconds.
    let (minute, seconds) = text.strip_suffix('Z')?.rsplit_once(':')?;
    let UnixTime(ms) = format!("{minute}Z").parse().ok()?;
    Some(Duration::from_millis(ms) + Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?)
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::EndReason;
    use pg_replica_protocol::ids::Epoch;

    use super::*;

    #[test]
    fn timestamps_are_parsed() {
        let secs = |text| wall_time(text).map(|time| time.as_secs());
        assert_eq!(secs("1970-01-01T00:00:00.000000Z"), Some(0));
        assert_eq!(secs("2024-02-29T12:00:01.5Z"), Some(1_709_208_001));
        assert_eq!(secs("2026-11-22T04:00:00.123456Z"), Some(1_795_320_000));
        assert_eq!(secs("yesterday"), None);
    }

    #[test]
    fn the_first_time_of_an_entry_counts() {
        let log = "{\"timestamp\":\"1970-01-01T00:00:10Z\",\"index\":3,\"message\":\"a\"}\nnoise\n\
                   {\"timestamp\":\"1970-01-01T00:00:20Z\",\"index\":3,\"message\":\"b\"}\n";
        let logged = logged_entries(log, Duration::from_secs(4));
        assert_eq!(logged, [(3, (Duration::from_secs(6), "a".to_owned()))].into());
    }

    #[test]
    fn missing_entries_and_multiple_voter_changes_are_reported() {
        let command = Command::EndEpoch {
            epoch: Epoch(1),
            why: EndReason::Operator,
            down: Default::default(),
        };
        let logged = |index, message: &str| (index, (Duration::ZERO, message.to_owned()));
        let log = BTreeMap::from([logged(3, BY_SNAPSHOT), logged(4, "a"), logged(5, "b")]);
        let both = [4, 5].map(|index| (index, (command.clone(), UnixTime::default())));
        assert_eq!(missing_in_store(NodeId(1), log.iter(), &both), None);
        let (invariant, what) = missing_in_store(NodeId(1), log.iter(), &both[..1]).unwrap();
        assert_eq!(invariant, "I8");
        assert!(what.contains("entry 5 (`b`)"), "{what}");
        let voters = |index, all: &[u64]| (index, all.iter().copied().collect());
        let one_by_one = [voters(1, &[1, 2, 3]), voters(9, &[1, 2, 3, 4]), voters(10, &[1, 2, 4])];
        assert_eq!(multiple_voter_changes(NodeId(1), &one_by_one), None);
        let (invariant, what) =
            multiple_voter_changes(NodeId(1), &[one_by_one[0].clone(), voters(7, &[1])]).unwrap();
        assert_eq!(invariant, "I6");
        assert!(what.contains("entry 7"), "{what}");
    }

    #[test]
    fn log_lines_are_compared_with_the_entry_and_its_result() {
        let command = Command::EndEpoch {
            epoch: Epoch(1),
            why: EndReason::Operator,
            down: Default::default(),
        };
        let refused = Applied::Refused("no".into());
        assert!(matches_entry(&command.to_string(), &command, &Applied::Done));
        assert!(matches_entry(&format!("{command}: done"), &command, &Applied::Done));
        assert!(matches_entry(&format!("{command}: refused: no"), &command, &refused));
        assert!(matches_entry(BY_SNAPSHOT, &command, &Applied::Done));
        assert!(!matches_entry(&command.to_string(), &command, &refused));
        assert!(!matches_entry(&format!("{command}: done"), &command, &refused));
        assert!(!matches_entry("something else", &command, &Applied::Done));
    }
}
