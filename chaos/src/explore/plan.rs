//! The plan for one run, either generated from a seed or read from a file.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use clap::{Args, ValueEnum};
use itertools::Itertools;
use pg_replica_protocol::control::{Mode, Timing};
use serde::{Deserialize, Serialize};
use sim::scenario::{BadInput, Plan};
use sim::streams::{Concern, Stream, Streams};

use super::action::{Action, Catalog, Effect, FaultKind, Place, parse_toml, read_text};
use super::blip::Blip;
use crate::world::plan_without_events;

/// A step's `chance` is below this number.
pub const CHANCES: u64 = 1_000;
/// The most actions that a seed draws.
const ACTIONS_MAX: u64 = 3;
/// How many shapes a seed draws. Each costs a run some seconds.
const SHAPE_COUNTS: [usize; 4] = [0, 1, 1, 2];
/// How long a long fault lasts.
const LONG: Duration = Duration::from_secs(15 * 60);
/// One of so many seeds has a long fault, if those are asked for.
const LONG_EVERY: u64 = 10;
/// By how many seconds a seed lets hosts boot late: all of these are in time for the election.
const LATE_SECONDS: [u64; 4] = [0, 1, 4, 10];

/// What the seeds may draw.
#[derive(Args, Clone, Debug, Default)]
pub struct Choice {
    /// Let the fault of every tenth seed last 15 minutes.
    #[arg(long, conflicts_with = "plans")]
    pub long: bool,
    /// Give every plan an action with this text in its name, such as `goes-back`.
    #[arg(long, value_name = "TEXT", conflicts_with = "plans")]
    pub only: Option<String>,
    /// Draw only this layout.
    #[arg(long, value_enum, conflicts_with = "plans")]
    pub layout: Option<Layout>,
    /// Draw only this mode: `quorum-sync` or `async`.
    #[arg(long, conflicts_with = "plans")]
    pub mode: Option<Mode>,
    /// Also run transactions through routers, and check their history. Draws only `quorum-sync`,
    /// unless --mode is given.
    #[arg(long, conflicts_with = "plans")]
    pub transactions: bool,
}

impl Choice {
    /// The clusters to draw from, the usual ones several times. Empty if no action fits `only`.
    #[must_use]
    pub fn clusters(&self, catalog: &Catalog) -> Vec<(Layout, Mode)> {
        use Layout::{Five, SingleCopy, Three, TwoAndWitness};
        let modes = [Mode::QuorumSync, Mode::QuorumSync, Mode::Async];
        let layouts = [Three, Three, Three, Five, TwoAndWitness].into_iter();
        let all = layouts.flat_map(|layout| modes.map(|mode| (layout, mode)));
        let all = all.chain([(SingleCopy, Mode::QuorumSync); 3]);
        let only_mode = self.mode.or(self.transactions.then_some(Mode::QuorumSync));
        let is_chosen = |(layout, mode): &(Layout, Mode)| {
            let mut actions = catalog.actions.iter();
            self.layout.is_none_or(|it| it == *layout)
                && only_mode.is_none_or(|it| it == *mode)
                && actions.any(|(name, it)| self.asks_for(name) && it.fits(*layout, *mode))
        };
        all.filter(is_chosen).collect()
    }

    fn asks_for(&self, action: &str) -> bool {
        self.only.as_ref().is_none_or(|text| action.contains(text))
    }
}

/// The members of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Layout {
    /// Three members with data.
    #[default]
    Three,
    /// Five members with data.
    Five,
    /// Two members with data, and a witness.
    TwoAndWitness,
    /// The same, with `allow_single_copy`.
    SingleCopy,
}

impl Layout {
    fn servers(self) -> u32 {
        match self {
            Self::Three => 3,
            Self::Five => 5,
            Self::TwoAndWitness | Self::SingleCopy => 2,
        }
    }

    pub(super) fn has(self, place: Place) -> bool {
        place != Place::Witness || self.servers() == 2
    }
}

