//! The sockets world is also deterministic, and exposes behavior that is not visible in the
//! messages world.

use sim::report::{RunOptions, TraceDetail, WorldKind};

use super::support::{assert_repeatable, report, run_sim};

#[test]
#[ignore = "slow"]
fn a_seed_always_has_the_same_trace_in_the_sockets_world() {
    assert_repeatable("chaos/profiles/lasting.toml", &[41, 42, 43], WorldKind::Sockets);
}

#[test]
fn the_load_balancer_follows_a_failover() {
    let (world, trace) = (WorldKind::Sockets, TraceDetail::All);
    let options = RunOptions { world, trace, ..RunOptions::default() };
    let report = report("scenarios/quorum/quorum-host-crash.toml", 0, &options);
    assert_eq!(report.violations, []);
    let found = report.trace.iter().filter(|line| line.contains("/primary answers 200")).count();
    assert!(found > 1, "it found only the first primary");
}

#[test]
fn a_fault_of_connections_gets_its_world_unless_another_is_chosen() {
    let file = "scenarios/sockets/sockets-half-open-quorum.toml";
    let scenarios = [file, "scenarios/bootstrap/single-node-cluster.toml"];
    assert!(run_sim(&["run", file]).status.success());
    let output = run_sim(&["run", scenarios[0], scenarios[1], "--world", "messages"]);
    assert!(output.status.success());
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("skipped") && said.contains("firewall forgets"), "{said}");
    // A command that runs nothing fails, because it proves nothing.
    let output = run_sim(&["run", file, "--json", "--world", "messages"]);
    assert_eq!(output.status.code(), Some(2));
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(said.contains("\"skipped\":\"`firewall forgets node connections: primary`"), "{said}");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("no scenario was run"), "{said}");
}
