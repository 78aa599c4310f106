//! A TCP connection to a service, with minimal HTTP, MariaDB and PostgreSQL clients.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

/// A response that takes longer counts as lost.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// The header of an HTTP response.
pub struct ResponseHeader {
    pub is_ok: bool,
    /// The content length. `None` means chunked encoding.
    pub len: Option<usize>,
}

/// A buffered TCP connection. Its methods return `None` on any error.
pub struct Connection {
    stream: BufReader<TcpStream>,
}

impl Connection {
    pub fn open(service: SocketAddr) -> Option<Self> {
        let stream = TcpStream::connect(service).ok()?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).ok()?;
        stream.set_nodelay(true).ok()?;
        Some(Self { stream: BufReader::new(stream) })
    }

    /// Returns a value that makes all reads fail when it is dropped.
    pub fn interrupter(&self) -> impl Drop + use<> {
        struct Interrupter(TcpStream);
        impl Drop for Interrupter {
            fn drop(&mut self) {
                let _ = self.0.shutdown(Shutdown::Both);
            }
        }
        Interrupter(self.stream.get_ref().try_clone().expect("duplicate the socket"))
    }

    pub fn send(&mut self, bytes: &[u8]) -> Option<()> {
        self.stream.get_mut().write_all(bytes).ok()
    }

    pub fn read_line(&mut self) -> Option<String> {
        let mut line = String::new();
        (self.stream.read_line(&mut line).ok()? > 0).then(|| line.trim_end().to_owned())
    }

    /// Waits up to `seconds` for data.
    pub fn wait_readable(&mut self, seconds: u64) -> Option<()> {
        self.stream.get_ref().set_read_timeout(Some(Duration::from_secs(seconds))).ok()?;
        self.stream.fill_buf().ok()?;
        self.stream.get_ref().set_read_timeout(Some(RESPONSE_TIMEOUT)).ok()
    }

    pub fn read_bytes(&mut self, len: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; len];
        self.stream.read_exact(&mut bytes).ok()?;
        Some(bytes)
    }

    /// Sends an HTTP request, and reads the response's header.
    pub fn request(&mut self, request: &str, body: &str) -> Option<ResponseHeader> {
        let length = body.len();
        let text = format!("{request} HTTP/1.1\r\nHost: vm\r\nContent-Length: {length}\r\n\r\n{body}");
        self.send(text.as_bytes())?;
        let mut header = ResponseHeader { is_ok: self.read_line()?.split(' ').nth(1) == Some("200"), len: None };
        loop {
            let line = self.read_line()?.to_ascii_lowercase();
            if line.is_empty() {
                return Some(header);
            }
            if let Some(length) = line.strip_prefix("content-length:") {
                header.len = Some(length.trim().parse().ok()?);
            }
        }
    }

    /// Reads the next chunk of a body. An empty chunk is the last.
    pub fn chunk(&mut self) -> Option<Vec<u8>> {
        let len = usize::from_str_radix(&self.read_line()?, 16).ok()?;
        let chunk = self.read_bytes(len)?;
        self.read_line().map(|_| chunk)
    }

    /// Sends an HTTP request on the persistent connection, and returns the response's body.
    pub fn http(&mut self, request: &str, body: &str) -> Option<Vec<u8>> {
        let header = self.request(request, body)?;
        let mut body = self.read_bytes(header.len.unwrap_or(0))?;
        while header.len.is_none()
            && let chunk = self.chunk()?
            && !chunk.is_empty()
        {
            body.extend(chunk);
        }
        header.is_ok.then_some(body)
    }

    /// Logs in to MariaDB without a password.
    pub fn log_in_to_mariadb(&mut self) -> Option<()> {
        // `CLIENT_MYSQL`, `CLIENT_PROTOCOL_41` and `CLIENT_SECURE_CONNECTION`.
        const CAPABILITIES: u32 = 0x8201;
        self.read_mariadb_packet()?;
        self.call_mariadb(1, &[&CAPABILITIES.to_le_bytes()[..], &[0; 28], b"nobody\0\0"].concat()).map(drop)
    }

    fn read_mariadb_packet(&mut self) -> Option<Vec<u8>> {
        let header = u32::from_le_bytes(self.read_bytes(4)?.try_into().ok()?);
        self.read_bytes(header as usize & 0xff_ffff)
    }

    /// Sends a packet, and returns the response if that is an OK packet.
    fn call_mariadb(&mut self, sequence: u32, payload: &[u8]) -> Option<Vec<u8>> {
        self.send(&[&(sequence << 24 | payload.len() as u32).to_le_bytes()[..], payload].concat())?;
        self.read_mariadb_packet().filter(|response| response.first() == Some(&0))
    }

    /// Runs a statement that changes one row, and returns its `last_insert_id`.
    pub fn update_in_mariadb(&mut self, statement: &str) -> Option<u64> {
        let response = self.call_mariadb(0, &[b"\x03", statement.as_bytes()].concat())?;
        let bytes = match response.get(2)? {
            0xfc => response.get(3..5),
            0xfd => response.get(3..6),
            _ => response.get(2..3),
        };
        Some(bytes?.iter().rev().fold(0, |number, &byte| number << 8 | u64::from(byte)))
    }

    /// Logs in to PostgreSQL.
    pub fn log_in(&mut self) -> Option<()> {
        let startup = b"\0\x03\0\0user\0nobody\0database\0postgres\0\0";
        self.send(&[&(startup.len() as u32 + 4).to_be_bytes()[..], startup].concat())?;
        while self.read_postgres_message()?.0 != b'Z' {}
        Some(())
    }

    /// Reads a message of PostgreSQL's protocol: its type and its payload.
    pub fn read_postgres_message(&mut self) -> Option<(u8, Vec<u8>)> {
        let header = self.read_bytes(5)?;
        let len = u32::from_be_bytes(header[1..].try_into().ok()?);
        Some((header[0], self.read_bytes(len.checked_sub(4)? as usize)?))
    }

    /// Runs a query, and returns the first column of its last row.
    pub fn query(&mut self, text: &str) -> Option<String> {
        let len = (text.len() + 5) as u32;
        self.send(&[b"Q", &len.to_be_bytes()[..], text.as_bytes(), b"\0"].concat())?;
        let mut value = String::new();
        loop {
            match self.read_postgres_message()? {
                (b'D', row) => value = String::from_utf8(row.get(6..)?.to_vec()).ok()?,
                (b'Z', _) => return Some(value),
                (b'E', _) => return None,
                _ => {}
            }
        }
    }
}

/// Returns the first number after `key`.
pub fn number_after(text: &[u8], key: &str) -> Option<u64> {
    let text = String::from_utf8_lossy(text).into_owned();
    let digits = text.split_once(key)?.1.trim_start_matches(|c: char| !c.is_ascii_digit());
    digits.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}
