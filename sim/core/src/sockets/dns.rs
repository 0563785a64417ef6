//! DNS as one process sees it: a simulated server, behind the cache that the product uses.

use std::io;
use std::sync::{Arc, Mutex};

use pg_replica_node::net::host_names::DnsCache;
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::rules::Rules;

use super::connection::address_of;
use crate::env::endpoint::Endpoint;
use crate::streams::lock;

/// The resolver of one process. Its clones share the cache.
#[derive(Clone, Debug, Default)]
pub struct Resolver {
    cache: Arc<Mutex<DnsCache>>,
    rules: Rules,
}

impl Resolver {
    /// A resolver with an empty cache.
    #[must_use]
    pub fn new(rules: Rules) -> Self {
        Self { cache: Arc::default(), rules }
    }

    /// Looks up a member's name in order to connect to this port. During an outage, that succeeds
    /// only if the cache has the answer.
    pub fn resolve(&self, node: NodeId, port: u16, is_outage: bool) -> io::Result<()> {
        let host = if self.rules.cache_addresses_by_host() {
            node.to_string()
        } else {
            format!("{node}:{port}")
        };
        let answer = if is_outage {
            Err("the DNS server is down".to_owned())
        } else {
            Ok(vec![address_of(Endpoint::Host(node))])
        };
        let mut cache = lock(&self.cache);
        cache.note_answer(&host, answer);
        cache.addresses(&host, port).map(drop)
    }
}
