//! Membership: adding and removing members, choosing the voters, and determining how many standbys
//! must confirm a commit.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use crate::address::Address;
use crate::ids::{Epoch, NodeId, StoreId};
use crate::rules::Rules;

use super::command::MemberChange;
use super::history::ClusterEvent;
use super::names::check_names;
use super::refusal::{Refusal, refuse};
use super::settings::{Mode, Settings};
use super::state::{ControlState, Member, MemberKind, MemberTags, RequestOutcome};

/// The maximum replay delay, which is just under PostgreSQL's limit for `recovery_min_apply_delay`.
const DELAY_SECONDS_MAX: u32 = 24 * 86_400;

impl ControlState {
    /// The members that store the data.
    pub fn data_members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.iter().filter(|(_, m)| m.kind == MemberKind::Data).map(|(id, _)| *id)
    }

    /// Whether `node` is a member that stores the data.
    #[must_use]
    pub fn keeps_data(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|m| m.kind == MemberKind::Data)
    }

    /// Whether `node` is a preferred synchronous standby. Other failover candidates are used only
    /// if too few preferred standbys are connected.
    #[must_use]
    pub fn is_sync_candidate(&self, node: NodeId) -> bool {
        self.is_candidate(node) && self.members.get(&node).is_some_and(|m| !m.tags.no_sync)
    }

    /// The members that may become primary. Only these can be synchronous standbys.
    pub fn candidates(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.data_members().filter(|node| self.is_candidate(*node))
    }

    /// Whether `node` may become primary.
    #[must_use]
    pub fn is_candidate(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(Member::is_candidate)
    }

    /// The candidates, excluding new members that have not caught up yet.
    pub fn joined_candidates(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.candidates().filter(|node| !self.joining.contains(node))
    }

    /// Whether `node` is tagged `no_vote`.
    #[must_use]
    pub fn has_no_vote(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.tags.no_vote)
    }

    /// The Raft voters. There is always an odd number of voters, because four voters cannot
    /// tolerate any more failures than three can. If an even number of members are eligible, the
    /// last one to join remains a learner until another member is added.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let mut voters = self.may_vote();
        voters.truncate(voters.len().saturating_sub(1) | 1);
        voters.into_iter().collect()
    }

    /// The members that are eligible to vote, in order of precedence. Members tagged `no_vote` are
    /// excluded.
    fn may_vote(&self) -> Vec<NodeId> {
        self.join_order.iter().copied().filter(|node| !self.has_no_vote(*node)).collect()
    }

    /// Returns a member's PostgreSQL parameters. These are the cluster-wide parameters, extended
    /// with the settings for WAL archiving and replay delay.
    #[must_use]
    pub fn parameters_of(&self, node: NodeId) -> Cow<'_, BTreeMap<String, String>> {
        let mut parameters = Cow::Borrowed(&self.settings.parameters);
        if let Some(stanza) = &self.backup_stanza {
            super::backups::archive_to(stanza, parameters.to_mut());
        }
        let delay = self.members.get(&node).map_or(0, |member| member.tags.delay_seconds);
        if delay > 0 {
            parameters.to_mut().insert("recovery_min_apply_delay".into(), format!("{delay}s"));
        }
        parameters
    }

    /// I3: the number of standbys that must confirm a commit (`k` in the proof). Together with the
    /// primary, these standbys form a majority of the voters that are eligible for promotion. For
    /// example, `k` is 1 in a cluster with three data members, and 2 in a cluster with five.
    ///
    /// A new member is not counted until it is a voter and has caught up, because waiting for it
    /// any earlier would block all writes. In `quorum-sync` mode, the result is always at least 1,
    /// so the cluster never silently degrades to `async`.
    #[must_use]
    pub fn confirmations(&self) -> u32 {
        match self.settings.mode {
            Mode::Async => 0,
            Mode::QuorumSync => {
                let voters = self.voters();
                let electable =
                    self.joined_candidates().filter(|node| voters.contains(node)).count();
                u32::try_from(electable / 2).unwrap_or(u32::MAX).max(1)
            }
        }
    }

    /// I3: the minimum number of confirmations that a commit requires, even while standbys are
    /// down.
    ///
    /// Each witness allows Raft to keep its majority with one fewer data member. Consider two sites
    /// that each have two data members, plus a witness at a third site. Commits normally wait for
    /// two standbys. If a data site is lost, Raft still has a majority, but the primary has only
    /// one standby left. Writes can continue only if the requirement is lowered to one
    /// confirmation. A cluster that would continue without any standby also continues with one.
    #[must_use]
    pub fn least_confirmations(&self, rules: Rules) -> u32 {
        let witnesses = self.voters().into_iter().filter(|node| !self.keeps_data(*node)).count();
        let spared = if rules.spare_one_standby_per_witness() && !self.allows_single_copy() {
            u32::try_from(witnesses).unwrap_or(u32::MAX)
        } else {
            u32::MAX
        };
        let usual = self.confirmations();
        usual.saturating_sub(spared).max(usual.min(1))
    }

    /// Whether commits may continue on the primary alone while no standby is available.
    #[must_use]
    pub fn allows_single_copy(&self) -> bool {
        self.settings.mode == Mode::QuorumSync && self.settings.allow_single_copy
    }

    /// The fewest standbys with which clients can still commit.
    #[must_use]
    pub fn fewest_standbys(&self) -> usize {
        if self.allows_single_copy() {
            0
        } else {
            self.least_confirmations(Rules::ALL_KEPT) as usize
        }
    }

    /// The number of confirmations to require, given the number of available standbys.
    #[must_use]
    pub fn confirmations_with(&self, standbys: usize, rules: Rules) -> u32 {
        if !rules.wait_for_fewer_after_site_loss() {
            return self.confirmations();
        }
        let standbys = u32::try_from(standbys).unwrap_or(u32::MAX);
        standbys.clamp(self.least_confirmations(rules), self.confirmations())
    }

    /// Adds a member. A data member is `joining` until it has caught up with the primary.
    pub(super) fn add_member(
        &mut self,
        node: NodeId,
        member: &Member,
    ) -> Result<RequestOutcome, Refusal> {
        if self.removed_members.contains(&node) {
            return refuse(format!(
                "{node} was removed from the cluster and its ID cannot be reused; choose a new \
                 member ID"
            ));
        }
        if self.members.contains_key(&node) {
            return refuse(format!("{node} is already a member"));
        }
        if member.kind == MemberKind::Data {
            check_postgres_address(node, member)?;
        }
        let mut members = self.members.clone();
        members.insert(node, member.clone());
        check_identities(&members)?;
        self.members = members;
        self.join_order.push(node);
        if member.kind == MemberKind::Data {
            self.joining.insert(node);
        }
        self.note(
            ClusterEvent::MemberAdded { member: node.to_string() },
            format!("{node} was added"),
        );
        Ok(RequestOutcome::Done(format!("{node} was added")))
    }

    /// Marks a new member as caught up, so that it can become a synchronous standby.
    pub(super) fn join(&mut self, epoch: Epoch, node: NodeId) -> Result<(), Refusal> {
        self.require_current_epoch(epoch)?;
        if !self.joining.remove(&node) {
            return refuse(format!("{node} is not a new member waiting to catch up"));
        }
        let what = format!("{node} has caught up with the primary");
        self.note(ClusterEvent::MemberCaughtUp { member: node.to_string() }, what);
        self.begin_quorum_sync_after_copy();
        Ok(())
    }

    /// The settings as the operator configured them. A quorum-sync cluster may run in async mode
    /// until its first standby is ready, but this function still returns quorum-sync.
    #[must_use]
    pub fn configured_settings(&self) -> Settings {
        let mode = if self.quorum_sync_after_copy { Mode::QuorumSync } else { self.settings.mode };
        Settings { mode, ..self.settings.clone() }
    }

    /// Switches to the configured quorum-sync mode once a failover candidate has caught up. This
    /// applies to clusters that had to start in async mode because only one member had the
    /// database.
    fn begin_quorum_sync_after_copy(&mut self) {
        if self.quorum_sync_after_copy && self.joined_candidates().count() >= 2 {
            self.quorum_sync_after_copy = false;
            self.settings.mode = Mode::QuorumSync;
            self.settings.version += 1;
            let version = self.settings.version;
            let what = "mode changed to quorum-sync now that a standby has caught up";
            self.note(ClusterEvent::SettingsChanged { version }, what.into());
        }
    }

    /// Removes a member. The elected primary cannot be removed, and a removed member's ID is never
    /// reused (I6).
    ///
    /// During a failover, a member with a copy of the data cannot be removed until the new primary
    /// has been promoted (I9). If the promotion fails, the next election may need that member's WAL
    /// or its report.
    pub(super) fn remove_member(
        &mut self,
        node: NodeId,
        rules: Rules,
    ) -> Result<RequestOutcome, Refusal> {
        let member = self.members.get(&node).ok_or(Refusal::NotAMember(node))?;
        let has_data = member.kind == MemberKind::Data && !self.joining.contains(&node);
        let may_be_needed = !self.primary_is_promoted() && self.system_id.is_some() && has_data;
        if may_be_needed && rules.refuse_to_remove_last_primary() {
            return refuse(format!(
                "the cluster has no primary, and the next primary may need WAL from {node}; try \
                 again after the failover, or run `pg_replica failover --to MEMBER \
                 --accept-data-loss`"
            ));
        }
        if self.elected.primary == Some(node) && rules.refuse_to_remove_primary() {
            return Err(Refusal::IsPrimary(node));
        }
        self.require_no_switchover_to(node)?;
        let left = self.may_vote().iter().filter(|other| **other != node).count();
        if left < 3 && left.is_multiple_of(2) && !member.tags.no_vote {
            return refuse(format!(
                "without {node} the cluster would have {left} voters and could not tolerate a \
                 failure; add a replacement first"
            ));
        }
        let others = self.joined_candidates().filter(|other| *other != node).count();
        if self.settings.mode == Mode::QuorumSync && others < 2 {
            return Err(Refusal::TooFewForQuorumSync);
        }
        if others == 0 {
            return Err(Refusal::NoCandidateLeft);
        }
        self.forget_member(node, &format!("{node} was removed"));
        Ok(RequestOutcome::Done(format!("{node} was removed{}", self.exposed_backup_secrets())))
    }

    pub(super) fn forget_member(&mut self, node: NodeId, what: &str) {
        let name = self.members.remove(&node).and_then(|member| member.name);
        self.former_names.extend(name.map(|name| (node, name)));
        self.join_order.retain(|other| *other != node);
        self.joining.remove(&node);
        self.removed_members.insert(node);
        self.known_wal.remove(&node);
        let what = format!("{what}{}", self.exposed_backup_secrets());
        self.note(ClusterEvent::MemberRemoved { member: node.to_string() }, what);
    }

    /// Records a member's new addresses. Duplicate addresses are allowed here, because two hosts
    /// may swap addresses and their records are updated one at a time.
    pub(super) fn member_moved(
        &mut self,
        node: NodeId,
        from: &str,
        address: &str,
        postgres: &str,
    ) -> Result<(), Refusal> {
        let Some(present) = self.members.get(&node).filter(|member| member.address == from) else {
            return refuse(format!("the recorded address of {node} is no longer {from}"));
        };
        let mut what = format!("{node} has moved from {from} to {}", reachable_address(address)?);
        let mut next = Member { address: address.to_owned(), ..present.clone() };
        if next.kind == MemberKind::Data {
            postgres.clone_into(&mut next.postgres);
            check_postgres_address(node, &next)?;
            what = format!("{what}, with PostgreSQL at {postgres}");
        }
        self.members.insert(node, next);
        self.note(ClusterEvent::MemberChanged { member: node.to_string() }, what);
        Ok(())
    }

    /// Atomically changes a member's name, addresses and tags.
    pub(super) fn change_member(
        &mut self,
        node: NodeId,
        change: &MemberChange,
    ) -> Result<RequestOutcome, Refusal> {
        let present = self.members.get(&node).ok_or(Refusal::NotAMember(node))?;
        if present.kind == MemberKind::Witness && change.postgres.is_some() {
            return refuse(format!("{node} is a witness and does not run PostgreSQL"));
        }
        if *change == MemberChange::default() {
            return refuse(format!(
                "the request changes nothing; specify a new address or tag for {node}"
            ));
        }
        let mut next = present.clone();
        next.name = change.name.clone().or(next.name);
        next.address = change.address.clone().unwrap_or(next.address);
        next.postgres = change.postgres.clone().unwrap_or(next.postgres);
        next.priority = change.priority.unwrap_or(next.priority);
        next.no_failover = change.no_failover.unwrap_or(next.no_failover);
        let tags = &mut next.tags;
        tags.no_load_balance = change.no_load_balance.unwrap_or(tags.no_load_balance);
        tags.no_sync = change.no_sync.unwrap_or(tags.no_sync);
        tags.no_vote = change.no_vote.unwrap_or(tags.no_vote);
        tags.delay_seconds = change.delay_seconds.unwrap_or(tags.delay_seconds);
        let changes_vote = tags.no_vote != present.tags.no_vote;
        if changes_vote && tags.no_vote {
            self.check_loss_of_vote(node)?;
        }
        if let Some(address) = &change.address {
            reachable_address(address)?;
        }
        if change.postgres.is_some() {
            check_postgres_address(node, &next)?;
        }
        let mut members = self.members.clone();
        members.insert(node, next);
        check_identities(&members)?;
        let others = self.joined_candidates().filter(|other| *other != node).count();
        let mode = self.settings.mode;
        let needed = if mode == Mode::QuorumSync { 2 } else { 1 };
        let tags = [("no_failover", change.no_failover), ("no_vote", change.no_vote)];
        if let Some((tag, _)) = tags.iter().find(|(_, it)| *it == Some(true) && others < needed) {
            return refuse(format!(
                "cannot tag {node} as {tag}, because too few other members are eligible for \
                 promotion (found {others}, {mode} mode needs {needed})"
            ));
        }
        self.members = members;
        let mut what = format!("{node} was changed: {change}");
        if changes_vote {
            // Move the member to the end of the list, so that it does not displace an existing
            // voter.
            self.join_order.sort_by_key(|other| *other == node);
            what.extend(self.even_number_of_voters());
        }
        self.note(ClusterEvent::MemberChanged { member: node.to_string() }, what.clone());
        self.begin_quorum_sync_after_copy();
        Ok(RequestOutcome::Done(what))
    }

    fn check_loss_of_vote(&self, node: NodeId) -> Result<(), Refusal> {
        // The most recent primary can be re-elected regardless of its tags.
        if self.elected.last_primary == Some(node) {
            return Err(Refusal::IsPrimary(node));
        }
        self.require_no_switchover_to(node)?;
        if self.may_vote().len() == 3 {
            return refuse(format!(
                "without {node} as a voter, the cluster would have 2 voters and could not tolerate \
                 a failure; make another member a voter first"
            ));
        }
        Ok(())
    }

    fn even_number_of_voters(&self) -> Option<String> {
        let may_vote = self.may_vote();
        let count = may_vote.len();
        if !count.is_multiple_of(2) {
            return None;
        }
        let last = may_vote.last()?;
        Some(format!(
            "; {count} voters would tolerate no more failures than {}, so {last} does not vote \
             until there is an odd number of eligible members",
            count - 1
        ))
    }
}

