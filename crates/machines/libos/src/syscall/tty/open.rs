//! Opening terminals and other devices.
//!
//! Source: pts(4), tty(4).

use crate::abi::Errno;
use crate::fs::file::{FileKind, O_ACCMODE, O_NOCTTY, O_WRONLY};
use crate::fs::vfs::{Device, InodeData, Node, ROOT, S_IFCHR};
use crate::ids::TerminalEnd;
use crate::syscall::context::SyscallContext;
use crate::tty::console;
use crate::tty::pty::path;
use crate::tty::terminal::Terminal;

const MAX_PTYS: usize = 256;
const TTY_GID: u32 = 5;

impl SyscallContext<'_> {
    pub(crate) fn open_device(&mut self, device: Device, flags: u32) -> Result<FileKind, Errno> {
        let session = self.process().session;
        let id = match device {
            Device::Console => return Ok(FileKind::Terminal(console::CONSOLE_END)),
            Device::OrbitPort => return self.os.open_orbit_port(),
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
        let session = self.process().session;
        let group = self.process().group;
        let existing = self.os.controlling_terminal(session);
        let terminal = self.os.terminal(id)?;
        match existing {
            _ if session != self.pid => return Err(Errno::EPERM),
            Some(existing) if existing == id => {}
            None if terminal.session == 0 || force => {
                terminal.session = session;
                terminal.foreground_group = group;
            }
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
        let uid = self.credentials().uid().effective;
        let now = self.os.wall_clock();
        let vfs = &mut self.os.vfs;
        let ino = vfs.add(S_IFCHR | 0o620, InodeData::Device(Device::Pty(id)), now);
        vfs.acquire(Node::File(ino));
        let inode = vfs.get_mut(ino)?;
        inode.uid = uid;
        inode.gid = TTY_GID;
        // If a program has created another file at the path, the terminal gets no name.
        if let Some(lookup) = lookup.ok().filter(|lookup| lookup.node.is_none())
            && let Ok((directory, name)) = lookup.parent_and_name()
            && crate::fs::volume::volume_of(directory).is_none()
        {
            vfs.link(directory, name, ino, now)?;
        }
        let terminal = self.os.terminal(id)?;
        terminal.ino = ino;
        terminal.is_locked = true;
        Ok(FileKind::Terminal(TerminalEnd { id, is_master: true }))
    }
}
