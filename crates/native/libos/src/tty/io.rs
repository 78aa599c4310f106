//! Terminal syscalls: read, write, poll and `ioctl`.
//!
//! Source: ioctl_tty(2).

use crate::abi::Errno;
use crate::ids::TerminalEnd;
use crate::kernel::Libos;
use crate::task::signal;
use crate::tty::terminal::{Terminal, WindowSize};
use crate::wait_queue::{Readiness, WaitKey};
use pollux_view::OutputStream;

impl Libos {
    pub(crate) fn terminal(&mut self, id: u32) -> Result<&mut Terminal, Errno> {
        self.terminals.get_mut(id).ok_or(Errno::EIO)
    }

    /// Returns the number of bytes accepted.
    pub(crate) fn write_terminal(&mut self, end: TerminalEnd, bytes: &[u8]) -> Result<usize, Errno> {
        if self.console_owner(end).is_some() {
            let stream = if end.is_stderr { OutputStream::Stderr } else { OutputStream::Stdout };
            self.write_console(end.id as usize, stream, bytes);
            return Ok(bytes.len());
        }
        if self.terminal(end.id)?.is_hung_up {
            return Err(Errno::EIO);
        }
        let mut done = if end.is_master { 0 } else { self.write_slave(end.id, bytes)? };
        while end.is_master && done < bytes.len() && self.terminal(end.id)?.input_space() > 0 {
            let terminal = self.terminal(end.id)?;
            if let (Some(signal), group) = (terminal.receive_byte(bytes[done]), terminal.foreground_group) {
                signal::send_to_group(self, group, signal);
            }
            done += 1;
        }
        if done > 0 {
            self.notify(WaitKey::Terminal(end.id), Readiness::IN.union(Readiness::PRI));
        }
        Ok(done)
    }

    fn write_slave(&mut self, id: u32, bytes: &[u8]) -> Result<usize, Errno> {
        let mut done = 0;
        while let len @ 1.. = self.terminal(id)?.write_output(&bytes[done..]) {
            done += len;
            // The exec agent reads at once. A writer that waited for the space that this frees would never wake.
            let Some(session) = self.terminal(id)?.exec_session else { break };
            self.forward_output(session);
        }
        Ok(done)
    }

    /// Lets the exec agent refill a terminal whose input has been read or discarded.
    pub(crate) fn refill_terminal(&mut self, id: u32) {
        if let Some(session) = self.terminals.get(id).and_then(|terminal| terminal.exec_session) {
            self.forward_stdin(session);
        }
    }

    /// Sets the window size, and signals the foreground job if that is a change.
    pub(crate) fn resize_terminal(&mut self, id: u32, size: WindowSize) {
        let Some(terminal) = self.terminals.get_mut(id) else { return };
        let group = terminal.foreground_group;
        if core::mem::replace(&mut terminal.winsize, size) != size {
            signal::send_to_group(self, group, signal::SIGWINCH);
        }
    }

    pub(crate) fn terminal_ready(&self, end: TerminalEnd) -> Readiness {
        let Some(terminal) = self.terminals.get(end.id) else { return Readiness::ERR };
        let is_hung_up = terminal.is_hung_up && self.console_owner(end).is_none();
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
        self.terminals.get(end.id).map_or(0, |entry| if end.is_master { entry.output.len() } else { entry.input.len() })
    }
}
