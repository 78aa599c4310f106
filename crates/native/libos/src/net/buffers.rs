//! How much the receive queue of a socket holds.
//!
//! A connection between local sockets has one queue for each direction, which stands for both of Linux's buffers. UNIX
//! sockets follow the sender's `SO_SNDBUF`, UDP the receiver's `SO_RCVBUF`, and TCP their sum. Without `SO_SNDBUF`, the
//! queue of a TCP connection grows, and shrinks again when it is empty. Invariant: all queues together have grown by at
//! most a fixed share of the memory size.
//!
//! Source: socket(7), unix(7); tcp(7), `tcp_rmem` and `tcp_wmem`.

use crate::net::address::AF_UNIX;
use crate::net::socket::{SOCK_STREAM, Socket};
use serde::{Deserialize, Serialize};

/// `rmem_default` and `wmem_default`.
pub(crate) const DEFAULT_BUFFER_BYTES: usize = 208 << 10;
/// `rmem_max` and `wmem_max`.
pub(crate) const MAX_BUFFER_BYTES: usize = 4 << 20;
/// The largest message of a UNIX socket, whatever its `SO_SNDBUF` is.
pub(crate) const MAX_DATAGRAM_BYTES: usize = 1 << 20;
/// A message of a UNIX socket is smaller than the send buffer by at least this much.
const DATAGRAM_OVERHEAD_BYTES: usize = 32;
const TCP_RECEIVE_BYTES: usize = 128 << 10;
const INITIAL_TCP_SEND_BYTES: usize = 80 << 10;
/// The growth of all queues together may take this fraction of the memory size.
const GROWTH_MEMORY_DIVISOR: u64 = 8;
/// A queue holds one message for each so many bytes of its capacity, however small the messages are.
const BYTES_PER_MESSAGE: usize = 208;
/// Free bytes needed for a socket to poll as writable.
const WRITABLE_THRESHOLD: usize = 4096;

impl Socket {
    /// Returns how many bytes the queue holds for datagrams that have no local sender to wait.
    pub(super) fn datagram_capacity(&self) -> usize {
        self.options.receive_buffer_bytes().unwrap_or(DEFAULT_BUFFER_BYTES)
    }

    /// Returns how many bytes the queue holds for a UNIX socket or a local TCP peer.
    pub(super) fn capacity_for(&self, sender: &Self) -> usize {
        let send_bytes = sender.options.send_buffer_bytes();
        if self.family == AF_UNIX {
            return send_bytes.unwrap_or(DEFAULT_BUFFER_BYTES);
        }
        let receive_bytes = self.options.receive_buffer_bytes().unwrap_or(TCP_RECEIVE_BYTES);
        receive_bytes + send_bytes.unwrap_or(INITIAL_TCP_SEND_BYTES + self.grown_bytes)
    }

    /// Returns the size of the largest message that this UNIX socket can send.
    pub(super) fn max_datagram_bytes(&self) -> usize {
        let send_bytes = self.options.send_buffer_bytes().unwrap_or(DEFAULT_BUFFER_BYTES);
        (send_bytes - DATAGRAM_OVERHEAD_BYTES).min(MAX_DATAGRAM_BYTES)
    }

    /// An empty queue takes a message of any size.
    pub(super) fn has_space(&self, bytes: usize, capacity: usize) -> bool {
        self.recv_queue.is_empty()
            || (self.recv_queue_bytes + bytes <= capacity && self.recv_queue.len() < capacity / BYTES_PER_MESSAGE)
    }

    pub(super) fn is_writable_with(&self, capacity: usize) -> bool {
        self.has_space(WRITABLE_THRESHOLD, capacity)
    }
}

/// The sum of [`Socket::grown_bytes`].
#[derive(Default, Serialize, Deserialize)]
pub(super) struct QueueGrowth {
    bytes: usize,
}

impl QueueGrowth {
    /// Enlarges a queue that has just received data, so that its initial capacity stays free.
    pub(super) fn grow(&mut self, receiver: &mut Socket, memory_bytes: u64) {
        assert!(receiver.kind == SOCK_STREAM && receiver.family != AF_UNIX, "only the queues of TCP grow");
        let wanted = receiver.recv_queue_bytes.min(MAX_BUFFER_BYTES - INITIAL_TCP_SEND_BYTES);
        let available = ((memory_bytes / GROWTH_MEMORY_DIVISOR) as usize).saturating_sub(self.bytes);
        let added = wanted.saturating_sub(receiver.grown_bytes).min(available);
        receiver.grown_bytes += added;
        self.bytes += added;
    }

    /// Takes back the growth of a queue that is empty or closed.
    pub(super) fn release(&mut self, socket: &mut Socket) {
        self.bytes -= core::mem::take(&mut socket.grown_bytes);
    }
}
