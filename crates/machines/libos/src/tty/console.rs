//! The console: the guest's standard streams, as a terminal or a plain byte stream connected to the host.
//!
//! The input buffer is bounded. Excess input is dropped identically on every replica.

use crate::ids::TerminalEnd;
use crate::kernel::{CONSOLE, Libos};
use crate::table::Table;
use crate::tty::terminal::{Terminal, WindowSize};
use crate::wait_queue::{Readiness, WaitKey};
use alloc::vec::Vec;
use pollux_types::Output;
use pollux_view::OutputStream;

/// The guest's end of the console.
pub(crate) const CONSOLE_END: TerminalEnd = TerminalEnd::slave(0);

impl TerminalEnd {
    /// Returns whether this is the guest's end of the console.
    pub(crate) fn is_console(self) -> bool {
        self.id == CONSOLE_END.id && !self.is_master
    }
}

/// Returns a terminal table that contains only the console.
pub(crate) fn initial_terminals(is_terminal: bool) -> Table<Terminal> {
    let mut console = Terminal::new(is_terminal);
    if is_terminal {
        console.session = 1;
        console.foreground_group = 1;
        console.winsize = WindowSize { rows: 24, columns: 80, pixels: [0; 2] };
    }
    let mut terminals = Table::default();
    terminals.insert(console);
    terminals
}

impl Libos {
    /// Returns how many bytes of input the console can accept now.
    #[must_use]
    pub fn console_input_space(&self) -> usize {
        self.terminals.get(CONSOLE_END.id).map_or(0, Terminal::input_space)
    }

    pub(crate) fn push_console_input(&mut self, bytes: &[u8]) {
        let _ = self.write_terminal(TerminalEnd::master(CONSOLE_END.id), bytes);
        if let Some(console) = self.terminals.get_mut(CONSOLE_END.id) {
            let echo = console.output.drain(..).collect();
            self.emit_console_output(OutputStream::Stdout, echo);
        }
    }

    /// Signals end of input, unless the console is a terminal.
    pub(crate) fn close_console_input(&mut self) {
        if let Some(console) = self.terminals.get_mut(CONSOLE_END.id) {
            console.is_hung_up = !self.config.is_terminal;
        }
        self.notify(WaitKey::Terminal(CONSOLE_END.id), Readiness::IN);
    }

    /// Writes guest output. It never blocks or truncates.
    pub(crate) fn write_console(&mut self, stream: OutputStream, bytes: &[u8]) {
        let bytes = match self.terminals.get(CONSOLE_END.id).is_some_and(Terminal::translates_newlines) {
            true => bytes.split(|&byte| byte == b'\n').collect::<Vec<_>>().join(&b"\r\n"[..]),
            false => bytes.to_vec(),
        };
        self.emit_console_output(stream, bytes);
    }

    fn emit_console_output(&mut self, stream: OutputStream, bytes: Vec<u8>) {
        if !bytes.is_empty() {
            self.outputs.push_back(Output::Console { console: CONSOLE, bytes: bytes.clone() });
            self.append_log(stream, &bytes);
        }
    }
}
