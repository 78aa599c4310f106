//! Pseudo-terminals: creation (`/dev/ptmx`), opening (`/dev/pts/N`, `/dev/tty`) and closing.
//!
//! A pseudo-terminal keeps its path while the master is open, and its number while either end is open.
//!
//! Source: pty(7), pts(4).

use crate::console;
use crate::context::SyscallContext;
use crate::errno::Errno;
use crate::file::{FileKind, O_ACCMODE, O_NOCTTY, O_WRONLY, Readiness};
use crate::kernel::Libos;
use crate::signal::{self, SIGCONT, SIGHUP, SigInfo};
use crate::terminal::{Terminal, TerminalEnd};
use crate::vfs::{Device, InodeData, Node, ROOT, S_IFCHR};
use crate::wait_queue::WaitKey;
use alloc::format;
use alloc::vec::Vec;

const MAX_PTYS: usize = 256;
const TTY_GID: u32 = 5;

/// The console is terminal 0, and so `/dev/pts/0` is terminal 1.
pub(crate) fn path(id: u32) -> Vec<u8> {
    format!("/dev/pts/{}", id.saturating_sub(1)).into_bytes()
}

impl Libos {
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
        let Some(terminal) = self.terminals.get_mut(end.id).filter(|_| end != console::CONSOLE_END) else { return };
        if end.is_master {
            terminal.is_hung_up = true;
            terminal.flush_input();
        } else {
            terminal.open_count = terminal.open_count.map(|count| count.saturating_sub(1));
        }
        let (ino, leader) = (terminal.ino, terminal.session);
        if terminal.is_hung_up && terminal.open_count.unwrap_or(0) == 0 {
            self.terminals.remove(end.id);
        }
        if end.is_master {
            if let Some((directory, name)) = self.vfs.newest_name(ino) {
                let _ = self.vfs.unlink(directory, &name, self.wall_clock());
            }
            self.vfs.release(Node::File(ino));
            for signal in [SIGHUP, SIGCONT] {
                signal::send_to_process(self, leader, SigInfo::kernel(signal));
            }
        }
        self.notify(WaitKey::Terminal(end.id), Readiness::ALL);
    }
}

impl SyscallContext<'_> {
    pub(crate) fn open_device(&mut self, device: Device, flags: u32) -> Result<FileKind, Errno> {
        let session = self.process().session;
        let id = match device {
            Device::Console => return Ok(FileKind::Terminal(console::CONSOLE_END)),
            Device::Ptmx => return self.new_pty(),
            Device::ControllingTerminal => self.os.controlling_terminal(session).ok_or(Errno::ENXIO)?,
            Device::Pty(id) => id,
            _ => return Ok(FileKind::Device(device)),
        };
        let wants_ctty = flags & O_NOCTTY == 0 && flags & O_ACCMODE != O_WRONLY;
        let terminal = self.os.terminal(id)?;
        if terminal.is_locked || terminal.is_hung_up {
            return Err(Errno::EIO);
        }
        terminal.open_count = Some(terminal.open_count.unwrap_or(0).saturating_add(1));
        if wants_ctty {
            let _ = self.set_controlling_terminal(id, false);
        }
        Ok(FileKind::Terminal(TerminalEnd { id, is_master: false }))
    }

    /// Makes a terminal the controlling terminal. The caller must be a session leader.
    pub(crate) fn set_controlling_terminal(&mut self, id: u32, force: bool) -> Result<(), Errno> {
        let (session, group) = (self.process().session, self.process().group);
        let existing = self.os.controlling_terminal(session);
        let terminal = self.os.terminal(id)?;
        match existing {
            _ if session != self.pid => return Err(Errno::EPERM),
            Some(existing) if existing == id => {}
            None if terminal.session == 0 || force => (terminal.session, terminal.foreground_group) = (session, group),
            _ => return Err(Errno::EPERM),
        }
        Ok(())
    }

    fn new_pty(&mut self) -> Result<FileKind, Errno> {
        if self.os.terminals.len() > MAX_PTYS || self.os.vfs.is_full() {
            return Err(Errno::ENOSPC);
        }
        let id = self.os.terminals.insert(Terminal::new(true));
        let lookup = self.os.walk(self.pid, Node::File(ROOT), &path(id), false);
        let (uid, now) = (self.process().uid[1], self.os.wall_clock());
        let vfs = &mut self.os.vfs;
        let ino = vfs.add(S_IFCHR | 0o620, InodeData::Device(Device::Pty(id)), now);
        vfs.acquire(Node::File(ino));
        let inode = vfs.get_mut(ino)?;
        (inode.uid, inode.gid) = (uid, TTY_GID);
        // If a program has created another file at the path, the terminal gets no name.
        if let Some(lookup) = lookup.ok().filter(|lookup| lookup.node.is_none())
            && let Ok((directory, name)) = lookup.parent_and_name()
            && crate::vfs::writeback::volume_of(directory).is_none()
        {
            vfs.link(directory, name, ino, now)?;
        }
        let terminal = self.os.terminal(id)?;
        (terminal.ino, terminal.is_locked) = (ino, true);
        Ok(FileKind::Terminal(TerminalEnd { id, is_master: true }))
    }
}
