//! Message framing of [`crate::Request`] and of sessions. A message is one line of JSON. If it has a payload, the line ends with a tab and
//! the payload's length in decimal, and the payload follows the newline.
//!
//! ```text
//! {"stop":{"timeout":"5s"}}\n
//! "stdout"\t5\nhello
//! ```

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, BufRead, ErrorKind, Read, Write};

/// Maximum length of a line, and of a payload, in bytes. For comparison, a message may carry a system's CA bundle of
/// about 200 KiB.
const MAX_BYTES: u64 = 16 << 20;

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
    use crate::{Request, Response};

    #[test]
    fn consecutive_messages_with_and_without_payload_round_trip() {
        let get = Request::File { name: "a\tb\n".into(), file: String::new() };
        let bytes = [encode(&Response::Stdout, b"1\t2\n").unwrap(), encode(&get, &[]).unwrap()].concat();
        let mut reader = &bytes[..];
        assert_eq!(receive(&mut reader).unwrap(), (Response::Stdout, b"1\t2\n".to_vec()));
        assert_eq!(receive(&mut reader).unwrap(), (get, Vec::new()));
        assert_eq!(receive::<Request>(&mut reader).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }

    #[test]
    fn truncated_and_oversized_messages_are_errors() {
        let kind = |bytes: &[u8]| receive::<Response>(&mut &*bytes).unwrap_err().kind();
        assert_eq!(kind(b"\"ok\""), ErrorKind::UnexpectedEof);
        assert_eq!(kind(b"\"stdout\"\t5\nabc"), ErrorKind::UnexpectedEof);
        assert_eq!(kind(b"\"stdout\"\t99999999999\n"), ErrorKind::InvalidData);
        assert_eq!(kind(b"garbage\n"), ErrorKind::InvalidData);
        assert_eq!(kind(&vec![b' '; MAX_BYTES as usize + 1]), ErrorKind::InvalidData);
    }
}
