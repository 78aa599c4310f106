//! A minimal redis client for the demo and `pollux-lab`.

use anyhow::{Context, Result, bail};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// An error reply, which starts with its code, such as `LOADING`.
#[derive(Debug)]
pub struct ErrorReply(pub String);

impl std::fmt::Display for ErrorReply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "redis has replied with {}", self.0)
    }
}

impl std::error::Error for ErrorReply {}

/// One connection to redis, RESP over TCP. A call fails with an `io::Error` if the connection has ended, and with an
/// [`ErrorReply`] if redis has refused the command.
pub struct Connection {
    reader: BufReader<TcpStream>,
    queued: String,
}

impl Connection {
    /// Connects. `timeout` applies to the connection attempt and to each reply.
    ///
    /// Fails if the connection is refused or times out, or if `timeout` is zero.
    pub fn open(address: SocketAddr, timeout: Duration) -> Result<Self> {
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self::new(stream))
    }

    /// Uses a stream that is connected to redis.
    #[must_use]
    pub fn new(stream: TcpStream) -> Self {
        Self { reader: BufReader::new(stream), queued: String::new() }
    }

    #[must_use]
    pub fn socket(&self) -> &TcpStream {
        self.reader.get_ref()
    }

    /// Sends one command and waits for its reply: the integer, the string, or `None` for nil.
    ///
    /// Fails as [`Self::receive`] does.
    pub fn call(&mut self, command: &[&str]) -> Result<Option<String>> {
        self.queue(command);
        self.receive().with_context(|| format!("{command:?}"))
    }

    /// Queues one command. Its reply comes after those of the commands before it.
    pub fn queue(&mut self, command: &[&str]) {
        self.queued += &format!("*{}\r\n", command.len());
        self.queued.extend(command.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len())));
    }

    /// Sends the queued commands in one write, and waits for the next reply.
    ///
    /// Fails with an `ErrorReply` if redis replies with an error, with an I/O error if the connection is closed or
    /// times out, or if the reply has another type.
    pub fn receive(&mut self) -> Result<Option<String>> {
        self.reader.get_mut().write_all(std::mem::take(&mut self.queued).as_bytes())?;
        let line = self.read_line()?;
        match line.split_at_checked(1) {
            Some(("+" | ":", text)) => Ok(Some(text.into())),
            Some(("$", "-1")) => Ok(None),
            Some(("$", _)) => Ok(Some(self.read_line()?)),
            Some(("-", text)) => Err(ErrorReply(text.into()).into()),
            _ => bail!("unexpected reply from redis: {line:?}"),
        }
    }

    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.reader.read_line(&mut line)?;
        if !line.ends_with('\n') {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed").into());
        }
        Ok(line.trim_end().into())
    }
}
