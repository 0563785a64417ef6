//! **R5 it stays flat.** The node's use of sessions, files, threads, memory and logging does not
//! grow, however long a fault lasts. Its guard stays almost idle.
//!
//! A failover legitimately opens sessions and writes log lines, so growth is checked only when a
//! fault or a series of rounds lasts at least a minute. The check compares the first and last
//! quarters of that period. It reports a leak if the lowest usage in the last quarter is well above
//! the highest usage in the first.

use std::time::Duration;

use pg_replica_protocol::ids::NodeId;

use crate::explore::record::{Record, Span, Usage};

const JUDGED_FROM: Duration = Duration::from_secs(60);
/// Half of `max_wal_senders`, whose slots most of them use. This limit holds at every moment.
const SESSIONS_MAX: u64 = 25;
/// A log that is flat may repeat a few warnings, each every ten seconds.
const LINES_PER_MINUTE_MAX: u64 = 30;
/// The guard has a high priority, so a busy loop there would slow down the whole host.
const GUARD_CPU_PERCENT_MAX: u128 = 15;

/// Something that a node uses, and by how much it may grow.
struct Quantity {
    name: &'static str,
    of: fn(&Usage) -> u64,
    growth_max: u64,
}

const IN_USE: [Quantity; 4] = [
    Quantity { name: "sessions", of: |usage| usage.sessions, growth_max: 2 },
    Quantity { name: "open files", of: |usage| usage.open_files, growth_max: 8 },
    Quantity { name: "threads", of: |usage| usage.threads, growth_max: 4 },
    Quantity { name: "MB of memory", of: |usage| usage.memory_bytes >> 20, growth_max: 16 },
];
/// Each rewind moves files aside, so these may grow from round to round.
const STORED: Quantity =
    Quantity { name: "stored files", of: |usage| usage.stored_files, growth_max: 4 };

pub(super) fn check(record: &Record) -> Option<String> {
    record.usage.iter().find_map(|(node, usage)| check_node(record, *node, usage))
}

fn check_node(record: &Record, node: NodeId, usage: &[Usage]) -> Option<String> {
    if let Some(most) = usage.iter().map(|it| it.sessions).max().filter(|it| *it > SESSIONS_MAX) {
        return Some(format!("the nodes had {most} sessions on {node} at the same time"));
    }
    let in_use = |span| IN_USE.iter().find_map(|quantity| growth(node, usage, span, quantity));
    let in_a_fault = record.rounds.iter().map(|round| round.fault_span).find_map(|span| {
        in_use(span)
            .or_else(|| growth(node, usage, span, &STORED))
            .or_else(|| rates(node, usage, span))
    });
    let [first, .., last] = &record.rounds[..] else { return in_a_fault };
    in_a_fault.or_else(|| in_use(Span { from: first.fault_span.from, to: last.ended }))
}

/// The samples in the first and in the last quarter of a span that is long enough.
fn quarters(usage: &[Usage], span: Span) -> Option<[Vec<&Usage>; 2]> {
    let quarter = span.length() / 4;
    let from = |from| usage.iter().filter(|it| (from..from + quarter).contains(&it.at)).collect();
    (span.length() >= JUDGED_FROM).then(|| [from(span.from), from(span.to - quarter)])
}

fn growth(node: NodeId, usage: &[Usage], span: Span, quantity: &Quantity) -> Option<String> {
    let [first, last] = quarters(usage, span)?;
    let before = first.into_iter().map(quantity.of).max()?;
    let after = last.into_iter().map(quantity.of).min()?;
    (after > before + quantity.growth_max).then(|| {
        let (name, seconds) = (quantity.name, span.length().as_secs());
        format!("{node} went from {before} to {after} {name} in {seconds} s")
    })
}

/// Checks the rate of the log and the guard's CPU use in the last quarter of a fault.
fn rates(node: NodeId, usage: &[Usage], span: Span) -> Option<String> {
    let [_, last_quarter] = quarters(usage, span)?;
    let (first, last) = (last_quarter.first()?, last_quarter.last()?);
    let time = last.at.saturating_sub(first.at);
    let lines = last.log_lines.saturating_sub(first.log_lines);
    let per_minute = (lines * 60).checked_div(time.as_secs())?;
    let cpu = last.guard_cpu.saturating_sub(first.guard_cpu);
    let percent = cpu.as_millis() * 100 / time.as_millis();
    let excess = if per_minute > LINES_PER_MINUTE_MAX {
        format!("{node} still logged {per_minute} lines a minute")
    } else if percent > GUARD_CPU_PERCENT_MAX {
        format!("the guard of {node} still used {percent} % of a core")
    } else {
        return None;
    };
    Some(format!("{excess} after {} s of one fault", span.length().as_secs()))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{broken, run_with_outage, span};
    use super::*;

    /// A fault of two minutes, with this usage in each second.
    fn long_run(usage_at: fn(u64) -> Usage) -> Record {
        let mut record = run_with_outage(1_000);
        record.commits.extend((50_000..130_000).step_by(50).map(Duration::from_millis));
        record.rounds[0].fault_span = span(10_000, 130_000);
        let samples = (0..130).map(|at| Usage { at: Duration::from_secs(at), ..usage_at(at) });
        record.usage.insert(NodeId(2), samples.collect());
        record
    }

    #[test]
    fn everything_that_keeps_growing_is_noticed() {
        let growing: [fn(u64) -> Usage; 7] = [
            |at| Usage { threads: at / 10, ..Usage::default() },
            |at| Usage { guard_cpu: Duration::from_millis(at * 200), ..Usage::default() },
            |at| Usage { sessions: at / 14, ..Usage::default() },
            |at| Usage { open_files: at / 4, ..Usage::default() },
            |at| Usage { stored_files: at / 8, ..Usage::default() },
            |at| Usage { memory_bytes: at << 19, ..Usage::default() },
            |at| Usage { log_lines: at, ..Usage::default() },
        ];
        for usage_at in growing {
            assert_eq!(broken(&long_run(usage_at)), ["R5"]);
        }
    }

    #[test]
    fn the_work_of_a_failover_and_a_late_peak_are_no_growth() {
        let usage_at = |at: u64| Usage {
            sessions: if at == 120 { 20 } else { 5 },
            open_files: if at < 15 { 20 } else { 40 },
            log_lines: at.min(20) * 50 + at / 10,
            ..Usage::default()
        };
        assert_eq!(check(&long_run(usage_at)), None);
    }

    #[test]
    fn too_many_sessions_count_in_a_short_run_too() {
        let mut record = run_with_outage(1_000);
        record.usage.insert(NodeId(1), vec![Usage { sessions: 26, ..Usage::default() }]);
        assert_eq!(broken(&record), ["R5"]);
    }
}
