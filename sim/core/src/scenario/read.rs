//! Reads scenario and profile files.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a reader accepts one kind of value and rejects all others"
)]

use std::collections::BTreeSet;
use std::path::{Component, Path};
use std::str::FromStr;
use std::time::Duration;

use pg_replica_node::runtime::SNAPSHOT_EVERY;
use pg_replica_protocol::control::{Mode, Settings, Timing};
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::rules::Mutant;

use crate::record::sometimes::RareState;

use super::fault::Fault;
use super::guarantee::outside_guarantee;
use super::mutant_named;
use super::order::Order;
use super::plan::{
    Bounds, Cluster, EndPrimary, Expect, FORMAT, Overlap, Plan, PlanEvent, Workload,
};
use super::read_event::{Known, read_event, read_members, read_mode};
use super::swarm::{Profile, read_swarm};
use super::target::Target;
use super::text::{
    BadInput, Fields, Item, Source, Value, parse_duration, split_range, write_duration,
};
use super::write::duration_key;

/// The content of a file.
#[derive(Clone, Debug)]
pub enum Document {
    /// A scenario, or a plan that was written to a file.
    Plan(Box<Plan>),
    /// A profile for random plans.
    Profile(Box<Profile>),
}

impl Document {
    /// The plan of the run with this seed.
    #[must_use]
    pub fn plan(&self, seed: u64) -> Plan {
        match self {
            Self::Plan(plan) => Plan { seed, ..(**plan).clone() },
            Self::Profile(profile) => profile.plan(seed),
        }
    }

    /// The part of the plan that is the same for all seeds.
    #[must_use]
    pub fn base(&self) -> &Plan {
        match self {
            Self::Plan(plan) => plan,
            Self::Profile(profile) => &profile.base,
        }
    }
}

/// The files that these paths name. A folder stands for all TOML files in it and below it, in the
/// order of their paths. Its subfolder `mutants` is left out, because those scenarios run a product
/// that is broken on purpose.
pub fn files_of(paths: &[impl AsRef<str>]) -> Result<Vec<String>, BadInput> {
    let mut files = Vec::new();
    for path in paths.iter().map(AsRef::as_ref) {
        if !Path::new(path).is_dir() {
            files.push(path.to_owned());
            continue;
        }
        let mut found = files_below(Path::new(path))
            .map_err(|error| BadInput::about(path, format!("cannot read this folder: {error}")))?;
        if found.is_empty() {
            return Err(BadInput::about(path, "this folder contains no TOML file"));
        }
        found.sort();
        files.extend(found);
    }
    Ok(files)
}

fn files_below(folder: &Path) -> std::io::Result<Vec<String>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() && !path.ends_with("mutants") {
            files.extend(files_below(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "toml") {
            files.push(path.to_string_lossy().into_owned());
        }
    }
    Ok(files)
}

/// Reads a file.
pub fn read_file(path: &str) -> Result<Document, BadInput> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| BadInput::about(path, format!("cannot read this file: {error}")))?;
    read(path, &text)
}

/// Reads the text of `file`.
pub fn read(file: &str, text: &str) -> Result<Document, BadInput> {
    let source = Source { file, text };
    let mut fields = source.parse()?;
    let is_generated = check_version(&mut fields)?;
    read_document(&source, fields)
        .map_err(|error| if is_generated { hint_at_other_version(error) } else { error })
}

/// Faults and keys may change although the format's version stays the same.
fn hint_at_other_version(error: BadInput) -> BadInput {
    let what = format!(
        "{}; this plan was generated, possibly by another version of this program",
        error.what
    );
    BadInput { what, ..error }
}

