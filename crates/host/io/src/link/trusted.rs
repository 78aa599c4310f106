//! A link over a connection that may be authenticated: what [`pollux_trust`] gives, as a [`Stream`].
//!
//! Not here: who may be at the other end; who gets one of these has been told.

use super::stream::{Incoming, Outgoing, Stream, keep_alive, watch_closely};
use pollux_trust::Channel;
use std::io::{self, Read};
use std::net::Shutdown;
use std::sync::Arc;
use std::time::Duration;

/// A half of an authenticated connection. Both have the same session.
#[derive(Debug)]
struct Half {
    stream: Arc<pollux_trust::Stream>,
    /// How long a read waits, as the stream was last told.
    patience: Option<Option<Duration>>,
}

impl Stream for pollux_trust::Stream {
    fn halves(self) -> io::Result<(Box<dyn Outgoing>, Box<dyn Incoming>)> {
        keep_alive(&self)?;
        let stream = Arc::new(self);
        let incoming = Half { stream: stream.clone(), patience: None };
        Ok((Box::new(Half { stream, patience: None }), Box::new(incoming)))
    }

    fn binding(&self) -> [u8; 32] {
        self.binding()
    }
}

impl Stream for Channel {
    fn halves(self) -> io::Result<(Box<dyn Outgoing>, Box<dyn Incoming>)> {
        match self {
            Self::Plain(stream) => stream.halves(),
            Self::Trusted(stream) => stream.halves(),
        }
    }

    fn binding(&self) -> [u8; 32] {
        match self {
            Self::Plain(stream) => Stream::binding(stream),
            Self::Trusted(stream) => Stream::binding(stream),
        }
    }
}

impl Incoming for Half {
    fn read(&mut self, buffer: &mut [u8], patience: Option<Duration>) -> io::Result<usize> {
        if self.patience != Some(patience) {
            self.stream.set_read_timeout(patience)?;
            self.patience = Some(patience);
        }
        (&*self.stream).read(buffer)
    }

    fn shut_down(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    fn watch_closely(&mut self, closely: bool) -> io::Result<()> {
        watch_closely(&*self.stream, closely)
    }
}

impl Outgoing for Half {
    fn write(&mut self, bytes: &[u8], patience: Duration) -> io::Result<usize> {
        self.stream.write_within(bytes, patience)
    }

    fn offer(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.offer(bytes)
    }

    fn flush(&mut self) -> io::Result<bool> {
        self.stream.flush_now()
    }

    fn shut_down(&mut self, how: Shutdown) {
        let _ = self.stream.shutdown(how);
    }
}
