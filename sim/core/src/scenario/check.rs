//! Semantic validation of plans. Any event that can never occur is rejected, because a fault that
//! silently has no effect would prove nothing.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ids::NodeId;

use super::fault::{DiskFlaw, Fault, LinkFlaw, Shape};
use super::format::{Wrong, to_table, write_duration};
use super::guarantee::outside_guarantee;
use super::plan::{Cluster, EndPrimary, Overlap, Plan, PlanEvent, ZonePair};
use super::request::ClusterRequest;
use super::target::Target;

/// The largest number of writers, of readers and of routers.
pub(super) const CLIENTS_MAX: u32 = 100;

/// Checks a plan whose events are in the order of its file.
pub(super) fn check_plan(plan: &Plan) -> Result<(), Wrong> {
    check_head(plan)?;
    // An event may name a member that a later line adds: the times decide, not the order of lines.
    let joining = plan.joining().map(|(node, _)| node);
    let members: BTreeSet<NodeId> = plan.cluster.members().chain(joining).collect();
    for (index, event) in plan.events.iter().enumerate() {
        check_event(event, &members, plan.workload.clients())
            .and_then(|()| check_time(event, plan.duration))
            .and_then(|()| check_target(event, plan).map_err(|why| Wrong::at("", why)))
            .map_err(|wrong| wrong.within(&format!("event.{index}")))?;
    }
    if let Some(why) = outside_guarantee(plan).filter(|_| plan.expect.overlap == Overlap::None) {
        let remedy = "add `overlap = \"reported\"`, or a limit such as \"<=2s\", to [expect]";
        return Err(Wrong::at("expect", format!("{why}; {remedy}")));
    }
    let why = match plan.expect.primary {
        Some(EndPrimary::Same | EndPrimary::Other) if plan.cluster.before_bootstrap => {
            "with `before_bootstrap`, `primary` must be \"node:N\"".into()
        }
        Some(EndPrimary::Node(node)) if !members.contains(&node) => {
            format!("`primary` names member {}, which never exists", node.0)
        }
        Some(EndPrimary::Node(node)) if plan.cluster.is_witness(node) => {
            format!("member {} has no data and cannot be the primary", node.0)
        }
        Some(_) | None => return Ok(()),
    };
    Err(Wrong::at("expect.primary", why))
}

/// Checks what does not depend on the events.
pub(super) fn check_head(plan: &Plan) -> Result<(), Wrong> {
    let Plan { name, workload, expect, .. } = plan;
    let has_claim = !plan.claim.trim().is_empty();
    require(has_claim, "claim", "`claim` is empty; it must say what the scenario proves")?;
    let is_one_word = Path::new(name).file_name() == Some(name.as_ref());
    must_be(is_one_word, "name", "one word and not a path, because it is used for file names")?;
    let has_world = plan.messages_only.is_none() || plan.sockets_only.is_none();
    require(has_world, "", "`messages_only` and `sockets_only` exclude each other")?;
    must_be(plan.duration >= Duration::from_secs(1), "duration", "at least 1s")?;
    check_cluster(&plan.cluster).map_err(|wrong| wrong.within("cluster"))?;
    must_be((1..=CLIENTS_MAX).contains(&workload.writers), "workload.writers", "from 1 to 100")?;
    must_be(workload.readers <= CLIENTS_MAX, "workload.readers", "at most 100")?;
    must_be(workload.routers <= CLIENTS_MAX, "workload.routers", "at most 100")?;
    must_be(workload.stale <= workload.writers, "workload.stale", "at most `writers`")?;
    must_be(!workload.think.is_zero(), "workload.think", "at least 1ms")?;
    must_be(!workload.timeout.is_zero(), "workload.timeout", "at least 1ms")?;
    must_be(plan.core.is_none_or(|core| core.at < plan.duration), "core.at", "within the run")?;
    let are_within = expect.silent.iter().all(|(from, to)| from < to && *to <= plan.duration);
    must_be(are_within, "expect.silent", "spans within the run")?;
    let Some(violation) = &expect.violation else { return Ok(()) };
    let others = ["expect", "client", "health", "log", "panic", "R1", "R7", "R10"];
    let is_known = (1..=15).any(|number| *violation == format!("I{number}"))
        || others.contains(&violation.as_str());
    must_be(is_known, "expect.violation", &format!("one of I1 to I15, {}", others.join(", ")))?;
    let why = "`violation` is only allowed together with a [mutant]";
    require(plan.mutant.is_some(), "expect.violation", why)
}

