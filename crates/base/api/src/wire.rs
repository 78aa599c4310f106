//! Message framing of [`crate::Request`] and of sessions. A message is one line of JSON. If it has a payload, the line ends with a tab and
//! the payload's length in decimal, and the payload follows the newline.
//!
//! ```text
//! {"stop":{"timeout":"5s"}}\n
//! "stdout"\t5\nhello
//! {"error":{"code":"not-found","message":"cannot find db","hint":null}}\n
//! ```

use crate::error::{Error, ErrorCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, ErrorKind, Read, Write};

/// Maximum length of a line, and of a payload, in bytes. For comparison, a message may carry a system's CA bundle of
/// about 200 KiB.
const MAX_BYTES: u64 = 16 << 20;

/// What a server sends in place of any message. No other message has this form.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Failure {
    error: Error,
}

/// Tells the client that its request or its session has failed.
pub fn send_error(writer: impl Write, error: Error) -> io::Result<()> {
    send(writer, &Failure { error }, &[])
}

/// Writes one message with a single `write_all`. Fails with `InvalidData` if it contains a path that is not UTF-8.
pub fn send(mut writer: impl Write, message: &impl Serialize, payload: &[u8]) -> io::Result<()> {
    writer.write_all(&encode(message, payload)?)?;
    writer.flush()
}

/// Encodes one message with its payload.
///
/// Fails with `InvalidData` if the message contains a path that is not UTF-8.
pub fn encode(message: &impl Serialize, payload: &[u8]) -> io::Result<Vec<u8>> {
    let mut bytes = serde_json::to_vec(message)?;
    if !payload.is_empty() {
        write!(bytes, "\t{}", payload.len())?;
    }
    bytes.push(b'\n');
    bytes.extend_from_slice(payload);
    Ok(bytes)
}

/// Reads one message and its payload.
///
/// Fails with `UnexpectedEof` if the peer has closed the connection, and with `InvalidData` if the message is malformed or
/// longer than 16 MiB.
pub fn receive<T: DeserializeOwned>(reader: &mut dyn BufRead) -> io::Result<(T, Vec<u8>)> {
    let (json, payload) = receive_frame(reader)?;
    let message =
        serde_json::from_slice(json.as_bytes()).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
    Ok((message, payload))
}

/// Reads a server's next message and its payload. The inner error is the server's, or says that the message is no `T`.
///
/// Fails if the connection does, or if the framing is malformed.
pub fn receive_response<T: DeserializeOwned>(reader: &mut dyn BufRead) -> io::Result<Result<(T, Vec<u8>), Error>> {
    let (json, payload) = receive_frame(reader)?;
    if json.starts_with('{')
        && let Ok(Failure { error }) = serde_json::from_str(&json)
    {
        return Ok(Err(error));
    }
    Ok(match serde_json::from_str(&json) {
        Ok(message) => Ok((message, payload)),
        Err(error) => Err(Error::new(ErrorCode::Failed, format!("cannot parse the response: {error}"))
            .hint("use the same version of Pollux for client and server")),
    })
}

fn receive_frame(reader: &mut dyn BufRead) -> io::Result<(String, Vec<u8>)> {
    let too_long = || io::Error::new(ErrorKind::InvalidData, "the message is too long");
    let mut line = String::new();
    let read = reader.take(MAX_BYTES).read_line(&mut line)?;
    if line.pop() != Some('\n') {
        return Err(if read as u64 == MAX_BYTES { too_long() } else { ErrorKind::UnexpectedEof.into() });
    }
    let Some((json_len, length)) =
        line.rsplit_once('\t').and_then(|(json, length)| Some((json.len(), length.parse::<u64>().ok()?)))
    else {
        return Ok((line, Vec::new()));
    };
    if length > MAX_BYTES {
        return Err(too_long());
    }
    line.truncate(json_len);
    let mut payload = vec![0; length as usize];
    reader.read_exact(&mut payload)?;
    Ok((line, payload))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ExecEvent, Request};

    #[test]
    fn consecutive_messages_with_and_without_payload_round_trip() {
        let get = Request::ProbeStore { url: "a\tb\n".into() };
        let bytes = [encode(&ExecEvent::Stdout, b"1\t2\n").unwrap(), encode(&get, &[]).unwrap()].concat();
        let mut reader = &bytes[..];
        assert_eq!(receive(&mut reader).unwrap(), (ExecEvent::Stdout, b"1\t2\n".to_vec()));
        assert_eq!(receive(&mut reader).unwrap(), (get, Vec::new()));
        assert_eq!(receive::<Request>(&mut reader).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }

    #[test]
    fn response_is_a_value_or_an_error() {
        let receive_size = |bytes: &[u8]| receive_response::<u64>(&mut &*bytes).unwrap().map(|(size, _)| size);
        let error = Error::new(ErrorCode::NotFound, "cannot find db").hint("create it");
        let mut failure = Vec::new();
        send_error(&mut failure, error.clone()).unwrap();
        assert_eq!(receive_size(b"7\n"), Ok(7));
        assert_eq!(receive_size(&failure), Err(error));
        assert_eq!(receive_size(b"null\n").unwrap_err().code, ErrorCode::Failed);
    }

    #[test]
    fn truncated_and_oversized_messages_are_errors() {
        let kind = |bytes: &[u8]| receive::<ExecEvent>(&mut &*bytes).unwrap_err().kind();
        assert_eq!(kind(b"\"ok\""), ErrorKind::UnexpectedEof);
        assert_eq!(kind(b"\"stdout\"\t5\nabc"), ErrorKind::UnexpectedEof);
        assert_eq!(kind(b"\"stdout\"\t99999999999\n"), ErrorKind::InvalidData);
        assert_eq!(kind(b"garbage\n"), ErrorKind::InvalidData);
        assert_eq!(kind(&vec![b' '; MAX_BYTES as usize + 1]), ErrorKind::InvalidData);
    }
}
