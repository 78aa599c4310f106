//! The receiving half of a link after the handshake, which the replication loop reads without blocking.

use super::{LinkError, LinkReader};
use crate::poller::{FdSet, Received};
use pollux_codec::message::WireMessage;
use pollux_replication::{Event, PeerId};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

/// A read of this size has probably left data in the socket.
const FULL_READ_BYTES: usize = 32 * 1024;
/// Bytes read from a link in one iteration of the loop, apart from the last read.
const MAX_BYTES_PER_POLL: usize = 512 * 1024;

#[derive(Debug)]
pub(crate) struct PolledLink {
    pub(crate) peer: PeerId,
    reader: LinkReader,
    fd: OwnedFd,
    /// Contains `fd`.
    fds: FdSet,
}

impl PolledLink {
    pub(crate) fn new(peer: PeerId, mut reader: LinkReader, fds: FdSet) -> io::Result<Self> {
        let fd = reader.stream.start_polling()?;
        fds.add(&fd)?;
        Ok(Self { peer, reader, fd, fds })
    }

    /// Appends the messages that have arrived to `received`. Returns false if the last is [`Event::LinkLost`].
    pub(crate) fn receive(&mut self, received: &mut VecDeque<Received>) -> bool {
        let Err(error) = self.read_messages(received) else { return true };
        // A link also closes after a handover. The replication loop warns if the loss is a failure.
        tracing::info!(%error, "link lost");
        received.push_back(Received::Event(Event::LinkLost(self.peer)));
        self.reader.stream.shut_down();
        false
    }

    fn read_messages(&mut self, received: &mut VecDeque<Received>) -> Result<(), LinkError> {
        let count = received.len();
        let mut total_bytes = 0;
        loop {
            let read = self.reader.read(Some(Duration::ZERO));
            while let Some(message) = self.reader.poll()? {
                received.push_back(match message {
                    WireMessage::Keepalive => Received::Event(Event::SignOfLife(self.peer)),
                    WireMessage::Disks { .. }
                    | WireMessage::DiskChecksums { .. }
                    | WireMessage::Orbit { .. }
                    | WireMessage::PrepareTakeover { .. }
                    | WireMessage::TakeoverPrepared { .. }
                    | WireMessage::MachineReply { .. } => Received::OutOfBand(self.peer, Box::new(message)),
                    WireMessage::Protocol(message) => Received::Event(Event::Message(self.peer, message)),
                    _ => return Err(LinkError::Protocol("a handshake message follows the handshake".into())),
                });
            }
            let bytes = read?;
            total_bytes += bytes.unwrap_or(0);
            if bytes.is_none_or(|bytes| bytes < FULL_READ_BYTES) || total_bytes >= MAX_BYTES_PER_POLL {
                if received.len() == count && (total_bytes > 0 || bytes.is_some()) {
                    received.push_back(Received::Event(Event::SignOfLife(self.peer)));
                }
                return Ok(());
            }
        }
    }
}

impl AsFd for PolledLink {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Drop for PolledLink {
    fn drop(&mut self) {
        self.fds.remove(&self.fd);
        // Closing a socket with unread input would reset the connection, and could destroy the last message.
        let _ = self.reader.read(Some(Duration::ZERO));
    }
}
