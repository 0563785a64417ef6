//! The data recorded during a run.
//!
//! The invariant checks consume the [`facts`]. For debugging, the [`trace`] shows the
//! [`member_state`] next to each line, and a timeline can be drawn from a [`recording`].
//! [`sometimes`] counts the rare states that a run reached. [`plan_time`] expresses times
//! relative to the start of the plan.

pub mod facts;
pub mod member_state;
pub mod plan_time;
pub mod recording;
pub mod sometimes;
pub mod trace;
