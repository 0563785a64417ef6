//! Tests how the Raft store handles power loss, invalid files and disk failures.

use std::io;
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, VoteOf};
use openraft::{EntryPayload, StorageError};
use openraft_rt::WatchReceiver;
use openraft_rt_tokio::TokioRuntime;

use pg_replica_node::runtime::NoObserver;
use pg_replica_node::runtime::raft::{
    AppliedProgress, OpenError, StateMachine, Store, StoreOwner, StoredState, TypeConfig,
};
use pg_replica_protocol::control::{Command, ControlState, LogEntry, Release};
use pg_replica_protocol::ids::{CommandId, NodeId, StoreId, UnixTime};
use pg_replica_protocol::rules::{Mutant, Rules};

use super::disk::{Change, MemoryDisk};

type C = TypeConfig<TokioRuntime>;
type MemoryStore = Store<MemoryDisk>;
type MemoryMachine = StateMachine<MemoryDisk>;

struct Builder;

impl StoreBuilder<C, MemoryStore, MemoryMachine> for Builder {
    async fn build(&self) -> Result<((), MemoryStore, MemoryMachine), StorageError<C>> {
        let (store, stored) = open(&MemoryDisk::default()).await;
        let (machine, _) = StateMachine::new(store.clone(), stored, Arc::new(NoObserver));
        Ok(((), store, machine))
    }
}

fn owner(new_store_id: u64) -> StoreOwner {
    StoreOwner {
        node: NodeId(1),
        cluster: "blue".into(),
        release: Release::THIS,
        new_store_id: StoreId(new_store_id),
    }
}

async fn try_open(
    disk: &MemoryDisk,
    owner: StoreOwner,
) -> Result<(MemoryStore, StoredState), OpenError> {
    Store::open(disk, owner, Rules::ALL_KEPT).await
}

async fn open(disk: &MemoryDisk) -> (MemoryStore, StoredState) {
    try_open(disk, owner(1)).await.expect("the store is valid")
}

async fn open_mutant(disk: &MemoryDisk, kind: Mutant) -> (MemoryStore, StoredState) {
    Store::open(disk, owner(1), Rules::broken_by(kind)).await.unwrap()
}

/// The disk after a power loss: only synced data is left.
fn after_power_loss(disk: &MemoryDisk) -> MemoryDisk {
    MemoryDisk::holding(disk.0.synced())
}

fn vote(term: u64, node: u64) -> VoteOf<C> {
    VoteOf::<C>::new(term, node)
}

fn log_id(index: u64) -> LogIdOf<C> {
    LogIdOf::<C>::new_term_index(1, index)
}

fn bootstrap_entry(index: u64) -> EntryOf<C> {
    entry(index, super::bootstrap_command())
}

fn entry(index: u64, command: Command) -> EntryOf<C> {
    let command = LogEntry { command, at: UnixTime(1), written_history: 0 };
    EntryOf::<C> { log_id: log_id(index), payload: EntryPayload::Normal(command) }
}

async fn save_vote(store: &mut MemoryStore, vote: VoteOf<C>) -> io::Result<()> {
    RaftLogStorage::<C>::save_vote(store, &vote).await
}

async fn read_vote(store: &mut MemoryStore) -> Option<VoteOf<C>> {
    RaftLogReader::<C>::read_vote(store).await.unwrap()
}

async fn append(store: &mut MemoryStore, entries: Vec<EntryOf<C>>) -> io::Result<()> {
    let (written, result) = C::oneshot();
    RaftLogStorage::<C>::append(store, entries, IOFlushed::signal(written)).await?;
    result.await.expect("every write has a result")
}

async fn last_log_id(store: &mut MemoryStore) -> Option<LogIdOf<C>> {
    RaftLogStorage::<C>::get_log_state(store).await.unwrap().last_log_id
}

async fn apply(machine: &mut MemoryMachine, entries: Vec<EntryOf<C>>) -> io::Result<()> {
    let items = entries.into_iter().map(|entry| Ok((entry, None)));
    RaftStateMachine::<C>::apply(machine, futures_util::stream::iter(items)).await
}

fn control(store: MemoryStore, stored: StoredState) -> Arc<ControlState> {
    let (_, published) = StateMachine::new(store, stored, Arc::new(NoObserver));
    published.borrow_watched().clone()
}