fn read_document(source: &Source<'_>, mut fields: Fields<'_>) -> Result<Document, BadInput> {
    let head = read_head(&mut fields, source.file)?;
    let swarm = fields.sub("swarm", "`[swarm]`")?;
    let events = fields.list("event")?.unwrap_or_default();
    if let Some(swarm) = swarm {
        if !events.is_empty() {
            return Err(fields.error("a file has either [[event]] or [swarm], not both"));
        }
        fields.finish()?;
        return read_swarm(swarm, head, source.text)
            .map(|profile| Document::Profile(Box::new(profile)));
    }
    let mut plan = head;
    let members = plan.cluster.members().collect();
    let mut known = Known { members, clients: plan.workload.clients() };
    known.add_members_of(&events);
    let mut spans = Vec::new();
    for value in events {
        let span = value.span.clone();
        let event = read_event(value.fields(source, "an event")?, &mut known)?;
        check_time(&event, plan.duration).map_err(|why| source.error(&span, why))?;
        spans.push(span);
        plan.events.push(event);
    }
    for (event, span) in plan.events.iter().zip(spans) {
        check_target(event, &plan).map_err(|why| source.error(&span, why))?;
    }
    plan.events.sort_by_key(|event| event.at);
    if let Some(why) = outside_guarantee(&plan)
        && plan.expect.overlap == Overlap::None
    {
        return Err(fields.error(format!(
            "{why}; add `overlap = \"reported\"`, or a limit such as \"<=2s\", to [expect]"
        )));
    }
    check_end(&plan, &known).map_err(|why| fields.error(why))?;
    fields.finish()?;
    Ok(Document::Plan(Box::new(plan)))
}

/// Whether the file has a version, which means that a program has written it.
fn check_version(fields: &mut Fields<'_>) -> Result<bool, BadInput> {
    let Some(value) = fields.take("version") else { return Ok(false) };
    let version = value.integer(fields.source(), "version")?;
    if version != FORMAT {
        return Err(fields.source().error(
            &value.span,
            format!(
                "the file has format {version}, but this program reads format {FORMAT}; use the \
                 version that wrote the file, or generate the plan again from its profile"
            ),
        ));
    }
    Ok(true)
}

/// Reads everything except the events.
fn read_head(fields: &mut Fields<'_>, file: &str) -> Result<Plan, BadInput> {
    let claim_value = fields.require("claim")?;
    let claim = claim_value.text(fields.source(), "claim")?;
    if claim.trim().is_empty() {
        return Err(fields
            .source()
            .error(&claim_value.span, "`claim` is empty; it must say what the scenario proves"));
    }
    let stem = Path::new(file).file_stem().map_or_else(String::new, |s| s.to_string_lossy().into());
    let name = match fields.take("name") {
        Some(value) => read_name(&value, fields.source())?,
        None => stem,
    };
    let seed = read_seed(fields)?;
    let is_generated = fields.flag("generated")?.unwrap_or(false);
    let messages_only = fields.text("messages_only")?;
    let sockets_only = fields.text("sockets_only")?;
    if messages_only.is_some() && sockets_only.is_some() {
        return Err(fields.error("`messages_only` and `sockets_only` exclude each other"));
    }
    let duration_value = fields.require("duration")?;
    let duration = duration_value.duration(fields.source(), "duration")?;
    if duration < Duration::from_secs(1) {
        return Err(fields.source().error(&duration_value.span, "`duration` must be at least 1s"));
    }
    let cluster = read_cluster(fields.sub("cluster", "`[cluster]`")?)?;
    let workload = read_workload(fields.sub("workload", "`[workload]`")?)?;
    let expect = read_expect(fields.sub("expect", "`[expect]`")?, &cluster, duration)?;
    let mutant = read_mutant(fields.sub("mutant", "`[mutant]`")?)?;
    if expect.violation.is_some() && mutant.is_none() {
        return Err(fields.error("`violation` is only allowed together with a [mutant]"));
    }
    Ok(Plan {
        name,
        claim,
        seed,
        is_generated,
        messages_only,
        sockets_only,
        cluster,
        workload,
        events: Vec::new(),
        duration,
        expect,
        mutant,
    })
}

/// Reads the name, which is used for the names of files and so must not be a path.
fn read_name(value: &Value, source: &Source<'_>) -> Result<String, BadInput> {
    let name = value.text(source, "name")?;
    let mut parts = Path::new(&name).components();
    let is_one = matches!(parts.next(), Some(Component::Normal(part)) if part == name.as_str());
    if !is_one || parts.next().is_some() {
        let why = "`name` is used for file names; it must be one word and not a path";
        return Err(source.error(&value.span, why));
    }
    Ok(name)
}

