//! Tests the script that sets up PostgreSQL for a checkout. The script must use only its own
//! directory.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use harness::{assert_contains, printed};

/// Runs the script with this private directory, and with a PostgreSQL that does not exist.
fn provide_in(directory: &Path) -> String {
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.cargo/provide-postgres"));
    script.env("POSTGRES_CACHE_DIR", directory).env("PG_REPLICA_POSTGRES_BIN_DIR", "/nowhere");
    printed(&mut script)
}

#[test]
fn a_directory_with_other_files_or_open_to_other_users_is_refused() {
    let top = std::env::temp_dir().join(format!("pg_replica-runner-{}", std::process::id()));
    let thesis = top.join("home/work/thesis");
    fs::create_dir_all(&thesis).unwrap();
    let text = provide_in(&top.join("home"));
    assert!(text.contains("contains other files") && thesis.exists(), "{text}");
    for _ in 0..2 {
        assert_contains(&provide_in(&top.join("new")), "PostgreSQL is not installed in /nowhere");
    }
    fs::set_permissions(&top, Permissions::from_mode(0o777)).unwrap();
    assert_contains(&provide_in(&top.join("new")), "other users can change");
    fs::remove_dir_all(&top).unwrap();
}
