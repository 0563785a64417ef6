//! Determines which peers a node trusts before it has joined the cluster.
//!
//! Without a control state, the node cannot distinguish a member from a removed host, whose
//! certificate is still valid. It therefore polls the members listed in its configuration file. It
//! trusts those members, as well as any others that they report. The file may be out of date, so a
//! host is never trusted if any response lists it as removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft_rt::AsyncRuntime;
use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ids::NodeId;

use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;
use crate::runtime::wire::{Request, Response};

use super::forced_quorums::call;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Whether `control` dates from before this node joined. Such a state cannot be used for access
/// checks. While replaying the Raft log, the node passes through states in which removed hosts are
/// still members.
pub(crate) fn is_before_membership(control: &ControlState, own: NodeId) -> bool {
    !control.members.contains_key(&own) && !control.removed_members.contains(&own)
}

pub(crate) fn begin<E: NodeEnv>(context: &Arc<NodeContext<E>>) {
    let config = &context.config;
    if config.addresses.is_empty() {
        *context.introduced.lock() = config.initial_members.keys().copied().collect();
    } else {
        context.spawn(keep_polling(context.clone()));
    }
}

async fn keep_polling<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let own = context.config.node;
    let named = &context.config.addresses;
    let mut known: BTreeSet<NodeId> = named.keys().copied().collect();
    let mut removed_by_any = BTreeSet::new();
    while is_before_membership(&context.raft.control(), own) {
        let others = named.iter().filter(|(node, _)| **node != own);
        let asked =
            others.map(|(node, at)| call(&context, (*node, at.node.clone()), Request::Hello, 2));
        for answer in join_all(asked).await {
            if let Ok(Response::Hello { members, removed, .. }) = answer {
                known.extend(members.into_keys());
                removed_by_any.extend(removed);
            }
        }
        *context.introduced.lock() = &known - &removed_by_any;
        E::Rt::sleep(POLL_INTERVAL).await;
    }
}
