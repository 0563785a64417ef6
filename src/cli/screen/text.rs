//! Plain text in the terminal: lines, JSON and tables.

use std::io::{self, Write};

use itertools::Itertools;
use serde_json::Value;

/// The number of columns that `status` and `history` use at most.
pub(super) const WIDTH: usize = 100;

/// Prints to the standard output. An error means that nobody reads it any more, which is fine.
pub(crate) fn print(text: &str) {
    let mut output = io::stdout().lock();
    let _ = output.write_all(text.as_bytes()).and_then(|()| output.flush());
}

/// Prints text that ends with exactly one line break.
pub(crate) fn print_line(text: &str) {
    print(&format!("{}\n", text.trim_end()));
}

/// Prints JSON.
pub(crate) fn print_json(value: &Value) {
    print_line(&serde_json::to_string_pretty(value).unwrap_or_else(|_| value.to_string()));
}

/// Prints an error.
pub(crate) fn print_error(text: &str) {
    let _ = writeln!(io::stderr().lock(), "pg_replica: {text}");
}

/// Formats rows as columns, each as wide as its longest cell and two blanks apart.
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

/// The same with a heading.
pub(crate) fn headed_table<const N: usize>(
    heading: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    table(std::iter::once(heading.map(str::to_owned)).chain(rows))
}

/// Breaks a text into lines of at most [`WIDTH`] columns, and indents all but the first. A command
/// in backticks stays on one line, so that it can be copied.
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

/// Cuts a line off at [`WIDTH`] columns.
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
