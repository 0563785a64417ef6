//! Reads one event of a file: its fault, its time and its parameters.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a reader accepts one kind of value and rejects all others"
)]

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Duration;

use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ha::OperatorRequest;
use pg_replica_protocol::ids::NodeId;

use super::fault::{
    Answer, DiskFlaw, Fault, LinkFlaw, Links, Ports, PostgresFlaw, Process, Shape, SocketFlaw,
};
use super::order::Order;
use super::plan::PlanEvent;
use super::target::{Side, Target};
use super::text::{BadInput, Fields, Item, Source, Span, Value, parse_duration};

/// The faults that `read_fault` reads by name. [`PostgresFlaw`] and [`SocketFlaw`] have the others.
const FAULTS: &[&str] = &[
    "partition",
    "loss",
    "delay",
    "latency",
    "duplicate",
    "reorder",
    "crash",
    "crash-loop",
    "freeze",
    "power-loss",
    "data-older",
    "host-older",
    "host-copy",
    "replace-host",
    "clock-rate",
    "clock-jump",
    "disk-slow",
    "disk-stall",
    "disk-full",
    "disk-error",
    "order",
];

/// The members that an event may name, and the number of clients.
pub(super) struct Known {
    pub(super) members: Vec<NodeId>,
    pub(super) clients: u32,
}

impl Known {
    /// The number for the next new member.
    pub(super) fn next(&self) -> NodeId {
        NodeId(self.members.iter().max().map_or(1, |node| node.0 + 1))
    }

    /// Adds a member. An event may name a member that a later line of the file adds: the times of
    /// the events decide, not their order in the file.
    pub(super) fn add_member(&mut self, node: NodeId) {
        if !self.members.contains(&node) {
            self.members.push(node);
        }
    }

    /// Adds every member whose number an event of the list gives as `node`.
    pub(super) fn add_members_of(&mut self, events: &[Value]) {
        for event in events {
            let Item::Table(fields) = &event.item else { continue };
            if let Some((_, Value { item: Item::Integer(number), .. })) = fields.get("node") {
                self.add_member(NodeId(number.unsigned_abs()));
            }
        }
    }
}

/// Reads an event. None of its fields has been read before.
pub(super) fn read_event(mut fields: Fields<'_>, known: &mut Known) -> Result<PlanEvent, BadInput> {
    let kind_value = fields.require("fault")?;
    let kind = kind_value.text(fields.source(), "fault")?;
    fields.rename(&format!("the fault `{kind}`"));
    let at_value = fields.require("at")?;
    let at = at_value.duration(fields.source(), "at")?;
    let lasts = read_lasts(&mut fields, &kind)?;
    let Some(fault) = read_fault(&kind, &mut fields, known)? else {
        let all = [FAULTS, PostgresFlaw::NAMES, SocketFlaw::NAMES].concat();
        let why = format!("unknown fault {kind:?}; expected one of {}", all.join(", "));
        return Err(fields.source().error(&kind_value.span, why));
    };
    if matches!(fault, Fault::CrashLoop { .. }) && lasts.is_none() {
        return Err(fields.error("the fault `crash-loop` needs `for`"));
    }
    fields.finish()?;
    Ok(PlanEvent { at, fault, lasts })
}

/// Reads `for`, unless the fault has no duration.
fn read_lasts(fields: &mut Fields<'_>, kind: &str) -> Result<Option<Duration>, BadInput> {
    let once = ["clock-jump", "half-open", "order", "wal-recycled", "file-damaged", "data-older"];
    if once.contains(&kind) {
        return Ok(None);
    }
    let Some(value) = fields.take("for") else { return Ok(None) };
    let lasts = value.duration(fields.source(), "for")?;
    if lasts.is_zero() {
        return Err(fields.source().error(&value.span, "`for` must be longer than 0"));
    }
    Ok(Some(lasts))
}

