//! Renders a [`Picture`]. The layout remains readable at 40 columns and without color.

use pg_replica_node::api::{MemberStatus, Status, bytes_text};
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::health::Verdict;
use ratatui::Frame;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Block, Padding, Paragraph, Row, Table, Widget, Wrap};

use super::status::can_take_over;
use super::{Chart, Picture, Sample};

/// The minimum width for showing the CAN TAKE OVER column.
const WIDE: u16 = 90;
const MEDIUM: u16 = 60;
/// The minimum height for showing hints.
const TALL: u16 = 26;
/// The minimum chart height, including the title.
const CHART_MIN: u16 = 4;
const CHART_MAX: u16 = 9;
const EVENTS_MIN: u16 = 3;

const BOLD: Style = Style::new().add_modifier(Modifier::BOLD);
const FAINT: Style = Style::new().add_modifier(Modifier::DIM);
const GOOD: Style = Style::new().fg(Color::Green).add_modifier(Modifier::BOLD);
const BAD: Style = Style::new().fg(Color::Red).add_modifier(Modifier::BOLD);
const MARKED: Style = Style::new().fg(Color::Yellow).add_modifier(Modifier::BOLD);

/// Renders the dashboard, filling the whole frame.
pub fn draw(frame: &mut Frame<'_>, picture: &Picture<'_>) {
    let area = frame.area();
    let members = picture.status.map_or(0, |status| status.members.len());
    let height =
        |text: &Paragraph<'_>| u16::try_from(text.line_count(area.width)).unwrap_or(u16::MAX);
    let headline = headline(picture.status);
    let message = Paragraph::new(picture.message)
        .style(MARKED)
        .wrap(Wrap { trim: true })
        .block(Block::new().padding(Padding::vertical(1)));
    let keys = Paragraph::new(keys(picture.keys)).wrap(Wrap { trim: true });
    let hint = Paragraph::new(picture.hint).style(FAINT).wrap(Wrap { trim: true });
    let hint_height = if area.height >= TALL { height(&hint) } else { 0 };
    let table_height = u16::try_from(members).unwrap_or(u16::MAX).saturating_add(2);
    let message_height = if picture.message.is_empty() { 0 } else { height(&message) };
    let fixed = [height(&headline) + 1, table_height, message_height, height(&keys), hint_height];
    let free = fixed.into_iter().fold(area.height, u16::saturating_sub);
    // If there is no room for both, the chart is more important than the events.
    let chart_height = match free.saturating_sub(EVENTS_MIN) {
        0..CHART_MIN => free,
        enough => enough.min(CHART_MAX),
    };
    let [top, table, chart, events, below, bottom, last] = Layout::vertical([
        Constraint::Length(fixed[0]),
        Constraint::Length(table_height),
        Constraint::Length(chart_height),
        Constraint::Fill(1),
        Constraint::Length(message_height),
        Constraint::Length(height(&keys)),
        Constraint::Length(hint_height),
    ])
    .areas(area);
    frame.render_widget(headline, top);
    if let Some(status) = picture.status {
        frame.render_widget(members_table(status, area.width), table);
    }
    draw_chart(picture.unit, picture.chart, chart, frame.buffer_mut());
    frame.render_widget(last_events(picture.events, events), events);
    frame.render_widget(message, below);
    frame.render_widget(keys, bottom);
    frame.render_widget(hint, last);
}

fn headline(status: Option<&Status>) -> Paragraph<'static> {
    let Some(status) = status else {
        return Paragraph::new("Waiting for a member to respond…").style(BOLD);
    };
    let style = match status.health.verdict {
        Verdict::Ok => GOOD,
        Verdict::Degraded | Verdict::Unknown => MARKED,
        Verdict::NoWrites => BAD,
    };
    let state = match (status.health.most_urgent(), &status.primary) {
        (Some(check), _) => check.summary.clone(),
        (None, primary) => format!("primary {}", primary.as_deref().unwrap_or("unknown")),
    };
    let verdict = Span::styled(format!("{}, {state}", status.health.verdict), style);
    let mode = match status.mode {
        Mode::Async => "async: commits do not wait".to_owned(),
        Mode::QuorumSync => {
            format!("quorum-sync: commits wait for {}", status.synchronous_standbys)
        }
    };
    let name = Span::styled(format!("cluster {}", status.cluster), BOLD);
    let rest = format!(", epoch {}, {mode}", status.epoch);
    Paragraph::new(Line::from(vec![name, ": ".into(), verdict, rest.into()]))
        .wrap(Wrap { trim: true })
}