/// Reads the seed: a number, or a text for seeds that exceed TOML's largest number.
fn read_seed(fields: &mut Fields<'_>) -> Result<u64, BadInput> {
    let Some(value) = fields.take("seed") else { return Ok(0) };
    match &value.item {
        Item::Text(text) => text
            .parse()
            .map_err(|_| fields.source().error(&value.span, "`seed` must be an integer")),
        _ => value.integer(fields.source(), "seed"),
    }
}

fn read_cluster(fields: Option<Fields<'_>>) -> Result<Cluster, BadInput> {
    let defaults = Settings::default();
    let mut cluster = Cluster {
        nodes: 3,
        witnesses: 0,
        mode: Mode::Async,
        commit_fence: true,
        before_bootstrap: false,
        timing: defaults.timing,
        max_lag_bytes: defaults.max_lag_bytes,
        size: 1,
        snapshot_every: SNAPSHOT_EVERY,
        priorities: std::collections::BTreeMap::new(),
        no_failover: BTreeSet::new(),
        no_vote: BTreeSet::new(),
        zones: Vec::new(),
        existing: BTreeSet::new(),
    };
    let Some(mut fields) = fields else { return Ok(cluster) };
    cluster.nodes = fields.integer("nodes")?.unwrap_or(cluster.nodes);
    cluster.witnesses = fields.integer("witnesses")?.unwrap_or(0);
    cluster.no_vote = read_data_members(&mut fields, &cluster, "no_vote")?;
    let voting = cluster.nodes - cluster.no_vote.len() as u64;
    check_size(voting, cluster.witnesses).map_err(|why| fields.error(why))?;
    cluster.zones = read_zones(&mut fields, &cluster)?;
    if fields.has("mode") {
        cluster.mode = read_mode(&mut fields)?;
    }
    cluster.commit_fence = fields.flag("commit_fence")?.unwrap_or(true);
    cluster.before_bootstrap = fields.flag("before_bootstrap")?.unwrap_or(false);
    cluster.max_lag_bytes = fields.integer("max_lag")?.unwrap_or(cluster.max_lag_bytes);
    if let Some(value) = fields.take("size") {
        let size = value.integer(fields.source(), "size")?;
        cluster.size = u32::try_from(size).unwrap_or_default();
        if !(1..=1_000).contains(&cluster.size) {
            return Err(fields.source().error(&value.span, "`size` must be from 1 to 1000"));
        }
    }
    if let Some(value) = fields.take("snapshot_every") {
        cluster.snapshot_every = value.integer(fields.source(), "snapshot_every")?;
        if cluster.snapshot_every < 10 {
            let why = "`snapshot_every` must be at least 10";
            return Err(fields.source().error(&value.span, why));
        }
    }
    read_timing(&mut fields, &mut cluster.timing)?;
    read_tags(&mut fields, &mut cluster)?;
    fields.finish()?;
    Ok(cluster)
}

/// Checks the number of members.
pub(super) fn check_size(nodes: u64, witnesses: u64) -> Result<(), String> {
    let voters = nodes.saturating_add(witnesses);
    if voters.is_multiple_of(2) {
        return Err(format!(
            "{nodes} nodes and {witnesses} witnesses are {voters} voters; the number must be odd, \
             because an even one tolerates no more failures"
        ));
    }
    if nodes < 2 && witnesses > 0 {
        return Err("a cluster with one node cannot have witnesses".into());
    }
    if !(1..=15).contains(&voters) {
        return Err(format!("a cluster can have 1 to 15 voters, not {voters}"));
    }
    Ok(())
}

fn read_timing(fields: &mut Fields<'_>, timing: &mut Timing) -> Result<(), BadInput> {
    for (name, ms) in timing.durations_mut() {
        if let Some(span) = fields.duration(duration_key(name))? {
            *ms = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        }
    }
    timing.clock_rate_ppm = fields.integer("clock_rate_ppm")?.unwrap_or(timing.clock_rate_ppm);
    timing.check().map_err(|why| fields.error(why))
}

