//! Tests the session state machine against a model server, injecting a crash at every message.

mod crashes;
mod model;
mod odd_clients;
