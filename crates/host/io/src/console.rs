//! Guest consoles, connected to the process's terminal, a Unix socket, a file, or nothing.
//!
//! The terminal is in raw mode while the guest uses it. Dropping [`RawTerminal`] restores it; exit paths that
//! skip destructors call [`restore_terminal`]. As in QEMU, `Ctrl-A x` quits and `Ctrl-A Ctrl-A` sends one
//! `Ctrl-A`. Input from a pipe or a file is passed unchanged, as fast as the guest takes it.

use crate::console_clients::ConsoleClients;
use crate::events::EventSender;
use crate::outfile::{self, Content};
use crate::queue::{ItemKind, OutputQueue};
use pollux_replication::Event;
use pollux_types::ConsoleId;
use rustix::termios::{OptionalActions, OutputModes, Termios, tcgetattr, tcsetattr};
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Instant;

const OUTPUT_THREAD_NAME: &str = "console-out";
const ESCAPE: u8 = 1;
/// Piped input is read in pieces of this size, which the replication loop can queue.
const PIPE_CHUNK_BYTES: usize = 32 << 10;

/// The number of bytes of piped input that have not reached the guest.
type Undelivered = Arc<(Mutex<usize>, Condvar)>;

/// The host endpoint of a console.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConsoleTarget {
    /// The process's own standard input and output.
    Stdio,
    /// A unix socket at this path.
    Socket(PathBuf),
    /// Output to this file, no input.
    File(PathBuf),
    /// Output is discarded, and there is no input.
    None,
}

/// The host side of one guest console. A separate thread writes the output, because a terminal can block indefinitely
/// (a suspended laptop, a pager) and the workload must keep running.
#[derive(Debug)]
pub struct Console {
    /// Declared before `terminal`, so that the last output is written before the terminal is restored.
    queue: Option<OutputQueue>,
    clients: Option<ConsoleClients>,
    undelivered: Undelivered,
    _terminal: Option<RawTerminal>,
}

impl Console {
    /// Opens the guest's main console. Output also goes to `clients`, and input goes to `events`.
    ///
    /// If the target is [`ConsoleTarget::Stdio`], `on_eof` is sent when standard input reaches end of file.
    ///
    /// Fails if the target's socket cannot be bound, if its file is refused by [`outfile::open`], if standard output
    /// cannot be duplicated, or if a thread cannot be started.
    pub fn open(
        target: &ConsoleTarget,
        clients: ConsoleClients,
        events: &EventSender,
        on_eof: Option<Event>,
    ) -> io::Result<Self> {
        let mut terminal = None;
        let undelivered = Undelivered::default();
        let queue = match target {
            ConsoleTarget::Stdio => {
                terminal = RawTerminal::enter();
                let events = events.clone();
                let undelivered = undelivered.clone();
                let read = move || {
                    if io::stdin().is_terminal() {
                        read_terminal(&events)
                    } else {
                        read_pipe(&events, &undelivered)
                    }
                    if let Some(event) = on_eof {
                        _ = events.send(event);
                    }
                };
                std::thread::Builder::new().name("console".into()).spawn(read)?;
                // Not `io::Stdout`: a write that blocks on the terminal must not hold its lock.
                Some(spawn_writer(File::from(io::stdout().as_fd().try_clone_to_owned()?))?)
            }
            ConsoleTarget::Socket(path) => clients.serve(path, ConsoleId::Uart, events).map(|()| None)?,
            ConsoleTarget::File(path) => {
                let file = outfile::open(path, Content::Text).map_err(io::Error::other)?;
                // Truncated at the first output, so that a failed start keeps the output of the previous run.
                let mut needs_truncation = true;
                Some(OutputQueue::spawn(OUTPUT_THREAD_NAME.into(), ItemKind::Bytes, move |batch| {
                    if std::mem::take(&mut needs_truncation) {
                        let _ = outfile::truncate(&file);
                    }
                    let _ = (&file).write_all(&batch.concat());
                    true
                })?)
            }
            ConsoleTarget::None => None,
        };
        Ok(Self { queue, clients: Some(clients), undelivered, _terminal: terminal })
    }

    /// Creates a console without input whose output goes to `queue`.
    #[must_use]
    pub fn from_queue(queue: OutputQueue) -> Self {
        Self { queue: Some(queue), clients: None, undelivered: Undelivered::default(), _terminal: None }
    }

    /// Queues the guest's output, or drops it if the queue is full.
    pub fn write(&self, bytes: Vec<u8>) {
        if let Some(clients) = &self.clients {
            clients.broadcast(&bytes);
        }
        if let Some(queue) = &self.queue {
            queue.try_push(bytes);
        }
    }

