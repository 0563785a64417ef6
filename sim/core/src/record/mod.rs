//! What a run writes down.
//!
//! The checks read the [`facts`]. People read the [`trace`], with the [`member_state`] beside each
//! line, or a timeline that is drawn from a [`recording`]. [`coverage`] and [`sometimes`] count the
//! states that a run reached. [`plan_time`] is the time as a plan counts it.

pub mod coverage;
pub mod facts;
pub mod member_state;
pub mod plan_time;
pub mod recording;
pub mod sometimes;
pub mod trace;
