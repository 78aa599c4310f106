//! Opening terminals and other devices.
//!
//! Source: pts(4), tty(4).

use crate::abi::Errno;
use crate::fs::file::{FileKind, O_ACCMODE, O_NOCTTY, O_WRONLY};
use crate::fs::vfs::Device;
use crate::ids::{TerminalEnd, container_of};
use crate::syscall::context::SyscallContext;
use crate::tty::console;

impl SyscallContext<'_> {
    pub(crate) fn open_device(&mut self, device: Device, flags: u32) -> Result<FileKind, Errno> {
        let session = self.process().session;
        let id = match device {
            Device::Console => return Ok(FileKind::Terminal(console::console_end(container_of(self.pid)))),
            Device::OrbitPort => return self.os.fs.open_orbit_port(),
            Device::Ptmx => {
                return Ok(FileKind::Terminal(TerminalEnd::master(self.os.terminals.create_pty(
                    &self.os.context,
                    &self.os.tasks,
                    &mut self.os.fs,
                    self.pid,
                )?)));
            }
            Device::ControllingTerminal => self.os.terminals.controlling_terminal(session).ok_or(Errno::ENXIO)?,
            Device::Pty(id) => id,
            _ => return Ok(FileKind::Device(device)),
        };
        let wants_ctty = flags & O_NOCTTY == 0 && flags & O_ACCMODE != O_WRONLY;
        let terminal = self.os.terminals.terminal(id)?;
        if terminal.is_locked || terminal.is_hung_up {
            return Err(Errno::EIO);
        }
        terminal.open_count = Some(terminal.open_count.unwrap_or(0).saturating_add(1));
        if wants_ctty {
            let _ = self.set_controlling_terminal(id, false);
        }
        Ok(FileKind::Terminal(TerminalEnd::slave(id)))
    }

    /// Makes a terminal the controlling terminal. The caller must be a session leader.
    pub(crate) fn set_controlling_terminal(&mut self, id: u32, force: bool) -> Result<(), Errno> {
        let session = self.process().session;
        let group = self.process().group;
        let existing = self.os.terminals.controlling_terminal(session);
        let terminal = self.os.terminals.terminal(id)?;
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
}
