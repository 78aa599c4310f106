//! The terminal line discipline.
//!
//! Both queues are bounded. Writers learn how many bytes were accepted, and echo output that does not fit is
//! dropped.
//!
//! Source: termios(3). Canonical and raw input, echo and signal characters are implemented. Flow control,
//! `VLNEXT` and `VREPRINT` are not.

use crate::arch::{get_u32, put_u32};
use crate::signal::{SIGINT, SIGQUIT, SIGTSTP};
use crate::vfs::Ino;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

const MAX_INPUT_BYTES: usize = 4096;
const MAX_OUTPUT_BYTES: usize = 16 << 10;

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

/// The master or slave end of a terminal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct TerminalEnd {
    pub(crate) id: u32,
    /// The master writes input and reads output.
    pub(crate) is_master: bool,
}

#[derive(Default)]
pub(crate) struct Terminal {
    /// `c_iflag`, `c_oflag`, `c_cflag`, `c_lflag`.
    flags: [u32; 4],
    control_chars: [u8; 19],
    /// The line being edited.
    line: Vec<u8>,
    /// Input that is ready to read.
    pub(crate) input: VecDeque<u8>,
    /// Lengths of the lines in `input`, in canonical mode. An empty line reads as end of file.
    line_lengths: VecDeque<usize>,
    pub(crate) output: VecDeque<u8>,
    /// No more input will arrive.
    pub(crate) is_hung_up: bool,
    /// `tcflow` has suspended output.
    pub(crate) is_stopped: bool,
    /// `struct winsize`.
    pub(crate) winsize: [u8; 8],
    /// The controlling session, or 0 for none.
    pub(crate) session: u32,
    pub(crate) foreground_group: u32,
    /// For a pseudo-terminal: its inode, its lock state, and its open count (`None` until first opened).
    pub(crate) ino: Ino,
    pub(crate) is_locked: bool,
    pub(crate) open_count: Option<u32>,
}

impl Terminal {
    /// Creates a terminal with Linux's default settings, or a raw one.
    pub(crate) fn new(is_cooked: bool) -> Self {
        let local = ISIG | ICANON | ECHO | ECHOE | ECHOK | ECHOCTL | ECHOKE | IEXTEN;
        Self {
            flags: if is_cooked { [ICRNL | IXON, OPOST | ONLCR, 0xbf, local] } else { [0; 4] },
            control_chars: [3, 28, 127, 21, 4, 0, 1, 0, 17, 19, 26, 0, 18, 15, 23, 22, 0, 0, 0],
            ..Self::default()
        }
    }

    fn has_lflag(&self, flag: u32) -> bool {
        self.flags[3] & flag != 0
    }

    /// Encodes a `struct termios`.
    pub(crate) fn termios(&self) -> [u8; 36] {
        let mut bytes = [0; 36];
        self.flags.iter().enumerate().for_each(|(i, &flags)| put_u32(&mut bytes, i * 4, flags));
        bytes[17..].copy_from_slice(&self.control_chars);
        bytes
    }

    pub(crate) fn set_termios(&mut self, bytes: &[u8; 36]) {
        let was_canonical = self.has_lflag(ICANON);
        self.flags = core::array::from_fn(|i| get_u32(bytes, i * 4));
        self.control_chars.copy_from_slice(&bytes[17..]);
        if self.has_lflag(ICANON) != was_canonical {
            // Keep typed-ahead input across a mode change.
            self.input.extend(self.line.drain(..));
            self.line_lengths.clear();
            if !was_canonical && !self.input.is_empty() {
                self.line_lengths.push_back(self.input.len());
            }
        }
    }

    pub(crate) fn flush_input(&mut self) {
        self.line.clear();
        self.input.clear();
        self.line_lengths.clear();
    }

    /// Returns how many input bytes fit. A single line never fills the buffer, so its terminator always fits.
    pub(crate) fn input_space(&self) -> usize {
        MAX_INPUT_BYTES.saturating_sub(self.input.len().max(self.line_lengths.len()) + self.line.len())
    }