fn check_cluster(cluster: &Cluster) -> Result<(), Wrong> {
    let lists = [
        ("no_vote", &cluster.no_vote),
        ("no_failover", &cluster.no_failover),
        ("existing_database", &cluster.existing),
        ("left_over", &cluster.left_over),
        ("priorities", &cluster.priorities.keys().copied().collect()),
    ];
    for (key, nodes) in lists {
        if let Some(node) = nodes.iter().find(|node| !cluster.keeps_data(**node)) {
            return Err(Wrong::at(key, format!("this cluster has no data member {}", node.0)));
        }
    }
    let has_other_copy =
        !cluster.existing.is_empty() && cluster.existing.is_disjoint(&cluster.left_over);
    let why = "`left_over` needs an `existing_database` on other members";
    require(cluster.left_over.is_empty() || has_other_copy, "left_over", why)?;
    check_size(cluster.nodes - cluster.no_vote.len() as u64, cluster.witnesses)?;
    let mut free: BTreeSet<NodeId> = cluster.members().collect();
    if let Some(node) = cluster.zones.iter().flatten().find(|node| !free.remove(node)) {
        let why = format!("member {} does not exist, or is in two zones", node.0);
        return Err(Wrong::at("zones", why));
    }
    let have_members = !cluster.zones.iter().any(BTreeSet::is_empty);
    must_be(have_members, "zones", "lists of members, such as [[1, 2], [3]]")?;
    let zones = 1..=cluster.zones.len();
    for pair @ ZonePair(one, other) in cluster.round_trips.keys() {
        let why = format!("`{pair}` must name two different zones from `zones`");
        let are_zones = one != other && zones.contains(one) && zones.contains(other);
        require(are_zones, &format!("round_trips.{pair}"), &why)?;
    }
    let (least, most) = (cluster.raft_election_min, cluster.raft_election_max);
    must_be(!cluster.raft_heartbeat.is_zero(), "raft_heartbeat", "at least 1ms")?;
    let what = "at least twice `raft_heartbeat`";
    must_be(least >= cluster.raft_heartbeat * 2, "raft_election_min", what)?;
    let what = "longer than `raft_election_min` by at least half of `raft_heartbeat`";
    must_be(most >= least + cluster.raft_heartbeat / 2, "raft_election_max", what)?;
    must_be((1..=1_000).contains(&cluster.size), "size", "from 1 to 1000")?;
    must_be(cluster.snapshot_every >= 10, "snapshot_every", "at least 10")?;
    cluster.timing.check().map_err(|wrong| Wrong::at("", wrong.why))
}

/// Checks the number of members that vote.
fn check_size(nodes: u64, witnesses: u64) -> Result<(), Wrong> {
    let voters = nodes.saturating_add(witnesses);
    let why = format!(
        "{nodes} nodes and {witnesses} witnesses are {voters} voters; the number must be odd, \
         because an even one tolerates no more failures"
    );
    require(!voters.is_multiple_of(2), "nodes", &why)?;
    let why = "a cluster with one node cannot have witnesses";
    require(nodes >= 2 || witnesses == 0, "witnesses", why)?;
    require(voters <= 15, "nodes", &format!("a cluster can have 1 to 15 voters, not {voters}"))
}

/// Checks the parameters of an event in a run with these members and so many clients.
pub(super) fn check_event(
    event: &PlanEvent,
    members: &BTreeSet<NodeId>,
    clients: u32,
) -> Result<(), Wrong> {
    let why = "this fault happens once and has no end; remove `for`";
    require(event.lasts.is_none() || !event.fault.happens_once(), "for", why)?;
    must_be(event.lasts != Some(Duration::ZERO), "for", "longer than 0")?;
    for target in event.fault.targets() {
        let Target::Node(node) = target else { continue };
        if !members.contains(&node) {
            let names_it = |value: &toml::Value| value.to_string().contains(&target.to_string());
            let key = to_table(event).into_iter().find(|(_, value)| names_it(value));
            let members = members.iter().map(|member| member.0).join(", ");
            let why = format!("unknown member {}; the members are {members}", node.0);
            return Err(Wrong::at(&key.map(|(key, _)| key).unwrap_or_default(), why));
        }
    }
    check_parameters(event, clients)
}