fn read_fault(
    kind: &str,
    fields: &mut Fields<'_>,
    known: &mut Known,
) -> Result<Option<Fault>, BadInput> {
    let fault = match kind {
        "partition" => {
            let shape = read_shape(fields, known)?;
            let ports = parsed(fields, "ports")?.unwrap_or(Ports::All);
            Fault::Partition { shape, ports }
        }
        "loss" | "delay" | "latency" | "duplicate" | "reorder" => read_link(kind, fields, known)?,
        "crash" => {
            Fault::Crash { process: process(fields)?, target: target(fields, "target", known)? }
        }
        "crash-loop" => {
            let period = fields.require("period")?;
            let every = period.duration(fields.source(), "period")?;
            if every < Duration::from_millis(100) {
                return Err(fields.source().error(&period.span, "`period` must be at least 100ms"));
            }
            let process = process(fields)?;
            Fault::CrashLoop { process, target: target(fields, "target", known)?, period: every }
        }
        "freeze" => Fault::Freeze {
            process: process(fields)?,
            target: target(fields, "target", known)?,
            with_clock: fields.flag("with_clock")?.unwrap_or(false),
        },
        "power-loss" => Fault::PowerLoss { target: target(fields, "target", known)? },
        "data-older" | "host-older" => Fault::Older {
            by: fields.require("by")?.duration(fields.source(), "by")?,
            target: target(fields, "target", known)?,
            whole_host: kind == "host-older",
        },
        "host-copy" => Fault::HostCopy { target: target(fields, "target", known)? },
        "replace-host" => {
            let target = target(fields, "target", known)?;
            let node = fields.integer("node")?.map_or_else(|| known.next(), NodeId);
            known.add_member(node);
            Fault::ReplaceHost { target, node }
        }
        "clock-rate" => {
            Fault::ClockRate { ppm: rate(fields)?, target: target(fields, "target", known)? }
        }
        "clock-jump" => {
            Fault::ClockJump { by_ms: jump(fields)?, target: target(fields, "target", known)? }
        }
        "disk-slow" | "disk-stall" | "disk-full" | "disk-error" => {
            Fault::Disk { flaw: disk_flaw(kind, fields)?, target: target(fields, "target", known)? }
        }
        "order" => read_order(fields, known)?,
        other => {
            if let Ok(flaw) = SocketFlaw::from_str(other) {
                return Ok(Some(Fault::Sockets { flaw, target: target(fields, "target", known)? }));
            }
            let Ok(flaw) = PostgresFlaw::from_str(other) else { return Ok(None) };
            Fault::Postgres { flaw, target: target(fields, "target", known)? }
        }
    };
    Ok(Some(fault))
}

fn read_shape(fields: &mut Fields<'_>, known: &Known) -> Result<Shape, BadInput> {
    if let Some(list) = fields.list("sides")? {
        return read_sides(fields, &list, known);
    }
    let value = fields.require("shape")?;
    let name = value.text(fields.source(), "shape")?;
    Ok(match name.as_str() {
        "halves" => Shape::Halves,
        "minority" => Shape::Minority,
        "isolate" => Shape::Isolate {
            target: target(fields, "target", known)?,
            clients: read_clients(fields, known)?,
        },
        "majorities-ring" => Shape::MajoritiesRing,
        "one-way" => {
            Shape::OneWay { from: target(fields, "from", known)?, to: target(fields, "to", known)? }
        }
        "peers-only" => Shape::PeersOnly { target: target(fields, "target", known)? },
        _ => {
            return Err(fields.source().error(
                &value.span,
                format!(
                    "unknown shape {name:?}; expected one of halves, minority, isolate, \
                     majorities-ring, one-way, peers-only, or `sides` instead of `shape`"
                ),
            ));
        }
    })
}

fn read_clients(fields: &mut Fields<'_>, known: &Known) -> Result<u32, BadInput> {
    let Some(value) = fields.take("clients") else { return Ok(0) };
    let number = value.integer(fields.source(), "clients")?;
    if number > u64::from(known.clients) {
        return Err(fields.source().error(
            &value.span,
            format!("`clients` is {number}, but the run has {}", known.clients),
        ));
    }
    Ok(u32::try_from(number).expect("no more than there are clients"))
}

fn read_sides(fields: &Fields<'_>, list: &[Value], known: &Known) -> Result<Shape, BadInput> {
    let mut sides = Vec::new();
    let mut clients = 0;
    for value in list {
        let text = value.text(fields.source(), "sides")?;
        let side: Side =
            text.parse().map_err(|why: String| fields.source().error(&value.span, why))?;
        for member in &side.members {
            exists(fields, *member, &value.span, known)?;
        }
        clients += side.clients;
        if clients > known.clients {
            return Err(fields.source().error(
                &value.span,
                format!("the sides have {clients} clients, but the run has {}", known.clients),
            ));
        }
        sides.push(side);
    }
    let rests = sides.iter().filter(|side| side.rest).count();
    if sides.len() < 2 || rests > 1 {
        return Err(
            fields.error("`sides` needs at least two sides, and at most one with \"others\"")
        );
    }
    Ok(Shape::Sides(sides))
}

