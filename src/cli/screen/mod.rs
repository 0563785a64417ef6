//! The picture of a cluster in a terminal: members, a chart of the writes, and the latest events.
//! `pg_replica status --watch` and the demo show it.
//!
//! `draw` is a pure function of a [`Picture`]. `terminal` shows it and reads the keys.
//! `status`, `health`, `event` and `text` are the same things as plain text.

mod draw;
mod event;
mod health;
pub(crate) mod restore_plan;
mod status;
mod terminal;
#[cfg(test)]
mod tests;
mod text;

use std::collections::VecDeque;
use std::time::Duration;

use pg_replica_node::api::Status;

pub use draw::draw;
pub(crate) use event::{cell, event_line, event_summary, time};
pub(crate) use health::{Palette, check_text, verdict_line};
pub(crate) use status::{recovery_window_line, status_notes, status_text};
pub use terminal::{Terminal, is_usable};
pub(crate) use text::{
    headed_table, print, print_error, print_json, print_line, table, truncated, wrapped,
};

/// How many samples of the chart are kept: more than any terminal has columns.
const SAMPLES_MAX: usize = 500;

/// Everything that the picture shows.
#[derive(Clone, Debug)]
pub struct Picture<'a> {
    /// The cluster; `None` while no node responds.
    pub status: Option<&'a Status>,
    /// What the chart shows, such as `commits per second`.
    pub unit: &'a str,
    /// The writes.
    pub chart: &'a Chart,
    /// The latest events, oldest first.
    pub events: &'a [String],
    /// What happened because of the last key.
    pub message: &'a str,
    /// The keys, and what they do.
    pub keys: &'a [(char, String)],
    /// What else may help; the first thing to go if the screen is small.
    pub hint: &'a str,
}

/// The writes of the last minutes. One sample is one column.
#[derive(Clone, Debug, Default)]
pub struct Chart(VecDeque<Sample>);

/// How much was written in one interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    /// The value.
    pub value: u64,
    /// Whether nobody could write.
    pub is_down: bool,
    /// The length of an outage that ended in this interval.
    pub outage: Option<Duration>,
}

impl Chart {
    /// Adds the newest sample.
    pub fn push(&mut self, sample: Sample) {
        self.0.push_back(sample);
        if self.0.len() > SAMPLES_MAX {
            self.0.pop_front();
        }
    }
}
