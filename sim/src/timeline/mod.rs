//! Draws a run as an HTML page or as an SVG picture.
//!
//! The page is self-contained: it has no scripts and loads nothing. Important states differ in
//! pattern and text, not only in color, so that the page can be printed. Reading order: `overview`
//! is the simple picture with explanations, and `figure` is the detailed picture with a `lane` for
//! each member.

mod activity;
mod fault_spans;
mod figure;
mod lane;
mod moments;
mod overview;
mod svg;
mod time_scale;

use std::fmt::Write as _;
use std::time::Duration;

use crate::record::recording::Recording;
use crate::report::{ImportantEvent, RunReport, Violation};
use crate::scenario::{Plan, mutant_name, write_duration};

use fault_spans::{fault_spans, is_instant};
use figure::{Window, draw};
use overview::overview;
pub use overview::overview_file;
use svg::escape;

const STYLE: &str = include_str!("page.css");
/// The patterns that all figures share, and the legend too.
const PATTERNS: &str = include_str!("patterns.svg");

/// The time shown before and after a violation in seconds, and the pixels per second.
const BEFORE: f64 = 6.0;
const AFTER: f64 = 1.5;
const CLOSE_SCALE: f64 = 154.0;
/// Width of the figure of the whole run, and the limits for its pixels per second.
const WHOLE_WIDTH: f64 = 1_150.0;
const SCALES: (f64, f64) = (9.0, 60.0);
/// How much of the bootstrap is shown, in seconds.
const BOOTSTRAP: f64 = 4.0;
/// Number of events that are listed before and after the first violation.
const EVENTS_BEFORE: usize = 60;
const EVENTS_AFTER: usize = 5;

#[must_use]
pub fn page(plan: &Plan, report: &RunReport, recording: &Recording) -> String {
    let first = report.violations.first();
    let title = format!("{}, seed {}", plan.name, plan.seed);
    let mut out = String::new();
    put(&mut out, "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n");
    put(&mut out, "<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n");
    put(&mut out, &format!("<title>{}</title>\n<style>\n{STYLE}</style>\n", escape(&title)));
    put(&mut out, &format!("</head>\n<body>\n{PATTERNS}<h1>{}</h1>\n", escape(&title)));
    put(
        &mut out,
        &format!("<p>{}</p>\n<p class=\"faint\">{}</p>\n", escape(&plan.claim), conditions(plan)),
    );
    put(&mut out, &verdict(first));
    put(&mut out, "<figure>\n");
    put(&mut out, &overview(plan, recording, first));
    put(&mut out, "</figure>\n");
    if let Some(violation) = first {
        let at = violation.at.as_secs_f64();
        let begin = -recording.began.as_secs_f64();
        let from = (at - BEFORE).max(begin);
        let until = (at + AFTER).min(end(recording));
        let window = Window { from, until, scale: CLOSE_SCALE };
        put(&mut out, "<h2>Around the violation</h2>\n<figure class=\"close\">\n");
        put(&mut out, &draw(plan, recording, first, window));
        put(&mut out, "</figure>\n");
    }
    put(&mut out, "<h2>The whole run in detail</h2>\n<figure>\n");
    put(&mut out, &draw(plan, recording, first, whole_run(recording)));
    put(&mut out, &format!("<figcaption>{READING}</figcaption>\n</figure>\n{}", legend()));
    put(&mut out, &numbers(report));
    put(&mut out, &faults_table(plan, recording));
    put(&mut out, &requests(report));
    put(&mut out, &violations(report));
    put(&mut out, &events(report, first));
    put(
        &mut out,
        &format!(
            "<details><summary>The plan, for <code>sim replay</code></summary>\n<pre>{}</pre>\
             </details>\n",
            escape(&plan.to_toml())
        ),
    );
    put(&mut out, "</body>\n</html>\n");
    out
}

const READING: &str = "Times are in seconds since the clients started. The lane of a member shows, \
from top to bottom: the role of its node and its epoch (e1, e2, ...); its lease by its own clock, \
and below it in true time; the state of its PostgreSQL server; the commits that the server \
acknowledged; its flush LSN. A lane is tinted while a fault affects the member.";