/// Checks that a cluster can be bootstrapped with these members and settings.
pub fn check_bootstrap(
    members: &BTreeMap<NodeId, Member>,
    settings: &Settings,
) -> Result<(), Refusal> {
    settings.check()?;
    // Four or six members are acceptable, because the last member simply does not vote. The same
    // rule applies in a running cluster.
    if members.values().filter(|member| !member.tags.no_vote).count() == 2 {
        return refuse(
            "a cluster with 2 voters cannot tolerate a failure; add a witness, or leave one \
             member out",
        );
    }
    let candidates = members.values().filter(|member| member.is_candidate());
    match (candidates.count(), settings.mode) {
        (0, _) => return refuse("no member is eligible to become primary"),
        (1, Mode::QuorumSync) if members.len() > 1 => return Err(Refusal::TooFewForQuorumSync),
        (_, Mode::Async | Mode::QuorumSync) => {}
    }
    check_identities(members)
}

/// Validates the address that the other members use in `primary_conninfo`. Without this check, a
/// mistake could go unnoticed until this member becomes the primary.
fn check_postgres_address(node: NodeId, member: &Member) -> Result<(), Refusal> {
    let postgres = reachable_address(&member.postgres)?;
    let is_remote = member.address.parse().is_ok_and(|node: Address| !node.is_loopback());
    if postgres.is_loopback() && is_remote {
        return refuse(format!(
            "the other members cannot reach PostgreSQL on {node} at the loopback address \
             {postgres}; use the host's network address"
        ));
    }
    Ok(())
}