    /// Processes one input byte, for which there must be space. Returns the signal that it generates, if any.
    pub(crate) fn receive_byte(&mut self, byte: u8) -> Option<u32> {
        let byte = match byte {
            b'\r' if self.flags[0] & IGNCR != 0 => return None,
            b'\r' if self.flags[0] & ICRNL != 0 => b'\n',
            b'\n' if self.flags[0] & INLCR != 0 => b'\r',
            _ => byte,
        };
        let control_chars = self.control_chars;
        let is_char = |key: usize| byte != 0 && control_chars[key] == byte;
        let signal = [(VINTR, SIGINT), (VQUIT, SIGQUIT), (VSUSP, SIGTSTP)].into_iter().find(|key| is_char(key.0));
        if let Some((_, signal)) = signal.filter(|_| self.has_lflag(ISIG)) {
            if !self.has_lflag(NOFLSH) {
                self.flush_input();
            }
            self.echo(byte);
            return Some(signal);
        }
        if !self.has_lflag(ICANON) {
            self.input.push_back(byte);
            self.echo(byte);
        } else if is_char(VERASE) {
            self.erase(self.line.len().saturating_sub(1));
        } else if is_char(VWERASE) {
            self.erase(self.line.trim_ascii_end().iter().rposition(|&b| b == b' ').map_or(0, |at| at + 1));
        } else if is_char(VKILL) {
            self.erase(0);
        } else {
            let ends_line = byte == b'\n' || is_char(VEOL) || is_char(VEOF);
            if !is_char(VEOF) && (ends_line || self.line.len() < MAX_INPUT_BYTES - 1) {
                self.line.push(byte);
                self.echo(byte);
            }
            if ends_line {
                self.line_lengths.push_back(self.line.len());
                self.input.extend(self.line.drain(..));
            }
        }
        None
    }

    fn erase(&mut self, keep_len: usize) {
        if self.has_lflag(ECHO) {
            self.write_output(&b"\x08 \x08".repeat(self.line.len() - keep_len));
        }
        self.line.truncate(keep_len);
    }

    fn echo(&mut self, byte: u8) {
        if self.has_lflag(ECHO) || byte == b'\n' && self.has_lflag(ECHONL) && self.has_lflag(ICANON) {
            let use_caret = byte.is_ascii_control() && !b"\n\t".contains(&byte) && self.has_lflag(ECHOCTL);
            if use_caret {
                self.write_output(&[b'^', byte ^ 64])
            } else {
                self.write_output(&[byte])
            };
        }
    }

    pub(crate) fn has_input(&self) -> bool {
        !self.input.is_empty() || !self.line_lengths.is_empty() || self.is_hung_up
    }

    /// Returns the `VTIME` read timeout, or `None` if reads block indefinitely.
    pub(crate) fn read_timeout_ns(&self) -> Option<u64> {
        (!self.has_lflag(ICANON) && self.control_chars[VMIN] == 0)
            .then(|| u64::from(self.control_chars[VTIME]) * 100_000_000)
    }

    /// Takes up to `max` input bytes. Returns `None` if the read would block.
    pub(crate) fn take_input(&mut self, max: usize) -> Option<Vec<u8>> {
        if !self.has_input() {
            return None;
        }
        let mut len = max.min(self.input.len());
        if let Some(line) = self.line_lengths.pop_front() {
            len = len.min(line);
            if len < line {
                self.line_lengths.push_front(line - len);
            }
        }
        Some(self.input.drain(..len).collect())
    }

    pub(crate) fn can_write(&self) -> bool {
        !self.is_stopped && self.output.len() + 2 <= MAX_OUTPUT_BYTES
    }

    /// Returns whether output maps NL to CR NL.
    pub(crate) fn translates_newlines(&self) -> bool {
        self.flags[1] & (OPOST | ONLCR) == OPOST | ONLCR
    }

    /// Queues output and returns the number of bytes accepted.
    pub(crate) fn write_output(&mut self, bytes: &[u8]) -> usize {
        for (done, &byte) in bytes.iter().enumerate() {
            if !self.can_write() {
                return done;
            }
            if byte == b'\n' && self.translates_newlines() {
                self.output.push_back(b'\r');
            }
            self.output.push_back(byte);
        }
        bytes.len()
    }
}
