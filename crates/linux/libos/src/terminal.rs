//! A terminal's line discipline: what becomes of bytes that are typed, and of those that programs write.
//!
//! Invariant: both queues are bounded. Who types or writes is told how much was taken; an echo without room is lost.
//!
//! Source: termios(3): canonical and raw input, echo, the signal keys. Not here: flow control, `VLNEXT`, `VREPRINT`; who
//! is at the other end (`console`, `pty`); sessions and `ioctl` (`terminal_calls`).

use crate::arch::{get_u32, put_u32};
use crate::signal::{SIGINT, SIGQUIT, SIGTSTP};
use crate::vfs::Ino;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// Bytes that wait to be read by programs, at most.
const INPUT_MAX: usize = 4096;
/// Bytes that wait to be shown, at most.
const OUTPUT_MAX: usize = 16 << 10;

const INLCR: u32 = 0o100;
const IGNCR: u32 = 0o200;
const ICRNL: u32 = 0o400;
const IXON: u32 = 0o2000;
const OPOST: u32 = 1;
const ONLCR: u32 = 4;
const ISIG: u32 = 1;
const ICANON: u32 = 2;
const ECHO: u32 = 0o10;
const ECHOE: u32 = 0o20;
const ECHOK: u32 = 0o40;
const ECHONL: u32 = 0o100;
const NOFLSH: u32 = 0o200;
const ECHOCTL: u32 = 0o1000;
const ECHOKE: u32 = 0o4000;
const IEXTEN: u32 = 0o100_000;

const VINTR: usize = 0;
const VQUIT: usize = 1;
const VERASE: usize = 2;
const VKILL: usize = 3;
const VEOF: usize = 4;
const VTIME: usize = 5;
const VMIN: usize = 6;
const VSUSP: usize = 10;
const VEOL: usize = 11;
const VWERASE: usize = 14;

/// What a descriptor has of a terminal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct End {
    pub(crate) id: u32,
    /// The end that types, and reads what is shown.
    pub(crate) is_master: bool,
}

#[derive(Default)]
pub(crate) struct Terminal {
    /// `c_iflag`, `c_oflag`, `c_cflag`, `c_lflag`.
    flags: [u32; 4],
    keys: [u8; 19],
    /// The line being typed.
    line: Vec<u8>,
    /// What can be read.
    pub(crate) input: VecDeque<u8>,
    /// The lengths of the lines in that, if input is canonical. An empty one is read as the end.
    lines: VecDeque<usize>,
    pub(crate) output: VecDeque<u8>,
    /// There will be no more input.
    pub(crate) is_over: bool,
    /// `tcflow` has suspended output.
    pub(crate) is_stopped: bool,
    /// `struct winsize`.
    pub(crate) size: [u8; 8],
    /// The session that it controls, and the group in the foreground; 0 is none.
    pub(crate) session: u32,
    pub(crate) group: u32,
    /// Of a pseudo-terminal: its file, whether that is locked, and how often it is open, if it ever was.
    pub(crate) ino: Ino,
    pub(crate) is_locked: bool,
    pub(crate) opened: Option<u32>,
}

impl Terminal {
    /// As Linux sets a new one up; or one that passes bytes on as they are.
    pub(crate) fn new(is_cooked: bool) -> Self {
        let local = ISIG | ICANON | ECHO | ECHOE | ECHOK | ECHOCTL | ECHOKE | IEXTEN;
        Self {
            flags: if is_cooked { [ICRNL | IXON, OPOST | ONLCR, 0xbf, local] } else { [0; 4] },
            keys: [3, 28, 127, 21, 4, 0, 1, 0, 17, 19, 26, 0, 18, 15, 23, 22, 0, 0, 0],
            ..Self::default()
        }
    }

    fn has(&self, flag: u32) -> bool {
        self.flags[3] & flag != 0
    }

    /// `struct termios`.
    pub(crate) fn settings(&self) -> [u8; 36] {
        let mut bytes = [0; 36];
        self.flags.iter().enumerate().for_each(|(i, &flags)| put_u32(&mut bytes, i * 4, flags));
        bytes[17..].copy_from_slice(&self.keys);
        bytes
    }

    pub(crate) fn set(&mut self, bytes: &[u8; 36]) {
        let was_canonical = self.has(ICANON);
        self.flags = core::array::from_fn(|i| get_u32(bytes, i * 4));
        self.keys.copy_from_slice(&bytes[17..]);
        if self.has(ICANON) != was_canonical {
            // What was typed ahead stays.
            self.input.extend(self.line.drain(..));
            self.lines.clear();
            if !was_canonical && !self.input.is_empty() {
                self.lines.push_back(self.input.len());
            }
        }
    }

