//! Reading from a terminal, and the job control that precedes reads, writes and changes of settings.
//!
//! Source: termios(3), and POSIX.1, "Terminal Access Control".

use crate::abi::Errno;
use crate::ids::TerminalEnd;
use crate::syscall::context::{SyscallContext, SyscallExit};
use crate::task::signal::{self, SIG_IGN, SIGTTIN, SIGTTOU};
use crate::wait_queue::{Readiness, WaitKey};
use alloc::vec::Vec;
use pollux_types::VirtTime;

impl SyscallContext<'_> {
    /// Sends `signal`, which is `SIGTTIN` or `SIGTTOU`, to a background job that uses its controlling terminal. The
    /// syscall runs again when the job continues.
    pub(super) fn check_job(&mut self, end: TerminalEnd, signal: u32) -> Result<(), SyscallExit> {
        let session = self.process().session;
        let group = self.process().group;
        let terminal = self.os.terminals.terminal(end.id)?;
        if end.is_master || terminal.session != session || terminal.foreground_group == group || terminal.is_hung_up {
            return Ok(());
        }
        if self.process().action(signal).handler == SIG_IGN || self.task().signal_mask & signal::bit(signal) != 0 {
            return if signal == SIGTTIN { Err(Errno::EIO.into()) } else { Ok(()) };
        }
        if self.os.tasks.is_orphaned_group(group) {
            return Err(Errno::EIO.into());
        }
        self.os.tasks.send_to_group(&mut self.os.context, group, signal);
        self.enqueue_waiter(WaitKey::Signal(self.pid));
        Err(self.block_on(WaitKey::Terminal(end.id)))
    }

    pub(crate) fn check_terminal_write(&mut self, end: TerminalEnd) -> Result<(), SyscallExit> {
        if self.os.terminals.terminal(end.id)?.stops_background_writers() {
            self.check_job(end, SIGTTOU)
        } else {
            Ok(())
        }
    }

    /// Returns `None` if the read would block.
    pub(crate) fn read_terminal(
        &mut self,
        end: TerminalEnd,
        max: usize,
        is_blocking: bool,
    ) -> Result<Option<Vec<u8>>, SyscallExit> {
        self.check_job(end, SIGTTIN)?;
        let data = if end.is_master {
            let terminal = self.os.terminals.terminal(end.id)?;
            match terminal.take_output(max) {
                None if terminal.open_count == Some(0) => return Err(Errno::EIO.into()),
                data => data,
            }
        } else {
            self.read_slave(end.id, max, is_blocking)?
        };
        if data.is_some() {
            self.os.context.notify(WaitKey::Terminal(end.id), Readiness::OUT);
            self.os.refill_terminal(end.id);
        }
        Ok(data)
    }

    /// Applies `VMIN` and `VTIME`. Input stays in the terminal until the read returns.
    fn read_slave(&mut self, id: u32, max: usize, is_blocking: bool) -> Result<Option<Vec<u8>>, Errno> {
        let terminal = self.os.terminals.terminal(id)?;
        let (min, timeout_ns) = terminal.read_limits();
        let available = terminal.input.len();
        let is_short = !terminal.is_hung_up && (1..min.min(max)).contains(&available);
        let progress = &mut self.task().progress;
        // With `VMIN` above 0, each new byte restarts the timer. `done` is the count that started it.
        if is_short && core::mem::replace(&mut progress.done, available as u64) != available as u64 {
            progress.deadline = None;
            progress.timed_out = false;
        }
        let timed_out = progress.timed_out;
        let must_wait = is_short && is_blocking && !timed_out && !self.has_signal();
        if !must_wait && let Some(data) = self.os.terminals.terminal(id)?.take_input(max) {
            return Ok(Some(data));
        }
        if timed_out || (min, timeout_ns) == (0, 0) {
            return Ok(Some(Vec::new()));
        }
        if timeout_ns > 0 && is_blocking && (min == 0 || is_short) {
            self.set_wait_deadline(VirtTime(self.os.context.now.0.saturating_add(timeout_ns)));
        }
        Ok(None)
    }
}
