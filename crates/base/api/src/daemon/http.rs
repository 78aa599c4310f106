//! The client side of HTTP/1.1 (RFC 9112) as a daemon speaks it: one request per connection, JSON responses with a
//! length, and upgrades to the session protocol of [`crate::wire`].
//!
//! HTTP libraries without an async runtime do not hand over the connection after an upgrade.

use super::{Remote, WriteArchive};
use crate::client::{Connection, unreachable_error};
use crate::error::{Error, ErrorCode};
use serde::de::DeserializeOwned;
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// The value of the `Upgrade` header that turns a connection into a session with a replica.
pub const SESSION_PROTOCOL: &str = "pollux-session";
/// The longest JSON body of a request, in bytes.
pub const MAX_JSON_BYTES: usize = 2 << 20;
/// The longest head and the longest body of a response, in bytes.
const MAX_HEAD_BYTES: u64 = 16 << 10;
const MAX_BODY_BYTES: u64 = 256 << 20;
const MAX_HEADERS: usize = 32;
const CHUNK_BYTES: usize = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub(super) enum Transport {
    Unix(PathBuf),
    Tls(Remote),
}

pub(super) enum Body<'a> {
    None,
    Json(Vec<u8>),
    Tar(WriteArchive<'a>),
}

/// The method and the target of a request.
type RequestLine<'a> = (&'a str, &'a str);

/// Writes each call as one chunk (RFC 9112, 7.1), and remembers whether the connection has failed.
struct ChunkedWriter<'a> {
    stream: &'a UnixStream,
    has_failed: bool,
}

impl Write for ChunkedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !bytes.is_empty() {
            let size = format!("{:x}\r\n", bytes.len());
            let result = [size.as_bytes(), bytes, b"\r\n"].into_iter().try_for_each(|part| self.stream.write_all(part));
            result.inspect_err(|_| self.has_failed = true)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends a request. Fails only if the archive cannot be written: a server that stops reading has usually sent the
/// reason, and otherwise the read of the response reports the failure.
fn send(mut stream: &UnixStream, head: &str, body: Body<'_>) -> io::Result<()> {
    let _ = match body {
        Body::None => stream.write_all(format!("{head}\r\n").as_bytes()),
        Body::Json(json) => {
            let head = format!("{head}Content-Type: application/json\r\nContent-Length: {}\r\n\r\n", json.len());
            stream.write_all(&[head.as_bytes(), &json].concat())
        }
        Body::Tar(write_archive) => {
            let head = format!("{head}Content-Type: application/x-tar\r\nTransfer-Encoding: chunked\r\n\r\n");
            let _ = stream.write_all(head.as_bytes());
            let mut writer = BufWriter::with_capacity(CHUNK_BYTES, ChunkedWriter { stream, has_failed: false });
            match write_archive(&mut writer).and_then(|()| writer.flush()) {
                Err(error) if !writer.get_ref().has_failed => return Err(error),
                _ => stream.write_all(b"0\r\n\r\n"),
            }
        }
    };
    Ok(())
}

/// Reads a response, and returns its status code and its body.
fn receive(reader: &mut impl BufRead) -> io::Result<(u16, Vec<u8>)> {
    let invalid = || io::Error::new(ErrorKind::InvalidData, "the response is not that of a Pollux daemon");
    let mut head = Vec::new();
    let mut limited = reader.take(MAX_HEAD_BYTES);
    while !head.ends_with(b"\r\n\r\n") {
        if limited.read_until(b'\n', &mut head)? == 0 {
            return Err(if head.is_empty() { ErrorKind::UnexpectedEof.into() } else { invalid() });
        }
    }
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let status = response.parse(&head).ok().and(response.code).ok_or_else(invalid)?;
    let length = match response.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length")) {
        Some(header) => String::from_utf8_lossy(header.value).parse().ok().filter(|length| *length <= MAX_BODY_BYTES),
        None => Some(0),
    };
    let length = length.ok_or_else(invalid)?;
    let mut body = Vec::new();
    match reader.take(length).read_to_end(&mut body)? as u64 == length {
        true => Ok((status, body)),
        false => Err(ErrorKind::UnexpectedEof.into()),
    }
}

/// Entry point for fuzzing: reads `bytes` as a response.
#[doc(hidden)]
pub fn fuzz_response(mut bytes: &[u8]) {
    let _ = receive(&mut bytes);
}

