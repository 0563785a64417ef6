//! The simulated host: what a node gets instead of a real computer.
//!
//! `engine` has time and processes, from madsim or turmoil, and [`rt`] offers them to the product.
//! [`fabric`] is the network between [`endpoint`]s, and [`transport`] the members' messages on it.
//! [`host`] puts these together with a [`clock`], a [`disk`] and a [`guard`].

pub mod clock;
pub mod disk;
pub mod endpoint;
pub mod engine;
pub mod fabric;
pub mod guard;
pub mod host;
pub mod rt;
pub mod transport;
