//! Writes a plan as a scenario file. Reading the file returns the same plan.

use std::collections::BTreeSet;
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;

use pg_replica_protocol::ha::OperatorRequest;
use toml::{Table, Value};

use super::fault::{Answer, DiskFlaw, Fault, LinkFlaw, Links, Ports, Shape};
use super::mutant_name;
use super::order::Order;
use super::plan::{Cluster, EndPrimary, Expect, FORMAT, Overlap, Plan, PlanEvent, Workload};
use super::text::write_duration;

/// The plan as a TOML table. The plan's hash uses the table without the seed.
pub(super) fn plan_table(plan: &Plan, with_seed: bool) -> Table {
    let mut table = Table::new();
    put(&mut table, "version", integer(FORMAT));
    put(&mut table, "name", plan.name.as_str());
    put(&mut table, "claim", plan.claim.as_str());
    if with_seed {
        // Seeds may exceed the largest integer of TOML, so they are written as text.
        put(&mut table, "seed", plan.seed.to_string());
    }
    if plan.is_generated {
        put(&mut table, "generated", true);
    }
    if let Some(why) = &plan.messages_only {
        put(&mut table, "messages_only", why.as_str());
    }
    if let Some(why) = &plan.sockets_only {
        put(&mut table, "sockets_only", why.as_str());
    }
    put(&mut table, "duration", span(plan.duration));
    put(&mut table, "cluster", cluster_table(&plan.cluster));
    put(&mut table, "workload", workload_table(&plan.workload));
    let events: Vec<Value> =
        plan.events.iter().map(|event| Value::Table(event_table(event))).collect();
    put(&mut table, "event", events);
    put(&mut table, "expect", expect_table(&plan.expect));
    if let Some(mutant) = plan.mutant {
        let mut entry = Table::new();
        put(&mut entry, "name", mutant_name(mutant));
        put(&mut table, "mutant", entry);
    }
    table
}

fn cluster_table(cluster: &Cluster) -> Table {
    let mut table = Table::new();
    put(&mut table, "nodes", integer(cluster.nodes));
    put(&mut table, "witnesses", integer(cluster.witnesses));
    put(&mut table, "mode", cluster.mode.name());
    put(&mut table, "commit_fence", cluster.commit_fence);
    put(&mut table, "before_bootstrap", cluster.before_bootstrap);
    put(&mut table, "max_lag", integer(cluster.max_lag_bytes));
    put(&mut table, "size", integer(u64::from(cluster.size)));
    put(&mut table, "snapshot_every", integer(cluster.snapshot_every));
    for (name, ms) in cluster.timing.durations() {
        put(&mut table, duration_key(name), span(Duration::from_millis(ms)));
    }
    put(&mut table, "clock_rate_ppm", integer(cluster.timing.clock_rate_ppm));
    let mut priorities = Table::new();
    for (node, priority) in &cluster.priorities {
        put(&mut priorities, &node.0.to_string(), i64::from(*priority));
    }
    put(&mut table, "priorities", priorities);
    put(&mut table, "no_failover", numbers(&cluster.no_failover));
    put(&mut table, "existing_database", numbers(&cluster.existing));
    if !cluster.no_vote.is_empty() {
        put(&mut table, "no_vote", numbers(&cluster.no_vote));
    }
    if !cluster.zones.is_empty() {
        put(&mut table, "zones", cluster.zones.iter().map(numbers).collect::<Vec<_>>());
    }
    table
}

fn numbers(members: &BTreeSet<NodeId>) -> Vec<Value> {
    members.iter().map(|node| integer(node.0)).collect()
}

/// The key in `[cluster]` for a duration of the cluster's settings. It has no unit, because the
/// value has one.
pub(super) fn duration_key(name: &str) -> &str {
    name.trim_end_matches("_ms")
}

fn workload_table(workload: &Workload) -> Table {
    let mut table = Table::new();
    put(&mut table, "writers", i64::from(workload.writers));
    put(&mut table, "readers", i64::from(workload.readers));
    put(&mut table, "stale", i64::from(workload.stale));
    put(&mut table, "think", span(workload.think));
    table
}

