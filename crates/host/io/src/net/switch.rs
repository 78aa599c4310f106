//! A NIC on a port of the user-space switch: its stream, and the thread that sends heartbeats and reconnects.

use super::{Attachment, Connection, lock};
use pollux_gateway::{HEARTBEAT_INTERVAL, PortClient, PortError, PortMonitor, PortReceiver, PortSender, offload};
use pollux_types::{Frame, Frames, Hint};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Timeout of the initial connection to the switch.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one reconnection attempt, and the delay between attempts.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// One connection to the switch. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct Stream {
    pub(super) sender: PortSender,
    receiver: PortReceiver,
    port: PortMonitor,
    socket: PathBuf,
}

impl Stream {
    /// Queues the MAC address registration, unless this stream has sent it. Call it after the fence and before a frame.
    pub(super) fn queue_registration(&mut self, connection: &Connection) {
        if let (Some(registration), is_sent @ false) = &mut *lock(&connection.registration) {
            self.sender.register_mac(registration);
            *is_sent = true;
        }
    }

    /// Queues a frame that has passed the fence. Returns false if it is malformed.
    pub(super) fn queue(&mut self, frame: Frame<&mut [u8]>) -> bool {
        if let Some(segment_bytes) = frame.segment_bytes
            && !offload::mark_large_frame(frame.bytes, segment_bytes)
        {
            let mut is_queued = false;
            offload::to_large_frame(frame.bytes.to_vec(), segment_bytes, |part| {
                is_queued = self.sender.send(&part).is_ok()
            });
            return is_queued;
        }
        self.sender.send(frame.bytes).is_ok()
    }

    /// Appends the received frames to `frames`. Returns the number of dropped frames, or why the stream has failed.
    pub(super) fn receive(&mut self, has_offloads: bool, frames: &mut Frames) -> Result<u64, String> {
        let mut dropped = 0;
        let result = self.receiver.try_recv(|frame| match has_offloads {
            false => offload::to_plain_frames(frame, |part| frames.push(&part, None)),
            true if offload::is_intact_on_switch(frame) => frames.push(frame, None),
            true => dropped += 1,
        });
        result.map(|()| dropped).map_err(|error| lost_connection(&self.socket, &error))
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.receiver.as_fd()
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.port.close();
    }
}

fn lost_connection(socket: &Path, error: &PortError) -> String {
    format!("lost the connection to {}: {}", socket.display(), error.to_line())
}

/// The state of the port's thread. It sends the heartbeats, so that the port outlasts a busy replication loop.
pub(super) struct Monitor {
    socket: PathBuf,
    port: PortMonitor,
    connection: Arc<Connection>,
}

impl Monitor {
    pub(super) fn connect(socket: &Path, connection: Arc<Connection>) -> Result<Self, PortError> {
        let client = PortClient::connect(socket, CONNECT_TIMEOUT)?;
        let mut monitor = Self { socket: socket.into(), port: client.monitor(), connection };
        monitor.attach(client);
        Ok(monitor)
    }

    fn attach(&mut self, client: PortClient) {
        self.port = client.monitor();
        let (sender, receiver) = client.split();
        self.connection.offer(Attachment::Switch(Stream {
            sender,
            receiver,
            port: self.port.clone(),
            socket: self.socket.clone(),
        }));
        self.connection.set_fault(None);
    }

    fn is_closed(&self) -> bool {
        self.connection.closed.load(Ordering::SeqCst)
    }

    /// Runs until the port is dropped.
    pub(super) fn run(mut self) {
        loop {
            std::thread::park_timeout(HEARTBEAT_INTERVAL);
            if self.is_closed() {
                return;
            }
            if !self.connection.is_detached.load(Ordering::SeqCst) {
                let Err(error) = self.port.keep_alive() else { continue };
                self.connection.set_fault(Some(lost_connection(&self.socket, &error)));
                self.port.close();
            }
            // Dropping the port also makes a concurrent heartbeat fail.
            if self.is_closed() {
                return;
            }
            let cause = lock(&self.connection.fault).clone().unwrap_or_default();
            tracing::error!("{cause}; the guest has no network until the connection to the switch is restored");
            let Some(client) = self.reconnect() else { return };
            self.attach(client);
            tracing::warn!(socket = %self.socket.display(), "reconnected to the switch");
        }
    }

    /// Returns `None` if the port is dropped first.
    fn reconnect(&self) -> Option<PortClient> {
        let mut logged = false;
        loop {
            let error = match PortClient::connect(&self.socket, RECONNECT_TIMEOUT) {
                _ if self.is_closed() => return None,
                Ok(client) => return Some(client),
                Err(error) => error,
            };
            let is_refused = matches!(&error, PortError::Connect { source, .. } if source.kind() == std::io::ErrorKind::PermissionDenied);
            if (is_refused || matches!(error, PortError::Wire(_))) && !std::mem::replace(&mut logged, true) {
                let error = error.to_line();
                tracing::error!(socket = %self.socket.display(), %error, "the switch refused the connection or is incompatible; retrying");
            }
            // Also sleep after a protocol error, which would otherwise cause a busy loop.
            std::thread::sleep(RECONNECT_INTERVAL);
        }
    }
}
