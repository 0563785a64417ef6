//! Scenarios, profiles and plans: what happens in a run.
//!
//! A *scenario* is a file containing timed events and the claim to be proved. A
//! *profile* is a file from which each seed draws a random plan. Both become a
//! [`Plan`], which specifies everything except the random choices, which depend on the seed. A plan
//! can be saved back to a scenario file; the corpus, `replay` and `shrink` use such files.
//! `docs/internals/scenarios.md` is the reference for users.
//!
//! Parsing is strict, because a fault that silently has no effect would prove nothing. Unknown,
//! unused or impossible input is reported with its line and column.

mod api_request;
mod check;
mod fault;
mod format;
mod guarantee;
mod plan;
mod profile;
mod read;
mod request;
mod swarm;
mod target;
mod template;

use itertools::Itertools;
use pg_replica_protocol::rules::Mutant;

pub use api_request::wall_time;
pub use fault::{
    Answer, DiskFlaw, Fault, LinkFlaw, Links, Ports, PostgresFlaw, Process, Shape, SocketFlaw,
};
pub use format::{BadInput, parse_duration, write_duration};
pub use guarantee::outside_guarantee;
pub use plan::{
    Bounds, Cluster, Core, EndPrimary, Expect, FORMAT, Overlap, Plan, PlanEvent, Workload, fnv1a,
};
pub use profile::{GENERATOR, Profile};
pub use read::{Document, files_of, read, read_file};
pub use request::ClusterRequest;
pub use target::{Roles, Side, Target};

/// The name of a mutant in files and on the command line, for example `guard-never-fires`.
#[must_use]
pub fn mutant_name(mutant: Mutant) -> String {
    let mut name = String::new();
    for letter in format!("{mutant:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('-');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

pub fn mutant_named(name: &str) -> Result<Mutant, String> {
    Mutant::ALL.iter().copied().find(|mutant| mutant_name(*mutant) == name).ok_or_else(|| {
        let names = Mutant::ALL.iter().copied().map(mutant_name).join(", ");
        format!("unknown mutant {name:?}; expected one of {names}")
    })
}
