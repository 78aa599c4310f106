//! The terminal line discipline.
//!
//! Both queues are bounded. Writers learn how many bytes were accepted, and echo output that does not fit is
//! dropped.
//!
//! Source: termios(3). Canonical and raw input, echo and signal characters are implemented. Flow control by
//! characters is not. ioctl_tty(2) describes packet mode.

use crate::abi::abi_structs;
use crate::ids::Ino;
use crate::task::signal::{SIGINT, SIGQUIT, SIGTSTP};
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use linux_raw_sys::general::{
    B38400, CREAD, CS8, ECHO, ECHOCTL, ECHOE, ECHOK, ECHOKE, ECHONL, ICANON, ICRNL, IEXTEN, IGNCR, INLCR, ISIG, IXON,
    NCCS, NOFLSH, ONLCR, OPOST, TIOCPKT_DATA, TIOCPKT_DOSTOP, TIOCPKT_FLUSHREAD, TIOCPKT_FLUSHWRITE, TIOCPKT_NOSTOP,
    TIOCPKT_START, TIOCPKT_STOP, TOSTOP, VEOF, VEOL, VEOL2, VERASE, VINTR, VKILL, VLNEXT, VMIN, VQUIT, VREPRINT,
    VSTART, VSTOP, VSUSP, VTIME, VWERASE, termios, winsize,
};
use serde::{Deserialize, Serialize};

/// How much input a terminal buffers.
pub(crate) const MAX_INPUT_BYTES: usize = crate::config::CONSOLE_INPUT_BYTES;
const MAX_OUTPUT_BYTES: usize = 16 << 10;

const CONTROL_CHARS: usize = NCCS as usize;
/// `VTIME` counts tenths of a second.
const VTIME_NS: u64 = 100_000_000;