fn event_table(event: &PlanEvent) -> Table {
    let mut table = Table::new();
    put(&mut table, "at", span(event.at));
    if let Some(lasts) = event.lasts {
        put(&mut table, "for", span(lasts));
    }
    match &event.fault {
        Fault::Partition { shape, ports } => {
            put(&mut table, "fault", "partition");
            shape_fields(&mut table, shape);
            if *ports != Ports::All {
                put(&mut table, "ports", ports.name());
            }
        }
        Fault::Link { links, flaw } => link_fields(&mut table, links, flaw),
        Fault::Crash { process, target } => {
            named(&mut table, "crash", target);
            put(&mut table, "process", process.name());
        }
        Fault::CrashLoop { process, target, period } => {
            named(&mut table, "crash-loop", target);
            put(&mut table, "process", process.name());
            put(&mut table, "period", span(*period));
        }
        Fault::Freeze { process, target, with_clock } => {
            named(&mut table, "freeze", target);
            put(&mut table, "process", process.name());
            put(&mut table, "with_clock", *with_clock);
        }
        Fault::PowerLoss { target } => named(&mut table, "power-loss", target),
        Fault::HostCopy { target } => named(&mut table, "host-copy", target),
        Fault::Older { target, by, whole_host } => {
            named(&mut table, if *whole_host { "host-older" } else { "data-older" }, target);
            put(&mut table, "by", span(*by));
        }
        Fault::ReplaceHost { target, node } => {
            named(&mut table, "replace-host", target);
            put(&mut table, "node", integer(node.0));
        }
        Fault::ClockRate { target, ppm } => {
            named(&mut table, "clock-rate", target);
            put(&mut table, "ppm", *ppm);
        }
        Fault::ClockJump { target, by_ms } => {
            named(&mut table, "clock-jump", target);
            let sign = if *by_ms < 0 { "-" } else { "" };
            let size = Duration::from_millis(by_ms.unsigned_abs());
            put(&mut table, "by", format!("{sign}{}", write_duration(size)));
        }
        Fault::Disk { target, flaw } => disk_fields(&mut table, &target.to_string(), *flaw),
        Fault::Postgres { target, flaw } => named(&mut table, flaw.name(), target),
        Fault::Sockets { target, flaw } => named(&mut table, flaw.name(), target),
        Fault::Order { order, answer, times, name } => {
            put(&mut table, "fault", "order");
            order_fields(&mut table, order);
            if *answer != Answer::Any {
                put(&mut table, "answer", answer.name());
            }
            if *times != 1 {
                put(&mut table, "times", i64::from(*times));
            }
            if let Some(name) = name {
                put(&mut table, "name", i64::from(*name));
            }
        }
    }
    table
}

fn shape_fields(table: &mut Table, shape: &Shape) {
    match shape {
        Shape::Halves => put(table, "shape", "halves"),
        Shape::Minority => put(table, "shape", "minority"),
        Shape::Isolate { target, clients } => {
            put(table, "shape", "isolate");
            put(table, "target", target.to_string());
            put(table, "clients", i64::from(*clients));
        }
        Shape::MajoritiesRing => put(table, "shape", "majorities-ring"),
        Shape::OneWay { from, to } => {
            put(table, "shape", "one-way");
            put(table, "from", from.to_string());
            put(table, "to", to.to_string());
        }
        Shape::PeersOnly { target } => {
            put(table, "shape", "peers-only");
            put(table, "target", target.to_string());
        }
        Shape::Sides(sides) => {
            let sides: Vec<Value> =
                sides.iter().map(|side| Value::from(side.to_string())).collect();
            put(table, "sides", sides);
        }
    }
}

fn link_fields(table: &mut Table, links: &Links, flaw: &LinkFlaw) {
    match flaw {
        LinkFlaw::Loss { percent } => {
            put(table, "fault", "loss");
            put(table, "percent", i64::from(*percent));
        }
        LinkFlaw::Delay { delay } => {
            put(table, "fault", "delay");
            put(table, "by", span(*delay));
        }
        LinkFlaw::Latency { delay } => {
            put(table, "fault", "latency");
            put(table, "by", span(*delay));
        }
        LinkFlaw::Duplicate { percent } => {
            put(table, "fault", "duplicate");
            put(table, "percent", i64::from(*percent));
        }
        LinkFlaw::Reorder { percent } => {
            put(table, "fault", "reorder");
            put(table, "percent", i64::from(*percent));
        }
    }
    match links {
        Links::All => {}
        Links::Of(target) => put(table, "target", target.to_string()),
        Links::OneWay { from, to } => {
            put(table, "from", from.to_string());
            put(table, "to", to.to_string());
        }
    }
}

fn disk_fields(table: &mut Table, target: &str, flaw: DiskFlaw) {
    put(table, "target", target);
    match flaw {
        DiskFlaw::Slow { latency } => {
            put(table, "fault", "disk-slow");
            put(table, "by", span(latency));
        }
        DiskFlaw::Stall => put(table, "fault", "disk-stall"),
        DiskFlaw::Full => put(table, "fault", "disk-full"),
        DiskFlaw::Errors { writes, syncs } => {
            put(table, "fault", "disk-error");
            put(table, "writes", writes);
            put(table, "syncs", syncs);
        }
    }
}

