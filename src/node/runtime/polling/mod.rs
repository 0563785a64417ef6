//! Background tasks that poll the other members.
//!
//! - `bootstrap` starts a new cluster.
//! - `forced_quorums` detects that a majority has been declared lost.
//! - `peer_discovery` determines which peers to trust before joining.
//! - `links` finds broken, slow and lossy links.
//! - `moved_members` finds members whose addresses have changed.
//! - `identity` determines whether this process may act as the member named in its configuration.

pub(super) mod bootstrap;
pub(super) mod forced_quorums;
pub(super) mod identity;
pub(super) mod links;
pub(super) mod moved_members;
pub(super) mod peer_discovery;
