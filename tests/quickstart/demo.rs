//! Tests the README's first command, `pg_replica demo`, with real PostgreSQL.

use std::fs;
use std::io::{Write, stderr};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::process::Pid;
use tempfile::TempDir;

/// The README's first command, or the binary in `CI_PROGRAM`.
fn first_command() -> Command {
    if let Some(program) = std::env::var_os("CI_PROGRAM") {
        return Command::new(program);
    }
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["run", "--bin", "node", "--"]);
    cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    // Cargo sets these for the test. Some build scripts watch them, and would run again.
    for (name, _) in std::env::vars() {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    cargo
}

/// A directory in memory if possible: on a busy disk, one commit can take long enough to count as
/// an outage.
fn temporary_directory() -> TempDir {
    const CLUSTER_BYTES: u64 = 1 << 30;
    let fits_in_memory = statvfs("/dev/shm").is_ok_and(|mount| {
        mount.f_bavail * mount.f_frsize >= CLUSTER_BYTES
            && !mount.f_flag.contains(StatVfsMountFlags::NOEXEC)
    });
    let directory = if fits_in_memory { TempDir::new_in("/dev/shm") } else { TempDir::new() };
    let directory = directory.expect("a temporary directory can be created");
    // If the test runs as root, the servers run under another account.
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o755)).expect("it exists");
    directory
}

/// The processes that `pkill -f` would find for a directory. A newcomer may not have `pkill`.
fn processes_in(directory: &Path) -> Vec<Pid> {
    let pattern = directory.join("").display().to_string();
    let matching = fs::read_dir("/proc").expect("this is Linux").flatten().filter(|process| {
        let command_line = fs::read(process.path().join("cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&command_line).contains(&pattern)
    });
    matching.filter_map(|it| Pid::from_raw(it.file_name().to_str()?.parse().ok()?)).collect()
}

/// Runs a demo to its end, and returns its output.
#[track_caller]
fn run_demo(options: &[&str]) -> String {
    let directory = temporary_directory();
    let mut demo = first_command();
    demo.arg("demo").args(options).env("TMPDIR", directory.path());
    let output = demo.stdin(Stdio::null()).stderr(Stdio::inherit()).output().expect("it runs");
    let text = String::from_utf8(output.stdout).expect("the demo prints text");
    assert!(output.status.success(), "{text}");
    let left = directory.path().read_dir().expect("the directory exists").count();
    assert_eq!(left, 0, "the demo must delete its directory");
    assert_eq!(processes_in(directory.path()), []);
    text
}

/// One test, because a second cluster at the same time would cause outages on a small computer.
#[test]
fn the_demo_loses_no_rows_and_leaves_nothing_behind() {
    // `.cargo/with-postgres` sets this if it cannot provide a server.
    if std::env::var_os("WITHOUT_POSTGRES").is_some() {
        // Unlike `eprintln!`, this is not captured, so it shows although the test passes.
        let _ = writeln!(stderr(), "skipping the demo, because PostgreSQL is not available");
        return;
    }
    for mode in ["quorum-sync", "async"] {
        let text = run_demo(&["--seconds", "3", "--mode", mode]);
        assert!(text.contains(" rows acknowledged, 0 lost; outages: none"), "{text}");
        assert!(text.contains("psql 'postgresql://demo:"), "{text}");
        // A node that repeats an operation on PostgreSQL all the time would make writing very slow.
        let (before, _) = text.split_once(" rows acknowledged, 0 lost").expect("it was found");
        let acknowledged = before.rsplit(' ').next().and_then(|rows| rows.parse::<u64>().ok());
        assert!(acknowledged.is_some_and(|rows| rows > 200), "{text}");
    }

    // The demo stops after the last key's outcome, so the 60 s are only a time limit.
    let text = run_demo(&["--seconds", "60", "--press", "b,k"]);
    let outcomes: Vec<&str> = text.lines().filter(|line| line.starts_with("You ")).collect();
    let [blip, kill] = outcomes[..] else { panic!("each key has one outcome: {text}") };
    assert!(blip.contains("Writes stopped for "), "{text}");
    assert!(blip.contains("There was no failover, and no acknowledged rows were lost."), "{text}");
    assert!(blip.contains("The clients saw no errors."), "{text}");
    assert!(kill.contains(" is the new primary, and no acknowledged rows were lost."), "{text}");
}