fn put(out: &mut String, text: &str) {
    out.push_str(text);
}

fn end(recording: &Recording) -> f64 {
    recording.ended.as_secs_f64() - recording.began.as_secs_f64()
}

fn whole_run(recording: &Recording) -> Window {
    let from = -recording.began.as_secs_f64().min(BOOTSTRAP);
    let until = end(recording).max(from + 1.0);
    let scale = (WHOLE_WIDTH / (until - from)).clamp(SCALES.0, SCALES.1);
    Window { from, until, scale }
}

/// The cluster, the clients and the number of events, in one line.
fn conditions(plan: &Plan) -> String {
    let (cluster, workload) = (&plan.cluster, &plan.workload);
    let witnesses = match cluster.witnesses {
        0 => String::new(),
        number => format!(" and {}", counted(number, "witness", "witnesses")),
    };
    let mutant = plan
        .mutant
        .map_or_else(String::new, |mutant| format!(", with the mutant {}", mutant_name(mutant)));
    format!(
        "{}{witnesses}, {}; {}, {}; {} in {}{mutant}; plan hash {:016x}",
        counted(cluster.nodes, "data member", "data members"),
        cluster.mode,
        counted(workload.writers.into(), "writer", "writers"),
        counted(workload.readers.into(), "reader", "readers"),
        counted(plan.events.len() as u64, "event", "events"),
        write_duration(plan.duration),
        plan.hash()
    )
}

fn counted(number: u64, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

fn verdict(first: Option<&Violation>) -> String {
    match first {
        None => "<div class=\"verdict clean\"><strong>No violations.</strong></div>\n".into(),
        Some(violation) => format!(
            "<div class=\"verdict\"><strong>{} at {}</strong><p>{}</p></div>\n",
            escape(&violation.invariant),
            violation.at,
            escape(&violation.what)
        ),
    }
}

fn legend() -> String {
    let entries = [
        ("primary", "primary"),
        ("preparing", "elected, not yet primary"),
        ("fencing", "stopping its PostgreSQL"),
        ("standby", "standby"),
        ("detached", "detached (no primary)"),
        ("rejoining", "synchronizing its data"),
        ("still", "frozen or hanging"),
        ("off", "not running"),
        ("lease-own", "lease, own clock"),
        ("lease-true", "lease, true time"),
        ("willing", "server accepts writes"),
        ("waiting", "commits wait"),
        ("shut", "rejects clients"),
        ("follows", "standby server"),
        ("moving", "starting or stopping"),
        ("fault", "fault"),
        ("refused", "write refused"),
        ("unknown", "write with unknown outcome"),
    ];
    let mut out = String::from("<ul class=\"legend\">\n");
    for (class, words) in entries {
        let _ = writeln!(
            out,
            "<li><svg width=\"26\" height=\"14\" aria-hidden=\"true\"><rect class=\"{class}\" \
             x=\"1\" y=\"1\" width=\"24\" height=\"12\"/></svg>{words}</li>"
        );
    }
    out + "</ul>\n"
}

fn numbers(report: &RunReport) -> String {
    let longest = report.longest_outage();
    format!(
        "<p>{} rows acknowledged, {} lost, {} failovers, {} rewinds, {} base backups, longest \
         write outage {:.2} s.</p>\n",
        report.acknowledged,
        report.lost,
        report.failovers,
        report.rewinds,
        report.base_backups,
        longest.as_secs_f64()
    )
}

fn faults_table(plan: &Plan, recording: &Recording) -> String {
    let since = |at: Duration| at.as_secs_f64() - recording.began.as_secs_f64();
    let mut rows = String::new();
    for span in fault_spans(plan, recording) {
        let until = span.healed.filter(|_| span.times > 1 || !is_instant(&span.fault));
        let until = until.map_or_else(String::new, |at| format!("{:.3}", since(at)));
        let times = if span.times > 1 { format!(", {} times", span.times) } else { String::new() };
        let _ = writeln!(
            rows,
            "<tr><td class=\"time\">{:.3}</td><td class=\"time\">{until}</td>\
             <td>{}{times}</td><td>{}</td></tr>",
            since(span.from),
            escape(&span.fault.to_string()),
            escape(&span.affected.text)
        );
    }
    if rows.is_empty() {
        return String::new();
    }
    format!(
        "<h2>Faults and requests</h2>\n<div class=\"wide\"><table>\n<tr><th>from</th><th>to</th>\
         <th>event</th><th>affected</th></tr>\n{rows}</table></div>\n"
    )
}

fn requests(report: &RunReport) -> String {
    list("Requests and their results", report.requests.iter().map(String::as_str))
}

fn violations(report: &RunReport) -> String {
    let all: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    list("All violations", all.iter().skip(usize::from(all.len() == 1)).map(String::as_str))
}

fn list<'a>(head: &str, items: impl Iterator<Item = &'a str>) -> String {
    let items: String = items.map(|item| format!("<li>{}</li>\n", escape(item))).collect();
    if items.is_empty() { items } else { format!("<h2>{head}</h2>\n<ul>\n{items}</ul>\n") }
}

