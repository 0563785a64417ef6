//! What each command may change, and how it is answered.

mod access;
mod bad_input;
mod fixtures;
mod history;
mod members;
mod requests;
mod sites;
mod sync;
mod texts;
mod timelines;
