//! Pseudo-terminals: creation (`/dev/ptmx`), opening (`/dev/pts/N`, `/dev/tty`) and closing.
//!
//! A pseudo-terminal keeps its path while the master is open, and its number while either end is open.
//!
//! Source: pty(7), pts(4).

use crate::abi::Errno;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::ids::TerminalEnd;
use crate::task::Tasks;
use crate::task::signal::{SIGCONT, SIGHUP, SigInfo};
use crate::tty::Terminals;
use crate::tty::console::console_owner;
use crate::tty::terminal::Terminal;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::format;
use alloc::vec::Vec;

/// Linux's default `kernel.pty.max`.
const MAX_PTYS: usize = 4096;
const TTY_GID: u32 = 5;

/// The first console is terminal 0, and so `/dev/pts/0` is terminal 1.
pub(crate) fn path(id: u32) -> Vec<u8> {
    format!("/dev/pts/{}", id.saturating_sub(1)).into_bytes()
}

impl Terminals {
    pub(crate) fn has_all_ptys(&self) -> bool {
        self.table.len() > MAX_PTYS
    }

    /// Creates a locked pseudo-terminal that belongs to the user of process `pid`. The caller holds its master.
    pub(crate) fn create_pty(
        &mut self,
        context: &Context,
        tasks: &Tasks,
        fs: &mut FileSystem,
        pid: u32,
    ) -> Result<u32, Errno> {
        if self.has_all_ptys() || fs.vfs().is_full() {
            return Err(Errno::ENOSPC);
        }
        let uid = tasks.credentials_of(pid)?.uid().effective;
        let root = tasks.process(pid).ok_or(Errno::ESRCH)?.root;
        let id = self.table.insert(Terminal::new(true));
        // If a program has created another file at the path, the terminal gets no name.
        let entry = fs.walk(context, tasks, pid, root, &path(id), false).ok();
        let ino = fs.add_pty_file(context, entry.as_ref(), id, (uid, TTY_GID))?;
        let terminal = self.terminal(id)?;
        terminal.ino = ino;
        terminal.is_locked = true;
        Ok(id)
    }

    pub(crate) fn controlling_terminal(&self, session: u32) -> Option<u32> {
        self.table.iter().find(|(_, terminal)| terminal.session == session).map(|(id, _)| id)
    }

    /// Detaches a session's terminal after its leader exits or calls `TIOCNOTTY`.
    pub(crate) fn release_controlling_terminal(&mut self, context: &mut Context, tasks: &mut Tasks, session: u32) {
        if let Some(terminal) = self.controlling_terminal(session).and_then(|id| self.table.get_mut(id)) {
            terminal.session = 0;
            let group = core::mem::take(&mut terminal.foreground_group);
            tasks.send_to_group(context, group, SIGHUP);
        }
    }

    pub(crate) fn close_terminal(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        fs: &mut FileSystem,
        end: TerminalEnd,
    ) {
        let is_console = console_owner(context, end).is_some();
        if is_console {
            return;
        }
        let Some(terminal) = self.table.get_mut(end.id) else { return };
        if end.is_master {
            terminal.is_hung_up = true;
            terminal.flush_input();
        } else {
            terminal.open_count = terminal.open_count.map(|count| count.saturating_sub(1));
        }
        let ino = terminal.ino;
        let leader = terminal.session;
        if terminal.is_hung_up && terminal.open_count.unwrap_or(0) == 0 {
            self.table.remove(end.id);
        }
        if end.is_master {
            fs.remove_pty_file(context, ino);
            for signal in [SIGHUP, SIGCONT] {
                tasks.send_to_process(context, leader, SigInfo::kernel(signal));
            }
        }
        context.notify(WaitKey::Terminal(end.id), Readiness::ALL);
    }
}