    pub(crate) fn forget_input(&mut self) {
        self.line.clear();
        self.input.clear();
        self.lines.clear();
    }

    /// How many bytes may be typed. A line alone never fills it, so that its end can be.
    pub(crate) fn room(&self) -> usize {
        INPUT_MAX.saturating_sub(self.input.len().max(self.lines.len()) + self.line.len())
    }

    /// Takes a key, for which there is room. Some stand for a signal.
    pub(crate) fn type_byte(&mut self, byte: u8) -> Option<u32> {
        let byte = match byte {
            b'\r' if self.flags[0] & IGNCR != 0 => return None,
            b'\r' if self.flags[0] & ICRNL != 0 => b'\n',
            b'\n' if self.flags[0] & INLCR != 0 => b'\r',
            _ => byte,
        };
        let keys = self.keys;
        let is = |key: usize| byte != 0 && keys[key] == byte;
        let signal = [(VINTR, SIGINT), (VQUIT, SIGQUIT), (VSUSP, SIGTSTP)].into_iter().find(|key| is(key.0));
        if let Some((_, signal)) = signal.filter(|_| self.has(ISIG)) {
            if !self.has(NOFLSH) {
                self.forget_input();
            }
            self.echo(byte);
            return Some(signal);
        }
        if !self.has(ICANON) {
            self.input.push_back(byte);
            self.echo(byte);
        } else if is(VERASE) {
            self.erase(self.line.len().saturating_sub(1));
        } else if is(VWERASE) {
            self.erase(self.line.trim_ascii_end().iter().rposition(|&b| b == b' ').map_or(0, |at| at + 1));
        } else if is(VKILL) {
            self.erase(0);
        } else {
            let ends = byte == b'\n' || is(VEOL) || is(VEOF);
            if !is(VEOF) && (ends || self.line.len() < INPUT_MAX - 1) {
                self.line.push(byte);
                self.echo(byte);
            }
            if ends {
                self.lines.push_back(self.line.len());
                self.input.extend(self.line.drain(..));
            }
        }
        None
    }

    fn erase(&mut self, keeps: usize) {
        if self.has(ECHO) {
            self.show(&b"\x08 \x08".repeat(self.line.len() - keeps));
        }
        self.line.truncate(keeps);
    }

    fn echo(&mut self, byte: u8) {
        if self.has(ECHO) || byte == b'\n' && self.has(ECHONL) && self.has(ICANON) {
            let is_named = byte.is_ascii_control() && !b"\n\t".contains(&byte) && self.has(ECHOCTL);
            if is_named {
                self.show(&[b'^', byte ^ 64])
            } else {
                self.show(&[byte])
            };
        }
    }

    pub(crate) fn has_input(&self) -> bool {
        !self.input.is_empty() || !self.lines.is_empty() || self.is_over
    }

    /// How long a read waits before it ends with nothing, if not for ever.
    pub(crate) fn patience_ns(&self) -> Option<u64> {
        (!self.has(ICANON) && self.keys[VMIN] == 0).then(|| u64::from(self.keys[VTIME]) * 100_000_000)
    }

    /// What a program reads. `None`: nothing there yet.
    pub(crate) fn take_input(&mut self, max: usize) -> Option<Vec<u8>> {
        if !self.has_input() {
            return None;
        }
        let mut len = max.min(self.input.len());
        if let Some(line) = self.lines.pop_front() {
            len = len.min(line);
            if len < line {
                self.lines.push_front(line - len);
            }
        }
        Some(self.input.drain(..len).collect())
    }

    pub(crate) fn can_show(&self) -> bool {
        !self.is_stopped && self.output.len() + 2 <= OUTPUT_MAX
    }

    /// Whether a new line is shown as two bytes.
    pub(crate) fn adds_returns(&self) -> bool {
        self.flags[1] & (OPOST | ONLCR) == OPOST | ONLCR
    }

    /// A program writes: how many bytes were taken.
    pub(crate) fn show(&mut self, bytes: &[u8]) -> usize {
        for (done, &byte) in bytes.iter().enumerate() {
            if !self.can_show() {
                return done;
            }
            if byte == b'\n' && self.adds_returns() {
                self.output.push_back(b'\r');
            }
            self.output.push_back(byte);
        }
        bytes.len()
    }
}