/// All hosts lose power at one instant, and some of them boot later than the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PowerFailure {
    /// The members that boot later, by their roles before the failure.
    pub late: Place,
    /// How much later. `None`: when the action is undone.
    #[serde(default, with = "duration_text", skip_serializing_if = "Option::is_none")]
    pub by: Option<Duration>,
}

/// One action, with everything that it leaves open.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    /// The action.
    pub name: String,
    /// The members that it is done to. `None`: the primary, or the first place in its `on`.
    pub on: Option<Place>,
    /// On all servers: how many standbys come before the primary. `None`: all of them.
    pub primary_after: Option<usize>,
    /// Chooses the order of the standbys, and whatever the action's script leaves to chance.
    #[serde(default)]
    pub chance: u64,
    /// For an action with `while_off`. `None`: only the hosts that it is done to lose power.
    pub power_failure: Option<PowerFailure>,
}

/// The plan of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Exploration {
    /// The name of its file, or `seed-17`.
    #[serde(skip)]
    pub name: String,
    /// What a clean run shows.
    pub claim: String,
    /// The seed that drew it. In such a plan one action may make a later one impossible.
    pub seed: Option<u64>,
    /// The members.
    pub layout: Layout,
    /// The replication mode.
    pub mode: Mode,
    /// The cluster's `failover_timeout_ms`. `None`: the default.
    pub failover_timeout_ms: Option<u64>,
    /// The shapes that the database gets before the actions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shapes: Vec<String>,
    /// The faults of the primary. Each round has the next one, and after the last the first again.
    pub faults: Vec<String>,
    /// How often the primary fails. `None`: once for each fault.
    pub rounds: Option<usize>,
    /// How long each fault lasts at least. `None`: until its outcome is known.
    #[serde(default, with = "duration_text", skip_serializing_if = "Option::is_none")]
    pub lasts: Option<Duration>,
    /// A shorter limit than that of R1, which holds whatever `status` says.
    #[serde(default, with = "duration_text", skip_serializing_if = "Option::is_none")]
    pub writable_within: Option<Duration>,
    /// At some time `status` has to say one of these texts, and so has the log of the first
    /// action's member, or of its copy. Empty: nothing has to be said.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub says: Vec<String>,
    /// While a fault lasts, no client writes through the socket on a server's own host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pause_side_writers: bool,
    /// Clients also run transactions through routers (R11).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub transactions: bool,
    /// A disturbance before the actions, which must cause no intervention (R8).
    pub blip: Option<Blip>,
    /// What is done before the first fault, in this order.
    #[serde(default, rename = "action")]
    pub steps: Vec<Step>,
}

impl Exploration {
    /// The plan of a seed. The choice has to leave at least one cluster.
    #[must_use]
    pub fn draw(seed: u64, choice: &Choice, catalog: &Catalog) -> Self {
        let stream = Streams::new(seed).stream(Concern::Plan);
        let (layout, mode) = *stream.pick(&choice.clusters(catalog));
        let mut faults: Vec<&String> = catalog.faults.keys().collect();
        let mut steps: Vec<Step> = Vec::new();
        let is_harmful = |step: &Step| !catalog.named(&step.name).may.is_empty();
        for _ in 0..=stream.below(ACTIONS_MAX) {
            // Two harmful actions and a fault are more than any of these layouts has to survive.
            let has_harm = steps.iter().any(is_harmful);
            let possible = catalog.actions.iter().filter(|(name, action)| {
                action.fits(layout, mode)
                    && (choice.asks_for(name) || !steps.is_empty())
                    && (action.may.is_empty() || !has_harm)
                    && faults.iter().any(|fault| goes_with(action, fault))
                    && steps.iter().all(|other| other.name != **name)
            });
            let mut possible: Vec<(&String, &Action)> = possible.collect();
            let reaches_all = |(_, it): &(_, &Action)| it.places(layout).contains(&Place::Servers);
            // Half of the seeds, and half of every tenth seed.
            let on_all = steps.is_empty() && seed % 4 < 2 && possible.iter().any(reaches_all);
            possible.retain(|it| !on_all || reaches_all(it));
            if !possible.is_empty() {
                let (name, action) = *stream.pick(&possible);
                faults.retain(|fault| goes_with(action, fault));
                let on = if on_all { Place::Servers } else { *stream.pick(&action.places(layout)) };
                steps.push(Step::draw(name, action, on, layout, &stream));
            }
        }
        // The harmless ones come first, while every member can still take part.
        steps.sort_by_key(is_harmful);
        Self {
            name: format!("seed-{seed}"),
            claim: "All rules hold.".into(),
            seed: Some(seed),
            layout,
            mode,
            shapes: draw_shapes(catalog, layout, mode, &stream),
            faults: vec![draw_fault(&faults, catalog, &stream)],
            blip: Some(Blip::draw(layout, Timing::default().failover_timeout(), &stream)),
            steps,
            lasts: (choice.long && seed.is_multiple_of(LONG_EVERY)).then_some(LONG),
            transactions: choice.transactions,
            ..Self::default()
        }
    }

