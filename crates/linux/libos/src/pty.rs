//! Pseudo-terminals: how they begin (`/dev/ptmx`), are opened (`/dev/pts/N`, `/dev/tty`) and end.
//!
//! Invariant: one has its name as long as its master is open, and its number as long as either end is.
//!
//! Source: pty(7), pts(4).

use crate::console;
use crate::errno::Errno;
use crate::file::{Kind, O_ACCMODE, O_NOCTTY, O_WRONLY, Ready};
use crate::kernel::Libos;
use crate::signal::{self, Info, SIGCONT, SIGHUP};
use crate::terminal::{End, Terminal};
use crate::turn::Turn;
use crate::vfs::{Body, Device, Node, ROOT, S_IFCHR};
use crate::waits::Key;
use alloc::format;
use alloc::vec::Vec;

/// Most pseudo-terminals of a machine.
const PTYS_MAX: usize = 256;
/// The group `tty`.
const GROUP: u32 = 5;

/// The console is terminal 0, and so `/dev/pts/0` is terminal 1.
pub(crate) fn path(id: u32) -> Vec<u8> {
    format!("/dev/pts/{}", id.saturating_sub(1)).into_bytes()
}

impl Libos {
    /// The terminal that controls a session.
    pub(crate) fn terminal_of(&self, session: u32) -> Option<u32> {
        self.terminals.iter().find(|(_, terminal)| terminal.session == session).map(|(id, _)| id)
    }

    /// A session loses its terminal, for its leader has ended or given it up.
    pub(crate) fn leave_terminal(&mut self, session: u32) {
        if let Some(terminal) = self.terminal_of(session).and_then(|id| self.terminals.get_mut(id)) {
            terminal.session = 0;
            let group = core::mem::take(&mut terminal.group);
            signal::send_group(self, group, SIGHUP);
        }
    }

    pub(crate) fn close_terminal(&mut self, end: End) {
        let Some(terminal) = self.terminals.get_mut(end.id).filter(|_| end != console::END) else { return };
        if end.is_master {
            terminal.is_over = true;
            terminal.forget_input();
        } else {
            terminal.opened = terminal.opened.map(|opened| opened.saturating_sub(1));
        }
        let (ino, leader) = (terminal.ino, terminal.session);
        if terminal.is_over && terminal.opened.unwrap_or(0) == 0 {
            self.terminals.remove(end.id);
        }
        if end.is_master {
            if let Some((folder, name)) = self.vfs.newest_name(ino) {
                let _ = self.vfs.unlink(folder, &name, self.wall_clock());
            }
            self.vfs.let_go(Node::File(ino));
            for signal in [SIGHUP, SIGCONT] {
                signal::send_process(self, leader, Info::kernel(signal));
            }
        }
        self.notify(Key::Terminal(end.id), Ready::ALL);
    }
}

impl Turn<'_> {
    /// What opening a device gives.
    pub(crate) fn open_device(&mut self, device: Device, flags: u32) -> Result<Kind, Errno> {
        let session = self.process().session;
        let id = match device {
            Device::Console => return Ok(Kind::Terminal(console::END)),
            Device::Master => return self.new_pty(),
            Device::OwnTerminal => self.os.terminal_of(session).ok_or(Errno::ENXIO)?,
            Device::Pty(id) => id,
            _ => return Ok(Kind::Device(device)),
        };
        let wants = flags & O_NOCTTY == 0 && flags & O_ACCMODE != O_WRONLY;
        let terminal = self.os.terminal(id)?;
        if terminal.is_locked || terminal.is_over {
            return Err(Errno::EIO);
        }
        terminal.opened = Some(terminal.opened.unwrap_or(0).saturating_add(1));
        if wants {
            let _ = self.take_terminal(id, false);
        }
        Ok(Kind::Terminal(End { id, is_master: false }))
    }

    /// A session's leader makes a terminal the controlling one.
    pub(crate) fn take_terminal(&mut self, id: u32, steals: bool) -> Result<(), Errno> {
        let (session, group) = (self.process().session, self.process().group);
        let before = self.os.terminal_of(session);
        let terminal = self.os.terminal(id)?;
        match before {
            _ if session != self.pid => return Err(Errno::EPERM),
            Some(before) if before == id => {}
            None if terminal.session == 0 || steals => (terminal.session, terminal.group) = (session, group),
            _ => return Err(Errno::EPERM),
        }
        Ok(())
    }

    fn new_pty(&mut self) -> Result<Kind, Errno> {
        if self.os.terminals.len() > PTYS_MAX || self.os.vfs.is_full() {
            return Err(Errno::ENOSPC);
        }
        let id = self.os.terminals.insert(Terminal::new(true));
        let place = self.os.walk(self.pid, Node::File(ROOT), &path(id), false);
        let (uid, now) = (self.process().uid[1], self.os.wall_clock());
        let vfs = &mut self.os.vfs;
        let ino = vfs.add(S_IFCHR | 0o620, Body::Device(Device::Pty(id)), now);
        vfs.hold(Node::File(ino));
        let inode = vfs.get_mut(ino)?;
        (inode.uid, inode.gid) = (uid, GROUP);
        // Where a program has put something else in its place, it goes without a name.
        if let Some(place) = place.ok().filter(|place| place.node.is_none())
            && let Ok((folder, name)) = place.entry()
            && crate::vfs::saved::volume_of(folder).is_none()
        {
            vfs.link(folder, name, ino, now)?;
        }
        let terminal = self.os.terminal(id)?;
        (terminal.ino, terminal.is_locked) = (ino, true);
        Ok(Kind::Terminal(End { id, is_master: true }))
    }
}
