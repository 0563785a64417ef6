//! The session against a model of a server, with a crash at every message.

mod crashes;
mod model;
mod odd_clients;
