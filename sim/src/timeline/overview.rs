//! The overview: a simple picture of what a fault did to the cluster, for readers who do not know
//! the project. It has one lane per member, the clients' commits, and numbered explanations.

use std::time::Duration;

use pg_replica_protocol::ids::NodeId;

use crate::record::recording::Recording;
use crate::report::{Violation, gaps};
use crate::scenario::Plan;
use crate::workload::Ended;

use super::activity::{Activity, activities};
use super::fault_spans::{FaultSpan, fault_spans, is_instant};
use super::moments::{MarkedRow, Moment, moments};
use super::svg::{Anchor, Area, Svg};
use super::time_scale::TimeScale;

const STYLE: &str = include_str!("overview.css");

const WIDTH: f64 = 960.0;
/// Where the time axis begins. Left of it are the names of the lanes.
const LEFT: f64 = 92.0;
const RIGHT: f64 = 18.0;
const TOP: f64 = 18.0;
const TITLE_LINE: f64 = 21.0;
const AXIS_HEIGHT: f64 = 26.0;
const FAULT_HEIGHT: f64 = 28.0;
const LANE_HEIGHT: f64 = 40.0;
const BAR_HEIGHT: f64 = 26.0;
const CLIENTS_HEIGHT: f64 = 62.0;
const NOTE_LINE: f64 = 19.0;
/// Approximate width of a letter of the title, of a label and of a note.
const TITLE_LETTER: f64 = 9.2;
const LETTER: f64 = 6.5;
/// Time shown before the first fault and after the last event, in seconds.
const AROUND: f64 = 1.5;
/// Width of a column of commits, in pixels.
const COLUMN: f64 = 8.0;

/// The overview as a complete SVG file.
#[must_use]
pub fn overview_file(plan: &Plan, recording: &Recording, violation: Option<&Violation>) -> String {
    let picture = overview(plan, recording, violation);
    picture.replacen("<svg ", "<svg xmlns=\"http://www.w3.org/2000/svg\" ", 1)
}

/// The overview as an element of an HTML page.
pub(super) fn overview(
    plan: &Plan,
    recording: &Recording,
    violation: Option<&Violation>,
) -> String {
    let faults = fault_spans(plan, recording);
    let lanes = activities(recording);
    let moments = moments(recording, &faults, &lanes, violation);
    let window = window(plan, recording, &moments);
    let mut times: Vec<f64> = moments.iter().map(|moment| moment.at).collect();
    times.extend(lanes.values().flatten().map(|activity| seconds(recording, activity.from)));
    times.retain(|at| (window.0..=window.1).contains(at));
    let scale = TimeScale::new(window, &times, WIDTH - LEFT - RIGHT);
    let mut picture =
        Picture { recording, window, scale, svg: Svg::default(), labels: Svg::default(), y: TOP };
    picture.title(plan);
    let top = picture.y;
    picture.y += AXIS_HEIGHT;
    let fault_rows = picture.faults(&faults);
    let clients = picture.y;
    picture.clients();
    let first_lane = picture.y;
    for (node, activities) in &lanes {
        picture.lane(*node, activities);
    }
    picture.axis(top);
    picture.notes(&moments, |place| match place {
        MarkedRow::Fault(index) => fault_rows.get(index).copied().unwrap_or(clients),
        MarkedRow::Clients => clients + 18.0,
        MarkedRow::Member(node) => {
            let index = lanes.keys().position(|other| *other == node).unwrap_or(0);
            first_lane + index as f64 * LANE_HEIGHT
        }
    });
    picture.finish(&plan.claim)
}

struct Picture<'a> {
    recording: &'a Recording,
    window: (f64, f64),
    scale: TimeScale,
    svg: Svg,
    /// Texts that are drawn last, so that no cut of the axis hides them.
    labels: Svg,
    /// Where the next row begins.
    y: f64,
}

/// A time of the recording in seconds since the clients started.
pub(super) fn seconds(recording: &Recording, at: Duration) -> f64 {
    at.as_secs_f64() - recording.began.as_secs_f64()
}

/// The span to show: from just before the first fault until the cluster has reacted to the last.
fn window(plan: &Plan, recording: &Recording, moments: &[Moment]) -> (f64, f64) {
    let end = seconds(recording, recording.ended);
    let first = moments.iter().map(|moment| moment.at).reduce(f64::min);
    let from = (first.unwrap_or(0.0) - AROUND).max(-recording.began.as_secs_f64());
    let last = moments.iter().map(|moment| moment.at).reduce(f64::max);
    let until = last.unwrap_or(plan.duration.as_secs_f64()) + AROUND;
    (from, until.clamp(from + 1.0, end.max(from + 1.0)))
}

