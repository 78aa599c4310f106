//! Pseudo-terminals: creation (`/dev/ptmx`), opening (`/dev/pts/N`, `/dev/tty`) and closing.
//!
//! A pseudo-terminal keeps its path while the master is open, and its number while either end is open.
//!
//! Source: pty(7), pts(4).

use crate::abi::Errno;
use crate::fs::vfs::{Device, FIRST_MINOR, InodeData, S_IFCHR};
use crate::ids::TerminalEnd;
use crate::kernel::Libos;
use crate::task::signal;
use crate::task::signal::{SIGCONT, SIGHUP, SigInfo};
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

impl Libos {
    pub(crate) fn has_all_ptys(&self) -> bool {
        self.terminals.len() > MAX_PTYS
    }

    /// Creates a locked pseudo-terminal that belongs to the user of process `pid`. The caller holds its master.
    pub(crate) fn create_pty(&mut self, pid: u32) -> Result<u32, Errno> {
        if self.has_all_ptys() || self.vfs.is_full() {
            return Err(Errno::ENOSPC);
        }
        let uid = self.credentials_of(pid)?.uid().effective;
        let root = self.processes.get(&pid).ok_or(Errno::ESRCH)?.root;
        let id = self.terminals.insert(Terminal::new(true));
        // If a program has created another file at the path, the terminal gets no name.
        let lookup = self.walk(pid, root, &path(id), false).ok().filter(|lookup| lookup.node.is_none());
        let entry = lookup.as_ref().and_then(|lookup| lookup.parent_and_name().ok());
        let entry = entry.filter(|&(directory, _)| crate::fs::volume::volume_of(directory).is_none());
        let now = self.wall_clock();
        let vfs = &mut self.vfs;
        let minor =
            entry.and_then(|(directory, _)| vfs.get(directory).ok()).map_or(FIRST_MINOR, |directory| directory.minor);
        let ino = vfs.add(minor, S_IFCHR | 0o620, InodeData::Device(Device::Pty(id)), now);
        vfs.acquire_inode(ino);
        let inode = vfs.get_mut(ino)?;
        inode.uid = uid;
        inode.gid = TTY_GID;
        if let Some((directory, name)) = entry {
            vfs.link(directory, name, ino, now)?;
        }
        let terminal = self.terminal(id)?;
        terminal.ino = ino;
        terminal.is_locked = true;
        Ok(id)
    }

    pub(crate) fn controlling_terminal(&self, session: u32) -> Option<u32> {
        self.terminals.iter().find(|(_, terminal)| terminal.session == session).map(|(id, _)| id)
    }

    /// Detaches a session's terminal after its leader exits or calls `TIOCNOTTY`.
    pub(crate) fn release_controlling_terminal(&mut self, session: u32) {
        if let Some(terminal) = self.controlling_terminal(session).and_then(|id| self.terminals.get_mut(id)) {
            terminal.session = 0;
            let group = core::mem::take(&mut terminal.foreground_group);
            signal::send_to_group(self, group, SIGHUP);
        }
    }

    pub(crate) fn close_terminal(&mut self, end: TerminalEnd) {
        let is_console = self.console_owner(end).is_some();
        if is_console {
            return;
        }
        let Some(terminal) = self.terminals.get_mut(end.id) else { return };
        if end.is_master {
            terminal.is_hung_up = true;
            terminal.flush_input();
        } else {
            terminal.open_count = terminal.open_count.map(|count| count.saturating_sub(1));
        }
        let ino = terminal.ino;
        let leader = terminal.session;
        if terminal.is_hung_up && terminal.open_count.unwrap_or(0) == 0 {
            self.terminals.remove(end.id);
        }
        if end.is_master {
            if let Some((directory, name)) = self.vfs.newest_name(ino) {
                let _ = self.vfs.unlink(directory, &name, self.wall_clock());
            }
            self.vfs.release_inode(ino);
            for signal in [SIGHUP, SIGCONT] {
                signal::send_to_process(self, leader, SigInfo::kernel(signal));
            }
        }
        self.notify(WaitKey::Terminal(end.id), Readiness::ALL);
    }
}
