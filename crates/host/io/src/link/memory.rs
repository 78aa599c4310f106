//! An in-memory connection between two threads, for running a link without a socket.

use super::stream::{ReadHalf, Stream, WriteHalf};
use std::collections::VecDeque;
use std::io;
use std::net::Shutdown;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Capacity of each direction, like a socket buffer.
const BUFFER_BYTES: usize = 64 * 1024;

/// One direction of the connection.
#[derive(Debug, Default)]
struct Pipe {
    state: Mutex<PipeState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct PipeState {
    bytes: VecDeque<u8>,
    write_closed: bool,
    read_closed: bool,
}

impl Pipe {
    fn state(&self) -> MutexGuard<'_, PipeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until `is_ready` holds or `timeout` expires, and returns the locked state.
    fn wait(&self, timeout: Option<Duration>, is_ready: impl Fn(&PipeState) -> bool) -> MutexGuard<'_, PipeState> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut state = self.state();
        while !is_ready(&state) {
            let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            state = match remaining {
                Some(Duration::ZERO) => return state,
                Some(remaining) => {
                    self.changed.wait_timeout(state, remaining).unwrap_or_else(PoisonError::into_inner).0
                }
                None => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
            };
        }
        state
    }

    fn close(&self, close_read: bool) {
        let mut state = self.state();
        state.write_closed = true;
        state.read_closed |= close_read;
        drop(state);
        self.changed.notify_all();
    }
}

/// One end of an in-memory connection.
#[derive(Debug)]
pub struct MemoryStream {
    incoming: Arc<Pipe>,
    outgoing: Arc<Pipe>,
}

/// The reading or writing half of a [`MemoryStream`].
#[derive(Debug)]
struct MemoryHalf {
    incoming: Arc<Pipe>,
    outgoing: Arc<Pipe>,
    is_reader: bool,
}

/// Creates a connection and returns both ends.
#[must_use]
pub fn pair() -> [MemoryStream; 2] {
    let [a, b] = [(); 2].map(|()| Arc::new(Pipe::default()));
    let second = MemoryStream { incoming: a.clone(), outgoing: b.clone() };
    [MemoryStream { incoming: b, outgoing: a }, second]
}

impl Stream for MemoryStream {
    fn into_halves(self) -> io::Result<(Box<dyn WriteHalf>, Box<dyn ReadHalf>)> {
        let half = |is_reader| {
            let incoming = self.incoming.clone();
            let outgoing = self.outgoing.clone();
            Box::new(MemoryHalf { incoming, outgoing, is_reader })
        };
        Ok((half(false), half(true)))
    }
}

impl MemoryHalf {
    fn close_both(&self) {
        self.outgoing.close(false);
        self.incoming.close(true);
    }
}

impl Drop for MemoryHalf {
    /// As with a socket, dropping the reader makes the peer's writes fail, and dropping the writer signals
    /// end of file.
    fn drop(&mut self) {
        if self.is_reader {
            self.incoming.close(true);
        } else {
            self.outgoing.close(false);
        }
    }
}

impl ReadHalf for MemoryHalf {
    fn read(&mut self, buffer: &mut [u8], timeout: Option<Duration>) -> io::Result<usize> {
        let mut state = self.incoming.wait(timeout, |state| !state.bytes.is_empty() || state.write_closed);
        if state.bytes.is_empty() {
            return if state.write_closed { Ok(0) } else { Err(io::ErrorKind::WouldBlock.into()) };
        }
        let count = buffer.len().min(state.bytes.len());
        for (slot, byte) in buffer.iter_mut().zip(state.bytes.drain(..count)) {
            *slot = byte;
        }
        drop(state);
        self.incoming.changed.notify_all();
        Ok(count)
    }

    fn shut_down(&mut self) {
        self.close_both();
    }
}

impl WriteHalf for MemoryHalf {
    fn write(&mut self, bytes: &[u8], timeout: Duration) -> io::Result<usize> {
        let is_ready = |state: &PipeState| state.bytes.len() < BUFFER_BYTES || state.write_closed || state.read_closed;
        let mut state = self.outgoing.wait(Some(timeout), is_ready);
        if state.write_closed || state.read_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let count = bytes.len().min(BUFFER_BYTES.saturating_sub(state.bytes.len()));
        if count == 0 && !bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        state.bytes.extend(&bytes[..count]);
        drop(state);
        self.outgoing.changed.notify_all();
        Ok(count)
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.write(bytes, Duration::ZERO) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            written => written,
        }
    }

    fn shut_down(&mut self, how: Shutdown) {
        if how == Shutdown::Write { self.outgoing.close(false) } else { self.close_both() }
    }
}