/// The file of a store with a vote, a log and an applied state, after a power loss.
async fn used_store() -> Vec<u8> {
    let disk = MemoryDisk::default();
    let (mut store, stored) = open(&disk).await;
    let (mut machine, _) = StateMachine::new(store.clone(), stored, Arc::new(NoObserver));
    save_vote(&mut store, vote(1, 1)).await.unwrap();
    append(&mut store, vec![bootstrap_entry(0), bootstrap_entry(1)]).await.unwrap();
    apply(&mut machine, vec![bootstrap_entry(0), bootstrap_entry(1)]).await.unwrap();
    disk.0.synced()
}

#[tokio::test]
async fn the_store_passes_the_librarys_test_suite() {
    Suite::<C, MemoryStore, MemoryMachine, Builder, ()>::test_all(Builder).await.unwrap();
}

#[tokio::test]
async fn vote_and_log_survive_a_power_loss() {
    let disk = MemoryDisk::default();
    let (mut store, _) = open(&disk).await;
    save_vote(&mut store, vote(7, 2)).await.unwrap();
    append(&mut store, vec![bootstrap_entry(0)]).await.unwrap();
    let (mut store, _) = open(&after_power_loss(&disk)).await;
    assert_eq!(read_vote(&mut store).await, Some(vote(7, 2)));
    assert_eq!(last_log_id(&mut store).await, Some(log_id(0)));
}

#[tokio::test]
async fn an_applied_state_survives_a_power_loss() {
    let (store, stored) = open(&MemoryDisk::holding(used_store().await)).await;
    let (mut machine, published) = StateMachine::new(store, stored, Arc::new(NoObserver));
    assert_eq!(published.borrow_watched().cluster, "blue");
    let (applied, _) = RaftStateMachine::<C>::applied_state(&mut machine).await.unwrap();
    assert_eq!(applied, Some(log_id(1)));
}

#[tokio::test]
async fn the_store_id_never_changes() {
    let disk = MemoryDisk::default();
    let (store, _) = try_open(&disk, owner(11)).await.unwrap();
    assert_eq!(store.store_id(), StoreId(11));
    let (store, _) = try_open(&after_power_loss(&disk), owner(12)).await.unwrap();
    assert_eq!(store.store_id(), StoreId(11));
}

#[tokio::test]
async fn the_store_of_another_cluster_or_member_is_refused_and_not_changed() {
    let bytes = used_store().await;
    let disk = MemoryDisk::holding(bytes.clone());
    let other = StoreOwner { cluster: "green".into(), ..owner(1) };
    let refusal = try_open(&disk, other).await.unwrap_err();
    assert!(matches!(refusal, OpenError::OtherCluster { .. }));
    assert!(refusal.to_string().contains("\"blue\""), "{refusal}");
    let other = StoreOwner { node: NodeId(2), ..owner(1) };
    let refusal = try_open(&disk, other).await.unwrap_err();
    assert!(matches!(refusal, OpenError::OtherNode { .. }));
    assert!(disk.0.bytes() == bytes, "a refused file was written to");
}

#[tokio::test]
async fn an_older_program_refuses_the_store_from_the_first_write_of_the_next_level() {
    for by_snapshot in [false, true] {
        let disk = MemoryDisk::holding(used_store().await);
        let next = StoreOwner { release: Release::NEXT, ..owner(1) };
        let (mut store, stored) = try_open(&disk, next.clone()).await.unwrap();
        append(&mut store, vec![bootstrap_entry(2)]).await.unwrap();
        open(&after_power_loss(&disk)).await;
        if by_snapshot {
            let (mut machine, _) = StateMachine::new(store, stored, Arc::new(NoObserver));
            let control = ControlState { needs: Release::NEXT, ..ControlState::default() }.into();
            let meta = SnapshotMetaOf::<C>::from(AppliedProgress::default());
            RaftStateMachine::<C>::install_snapshot(&mut machine, &meta, control).await.unwrap();
        } else {
            let command = Command::EndFinalization { id: CommandId(1), release: Ok(Release::NEXT) };
            append(&mut store, vec![entry(3, command)]).await.unwrap();
        }
        let left = after_power_loss(&disk);
        let refusal = try_open(&left, owner(1)).await.unwrap_err().to_string();
        assert!([Release::THIS, Release::NEXT].iter().all(|it| refusal.contains(&it.to_string())));
        assert!(left.0.bytes() == disk.0.synced(), "a refused file was written to");
        try_open(&left, next).await.unwrap();
    }
}

