//! Serves the requests to a replica or a gateway on a Unix socket.

use crate::error::{Error, ErrorCode};
use crate::request::Request;
use crate::response::Response;
use crate::wire;
use pollux_trust::ConnectionLimit;
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a client may take to send its whole request, and to read a response.
pub const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent clients. Each uses a thread and a descriptor; further clients are disconnected.
const MAX_CLIENTS: usize = 96;

/// The result of a handler. `Ok(None)` means that the handler ran a streaming session and sent its own responses.
pub type HandlerResult = Result<Option<Response>, Error>;

/// A socket that is being served. Dropping it removes the socket file.
#[derive(Debug)]
pub struct Server(PathBuf);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = pollux_fs::socket::unbind(&self.0);
    }
}

/// Serves `path` on background threads, one for each client, until the process exits.
///
/// The handler gets the request and the connection, which has no read timeout. Fails with `AddrInUse` if another process
/// serves `path`.
pub fn serve(
    path: &Path,
    handler: impl Fn(Request, &mut BufReader<&UnixStream>) -> HandlerResult + Send + Sync + 'static,
) -> io::Result<Server> {
    let listener = pollux_fs::socket::bind(path)?;
    let server = Server(path.into());
    let handler = Arc::new(handler);
    let limit = ConnectionLimit::new(MAX_CLIENTS);
    std::thread::Builder::new().name("api".into()).spawn(move || {
        pollux_fs::socket::serve(&listener, "API socket", |stream| {
            let (Some(permit), handler) = (limit.try_acquire(), handler.clone()) else { return };
            // If no thread can be spawned, the client is disconnected and may retry.
            let _ = std::thread::Builder::new().name("api-client".into()).spawn(move || {
                let _permit = permit;
                let _ = respond(&stream, &*handler);
            });
        })
    })?;
    Ok(server)
}

fn respond(
    stream: &UnixStream,
    handler: &dyn Fn(Request, &mut BufReader<&UnixStream>) -> HandlerResult,
) -> io::Result<()> {
    stream.set_write_timeout(Some(TIMEOUT))?;
    // A client sends nothing more before the first response, so this buffer holds no bytes of the session.
    let request = wire::receive(&mut BufReader::new(DeadlineReader(stream, Instant::now() + TIMEOUT)));
    stream.set_read_timeout(None)?;
    let result = match request {
        Ok((request, _)) => handler(request, &mut BufReader::new(stream)),
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            Err(Error::new(ErrorCode::InvalidRequest, format!("cannot parse the request: {error}"))
                .hint("use the same version of Pollux for client and server"))
        }
        Err(error) => return Err(error),
    };
    send_result(stream, result)
}

/// Sends what a handler has returned.
pub fn send_result(writer: impl io::Write, result: HandlerResult) -> io::Result<()> {
    match result {
        Ok(Some(response)) => response.send(writer),
        Ok(None) => Ok(()),
        Err(error) => wire::send_error(writer, error),
    }
}

/// A reader with one deadline for all reads, so that a client cannot occupy a thread by trickling bytes.
struct DeadlineReader<'a>(&'a UnixStream, Instant);

impl Read for DeadlineReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let remaining = self.1.checked_duration_since(Instant::now()).filter(|remaining| !remaining.is_zero());
        self.0.set_read_timeout(Some(remaining.ok_or(ErrorKind::TimedOut)?))?;
        self.0.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Endpoint;
    use std::io::Write;

    fn start_server() -> (tempfile::TempDir, Server) {
        let directory = tempfile::tempdir().unwrap();
        let server = serve(&directory.path().join("s"), |_, _| Ok(Some(Response::done()))).unwrap();
        (directory, server)
    }

    #[test]
    fn a_malformed_request_gets_an_error_response() {
        let (_directory, server) = start_server();
        let mut stream = UnixStream::connect(&server.0).unwrap();
        writeln!(stream, "garbage").unwrap();
        let response = wire::receive_response::<()>(&mut BufReader::new(stream)).unwrap();
        assert_eq!(response.unwrap_err().code, ErrorCode::InvalidRequest);
    }

    #[test]
    fn idle_clients_are_limited_and_release_their_threads() {
        let (_directory, server) = start_server();
        let mut idle_clients: Vec<_> = (0..=MAX_CLIENTS).map(|_| UnixStream::connect(&server.0).unwrap()).collect();
        assert_eq!(idle_clients[MAX_CLIENTS].read(&mut [0]).unwrap(), 0);
        drop(idle_clients);
        let endpoint = Endpoint::new(&server.0);
        let started = Instant::now();
        while endpoint.call(&Request::Stop { timeout: None }).is_err() {
            assert!(started.elapsed() < Duration::from_secs(20));
        }
    }
}
