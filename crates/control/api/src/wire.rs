//! Framing. A message is one line of JSON. If it has a payload, the line ends with a tab and the payload's length in
//! decimal, and the payload follows the newline.
//!
//! ```text
//! {"get":{"name":"db"}}\n
//! "stdout"\t5\nhello
//! ```

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, BufRead, ErrorKind, Read, Write};

/// The longest line, and the longest payload, in bytes. A system's list of certificates has about 200 KiB.
const BYTES_MAX: u64 = 16 << 20;

/// Writes one message with a single `write_all`. Fails with `InvalidData` if it contains a path that is not UTF-8.
pub fn send(mut to: impl Write, message: &impl Serialize, payload: &[u8]) -> io::Result<()> {
    to.write_all(&encode(message, payload)?)?;
    to.flush()
}

/// The bytes of one message.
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
pub fn receive<T: DeserializeOwned>(from: &mut dyn BufRead) -> io::Result<(T, Vec<u8>)> {
    let (json, payload) = receive_frame(from)?;
    let message = serde_json::from_str(&json).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
    Ok((message, payload))
}

fn receive_frame(from: &mut dyn BufRead) -> io::Result<(String, Vec<u8>)> {
    let too_long = || io::Error::new(ErrorKind::InvalidData, "the message is too long");
    let mut line = String::new();
    let read = from.take(BYTES_MAX).read_line(&mut line)?;
    if line.pop() != Some('\n') {
        return Err(if read as u64 == BYTES_MAX { too_long() } else { ErrorKind::UnexpectedEof.into() });
    }
    let Some((json, length)) = line.rsplit_once('\t').and_then(|(json, n)| Some((json.len(), n.parse::<u64>().ok()?)))
    else {
        return Ok((line, Vec::new()));
    };
    if length > BYTES_MAX {
        return Err(too_long());
    }
    line.truncate(json);
    let mut payload = vec![0; length as usize];
    from.read_exact(&mut payload)?;
    Ok((line, payload))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Request, Response};

    #[test]
    fn messages_with_and_without_payload_follow_each_other() {
        let get = Request::Get { name: "a\tb\n".into() };
        let bytes = [encode(&Response::Stdout, b"1\t2\n").unwrap(), encode(&get, &[]).unwrap()].concat();
        let mut from = &bytes[..];
        assert_eq!(receive(&mut from).unwrap(), (Response::Stdout, b"1\t2\n".to_vec()));
        assert_eq!(receive(&mut from).unwrap(), (get, Vec::new()));
        assert_eq!(receive::<Request>(&mut from).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }

    #[test]
    fn truncated_and_oversized_messages_are_errors() {
        let kind = |bytes: &[u8]| receive::<Response>(&mut &*bytes).unwrap_err().kind();
        assert_eq!(kind(b"\"ok\""), ErrorKind::UnexpectedEof);
        assert_eq!(kind(b"\"stdout\"\t5\nabc"), ErrorKind::UnexpectedEof);
        assert_eq!(kind(b"\"stdout\"\t99999999999\n"), ErrorKind::InvalidData);
        assert_eq!(kind(b"garbage\n"), ErrorKind::InvalidData);
        assert_eq!(kind(&vec![b' '; BYTES_MAX as usize + 1]), ErrorKind::InvalidData);
    }
}
