//! The connections that only a primary can serve. They end when it becomes a backup, as they would if its process exited,
//! so that their clients connect to the new primary.

use super::exec::ExecSessions;
use pollux_io::console_clients::ConsoleClients;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// The sessions with the guest. Clones share them.
#[derive(Clone)]
pub(crate) struct GuestSessions {
    streams: Arc<Mutex<Vec<Weak<UnixStream>>>>,
    exec: Option<ExecSessions>,
    console_clients: ConsoleClients,
}

impl GuestSessions {
    pub(crate) fn new(exec: Option<ExecSessions>, console_clients: ConsoleClients) -> Self {
        Self { streams: Arc::default(), exec, console_clients }
    }

    fn streams(&self) -> MutexGuard<'_, Vec<Weak<UnixStream>>> {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts `stream` as a session until the result is dropped. Call this before checking the replica's role.
    pub(super) fn register(&self, stream: &UnixStream) -> io::Result<Arc<UnixStream>> {
        let stream = Arc::new(stream.try_clone()?);
        let mut streams = self.streams();
        streams.retain(|stream| stream.strong_count() > 0);
        streams.push(Arc::downgrade(&stream));
        Ok(stream)
    }

    /// Disconnects all clients. Call this after the status shows the new role.
    pub(crate) fn end_all(&self) {
        for stream in self.streams().drain(..) {
            if let Some(stream) = stream.upgrade() {
                // The client may have disconnected.
                let _ = stream.shutdown(Shutdown::Both);
            }
        }
        if let Some(exec) = &self.exec {
            exec.expect_foreign_sessions();
        }
        // A reader that returns to this host starts at the beginning of its log.
        *self.console_clients.log() = Default::default();
    }
}