    /// Reads a file.
    pub fn read_file(file: &str, catalog: &Catalog) -> Result<Self, BadInput> {
        Self::read(file, &read_text(file)?, catalog)
    }

    fn read(file: &str, text: &str, catalog: &Catalog) -> Result<Self, BadInput> {
        let name = Path::new(file).file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let plan = Self { name, ..parse_toml(file, text)? };
        plan.flaw(catalog).map_or(Ok(plan), |flaw| Err(BadInput::about(file, flaw)))
    }

    fn flaw(&self, catalog: &Catalog) -> Option<String> {
        if self.faults.is_empty() || self.rounds == Some(0) {
            return Some("a plan needs at least one fault and one round".into());
        }
        if let Some(fault) = self.faults.iter().find(|it| !catalog.faults.contains_key(*it)) {
            let known = catalog.faults.keys().join(", ");
            return Some(format!("unknown fault `{fault}`; expected one of {known}"));
        }
        if let Some(shape) = self.shapes.iter().find(|it| !catalog.shapes.contains_key(*it)) {
            let known = catalog.shapes.keys().join(", ");
            return Some(format!("unknown shape `{shape}`; expected one of {known}"));
        }
        if self.blip.and_then(|blip| blip.on).is_some_and(|on| !self.layout.has(on)) {
            return Some("the blip is on a witness, but this layout has none".into());
        }
        if let Err(error) = self.cluster().cluster.timing.check() {
            return Some(error.to_string());
        }
        self.steps.iter().find_map(|Step { name, on, chance, power_failure, .. }| {
            let Some(action) = catalog.actions.get(name) else {
                return Some(format!("unknown action `{name}`; they are in chaos/actions"));
            };
            let flaw = if !action.fits(self.layout, self.mode) {
                "is not possible in this layout and mode"
            } else if on.is_some_and(|on| !action.places(self.layout).contains(&on)) {
                "does not list this place in its `on`"
            } else if !self.faults.iter().any(|fault| goes_with(action, fault)) {
                "has no effect with this fault"
            } else if power_failure.is_some() && action.while_off.is_none() {
                "has no `while_off`, so it cannot have a `power_failure`"
            } else if *chance >= CHANCES {
                "needs a `chance` from 0 to 999"
            } else {
                return None;
            };
            Some(format!("the action `{name}` {flaw}"))
        })
    }

