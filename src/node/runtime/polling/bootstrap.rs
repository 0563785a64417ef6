//! Bootstraps a new cluster.
//!
//! The initial members are listed in the configuration. Raft is initialized by the member that has
//! a restored backup, or else by the voter with the lowest ID. Before that, all the other members
//! must confirm that they belong to the same cluster and have no Raft log yet.
//!
//! A node may instead discover that it has already joined the cluster with a different store ID.
//! That means its disk was replaced and its Raft votes were lost. The node exits rather than risk
//! voting twice in one term (I8).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use openraft_rt::AsyncRuntime;
use pg_replica_protocol::control::{Command, ControlState, Member, Release};
use pg_replica_protocol::ids::{NodeId, StoreId};

use crate::env::{Clock, Network, Peer};
use crate::runtime::NodeEnv;
use crate::runtime::config::NodeConfig;
use crate::runtime::context::{NodeContext, NodeInput};
use crate::runtime::raft::{Proposal, RaftNode};
use crate::runtime::wire::{Request, Response};

/// How long to wait for a member's response.
const HELLO_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay between polling rounds.
const HELLO_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for a member before logging a warning. Short waits are normal, because
/// operators start the hosts one at a time.
const EXPLAIN_AFTER: Duration = Duration::from_secs(10);

/// Why a node cannot take part in the cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// This member's Raft store was replaced by an empty one.
    #[error(
        "{node} has an empty Raft store, but has already joined cluster {cluster} with a \
         different store (was its disk replaced?); see docs/tasks/replace-member.md"
    )]
    StoreLost {
        /// The name of the cluster that this member had joined.
        cluster: String,
        /// This member's ID.
        node: NodeId,
    },
    /// The configured cluster name does not match the control state.
    #[error(
        "this member is configured for cluster {own}, but it belongs to cluster {found}; \
         correct the cluster name in the configuration, or start with an empty data directory"
    )]
    OtherCluster {
        /// The cluster's name in the configuration.
        own: String,
        /// The cluster's name in the control state.
        found: String,
    },
}

/// Fails if the cluster name in the control state differs from the configured name.
pub(crate) fn check_cluster(
    config: &NodeConfig,
    control: &ControlState,
) -> Result<(), BootstrapError> {
    if control.cluster.is_empty() || control.cluster == config.cluster {
        return Ok(());
    }
    Err(BootstrapError::OtherCluster {
        own: config.cluster.clone(),
        found: control.cluster.clone(),
    })
}

/// Polls the other initial members until Raft is initialized. If this member is responsible for
/// initializing Raft, it does so here. Reports a fatal error if this member has lost its store.
pub(crate) async fn bootstrap_cluster<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let own = context.config.node;
    let accept_lost_store = !context.config.rules.refuse_wiped_member();
    let mut warned = BTreeMap::new();
    let began = context.env.clock().now();
    let mut reported_wait = None;
    while !context.raft.is_initialized().await {
        let mut replies = poll_initial_members(&context).await;
        // Ignore members that are configured for a different cluster.
        let ignored = replies.extract_if(.., |_, reply| reply.cluster != context.config.cluster);
        for (node, HelloReply { cluster, .. }) in ignored {
            if warned.insert(node, cluster.clone()).as_ref() != Some(&cluster) {
                let expected = &context.config.cluster;
                tracing::warn!(
                    member = %own,
                    "ignoring {node}: it is configured for cluster {cluster}, not for {expected}"
                );
            }
        }
        let old_store = replies.values().find(|reply| {
            let known = reply.members.get(&own);
            known.is_some_and(|known| *known != context.raft.store_id())
        });
        if let Some(reply) = old_store
            && !accept_lost_store
        {
            let error = BootstrapError::StoreLost { cluster: reply.cluster.clone(), node: own };
            return context.send(NodeInput::Fatal(error.into())).await;
        }
        context.observer.store_accepted();
        let is_first = voters(&context).next().is_some_and(|(node, _)| *node == own);
        let all_are_new = replies.len() + 1 == context.config.initial_members.len()
            && replies.values().all(|reply| !reply.initialized && !reply.is_restored);
        if (is_first || context.config.is_restored) && all_are_new {
            start_raft(&context, &replies).await;
        }
        if context.env.clock().now().since(began) >= EXPLAIN_AFTER {
            let wait = describe_wait(&context.config, &replies);
            if wait != reported_wait {
                wait.iter().for_each(|wait| tracing::warn!(member = %own, "{wait}"));
                context.observer.awaits_bootstrap(wait.clone());
                reported_wait = wait;
            }
        }
        E::Rt::sleep(HELLO_INTERVAL).await;
    }
    if check_cluster(&context.config, &context.raft.control()).is_ok() {
        context.observer.store_accepted();
    }
    context.observer.awaits_bootstrap(None);
}