/// The important events before and after the first violation. Without one: the last events.
fn events(report: &RunReport, marked: Option<&Violation>) -> String {
    let all = &report.important;
    let is_before = |event: &ImportantEvent| marked.is_none_or(|first| event.at <= first.at);
    let passed = all.partition_point(is_before);
    let from = passed.saturating_sub(EVENTS_BEFORE);
    let until = (passed + EVENTS_AFTER).min(all.len());
    let mut text = String::new();
    for (index, event) in all[from..until].iter().enumerate() {
        if from + index == passed {
            text.push_str(&here(marked));
        }
        let _ = writeln!(text, "{}", escape(&event.to_string()));
    }
    if passed == until {
        text.push_str(&here(marked));
    }
    let head = if marked.is_some() { "The events before the violation" } else { "The last events" };
    format!("<details><summary>{head}</summary>\n<pre>{text}</pre></details>\n")
}

fn here(marked: Option<&Violation>) -> String {
    marked.map_or_else(String::new, |violation| {
        format!("<span class=\"here\">{}</span>\n", escape(&violation.to_string()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::plan_time::PlanTime;
    use crate::scenario::read;

    /// The page of a run with a violation at this time.
    fn page_of(invariant: &str, at: PlanTime) -> String {
        let text = "claim = \"c\"\nduration = \"3s\"\n";
        let plan = read("test.toml", text).expect("a scenario").plan(0);
        let second = Duration::from_secs;
        let event = |at: u64| ImportantEvent {
            at: PlanTime::of(second(at), second(5)),
            member: None,
            what: format!("event {at}"),
        };
        let recording = Recording { began: second(5), ended: second(8), ..Recording::default() };
        let important = [1, 2, 4, 6, 7].map(event).into();
        let (invariant, what) = (invariant.to_owned(), "it happened".to_owned());
        let violations = vec![Violation { invariant, at, what }];
        page(&plan, &RunReport { violations, important, ..RunReport::default() }, &recording)
    }

    #[test]
    fn the_first_violation_is_marked_between_the_events() {
        let bootstrap = PlanTime::of(Duration::from_secs(3), Duration::from_secs(5));
        for (invariant, at, before, after) in [
            ("I2", bootstrap, "event 2 ", "event 4 "),
            ("log", Duration::from_millis(1_500).into(), "event 6 ", "event 7 "),
        ] {
            let page = page_of(invariant, at);
            assert!(page.contains("Around the violation"), "{invariant}");
            let place = |text: &str| page.find(text).unwrap_or_else(|| panic!("{text}: {page}"));
            let here = place("<span class=\"here\">");
            assert!(page.contains(&format!("{invariant} at {at}")), "{invariant}");
            assert!(place(before) < here && here < place(after), "{invariant}");
        }
    }
}