fn read_link(kind: &str, fields: &mut Fields<'_>, known: &Known) -> Result<Fault, BadInput> {
    let flaw = if matches!(kind, "delay" | "latency") {
        let delay = fields.require("by")?.duration(fields.source(), "by")?;
        if kind == "delay" { LinkFlaw::Delay { delay } } else { LinkFlaw::Latency { delay } }
    } else {
        let Some(percent) = fields.percent("percent")? else {
            return Err(fields.error(format!("the fault `{kind}` needs `percent`")));
        };
        match kind {
            "loss" => LinkFlaw::Loss { percent },
            "duplicate" => LinkFlaw::Duplicate { percent },
            _ => LinkFlaw::Reorder { percent },
        }
    };
    let from = parsed_target(fields, "from", known)?;
    let to = parsed_target(fields, "to", known)?;
    let of = parsed_target(fields, "target", known)?;
    let links = match (from, to, of) {
        (None, None, None) => Links::All,
        (None, None, Some(target)) => Links::Of(target),
        (Some(from), Some(to), None) => Links::OneWay { from, to },
        _ => return Err(fields.error("give either `target`, or both `from` and `to`, or neither")),
    };
    Ok(Fault::Link { links, flaw })
}

fn disk_flaw(kind: &str, fields: &mut Fields<'_>) -> Result<DiskFlaw, BadInput> {
    Ok(match kind {
        "disk-slow" => {
            let value = fields.require("by")?;
            DiskFlaw::Slow { latency: value.duration(fields.source(), "by")? }
        }
        "disk-stall" => DiskFlaw::Stall,
        "disk-full" => DiskFlaw::Full,
        _ => {
            let writes = fields.flag("writes")?.unwrap_or(false);
            let syncs = fields.flag("syncs")?.unwrap_or(false);
            if !writes && !syncs {
                return Err(fields.error("`disk-error` needs `writes = true` or `syncs = true`"));
            }
            DiskFlaw::Errors { writes, syncs }
        }
    })
}

fn rate(fields: &mut Fields<'_>) -> Result<i64, BadInput> {
    let value = fields.require("ppm")?;
    let ppm = value.signed(fields.source(), "ppm")?;
    if ppm == 0 || ppm.abs() > 900_000 {
        let why = "`ppm` must not be 0 and must be between -900000 and 900000";
        return Err(fields.source().error(&value.span, why));
    }
    Ok(ppm)
}

fn jump(fields: &mut Fields<'_>) -> Result<i64, BadInput> {
    let value = fields.require("by")?;
    let text = value.text(fields.source(), "by")?;
    let (sign, rest) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.as_str()),
    };
    let span = parse_duration(rest).map_err(|why| fields.source().error(&value.span, why))?;
    Ok(sign * i64::try_from(span.as_millis()).expect("a duration is at most a day"))
}

fn read_order(fields: &mut Fields<'_>, known: &mut Known) -> Result<Fault, BadInput> {
    let value = fields.require("order")?;
    let answer = parsed(fields, "answer")?.unwrap_or(Answer::Any);
    let times = u32::try_from(fields.integer("times")?.unwrap_or(1)).unwrap_or(0);
    if !(1..=10).contains(&times) {
        return Err(fields.error("`times` must be between 1 and 10"));
    }
    let order = order_named(&value, fields, known)?;
    let name = fields.integer("name")?.map(|name| u32::try_from(name).unwrap_or(u32::MAX));
    if name.is_some() && !order.is_proposed() {
        return Err(
            fields.error("this order goes directly to the member and has no ID; remove `name`")
        );
    }
    Ok(Fault::Order { order, answer, times, name })
}

