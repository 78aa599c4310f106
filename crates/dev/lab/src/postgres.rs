//! A minimal PostgreSQL client: the start-up and simple queries of protocol 3.0. See *Message Flow* in the PostgreSQL
//! manual.

use anyhow::Result;
use std::io::{BufReader, Read, Write};
use std::net::TcpStream;

/// The protocol version and the user.
const STARTUP_MESSAGE: &[u8] = b"\0\x03\0\0user\0postgres\0\0";
/// In a `DataRow`, the value of the first column follows the number of columns and its own length.
const FIRST_VALUE_OFFSET: usize = 6;

/// The fields of an `ErrorResponse`, separated by spaces. Each starts with the letter of its type.
#[derive(Debug)]
pub struct ErrorResponse(pub String);

impl std::fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PostgreSQL has responded with {}", self.0)
    }
}

impl std::error::Error for ErrorResponse {}

/// A session of the user `postgres`.
pub struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Logs in without a password.
    pub fn open(stream: TcpStream) -> Result<Self> {
        let mut connection = Self(BufReader::new(stream));
        connection.call(b"", STARTUP_MESSAGE)?;
        Ok(connection)
    }

    /// Returns the value of the last row, which must have one column. Fails with an `io::Error` or an
    /// [`ErrorResponse`].
    pub fn query(&mut self, sql: &str) -> Result<String> {
        self.call(b"Q", format!("{sql}\0").as_bytes())
    }

    /// Sends one message, and reads up to `ReadyForQuery`.
    fn call(&mut self, kind: &[u8], body: &[u8]) -> Result<String> {
        let length = u32::try_from(body.len() + 4)?;
        self.0.get_mut().write_all(&[kind, &length.to_be_bytes(), body].concat())?;
        let mut value = String::new();
        loop {
            let mut header = [0; 5];
            self.0.read_exact(&mut header)?;
            let [kind, length @ ..] = header;
            let length = u16::try_from(u32::from_be_bytes(length))?;
            let mut body = vec![0; usize::from(length).saturating_sub(4)];
            self.0.read_exact(&mut body)?;
            let text = |from| String::from_utf8_lossy(body.get(from..).unwrap_or_default()).replace('\0', " ");
            match kind {
                b'D' => value = text(FIRST_VALUE_OFFSET),
                b'E' => return Err(ErrorResponse(text(0)).into()),
                b'Z' => return Ok(value),
                _ => {}
            }
        }
    }
}
