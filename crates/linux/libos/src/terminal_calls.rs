//! Terminal syscalls: read, write, poll and `ioctl`.
//!
//! Source: ioctl_tty(2). Packet mode and `SIGTTOU` are not implemented, so background jobs may write and
//! change settings.

use crate::console;
use crate::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::file::{O_ACCMODE, O_CLOEXEC, O_NONBLOCK, Readiness};
use crate::kernel::Libos;
use crate::signal::{self, SIG_IGN, SIGTTIN, SIGWINCH};
use crate::terminal::{Terminal, TerminalEnd};
use crate::vfs::{Device, Node};
use crate::wait_queue::WaitKey;
use alloc::format;
use alloc::vec::Vec;
use pollux_types::VirtTime;

const TCGETS: u64 = 0x5401;
const TCSETS: u64 = 0x5402;
const TCSETSF: u64 = 0x5404;
/// Variants for `struct termio`, which has 16-bit flags and eight control characters.
const TCGETA: u64 = 0x5405;
const TCSETA: u64 = 0x5406;
const TCSETAF: u64 = 0x5408;
const TCSBRK: u64 = 0x5409;
const TCXONC: u64 = 0x540a;
const TCFLSH: u64 = 0x540b;
const TIOCSCTTY: u64 = 0x540e;
const TIOCGPGRP: u64 = 0x540f;
const TIOCSPGRP: u64 = 0x5410;
const TIOCOUTQ: u64 = 0x5411;
const TIOCGWINSZ: u64 = 0x5413;
const TIOCSWINSZ: u64 = 0x5414;
const TIOCNOTTY: u64 = 0x5422;
const TIOCGETD: u64 = 0x5424;
const TCSBRKP: u64 = 0x5425;
const TIOCGSID: u64 = 0x5429;
const TIOCGPTPEER: u64 = 0x5441;
const TIOCGLCKTRMIOS: u64 = 0x5456;
const TIOCGPTN: u64 = 0x8004_5430;
const TIOCSPTLCK: u64 = 0x4004_5431;
/// Variants for `struct termios2`, which appends two speed fields.
const TCGETS2: u64 = 0x802c_542a;
const TCSETS2: u64 = 0x402c_542b;
const TCSETSF2: u64 = 0x402c_542d;
/// For each byte of `struct termio`, its offset in `struct termios`.
const TERMIO_OFFSETS: [usize; 17] = [0, 1, 4, 5, 8, 9, 12, 13, 16, 17, 18, 19, 20, 21, 22, 23, 24];
const SPEED: [u8; 4] = 38400u32.to_le_bytes();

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
            self.notify(WaitKey::Terminal(end.id), Readiness::IN);
        }
        Ok(done)
    }

    pub(crate) fn terminal_ready(&self, end: TerminalEnd) -> Readiness {
        let Some(terminal) = self.terminals.get(end.id) else { return Readiness::ERR };
        let is_hung_up = terminal.is_hung_up && end != console::CONSOLE_END;
        let (reads, writes, peer_closed) = match end.is_master {
            true => (!terminal.output.is_empty(), terminal.input_space() > 0, terminal.open_count == Some(0)),
            false => (terminal.has_input(), terminal.can_write() || is_hung_up, is_hung_up),
        };
        Readiness::IN
            .when(reads)
            .union(Readiness::OUT.when(writes))
            .union(Readiness::HUP.when(peer_closed))
            .union(Readiness::ERR.when(is_hung_up))
    }

    /// Returns the number of readable bytes (`FIONREAD`).
    pub(crate) fn terminal_readable_bytes(&self, end: TerminalEnd) -> usize {
        self.terminals.get(end.id).map_or(0, |entry| if end.is_master { entry.output.len() } else { entry.input.len() })
    }
}

