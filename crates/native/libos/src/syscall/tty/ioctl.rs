//! The `ioctl` requests of terminals.
//!
//! Source: ioctl_tty(2).

use crate::abi::{Errno, abi_structs};
use crate::fs::file::{O_ACCMODE, O_CLOEXEC, O_NONBLOCK};
use crate::fs::vfs::Device;
use crate::ids::{TerminalEnd, visible_id};
use crate::node::Node;
use crate::syscall::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::task::signal::SIGTTOU;
use crate::tty::console::console_owner;
use crate::tty::terminal::{Terminal, Termios};
use crate::wait_queue::{Readiness, WaitKey};
use alloc::format;
use linux_raw_sys::general::{CAP_SYS_ADMIN, TCIFLUSH, TCIOFLUSH, TCION, TCOFLUSH, TCOOFF, TCOON, termio, termios2};
use linux_raw_sys::ioctl::*;

const BITS_PER_SECOND: u32 = 38400;

abi_structs! {
    struct Termios2 = termios2 {
        settings: Termios,
        speeds: [u32; 2],
    }

    /// The System V form, with the lower half of each word of flags.
    struct Termio = termio {
        flags: [u16; 4],
        discipline: u8,
        control_chars: [u8; 8],
        padding: u8,
    }
}

impl Termio {
    fn of(it: Termios) -> Self {
        let flags = [it.input, it.output, it.control, it.local].map(|flags| flags as u16);
        Self {
            flags,
            discipline: it.discipline,
            control_chars: core::array::from_fn(|i| it.control_chars[i]),
            padding: 0,
        }
    }

    fn applied_to(self, mut it: Termios) -> Termios {
        for (flags, low) in [&mut it.input, &mut it.output, &mut it.control, &mut it.local].into_iter().zip(self.flags)
        {
            *flags = *flags & !u32::from(u16::MAX) | u32::from(low);
        }
        it.control_chars[..self.control_chars.len()].copy_from_slice(&self.control_chars);
        it
    }
}

