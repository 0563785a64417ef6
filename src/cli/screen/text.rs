//! Helpers for printing lines, JSON and tables.

use std::io::{self, Write};

use itertools::Itertools;
use serde_json::Value;

/// The maximum line width of `status` and `history` output.
pub(super) const WIDTH: usize = 100;

/// Prints to standard output. Unlike `print!`, this does not panic if the reader has closed the
/// pipe.
pub(crate) fn print(text: &str) {
    let mut output = io::stdout().lock();
    let _ = output.write_all(text.as_bytes()).and_then(|()| output.flush());
}

/// Prints the text followed by exactly one newline.
pub(crate) fn print_line(text: &str) {
    print(&format!("{}\n", text.trim_end()));
}

pub(crate) fn print_json(value: &Value) {
    print_line(&serde_json::to_string_pretty(value).unwrap_or_else(|_| value.to_string()));
}

pub(crate) fn print_error(text: &str) {
    let _ = writeln!(io::stderr().lock(), "pg_replica: {text}");
}

/// Formats rows as a table. Each column is as wide as its longest cell, with two spaces between
/// columns.
pub(crate) fn table<const N: usize>(rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows = Vec::from_iter(rows);
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: Vec<usize> = (0..N).filter_map(width).collect();
    let line = |row: &[String; N]| {
        let mut cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        format!("{}\n", cells.join("  ").trim_end())
    };
    rows.iter().map(line).collect()
}

/// Like [`table`], with a header row.
pub(crate) fn headed_table<const N: usize>(
    heading: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    table(std::iter::once(heading.map(str::to_owned)).chain(rows))
}

/// Wraps text at [`WIDTH`] columns with a hanging indent. Commands in backticks are never split, so
/// that they can be copied and pasted.
pub(crate) fn wrapped(text: &str, indent: usize) -> String {
    let mut is_in_command = false;
    let words = text.split(|letter| {
        is_in_command ^= letter == '`';
        letter == ' ' && !is_in_command
    });
    let mut lines: Vec<String> = Vec::new();
    for word in words {
        match lines.last_mut() {
            None => lines.push(word.into()),
            Some(line) if line.chars().count() + word.chars().count() < WIDTH => {
                line.extend([" ", word]);
            }
            Some(_) => lines.push(format!("{:indent$}{word}", "")),
        }
    }
    lines.join("\n")
}

/// Truncates a line to [`WIDTH`] columns, marking the cut with an ellipsis.
pub(crate) fn truncated(line: &str) -> String {
    if line.chars().count() <= WIDTH {
        return line.into();
    }
    line.chars().take(WIDTH - 1).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_is_as_wide_as_its_longest_cell() {
        let rows = [["a", "bcd", ""], ["abc", "d", "é"]].map(|row| row.map(str::to_owned));
        assert_eq!(table(rows), "a    bcd\nabc  d    é\n");
    }
}
