//! The consoles: the standard streams of each container, as a terminal or a plain byte stream connected to the host.
//!
//! The input buffer is bounded. Excess input is dropped identically on every replica. The host has one console, so the
//! lines of a container with a name start with that name, and such a container gets no input.

use crate::container::ContainerConfig;
use crate::ids::{TerminalEnd, first_pid};
use crate::kernel::{CONSOLE, Libos};
use crate::table::Table;
use crate::tty::terminal::{Terminal, WindowSize};
use crate::wait_queue::{Readiness, WaitKey};
use alloc::format;
use alloc::vec::Vec;
use pollux_types::Output;
use pollux_view::OutputStream;

/// The terminal that gets the host's input.
const INPUT_TERMINAL: u32 = 0;

/// Returns the guest's end of a container's console. The consoles are the first terminals.
pub(crate) fn console_end(container: usize) -> TerminalEnd {
    TerminalEnd::slave(container as u32)
}

/// Returns a terminal table that contains only the consoles.
pub(crate) fn initial_terminals(containers: &[ContainerConfig]) -> Table<Terminal> {
    let mut terminals = Table::default();
    for container in containers {
        let mut console = Terminal::new(container.is_terminal);
        if container.is_terminal {
            console.winsize = WindowSize { rows: 24, columns: 80, pixels: [0; 2] };
        } else {
            console.is_hung_up = !container.name.is_empty() && !container.keeps_input_open;
        }
        terminals.insert(console);
    }
    terminals
}

impl Libos {
    /// Returns the container whose console has this end.
    pub(crate) fn console_owner(&self, end: TerminalEnd) -> Option<&ContainerConfig> {
        if end.is_master { None } else { self.config.containers.get(end.id as usize) }
    }

    /// Makes a container's console the controlling terminal of its new first process, if it is a terminal.
    pub(crate) fn attach_console(&mut self, container: usize) {
        if self.config.containers[container].is_terminal
            && let Some(console) = self.terminals.get_mut(console_end(container).id)
        {
            console.session = first_pid(container);
            console.foreground_group = first_pid(container);
        }
    }

    /// Returns how many bytes of input the console can accept now.
    #[must_use]
    pub fn console_input_space(&self) -> usize {
        self.terminals.get(INPUT_TERMINAL).map_or(0, Terminal::input_space)
    }

    pub(crate) fn push_console_input(&mut self, bytes: &[u8]) {
        if self.config.containers.first().is_none_or(|first| !first.name.is_empty()) {
            return;
        }
        let _ = self.write_terminal(TerminalEnd::master(INPUT_TERMINAL), bytes);
        if let Some(console) = self.terminals.get_mut(INPUT_TERMINAL) {
            let echo = console.output.drain(..).collect();
            self.emit_console_output(0, OutputStream::Stdout, echo);
        }
    }

    /// Signals end of input, unless the console is a terminal or stays open.
    pub(crate) fn close_console_input(&mut self) {
        let first = &self.config.containers[0];
        if let Some(console) = self.terminals.get_mut(INPUT_TERMINAL) {
            console.is_hung_up = !first.is_terminal && !first.keeps_input_open;
        }
        self.notify(WaitKey::Terminal(INPUT_TERMINAL), Readiness::IN);
    }

    /// Writes a container's output. It never blocks or truncates.
    pub(crate) fn write_console(&mut self, container: usize, stream: OutputStream, bytes: &[u8]) {
        let bytes = match self.terminals.get(console_end(container).id).is_some_and(Terminal::translates_newlines) {
            true => bytes.split(|&byte| byte == b'\n').collect::<Vec<_>>().join(&b"\r\n"[..]),
            false => bytes.to_vec(),
        };
        self.emit_console_output(container, stream, bytes);
    }

    /// Writes a message of the library OS to the console of a container, or else to that of the first one.
    pub(crate) fn write_notice(&mut self, container: Option<usize>, message: &str) {
        self.write_console(container.unwrap_or(0), OutputStream::Stderr, format!("pollux: {message}\n").as_bytes());
    }

    fn emit_console_output(&mut self, container: usize, stream: OutputStream, mut bytes: Vec<u8>) {
        if bytes.is_empty() {
            return;
        }
        if !self.config.containers[container].name.is_empty() {
            self.append_log(Some(container), stream, &bytes);
            if let Some((_, stream)) = self.unfinished_line.take_if(|writer| *writer != (container, stream)) {
                self.emit_workload_output(stream, b"\n".into());
            }
            bytes = self.add_prefixes(container, stream, &bytes);
        }
        self.emit_workload_output(stream, bytes);
    }

    fn emit_workload_output(&mut self, stream: OutputStream, bytes: Vec<u8>) {
        self.outputs.push_back(Output::Console { console: CONSOLE, bytes: bytes.clone() });
        self.append_log(None, stream, &bytes);
    }

    /// Puts the container's name before each line.
    fn add_prefixes(&mut self, container: usize, stream: OutputStream, bytes: &[u8]) -> Vec<u8> {
        let mut text = Vec::new();
        for line in bytes.split_inclusive(|&byte| byte == b'\n') {
            if self.unfinished_line.is_none() {
                text.extend(self.config.containers[container].name.bytes());
                text.extend(b" | ");
            }
            text.extend(line);
            self.unfinished_line = (!line.ends_with(b"\n")).then_some((container, stream));
        }
        text
    }
}
