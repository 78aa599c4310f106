//! Implements [`Stream`] for the connections of [`pollux_trust`], which has already authenticated and
//! authorized the peer.

use super::stream::{CachedTimeout, ReadHalf, Stream, WriteHalf, enable_keepalive, set_fast_keepalive};
use pollux_trust::Channel;
use std::io::{self, Read};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// One half of an authenticated connection. Both halves share the TLS session.
#[derive(Debug)]
struct TlsHalf {
    stream: Arc<pollux_trust::Stream>,
    /// The read timeout that was last set, cached to save a syscall.
    timeout: CachedTimeout,
}

impl Stream for pollux_trust::Stream {
    fn into_halves(self) -> io::Result<(Box<dyn WriteHalf>, Box<dyn ReadHalf>)> {
        enable_keepalive(&self)?;
        let stream = Arc::new(self);
        let incoming = TlsHalf { stream: stream.clone(), timeout: CachedTimeout::Unknown };
        Ok((Box::new(TlsHalf { stream, timeout: CachedTimeout::Unknown }), Box::new(incoming)))
    }

    fn channel_binding(&self) -> [u8; 32] {
        self.binding()
    }
}

impl Stream for Channel {
    fn into_halves(self) -> io::Result<(Box<dyn WriteHalf>, Box<dyn ReadHalf>)> {
        match self {
            Self::Plain(stream) => stream.into_halves(),
            Self::Trusted(stream) => stream.into_halves(),
        }
    }

    fn channel_binding(&self) -> [u8; 32] {
        match self {
            Self::Plain(stream) => Stream::channel_binding(stream),
            Self::Trusted(stream) => Stream::channel_binding(stream),
        }
    }
}

impl ReadHalf for TlsHalf {
    fn read(&mut self, buffer: &mut [u8], timeout: Option<Duration>) -> io::Result<usize> {
        if self.timeout != CachedTimeout::Set(timeout) {
            self.stream.set_read_timeout(timeout)?;
            self.timeout = CachedTimeout::Set(timeout);
        }
        (&*self.stream).read(buffer)
    }

    fn start_polling(&mut self) -> io::Result<OwnedFd> {
        // The writing half does not depend on the mode: it polls the socket itself.
        self.stream.set_nonblocking(true)?;
        self.timeout = CachedTimeout::Set(Some(Duration::ZERO));
        self.stream.as_fd().try_clone_to_owned()
    }

    fn shut_down(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    fn set_fast_keepalive(&mut self, enabled: bool) -> io::Result<()> {
        set_fast_keepalive(&*self.stream, enabled)
    }
}

impl WriteHalf for TlsHalf {
    fn write(&mut self, bytes: &[u8], timeout: Duration) -> io::Result<usize> {
        self.stream.write_with_timeout(bytes, timeout)
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.try_write(bytes)
    }

    fn flush(&mut self) -> io::Result<bool> {
        self.stream.try_flush()
    }

    fn shut_down(&mut self, how: Shutdown) {
        let _ = self.stream.shutdown(how);
    }
}
