//! Runs a drill using binaries that were built for another system. `ci/tests/other-systems`
//! prepares them, and runs this test with these variables:
//!
//! * `FOREIGN_PROGRAM` and `FOREIGN_POSTGRES`: the `pg_replica` binary, and PostgreSQL's `bin`.
//! * `FOREIGN_MEMBERS`: the number of members that use those binaries, starting with the first
//!   primary.
//! * `FOREIGN_LIBC`: the library that their processes must have loaded.

use std::fs;

use harness::{Cluster, Condition, LIMIT, Launcher, exits_with, within};

/// An emulated CPU is slow, especially for logins, which `unresponsive_ms` makes rare.
const PATIENT_TIMING: [&str; 8] = [
    "settings.lease_ms=5000",
    "settings.heartbeat_ms=500",
    "settings.failover_timeout_ms=2000",
    "settings.stop_ms=10000",
    "settings.unresponsive_ms=120000",
    "raft.heartbeat_ms=400",
    "raft.election_min_ms=1400",
    "raft.election_max_ms=1600",
];

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set; run ci/tests/other-systems"))
}

#[test]
#[ignore = "run by ci/tests/other-systems"]
fn a_drill_passes_with_the_binaries_of_another_system() {
    let foreign_members: usize = variable("FOREIGN_MEMBERS").parse().unwrap();
    let builder = Cluster::builder().set_each(|_, _| PATIENT_TIMING.map(String::from).into());
    let Some(mut cluster) = builder.build() else { return };
    for launcher in &mut cluster.launchers[1..=foreign_members] {
        launcher.program = variable("FOREIGN_PROGRAM").into();
        launcher.variables.insert(Launcher::POSTGRES, Some(variable("FOREIGN_POSTGRES").into()));
        launcher.variables.insert("LC_ALL", Some("C".into()));
    }
    cluster.start(&[1, 2, 3]);
    within(3 * LIMIT, "the emulated initdb finishes", || {
        cluster.current_status().is_some_and(|status| status.failover.is_some())
    });
    cluster.wait_for(Condition::Healthy);

    let has_loaded = |pid: &str, library: &str| {
        fs::read_to_string(format!("/proc/{pid}/maps")).unwrap().contains(library)
    };
    let libc = variable("FOREIGN_LIBC");
    for member in 1..=3 {
        let pid_file = fs::read_to_string(cluster.path(member, "data/postmaster.pid")).unwrap();
        let postmaster = pid_file.lines().next().unwrap();
        let is_foreign = member <= foreign_members;
        assert_eq!(has_loaded(&cluster.pid(member).to_string(), &libc), is_foreign);
        assert_eq!(has_loaded(postmaster, &libc), is_foreign);
        assert!(has_loaded(postmaster, "pg_replica.so"));
    }
    assert_eq!(cluster.primary(), 1);
    exits_with(0, cluster.node("drill", 1, &[]).arg("--yes"));
}
