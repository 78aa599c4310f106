//! Terminal syscalls: read, write, poll and `ioctl`.
//!
//! Source: ioctl_tty(2).

use crate::abi::Errno;
use crate::ids::TerminalEnd;
use crate::kernel::Libos;
use crate::signal;
use crate::tty::console;
use crate::tty::terminal::Terminal;
use crate::wait_queue::{Readiness, WaitKey};

impl Libos {
    pub(crate) fn terminal(&mut self, id: u32) -> Result<&mut Terminal, Errno> {
        self.terminals.get_mut(id).ok_or(Errno::EIO)
    }

    /// Returns the number of bytes accepted.
    pub(crate) fn write_terminal(&mut self, end: TerminalEnd, bytes: &[u8]) -> Result<usize, Errno> {
        if end == console::CONSOLE_END {
            self.write_console(bytes);
            return Ok(bytes.len());
        }
        if self.terminal(end.id)?.is_hung_up {
            return Err(Errno::EIO);
        }
        let mut done = if end.is_master { 0 } else { self.terminal(end.id)?.write_output(bytes) };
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

    pub(crate) fn terminal_ready(&self, end: TerminalEnd) -> Readiness {
        let Some(terminal) = self.terminals.get(end.id) else { return Readiness::ERR };
        let is_hung_up = terminal.is_hung_up && end != console::CONSOLE_END;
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
