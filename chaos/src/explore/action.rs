//! Declarative definitions of actions. An action is something that a user, a program or the
//! platform can do to a cluster.
//!
//! See `docs/internals/real-servers.md` for how to write an action.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use pg_replica_protocol::control::Mode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sim::scenario::BadInput;

use super::plan::{Layout, duration_text};

/// The shell functions that every script can use.
const HELPERS: &str = "helpers.sh";
/// The file with the faults of the primary, one of which ends each run.
const FAULTS: &str = "faults.toml";
/// The file with the shapes that a database can have before the actions.
const SHAPES: &str = "shapes.toml";
/// The places that an action reaches, unless it gives a reason.
const EVERY_PLACE: [Place; 4] = [Place::Primary, Place::Standby, Place::Standbys, Place::Servers];

/// Who does something. Each actor has a file, and its scripts run with its rights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Actor {
    /// A superuser of PostgreSQL, who is also root on the hosts and operator of the cluster.
    Dba,
    /// An ordinary role, from the clients' host.
    Role,
    /// Another Linux user on a member's host.
    HostUser,
    /// Somebody without a password, from the clients' host.
    Stranger,
    /// A role with CREATEDB or REPLICATION, a witness, or a removed member. Its script runs as
    /// root, because it first has to get that role or key.
    Insider,
    /// The kernel, the disks, the network, and the tools that manage the hosts.
    #[default]
    Platform,
}

impl Actor {
    const FILES: [(&str, Self); 6] = [
        ("dba.toml", Self::Dba),
        ("role.toml", Self::Role),
        ("host-user.toml", Self::HostUser),
        ("stranger.toml", Self::Stranger),
        ("insider.toml", Self::Insider),
        ("platform.toml", Self::Platform),
    ];

    /// Whether the actor has the right to harm the cluster. R4 is about the others.
    #[must_use]
    pub fn is_privileged(self) -> bool {
        matches!(self, Self::Dba | Self::Platform)
    }

    pub(super) fn runs_as_root(self) -> bool {
        self.is_privileged() || self == Self::Insider
    }
}

/// The members that an action is done to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Place {
    #[default]
    Primary,
    /// One standby.
    Standby,
    /// One standby that is not the Raft leader, if there is one.
    Follower,
    Standbys,
    /// Every member that has a PostgreSQL.
    Servers,
    Witness,
}

/// What kind of event follows the actions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// The primary fails.
    #[default]
    Crash,
    /// The primary hands over to a standby.
    Switchover,
    /// The servers read their configuration again.
    Reload,
    /// The members restart, one after the other.
    RollingRestart,
}

/// What may follow from an action without breaking a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Effect {
    /// The member is out of order for a while.
    Impair,
    /// A server on its own would stop serving, or the member cannot vote or confirm commits. This
    /// includes `FailOver`, unless the cluster can spare the members that it is done to.
    Disable,
    /// PostgreSQL restarts on a member (R4).
    Restart,
    /// The primary stops serving (R8), and another one is elected (R4).
    FailOver,
    /// A member needs a base backup (R6).
    TakeBaseBackup,
    /// Events are missing in the event log (R3).
    LoseHistory,
    /// A second fault strikes during the failover, which `status` could not know (R1).
    DelayFailover,
    /// The primary runs but cannot serve, which takes `unresponsive_ms` to tell (R1).
    Hang,
    /// Open sessions go on, so only some clients have an outage (R7).
    SpareOpenSessions,
    /// The member's disk is older than it was, so it may lack its own WAL and its Raft term (R3).
    GoBack,
}

/// What the lab does to a host, because a script cannot do it, or not safely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Injection {
    /// All processes die, and the host answers nothing.
    HostLost,
    /// All processes stop.
    HostFrozen,
    /// The node dies and stays down.
    NodeKilled,
    /// The node stops.
    NodeFrozen,
    /// The guard dies and stays down.
    GuardKilled,
    PostgresKilled,
    /// All processes of PostgreSQL stop.
    PostgresFrozen,
    /// No packet passes between this host and the other members. Clients still reach it.
    CutOff,
    /// Every write to the disk with the data directory waits.
    DataDiskHangs,
    /// The disk with the data directory has no space left.
    DataDiskFull,
    /// Every write to the disk with the node's state waits.
    StateDiskHangs,
    /// The disk with the node's state has no space left.
    StateDiskFull,
}

