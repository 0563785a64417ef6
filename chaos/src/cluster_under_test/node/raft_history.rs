//! What the members agreed on, read from their Raft stores after all of them have ended. Their logs
//! say when each entry was applied.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use openraft::EntryPayload;
use openraft::storage::RaftLogReader;
use openraft_rt_tokio::TokioRuntime;
use pg_replica_host::OsDisk;
use pg_replica_node::api::BY_SNAPSHOT;
use pg_replica_node::runtime::raft::{FILE, Store, StoreOwner, TypeConfig};
use pg_replica_protocol::control::{Applied, Command, ControlState};
use pg_replica_protocol::ids::{NodeId, StoreId, UnixTime};
use pg_replica_protocol::rules::Rules;
use serde_json::Value;

use super::NodeCluster;
use crate::cluster_under_test::{AppliedEntry, ClusterUnderTest, RaftHistory};

/// The folder with copies of a store that were taken during the run.
const COPIES: &str = "raft-logs";

/// A command, and the time that its entry has. The result of a command can depend on that time.
type TimedCommand = (Command, UnixTime);

/// The applied entries of all members, in the order of time.
pub(super) async fn read(
    cluster: &NodeCluster,
    members: Vec<NodeId>,
    lost: BTreeSet<NodeId>,
    run_start: Duration,
) -> Result<RaftHistory, String> {
    let mut history = RaftHistory::default();
    let earlier = read_copies(cluster).await;
    for node in members {
        let Some(source) = find_store(&cluster.state_dir(node)) else {
            if lost.contains(&node) {
                continue;
            }
            return Err(format!("{node} has no Raft store"));
        };
        let log = fs::read_to_string(cluster.node_log(node));
        let log = log.map_err(|error| format!("cannot read the log of {node}: {error}"))?;
        let logged = logged_entries(&log, run_start);
        let StoredLog { commands, voters, mut recovered } =
            read_store(cluster, node, &source).await?;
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
            let contradicting_log =
                (!matches_entry(message, &command, &applied)).then(|| message.clone());
            let state = Arc::new(state.clone());
            history.entries.push(AppliedEntry {
                at: *at,
                node,
                index,
                command,
                applied,
                contradicting_log,
                state,
            });
        }
    }
    history.entries.sort_by_key(|entry| (entry.at, entry.index));
    Ok(history)
}

/// Copies a member's store into the lab's folder, under a name that sorts after the earlier copies.
pub(super) fn keep_copy(cluster: &NodeCluster, node: NodeId) -> io::Result<()> {
    let folder = cluster.setup.folder.join(COPIES);
    fs::create_dir_all(&folder)?;
    let store = find_store(&cluster.state_dir(node)).ok_or(io::ErrorKind::NotFound)?;
    let name = format!("{:06}.{node}", fs::read_dir(&folder)?.count());
    fs::copy(store, folder.join(name)).map(|_| ())
}

/// The entries in those copies. A copy that was taken in the middle of a write may be unreadable,
/// and then its neighbours have its entries.
async fn read_copies(cluster: &NodeCluster) -> BTreeMap<u64, TimedCommand> {
    let copies = fs::read_dir(cluster.setup.folder.join(COPIES)).into_iter().flatten().flatten();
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
    cluster: &NodeCluster,
    node: NodeId,
    source: &Path,
) -> Result<StoredLog, String> {
    let unreadable = |why: String| format!("cannot read the Raft store of {node}: {why}");
    let copy = cluster.folder(node).join("examined");
    fs::create_dir_all(&copy).map_err(|error| unreadable(error.to_string()))?;
    fs::copy(source, copy.join(FILE)).map_err(|error| unreadable(error.to_string()))?;
    let disk = OsDisk::new(&copy).map_err(|error| unreadable(error.to_string()))?;
    let owner = StoreOwner { node, cluster: "chaos".into(), new_store_id: StoreId::default() };
    let opened = Store::open(&disk, owner, Rules::ALL_KEPT).await;
    let (mut store, _) = opened.map_err(|error| unreadable(error.to_string()))?;
    read_log(&mut store).await.map_err(|error| unreadable(error.to_string()))
}

async fn read_log(store: &mut Store<OsDisk>) -> std::io::Result<StoredLog> {
    let entries = RaftLogReader::<TypeConfig<TokioRuntime>>::try_get_log_entries(store, ..).await?;
    let mut stored = StoredLog { recovered: store.first_after_recovery(), ..StoredLog::default() };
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

fn find_store(folder: &Path) -> Option<std::path::PathBuf> {
    let entries = fs::read_dir(folder).ok()?.flatten();
    let mut folders = Vec::new();
    for entry in entries {
        let path = entry.path();
        if path.file_name().is_some_and(|name| name == FILE) {
            return Some(path);
        }
        if path.is_dir() && path.file_name().is_some_and(|name| name != "data") {
            folders.push(path);
        }
    }
    folders.iter().find_map(|folder| find_store(folder))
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
    let (date, time) = text.strip_suffix('Z')?.split_once('T')?;
    let mut date = date.split('-').map(|part| part.parse::<i64>().ok());
    let (year, month, day) = (date.next()??, date.next()??, date.next()??);
    let mut time = time.split(':');
    let hours: u64 = time.next()?.parse().ok()?;
    let minutes: u64 = time.next()?.parse().ok()?;
    let seconds: f64 = time.next()?.parse().ok()?;
    // Years begin in March here, so that the leap day is the last day of a year.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let leap_days = year / 4 - year / 100 + year / 400;
    let days = year * 365 + leap_days + (month * 306 + 5) / 10 + day - 1 - 719_468;
    let whole = u64::try_from(days).ok()? * 86_400 + hours * 3_600 + minutes * 60;
    Some(Duration::from_secs(whole) + Duration::from_secs_f64(seconds))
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
        let command = Command::EndEpoch { epoch: Epoch(1), why: EndReason::Operator, down_ms: 0 };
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
        let command = Command::EndEpoch { epoch: Epoch(1), why: EndReason::Operator, down_ms: 0 };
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
