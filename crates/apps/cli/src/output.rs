//! Helpers for terminal output: tables, times, sanitised text and confirmations.

use crate::colour::{self, Stream};
use pollux_api::{Error, ErrorCode};
use std::fmt::Display;
use std::io::{IsTerminal, stdin};
use std::time::{Duration, UNIX_EPOCH};

/// The headers of the columns whose cells have the colour of a state.
const STATE_COLUMNS: [&str; 2] = ["STATE", "PROTECTION"];

/// Prints rows in columns that are as wide as their widest cell.
pub fn print_table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) {
    print_columns(&Vec::from_iter(std::iter::once(header.map(Into::into)).chain(rows).map(Vec::from)));
}

/// Like [`print_table`], for rows of any length. The first is the header.
pub fn print_columns(rows: &[Vec<String>]) {
    let width = |column: usize| rows.iter().filter_map(|row| Some(row.get(column)?.chars().count())).max().unwrap_or(0);
    let widths = Vec::from_iter((0..rows.iter().map(Vec::len).max().unwrap_or(0)).map(width));
    let Some((header, rows)) = rows.split_first() else { return };
    let line = |row: &[String], paint: &dyn Fn(usize, String) -> String| {
        let mut line = String::new();
        for (column, cell) in row.iter().enumerate() {
            line += &paint(column, sanitize(cell));
            line += &" ".repeat(widths[column] - cell.chars().count() + 2);
        }
        line.trim_end().to_owned()
    };
    println!("{}", Stream::Stdout.paint(colour::HEADING, line(header, &|_, cell| cell)));
    let has_state = |column: usize| header.get(column).is_some_and(|name| STATE_COLUMNS.contains(&name.as_str()));
    for row in rows {
        println!("{}", line(row, &|column, cell| if has_state(column) { colour::state(cell) } else { cell }));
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
    let io_error = if error.chain().count() == 1 { error.downcast_ref::<std::io::Error>() } else { None };
    io_error.is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
}

/// Formats milliseconds since 1970 as in RFC 3339.
pub fn format_time(ms: u64) -> String {
    pollux_api::format_rfc3339(Duration::from_millis(ms), 0)
}

/// Formats the time since `ms` milliseconds after 1970 in its largest unit, such as `5m`.
pub fn format_age(ms: u64) -> String {
    let seconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().saturating_sub(ms / 1000);
    let (length, unit) =
        [(86_400, 'd'), (3600, 'h'), (60, 'm')].into_iter().find(|(length, _)| seconds >= *length).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}

/// Asks on the terminal whether to do `action`, which loses data as `loss` says. Without a terminal, fails with a hint.
pub fn confirm(action: &str, loss: &str) -> Result<(), Error> {
    let mut answer = String::new();
    if stdin().is_terminal() {
        eprint!("warning: {}\nDo you want to {action}? [y/N] ", sanitize(loss));
        let _ = stdin().read_line(&mut answer);
    }
    let refused = || Error::new(ErrorCode::WrongState, format!("cannot {action} without confirmation: {loss}"));
    if ["y", "yes"].contains(&&*answer.trim().to_lowercase()) {
        Ok(())
    } else {
        Err(refused().hint("add --yes to accept this loss"))
    }
}