/// One action. Its scripts are for Bash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent keys of a file")]
pub struct Action {
    /// Who does it.
    #[serde(skip)]
    pub actor: Actor,
    /// What happens, in one sentence.
    pub what: String,
    /// The only places from which a seed draws one. Empty: one member, the standbys, or all.
    pub on: Vec<Place>,
    /// Why `on` leaves places out.
    pub because: String,
    /// Whether it is done once, on the primary, and reaches all members from there.
    pub spreads: bool,
    /// For a fault: its kind.
    pub kind: FaultKind,
    /// Runs on every host with a PostgreSQL, before the cluster starts for the first time.
    pub before_start: Option<String>,
    /// What the lab does to the host, before `run`.
    pub inject: Vec<Injection>,
    /// Does it. What this script leaves in the background lives until the action is undone.
    pub run: Option<String>,
    /// After `run` the host loses power. This script runs then, and the host boots again.
    pub while_off: Option<String>,
    /// Whether another host boots from the directory `COPY`, which `run` has filled.
    pub boots_copy: bool,
    /// Whether it is done at the moment of the fault, and not some seconds before.
    pub with_fault: bool,
    /// How long to wait after `run`, until the action has had its effect.
    #[serde(with = "duration_text")]
    pub takes: Option<Duration>,
    /// Whether the injections end after `takes`, and not with the fault.
    pub brief: bool,
    /// Has to succeed right before the fault.
    pub check: Option<String>,
    /// Has to succeed at the end of the fault.
    pub check_in_fault: Option<String>,
    /// Undoes it. It is repeated until it succeeds. `None`: the cluster has to live with it.
    pub undo: Option<String>,
    /// Has to succeed, after some attempts, once the cluster has healed.
    pub check_at_end: Option<String>,
    /// What may follow.
    pub may: BTreeSet<Effect>,
    /// Whether it needs hosts with small disks of their own, although it injects no disk fault.
    pub small_disks: bool,
    /// The only layouts in which it is possible. Empty: all.
    pub layouts: Vec<Layout>,
    /// The only modes in which it is possible. Empty: both.
    pub modes: Vec<Mode>,
    /// The only faults with which it has an effect. Empty: all.
    pub faults: Vec<String>,
}

impl Action {
    #[must_use]
    pub fn places(&self, layout: Layout) -> Vec<Place> {
        let all = match &self.on[..] {
            [] if self.spreads => &[Place::Primary][..],
            [] => &EVERY_PLACE,
            listed => listed,
        };
        all.iter().copied().filter(|place| layout.has(*place)).collect()
    }

    /// Whether it is possible in such a cluster.
    #[must_use]
    pub fn fits(&self, layout: Layout, mode: Mode) -> bool {
        (self.layouts.is_empty() || self.layouts.contains(&layout))
            && (self.modes.is_empty() || self.modes.contains(&mode))
            && !self.places(layout).is_empty()
    }

    /// Whether the hosts need disks of their own.
    #[must_use]
    pub fn needs_disks(&self) -> bool {
        use Injection::{DataDiskFull, DataDiskHangs, StateDiskFull, StateDiskHangs};
        let of_disks = [DataDiskFull, DataDiskHangs, StateDiskFull, StateDiskHangs];
        self.small_disks || self.inject.iter().any(|injection| of_disks.contains(injection))
    }

    /// What is wrong with it.
    fn flaw(&self, faults: &BTreeMap<String, Self>) -> Option<String> {
        let uses_lab = !self.inject.is_empty() || self.while_off.is_some() || self.boots_copy;
        let has_rights = uses_lab || !self.may.is_empty();
        let flaw = if self.what.is_empty() {
            "needs `what`, a sentence that says what happens"
        } else if self.run.is_none() && self.before_start.is_none() && !uses_lab {
            "does nothing: it needs `run`, `inject` or `before_start`"
        } else if has_rights && !self.actor.is_privileged() {
            "cannot have `may` or `inject`: by R4, nothing may follow from what this actor does"
        } else if !self.on.is_empty() && self.because.is_empty() {
            "needs `because`, the reason why it cannot reach the places that `on` leaves out"
        } else {
            let unknown = self.faults.iter().find(|fault| !faults.contains_key(*fault))?;
            return Some(format!("names the fault `{unknown}`, which is not in {FAULTS}"));
        };
        Some(flaw.to_owned())
    }
}

/// Everything in the directory of the actions.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    pub actions: BTreeMap<String, Action>,
    /// The faults of the primary by name.
    pub faults: BTreeMap<String, Action>,
    /// The shapes of the database by name.
    pub shapes: BTreeMap<String, Action>,
    /// The shell functions for their scripts.
    pub helpers: String,
}

