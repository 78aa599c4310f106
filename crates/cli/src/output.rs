//! Helpers for terminal output: tables and sanitised text.

use std::fmt::Display;

/// Prints rows in columns that are as wide as their widest cell.
pub fn print_table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) {
    let rows: Vec<[String; N]> = std::iter::once(header.map(Into::into)).chain(rows).collect();
    let widths: [usize; N] = std::array::from_fn(|i| rows.iter().map(|row| row[i].chars().count()).max().unwrap_or(0));
    for row in rows {
        let cells: Vec<_> = row.iter().zip(widths).map(|(cell, width)| format!("{:width$}", sanitize(cell))).collect();
        println!("{}", cells.join("  ").trim_end());
    }
}

/// The value, or `-`.
pub fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

/// Replaces control characters, so that text from a guest cannot send escape sequences to the terminal.
pub fn sanitize(text: &str) -> String {
    text.replace(char::is_control, "?")
}

/// Whether `error` is a plain `EPIPE`, which means that the reader of this process's output has exited.
pub fn is_closed_pipe(error: &anyhow::Error) -> bool {
    let io_error = error.downcast_ref::<std::io::Error>().filter(|_| error.chain().count() == 1);
    io_error.is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
}
