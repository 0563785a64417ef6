//! Reads scenario and profile files.

use std::collections::BTreeMap;
use std::path::Path;

use pg_replica_protocol::ids::NodeId;
use toml::{Table, Value};

use crate::invariants::Check;

use super::check::check_plan;
use super::fault::Fault;
use super::format::{BadInput, Wrong, from_table};
use super::plan::{FORMAT, Plan};
use super::profile::Profile;

/// The content of a file.
#[derive(Clone, Debug)]
pub enum Document {
    /// A scenario, or a plan that was written to a file.
    Plan(Box<Plan>),
    /// A profile for random plans.
    Profile(Box<Profile>),
}

impl Document {
    #[must_use]
    pub fn plan(&self, seed: u64) -> Plan {
        match self {
            Self::Plan(plan) => Plan { seed, ..(**plan).clone() },
            Self::Profile(profile) => profile.plan(seed),
        }
    }

    /// The share of the runs in which each check must at least apply.
    #[must_use]
    pub fn floors(&self) -> BTreeMap<Check, f64> {
        match self {
            Self::Plan(_) => BTreeMap::new(),
            Self::Profile(profile) => profile.floors.clone(),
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

/// The files that these paths name. A directory stands for all TOML files in it and below it, in
/// the order of their paths. Its subdirectory `mutants` is left out, because those scenarios run a
/// product that is broken on purpose.
pub fn files_of(paths: &[impl AsRef<str>]) -> Result<Vec<String>, BadInput> {
    let mut files = Vec::new();
    for path in paths.iter().map(AsRef::as_ref) {
        if !Path::new(path).is_dir() {
            files.push(path.to_owned());
            continue;
        }
        let mut found = files_below(Path::new(path)).map_err(|error| {
            BadInput::about(path, format!("cannot read this directory: {error}"))
        })?;
        if found.is_empty() {
            return Err(BadInput::about(path, "this directory contains no TOML file"));
        }
        found.sort();
        files.extend(found);
    }
    Ok(files)
}

fn files_below(directory: &Path) -> std::io::Result<Vec<String>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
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

pub fn read_file(path: &str) -> Result<Document, BadInput> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| BadInput::about(path, format!("cannot read this file: {error}")))?;
    read(path, &text)
}

pub fn read(file: &str, text: &str) -> Result<Document, BadInput> {
    let mut table: Table = text.parse().map_err(|error| BadInput::of_toml(file, text, &error))?;
    // Only programs write a version. It comes first, because another format may have other keys.
    let version = table.remove("version");
    if let Some(version) = version.as_ref().filter(|it| **it != Value::from(FORMAT)) {
        let why = format!(
            "the file has format {version}, but this program reads format {FORMAT}; use the \
             version that wrote the file, or generate the plan again from its profile"
        );
        return Err(Wrong::at("version", why).locate(file, text));
    }
    let stem = Path::new(file).file_stem().unwrap_or_default().to_string_lossy();
    table.entry("name").or_insert(stem.as_ref().into());
    document(table).map_err(|wrong| {
        let mut bad = wrong.locate(file, text);
        if version.is_some() {
            // Faults and keys may change although the format's version stays the same.
            bad.what += "; this plan was generated, possibly by another version of this program";
        }
        bad
    })
}

fn document(table: Table) -> Result<Document, Wrong> {
    if Profile::is_in(&table) {
        return Ok(Document::Profile(Box::new(Profile::read(table)?)));
    }
    let mut plan: Plan = from_table(table)?;
    number_new_hosts(&mut plan);
    check_plan(&plan)?;
    plan.events.sort_by_key(|event| event.at);
    Ok(Document::Plan(Box::new(plan)))
}

/// Gives the next free number to each new host that the file leaves without a number.
fn number_new_hosts(plan: &mut Plan) {
    let members = plan.cluster.nodes + plan.cluster.witnesses;
    let mut last = plan.joining().map(|(node, _)| node.0).fold(members, u64::max);
    for event in &mut plan.events {
        if let Fault::ReplaceHost { node: node @ NodeId(0), .. } = &mut event.fault {
            last = last.saturating_add(1);
            *node = NodeId(last);
        }
    }
}
