//! Finds members whose hosts have new addresses.
//!
//! Addresses are stored in the control state, so changing them requires a Raft leader. However, no
//! leader can be elected if all the hosts have moved. To break this deadlock, a node falls back to
//! the address in its configuration file when a member does not respond at its recorded address. If
//! the fallback works, the node proposes an update to the recorded address.
//!
//! A member may update its own address only in a single-member cluster. Otherwise, a clone of its
//! host could take over simply by claiming that the member had moved.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use pg_replica_protocol::control::{Applied, Command};
use pg_replica_protocol::ids::NodeId;

use crate::env::{Network, Peer};
use crate::runtime::NodeEnv;
use crate::runtime::config::Addresses;
use crate::runtime::context::NodeContext;
use crate::runtime::execute::submit_command;
use crate::runtime::wire::{Request, Response};

/// The response timeout, which is deliberately longer than the network layer's connect timeout.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The delay between attempts to locate a member.
const INTERVAL: Duration = Duration::from_millis(500);

/// The recorded address and the new address of each member that has moved.
#[derive(Debug, Default)]
pub(crate) struct NewAddresses(Mutex<BTreeMap<NodeId, (String, String)>>);

impl NewAddresses {
    /// Returns the address to use for `node`, which is `recorded` unless the member was found
    /// elsewhere.
    pub(crate) fn address_of(&self, node: NodeId, recorded: &str) -> String {
        match self.0.lock().get(&node) {
            Some((old, new)) if old == recorded => new.clone(),
            Some(_) | None => recorded.to_owned(),
        }
    }
}

/// Spawns a task to locate each member whose configured address differs from its recorded address.
pub(crate) fn look_for_all<E: NodeEnv>(context: &Arc<NodeContext<E>>) {
    let control = context.raft.control();
    for (&node, in_file) in &context.config.addresses {
        let Some(member) = control.members.get(&node) else { continue };
        let may_correct = node != context.config.node || control.members.len() == 1;
        if may_correct && member.address != in_file.node {
            let at = |address: String| Peer { node, address, store_id: member.store_id };
            let old = at(member.address.clone());
            let new = at(in_file.node.clone());
            context.spawn(look_for(context.clone(), old, new));
        }
    }
}

/// Probes the member's old and new addresses until its address is updated in the control state.
/// After that update, the control state takes precedence over the configuration file, which was
/// read at startup.
async fn look_for<E: NodeEnv>(context: Arc<NodeContext<E>>, old: Peer, new: Peer) {
    let own = context.config.node;
    let node = old.node;
    let is_on_record = || {
        let control = context.raft.control();
        control.members.get(&node).is_some_and(|member| member.address == old.address)
    };
    let new_addresses = &context.raft.process().new_addresses.0;
    let mut is_refused = false;
    while is_on_record() {
        // The member's own configuration must confirm the new address, because this node's file may
        // be the one that is out of date.
        if poll(&context, &old).await.is_some() {
            new_addresses.lock().remove(&node);
        } else if let Some(found) = poll(&context, &new).await.filter(|it| it.node == new.address) {
            let from = old.address.clone();
            let address = found.node;
            let both = (from.clone(), address.clone());
            if new_addresses.lock().insert(node, both).is_none() {
                tracing::info!(
                    member = %own,
                    "{node} is not responding at its recorded address {from}; using {address} \
                     from the configuration file instead"
                );
            }
            let moved = Command::MemberMoved { node, from, address, postgres: found.postgres };
            if !is_refused
                && let Some(Applied::Refused(why)) = submit_command(&context, true, moved).await
            {
                tracing::info!(member = %own, "could not record the new address of {node}: {why}");
                is_refused = true;
            }
        }
        E::Rt::sleep(INTERVAL).await;
    }
}

/// Asks a member which addresses it has configured for itself. Returns `None` if the member does
/// not respond.
async fn poll<E: NodeEnv>(context: &NodeContext<E>, peer: &Peer) -> Option<Addresses> {
    match context.env.network().call(peer, Request::Addresses, ANSWER_TIMEOUT).await {
        Ok(Response::Addresses(addresses)) => Some(addresses),
        Ok(_) | Err(_) => None,
    }
}
