//! The link between two replicas: framed messages over one connection ([`stream`]; TCP, or memory in tests).
//!
//! Sending never blocks the workload. Bytes that the kernel does not accept wait in a backlog, which is bounded because
//! the protocol limits the unacknowledged log. The log is sent in short frames, so heartbeats can overtake it.
//!
//! After the handshake, the replication loop reads the link without blocking (`polled`). Corruption, end of file and I/O
//! errors all produce a single [`pollux_replication::Event::LinkLost`].

pub mod memory;
mod polled;
mod set;
pub mod stream;
mod tls;

pub(crate) use polled::PolledLink;
pub use set::{KeepaliveControl, LinkSet};

use crate::backlog::Backlog;
use crate::events::EventSender;
use pollux_codec::frame::FrameDecoder;
use pollux_codec::message::WireMessage;
use pollux_types::{Hint, Message};

use std::io;
use std::net::Shutdown;
use std::time::{Duration, Instant};
use stream::{ReadHalf, Stream, WriteHalf};

/// Bytes read from the socket at a time.
const READ_BYTES: usize = 256 * 1024;
/// The link is aborted when the backlog exceeds this size.
const MAX_BACKLOG_BYTES: usize = 512 * 1024 * 1024;

/// How often a handshake step checks for a stop request.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The deadline for one complete handshake step, regardless of its size. A stop request can end the step
/// earlier.
#[derive(Clone, Debug)]
pub struct Deadline {
    expires_at: Instant,
    stop: Option<EventSender>,
}

impl Deadline {
    /// Creates a deadline that expires after `timeout`, or as soon as `stop` reports a stop request.
    #[must_use]
    pub fn new(timeout: Duration, stop: Option<&EventSender>) -> Self {
        Self { expires_at: Instant::now() + timeout, stop: stop.cloned() }
    }

    /// Returns the timeout for the next blocking call. Fails if the deadline has passed or a stop was
    /// requested.
    fn next_timeout(&self) -> Result<Duration, LinkError> {
        if self.stop.as_ref().is_some_and(EventSender::is_stopping) {
            return Err(LinkError::Stopped);
        }
        match self.expires_at.saturating_duration_since(Instant::now()) {
            Duration::ZERO => Err(LinkError::TimedOut),
            remaining => Ok(remaining.min(STOP_POLL_INTERVAL)),
        }
    }
}

/// Timeout of each write that flushes the backlog when the sender is dropped.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The first bytes of a TLS alert (RFC 8446, section 6), which a TLS peer sends in response to plain text. No
/// frame starts with them.
const TLS_ALERT: [u8; 2] = [21, 3];

/// Returns whether `error` only means that a socket call timed out or was interrupted.
fn is_retryable(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

/// A failure of the link.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("link I/O failed: {0}")]
    Io(#[from] io::Error),
    #[error("the peer closed the link")]
    Closed,
    /// A handshake step missed its deadline.
    #[error("handshake with the peer timed out")]
    TimedOut,
    /// The peer requires TLS, and this side uses plain text.
    #[error("the peer requires authentication, but this side uses plain text")]
    TlsRequired,
    /// This process received a stop request.
    #[error("handshake interrupted by a stop request")]
    Stopped,
    /// The received bytes violate the protocol.
    #[error("invalid message from the peer: {0}")]
    Protocol(String),
}

impl Hint for LinkError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::TlsRequired => Some(
                "give both sides a trust directory (--trust), or neither; see `pollux cluster trust --help`".into(),
            ),
            _ => None,
        }
    }
}

/// The receiving half of a link.
#[derive(Debug)]
pub struct LinkReader {
    stream: Box<dyn ReadHalf>,
    decoder: FrameDecoder,
    buffer: Vec<u8>,
    has_received: bool,
}

/// The sending half of a link.
#[derive(Debug)]
pub struct LinkSender {
    stream: Box<dyn WriteHalf>,
    backlog: Backlog,
    broken: bool,
    sent_bytes: u64,
    /// When the stream last accepted data.
    written_at: Instant,
    channel_binding: [u8; 32],
}

/// A message in its wire format.
#[derive(Debug)]
pub struct EncodedMessage {
    bytes: Vec<u8>,
    /// Whether it may overtake queued messages.
    is_heartbeat: bool,
}

impl EncodedMessage {
    /// Encodes and compresses `message`, which takes time in proportion to its size.
    #[must_use]
    pub fn new(message: &WireMessage) -> Self {
        Self {
            bytes: message.encode_chunked(),
            is_heartbeat: matches!(message, WireMessage::Protocol(Message::Heartbeat { .. })),
        }
    }
}

