//! The console: what programs' standard files are, as a terminal or as a plain stream. Its other end is outside.
//!
//! Invariant: what is typed in is bounded; what does not fit is dropped, the same on every replica.

use crate::file::Ready;
use crate::kernel::{CONSOLE, Libos};
use crate::table::Table;
use crate::terminal::{End, Terminal};
use crate::waits::Key;
use alloc::vec::Vec;
use pollux_types::Output;

/// What programs have of it.
pub(crate) const END: End = End { id: 0, is_master: false };

/// A new machine's terminals: the console alone.
pub(crate) fn terminals(is_terminal: bool) -> Table<Terminal> {
    let mut console = Terminal::new(is_terminal);
    if is_terminal {
        (console.session, console.group, console.size) = (1, 1, [24, 0, 80, 0, 0, 0, 0, 0]);
    }
    let mut terminals = Table::default();
    terminals.insert(console);
    terminals
}

impl Libos {
    /// How many bytes would be taken from the console now.
    #[must_use]
    pub fn console_room(&self) -> usize {
        self.terminals.get(END.id).map_or(0, Terminal::room)
    }

    /// Somebody typed.
    pub(crate) fn type_in(&mut self, bytes: &[u8]) {
        let _ = self.write_terminal(End { is_master: true, ..END }, bytes);
        if let Some(console) = self.terminals.get_mut(END.id) {
            let echo = console.output.drain(..).collect();
            self.say(echo);
        }
    }

    /// Nobody will type any more.
    pub(crate) fn end_typing(&mut self) {
        if let Some(console) = self.terminals.get_mut(END.id) {
            console.is_over = !self.setup.is_terminal;
        }
        self.notify(Key::Terminal(END.id), Ready::IN);
    }

    /// A program writes. All is taken.
    pub(crate) fn write_console(&mut self, bytes: &[u8]) {
        self.say(match self.terminals.get(END.id).is_some_and(Terminal::adds_returns) {
            true => bytes.split(|&byte| byte == b'\n').collect::<Vec<_>>().join(&b"\r\n"[..]),
            false => bytes.to_vec(),
        });
    }

    fn say(&mut self, bytes: Vec<u8>) {
        if !bytes.is_empty() {
            self.outputs.push_back(Output::Console { console: CONSOLE, bytes: bytes.clone() });
            self.note_log(&bytes);
        }
    }
}