    /// The plan as a file.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("a table of plain values is written")
    }

    /// The fault of each round.
    pub fn fault_of_each_round(&self) -> impl Iterator<Item = &String> {
        self.faults.iter().cycle().take(self.rounds.unwrap_or(self.faults.len()))
    }

    /// The steps that give the database its shapes: on all servers, unless a shape spreads.
    #[must_use]
    pub fn shaping(&self, catalog: &Catalog) -> Vec<Step> {
        let step = |name: &String| Step {
            name: name.clone(),
            on: catalog.named(name).places(self.layout).pop(),
            ..Step::default()
        };
        self.shapes.iter().map(step).collect()
    }

    /// Its actions, faults and shapes.
    pub fn everything<'a>(&'a self, catalog: &'a Catalog) -> impl Iterator<Item = &'a Action> {
        let names =
            self.steps.iter().map(|step| &step.name).chain(&self.faults).chain(&self.shapes);
        names.map(|name| catalog.named(name))
    }

    /// What may follow from its actions.
    #[must_use]
    pub fn effects(&self, catalog: &Catalog) -> BTreeSet<Effect> {
        let has_spare = self.layout != Layout::TwoAndWitness || self.mode == Mode::Async;
        let mut effects = BTreeSet::new();
        for step in &self.steps {
            let action = catalog.named(&step.name);
            let is_one_standby =
                matches!(step.place(action, self.layout), Place::Standby | Place::Follower);
            effects.extend(&action.may);
            if action.may.contains(&Effect::Disable) && !(is_one_standby && has_spare) {
                effects.insert(Effect::FailOver);
            }
        }
        effects
    }

    /// The same cluster as a plan of the simulator, without events, and with an address for one
    /// client per server.
    #[must_use]
    pub fn cluster(&self) -> Plan {
        let (nodes, witnesses) = (self.layout.servers(), self.layout.has(Place::Witness).into());
        let mut plan = plan_without_events(nodes, witnesses, self.mode, nodes);
        plan.cluster.allow_single_copy = self.layout == Layout::SingleCopy;
        if let Some(timeout_ms) = self.failover_timeout_ms {
            plan.cluster.timing.failover_timeout_ms = timeout_ms;
        }
        plan
    }
}

impl fmt::Display for Exploration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let layout = match self.layout {
            Layout::Three => "three",
            Layout::Five => "five",
            Layout::TwoAndWitness => "two and a witness",
            Layout::SingleCopy => "two and a witness, single copy allowed",
        };
        write!(f, "{layout}, {}", self.mode)?;
        self.shapes.iter().try_for_each(|shape| write!(f, ", {shape}"))?;
        write!(f, ": ")?;
        self.blip.iter().try_for_each(|blip| write!(f, "{blip}, "))?;
        for Step { name, on, power_failure, .. } in &self.steps {
            let on = on.map_or(String::new(), |on| format!(" ({on:?})").to_lowercase());
            write!(f, "{name}{on}{}, ", power_failure.map_or("", |_| " in a power failure"))?;
        }
        write!(f, "then {}", self.faults.join(", "))
    }
}

impl Step {
    /// The members that it is done to.
    #[must_use]
    pub fn place(&self, action: &Action, layout: Layout) -> Place {
        self.on.unwrap_or(action.places(layout)[0])
    }

    fn draw(name: &str, action: &Action, on: Place, layout: Layout, stream: &Stream) -> Self {
        use Place::{Follower, Primary, Servers, Standby, Standbys};
        let positions = (0..layout.servers() as usize).collect_vec();
        let primary_after = (on == Servers).then(|| *stream.pick(&positions));
        let fails_everywhere = action.while_off.is_some() && stream.below(2) == 0;
        let power_failure = fails_everywhere.then(|| PowerFailure {
            late: *stream.pick(&[Primary, Primary, Standby, Follower, Standbys, Servers]),
            by: Some(Duration::from_secs(*stream.pick(&LATE_SECONDS))),
        });
        Self {
            name: name.to_owned(),
            on: Some(on),
            primary_after,
            chance: stream.below(CHANCES),
            power_failure,
        }
    }
}

fn draw_shapes(catalog: &Catalog, layout: Layout, mode: Mode, stream: &Stream) -> Vec<String> {
    let possible = catalog.shapes.iter().filter(|(_, it)| it.fits(layout, mode)).collect_vec();
    let count = possible.len().min(*stream.pick(&SHAPE_COUNTS));
    (0..count).map(|_| stream.pick(&possible).0.clone()).sorted().dedup().collect()
}