impl SyscallContext<'_> {
    /// Applies job control to the requests that change a terminal.
    fn check_job_for_request(&mut self, end: TerminalEnd, request: u32) -> Result<(), SyscallExit> {
        match request {
            TCSETS..=TCSETSF | TCSETA..=TCFLSH | TCSETS2..=TCSETSF2 | TCSBRKP => self.check_job(end, SIGTTOU),
            TIOCSPGRP => self.check_job(end, SIGTTOU).map_err(|exit| match exit {
                SyscallExit::Error(_) => Errno::ENOTTY.into(),
                other => other,
            }),
            _ => Ok(()),
        }
    }

    pub(crate) fn terminal_ioctl(&mut self, end: TerminalEnd, request: u32, arg: u64) -> SyscallResult {
        if console_owner(&self.os.context, end).is_some_and(|container| !container.is_terminal) {
            return Err(Errno::ENOTTY.into());
        }
        self.check_job_for_request(end, request)?;
        let terminal = self.os.terminals.terminal(end.id)?;
        let settings = terminal.termios();
        let size = terminal.winsize;
        match (request, arg as u32) {
            _ if terminal.is_hung_up => return Err(Errno::EIO.into()),
            (TCGETS, _) => self.write_value(arg, &settings)?,
            (TIOCGLCKTRMIOS, _) => self.write_value(arg, &Termios::default())?,
            (TCGETS2, _) => self.write_value(arg, &Termios2 { settings, speeds: [BITS_PER_SECOND; 2] })?,
            (TCSETS..=TCSETSF | TCSETS2..=TCSETSF2, _) => {
                let settings = self.read_value(arg)?;
                self.os.terminals.terminal(end.id)?.set_termios(settings);
            }
            (TCGETA, _) => self.write_value(arg, &Termio::of(settings))?,
            (TCSETA..=TCSETAF, _) => {
                let settings = self.read_value::<Termio>(arg)?.applied_to(settings);
                self.os.terminals.terminal(end.id)?.set_termios(settings);
            }
            (TIOCGWINSZ, _) => self.write_value(arg, &size)?,
            (TIOCSWINSZ, _) => {
                let size = self.read_value(arg)?;
                self.os.terminals.resize_terminal(&mut self.os.context, &mut self.os.tasks, end.id, size);
            }
            (TCFLSH, TCIFLUSH | TCIOFLUSH) if end.is_master => terminal.output.clear(),
            (TCFLSH, queue @ (TCIFLUSH | TCOFLUSH | TCIOFLUSH)) if !end.is_master => {
                if queue != TCOFLUSH {
                    terminal.flush_input();
                }
                if queue != TCIFLUSH {
                    terminal.flush_output();
                }
            }
            (TCXONC, action @ (TCOOFF | TCOON)) if !end.is_master => terminal.set_stopped(action == TCOOFF),
            // Output is delivered immediately, so there is nothing to drain.
            (TCSBRK | TCSBRKP, _) | (TCFLSH, TCOFLUSH) | (TCXONC, TCOOFF..=TCION) => {}
            (TCFLSH | TCXONC, _) => return Err(Errno::EINVAL.into()),
            (TIOCOUTQ | TIOCGETD, _) => self.write_value(arg, &0u32)?,
            (TIOCPKT, _) if end.is_master => {
                let is_on = self.read_value::<u32>(arg)? != 0;
                self.os.terminals.terminal(end.id)?.set_packet_mode(is_on);
            }
            (TIOCGPKT, _) if end.is_master => {
                let is_on = terminal.is_in_packet_mode();
                self.write_value(arg, &u32::from(is_on))?;
            }
            (TIOCGPTN, _) if end.is_master => self.write_value(arg, &(end.id - 1))?,
            (TIOCSPTLCK, _) if end.is_master => {
                self.os.terminals.terminal(end.id)?.is_locked = self.read_value::<u32>(arg)? != 0
            }
            (TIOCGPTPEER, flags) if end.is_master => {
                let node = Node::File(terminal.ino, crate::fs::mount::INTERNAL_MOUNT);
                let path = crate::tty::pty::path(end.id);
                let kind = self.open_device(Device::Pty(end.id), flags)?;
                let file = self.os.fs.open_file(
                    &mut self.os.context,
                    &self.os.tasks,
                    kind,
                    flags & (O_ACCMODE | O_NONBLOCK),
                    Some(node),
                    path,
                )?;
                return Ok(self.install_fd(file, flags & O_CLOEXEC != 0, 0)?);
            }
            _ => self.session_ioctl(end, request, arg)?,
        }
        if matches!(request, TCSETSF | TCSETAF | TCSETSF2) {
            self.os.terminals.terminal(end.id)?.flush_input();
        }
        if matches!(request, TCSETS..=TCFLSH | TCSETS2..=TCSETSF2) {
            self.os.context.notify(WaitKey::Terminal(end.id), Readiness::ALL);
            self.os.refill_terminal(end.id);
        }
        Ok(0)
    }

    fn session_ioctl(&mut self, end: TerminalEnd, request: u32, arg: u64) -> Result<(), Errno> {
        let own_session = self.process().session;
        let is_admin = self.credentials().has(CAP_SYS_ADMIN);
        let &mut Terminal { session, foreground_group, .. } = self.os.terminals.terminal(end.id)?;
        match request {
            TIOCSCTTY => self.set_controlling_terminal(end.id, is_admin && arg == 1)?,
            TIOCGPGRP if session == own_session || end.is_master => {
                self.write_value(arg, &visible_id(self.pid, foreground_group))?
            }
            TIOCGSID if session == own_session || (end.is_master && session != 0) => {
                self.write_value(arg, &visible_id(self.pid, session))?
            }
            TIOCNOTTY if session == own_session => {
                self.os.terminals.release_controlling_terminal(&mut self.os.context, &mut self.os.tasks, self.pid)
            }
            TIOCSPGRP if session == own_session => {
                let group = self.read_value::<u32>(arg)?;
                let group = self.global_id(group);
                let member =
                    self.os.tasks.processes().members_of(group).next().or_else(|| self.os.tasks.process(group));
                if member.ok_or(Errno::ESRCH)?.session != own_session {
                    return Err(Errno::EPERM);
                }
                self.os.terminals.terminal(end.id)?.foreground_group = group;
            }
            TIOCGPGRP | TIOCGSID | TIOCNOTTY | TIOCSPGRP | TIOCGPTN | TIOCSPTLCK | TIOCPKT | TIOCGPKT => {
                return Err(Errno::ENOTTY);
            }
            _ => return Err(self.refuse(&format!("{request:#x}"), Errno::ENOTTY)),
        }
        Ok(())
    }
}