/// Splits a connected stream into the two halves of a link.
///
/// Fails as [`Stream::into_halves`] does.
pub fn split(stream: impl Stream) -> io::Result<(LinkSender, LinkReader)> {
    let channel_binding = stream.channel_binding();
    let (stream, incoming) = stream.into_halves()?;
    let reader =
        LinkReader { stream: incoming, decoder: FrameDecoder::new(), buffer: vec![0; READ_BYTES], has_received: false };
    let sender = LinkSender {
        stream,
        backlog: Backlog::default(),
        broken: false,
        sent_bytes: 0,
        written_at: Instant::now(),
        channel_binding,
    };
    Ok((sender, reader))
}

impl LinkReader {
    /// Blocks until the next message arrives.
    ///
    /// Fails with `Closed` at end of file, with `Protocol` if a frame is invalid, with `TlsRequired` if the first
    /// bytes are a TLS alert, and with `Io` if the stream fails.
    pub fn receive(&mut self) -> Result<WireMessage, LinkError> {
        loop {
            if let Some(message) = self.poll()? {
                return Ok(message);
            }
            self.read(None)?;
        }
    }

    fn poll(&mut self) -> Result<Option<WireMessage>, LinkError> {
        self.decoder.poll().map_err(|error| LinkError::Protocol(error.to_line()))
    }