impl SyscallContext<'_> {
    /// Returns `None` if the read would block.
    pub(crate) fn read_terminal(&mut self, end: TerminalEnd, max: usize) -> Result<Option<Vec<u8>>, SyscallExit> {
        let (session, group) = (self.process().session, self.process().group);
        let terminal = self.os.terminal(end.id)?;
        if !end.is_master && terminal.session == session && terminal.foreground_group != group && !terminal.is_hung_up {
            // A background job stops until it moves to the foreground.
            if self.process().action(SIGTTIN).handler == SIG_IGN || self.task().signal_mask & signal::bit(SIGTTIN) != 0
            {
                return Err(Errno::EIO.into());
            }
            signal::send_to_group(self.os, group, SIGTTIN);
            return Err(self.block_on(WaitKey::Terminal(end.id)));
        }
        let data = match (end.is_master, terminal.output.len()) {
            (false, _) => terminal.take_input(max),
            (true, 0) if terminal.open_count == Some(0) => return Err(Errno::EIO.into()),
            (true, 0) => return Ok(None),
            (true, len) => Some(terminal.output.drain(..len.min(max)).collect()),
        };
        if data.is_some() {
            self.os.notify(WaitKey::Terminal(end.id), Readiness::OUT);
        } else if let Some(ns) = terminal.read_timeout_ns() {
            if ns == 0 || self.task().progress.timed_out {
                return Ok(Some(Vec::new()));
            }
            self.set_wait_deadline(VirtTime(self.os.now.0.saturating_add(ns)));
        }
        Ok(data)
    }

    pub(crate) fn terminal_ioctl(&mut self, end: TerminalEnd, request: u64, arg: u64) -> SyscallResult {
        if end == console::CONSOLE_END && !self.os.config.is_terminal {
            return Err(Errno::ENOTTY.into());
        }
        let terminal = self.os.terminal(end.id)?;
        let (settings, mut size, group) = (terminal.termios(), terminal.winsize, terminal.foreground_group);
        match (request, arg as u32) {
            _ if terminal.is_hung_up => return Err(Errno::EIO.into()),
            (TCGETS, _) => self.write(arg, &settings)?,
            (TIOCGLCKTRMIOS, _) => self.write(arg, &[0; 36])?,
            (TCGETS2, _) => self.write(arg, &[&settings[..], &SPEED, &SPEED].concat())?,
            (TCSETS..=TCSETSF | TCSETS2..=TCSETSF2, _) => {
                let mut settings = [0; 36];
                self.read_into(arg, &mut settings)?;
                self.os.terminal(end.id)?.set_termios(&settings);
            }
            (TCGETA, _) => self.write(arg, &TERMIO_OFFSETS.map(|at| settings[at]))?,
            (TCSETA..=TCSETAF, _) => {
                let mut settings = settings;
                TERMIO_OFFSETS
                    .iter()
                    .zip(self.read(arg, TERMIO_OFFSETS.len())?)
                    .for_each(|(&at, byte)| settings[at] = byte);
                self.os.terminal(end.id)?.set_termios(&settings);
            }
            (TIOCGWINSZ, _) => self.write(arg, &size)?,
            (TIOCSWINSZ, _) => {
                self.read_into(arg, &mut size)?;
                if core::mem::replace(&mut self.os.terminal(end.id)?.winsize, size) != size {
                    signal::send_to_group(self.os, group, SIGWINCH);
                }
            }
            (TCFLSH, 0 | 2) if end.is_master => terminal.output.clear(),
            (TCFLSH, 0 | 2) => terminal.flush_input(),
            (TCXONC, action @ (0 | 1)) if !end.is_master => terminal.is_stopped = action == 0,
            // Output is delivered immediately, so there is nothing to drain.
            (TCSBRK | TCSBRKP, _) | (TCFLSH, 1) | (TCXONC, 0..=3) => {}
            (TCFLSH | TCXONC, _) => return Err(Errno::EINVAL.into()),
            (TIOCOUTQ | TIOCGETD, _) => self.write_u32(arg, 0)?,
            (TIOCGPTN, _) if end.is_master => self.write_u32(arg, end.id - 1)?,
            (TIOCSPTLCK, _) if end.is_master => self.os.terminal(end.id)?.is_locked = self.read_u32(arg)? != 0,
            (TIOCGPTPEER, flags) if end.is_master => {
                let (node, path) = (Node::File(terminal.ino), crate::pty::path(end.id));
                let kind = self.open_device(Device::Pty(end.id), flags)?;
                let file = self.os.open_file(kind, flags & (O_ACCMODE | O_NONBLOCK), Some(node), path)?;
                return Ok(self.install_fd(file, flags & O_CLOEXEC != 0, 0)?);
            }
            _ => self.session_ioctl(end, request, arg)?,
        }
        if matches!(request, TCSETSF | TCSETAF | TCSETSF2) {
            self.os.terminal(end.id)?.flush_input();
        }
        if matches!(request, TCSETS..=TCFLSH | TCSETS2..=TCSETSF2) {
            self.os.notify(WaitKey::Terminal(end.id), Readiness::ALL);
        }
        Ok(0)
    }

    fn session_ioctl(&mut self, end: TerminalEnd, request: u64, arg: u64) -> Result<(), Errno> {
        let (own_session, is_root) = (self.process().session, self.process().uid[1] == 0);
        let &mut Terminal { session, foreground_group, .. } = self.os.terminal(end.id)?;
        match request {
            TIOCSCTTY => self.set_controlling_terminal(end.id, is_root && arg == 1)?,
            TIOCGPGRP if session == own_session || end.is_master => self.write_u32(arg, foreground_group)?,
            TIOCGSID if session == own_session || end.is_master && session != 0 => self.write_u32(arg, session)?,
            TIOCNOTTY if session == own_session => self.os.release_controlling_terminal(self.pid),
            TIOCSPGRP if session == own_session => {
                let group = self.read_u32(arg)?;
                let member = self.os.processes.values().find(|entry| entry.group == group || entry.id == group);
                if member.ok_or(Errno::ESRCH)?.session != own_session {
                    return Err(Errno::EPERM);
                }
                self.os.terminal(end.id)?.foreground_group = group;
            }
            TIOCGPGRP | TIOCGSID | TIOCNOTTY | TIOCSPGRP | TIOCGPTN | TIOCSPTLCK => {
                return Err(Errno::ENOTTY);
            }
            _ => {
                self.report_unsupported(format!("ioctl({request:#x})"), [0, request, arg, 0, 0, 0]);
                return Err(Errno::ENOTTY);
            }
        }
        Ok(())
    }
}