abi_structs! {
    #[derive(Serialize, Deserialize)]
    struct Termios = termios {
        input: u32,
        output: u32,
        control: u32,
        local: u32,
        discipline: u8,
        control_chars: [u8; CONTROL_CHARS],
    }

    #[derive(Serialize, Deserialize)]
    struct WindowSize = winsize {
        rows: u16,
        columns: u16,
        pixels: [u16; 2],
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Terminal {
    settings: Termios,
    /// The line being edited.
    #[serde(with = "serde_bytes")]
    line: Vec<u8>,
    /// Input that is ready to read.
    #[serde(with = "crate::serde_support::byte_queue")]
    pub(crate) input: VecDeque<u8>,
    /// Lengths of the lines in `input`, in canonical mode. An empty line reads as end of file.
    line_lengths: VecDeque<usize>,
    #[serde(with = "crate::serde_support::byte_queue")]
    pub(crate) output: VecDeque<u8>,
    /// No more input will arrive.
    pub(crate) is_hung_up: bool,
    /// `tcflow` has suspended output.
    is_stopped: bool,
    /// `VLNEXT` was the last input, so the next byte has no special meaning.
    is_next_literal: bool,
    /// In packet mode, the `TIOCPKT_*` events that the master has not read.
    packet_status: Option<u32>,
    pub(crate) winsize: WindowSize,
    /// The controlling session, or 0 for none.
    pub(crate) session: u32,
    pub(crate) foreground_group: u32,
    /// For a pseudo-terminal: its inode, its lock state, and its open count (`None` until first opened).
    pub(crate) ino: Ino,
    pub(crate) is_locked: bool,
    pub(crate) open_count: Option<u32>,
    /// The `pollux exec` session that holds the master.
    pub(crate) exec_session: Option<u64>,
}

impl Terminal {
    /// Creates a terminal with Linux's default settings, or a raw one.
    pub(crate) fn new(is_cooked: bool) -> Self {
        let local = ISIG | ICANON | ECHO | ECHOE | ECHOK | ECHOCTL | ECHOKE | IEXTEN;
        let control_chars = [3, 28, 127, 21, 4, 0, 1, 0, 17, 19, 26, 0, 18, 15, 23, 22, 0, 0, 0];
        let raw = Termios { control_chars, ..Termios::default() };
        let cooked =
            Termios { input: ICRNL | IXON, output: OPOST | ONLCR, control: B38400 | CS8 | CREAD, local, ..raw };
        Self { settings: if is_cooked { cooked } else { raw }, ..Self::default() }
    }

    fn has_lflag(&self, flag: u32) -> bool {
        self.settings.local & flag != 0
    }

    pub(crate) fn termios(&self) -> Termios {
        self.settings
    }

    pub(crate) fn set_termios(&mut self, settings: Termios) {
        let was_canonical = self.has_lflag(ICANON);
        let had_standard_flow = self.has_standard_flow_control();
        self.settings = settings;
        match (had_standard_flow, self.has_standard_flow_control()) {
            (false, true) => self.report(TIOCPKT_DOSTOP, TIOCPKT_NOSTOP),
            (true, false) => self.report(TIOCPKT_NOSTOP, TIOCPKT_DOSTOP),
            _ => {}
        }
        if self.has_lflag(ICANON) != was_canonical {
            self.is_next_literal = false;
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
        self.is_next_literal = false;
        self.report(TIOCPKT_FLUSHREAD, 0);
    }

    /// Output is delivered at once, so there is none to discard. A master in packet mode may hold some.
    pub(crate) fn flush_output(&mut self) {
        self.report(TIOCPKT_FLUSHWRITE, 0);
    }

    /// Suspends or resumes output.
    pub(crate) fn set_stopped(&mut self, is_stopped: bool) {
        match (core::mem::replace(&mut self.is_stopped, is_stopped), is_stopped) {
            (false, true) => self.report(TIOCPKT_STOP, TIOCPKT_START),
            (true, false) => self.report(TIOCPKT_START, TIOCPKT_STOP),
            _ => {}
        }
    }

    /// Returns whether background jobs may not write (`TOSTOP`).
    pub(crate) fn stops_background_writers(&self) -> bool {
        self.has_lflag(TOSTOP)
    }

    fn has_standard_flow_control(&self) -> bool {
        let chars = self.settings.control_chars;
        self.settings.input & IXON != 0 && [chars[VSTOP as usize], chars[VSTART as usize]] == *b"\x13\x11"
    }

    pub(crate) fn is_in_packet_mode(&self) -> bool {
        self.packet_status.is_some()
    }

    pub(crate) fn set_packet_mode(&mut self, is_on: bool) {
        self.packet_status = is_on.then(|| self.packet_status.unwrap_or(0));
    }

    /// In packet mode, records an event for the master, and withdraws its opposite.
    fn report(&mut self, event: u32, opposite: u32) {
        self.packet_status = self.packet_status.map(|status| status & !opposite | event);
    }

    pub(crate) fn has_packet_status(&self) -> bool {
        self.packet_status.is_some_and(|status| status != 0)
    }

    /// Takes up to `max` bytes for the master, where `max` is not 0. Returns `None` if there are none.
    pub(crate) fn take_output(&mut self, max: usize) -> Option<Vec<u8>> {
        let header = self.packet_status.as_mut().map(|status| core::mem::take(status) as u8);
        if let Some(status) = header.filter(|&status| u32::from(status) != TIOCPKT_DATA) {
            return Some([status].into());
        }
        let len = self.output.len().min(max.saturating_sub(header.iter().len()));
        (!self.output.is_empty()).then(|| header.into_iter().chain(self.output.drain(..len)).collect())
    }

    /// Returns how many input bytes fit. A single line never fills the buffer, so its terminator always fits.
    pub(crate) fn input_space(&self) -> usize {
        MAX_INPUT_BYTES.saturating_sub(self.input.len().max(self.line_lengths.len()) + self.line.len())
    }

    /// Processes one input byte, for which there must be space. Returns the signal that it generates, if any.
    pub(crate) fn receive_byte(&mut self, byte: u8) -> Option<u32> {
        if core::mem::take(&mut self.is_next_literal) {
            self.append_to_line(byte);
            return None;
        }
        let byte = match byte {
            b'\r' if self.settings.input & IGNCR != 0 => return None,
            b'\r' if self.settings.input & ICRNL != 0 => b'\n',
            b'\n' if self.settings.input & INLCR != 0 => b'\r',
            _ => byte,
        };
        let control_chars = self.settings.control_chars;
        let is_char = |key: u32| byte != 0 && control_chars[key as usize] == byte;
        let signal = [(VINTR, SIGINT), (VQUIT, SIGQUIT), (VSUSP, SIGTSTP)].into_iter().find(|key| is_char(key.0));
        if let Some((_, signal)) = signal
            && self.has_lflag(ISIG)
        {
            if !self.has_lflag(NOFLSH) {
                self.flush_input();
                self.flush_output();
            }
            self.echo(byte);
            return Some(signal);
        }
        if !self.has_lflag(ICANON) {
            self.input.push_back(byte);
            self.echo(byte);
        } else if is_char(VERASE) {
            self.erase(self.line.len().saturating_sub(1));
        } else if is_char(VLNEXT) && self.has_lflag(IEXTEN) {
            self.is_next_literal = true;
            if self.has_lflag(ECHO) && self.has_lflag(ECHOCTL) {
                self.write_output(b"^\x08");
            }
        } else if is_char(VREPRINT) && self.has_lflag(IEXTEN) && self.has_lflag(ECHO) {
            self.echo(byte);
            self.write_output(b"\n");
            for byte in self.line.clone() {
                self.echo_literal(byte);
            }
        } else if is_char(VWERASE) && self.has_lflag(IEXTEN) {
            self.erase(self.line.trim_ascii_end().iter().rposition(|&b| b == b' ').map_or(0, |at| at + 1));
        } else if is_char(VKILL) {
            self.erase(0);
        } else if byte == b'\n' || is_char(VEOL) || is_char(VEOL2) || is_char(VEOF) {
            if !is_char(VEOF) {
                self.line.push(byte);
                self.echo(byte);
            }
            self.line_lengths.push_back(self.line.len());
            self.input.extend(self.line.drain(..));
        } else {
            self.append_to_line(byte);
        }
        None
    }

    /// Drops the byte if only a terminator still fits.
    fn append_to_line(&mut self, byte: u8) {
        if self.line.len() < MAX_INPUT_BYTES - 1 {
            self.line.push(byte);
            self.echo_literal(byte);
        }
    }

    fn erase(&mut self, keep_len: usize) {
        if self.has_lflag(ECHO) {
            self.write_output(&b"\x08 \x08".repeat(self.line.len() - keep_len));
        }
        self.line.truncate(keep_len);
    }

    fn echo(&mut self, byte: u8) {
        if byte != b'\n' {
            self.echo_literal(byte);
        } else if self.has_lflag(ECHO) || (self.has_lflag(ECHONL) && self.has_lflag(ICANON)) {
            self.write_output(b"\n");
        }
    }

    /// Echoes a byte that does not end a line.
    fn echo_literal(&mut self, byte: u8) {
        if !self.has_lflag(ECHO) {
            return;
        }
        if byte.is_ascii_control() && byte != b'\t' && self.has_lflag(ECHOCTL) {
            self.write_output(&[b'^', byte ^ 64]);
        } else {
            self.write_output(&[byte]);
        }
    }

    fn has_input(&self) -> bool {
        !self.input.is_empty() || !self.line_lengths.is_empty() || self.is_hung_up
    }

    /// Returns whether the slave polls as readable. Without a timer, that takes `VMIN` bytes.
    pub(crate) fn is_readable(&self) -> bool {
        match self.read_limits() {
            (min, 0) if !self.is_hung_up && min > 1 => self.input.len() >= min,
            _ => self.has_input(),
        }
    }

    /// Returns `VMIN`, and `VTIME` in nanoseconds. A read in canonical mode acts as if they were 1 and 0.
    pub(crate) fn read_limits(&self) -> (usize, u64) {
        let [min, time] = [VMIN, VTIME].map(|index| self.settings.control_chars[index as usize]);
        if self.has_lflag(ICANON) { (1, 0) } else { (min.into(), u64::from(time) * VTIME_NS) }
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
        self.settings.output & (OPOST | ONLCR) == OPOST | ONLCR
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