impl Picture<'_> {
    /// The horizontal position of a time in seconds.
    fn x(&self, at: f64) -> f64 {
        LEFT + self.scale.x(at.clamp(self.window.0, self.window.1))
    }

    /// Position and width of a span, if a part of it is shown.
    fn extent(&self, from: Duration, until: Duration) -> Option<(f64, f64)> {
        let (from, until) = (seconds(self.recording, from), seconds(self.recording, until));
        if until < self.window.0 || from > self.window.1 {
            return None;
        }
        let x = self.x(from);
        Some((x, self.x(until) - x))
    }

    fn title(&mut self, plan: &Plan) {
        for line in wrapped(&plan.claim, ((WIDTH - 2.0 * RIGHT) / TITLE_LETTER) as usize) {
            self.y += TITLE_LINE;
            self.svg.text("title", (RIGHT, self.y - 6.0), Anchor::Start, &line);
        }
        self.y += 6.0;
    }

    fn axis(&mut self, top: f64) {
        let (left, right) = (self.x(self.window.0), self.x(self.window.1));
        self.svg.text("caption", (LEFT - 10.0, top + 13.0), Anchor::End, "time");
        let cuts: Vec<f64> = self.scale.cuts().map(|x| x + LEFT).collect();
        for at in self.scale.ticks() {
            let x = self.x(at);
            self.svg.line("tick", (x, top + 18.0), (x, top + 23.0));
            let is_near = |edge: f64| (edge - x).abs() < 20.0;
            if !cuts.iter().copied().any(is_near) && !is_near(left) && !is_near(right) {
                self.svg.text("caption", (x, top + 13.0), Anchor::Middle, &format!("{at} s"));
            }
        }
        self.svg.line("axis", (left, top + 20.5), (right, top + 20.5));
        for x in cuts {
            let height = self.y - top - 12.0;
            let area = Area { x: x - 5.0, y: top + 12.0, width: 10.0, height };
            self.svg.area("cut", area, "nothing happened here");
            for side in [x - 5.0, x + 5.0] {
                self.svg.line("cut-edge", (side, top + 12.0), (side, top + 12.0 + height));
            }
        }
    }

    /// Draws the faults and returns the vertical position of each.
    fn faults(&mut self, faults: &[FaultSpan]) -> Vec<f64> {
        let mut rows: Vec<f64> = Vec::new();
        let mut positions = Vec::new();
        for fault in faults {
            let until = fault.healed.unwrap_or(self.recording.ended);
            let until = if is_instant(&fault.fault) { fault.from } else { until };
            let text = fault.describe();
            let width = text.chars().count() as f64 * LETTER + 30.0;
            let (x, length) = self.extent(fault.from, until).unwrap_or((LEFT, 0.0));
            let row = rows.iter().position(|end| *end < x).unwrap_or(rows.len());
            rows.resize(rows.len().max(row + 1), 0.0);
            rows[row] = x + width.max(length) + 6.0;
            let y = self.y + row as f64 * FAULT_HEIGHT;
            let area = Area { x, y: y + 2.0, width: length.max(4.0), height: FAULT_HEIGHT - 7.0 };
            self.svg.area("fault", area, &text);
            let at = (x + 24.0).min(WIDTH - RIGHT - width + 24.0);
            self.labels.text("label", (at, y + 17.0), Anchor::Start, &text);
            positions.push(y - 3.0);
        }
        if !faults.is_empty() {
            self.svg.text("name", (LEFT - 10.0, self.y + 17.0), Anchor::End, "fault");
        }
        self.y += rows.len() as f64 * FAULT_HEIGHT + 4.0;
        positions
    }

    /// Draws the number of commits over time, and the spans without any.
    fn clients(&mut self) {
        let is_acknowledged = |ended: Ended| ended == Ended::Acknowledged;
        let operations = self.recording.operations.iter();
        let mut commits: Vec<Duration> = operations
            .filter(|operation| is_acknowledged(operation.ended))
            .map(|operation| operation.ended_at)
            .collect();
        commits.sort();
        let columns = ((WIDTH - LEFT - RIGHT) / COLUMN) as usize + 1;
        let mut counts = vec![0_u32; columns];
        for at in commits.iter().map(|at| seconds(self.recording, *at)) {
            if self.scale.shows(at) {
                counts[((self.x(at) - LEFT) / COLUMN) as usize] += 1;
            }
        }
        let most = f64::from(counts.iter().copied().max().unwrap_or(0).max(1));
        let bottom = self.y + CLIENTS_HEIGHT - 14.0;
        let (full, tallest) = (CLIENTS_HEIGHT - 18.0, 26.0);
        for (index, count) in counts.into_iter().enumerate().filter(|(_, count)| *count > 0) {
            let height = tallest * (0.2 + 0.8 * f64::from(count) / most);
            let x = LEFT + index as f64 * COLUMN;
            let area = Area { x, y: bottom - height, width: COLUMN - 1.0, height };
            self.svg.area("commits", area, &format!("{count} commits"));
        }
        self.svg.text("name", (LEFT - 10.0, bottom - 18.0), Anchor::End, "clients");
        self.svg.text("caption", (LEFT - 10.0, bottom - 4.0), Anchor::End, "commits");
        self.svg.line("axis", (LEFT, bottom), (WIDTH - RIGHT, bottom));
        for gap in gaps(&commits, self.recording.ended, (Duration::ZERO, Duration::MAX)) {
            let Some((x, width)) = self.extent(gap.from, gap.from + gap.lasted) else { continue };
            let text = format!("no commits for {:.1} s", gap.lasted.as_secs_f64());
            let area = Area { x, y: bottom - full, width, height: full };
            self.svg.area("outage", area, &text);
            let half = text.chars().count() as f64 * LETTER / 2.0;
            let middle = (x + width / 2.0).clamp(LEFT + half, WIDTH - RIGHT - half);
            self.labels.text("alarm", (middle, bottom - tallest - 6.0), Anchor::Middle, &text);
        }
        self.y += CLIENTS_HEIGHT;
    }

    fn lane(&mut self, node: NodeId, activities: &[Activity]) {
        self.svg.text("name", (LEFT - 10.0, self.y + 20.0), Anchor::End, &node.to_string());
        for activity in activities {
            let Some((x, width)) = self.extent(activity.from, activity.until) else { continue };
            let area = Area { x, y: self.y + 2.0, width: width.max(1.0), height: BAR_HEIGHT };
            self.svg.area(activity.class, area, activity.label);
            // The label is repeated after each cut of the axis.
            let mut begin = x;
            let cuts = self.scale.cuts().map(|cut| cut + LEFT).filter(|cut| *cut > x);
            let ends: Vec<f64> = cuts.chain([x + width]).collect();
            for end in ends {
                let end = end.min(x + width);
                let room = activity.label.chars().count() as f64 * LETTER + 22.0;
                if end - begin > room {
                    let class = if activity.class == "primary" { "on-dark" } else { "label" };
                    let at = ((begin + end) / 2.0 + 4.0, self.y + 19.0);
                    self.svg.text(class, at, Anchor::Middle, activity.label);
                }
                begin = end + 5.0;
            }
        }
        self.y += LANE_HEIGHT;
    }

    /// Draws a number where each moment happened, and the explanations below the lanes.
    fn notes(&mut self, moments: &[Moment], y_of: impl Fn(MarkedRow) -> f64) {
        let mut taken: Vec<(f64, f64)> = Vec::new();
        self.y += 8.0;
        for (index, moment) in moments.iter().enumerate() {
            let number = (index + 1).to_string();
            let y = y_of(moment.place) + 15.0;
            let mut x = self.x(moment.at).clamp(LEFT + 9.0, WIDTH - RIGHT - 9.0);
            while taken.iter().any(|(other, row)| *row == y && (other - x).abs() < 18.0) {
                x += 3.0;
            }
            taken.push((x, y));
            self.svg.circle("mark", (x, y), 8.5);
            self.svg.text("on-mark", (x, y + 4.0), Anchor::Middle, &number);
            self.y += NOTE_LINE;
            self.svg.circle("mark", (LEFT - 70.0, self.y - 4.5), 8.5);
            self.svg.text("on-mark", (LEFT - 70.0, self.y - 0.5), Anchor::Middle, &number);
            let time = format!("{:.1} s", moment.at);
            self.svg.text("caption", (LEFT - 10.0, self.y), Anchor::End, &time);
            self.svg.text("note", (LEFT, self.y), Anchor::Start, &moment.what);
        }
        self.y += 14.0;
    }

    fn finish(self, claim: &str) -> String {
        let mut svg = Svg::default();
        svg.style(STYLE);
        let paper = Area { x: 0.5, y: 0.5, width: WIDTH - 1.0, height: self.y - 1.0 };
        svg.area("paper", paper, claim);
        svg.append(self.svg);
        svg.append(self.labels);
        svg.finish("overview", (WIDTH, self.y), claim)
    }
}

/// Breaks a text into lines of at most `most` letters.
fn wrapped(text: &str, most: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < most => {
                line.push(' ');
                line.push_str(word);
            }
            Some(_) | None => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_title_is_broken_between_words() {
        assert_eq!(wrapped("one two three four", 9), ["one two", "three", "four"]);
    }
}
