//! Checks that this machine meets the prerequisites for `chaos`, and reports any that are missing.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use harness::lab::{self, LinkKind};
use pg_replica_host::postgres::Installation;
use rustix::process::geteuid;
use sim::scenario::Plan;

use crate::topology::{link_kind, needs_disks};

/// Everything that is missing, one sentence each.
#[must_use]
pub fn missing(program: &Path) -> Vec<String> {
    let mut missing = Vec::new();
    if !geteuid().is_root() {
        missing.push("creating network namespaces needs root: run this program as root".to_owned());
    }
    let tools = [("ip", "iproute2"), ("nft", "nftables"), ("setsid", "util-linux")];
    missing.extend(not_installed(&tools, "-V"));
    if missing.is_empty()
        && let Err(error) = lab::probe()
    {
        missing.push(format!(
            "cannot create network namespaces with a bridge and nftables on this machine \
             ({error}): load the modules `bridge`, `veth` and `nf_tables`, or run this program \
             outside of the container"
        ));
    }
    if let Err(error) = Installation::find_any().and_then(|found| found.require_extension()) {
        missing.push(format!("{error} (`ci/install` installs it)"));
    }
    if !program.is_file() {
        missing.push(format!(
            "{} does not exist: run `cargo build --release --bin node`, or set the path with \
             --node",
            program.display()
        ));
    }
    missing
}

/// Why this machine cannot break disks; `None` if it can.
static DISKS: LazyLock<Option<String>> = LazyLock::new(|| {
    lab::probe_disks().err().map(|error| {
        format!(
            "cannot mount disk images, which scenarios with full or stalled disks need ({error}): \
             run `apt-get install e2fsprogs`, or run this program outside of the container"
        )
    })
});

/// Why this machine cannot delay packets; `None` if it can.
static LINKS: LazyLock<Option<String>> = LazyLock::new(|| {
    lab::probe_links().err().map(|error| {
        format!(
            "cannot create `tap` interfaces, which scenarios with delayed packets need ({error}): \
             load the module `tun`, or run this program outside of the container"
        )
    })
});

/// What is missing for some scenarios only. Call it only if [`missing`] returns nothing.
#[must_use]
pub fn missing_for_some() -> Vec<String> {
    [&DISKS, &LINKS].into_iter().filter_map(|missing| (**missing).clone()).collect()
}

/// What the scripts of actions need besides PostgreSQL's programs, one sentence each.
#[must_use]
pub fn missing_for_actions() -> Vec<String> {
    let tools = [
        ("bash", "bash"),
        ("pgrep", "procps"),
        ("prlimit", "util-linux"),
        ("unshare", "util-linux"),
    ];
    not_installed(&tools, "--version")
}

/// Why this machine cannot give hosts disks of their own; `None` if it can.
pub(crate) fn missing_for_disks() -> Option<String> {
    DISKS.clone()
}

#[must_use]
pub fn missing_for_plan(plan: &Plan) -> Option<String> {
    let disks = needs_disks(plan).then(|| DISKS.clone()).flatten();
    let carried = link_kind(plan) == LinkKind::Relayed;
    disks.or_else(|| carried.then(|| LINKS.clone()).flatten())
}

/// Where `ci/install-patroni` installs Patroni. PostgreSQL's account needs access to it.
pub const PATRONI: &str = "/var/tmp/pg_replica-patroni/bin/patroni";

#[must_use]
pub fn missing_for_patroni(program: &Path) -> Vec<String> {
    let mut missing = Vec::new();
    if !runs("etcd", "--version") {
        missing.push("`etcd` is not installed: run `ci/install-patroni`".to_owned());
    }
    if !program.is_file() {
        missing.push(format!(
            "{} does not exist: run `ci/install-patroni`, or set the path with --patroni",
            program.display()
        ));
    }
    missing
}

/// The program `node` in the directory of this program.
#[must_use]
pub fn program() -> PathBuf {
    let own = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("chaos"));
    own.with_file_name("node")
}

/// A sentence for each of these tools, with its package, that does not run with this argument.
fn not_installed(tools: &[(&str, &str)], argument: &str) -> Vec<String> {
    let sentence = |(tool, package): &(&str, &str)| {
        format!("`{tool}` is not installed: run `apt-get install {package}`")
    };
    tools.iter().filter(|(tool, _)| !runs(tool, argument)).map(sentence).collect()
}

fn runs(tool: &str, argument: &str) -> bool {
    let mut command = Command::new(tool);
    let quiet = command.arg(argument).stdout(Stdio::null()).stderr(Stdio::null());
    quiet.status().is_ok_and(|status| status.success())
}
