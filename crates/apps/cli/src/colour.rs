//! Colours on a terminal. `anstream` decides whether a stream gets them, and follows `NO_COLOR`, `CLICOLOR_FORCE` and `TERM`.
//!
//! Invariant: a colour only repeats what the text says, and JSON has none.

use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};
use std::fmt::Display;

pub const HEADING: Style = Style::new().bold();
pub const ERROR: Style = AnsiColor::Red.on_default().bold();
pub const HINT: Style = AnsiColor::Cyan.on_default();

#[derive(Clone, Copy, Debug)]
pub enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    pub fn has_colours(self) -> bool {
        let choice = match self {
            Self::Stdout => AutoStream::choice(&std::io::stdout()),
            Self::Stderr => AutoStream::choice(&std::io::stderr()),
        };
        choice != ColorChoice::Never
    }

    /// Returns `text` as it is to be written to this stream.
    pub fn paint(self, style: Style, text: impl Display) -> String {
        if self.has_colours() { format!("{style}{text}{style:#}") } else { text.to_string() }
    }
}

/// Returns the style for the state of a workload, a host or a job, or for the result of a check. Other text is plain.
pub fn of_state(state: &str) -> Style {
    match state {
        "protected" | "up" | "ok" | "succeeded" => AnsiColor::Green.on_default(),
        "protecting" | "starting" | "stopping" => AnsiColor::Cyan.on_default(),
        "degraded" | "unprotected" | "restarting" | "draining" | "warning" => AnsiColor::Yellow.on_default(),
        "blocked" | "crash-loop" | "down" | "faulty" | "suspect" | "error" | "failed" => AnsiColor::Red.on_default(),
        _ => Style::new(),
    }
}

/// Returns a state in its colour, for standard output.
pub fn state(state: impl Display) -> String {
    let text = state.to_string();
    Stream::Stdout.paint(of_state(text.trim_end()), &text)
}