fn read_tags(fields: &mut Fields<'_>, cluster: &mut Cluster) -> Result<(), BadInput> {
    if let Some(priorities) = fields.sub("priorities", "`priorities`")? {
        let source = fields.source();
        for (key, (span, value)) in priorities.rest() {
            let node = key.parse().map(NodeId).unwrap_or_default();
            if !cluster.keeps_data(node) {
                return Err(source.error(&span, format!("this cluster has no data member {key}")));
            }
            let priority = value.integer(source, "priorities")?;
            cluster.priorities.insert(node, u32::try_from(priority).unwrap_or(u32::MAX));
        }
    }
    cluster.no_failover = read_data_members(fields, cluster, "no_failover")?;
    cluster.existing = read_data_members(fields, cluster, "existing_database")?;
    Ok(())
}

fn read_zones(
    fields: &mut Fields<'_>,
    cluster: &Cluster,
) -> Result<Vec<BTreeSet<NodeId>>, BadInput> {
    let (mut zones, mut free) = (Vec::new(), cluster.members().collect::<BTreeSet<_>>());
    for value in fields.list("zones")?.unwrap_or_default() {
        let zone = read_members(&value, fields.source(), "zones")?;
        if let Some(node) = zone.iter().find(|node| !free.remove(node)) {
            let why = format!("member {} does not exist, or is in two zones", node.0);
            return Err(fields.source().error(&value.span, why));
        }
        zones.push(zone);
    }
    Ok(zones)
}

fn read_data_members(
    fields: &mut Fields<'_>,
    cluster: &Cluster,
    key: &'static str,
) -> Result<BTreeSet<NodeId>, BadInput> {
    let listed = fields.list(key)?.unwrap_or_default().into_iter().map(|value| {
        let node = NodeId(value.integer(fields.source(), key)?);
        if !cluster.keeps_data(node) {
            let why = format!("this cluster has no data member {}", node.0);
            return Err(fields.source().error(&value.span, why));
        }
        Ok(node)
    });
    listed.collect()
}

fn read_workload(fields: Option<Fields<'_>>) -> Result<Workload, BadInput> {
    let mut workload =
        Workload { writers: 4, readers: 1, stale: 0, think: Duration::from_millis(100) };
    let Some(mut fields) = fields else { return Ok(workload) };
    for key in ["writers", "readers", "stale"] {
        let Some(value) = fields.take(key) else { continue };
        let number = value.integer(fields.source(), key)?;
        if number > 100 {
            return Err(fields.source().error(&value.span, format!("`{key}` must be at most 100")));
        }
        let number = u32::try_from(number).expect("at most 100");
        match key {
            "writers" => workload.writers = number,
            "readers" => workload.readers = number,
            _ => workload.stale = number,
        }
    }
    if workload.writers == 0 || workload.stale > workload.writers {
        return Err(fields.error("`writers` must be at least 1, and `stale` at most `writers`"));
    }
    if let Some(think) = fields.duration("think")? {
        if think < Duration::from_millis(1) {
            return Err(fields.error("`think` must be at least 1ms"));
        }
        workload.think = think;
    }
    fields.finish()?;
    Ok(workload)
}

fn read_mutant(fields: Option<Fields<'_>>) -> Result<Option<Mutant>, BadInput> {
    let Some(mut fields) = fields else { return Ok(None) };
    let value = fields.require("name")?;
    let name = value.text(fields.source(), "name")?;
    let mutant = mutant_named(&name).map_err(|why| fields.source().error(&value.span, why))?;
    fields.finish()?;
    Ok(Some(mutant))
}