fn unexpected_response(peer: &str, cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::Failed, format!("cannot use the response of {peer}: {cause}"))
        .hint("use the same version of Pollux for client and server")
}

impl Transport {
    /// Returns the connection, the name of the server, and the headers that every request has.
    fn connect(&self, timeout: Duration) -> Result<(UnixStream, String, String), Error> {
        match self {
            Self::Tls(remote) => remote.connect(),
            Self::Unix(socket) => {
                let peer = socket.display().to_string();
                let stream = pollux_fs::socket::connect_within(socket, timeout).map_err(|error| {
                    unreachable_error(&peer, &error).hint(match error.kind() {
                        ErrorKind::PermissionDenied => "run the command as root, or as the daemon's user",
                        _ => "if the daemon is not running, start it with `pollux serve daemon --detach`",
                    })
                })?;
                Ok((stream, peer, "Host: localhost\r\n".into()))
            }
        }
    }

    /// Sends a request. Returns the status code and the body of a response that is no error.
    pub(super) fn exchange(
        &self,
        (method, target): RequestLine<'_>,
        (headers, body): (&str, Body<'_>),
        timeout: Option<Duration>,
    ) -> Result<(u16, Vec<u8>, Connection), Error> {
        let (stream, peer, common_headers) = self.connect(timeout.unwrap_or(CONNECT_TIMEOUT))?;
        stream.set_read_timeout(timeout).map_err(|error| unreachable_error(&peer, &error))?;
        let head = format!("{method} {target} HTTP/1.1\r\n{common_headers}{headers}");
        send(&stream, &head, body).map_err(|error| Error::without_hint(&error))?;
        let mut reader = BufReader::new(stream);
        match receive(&mut reader).map_err(|error| unreachable_error(&peer, &error))? {
            (status @ ..300, body) => Ok((status, body, Connection { reader, peer })),
            (status, body) => Err(serde_json::from_slice(&body)
                .unwrap_or_else(|_| unexpected_response(&peer, format_args!("HTTP status {status}")))),
        }
    }

    /// Sends a request, and parses the JSON in the response. An empty body counts as `null`.
    pub(super) fn call<T: DeserializeOwned>(
        &self,
        line: RequestLine<'_>,
        body: Body<'_>,
        timeout: Option<Duration>,
    ) -> Result<T, Error> {
        let (_, body, Connection { peer, .. }) = self.exchange(line, ("", body), timeout)?;
        serde_json::from_slice(if body.is_empty() { b"null" } else { &body })
            .map_err(|error| unexpected_response(&peer, error))
    }

    /// Switches the connection to the framing of [`crate::wire`]. The response is the next message.
    pub(super) fn upgrade(
        &self,
        line: RequestLine<'_>,
        body: Body<'_>,
        timeout: Option<Duration>,
    ) -> Result<Connection, Error> {
        let headers = format!("Connection: Upgrade\r\nUpgrade: {SESSION_PROTOCOL}\r\n");
        match self.exchange(line, (&headers, body), timeout)? {
            (101, _, connection) => Ok(connection),
            (status, _, connection) => Err(unexpected_response(&connection.peer, format_args!("HTTP status {status}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_leaves_the_bytes_of_a_session_unread() {
        let mut bytes = &b"HTTP/1.1 101 Switching Protocols\r\nupgrade: x\r\n\r\n\"ok\"\n"[..];
        assert_eq!((receive(&mut bytes).unwrap(), bytes), ((101, Vec::new()), &b"\"ok\"\n"[..]));
    }

    #[test]
    fn truncated_and_oversized_responses_are_errors() {
        let kind = |bytes: &[u8]| receive(&mut &*bytes).unwrap_err().kind();
        assert_eq!(kind(b""), ErrorKind::UnexpectedEof);
        assert_eq!(kind(b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nabc"), ErrorKind::UnexpectedEof);
        assert_eq!(kind(b"HTTP/1.1 200 OK\r\ncontent-length: 99999999999\r\n\r\n"), ErrorKind::InvalidData);
        assert_eq!(kind(b"SSH-2.0\r\n\r\n"), ErrorKind::InvalidData);
        assert_eq!(kind(&[b'a'; 100_000]), ErrorKind::InvalidData);
    }
}