#[allow(clippy::wildcard_enum_match_arm, reason = "most faults accept every value of their types")]
fn check_parameters(event: &PlanEvent, clients: u32) -> Result<(), Wrong> {
    match &event.fault {
        Fault::Partition { shape: Shape::Isolate { clients: isolated, .. }, .. } => {
            must_be(*isolated <= clients, "clients", &format!("at most the run's {clients}"))
        }
        Fault::Partition { shape: Shape::Sides(sides), .. } => {
            let named: u64 = sides.iter().map(|side| u64::from(side.clients)).sum();
            let why = format!("the sides have {named} clients, but the run has {clients}");
            require(named <= clients.into(), "sides", &why)?;
            let are_sides = sides.len() >= 2 && sides.iter().filter(|side| side.rest).count() <= 1;
            must_be(are_sides, "sides", "at least two sides, and at most one with \"others\"")
        }
        Fault::Link {
            flaw:
                LinkFlaw::Loss { percent }
                | LinkFlaw::Duplicate { percent }
                | LinkFlaw::Reorder { percent },
            ..
        } => must_be(*percent <= 100, "percent", "at most 100"),
        Fault::Link { flaw: LinkFlaw::Bandwidth { kbit }, .. } => {
            must_be(*kbit > 0, "kbit", "at least 1")
        }
        Fault::CrashLoop { period, .. } => {
            must_be(*period >= Duration::from_millis(100), "period", "at least 100ms")?;
            require(event.lasts.is_some(), "", "the fault `crash-loop` needs `for`")
        }
        Fault::ClockRate { ppm, .. } => {
            let is_rate = (1..=900_000).contains(&ppm.unsigned_abs());
            must_be(is_rate, "ppm", "between -900000 and 900000, and not 0")
        }
        Fault::Disk { flaw: DiskFlaw::Errors { writes, syncs }, .. } => {
            require(*writes || *syncs, "", "`disk-error` needs `writes = true` or `syncs = true`")
        }
        Fault::Request { request, times, name, .. } => {
            must_be((1..=10).contains(times), "times", "between 1 and 10")?;
            let is_empty =
                matches!(request, ClusterRequest::ForceQuorum { lost } if lost.is_empty());
            must_be(!is_empty, "lost", "a list of members, such as [1, 2]")?;
            let why = "this request goes directly to the member and has no ID; remove `name`";
            require(name.is_none() || request.is_proposed(), "name", why)
        }
        _ => Ok(()),
    }
}

fn check_time(event: &PlanEvent, duration: Duration) -> Result<(), Wrong> {
    let ends = event.at + event.lasts.unwrap_or_default();
    let [at, until, end] = [event.at, ends, duration].map(write_duration);
    let why = format!("the event begins at {at}, but the run ends at {end}");
    require(event.at < duration, "at", &why)?;
    let why = format!(
        "the event ends at {until}, but the run ends at {end}; omit `for` to let it last to the end"
    );
    require(ends <= duration, "for", &why)
}

/// Rejects a target that can never exist in this plan, and a switchover that is scheduled for a
/// time outside the rest of the run.
#[allow(clippy::wildcard_enum_match_arm, reason = "the other targets exist in every cluster")]
pub(super) fn check_target(event: &PlanEvent, plan: &Plan) -> Result<(), String> {
    if let Fault::Request { request: ClusterRequest::ScheduleSwitchover { due, .. }, .. } =
        &event.fault
        && (*due <= event.at || *due >= plan.duration)
    {
        let (at, end) = (write_duration(event.at), write_duration(plan.duration));
        return Err(format!(
            "`due` must be after the request ({at}) and before the run ends ({end})"
        ));
    }
    let cluster = &plan.cluster;
    let single = cluster.nodes == 1 && plan.joining().next().is_none();
    let is_witness = |node| cluster.is_witness(node) || plan.joining().contains(&(node, true));
    for target in event.fault.targets() {
        match target {
            Target::SyncStandby if !plan.is_ever_in(Mode::QuorumSync) => {
                return Err("`sync-standby` does not exist in async mode".into());
            }
            Target::Outsider if plan.core.is_none_or(|core| event.at < core.at) => {
                return Err("`outsider` exists only after a `[core]` has been chosen".into());
            }
            Target::Standby | Target::Standbys if single => {
                return Err("a cluster with one node has no standby".into());
            }
            Target::Minority | Target::Others | Target::OldPrimary if single => {
                return Err(format!("a cluster with one node has no `{target}`"));
            }
            Target::Node(node) if event.fault.is_about_postgres() && is_witness(node) => {
                return Err(format!("member {} is a witness and has no PostgreSQL", node.0));
            }
            Target::Zone(number) if !(1..=cluster.zones.len()).contains(&number) => {
                return Err(format!("`zones` has no zone {number}"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// An error at `path`, unless the condition `holds`.
pub(super) fn require(holds: bool, path: &str, why: &str) -> Result<(), Wrong> {
    if holds { Ok(()) } else { Err(Wrong::at(path, why)) }
}

/// The same, with a sentence about the last key of `path`.
pub(super) fn must_be(holds: bool, path: &str, what: &str) -> Result<(), Wrong> {
    let key = path.rsplit('.').next().unwrap_or(path);
    require(holds, path, &format!("`{key}` must be {what}"))
}
