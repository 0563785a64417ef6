//! Tests of each command's effect on the control state, and of its result.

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