/// Draws the kind first, because most faults are crashes.
fn draw_fault(faults: &[&String], catalog: &Catalog, stream: &Stream) -> String {
    use FaultKind::{Crash, Reload, RollingRestart, Switchover};
    let of_kind =
        |kind| faults.iter().copied().filter(|it| catalog.named(it).kind == kind).collect_vec();
    let kinds = [Crash, Crash, Crash, Switchover, Reload, RollingRestart].map(of_kind);
    let kinds = kinds.into_iter().filter(|it| !it.is_empty()).collect_vec();
    let faults: &Vec<&String> = stream.pick(&kinds);
    (*stream.pick(faults)).clone()
}

fn goes_with(action: &Action, fault: &String) -> bool {
    action.faults.is_empty() || action.faults.contains(fault)
}

/// A duration in a file, such as `"1.5s"` or `"15m"`.
pub(super) mod duration_text {
    use std::time::Duration;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use sim::scenario::{parse_duration, write_duration};

    #[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub(in crate::explore) fn serialize<S: Serializer>(
        span: &Option<Duration>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        span.map(write_duration).serialize(to)
    }

    pub(in crate::explore) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Duration>, D::Error> {
        parse_duration(&String::deserialize(from)?).map(Some).map_err(D::Error::custom)
    }

    /// The same for a key that cannot be left out.
    pub(in crate::explore) mod required {
        use super::{Deserialize, Deserializer, Duration, Error, Serializer, parse_duration};

        pub(in crate::explore) fn serialize<S: Serializer>(
            span: &Duration,
            to: S,
        ) -> Result<S::Ok, S::Error> {
            super::serialize(&Some(*span), to)
        }

        pub(in crate::explore) fn deserialize<'de, D: Deserializer<'de>>(
            from: D,
        ) -> Result<Duration, D::Error> {
            parse_duration(&String::deserialize(from)?).map_err(D::Error::custom)
        }
    }
}

#[cfg(test)]
mod tests {
    use sim::scenario::files_of;

    use super::*;
    use crate::explore::action::tests::catalog;

    fn long() -> Choice {
        Choice { long: true, ..Choice::default() }
    }

    #[test]
    fn a_choice_puts_one_such_action_into_every_plan() {
        let (catalog, only) = (catalog(), Some("goes-back".to_owned()));
        let choice =
            Choice { only, layout: Some(Layout::Three), mode: Some(Mode::Async), ..long() };
        let mut power_failures = 0;
        for seed in 1..=100 {
            let plan = Exploration::draw(seed, &choice, &catalog);
            let steps = plan.steps.iter().filter(|step| step.name.contains("goes-back"));
            assert_eq!((steps.count(), plan.layout, plan.mode), (1, Layout::Three, Mode::Async));
            power_failures += plan.steps.iter().filter_map(|step| step.power_failure).count();
        }
        assert!((30..70).contains(&power_failures), "{power_failures}");
        assert_eq!(Choice { only: Some("witness-lost".into()), ..choice }.clusters(&catalog), []);
    }

    #[test]
    fn a_seed_always_draws_the_same_plan_and_its_file_reads_back() {
        let catalog = catalog();
        for seed in 1..=300 {
            let plan = Exploration::draw(seed, &long(), &catalog);
            assert_eq!(plan, Exploration::draw(seed, &long(), &catalog));
            let file = format!("somewhere/seed-{seed}.toml");
            assert_eq!(Exploration::read(&file, &plan.to_toml(), &catalog), Ok(plan));
        }
    }

    #[test]
    fn seeds_draw_every_action_fault_layout_and_mode() {
        let catalog = catalog();
        let (mut names, mut clusters) = (BTreeSet::new(), BTreeSet::new());
        for seed in 1..=6_000 {
            let plan = Exploration::draw(seed, &Choice::default(), &catalog);
            let harmful = plan.steps.iter().filter(|it| !catalog.named(&it.name).may.is_empty());
            assert!((1..=3).contains(&plan.steps.len()) && harmful.count() <= 1, "{plan}");
            clusters.insert((plan.cluster().cluster.nodes, plan.mode.name()));
            names.extend(plan.steps.into_iter().map(|step| step.name).chain(plan.faults));
            names.extend(plan.shapes);
        }
        assert_eq!(
            names.len(),
            catalog.actions.len() + catalog.faults.len() + catalog.shapes.len()
        );
        assert_eq!(clusters.len(), 6);
    }

