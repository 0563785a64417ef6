//! What a member does next, and why.

pub(super) mod fencing;
pub(super) mod reconcile;
mod rejoin;
mod sources;
mod standing;
mod timeouts;
pub(super) mod waits;
