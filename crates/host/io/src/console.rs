//! Consoles: the process's own terminal, a unix socket that anybody may attach to, a file, or nowhere.
//!
//! The terminal is put into raw mode while it is the guest's, and given back on every way out ([`RawTerminal`]'s
//! `Drop`, [`restore_terminal`] where nothing is dropped). `Ctrl-A x` leaves, as in QEMU; `Ctrl-A Ctrl-A` sends one
//! `Ctrl-A`.

use crate::events::EventSender;
use crate::outfile::{self, Content};
use crate::queue::{OutputQueue, Unit};
use crate::viewers::Viewers;
use pollux_replica::Event;
use pollux_types::ConsoleId;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

/// The name of a thread that writes what a guest said.
const THREAD: &str = "console-out";
const ESCAPE: u8 = 1;

/// Where a console goes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConsoleTarget {
    /// The process's own standard input and output.
    Stdio,
    /// A unix socket at this path.
    Socket(PathBuf),
    /// Output to this file, no input.
    File(PathBuf),
    /// Nowhere.
    None,
}

/// The host's end of one guest console. What the guest writes leaves through a thread of its own: a terminal may
/// stand still for any time (a laptop sleeps, a pager waits), and the VM must not stand still with it.
#[derive(Debug)]
pub struct Console {
    /// Declared before `terminal`, so that the last output is written before the terminal is restored.
    queue: Option<OutputQueue>,
    viewers: Option<Viewers>,
    _terminal: Option<RawTerminal>,
}

impl Console {
    /// Opens the guest's main console. Output also goes to `viewers`, and input goes to `events`.
    ///
    /// `on_eof` is sent when the standard input ends, if that is the target.
    pub fn open(
        target: &ConsoleTarget,
        viewers: Viewers,
        events: &EventSender,
        on_eof: Option<Event>,
    ) -> io::Result<Self> {
        let mut terminal = None;
        let queue = match target {
            ConsoleTarget::Stdio => {
                terminal = RawTerminal::enter();
                let events = events.clone();
                let read = move || read_stdin(ConsoleId::Uart, &events, on_eof);
                std::thread::Builder::new().name("console".into()).spawn(read)?;
                // Not `io::Stdout`: a write that blocks on the terminal must not hold its lock.
                Some(write_to(File::from(io::stdout().as_fd().try_clone_to_owned()?))?)
            }
            ConsoleTarget::Socket(path) => viewers.serve(path, ConsoleId::Uart, events).map(|()| None)?,
            ConsoleTarget::File(path) => {
                let file = outfile::open(path, Content::Text).map_err(io::Error::other)?;
                // Truncated at the first output, so that a failed start keeps the output of the previous run.
                let mut is_old = true;
                Some(OutputQueue::spawn(THREAD.into(), Unit::Bytes, move |batch| {
                    if std::mem::take(&mut is_old) {
                        let _ = outfile::empty(&file);
                    }
                    let _ = (&file).write_all(&batch.concat());
                    true
                })?)
            }
            ConsoleTarget::None => None,
        };
        Ok(Self { queue, viewers: Some(viewers), _terminal: terminal })
    }

    /// A console without input whose output goes to `queue`.
    #[must_use]
    pub fn through(queue: OutputQueue) -> Self {
        Self { queue: Some(queue), viewers: None, _terminal: None }
    }

    /// Queues the guest's output, or drops it if the queue is full.
    pub fn write(&self, bytes: Vec<u8>) {
        self.viewers.iter().for_each(|viewers| viewers.show(&bytes));
        if let Some(queue) = &self.queue {
            queue.offer(bytes);
        }
    }

    /// Announces that no more output follows.
    pub fn close(&mut self) {
        self.viewers.iter().for_each(Viewers::close);
        self.queue.iter_mut().for_each(OutputQueue::close);
    }

    /// After [`Console::close`], waits until the queued output is written, at most until `deadline`.
    pub fn wait_closed(&self, deadline: Instant) {
        self.viewers.iter().for_each(|viewers| viewers.wait_closed(deadline));
        self.queue.iter().for_each(|queue| _ = queue.wait_closed(deadline));
    }
}

/// A terminal that is gone is no reason to stop a VM, so errors are dropped.
fn write_to(mut file: File) -> io::Result<OutputQueue> {
    OutputQueue::spawn(THREAD.into(), Unit::Bytes, move |batch| {
        let _ = file.write_all(&batch.concat());
        true
    })
}

fn read_stdin(id: ConsoleId, events: &EventSender, on_eof: Option<Event>) {
    let mut buffer = [0u8; 1024];
    let mut escaped = false;
    let mut input = io::stdin().lock();
    while let Ok(n) = input.read(&mut buffer) {
        if n == 0 {
            if let Some(event) = on_eof {
                let _ = events.send(event);
            }
            return;
        }
        let mut bytes = Vec::with_capacity(n);
        for &byte in &buffer[..n] {
            match (escaped, byte) {
                (true, b'x') => {
                    let _ = events.send(Event::Stop);
                    return;
                }
                (false, ESCAPE) => escaped = true,
                _ => {
                    escaped = false;
                    bytes.push(byte);
                }
            }
        }
        if !bytes.is_empty() && events.send(Event::Console { console: id, bytes }).is_err() {
            return;
        }
    }
}

/// The terminal's settings from before raw mode, while it is in raw mode.
static COOKED: Mutex<Option<Termios>> = Mutex::new(None);

/// The terminal in raw mode, given back when dropped.
#[derive(Debug)]
pub struct RawTerminal(());

impl RawTerminal {
    /// Raw mode, if standard input is a terminal.
    #[must_use]
    pub fn enter() -> Option<Self> {
        let saved = tcgetattr(rustix::stdio::stdin()).ok()?;
        let mut raw = saved.clone();
        raw.make_raw();
        // Newlines from Pollux's own messages still need their carriage return.
        raw.output_modes |= rustix::termios::OutputModes::OPOST | rustix::termios::OutputModes::ONLCR;
        *COOKED.lock().unwrap_or_else(PoisonError::into_inner) = Some(saved);
        let this = Self(());
        tcsetattr(rustix::stdio::stdin(), OptionalActions::Now, &raw).ok()?;
        Some(this)
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// Gives the terminal back if it is in raw mode: for whoever ends the process without dropping anything.
pub fn restore_terminal() {
    if let Some(cooked) = COOKED.lock().unwrap_or_else(PoisonError::into_inner).take() {
        let _ = tcsetattr(rustix::stdio::stdin(), OptionalActions::Now, &cooked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::inbox;
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    #[test]
    fn a_reader_that_stands_still_does_not_hold_the_guest_up() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("pipe");
        mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a pipe");
        let reader = File::options().read(true).write(true).open(&path).expect("open");
        let console = Console::open(&ConsoleTarget::File(path), Viewers::default(), &inbox().0, None)
            .expect("a console");
        for _ in 0..64 {
            console.write(vec![b'x'; 64 * 1024]);
        }
        // 4 MiB into a pipe of 64 KiB that nobody reads: whoever gets here has not waited for the reader.
        drop(reader);
    }

    #[test]
    fn the_last_words_are_shown_before_the_console_goes() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let target = ConsoleTarget::File(file.path().into());
        let console = Console::open(&target, Viewers::default(), &inbox().0, None).expect("a console");
        for word in ["reboot: ", "Power ", "down\n"] {
            console.write(word.into());
        }
        drop(console);
        assert_eq!(std::fs::read_to_string(file.path()).expect("there"), "reboot: Power down\n");
    }
}
