//! What each command may change, and how it is answered.

mod bad_input;
mod fixtures;
mod history;
mod members;
mod orders;
mod rights;
mod sites;
mod sync;
mod texts;
mod timelines;
