//! Tests against the frozen files and names in `tests/formats`. See `docs/internals/formats.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use itertools::Itertools;
use pg_replica_node::event_log::DATABASE;
use pg_replica_protocol::certificate_names::{admin_name, member_name, wildcard_name};
use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, Moment, NodeId, Timeline};
use serde_json::{Value, json};

use super::SavedCluster;
use super::configuration::names;
use super::data_directory::volumes;
use super::directory_state::DirectoryState;
use super::process::lease_file::{self, LeaseFile};
use super::wal::timeline_epochs::TimelineEpochs;

fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats/0.1.0").join(name)
}

fn frozen(name: &str) -> String {
    fs::read_to_string(sample(name)).unwrap()
}

#[test]
fn the_names_are_frozen() {
    let names: [&str; 10] = [
        names::NODE_ROLE,
        names::REPLICATION_ROLE,
        names::DRILL_ROLE,
        DATABASE,
        lease_file::PARAMETER,
        &names::slot_name(NodeId(12)),
        &names::application_name(NodeId(12), Epoch(345)),
        &member_name(NodeId(12), "main"),
        &wildcard_name("main"),
        &admin_name("main"),
    ];
    assert_eq!(names.join("\n"), frozen("names.txt").trim());
}

#[test]
fn the_lease_file_begins_as_frozen() {
    let lease = LeaseFile::default();
    let path = lease.create(Some(Epoch(5))).unwrap();
    lease.set_needs_standbys(true).unwrap();
    let until = Moment::from_origin(Duration::new(12, 34));
    lease.extend(Epoch(5), until, until + Duration::from_secs(1)).unwrap();
    let bytes = fs::read(&path).unwrap();
    fs::remove_file(path).unwrap();
    let hex = format!("{:02x}", bytes[..48].iter().format(""));
    assert_eq!(hex, frozen("lease.hex").trim().replace(' ', ""));
}

#[test]
fn timelines_are_written_as_frozen_and_read_with_further_fields() {
    let mut epochs = TimelineEpochs::of_new_cluster(ClusterId(7), Epoch(1));
    epochs.expect_promotion(Timeline(3), Epoch(3));
    epochs.request_promotion(Epoch(4), Timeline(3));
    assert_eq!(TimelineEpochs::read(&sample("files/data")).unwrap(), epochs);
    let text = frozen("files/data/pg_replica.timelines");
    assert_eq!(serde_json::to_string(&epochs).unwrap(), text);
    let later = text.replacen('{', r#"{"later":1,"#, 1);
    assert_eq!(TimelineEpochs::parse(later.as_bytes()).unwrap(), epochs);
}

#[test]
fn the_settings_in_a_backup_are_read_and_written_as_frozen() {
    let text = frozen("files/pg_replica.json");
    let saved: SavedCluster = serde_json::from_str(&text).unwrap();
    assert_eq!(json!(saved), text.parse::<Value>().unwrap());
}

/// A release that overlooks one of these files could promote an incomplete data directory.
#[test]
fn frozen_files_still_say_what_a_data_directory_lacks() {
    let root = tempfile::tempdir().unwrap();
    let copied = Command::new("cp").arg("-r").arg(sample("files")).arg(root.path()).status();
    assert!(copied.unwrap().success());
    let data = root.path().join("files/data");
    std::os::unix::fs::symlink("../wal", data.join("pg_wal")).unwrap();
    assert!(volumes::check(&data).unwrap_err().to_string().contains("/wal is older"));
    let state_at = |lsn| DirectoryState::note_consistent(&data, Some(Lsn(lsn)), None).unwrap();
    assert!(state_at(0x0300_005f).may_lack_commits());
    assert_eq!(state_at(0x0300_0060), DirectoryState::Ready);
}