fn order_fields(table: &mut Table, order: &Order) {
    let names_successor = matches!(
        order,
        Order::Switchover { .. } | Order::ScheduleSwitchover { .. } | Order::Failover { .. }
    );
    let key = if names_successor { "to" } else { "target" };
    put_some(table, key, order.target().map(|target| target.to_string()));
    let name = match order {
        Order::Switchover { .. } => "switchover",
        Order::ScheduleSwitchover { due, .. } => {
            put(table, "due", span(*due));
            "schedule-switchover"
        }
        Order::CancelSwitchover => "cancel-switchover",
        Order::Failover { accept_data_loss, .. } => {
            put(table, "accept_data_loss", *accept_data_loss);
            "failover"
        }
        Order::Pause => "pause",
        Order::Resume => "resume",
        Order::Add { node, witness } => {
            put(table, "node", integer(node.0));
            put(table, "witness", *witness);
            "add"
        }
        Order::Remove { .. } => "remove",
        Order::SetMode(mode) => {
            put(table, "mode", mode.name());
            "set-mode"
        }
        Order::SetLease(lease) => {
            put(table, "lease", span(*lease));
            "set-lease"
        }
        Order::Grant(holder) | Order::Revoke(holder) => {
            put(table, "holder", holder.clone());
            if matches!(order, Order::Grant(_)) { "grant" } else { "revoke" }
        }
        Order::SetMaxLag(bytes) => {
            put(table, "max_lag", integer(*bytes));
            "set-max-lag"
        }
        Order::SetParameter(name, value) => {
            put(table, "parameter", name.clone());
            put(table, "value", value.clone());
            "set-parameter"
        }
        Order::Tag { priority, no_failover, no_sync, no_load_balance, .. } => {
            put(table, "priority", i64::from(*priority));
            put(table, "no_failover", *no_failover);
            put_some(table, "no_sync", *no_sync);
            put_some(table, "no_load_balance", *no_load_balance);
            "tag"
        }
        Order::SetVote { votes: true, .. } => "give-vote",
        Order::SetVote { votes: false, .. } => "take-vote",
        Order::Recover { lost } => {
            put(table, "lost", numbers(lost));
            "recover"
        }
        Order::Request { request, .. } => match request {
            OperatorRequest::Restart => "restart",
            OperatorRequest::Reload => "reload",
            OperatorRequest::Reinitialise => "reinit",
            OperatorRequest::Purge => "purge",
        },
    };
    put(table, "order", name);
}

fn expect_table(expect: &Expect) -> Table {
    let mut table = Table::new();
    if let Some(within) = expect.writable_within {
        put(&mut table, "writable_within", span(within));
    }
    if let Some(after) = expect.writable_after {
        put(&mut table, "writable_after", span(after));
    }
    if !expect.silent.is_empty() {
        let spans: Vec<Value> = expect
            .silent
            .iter()
            .map(|(from, to)| {
                Value::from(format!("{}..{}", write_duration(*from), write_duration(*to)))
            })
            .collect();
        put(&mut table, "silent", spans);
    }
    if let Some(lost) = expect.lost_acknowledged {
        put(&mut table, "lost_acknowledged", integer(lost));
    }
    match expect.overlap {
        Overlap::None => {}
        Overlap::AtMost(most) => {
            put(&mut table, "overlap", format!("<={}", write_duration(most)));
        }
        Overlap::Reported => put(&mut table, "overlap", "reported"),
    }
    if let Some(primary) = expect.primary {
        let text = match primary {
            EndPrimary::Same => "same".to_owned(),
            EndPrimary::Other => "other".to_owned(),
            EndPrimary::Node(node) => format!("node:{}", node.0),
        };
        put(&mut table, "primary", text);
    }
    for (key, bounds) in [
        ("failovers", expect.failovers),
        ("rewinds", expect.rewinds),
        ("base_backups", expect.base_backups),
        ("reloads", expect.reloads),
    ] {
        if let Some(bounds) = bounds {
            put(&mut table, key, bounds.to_string());
        }
    }
    if !expect.sometimes.is_empty() {
        let names: Vec<Value> =
            expect.sometimes.iter().map(|name| Value::from(name.name())).collect();
        put(&mut table, "rare_states", names);
    }
    if let Some(violation) = &expect.violation {
        put(&mut table, "violation", violation.as_str());
    }
    table
}

fn named(table: &mut Table, fault: &str, target: &super::target::Target) {
    put(table, "fault", fault);
    put(table, "target", target.to_string());
}

fn put(table: &mut Table, key: &str, value: impl Into<Value>) {
    table.insert(key.to_owned(), value.into());
}

fn put_some(table: &mut Table, key: &str, value: Option<impl Into<Value>>) {
    if let Some(value) = value {
        put(table, key, value);
    }
}

fn span(span: Duration) -> Value {
    Value::from(write_duration(span))
}

fn integer(number: u64) -> Value {
    Value::from(i64::try_from(number).unwrap_or(i64::MAX))
}