    /// Reads into the decoder, waiting up to `timeout` (`None`: forever). Returns the number of bytes, which
    /// is 0 for a part of a TLS record, or `None` if nothing arrived.
    fn read(&mut self, timeout: Option<Duration>) -> Result<Option<usize>, LinkError> {
        match self.stream.read(&mut self.buffer, timeout) {
            Ok(0) => Err(LinkError::Closed),
            Ok(n) => {
                if !std::mem::replace(&mut self.has_received, true) && self.buffer[..n].starts_with(&TLS_ALERT) {
                    return Err(LinkError::TlsRequired);
                }
                self.decoder.push(&self.buffer[..n]);
                Ok(Some(n))
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(Some(0)),
            Err(error) if is_retryable(&error) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Receives one complete message before `deadline`. Used during the handshake.
    ///
    /// Fails with `TimedOut` at the deadline, with `Stopped` after a stop request, or as [`Self::receive`] does.
    pub fn receive_within(&mut self, deadline: &Deadline) -> Result<WireMessage, LinkError> {
        loop {
            if let Some(message) = self.poll()? {
                return Ok(message);
            }
            self.read(Some(deadline.next_timeout()?))?;
        }
    }

    /// Enables or disables detection of a dead peer host within seconds. See
    /// [`ReadHalf::set_fast_keepalive`].
    pub fn set_fast_keepalive(&mut self, enabled: bool) {
        if let Err(error) = self.stream.set_fast_keepalive(enabled) {
            tracing::debug!(%error, "cannot configure keepalive; relying on the handshake timeout");
        }
    }
}

impl LinkSender {
    /// Sends or queues a message. Errors are reported by the receiving half.
    pub fn send(&mut self, message: &WireMessage) {
        self.send_encoded(&EncodedMessage::new(message));
    }

    fn send_encoded(&mut self, message: &EncodedMessage) {
        if self.broken {
            return;
        }
        let bytes = &message.bytes;
        self.sent_bytes += bytes.len() as u64;
        if message.is_heartbeat && !self.backlog.is_empty() {
            self.backlog.push_ahead(bytes);
            return;
        }
        // A non-empty backlog means that the socket buffer is full. `flush_backlog` retries once per loop iteration
        // instead of once per message.
        let written = if self.backlog.is_empty() { self.try_write(bytes) } else { 0 };
        self.backlog.push(bytes, written);
        if self.backlog.len() > MAX_BACKLOG_BYTES {
            tracing::error!("send backlog exceeds its limit; closing the link");
            self.abort();
        }
    }

    /// Writes as much of the backlog as the kernel accepts. Returns true if unsent data remains.
    pub fn flush_backlog(&mut self) -> bool {
        if !self.broken {
            let queued_bytes = self.backlog.len();
            let stream = &mut self.stream;
            if self.backlog.drain(|bytes| stream.try_write(bytes)).is_err() {
                self.abort();
            } else if self.backlog.len() < queued_bytes {
                self.written_at = Instant::now();
            }
        }
        !self.backlog.is_empty() || !self.try_flush()
    }

    /// Flushes the stream's own buffer without blocking. Returns true if that buffer is empty.
    fn try_flush(&mut self) -> bool {
        if self.broken {
            return true;
        }
        let flushed = self.stream.flush();
        if flushed.is_err() {
            self.abort();
        }
        flushed.unwrap_or(true)
    }

    /// Sends a message and waits until the kernel has accepted it or `deadline` expires. Used during the
    /// handshake.
    ///
    /// Fails with `TimedOut` at the deadline, with `Stopped` after a stop request, and with `Closed` or `Io` if the
    /// stream fails. A part of the message may then have been sent.
    pub fn send_within(&mut self, message: &WireMessage, deadline: &Deadline) -> Result<(), LinkError> {
        let bytes = message.encode();
        self.sent_bytes += bytes.len() as u64;
        let mut remaining = &bytes[..];
        while !remaining.is_empty() {
            match self.stream.write(remaining, deadline.next_timeout()?) {
                Ok(0) => return Err(LinkError::Closed),
                Ok(written) => remaining = &remaining[written..],
                Err(error) if is_retryable(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.flush_within(deadline)
    }

    fn flush_within(&mut self, deadline: &Deadline) -> Result<(), LinkError> {
        while !self.stream.flush()? {
            // An empty write waits for buffer space.
            match self.stream.write(&[], deadline.next_timeout()?) {
                Err(error) if !is_retryable(&error) => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the channel binding that ties authentication to this connection ([`Stream::channel_binding`]).
    #[must_use]
    pub fn channel_binding(&self) -> [u8; 32] {
        self.channel_binding
    }

    /// Shuts down the sending direction and discards input until end of file or `timeout`. Closing a socket
    /// with unread input would reset the connection and could destroy the last message.
    pub fn close(mut self, reader: &mut LinkReader, timeout: Duration) {
        self.stream.shut_down(Shutdown::Write);
        let timeout = Deadline::new(timeout, None);
        while let Ok(remaining) = timeout.next_timeout() {
            match reader.stream.read(&mut reader.buffer, Some(remaining)) {
                Ok(1..) => {}
                Err(error) if is_retryable(&error) => {}
                Ok(0) | Err(_) => return,
            }
        }
    }

    fn try_write(&mut self, bytes: &[u8]) -> usize {
        match self.stream.try_write(bytes) {
            Ok(0) => 0,
            Ok(written) => {
                self.written_at = Instant::now();
                written
            }
            Err(_) => {
                self.abort();
                bytes.len()
            }
        }
    }

    fn abort(&mut self) {
        self.broken = true;
        self.backlog.clear();
        self.stream.shut_down(Shutdown::Both);
    }
}

impl Drop for LinkSender {
    /// Flushes the backlog on a best-effort basis, so that a final message still reaches the peer.
    fn drop(&mut self) {
        if self.broken {
            return;
        }
        let (head, tail) = self.backlog.as_slices();
        for mut remaining in [head, tail] {
            while !remaining.is_empty() {
                match self.stream.write(remaining, LINGER_TIMEOUT) {
                    Ok(written @ 1..) => remaining = &remaining[written..],
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Ok(0) | Err(_) => return,
                }
            }
        }
        let _ = self.flush_within(&Deadline::new(LINGER_TIMEOUT, None));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpStream;

    /// Returns both ends of an authenticated loopback connection.
    fn authenticated_pair() -> [pollux_trust::Channel; 2] {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let policy = pollux_trust::Policy::new(Some(directory.path().join("trust")));
        let service = pollux_trust::Service::Replication;
        let timeout = Duration::from_secs(60);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a port");
        let address = listener.local_addr().expect("get the local address");
        std::thread::scope(|scope| {
            let server = scope.spawn(|| {
                let (stream, _) = listener.accept().expect("accept the connection");
                policy
                    .accept(stream, service, timeout)
                    .expect("authenticate the client")
                    .expect("the connection is not a join request")
            });
            let client = policy.connect(address, service, timeout).expect("connect to the listener");
            [client, server.join().expect("join the thread")]
        })
    }

    /// Returns both ends of a link for each transport.
    fn links() -> [[(LinkSender, LinkReader); 2]; 3] {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a port");
        let client =
            TcpStream::connect(listener.local_addr().expect("get the local address")).expect("connect to the listener");
        let server = listener.accept().expect("accept the connection").0;
        [[client, server].map(split), memory::pair().map(split), authenticated_pair().map(split)]
            .map(|ends| ends.map(|end| end.expect("split the link")))
    }

    #[test]
    fn every_transport_honors_deadlines_and_reports_eof() {
        let short_deadline = || Deadline::new(Duration::from_millis(30), None);
        let heartbeat = WireMessage::Protocol(Message::Heartbeat { generation: pollux_types::Generation(1) });
        for [(mut client, mut client_reader), (mut server, mut server_reader)] in links() {
            assert!(
                matches!(server_reader.receive_within(&short_deadline()), Err(LinkError::TimedOut)),
                "receive must time out on an idle link"
            );
            client.send(&heartbeat);
            assert_eq!(server_reader.receive_within(&short_deadline()).expect("receive the message"), heartbeat);
            let bytes = (0..2 << 20).flat_map(|i: u64| i.wrapping_pow(7).to_le_bytes()).collect();
            let large_message = WireMessage::State { offset: 0, bytes };
            let sent = client.send_within(&large_message, &Deadline::new(Duration::from_secs(1), None));
            assert!(
                matches!(sent, Err(LinkError::TimedOut)),
                "send must time out while the peer does not read: {sent:?}"
            );
            server.send_within(&heartbeat, &short_deadline()).expect("send in the opposite direction");
            server.close(&mut server_reader, Duration::from_millis(30));
            assert_eq!(client_reader.receive().expect("receive the message"), heartbeat);
            assert!(
                matches!(client_reader.receive(), Err(LinkError::Closed)),
                "end of file must follow the last message"
            );
            drop(server_reader);
            let sent = (0..100_000).try_for_each(|_| client.send_within(&heartbeat, &short_deadline()));
            assert!(matches!(sent, Err(LinkError::Io(_))), "send must fail after the reader is dropped: {sent:?}");
        }
    }

    #[test]
    fn heartbeat_overtakes_queued_log() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a port");
        let stream =
            TcpStream::connect(listener.local_addr().expect("get the local address")).expect("connect to the listener");
        let (mut sender, _) = split(stream).expect("split the link");
        let (_, mut reader) = split(listener.accept().expect("accept the connection").0).expect("split the link");
        let generation = pollux_types::Generation(1);
        let data = (0..4_000_000).flat_map(|i: u64| i.wrapping_pow(7).to_le_bytes()).collect();
        let body = pollux_types::RecordBody::Input(pollux_types::Input::Packet { slot: 0, frame: data });
        let record = pollux_types::Record { lsn: pollux_types::Lsn(1), icount: pollux_types::Icount(1), body };
        let released = pollux_types::Lsn(0);
        sender.send(&WireMessage::Protocol(Message::Records { generation, released, records: vec![record] }));
        sender.send(&WireMessage::Protocol(Message::Heartbeat { generation }));
        let reader_thread = std::thread::spawn(move || [reader.receive(), reader.receive()]);
        while sender.flush_backlog() {
            std::thread::yield_now();
        }
        let names =
            reader_thread.join().expect("join the thread").map(|message| message.expect("receive the message").name());
        assert_eq!(names, ["Heartbeat", "Records"]);
    }

    #[test]
    fn backlog_arrives_complete_and_in_order() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a port");
        let stream =
            TcpStream::connect(listener.local_addr().expect("get the local address")).expect("connect to the listener");
        let (mut sender, _) = split(stream).expect("split the link");
        let (_, mut reader) = split(listener.accept().expect("accept the connection").0).expect("split the link");
        let message = |n: u64| {
            let body = pollux_types::RecordBody::Input(pollux_types::Input::Packet {
                slot: 0,
                // Incompressible data, as in real packets.
                frame: (0..8192).flat_map(|i: u64| (n * 8192 + i).wrapping_pow(7).to_le_bytes()).collect(),
            });
            let record = pollux_types::Record { lsn: pollux_types::Lsn(n), icount: pollux_types::Icount(n), body };
            WireMessage::Protocol(Message::Records {
                generation: pollux_types::Generation(1),
                released: pollux_types::Lsn(0),
                records: vec![record],
            })
        };
        for n in 1..=200 {
            sender.send(&message(n));
        }
        assert!(sender.flush_backlog(), "the data must exceed the socket buffer");
        let reader_thread = std::thread::spawn(move || (1..=200).map(|_| reader.receive()).collect::<Vec<_>>());
        while sender.flush_backlog() {
            std::thread::yield_now();
        }
        for (n, received) in (1..).zip(reader_thread.join().expect("join the thread")) {
            assert_eq!(received.expect("receive the message"), message(n));
        }
    }
}
