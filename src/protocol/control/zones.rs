//! Zones, which group members that may fail together, such as those in one data center.
//!
//! The guarantees do not depend on zones, because a commit is stored on a majority of the voting
//! data members regardless of their location. Zones are used to show the operator the impact of
//! losing a site, and to reduce traffic between sites.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{Epoch, NodeId};

use super::history::ClusterEvent;
use super::refusal::{Refusal, refuse};
use super::state::ControlState;

/// Maximum length of a Kubernetes label value.
const ZONE_MAX: usize = 63;

/// A zone name that is empty, is too long, or contains an invalid character.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid zone name; use up to {ZONE_MAX} letters, digits, dots, hyphens and underscores, as in \
     eu-west-1a"
)]
pub struct InvalidZone;

/// Checks the length and the characters of a zone name.
pub fn check_zone(zone: &str) -> Result<(), InvalidZone> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    if (1..=ZONE_MAX).contains(&zone.len()) && zone.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(InvalidZone)
}

impl ControlState {
    /// The member's zone, if it has one.
    #[must_use]
    pub fn zone_of(&self, node: NodeId) -> Option<&str> {
        self.members.get(&node)?.zone.as_deref()
    }

    /// Whether both members are in the same zone. Members without a zone never match.
    #[must_use]
    pub fn share_zone(&self, one: NodeId, other: NodeId) -> bool {
        self.zone_of(one).is_some_and(|zone| self.zone_of(other) == Some(zone))
    }

    /// The members of each zone.
    #[must_use]
    pub fn zones(&self) -> BTreeMap<&str, BTreeSet<NodeId>> {
        let mut zones = BTreeMap::<_, BTreeSet<_>>::new();
        for node in self.members.keys() {
            if let Some(zone) = self.zone_of(*node) {
                zones.entry(zone).or_default().insert(*node);
            }
        }
        zones
    }

    /// The standby that this member streams from; `None` if it streams from the primary. If a
    /// member's `no_vote` tag is removed, the member immediately starts streaming from the primary,
    /// because it may now be needed to confirm commits.
    #[must_use]
    pub fn cascade_source(&self, node: NodeId) -> Option<NodeId> {
        let via = self.cascades.get(&node).copied();
        via.filter(|via| self.has_no_vote(node) && self.keeps_data(*via))
    }

    pub(super) fn note_zone(&mut self, node: NodeId, zone: Option<&str>) -> Result<(), Refusal> {
        zone.map_or(Ok(()), check_zone)?;
        let member = self.members.get_mut(&node).filter(|it| it.zone.as_deref() != zone);
        member.ok_or("this zone is already recorded")?.zone = zone.map(str::to_owned);
        let event = ClusterEvent::MemberChanged { member: node.to_string() };
        self.note(event, zone_sentence(node, zone));
        Ok(())
    }

    /// Only one level of cascading is allowed, which rules out cycles.
    pub(super) fn set_cascades(
        &mut self,
        epoch: Epoch,
        cascades: &BTreeMap<NodeId, NodeId>,
    ) -> Result<(), Refusal> {
        self.require_current_epoch(epoch)?;
        if let Some(via) = cascades.values().find(|via| cascades.contains_key(via)) {
            return refuse(format!(
                "{via} cannot be a cascading standby while it streams from another standby"
            ));
        }
        self.cascades.clone_from(cascades);
        Ok(())
    }
}

pub(super) fn zone_sentence(node: NodeId, zone: Option<&str>) -> String {
    zone.map_or_else(
        || format!("{node} is not in any zone"),
        |it| format!("{node} is in zone {it:?}"),
    )
}

pub(super) fn cascades_sentence(cascades: &BTreeMap<NodeId, NodeId>) -> String {
    let all = cascades.iter().map(|(node, via)| format!("{node} streams from {via}"));
    all.reduce(|all, next| format!("{all}, {next}"))
        .unwrap_or_else(|| "all standbys stream from the primary".into())
}
