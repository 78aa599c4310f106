//! Terminal syscalls: read, write, poll and `ioctl`.
//!
//! Source: ioctl_tty(2).

use crate::abi::Errno;
use crate::context::Context;
use crate::ids::TerminalEnd;
use crate::task::{Tasks, signal};
use crate::tty::Terminals;
use crate::tty::console::console_owner;
use crate::tty::terminal::{Terminal, WindowSize};
use crate::wait_queue::{Readiness, WaitKey};
use pollux_view::OutputStream;

impl Terminals {
    pub(crate) fn terminal(&mut self, id: u32) -> Result<&mut Terminal, Errno> {
        self.table.get_mut(id).ok_or(Errno::EIO)
    }

    /// Returns the number of bytes accepted.
    pub(crate) fn put_into_terminal(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        end: TerminalEnd,
        bytes: &[u8],
    ) -> Result<usize, Errno> {
        if console_owner(context, end).is_some() {
            let stream = if end.is_stderr { OutputStream::Stderr } else { OutputStream::Stdout };
            self.write_console(context, end.id as usize, stream, bytes);
            return Ok(bytes.len());
        }
        if self.terminal(end.id)?.is_hung_up {
            return Err(Errno::EIO);
        }
        let mut done = if end.is_master { 0 } else { self.terminal(end.id)?.write_output(bytes) };
        while end.is_master && done < bytes.len() && self.terminal(end.id)?.input_space() > 0 {
            let terminal = self.terminal(end.id)?;
            if let (Some(signal), group) = (terminal.receive_byte(bytes[done]), terminal.foreground_group) {
                tasks.send_to_group(context, group, signal);
            }
            done += 1;
        }
        if done > 0 {
            context.notify(WaitKey::Terminal(end.id), Readiness::IN.union(Readiness::PRI));
        }
        Ok(done)
    }

    /// Sets the window size, and signals the foreground job if that is a change.
    pub(crate) fn resize_terminal(&mut self, context: &mut Context, tasks: &mut Tasks, id: u32, size: WindowSize) {
        let Some(terminal) = self.table.get_mut(id) else { return };
        let group = terminal.foreground_group;
        if core::mem::replace(&mut terminal.winsize, size) != size {
            tasks.send_to_group(context, group, signal::SIGWINCH);
        }
    }

    pub(crate) fn terminal_ready(&self, context: &Context, end: TerminalEnd) -> Readiness {
        let Some(terminal) = self.table.get(end.id) else { return Readiness::ERR };
        let is_hung_up = terminal.is_hung_up && console_owner(context, end).is_none();
        let has_status = end.is_master && terminal.has_packet_status();
        let (reads, writes, peer_closed) = match end.is_master {
            true => {
                (has_status || !terminal.output.is_empty(), terminal.input_space() > 0, terminal.open_count == Some(0))
            }
            false => (terminal.is_readable(), terminal.can_write() || is_hung_up, is_hung_up),
        };
        Readiness::IN
            .when(reads)
            .union(Readiness::PRI.when(has_status))
            .union(Readiness::OUT.when(writes))
            .union(Readiness::HUP.when(peer_closed))
            .union(Readiness::ERR.when(is_hung_up))
    }

    /// Returns the number of readable bytes (`FIONREAD`).
    pub(crate) fn terminal_readable_bytes(&self, end: TerminalEnd) -> usize {
        self.table.get(end.id).map_or(0, |entry| if end.is_master { entry.output.len() } else { entry.input.len() })
    }

    pub(crate) fn find_terminal(&self, id: u32) -> Option<&Terminal> {
        self.table.get(id)
    }
}
