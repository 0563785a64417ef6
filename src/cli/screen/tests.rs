//! Snapshot tests of the dashboard at various terminal sizes, and of the README's screenshot.
//!
//! To accept changes: `INSTA_UPDATE=always cargo test -p pg_replica_cli screen::`.

use std::fmt::Write;

use pg_replica_node::api::{MemberRole, MemberStatus, PostgresState};
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::health::{Health, Verdict};
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::buffer::Cell;
use ratatui::style::{Color, Modifier};

use super::*;

fn status() -> Status {
    let member = |node: &str, role: MemberRole, can_take_over| MemberStatus {
        member: node.into(),
        role,
        state: if role == MemberRole::Primary {
            PostgresState::Running
        } else {
            PostgresState::Streaming
        },
        is_primary: role == MemberRole::Primary,
        accepts_clients: true,
        has_lease: role == MemberRole::Primary,
        flush_lag_bytes: Some(0),
        can_take_over,
        ..MemberStatus::default()
    };
    Status {
        health: Health { verdict: Verdict::Ok, checks: Vec::new() },
        cluster: "demo".into(),
        epoch: 2,
        primary: Some("n2".into()),
        mode: Mode::QuorumSync,
        synchronous_standbys: "ANY 1 (n1, n3)".into(),
        members: vec![
            member("n1", MemberRole::Standby, Some(true)),
            member("n2", MemberRole::Primary, None),
            member("n3", MemberRole::SynchronousStandby, Some(true)),
        ],
        ..Status::default()
    }
}

fn drawn(width: u16, height: u16, status: Option<&Status>) -> TestBackend {
    let mut chart = Chart::default();
    for number in 0..200_u64 {
        let value = if (185..188).contains(&number) { 0 } else { 400 + number * 37 % 40 };
        let outage = (number == 188).then_some(Duration::from_millis(740));
        chart.push(Sample { value, is_down: value == 0, outage });
    }
    let events = [
        "2026-12-22 21:48:45  n1 is no longer the primary: the primary stopped responding",
        "2026-12-22 21:48:45  n2 was elected primary",
        "2026-12-22 21:48:46  n2 was promoted: timeline 2 starts at 0/4913DA8",
    ];
    let picture = Picture {
        status,
        unit: "commits per second",
        chart: &chart,
        events: &events.map(str::to_owned),
        message: "You killed PostgreSQL, pg_replica and the guard on the primary n1. Writes \
                  stopped for 0.7 s. n2 is the new primary, and no acknowledged rows were lost.",
        keys: &[
            ('k', "kill the primary".into()),
            ('b', "pause it briefly".into()),
            ('f', "freeze the primary".into()),
            ('c', "cut the primary's network".into()),
            ('s', "switch over".into()),
            ('q', "quit".into()),
        ],
        hint: "In a browser: http://127.0.0.1:40031/",
    };
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| draw(frame, &picture)).unwrap();
    terminal.backend().clone()
}

/// Converts the rendered screen to SVG.
fn svg(backend: &TestBackend) -> String {
    const BARS: &str = "▁▂▃▄▅▆▇█";
    let cell_width = 8.4;
    let cell_height = 18.0;
    let area = backend.buffer().area;
    let width = f64::from(area.width) * cell_width;
    let height = f64::from(area.height) * cell_height;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"-14 -12 {:.0} {:.0}\" \
         font-family=\"monospace\" font-size=\"14\">\n\
         <title>The demo: a member took over, and the chart of commits shows the outage</title>\n\
         <rect x=\"-14\" y=\"-12\" width=\"100%\" height=\"100%\" rx=\"8\" fill=\"#14181c\"/>\n",
        width + 28.0,
        height + 24.0
    );
    for (row, cells) in (0_u32..).zip(backend.buffer().content.chunks(area.width.into())) {
        let mut column = 0;
        for same in cells.chunk_by(|one, next| svg_style(one) == svg_style(next)) {
            let x = f64::from(column) * cell_width;
            let y = f64::from(row) * cell_height;
            let text: String = same.iter().map(Cell::symbol).collect();
            for (at, symbol) in (0_u32..).zip(text.chars()) {
                let Some(level) = BARS.chars().position(|bar| bar == symbol) else { continue };
                let bar = cell_height * f64::from(u32::try_from(level).unwrap() + 1) / 8.0;
                writeln!(
                    svg,
                    "<rect x=\"{:.1}\" y=\"{:.1}\" width=\"8.5\" height=\"{bar:.1}\" \
                     shape-rendering=\"crispEdges\" {}/>",
                    x + f64::from(at) * cell_width,
                    y + cell_height - bar,
                    svg_style(&same[0])
                )
                .unwrap();
            }
            let text = text.replace(|symbol| BARS.contains(symbol), " ");
            let before = text.chars().take_while(|symbol| symbol.is_whitespace()).count();
            let length = text.trim().chars().count();
            if length > 0 {
                writeln!(
                    svg,
                    "<text x=\"{:.1}\" y=\"{:.1}\" textLength=\"{:.1}\" xml:space=\"preserve\" \
                     {}>{}</text>",
                    x + f64::from(u32::try_from(before).unwrap()) * cell_width,
                    y + 14.0,
                    f64::from(u32::try_from(length).unwrap()) * cell_width,
                    svg_style(&same[0]),
                    text.trim().replace('&', "&amp;").replace('<', "&lt;")
                )
                .unwrap();
            }
            column += u32::try_from(same.len()).unwrap();
        }
    }
    svg + "</svg>\n"
}

fn svg_style(cell: &Cell) -> String {
    let colors = [
        (Color::Green, "#4cc07c"),
        (Color::Red, "#ff7b7b"),
        (Color::Yellow, "#ecc46a"),
        (Color::Cyan, "#5fb3d6"),
    ];
    let plain = if cell.modifier.contains(Modifier::DIM) { "#8d98a3" } else { "#dfe4e8" };
    let color = colors.iter().find(|(name, _)| *name == cell.fg).map_or(plain, |(_, code)| code);
    let weight = if cell.modifier.contains(Modifier::BOLD) { " font-weight=\"bold\"" } else { "" };
    format!("fill=\"{color}\"{weight}")
}

#[test]
fn the_readme_shows_the_current_picture() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/demo.svg");
    let current = svg(&drawn(110, 26, Some(&status())));
    if std::env::var_os("INSTA_UPDATE").is_some_and(|wanted| wanted == "always") {
        std::fs::write(path, &current).unwrap();
    }
    let shown = std::fs::read_to_string(path).unwrap_or_default();
    assert!(shown == current, "docs/demo.svg is out of date; rerun with INSTA_UPDATE=always");
}

#[test]
fn a_wide_terminal_shows_everything() {
    insta::assert_snapshot!(drawn(110, 28, Some(&status())));
}

#[test]
fn forty_columns_are_enough() {
    insta::assert_snapshot!(drawn(40, 24, Some(&status())));
}

#[test]
fn a_cluster_that_does_not_respond_can_be_drawn_in_any_size() {
    for (width, height) in [(1, 1), (10, 3), (40, 5), (300, 100)] {
        drawn(width, height, None);
        drawn(width, height, Some(&status()));
    }
}
