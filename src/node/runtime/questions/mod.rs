//! What a node asks the other members, from its start on.
//!
//! `bootstrap` starts a new cluster. `moved_members` finds members at new addresses.
//! `forced_quorums` learns that a majority was declared lost. `standing` finds out whether this
//! process may act as its member.

pub(super) mod bootstrap;
pub(super) mod forced_quorums;
pub(super) mod introductions;
pub(super) mod moved_members;
pub(super) mod standing;
