//! Plain text in the terminal: lines, JSON and tables.

use std::io::{self, Write};

use serde_json::Value;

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
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or_default();
    let width = |column: usize| {
        rows.iter().filter_map(|row| Some(row.get(column)?.chars().count())).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            line.push_str(&format!("{cell:<width$}  "));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_is_as_wide_as_its_longest_cell() {
        let rows = [["a", "bcd", ""], ["abc", "d", "é"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(table(&rows), "a    bcd\nabc  d    é\n");
    }
}