fn read_expect(
    fields: Option<Fields<'_>>,
    cluster: &Cluster,
    duration: Duration,
) -> Result<Expect, BadInput> {
    let mut expect = Expect::default();
    let Some(mut fields) = fields else { return Ok(expect) };
    expect.writable_within = fields.duration("writable_within")?;
    expect.writable_after = fields.duration("writable_after")?;
    for value in fields.list("silent")?.unwrap_or_default() {
        expect.silent.push(read_span(&value, fields.source(), duration)?);
    }
    expect.lost_acknowledged = fields.integer("lost_acknowledged")?;
    if let Some(value) = fields.take("overlap") {
        let text = value.text(fields.source(), "overlap")?;
        expect.overlap = overlap(&text).ok_or_else(|| {
            let why = "`overlap` must be \"none\", \"reported\" or a limit such as \"<=2s\"";
            fields.source().error(&value.span, why)
        })?;
    }
    if let Some(value) = fields.take("primary") {
        let text = value.text(fields.source(), "primary")?;
        expect.primary = Some(
            end_primary(&text, cluster).map_err(|why| fields.source().error(&value.span, why))?,
        );
    }
    expect.failovers = read_bounds(&mut fields, "failovers")?;
    expect.rewinds = read_bounds(&mut fields, "rewinds")?;
    expect.base_backups = read_bounds(&mut fields, "base_backups")?;
    expect.reloads = read_bounds(&mut fields, "reloads")?;
    for value in fields.list("rare_states")?.unwrap_or_default() {
        let name = value.text(fields.source(), "rare_states")?;
        let state = RareState::from_str(&name)
            .map_err(|error| fields.source().error(&value.span, error.to_string()))?;
        expect.sometimes.insert(state);
    }
    if let Some(value) = fields.take("violation") {
        let name = value.text(fields.source(), "violation")?;
        let known = (1..=11).any(|number| name == format!("I{number}"));
        if !known && !["expect", "client", "health", "log", "panic"].contains(&name.as_str()) {
            return Err(fields.source().error(
                &value.span,
                "unknown violation; expected one of I1 to I11, expect, client, health, log, panic",
            ));
        }
        expect.violation = Some(name);
    }
    fields.finish()?;
    Ok(expect)
}

fn overlap(text: &str) -> Option<Overlap> {
    match text {
        "none" => Some(Overlap::None),
        "reported" => Some(Overlap::Reported),
        _ => Some(Overlap::AtMost(parse_duration(text.strip_prefix("<=")?).ok()?)),
    }
}

fn read_span(
    value: &Value,
    source: &Source<'_>,
    duration: Duration,
) -> Result<(Duration, Duration), BadInput> {
    let text = value.text(source, "silent")?;
    let parsed = split_range(&text)
        .and_then(|(from, to)| Some((parse_duration(from).ok()?, parse_duration(to).ok()?)));
    match parsed {
        Some((from, to)) if from < to && to <= duration => Ok((from, to)),
        Some(_) => {
            Err(source.error(&value.span, format!("the span {text:?} is not within the run")))
        }
        None => Err(source.error(&value.span, "`silent` needs spans such as \"20s..40s\"")),
    }
}

fn end_primary(text: &str, cluster: &Cluster) -> Result<EndPrimary, String> {
    match text {
        "same" => Ok(EndPrimary::Same),
        "other" => Ok(EndPrimary::Other),
        _ => match Target::from_str(text) {
            Ok(Target::Node(node))
                if node.0 == 0
                    || cluster.witnesses > 0 && {
                        node.0 > cluster.nodes && node.0 <= cluster.nodes + cluster.witnesses
                    } =>
            {
                Err(format!("member {} has no data and cannot be the primary", node.0))
            }
            Ok(Target::Node(node)) => Ok(EndPrimary::Node(node)),
            _ => Err("`primary` must be \"same\", \"other\" or \"node:N\"".into()),
        },
    }
}

/// Reads `2`, `"2"` or `"1..3"`.
fn read_bounds(fields: &mut Fields<'_>, key: &'static str) -> Result<Option<Bounds>, BadInput> {
    let Some(value) = fields.take(key) else { return Ok(None) };
    if let Item::Integer(_) = value.item {
        let number = value.integer(fields.source(), key)?;
        return Ok(Some(Bounds { least: number, most: number }));
    }
    let text = value.text(fields.source(), key)?;
    bounds(&text).map(Some).ok_or_else(|| {
        let why = format!("`{key}` must be a number or a range such as \"1..3\"");
        fields.source().error(&value.span, why)
    })
}

