//! Tests compatibility with each release's frozen messages and Raft logs in `tests/formats`. A
//! failure means that members running different releases would be incompatible. See
//! `docs/internals/formats.md`.

use std::fs;
use std::path::{Path, PathBuf};

use pg_replica_node::runtime::raft::{RaftCall, RaftResponse};
use pg_replica_node::runtime::wire::{Request, Response};
use pg_replica_protocol::control::{self, ControlState, LogEntry};
use pg_replica_protocol::{ha, postgres};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sim::tools::effects_of;

use super::support::root;

fn paths_in(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path())
}

fn of_every_release(name: &str) -> impl Iterator<Item = PathBuf> {
    paths_in(&root().join("tests/formats")).filter(|it| it.is_dir()).map(move |it| it.join(name))
}

fn logs() -> impl Iterator<Item = PathBuf> {
    of_every_release("logs").flat_map(|directory| paths_in(&directory))
}

fn lines(file: &Path) -> Vec<Value> {
    fs::read_to_string(file).unwrap().lines().map(|line| line.parse().unwrap()).collect()
}

#[test]
fn every_frozen_message_is_read_and_written_again_as_it_was() {
    for frozen in of_every_release("messages.jsonl").flat_map(|file| lines(&file)) {
        let read = serde_json::from_value::<(Request, Response)>(frozen.clone());
        assert_eq!(json!(read.unwrap_or_else(|why| panic!("{why}: {frozen}"))), frozen);
    }
}

#[test]
fn every_frozen_entry_has_the_same_effects_as_in_its_release() {
    for file in logs() {
        let mut control = ControlState::default();
        for (line, frozen) in (1..).zip(lines(&file)) {
            let entry: LogEntry = serde_json::from_value(frozen[0].clone()).unwrap();
            let effects = effects_of(&entry, &mut control);
            assert_eq!(json!([entry, effects]), frozen, "{}:{line}", file.display());
        }
    }
}

/// Serde lists the variants of an enum in its error.
fn variants<T: DeserializeOwned>() -> Vec<String> {
    let error = serde_json::from_value::<T>(json!("?")).err().unwrap().to_string();
    assert!(error.starts_with("unknown variant"), "{error}");
    error.split('`').skip(3).step_by(2).map(|name| format!("{name:?}")).collect()
}

#[test]
fn every_kind_of_message_and_command_has_a_sample() {
    let read = |file| fs::read_to_string(file).unwrap();
    let logs: String = logs().map(read).collect();
    let all = of_every_release("messages.jsonl").map(read).collect::<String>() + &logs;
    let mut applied =
        [variants::<control::Command>(), variants::<control::ClusterRequest>()].concat();
    let mut sent = [
        variants::<Request>(),
        variants::<Response>(),
        variants::<RaftCall>(),
        variants::<RaftResponse>(),
        variants::<control::EndReason>(),
        variants::<control::MemberRequest>(),
        variants::<control::Refusal>(),
        variants::<ha::Ask>(),
        variants::<postgres::Check>(),
        variants::<postgres::CheckFailure>(),
        variants::<postgres::Process>(),
        variants::<postgres::ReplayHold>(),
    ]
    .concat();
    applied.retain(|name| !logs.contains(name));
    sent.retain(|name| !all.contains(name));
    assert!(applied.is_empty() && sent.is_empty(), "no samples of {applied:?} and {sent:?}");
}