    /// Records that `bytes` bytes of input have reached the guest.
    pub fn confirm_input(&self, bytes: usize) {
        let mut undelivered = self.undelivered.0.lock().unwrap_or_else(PoisonError::into_inner);
        *undelivered = undelivered.saturating_sub(bytes);
        self.undelivered.1.notify_one();
    }

    /// Closes the output queues. Queued output is still written.
    pub fn close(&mut self) {
        if let Some(client) = &self.clients {
            client.close();
        }
        if let Some(queue) = &mut self.queue {
            queue.close();
        }
    }

    /// After [`Console::close`], waits until the queued output is written, at most until `deadline`.
    pub fn wait_closed(&self, deadline: Instant) {
        if let Some(clients) = &self.clients {
            clients.wait_closed(deadline);
        }
        if let Some(queue) = &self.queue {
            _ = queue.wait_closed(deadline);
        }
    }
}

/// Spawns a queue that writes to `file`. Write errors are ignored, because a closed terminal must not stop the
/// workload.
fn spawn_writer(mut file: File) -> io::Result<OutputQueue> {
    OutputQueue::spawn(OUTPUT_THREAD_NAME.into(), ItemKind::Bytes, move |batch| {
        let _ = file.write_all(&batch.concat());
        true
    })
}

fn read_pipe(events: &EventSender, undelivered: &Undelivered) {
    let mut buffer = vec![0; PIPE_CHUNK_BYTES];
    while let Ok(len @ 1..) = io::stdin().read(&mut buffer) {
        let count = || undelivered.0.lock().unwrap_or_else(PoisonError::into_inner);
        *count() = len;
        if events.send(Event::Console { console: ConsoleId::Uart, bytes: buffer[..len].to_vec() }).is_err() {
            return;
        }
        drop(undelivered.1.wait_while(count(), |count| *count > 0));
    }
}

fn read_terminal(events: &EventSender) {
    let mut buffer = [0u8; 1024];
    let mut escaped = false;
    let mut input = io::stdin().lock();
    while let Ok(n @ 1..) = input.read(&mut buffer) {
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
        if !bytes.is_empty() && events.send(Event::Console { console: ConsoleId::Uart, bytes }).is_err() {
            return;
        }
    }
}

/// The terminal settings to restore. `Some` while the terminal is in raw mode.
static SAVED_TERMIOS: Mutex<Option<Termios>> = Mutex::new(None);

/// A guard that keeps the terminal in raw mode until it is dropped.
#[derive(Debug)]
pub struct RawTerminal(());

impl RawTerminal {
    /// Switches to raw mode. Returns `None` if standard input is not a terminal.
    #[must_use]
    pub fn enter() -> Option<Self> {
        // Newlines from Pollux's own messages still need their carriage return.
        Self::enter_with(OutputModes::OPOST | OutputModes::ONLCR)
    }

    /// Like [`Self::enter`], for the output of another terminal, which must arrive unchanged.
    #[must_use]
    pub fn enter_transparent() -> Option<Self> {
        Self::enter_with(OutputModes::empty())
    }

    fn enter_with(output_modes: OutputModes) -> Option<Self> {
        let saved = tcgetattr(rustix::stdio::stdin()).ok()?;
        let mut raw = saved.clone();
        raw.make_raw();
        raw.output_modes |= output_modes;
        *SAVED_TERMIOS.lock().unwrap_or_else(PoisonError::into_inner) = Some(saved);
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

/// Restores the terminal if it is in raw mode. Call this before exiting without running destructors.
pub fn restore_terminal() {
    if let Some(cooked) = SAVED_TERMIOS.lock().unwrap_or_else(PoisonError::into_inner).take() {
        let _ = tcsetattr(rustix::stdio::stdin(), OptionalActions::Now, &cooked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::inbox;
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    #[test]
    fn stalled_reader_does_not_block_writes() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("pipe");
        mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("create the FIFO");
        let reader = File::options().read(true).write(true).open(&path).expect("open the file");
        let console = Console::open(&ConsoleTarget::File(path), ConsoleClients::default(), &inbox().0, None)
            .expect("open the console");
        for _ in 0..64 {
            console.write(vec![b'x'; 64 * 1024]);
        }
        // The writes put 4 MiB into an unread pipe of 64 KiB, so reaching this line shows that they did not
        // block.
        drop(reader);
    }

    #[test]
    fn drop_flushes_pending_output() {
        let file = tempfile::NamedTempFile::new().expect("create a temporary file");
        let target = ConsoleTarget::File(file.path().into());
        let console = Console::open(&target, ConsoleClients::default(), &inbox().0, None).expect("open the console");
        for chunk in ["reboot: ", "Power ", "down\n"] {
            console.write(chunk.into());
        }
        drop(console);
        assert_eq!(std::fs::read_to_string(file.path()).expect("read the file"), "reboot: Power down\n");
    }
}