fn order_named(
    value: &Value,
    fields: &mut Fields<'_>,
    known: &mut Known,
) -> Result<Order, BadInput> {
    let kind = value.text(fields.source(), "order")?;
    let mut request =
        |request| Ok(Order::Request { target: target(fields, "target", known)?, request });
    Ok(match kind.as_str() {
        "restart" => request(OperatorRequest::Restart)?,
        "reload" => request(OperatorRequest::Reload)?,
        "reinit" => request(OperatorRequest::Reinitialise)?,
        "purge" => request(OperatorRequest::Purge)?,
        "switchover" => Order::Switchover { to: parsed_target(fields, "to", known)? },
        "schedule-switchover" => Order::ScheduleSwitchover {
            to: parsed_target(fields, "to", known)?,
            due: fields.require("due")?.duration(fields.source(), "due")?,
        },
        "cancel-switchover" => Order::CancelSwitchover,
        "failover" => Order::Failover {
            to: parsed_target(fields, "to", known)?,
            accept_data_loss: fields.flag("accept_data_loss")?.unwrap_or(false),
        },
        "pause" => Order::Pause,
        "resume" => Order::Resume,
        "add" => {
            let value = fields.require("node")?;
            let node = NodeId(value.integer(fields.source(), "node")?);
            known.add_member(node);
            Order::Add { node, witness: fields.flag("witness")?.unwrap_or(false) }
        }
        "remove" => Order::Remove { target: target(fields, "target", known)? },
        "set-mode" => Order::SetMode(read_mode(fields)?),
        "set-lease" => {
            let value = fields.require("lease")?;
            Order::SetLease(value.duration(fields.source(), "lease")?)
        }
        "set-max-lag" => {
            let value = fields.require("max_lag")?;
            Order::SetMaxLag(value.integer(fields.source(), "max_lag")?)
        }
        "set-parameter" => {
            let (name, value) = (fields.require("parameter")?, fields.require("value")?);
            let name = name.text(fields.source(), "parameter")?.to_owned();
            Order::SetParameter(name, value.text(fields.source(), "value")?.to_owned())
        }
        "grant" | "revoke" => {
            let holder = fields.require("holder")?.text(fields.source(), "holder")?.to_owned();
            if kind == "grant" { Order::Grant(holder) } else { Order::Revoke(holder) }
        }
        "give-vote" | "take-vote" => {
            Order::SetVote { target: target(fields, "target", known)?, votes: kind == "give-vote" }
        }
        "recover" => Order::Recover {
            lost: read_members(&fields.require("lost")?, fields.source(), "lost")?,
        },
        "tag" => Order::Tag {
            target: target(fields, "target", known)?,
            priority: u32::try_from(fields.integer("priority")?.unwrap_or(100)).unwrap_or(u32::MAX),
            no_failover: fields.flag("no_failover")?.unwrap_or(false),
            no_sync: fields.flag("no_sync")?,
            no_load_balance: fields.flag("no_load_balance")?,
        },
        _ => {
            return Err(fields.source().error(
                &value.span,
                format!(
                    "unknown order {kind:?}; expected one of switchover, schedule-switchover, \
                     cancel-switchover, failover, pause, resume, add, remove, set-mode, set-lease, \
                     set-max-lag, set-parameter, tag, give-vote, take-vote, recover, grant, \
                     revoke, restart, reload, reinit, purge"
                ),
            ));
        }
    })
}

/// Reads a list of members' numbers.
pub(super) fn read_members(
    value: &Value,
    source: &Source<'_>,
    key: &str,
) -> Result<BTreeSet<NodeId>, BadInput> {
    match &value.item {
        Item::List(numbers) if !numbers.is_empty() => {
            numbers.iter().map(|number| number.integer(source, key).map(NodeId)).collect()
        }
        _ => Err(source.error(&value.span, format!("`{key}` needs members, such as [1, 2]"))),
    }
}

/// Reads the required field `mode`.
pub(super) fn read_mode(fields: &mut Fields<'_>) -> Result<Mode, BadInput> {
    let value = fields.require("mode")?;
    let text = value.text(fields.source(), "mode")?;
    text.parse().map_err(|why: String| fields.source().error(&value.span, why))
}

fn process(fields: &mut Fields<'_>) -> Result<Process, BadInput> {
    match parsed(fields, "process")? {
        Some(process) => Ok(process),
        None => Err(fields.error("`process` must be one of node, postgres, guard, host")),
    }
}

fn target(fields: &mut Fields<'_>, key: &'static str, known: &Known) -> Result<Target, BadInput> {
    match parsed_target(fields, key, known)? {
        Some(target) => Ok(target),
        None => fields.require(key).map(|_| Target::All),
    }
}

fn parsed_target(
    fields: &mut Fields<'_>,
    key: &'static str,
    known: &Known,
) -> Result<Option<Target>, BadInput> {
    let Some(value) = fields.take(key) else { return Ok(None) };
    let text = value.text(fields.source(), key)?;
    let target: Target =
        text.parse().map_err(|why: String| fields.source().error(&value.span, why))?;
    exists(fields, target, &value.span, known)?;
    Ok(Some(target))
}

fn exists(fields: &Fields<'_>, target: Target, at: &Span, known: &Known) -> Result<(), BadInput> {
    match target {
        Target::Node(node) if !known.members.contains(&node) => {
            let members: Vec<String> = known.members.iter().map(|n| n.0.to_string()).collect();
            Err(fields.source().error(
                at,
                format!("unknown member {}; the members are {}", node.0, members.join(", ")),
            ))
        }
        _ => Ok(()),
    }
}

fn parsed<T: FromStr<Err = String>>(
    fields: &mut Fields<'_>,
    key: &'static str,
) -> Result<Option<T>, BadInput> {
    let Some(value) = fields.take(key) else { return Ok(None) };
    let text = value.text(fields.source(), key)?;
    text.parse().map(Some).map_err(|why: String| fields.source().error(&value.span, why))
}
