//! Terminal output, including the full-screen dashboard used by `pg_replica status --watch` and the
//! demo. The dashboard shows the members, a chart of write activity, and recent events.
//!
//! `draw` renders a [`Picture`] without any I/O, and `terminal` displays the result and reads key
//! presses. `status`, `health`, `event` and `text` format the same information as plain text.

mod draw;
mod event;
mod health;
pub(crate) mod restore;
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
pub(crate) use status::{status_notes, status_text, verification_line};
pub use terminal::{Terminal, is_usable};
pub(crate) use text::{
    headed_table, print, print_error, print_json, print_line, table, truncated, wrapped,
};

/// The number of chart samples to keep, which is enough to fill a very wide terminal.
const SAMPLES_MAX: usize = 500;

/// The contents of one dashboard frame.
#[derive(Clone, Debug)]
pub struct Picture<'a> {
    /// The cluster status, or `None` if no member is responding.
    pub status: Option<&'a Status>,
    /// The chart's unit, such as `commits per second`.
    pub unit: &'a str,
    /// Recent write activity.
    pub chart: &'a Chart,
    /// The latest events, oldest first.
    pub events: &'a [String],
    /// A highlighted message, such as the result of the last key press.
    pub message: &'a str,
    /// The available keys and their labels.
    pub keys: &'a [(char, String)],
    /// Additional help, which is omitted on small screens.
    pub hint: &'a str,
}

/// Write activity over the last few minutes. Each sample is drawn as one column.
#[derive(Clone, Debug, Default)]
pub struct Chart(VecDeque<Sample>);

/// How much was written in one interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    /// The write rate, in [`Picture::unit`].
    pub value: u64,
    /// Whether writes were unavailable.
    pub is_down: bool,
    /// The length of an outage that ended in this interval.
    pub outage: Option<Duration>,
}

impl Chart {
    /// Appends a sample, discarding the oldest sample if the chart is full.
    pub fn push(&mut self, sample: Sample) {
        self.0.push_back(sample);
        if self.0.len() > SAMPLES_MAX {
            self.0.pop_front();
        }
    }
}
