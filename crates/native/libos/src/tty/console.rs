//! The consoles: the standard streams of each container, as a terminal or a plain byte stream connected to the host.
//!
//! The input buffer is bounded. Excess input is dropped identically on every replica. The host has one console, so the
//! lines of a container with a name start with that name, and such a container gets no input.

use crate::container::ContainerConfig;
use crate::context::{Context, Event};
use crate::ids::{TerminalEnd, first_pid};
use crate::table::Table;
use crate::task::Tasks;
use crate::tty::Terminals;
use crate::tty::terminal::{Terminal, WindowSize};
use crate::wait_queue::{Readiness, WaitKey};
use alloc::format;
use alloc::vec::Vec;
use pollux_types::{ConsoleId, Output};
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

impl Terminals {
    /// Makes a container's console the controlling terminal of its new first process, if it is a terminal.
    pub(crate) fn attach_console(&mut self, context: &Context, container: usize) {
        if context.config.containers[container].is_terminal
            && let Some(console) = self.table.get_mut(console_end(container).id)
        {
            console.session = first_pid(container);
            console.foreground_group = first_pid(container);
        }
    }

    /// See [`crate::Libos::console_input_space`].
    pub(crate) fn console_input_space(&self) -> usize {
        self.table.get(INPUT_TERMINAL).map_or(0, Terminal::input_space)
    }

    pub(crate) fn push_console_input(&mut self, context: &mut Context, tasks: &mut Tasks, bytes: &[u8]) {
        if context.config.containers.first().is_none_or(|first| !first.name.is_empty()) {
            return;
        }
        let _ = self.put_into_terminal(context, tasks, TerminalEnd::master(INPUT_TERMINAL), bytes);
        if let Some(console) = self.table.get_mut(INPUT_TERMINAL) {
            let echo = console.output.drain(..).collect();
            self.emit_console_output(context, 0, OutputStream::Stdout, echo);
        }
    }

    /// Signals end of input, unless the console is a terminal or stays open.
    pub(crate) fn close_console_input(&mut self, context: &mut Context) {
        let first = &context.config.containers[0];
        if let Some(console) = self.table.get_mut(INPUT_TERMINAL) {
            console.is_hung_up = !first.is_terminal && !first.keeps_input_open;
        }
        context.notify(WaitKey::Terminal(INPUT_TERMINAL), Readiness::IN);
    }

    /// Writes a container's output. It never blocks or truncates.
    pub(crate) fn write_console(
        &mut self,
        context: &mut Context,
        container: usize,
        stream: OutputStream,
        bytes: &[u8],
    ) {
        let bytes = match self.table.get(console_end(container).id).is_some_and(Terminal::translates_newlines) {
            true => bytes.split(|&byte| byte == b'\n').collect::<Vec<_>>().join(&b"\r\n"[..]),
            false => bytes.to_vec(),
        };
        self.emit_console_output(context, container, stream, bytes);
    }

    /// Writes a message of the library OS to the console of a container, or else to that of the first one.
    pub(crate) fn print_notice(&mut self, context: &mut Context, container: Option<usize>, message: &str) {
        self.write_console(
            context,
            container.unwrap_or(0),
            OutputStream::Stderr,
            format!("pollux: {message}\n").as_bytes(),
        );
    }

    fn emit_console_output(
        &mut self,
        context: &mut Context,
        container: usize,
        stream: OutputStream,
        mut bytes: Vec<u8>,
    ) {
        if bytes.is_empty() {
            return;
        }
        if !context.config.containers[container].name.is_empty() {
            context.emit(Event::Log { container: Some(container), stream, bytes: bytes.clone() });
            if let Some((_, stream)) = self.unfinished_line.take_if(|writer| *writer != (container, stream)) {
                self.emit_workload_output(context, stream, b"\n".into());
            }
            bytes = self.add_prefixes(context, container, stream, &bytes);
        }
        self.emit_workload_output(context, stream, bytes);
    }

    fn emit_workload_output(&mut self, context: &mut Context, stream: OutputStream, bytes: Vec<u8>) {
        context.outputs.push_back(Output::Console { console: CONSOLE, bytes: bytes.clone() });
        context.emit(Event::Log { container: None, stream, bytes });
    }

    /// Puts the container's name before each line.
    fn add_prefixes(&mut self, context: &Context, container: usize, stream: OutputStream, bytes: &[u8]) -> Vec<u8> {
        let mut text = Vec::new();
        for line in bytes.split_inclusive(|&byte| byte == b'\n') {
            if self.unfinished_line.is_none() {
                text.extend(context.config.containers[container].name.bytes());
                text.extend(b" | ");
            }
            text.extend(line);
            self.unfinished_line = (!line.ends_with(b"\n")).then_some((container, stream));
        }
        text
    }
}

/// The console behind the guest's standard streams.
const CONSOLE: ConsoleId = ConsoleId::Uart;

/// Returns the container whose console has this end.
pub(crate) fn console_owner(context: &Context, end: TerminalEnd) -> Option<&ContainerConfig> {
    if end.is_master { None } else { context.config.containers.get(end.id as usize) }
}
