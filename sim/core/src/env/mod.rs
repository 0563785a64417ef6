//! The simulated environment that a node runs in.
//!
//! `engine` provides time and processes using madsim or turmoil, and [`rt`] exposes them to the
//! production code. [`fabric`] is the network between [`endpoint`]s, over which [`transport`]
//! carries the members' messages. [`host`] combines these with a [`clock`], a [`disk`] and a
//! [`guard`].

pub mod clock;
pub mod disk;
pub mod endpoint;
pub mod engine;
pub mod fabric;
pub mod guard;
pub mod host;
pub mod rt;
pub mod transport;