impl Catalog {
    pub fn read(directory: &Path) -> Result<Self, BadInput> {
        let path = |name: &str| directory.join(name).display().to_string();
        let mut catalog = Self { helpers: read_text(&path(HELPERS))?, ..Self::default() };
        let file = path(FAULTS);
        catalog.faults = catalog.parse(&file, &read_text(&file)?, Actor::Platform)?;
        let file = path(SHAPES);
        catalog.shapes = catalog.parse(&file, &read_text(&file)?, Actor::Dba)?;
        for (name, actor) in Actor::FILES {
            let file = path(name);
            let actions = catalog.parse(&file, &read_text(&file)?, actor)?;
            catalog.actions.extend(actions);
        }
        if catalog.faults.is_empty() || catalog.actions.is_empty() {
            return Err(BadInput::about(&path(""), "expected at least one action and one fault"));
        }
        Ok(catalog)
    }

    fn parse(
        &self,
        file: &str,
        text: &str,
        actor: Actor,
    ) -> Result<BTreeMap<String, Action>, BadInput> {
        let mut actions: BTreeMap<String, Action> = parse_toml(file, text)?;
        for (name, action) in &mut actions {
            action.actor = actor;
            let is_taken = self.find(name).is_some();
            let taken = is_taken.then(|| "has the same name as one in another file".to_owned());
            if let Some(flaw) = taken.or_else(|| action.flaw(&self.faults)) {
                return Err(BadInput::about(file, format!("the action `{name}` {flaw}")));
            }
        }
        Ok(actions)
    }

    /// The action, fault or shape with this name, which a plan has checked.
    #[must_use]
    pub fn named(&self, name: &str) -> &Action {
        self.find(name).expect("a plan names only what its catalog has")
    }

    fn find(&self, name: &str) -> Option<&Action> {
        [&self.actions, &self.faults, &self.shapes].into_iter().find_map(|all| all.get(name))
    }
}

pub(super) fn read_text(file: &str) -> Result<String, BadInput> {
    fs::read_to_string(file)
        .map_err(|error| BadInput::about(file, format!("cannot read this file: {error}")))
}

/// Reads TOML. An error has its line and column.
pub(super) fn parse_toml<T: DeserializeOwned>(file: &str, text: &str) -> Result<T, BadInput> {
    toml::from_str(text).map_err(|error| BadInput::of_toml(file, text, &error))
}

#[cfg(test)]
pub(super) mod tests {
    use std::process::Command;

    use super::*;
    use crate::explore::ACTIONS;

    pub(in crate::explore) fn catalog() -> Catalog {
        Catalog::read(Path::new(ACTIONS)).unwrap()
    }

    #[test]
    fn there_are_many_actions_of_every_actor() {
        let actions = catalog().actions;
        assert!(actions.len() >= 80, "{}", actions.len());
        for (file, actor) in Actor::FILES {
            assert!(actions.values().filter(|action| action.actor == actor).count() >= 5, "{file}");
        }
    }

    #[test]
    fn every_script_is_valid_bash() {
        let catalog = catalog();
        for (name, it) in catalog.actions.iter().chain(&catalog.faults).chain(&catalog.shapes) {
            let checks = [&it.check, &it.check_in_fault, &it.check_at_end];
            for script in [&it.before_start, &it.run, &it.while_off, &it.undo]
                .into_iter()
                .chain(checks)
                .flatten()
            {
                let output = Command::new("bash").args(["-n", "-c", script]).output().unwrap();
                let said = String::from_utf8_lossy(&output.stderr);
                assert!(output.status.success() && said.is_empty(), "{name}: {said}");
            }
        }
    }

    #[test]
    fn a_bad_action_is_refused_in_one_sentence() {
        let catalog = catalog();
        for (text, expected) in [
            ("[a]\nwhat = 'x'\nrum = 'true'", "f:3:1: unknown field `rum`"),
            ("[a]\nwhat = 'x'\ntakes = 'long'", "f:3:9: invalid duration"),
            ("[a]\nrun = 'true'", "`a` needs `what`"),
            ("[a]\nwhat = 'x'", "`a` does nothing"),
            ("[a]\nwhat = 'x'\nrun = 'true'\nmay = ['restart']", "by R4"),
            ("[a]\nwhat = 'x'\nrun = 'true'\nfaults = ['flood']", "the fault `flood`"),
            ("[a]\nwhat = 'x'\nrun = 'true'\non = ['standby']", "needs `because`"),
            ("[host-lost]\nwhat = 'x'\nrun = 'true'", "the same name"),
        ] {
            let said = catalog.parse("f", text, Actor::Role).unwrap_err().to_string();
            assert!(said.contains(expected) && !said.contains('\n'), "{said}");
        }
    }
}