fn members_table(status: &Status, width: u16) -> Table<'static> {
    let columns = if width >= WIDE {
        6
    } else if width >= MEDIUM {
        5
    } else {
        2
    };
    let widths = [
        Constraint::Length(6),
        Constraint::Length(20),
        Constraint::Length(11),
        Constraint::Length(9),
        Constraint::Length(6),
        Constraint::Fill(1),
    ];
    let heading = ["MEMBER", "ROLE", "POSTGRESQL", "LAG", "LEASE", "CAN TAKE OVER"];
    let rows = status.members.iter().map(|member| {
        let style = match (member.is_primary, status.health.blocker_of(&member.member).is_some()) {
            (true, _) => GOOD,
            (false, true) => BAD,
            (false, false) => Style::new(),
        };
        let lag = if member.is_primary { None } else { member.flush_lag_bytes };
        let cells = [
            member.member.clone(),
            member.role.to_string(),
            member.state.to_string(),
            lag.map_or_else(|| "-".into(), bytes_text),
            if member.has_lease { "valid".into() } else { "-".into() },
            failover_readiness(member),
        ];
        Row::new(cells.into_iter().take(columns)).style(style)
    });
    Table::new(rows, widths.into_iter().take(columns))
        .header(Row::new(heading.into_iter().take(columns)).style(FAINT))
}

/// Describes whether the member can take over, and appends any operation that is in progress.
fn failover_readiness(member: &MemberStatus) -> String {
    match &member.in_progress {
        Some(work) => format!("{} ({work})", can_take_over(member)),
        None => can_take_over(member).into(),
    }
}

/// Draws one column per sample, with the newest on the right, and labels each outage with its
/// duration.
fn draw_chart(unit: &str, chart: &Chart, area: Rect, buffer: &mut Buffer) {
    const LEVELS: [&str; 9] = [" ", "▁", "▂", "▃", "▄", "▅", "▆", "▇", "█"];
    if area.height < 3 {
        return;
    }
    let samples: Vec<&Sample> = chart.0.iter().rev().take(usize::from(area.width)).collect();
    let highest = samples.iter().map(|sample| sample.value).max().unwrap_or_default();
    let now = samples.first().map_or(0, |sample| sample.value);
    let title = format!("{now} {unit} (up to {highest})");
    Line::styled(title, FAINT).render(area, buffer);
    let rows = u64::from(area.height - 2);
    let columns = || (0..area.width).map(|column| area.right() - 1 - column).zip(&samples);
    for (x, sample) in columns() {
        let eighths = (sample.value * rows * 8).div_ceil(highest.max(1));
        for row in 0..area.height - 2 {
            let level = eighths.saturating_sub(u64::from(row) * 8).min(8);
            let level = usize::try_from(level).unwrap_or_default();
            let y = area.bottom() - 2 - row;
            buffer.set_string(x, y, LEVELS[level], Style::new().fg(Color::Cyan));
        }
        if sample.is_down {
            buffer.set_string(x, area.bottom() - 2, "×", BAD);
        }
    }
    // Put the labels in the top row, skipping any that would overlap a newer label.
    let mut free_until = area.right();
    for (x, sample) in columns() {
        let Some(outage) = sample.outage else { continue };
        let label = format!(" {:.1} s ", outage.as_secs_f64());
        let length = u16::try_from(label.len()).unwrap_or(u16::MAX);
        let start = x.saturating_sub(length / 2).max(area.left());
        if start + length <= free_until {
            buffer.set_string(start, area.top() + 1, label, BAD);
            free_until = start;
        }
    }
}

fn last_events(events: &[String], area: Rect) -> Paragraph<'static> {
    if area.height < 2 {
        return Paragraph::default();
    }
    let count = usize::from(area.height - 1);
    let shown = events[events.len().saturating_sub(count)..].iter().cloned().map(Line::from);
    let heading = std::iter::once(Line::styled("LATEST EVENTS", FAINT));
    Paragraph::new(Text::from_iter(heading.chain(shown)))
}

fn keys(keys: &[(char, String)]) -> Line<'static> {
    let spans = keys.iter().flat_map(|(key, what)| {
        // Use non-breaking spaces, so that an entry is never split across lines.
        let what = what.replace(' ', "\u{a0}");
        [Span::styled(format!("[{key}]"), BOLD), Span::raw(format!("\u{a0}{what}  "))]
    });
    spans.collect::<Vec<_>>().into()
}
