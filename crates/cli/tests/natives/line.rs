//! A connection to a program, and as much of HTTP and of PostgreSQL's protocol as the clients need.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// An answer that takes longer is lost.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

/// What stands before the body of an HTTP answer.
pub struct Head {
    pub is_ok: bool,
    /// `None`: it comes in chunks.
    pub len: Option<usize>,
}

/// One connection.
pub struct Line {
    stream: BufReader<TcpStream>,
}

impl Line {
    pub fn open(service: SocketAddr) -> Option<Self> {
        let stream = TcpStream::connect(service).ok()?;
        stream.set_read_timeout(Some(ANSWER_TIMEOUT)).ok()?;
        stream.set_nodelay(true).ok()?;
        Some(Self { stream: BufReader::new(stream) })
    }

    pub fn say(&mut self, bytes: &[u8]) -> Option<()> {
        self.stream.get_mut().write_all(bytes).ok()
    }

    pub fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        (self.stream.read_line(&mut line).ok()? > 0).then(|| line.trim_end().to_owned())
    }

    /// Whether anything comes within so many seconds.
    pub fn hears_within(&mut self, seconds: u64) -> Option<()> {
        self.stream.get_ref().set_read_timeout(Some(Duration::from_secs(seconds))).ok()?;
        self.stream.fill_buf().ok()?;
        self.stream.get_ref().set_read_timeout(Some(ANSWER_TIMEOUT)).ok()
    }

    pub fn bytes(&mut self, len: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; len];
        self.stream.read_exact(&mut bytes).ok()?;
        Some(bytes)
    }

    /// Sends a request, and reads the head of its answer.
    pub fn request(&mut self, request: &str, body: &str) -> Option<Head> {
        let length = body.len();
        let text = format!("{request} HTTP/1.1\r\nHost: vm\r\nContent-Length: {length}\r\n\r\n{body}");
        self.say(text.as_bytes())?;
        let mut head = Head { is_ok: self.line()?.contains(" 200 "), len: None };
        loop {
            let line = self.line()?.to_ascii_lowercase();
            if line.is_empty() {
                return Some(head);
            }
            if let Some(length) = line.strip_prefix("content-length:") {
                head.len = Some(length.trim().parse().ok()?);
            }
        }
    }

    /// The next chunk of a body; an empty one is the last.
    pub fn chunk(&mut self) -> Option<Vec<u8>> {
        let len = usize::from_str_radix(&self.line()?, 16).ok()?;
        let chunk = self.bytes(len)?;
        self.line().map(|_| chunk)
    }

    /// One request over a connection that stays: the answer's body.
    pub fn http(&mut self, request: &str, body: &str) -> Option<Vec<u8>> {
        let head = self.request(request, body)?;
        let mut body = self.bytes(head.len.unwrap_or(0))?;
        while head.len.is_none()
            && let chunk = self.chunk()?
            && !chunk.is_empty()
        {
            body.extend(chunk);
        }
        head.is_ok.then_some(body)
    }

    /// Logs in to PostgreSQL.
    pub fn log_in(&mut self) -> Option<()> {
        let words = b"\0\x03\0\0user\0nobody\0database\0postgres\0\0";
        self.say(&[&(words.len() as u32 + 4).to_be_bytes()[..], words].concat())?;
        while self.postgres()?.0 != b'Z' {}
        Some(())
    }

    /// A message of PostgreSQL's protocol: its kind, and what it says.
    pub fn postgres(&mut self) -> Option<(u8, Vec<u8>)> {
        let head = self.bytes(5)?;
        let len = u32::from_be_bytes(head[1..].try_into().ok()?);
        Some((head[0], self.bytes(len.checked_sub(4)? as usize)?))
    }

    /// The first value that a query gives, if it gives any.
    pub fn query(&mut self, text: &str) -> Option<String> {
        let len = (text.len() + 5) as u32;
        self.say(&[b"Q", &len.to_be_bytes()[..], text.as_bytes(), b"\0"].concat())?;
        let mut value = String::new();
        loop {
            match self.postgres()? {
                (b'D', row) => value = String::from_utf8(row.get(6..)?.to_vec()).ok()?,
                (b'Z', _) => return Some(value),
                (b'E', _) => return None,
                _ => {}
            }
        }
    }
}

/// The first number behind `key`.
pub fn number_behind(text: &[u8], key: &str) -> Option<u64> {
    let text = String::from_utf8_lossy(text).into_owned();
    let digits = text.split_once(key)?.1.trim_start_matches(|c: char| !c.is_ascii_digit());
    digits.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}