fn reachable_address(text: &str) -> Result<Address, Refusal> {
    let address: Address = text.parse().map_err(|why| format!("the address {text:?} {why}"))?;
    if address.is_unspecified() {
        return refuse(format!(
            "other members cannot connect to the wildcard address {address}; use the host's \
             network address"
        ));
    }
    Ok(address)
}

fn check_tags(node: NodeId, member: &Member) -> Result<(), Refusal> {
    let MemberTags { no_vote, delay_seconds, .. } = member.tags;
    if no_vote && member.kind == MemberKind::Witness {
        return refuse(format!(
            "cannot tag {node} as no_vote, because a witness exists only to vote; remove it instead"
        ));
    }
    if delay_seconds > 0 && !no_vote {
        return refuse(format!(
            "{node} must be tagged no_vote while it has a replay delay, to keep it from holding up \
             a failover; change the tag and the delay in the same command"
        ));
    }
    if delay_seconds > DELAY_SECONDS_MAX {
        return refuse(format!(
            "the replay delay must be at most {DELAY_SECONDS_MAX} seconds (24 days)"
        ));
    }
    Ok(())
}

/// Validates each member's tags and store ID, and checks that names and addresses are unique.
fn check_identities(members: &BTreeMap<NodeId, Member>) -> Result<(), Refusal> {
    check_names(members)?;
    let mut addresses = BTreeMap::new();
    let mut servers = BTreeMap::new();
    for (node, member) in members {
        check_tags(*node, member)?;
        if member.store_id == StoreId::default() {
            // I8: a member that loses its disk also loses the record of its votes. The store ID is
            // needed to detect this.
            return refuse(format!(
                "{node} has no store ID; start pg_replica on that member first"
            ));
        }
        if let Some(other) = addresses.insert(&member.address, node) {
            return refuse(format!(
                "{other} and {node} have the same peer address, {}; each member needs a unique \
                 address",
                member.address
            ));
        }
        if member.kind == MemberKind::Data
            && let Some(other) = servers.insert(&member.postgres, node)
        {
            return refuse(format!(
                "{other} and {node} have the same PostgreSQL address, {}; each member needs a \
                 unique address",
                member.postgres
            ));
        }
    }
    Ok(())
}
