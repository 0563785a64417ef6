//! Finds members whose hosts have new addresses.
//!
//! The addresses are in the control state, and changing them needs a Raft leader. If all hosts have
//! moved, no leader can be elected. So if a member does not answer at its recorded address, a node
//! tries the address in its own configuration file. If that works, it has the record corrected.
//!
//! A member never corrects its own record, unless it is the only one: a clone of its host would say
//! the same about itself.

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

/// How long to wait for an answer. Longer than the network tries to connect.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The pause before a member is looked for again.
const INTERVAL: Duration = Duration::from_millis(500);

/// The members that were found at a new address, each with its recorded address and the new one.
#[derive(Debug, Default)]
pub(crate) struct NewAddresses(Mutex<BTreeMap<NodeId, (String, String)>>);

impl NewAddresses {
    /// The address at which to call a member that has this address on record.
    pub(crate) fn address_of(&self, node: NodeId, recorded: &str) -> String {
        match self.0.lock().get(&node) {
            Some((old, new)) if old == recorded => new.clone(),
            Some(_) | None => recorded.to_owned(),
        }
    }
}

/// Starts to look for each member that has another address in the file than on record.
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

/// Ends when the record changes: from then on it is newer than the file, which the node has read at
/// its start.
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
        // The member's own file has to agree, because this node's file may be the outdated one.
        if ask(&context, &old).await.is_some() {
            new_addresses.lock().remove(&node);
        } else if let Some(found) = ask(&context, &new).await.filter(|it| it.node == new.address) {
            let from = old.address.clone();
            let address = found.node;
            let both = (from.clone(), address.clone());
            if new_addresses.lock().insert(node, both).is_none() {
                tracing::info!(
                    member = %own,
                    "{node} does not answer at its recorded address {from}, but at {address}, \
                     which the configuration file names: using that address"
                );
            }
            let moved = Command::MemberMoved { node, from, address, postgres: found.postgres };
            if !is_refused
                && let Some(Applied::Refused(why)) = submit_command(&context, true, moved).await
            {
                tracing::info!(
                    member = %own,
                    "{own} has not recorded the address of {node}: {why}"
                );
                is_refused = true;
            }
        }
        E::Rt::sleep(INTERVAL).await;
    }
}

/// What the member's own file says; `None` if the member does not answer at this address.
async fn ask<E: NodeEnv>(context: &NodeContext<E>, peer: &Peer) -> Option<Addresses> {
    match context.env.network().call(peer, Request::Addresses, ANSWER_TIMEOUT).await {
        Ok(Response::Addresses(addresses)) => Some(addresses),
        Ok(_) | Err(_) => None,
    }
}