/// Describes which initial members are not responding. Returns `None` if all have responded.
fn describe_wait(config: &NodeConfig, replies: &BTreeMap<NodeId, HelloReply>) -> Option<String> {
    if let Some((other, _)) = replies.iter().find(|(_, it)| it.is_restored && config.is_restored) {
        return Some(format!(
            "a backup was restored on both {} and {other}; stop one of them, and move its state \
             and data directories out of the way",
            config.node
        ));
    }
    let silent = config
        .initial_members
        .iter()
        .filter(|(node, _)| **node != config.node && !replies.contains_key(node))
        .map(|(node, member)| format!("{node} at {}", member.address))
        .join(" and ");
    (!silent.is_empty()).then(|| {
        format!(
            "waiting for {silent}, because all members must be running when a cluster first \
             starts; start pg_replica there"
        )
    })
}

fn voters<E: NodeEnv>(context: &NodeContext<E>) -> impl Iterator<Item = (&NodeId, &Member)> {
    initial_voters(&context.config.initial_members)
}

/// Returns the voters of a new cluster. The Raft leader adds the other members as learners later.
pub fn initial_voters(
    members: &BTreeMap<NodeId, Member>,
) -> impl Iterator<Item = (&NodeId, &Member)> {
    let eligible = members.iter().filter(|(_, member)| !member.tags.no_vote);
    // A restored cluster may have an even number of eligible members; see `ControlState::voters`.
    let odd_count = eligible.clone().count().saturating_sub(1) | 1;
    eligible.take(odd_count)
}

struct HelloReply {
    store_id: StoreId,
    cluster: String,
    initialized: bool,
    members: BTreeMap<NodeId, StoreId>,
    release: Release,
    is_restored: bool,
}

async fn poll_initial_members<E: NodeEnv>(
    context: &NodeContext<E>,
) -> BTreeMap<NodeId, HelloReply> {
    let mut replies = BTreeMap::new();
    for (node, member) in &context.config.initial_members {
        if *node == context.config.node {
            continue;
        }
        let address = member.address.clone();
        let peer = Peer { node: *node, address, store_id: StoreId::default() };
        let response = context.env.network().call(&peer, Request::Hello, HELLO_TIMEOUT).await;
        if let Ok(Response::Hello {
            store_id,
            cluster,
            initialized,
            members,
            release,
            is_restored,
            ..
        }) = response
        {
            let reply =
                HelloReply { store_id, cluster, initialized, members, release, is_restored };
            replies.insert(*node, reply);
        }
    }
    replies
}

async fn start_raft<E: NodeEnv>(context: &NodeContext<E>, replies: &BTreeMap<NodeId, HelloReply>) {
    let members = voters(context).map(|(node, member)| {
        let store_id =
            replies.get(node).map_or_else(|| context.raft.store_id(), |reply| reply.store_id);
        (*node, RaftNode { address: member.address.clone(), store_id })
    });
    if let Err(why) = context.raft.initialize(members.collect()).await {
        let node = context.config.node;
        tracing::info!(member = %node, "could not initialize Raft: {why:#}; retrying");
    }
}

/// Proposes the bootstrap command for a new cluster. Returns `false` if the caller must retry.
pub(crate) async fn propose_bootstrap<E: NodeEnv>(context: &NodeContext<E>) -> bool {
    if !context.raft.control().cluster.is_empty() {
        return true;
    }
    let nodes = context.raft.nodes().into_iter();
    let mut store_ids: BTreeMap<_, _> = nodes.map(|(node, it)| (node, it.store_id)).collect();
    let replies = poll_initial_members(context).await;
    for (node, reply) in &replies {
        store_ids.entry(*node).or_insert(reply.store_id);
    }
    if store_ids.len() < context.config.initial_members.len() {
        return false;
    }
    let releases = store_ids.keys().map(|node| match replies.get(node) {
        Some(reply) => reply.release.clone(),
        None if *node == context.config.node => context.config.release.clone(),
        None => Release::default(),
    });
    let members = context.config.initial_members.iter().map(|(node, initial)| {
        let store_id = store_ids.get(node).copied().unwrap_or_default();
        (*node, Member { store_id, ..initial.clone() })
    });
    let command = Command::Bootstrap {
        cluster: context.config.cluster.clone(),
        members: members.collect(),
        settings: context.config.settings.clone(),
        adopts: context.config.adopts,
        waits_for_first_standby: context.config.waits_for_first_standby,
        grants: context.config.grants.clone(),
        removed_members: context.config.removed_members.clone(),
        release: releases.min_by_key(|it| it.level).unwrap_or_default(),
    };
    // If another leader has already bootstrapped the cluster, the command is rejected harmlessly.
    matches!(context.raft.propose(command).await, Proposal::Applied(_))
}
