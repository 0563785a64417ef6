//! Targets: the members that a fault affects. A target is resolved when the fault happens.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use itertools::Itertools;
use pg_replica_protocol::ids::NodeId;

/// One or several members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display(rename_all = "kebab-case")]
pub enum Target {
    /// The member whose PostgreSQL accepts writes. If there is none: the last primary.
    Primary,
    Leader,
    /// A random standby.
    Standby,
    /// All data members except the primary.
    Standbys,
    /// A random synchronous standby.
    SyncStandby,
    /// The primary before the current one.
    OldPrimary,
    /// A random member.
    One,
    /// A random member outside the core. There is none until the core has been chosen.
    Outsider,
    /// Fewer than half of the members, random.
    Minority,
    /// More than half of the members: the primary and random others.
    MajorityWithPrimary,
    /// All members except the primary.
    Others,
    /// Every member.
    All,
    /// The member with this number.
    #[display("node:{}", _0.0)]
    Node(NodeId),
    /// All members of the zone with this number.
    #[display("zone:{_0}")]
    Zone(usize),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Side {
    /// The members. Those that an earlier side names belong to that side.
    pub members: Vec<Target>,
    pub clients: u32,
    /// The side also has all members and clients that no side names, and the operator.
    pub rest: bool,
}

/// The current roles of the members, as an observer of all hosts sees them.
#[derive(Clone, Debug, Default)]
pub struct Roles {
    /// All members, in order.
    pub members: Vec<NodeId>,
    /// The data members, in order.
    pub data: Vec<NodeId>,
    /// The member whose PostgreSQL accepts writes, or the last one that did.
    pub primary: Option<NodeId>,
    /// The primary before that one.
    pub old_primary: Option<NodeId>,
    pub leader: Option<NodeId>,
    pub sync_standbys: Vec<NodeId>,
    /// The members outside the core.
    pub outsiders: Vec<NodeId>,
    /// The members of each zone.
    pub zones: Vec<BTreeSet<NodeId>>,
}

impl Target {
    /// All targets that have a name, and not a number.
    pub const NAMED: [Self; 12] = [
        Self::Primary,
        Self::Leader,
        Self::Standby,
        Self::Standbys,
        Self::SyncStandby,
        Self::OldPrimary,
        Self::One,
        Self::Outsider,
        Self::Minority,
        Self::MajorityWithPrimary,
        Self::Others,
        Self::All,
    ];

    /// The members that the target means now, in order. `draw(n)` returns a random number below
    /// `n`.
    pub fn resolve(self, roles: &Roles, draw: &mut dyn FnMut(usize) -> usize) -> Vec<NodeId> {
        let others = |list: &[NodeId]| -> Vec<NodeId> {
            list.iter().copied().filter(|node| Some(*node) != roles.primary).collect()
        };
        let half = roles.members.len() / 2;
        match self {
            Self::Primary => roles.primary.into_iter().collect(),
            Self::Leader => roles.leader.into_iter().collect(),
            Self::OldPrimary => roles.old_primary.into_iter().collect(),
            Self::Standby => some_of(others(&roles.data), 1, draw),
            Self::SyncStandby => some_of(others(&roles.sync_standbys), 1, draw),
            Self::One => some_of(roles.members.clone(), 1, draw),
            Self::Outsider => some_of(roles.outsiders.clone(), 1, draw),
            Self::Minority => {
                let most = roles.members.len().saturating_sub(1) / 2;
                let count = if most == 0 { 0 } else { 1 + draw(most) };
                some_of(roles.members.clone(), count, draw)
            }
            Self::MajorityWithPrimary => {
                let mut chosen = some_of(others(&roles.members), half, draw);
                chosen.extend(roles.primary);
                chosen.sort();
                chosen
            }
            Self::Standbys => others(&roles.data),
            Self::Others => others(&roles.members),
            Self::All => roles.members.clone(),
            Self::Node(node) => vec![node],
            Self::Zone(number) => {
                roles.zones.get(number.wrapping_sub(1)).into_iter().flatten().copied().collect()
            }
        }
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(number) = text.strip_prefix("node:") {
            let number = number.parse().map_err(|_| format!("invalid member number {number:?}"))?;
            return Ok(Self::Node(NodeId(number)));
        }
        if let Some(number) = text.strip_prefix("zone:") {
            return number.parse().map(Self::Zone).map_err(|_| format!("invalid zone {number:?}"));
        }
        Self::NAMED.into_iter().find(|target| target.to_string() == text).ok_or_else(|| {
            let names = Self::NAMED.iter().join(", ");
            format!("unknown target {text:?}; expected one of {names}, node:N, zone:N")
        })
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts: Vec<String> = self.members.iter().map(ToString::to_string).collect();
        if self.clients > 0 {
            parts.push(format!("clients:{}", self.clients));
        }
        if self.rest {
            parts.push("others".into());
        }
        f.write_str(&parts.join(" + "))
    }
}

impl FromStr for Side {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut side = Self { members: Vec::new(), clients: 0, rest: false };
        for part in text.split('+').map(str::trim) {
            if part == "others" {
                side.rest = true;
            } else if let Some(number) = part.strip_prefix("clients:") {
                side.clients =
                    number.parse().map_err(|_| format!("invalid number of clients {number:?}"))?;
            } else {
                side.members.push(part.parse()?);
            }
        }
        Ok(side)
    }
}

/// `count` random members of `list`, in order.
fn some_of(
    mut list: Vec<NodeId>,
    count: usize,
    draw: &mut dyn FnMut(usize) -> usize,
) -> Vec<NodeId> {
    while list.len() > count {
        let index = draw(list.len());
        list.remove(index);
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roles(count: u64) -> Roles {
        let members: Vec<NodeId> = (1..=count).map(NodeId).collect();
        Roles { data: members.clone(), members, primary: Some(NodeId(2)), ..Roles::default() }
    }

    #[test]
    fn a_written_target_is_read_as_the_same_target() {
        for target in Target::NAMED.into_iter().chain([Target::Node(NodeId(4))]) {
            assert_eq!(target.to_string().parse(), Ok(target));
        }
        let side: Side = "primary + node:3 + clients:2".parse().expect("a side");
        assert_eq!(side.to_string(), "primary + node:3 + clients:2");
        assert!("nobody".parse::<Target>().is_err());
    }

    #[test]
    fn targets_for_majorities_and_minorities_have_the_right_size() {
        for count in [3, 5, 7] {
            for turn in 0..20 {
                let mut draw = |n: usize| turn % n;
                let major = Target::MajorityWithPrimary.resolve(&roles(count), &mut draw);
                assert!(major.len() * 2 > count as usize && major.contains(&NodeId(2)));
                let minor = Target::Minority.resolve(&roles(count), &mut draw);
                assert!(!minor.is_empty() && minor.len() * 2 < count as usize);
            }
        }
    }
}