    #[test]
    fn half_of_the_seeds_reach_all_servers_in_any_order_and_half_end_in_a_crash() {
        let catalog = catalog();
        let plans = (1..=300).map(|seed| Exploration::draw(seed, &long(), &catalog)).collect_vec();
        let on_all =
            |plan: &&Exploration| plan.steps.iter().any(|it| it.on == Some(Place::Servers));
        assert!(plans.iter().filter(on_all).count() >= 150);
        let requests = plans.iter().flat_map(|plan| &plan.steps).filter_map(|it| it.primary_after);
        assert_eq!(requests.collect::<BTreeSet<_>>().len(), 5);
        let crashes =
            plans.iter().filter(|it| catalog.named(&it.faults[0]).kind == FaultKind::Crash);
        assert!((120..180).contains(&crashes.count()));
    }

    #[test]
    fn every_seed_has_a_blip_and_a_long_one_never_singles_out_the_primary() {
        let catalog = catalog();
        let plans = (1..=300).map(|seed| Exploration::draw(seed, &Choice::default(), &catalog));
        let blips = plans.map(|plan| plan.blip.unwrap());
        let long =
            blips.filter(|it| it.lasts >= Timing::default().failover_timeout()).collect_vec();
        assert!((120..180).contains(&long.len()), "{}", long.len());
        assert!(long.iter().all(|it| matches!(it.on, None | Some(Place::Standbys))));
    }

    #[test]
    fn the_cluster_has_to_spare_one_disabled_standby() {
        let catalog = catalog();
        for (on, expected) in [(Place::Standby, false), (Place::Standbys, true)] {
            let step = Step { name: "standby-lost".into(), on: Some(on), ..Step::default() };
            let plan = Exploration { steps: vec![step], ..Exploration::default() };
            assert_eq!(plan.effects(&catalog).contains(&Effect::FailOver), expected);
        }
    }

    #[test]
    fn long_faults_change_nothing_else_in_a_plan() {
        let catalog = catalog();
        let short = Exploration::draw(20, &Choice::default(), &catalog);
        assert_eq!(short.lasts, None);
        assert_eq!(
            Exploration::draw(20, &long(), &catalog),
            Exploration { lasts: Some(LONG), ..short }
        );
        assert_eq!(Exploration::draw(21, &long(), &catalog).lasts, None);
    }

    #[test]
    fn every_saved_plan_can_be_read() {
        let catalog = catalog();
        for file in files_of(&[concat!(env!("CARGO_MANIFEST_DIR"), "/plans")]).unwrap() {
            Exploration::read_file(&file, &catalog).unwrap();
        }
    }

    #[test]
    fn a_bad_plan_is_refused_in_one_sentence() {
        let catalog = catalog();
        let action = |rest: &str| format!("faults = ['host-lost']\n[[action]]\nname = {rest}");
        for (rest, expected) in [
            ("faults = []".into(), "at least one fault"),
            ("faults = ['flood']".into(), "unknown fault `flood`; expected one of"),
            ("faults = ['host-lost']\nlast = '1s'".into(), "f:5:1: unknown field `last`"),
            ("faults = ['reload']\nshapes = ['round']".into(), "unknown shape `round`"),
            (action("'dance'"), "unknown action `dance`"),
            (action("'witness-lost'"), "not possible in this layout"),
            (action("'pause-replay'\non = 'primary'"), "does not list this place"),
            (action("'pause-replay'\nchance = 1000"), "from 0 to 999"),
            (action("'pause-replay'\npower_failure.late = 'primary'"), "has no `while_off`"),
            (action("'shutdown-killed'"), "no effect with this fault"),
        ] {
            let text = format!("claim = 'x'\nlayout = 'three'\nmode = 'async'\n{rest}");
            let said = Exploration::read("f", &text, &catalog).unwrap_err().to_string();
            assert!(said.contains(expected) && !said.contains('\n'), "{said}");
        }
    }
}
