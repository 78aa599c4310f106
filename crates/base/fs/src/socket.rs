//! Unix socket helpers: a `bind` that replaces only stale sockets, a `connect` with a timeout, and an accept
//! loop that survives errors. In a confined process, the [`broker`] creates and removes the sockets.

use crate::broker::{self, files::Request};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

/// Delay after a failed `accept`. Descriptors become available again when clients disconnect.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Delay between connection attempts while the server's backlog is full.
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout of the connection attempt that checks whether an existing socket is still in use.
const LIVENESS_TIMEOUT: Duration = Duration::from_millis(200);

/// Listens at `path`, replacing a stale socket. Fails if the socket is in use or `path` is another type of
/// file.
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    if broker::is_installed() {
        return Request::Bind(path.into()).get_descriptor();
    }
    match std::fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, "file exists and is not a socket"));
        }
        Ok(_) => {
            // A timeout means that a server exists and its backlog is full.
            let is_busy = |error: &io::Error| error.kind() == io::ErrorKind::TimedOut;
            if connect_within(path, LIVENESS_TIMEOUT).as_ref().map_or_else(is_busy, |_| true) {
                return Err(io::Error::new(io::ErrorKind::AddrInUse, "socket is in use by another process"));
            }
            std::fs::remove_file(path)?;
        }
        Err(_) => {}
    }
    UnixListener::bind(path)
}

/// Like [`bind`], with mode 0600.
///
/// Fails as that does.
pub fn bind_private(path: &Path) -> io::Result<UnixListener> {
    if broker::is_installed() {
        return Request::BindPrivate(path.into()).get_descriptor();
    }
    let listener = bind(path)?;
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o600))?;
    Ok(listener)
}

/// Removes the file of a socket that this process has bound. Fails as `unlink(2)` does.
pub fn unbind(path: &Path) -> io::Result<()> {
    if broker::is_installed() {
        return Request::Unbind(path.into()).send().map(drop);
    }
    if !std::fs::symlink_metadata(path)?.file_type().is_socket() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the file is not a socket"));
    }
    std::fs::remove_file(path)
}

/// Connects to a socket, retrying until `timeout` while its backlog is full. A blocking `connect` would wait
/// forever for a stopped process.
///
/// Fails with `TimedOut` if the backlog stays full, and otherwise as `connect(2)` does.
pub fn connect_within(path: &Path, timeout: Duration) -> io::Result<UnixStream> {
    if broker::is_installed() {
        return Request::Connect { path: path.into(), timeout }.get_descriptor();
    }
    let started = Instant::now();
    let address = SocketAddrUnix::new(path)?;
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    loop {
        match connect(&socket, &address) {
            Ok(()) => break,
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) if started.elapsed() < timeout => std::thread::sleep(CONNECT_RETRY_INTERVAL),
            Err(Errno::AGAIN) => return Err(io::ErrorKind::TimedOut.into()),
            Err(error) => return Err(error.into()),
        }
    }
    let stream = UnixStream::from(socket);
    stream.set_nonblocking(false)?;
    Ok(stream)
}

/// Passes each accepted connection to `handle` until the process exits. Retries after errors such as
/// `EMFILE`, and logs only the first of consecutive errors.
pub fn serve(listener: &UnixListener, name: &str, handle: impl FnMut(UnixStream)) -> ! {
    accept_loop(|| listener.accept().map(|(stream, _)| stream), name, ACCEPT_RETRY_INTERVAL, handle)
}

fn accept_loop<T>(
    mut accept: impl FnMut() -> io::Result<T>,
    name: &str,
    retry_interval: Duration,
    mut handle: impl FnMut(T),
) -> ! {
    let mut failing = false;
    loop {
        match accept() {
            Ok(stream) => {
                failing = false;
                handle(stream);
            }
            Err(error) => {
                if !std::mem::replace(&mut failing, true) {
                    tracing::warn!(%error, "cannot accept connections on the {name}; retrying");
                }
                std::thread::sleep(retry_interval);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_does_not_replace_regular_file() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("disk.img");
        std::fs::write(&path, "precious").expect("write the test file");
        let error = bind(&path).expect_err("bind over a regular file must fail").to_string();
        assert!(error.contains("not a socket"), "{error}");
        assert_eq!(std::fs::read(&path).expect("read the file"), b"precious");
    }

    #[test]
    fn bind_replaces_only_stale_socket() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("s");
        let first = bind(&path).expect("bind the socket");
        assert_eq!(bind(&path).expect_err("a second bind must fail").kind(), io::ErrorKind::AddrInUse);
        drop(first);
        // A child forked by another test shares the socket until it calls `exec`.
        let started = Instant::now();
        while let Err(error) = bind(&path) {
            assert!(started.elapsed() < Duration::from_secs(20), "stale socket was not replaced: {error}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn connect_times_out_when_backlog_is_full() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("s");
        // The listener never accepts, so its backlog fills up.
        let listener = bind(&path).expect("bind the socket");
        // The default backlog has more entries than a user's process may have descriptors.
        rustix::net::listen(&listener, 1).expect("shorten the backlog");
        let mut waiting = Vec::new();
        let started = Instant::now();
        let error = loop {
            match connect_within(&path, Duration::from_millis(50)) {
                Ok(stream) => waiting.push(stream),
                Err(error) => break error,
            }
            assert!(waiting.len() < 100, "the backlog never filled up");
        };
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(started.elapsed() < Duration::from_secs(20));
    }

    #[test]
    fn accept_loop_retries_after_errors() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let mut attempts = 0;
        let started = Instant::now();
        std::thread::spawn(move || {
            let accept = || {
                attempts += 1;
                if attempts < 4 { Err(Errno::MFILE.into()) } else { Ok(Instant::now()) }
            };
            accept_loop(accept, "test", Duration::from_millis(20), move |accepted_at| {
                let _ = sender.send(accepted_at);
                std::thread::sleep(Duration::from_secs(60));
            })
        });
        let accepted_at = receiver.recv_timeout(Duration::from_secs(20)).expect("receive before the timeout");
        assert!(
            accepted_at.saturating_duration_since(started) >= Duration::from_millis(40),
            "the loop must sleep between attempts"
        );
    }
}
