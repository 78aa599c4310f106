//! Human-readable event log of a run. Formats nothing unless it is enabled.

use std::fmt::{Arguments, Write};

#[derive(Debug, Default)]
pub(crate) struct Timeline {
    text: Option<String>,
}

impl Timeline {
    pub(crate) fn new(enabled: bool) -> Self {
        Self { text: enabled.then(String::new) }
    }

    /// Appends a line with the time, the source and the message.
    pub(crate) fn log(&mut self, at_ns: u64, source: &str, message: Arguments<'_>) {
        if let Some(text) = &mut self.text {
            // Writing into a string cannot fail.
            let _ = writeln!(text, "{:>6}.{:06} ms  {source:<8} {message}", at_ns / 1_000_000, at_ns % 1_000_000);
        }
    }

    pub(crate) fn finish(self) -> String {
        self.text.unwrap_or_default()
    }
}