/// Parses `"2"` or `"1..3"`.
pub(super) fn bounds(text: &str) -> Option<Bounds> {
    let (least, most) = split_range(text).unwrap_or((text, text));
    let bounds = Bounds { least: least.parse().ok()?, most: most.parse().ok()? };
    (bounds.least <= bounds.most).then_some(bounds)
}

fn check_time(event: &PlanEvent, duration: Duration) -> Result<(), String> {
    if event.at >= duration {
        let (at, end) = (write_duration(event.at), write_duration(duration));
        return Err(format!("the event begins at {at}, but the run ends at {end}"));
    }
    if let Some(lasts) = event.lasts
        && event.at + lasts > duration
    {
        let (at, end) = (write_duration(event.at + lasts), write_duration(duration));
        return Err(format!(
            "the event ends at {at}, but the run ends at {end}; omit `for` to let it last to the \
             end"
        ));
    }
    Ok(())
}

/// Rejects a target that can never exist, because the fault would silently have no effect. The same
/// holds for a switchover that is scheduled for a time outside the rest of the run.
pub(super) fn check_target(event: &PlanEvent, plan: &Plan) -> Result<(), String> {
    if let Fault::Order { order: Order::ScheduleSwitchover { due, .. }, .. } = &event.fault
        && (*due <= event.at || *due >= plan.duration)
    {
        let (at, end) = (write_duration(event.at), write_duration(plan.duration));
        return Err(format!(
            "`due` must be after the order ({at}) and before the run ends ({end})"
        ));
    }
    let cluster = &plan.cluster;
    let orders = |wanted: fn(&Fault) -> bool| plan.events.iter().any(|other| wanted(&other.fault));
    let ever_sync = cluster.mode == Mode::QuorumSync
        || orders(|f| matches!(f, Fault::Order { order: Order::SetMode(Mode::QuorumSync), .. }));
    let grows = orders(|f| {
        matches!(f, Fault::Order { order: Order::Add { .. }, .. } | Fault::ReplaceHost { .. })
    });
    let single = cluster.nodes == 1 && !grows;
    for target in event.fault.targets() {
        match target {
            Target::SyncStandby if !ever_sync => {
                return Err("`sync-standby` does not exist in async mode".into());
            }
            Target::Standby | Target::Standbys if single => {
                return Err("a cluster with one node has no standby".into());
            }
            Target::Minority | Target::Others | Target::OldPrimary if single => {
                return Err(format!("a cluster with one node has no `{target}`"));
            }
            Target::Node(node) if event.fault.is_about_postgres() && is_witness(node, plan) => {
                return Err(format!("member {} is a witness and has no PostgreSQL", node.0));
            }
            Target::Zone(number) if !(1..=cluster.zones.len()).contains(&number) => {
                return Err(format!("`zones` has no zone {number}"));
            }
            Target::SyncStandby
            | Target::Standby
            | Target::Standbys
            | Target::Minority
            | Target::Others
            | Target::OldPrimary
            | Target::Node(_)
            | Target::Zone(_)
            | Target::Primary
            | Target::Leader
            | Target::One
            | Target::MajorityWithPrimary
            | Target::All => {}
        }
    }
    Ok(())
}

fn is_witness(node: NodeId, plan: &Plan) -> bool {
    let cluster = &plan.cluster;
    let admitted = |event: &PlanEvent| {
        matches!(event.fault,
            Fault::Order { order: Order::Add { node: new, witness: true }, .. } if new == node)
    };
    cluster.members().any(|member| member == node) && !cluster.keeps_data(node)
        || plan.events.iter().any(admitted)
}

/// Checks the expected primary, which may be a member that is added during the run.
fn check_end(plan: &Plan, known: &Known) -> Result<(), String> {
    match plan.expect.primary {
        Some(EndPrimary::Same | EndPrimary::Other) if plan.cluster.before_bootstrap => {
            Err("with `before_bootstrap`, `primary` must be \"node:N\"".into())
        }
        Some(EndPrimary::Node(node)) if !known.members.contains(&node) => {
            Err(format!("`primary` names member {}, which never exists", node.0))
        }
        Some(EndPrimary::Node(_) | EndPrimary::Same | EndPrimary::Other) | None => Ok(()),
    }
}
