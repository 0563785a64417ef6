//! Replication between the members: the upstream that a standby follows, synchronous standbys, and
//! the slots that retain WAL for members and users.

pub(super) mod forward;
pub(super) mod slots;
pub(super) mod sync_standbys;
pub(super) mod upstream;
pub(super) mod upstream_ping;
pub(super) mod user_slots;