/// The sample is the store of a demo after a crash of its primary.
#[tokio::test]
async fn the_frozen_store_of_the_first_release_is_read_completely() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/0.1.0/raft.redb");
    let disk = MemoryDisk::holding(std::fs::read(file).unwrap());
    let demo = StoreOwner { cluster: "demo".into(), ..owner(1) };
    let (mut store, stored) = try_open(&disk, demo).await.unwrap();
    assert!(read_vote(&mut store).await.is_some() && store.store_id() != StoreId(1));
    let state = control(store.clone(), stored);
    let mut replayed = ControlState::default();
    for entry in RaftLogReader::<C>::try_get_log_entries(&mut store, ..).await.unwrap() {
        if let EntryPayload::Normal(entry) = entry.payload
            && replayed.version < state.version
        {
            replayed.apply_entry(&entry, Rules::ALL_KEPT);
        }
    }
    assert!(state.timelines.len() > 1);
    assert_eq!((&replayed.timelines, &replayed.members), (&state.timelines, &state.members));
    assert_eq!((&replayed.sync, &replayed.settings), (&state.sync, &state.settings));
}

#[tokio::test]
async fn random_data_is_refused_and_not_changed() {
    let garbage: Vec<u8> = (0..100_000_u32).map(|i| (i * 7 + 13) as u8).collect();
    let disk = MemoryDisk::holding(garbage.clone());
    let refusal = try_open(&disk, owner(1)).await.unwrap_err();
    assert!(refusal.to_string().starts_with("raft.redb is damaged ("), "{refusal}");
    assert!(disk.0.bytes() == garbage, "a refused file was written to");
}

#[tokio::test]
async fn a_damaged_file_causes_no_panic_and_is_not_changed() {
    let sound = used_store().await;
    let mut damaged = Vec::new();
    for step in 1..120 {
        // Denser at the beginning of the file, where the data is.
        let mut flipped = sound.clone();
        flipped[(step * step * 7) % sound.len()] ^= 0x5a;
        damaged.push(flipped);
        damaged.push(sound[..sound.len() * step / 120].to_vec());
    }
    let mut refused = 0;
    for bytes in damaged {
        let disk = MemoryDisk::holding(bytes.clone());
        match try_open(&disk, owner(1)).await {
            Ok(_) => {}
            Err(OpenError::Damaged(_)) => {
                refused += 1;
                assert!(disk.0.bytes() == bytes, "a damaged file was written to");
            }
            Err(other) => panic!("unexpected refusal: {other}"),
        }
    }
    assert!(refused > 100, "only {refused} damaged files were refused");
}

#[tokio::test]
async fn a_used_store_that_has_lost_its_tables_is_not_mistaken_for_a_new_one() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, used_store().await).unwrap();
    let database = redb::Database::open(&file).unwrap();
    let transaction = database.begin_write().unwrap();
    for table in Vec::from_iter(transaction.list_tables().unwrap()) {
        transaction.delete_table(table).unwrap();
    }
    transaction.commit().unwrap();
    let bytes = std::fs::read(&file).unwrap();

    let disk = MemoryDisk::holding(bytes.clone());
    let refusal = try_open(&disk, owner(1)).await.unwrap_err();
    assert!(refusal.to_string().contains("its tables are missing"), "{refusal}");
    assert!(disk.0.bytes() == bytes, "a damaged file was written to");
}

#[tokio::test]
async fn a_power_loss_while_the_store_is_created_leaves_a_usable_disk() {
    let disk = MemoryDisk::default();
    drop(open(&disk).await);
    let mut bytes = Vec::new();
    for change in disk.0.changes() {
        if let Change::Write(offset, data) = &change {
            for cut in [1, 4, 9, 64, data.len() / 2] {
                let part = data[..cut.min(data.len())].to_vec();
                let mut torn = bytes.clone();
                Change::Write(*offset, part).apply(&mut torn);
                open(&MemoryDisk::holding(torn)).await;
            }
        }
        change.apply(&mut bytes);
        open(&MemoryDisk::holding(bytes.clone())).await;
    }
}

/// A possible content of the file after a power loss that follows the first `upto` changes:
/// everything until the last sync, and any part of the later changes, cut off anywhere.
fn disk_after_power_loss(
    changes: &[Change],
    upto: usize,
    draw: &mut impl FnMut(usize) -> usize,
) -> Vec<u8> {
    let happened = &changes[..upto];
    let safe = happened.iter().rposition(|change| *change == Change::Sync).unwrap_or(0);
    let mut bytes = Vec::new();
    for (at, change) in happened.iter().enumerate() {
        match change {
            Change::Write(offset, data) if at > safe => {
                let part = match draw(3) {
                    0 => continue,
                    1 => data[..draw(data.len())].to_vec(),
                    _ => data.clone(),
                };
                Change::Write(*offset, part).apply(&mut bytes);
            }
            Change::Length(_) if at > safe && draw(2) == 0 => {}
            Change::Write(..) | Change::Length(_) | Change::Sync => change.apply(&mut bytes),
        }
    }
    bytes
}

#[tokio::test]
async fn a_power_loss_at_any_moment_loses_nothing_that_was_acknowledged() {
    let disk = MemoryDisk::default();
    let (mut store, _) = open(&disk).await;
    let mut acknowledged = vec![(disk.0.changes().len(), 0)];
    for term in 1..=60 {
        save_vote(&mut store, vote(term, 1)).await.unwrap();
        append(&mut store, vec![bootstrap_entry(term)]).await.unwrap();
        acknowledged.push((disk.0.changes().len(), term));
    }
    let changes = disk.0.changes();
    let mut state = 1_usize;
    let mut draw = |below: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % below.max(1)
    };
    for _ in 0..400 {
        let upto = acknowledged[0].0 + draw(changes.len() - acknowledged[0].0 + 1);
        let left = MemoryDisk::holding(disk_after_power_loss(&changes, upto, &mut draw));
        let (mut store, _) = open(&left).await;
        let known = acknowledged.iter().rfind(|(at, _)| *at <= upto).unwrap().1;
        let kept = read_vote(&mut store).await.map_or(0, |vote| vote.leader_id.term);
        let last = last_log_id(&mut store).await.map_or(0, |id| id.index);
        assert!(kept == known || kept == known + 1, "vote {kept}, but {known} was acknowledged");
        assert!(last == known || last == known + 1, "entry {last}, but {known} was acknowledged");
    }
}

#[tokio::test]
async fn the_same_operations_write_the_same_bytes_in_the_same_order() {
    async fn work() -> Vec<Change> {
        let disk = MemoryDisk::default();
        for round in 0..4 {
            let (mut store, stored) = open(&disk).await;
            let (mut machine, _) = StateMachine::new(store.clone(), stored, Arc::new(NoObserver));
            save_vote(&mut store, vote(round, 1)).await.unwrap();
            for index in round * 100..(round + 1) * 100 {
                append(&mut store, vec![bootstrap_entry(index)]).await.unwrap();
                apply(&mut machine, vec![bootstrap_entry(index)]).await.unwrap();
            }
            RaftLogStorage::<C>::purge(&mut store, log_id(round * 100 + 50)).await.unwrap();
        }
        disk.0.changes()
    }
    let first = work().await;
    assert!(first == work().await, "the store is not deterministic");
}

#[tokio::test]
async fn closing_the_store_writes_nothing() {
    let disk = MemoryDisk::default();
    let opened = open(&disk).await;
    let bytes = disk.0.bytes();
    drop(opened);
    assert!(disk.0.bytes() == bytes, "closing the store wrote to its file");
}

#[tokio::test]
async fn a_failing_disk_causes_errors_and_no_panic() {
    let disk = MemoryDisk::default();
    let (mut store, _) = open(&disk).await;
    save_vote(&mut store, vote(1, 1)).await.unwrap();
    disk.0.fail_writes();
    save_vote(&mut store, vote(2, 1)).await.unwrap_err();
    append(&mut store, vec![bootstrap_entry(0)]).await.unwrap_err();
    // The copy in memory has not changed either.
    assert_eq!(read_vote(&mut store).await, Some(vote(1, 1)));
}

#[tokio::test]
async fn each_mutant_of_the_store_loses_the_data_that_its_rule_protects() {
    let disk = MemoryDisk::default();
    let (mut store, _) = open_mutant(&disk, Mutant::ForgetVote).await;
    save_vote(&mut store, vote(3, 1)).await.unwrap();
    let (mut store, _) = open(&after_power_loss(&disk)).await;
    assert_eq!(read_vote(&mut store).await, None);

    let disk = MemoryDisk::default();
    let (mut store, _) = open_mutant(&disk, Mutant::AckLogBeforeSync).await;
    append(&mut store, vec![bootstrap_entry(0)]).await.unwrap();
    let (mut store, _) = open(&after_power_loss(&disk)).await;
    assert_eq!(last_log_id(&mut store).await, None);

    let disk = MemoryDisk::default();
    let (store, stored) = open_mutant(&disk, Mutant::ForgetAppliedState).await;
    let (mut machine, published) = StateMachine::new(store, stored, Arc::new(NoObserver));
    apply(&mut machine, vec![bootstrap_entry(0)]).await.unwrap();
    assert_eq!(published.borrow_watched().cluster, "blue");
    let (store, stored) = open(&after_power_loss(&disk)).await;
    assert_eq!(control(store, stored).cluster, "");
}
