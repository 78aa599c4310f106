//! The connection between a confined process and its *broker*: a child that does for it the few things that its sandbox
//! forbids, such as connecting to a Unix socket.
//!
//! ```text
//!  confined process ── control socket: a Service and one end of a new socket pair ──► broker
//!                   ◄─ that pair, a Channel: requests, responses and descriptors ───► a thread of the broker
//! ```
//!
//! Each message is one JSON value in one `SOCK_SEQPACKET` record. The crate that implements a [`Service`] defines its
//! messages. A process has one sandbox, so its connection is global.
//!
//! Invariant: the broker trusts no message. It checks each against the settings that it got before the process read
//! any input.
//!
//! Source: Provos, Friedl and Honeyman, "Preventing Privilege Escalation" (2003); `SCM_RIGHTS` in unix(7).

pub mod files;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, Shutdown, SocketFlags, SocketType,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::OnceLock;
use std::time::Duration;

/// Less than the default send buffer of a socket, which limits a record.
const MAX_MESSAGE_BYTES: usize = 128 << 10;
const MAX_DESCRIPTORS: usize = 2;

static CONTROL: OnceLock<Channel> = OnceLock::new();

/// What a channel is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Service {
    /// Unix sockets, and files that no Landlock rule can name; see [`files`].
    Files,
    /// The host's key and its known peers.
    Trust,
    /// The claims of one workload.
    Store,
    /// The TAP devices of one workload.
    Device,
    /// The processes that write a workload's history.
    History,
    /// The order in which the kernel kills a replica's children when memory runs out.
    OomScore,
}

/// An [`io::Error`] in a message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Failure {
    errno: i32,
    /// `None` if the error is only `errno`.
    message: Option<String>,
}

/// The kinds of error that callers tell apart, although they come from no syscall.
const KINDS: [Errno; 6] = [Errno::ADDRINUSE, Errno::EXIST, Errno::TIMEDOUT, Errno::ACCESS, Errno::INVAL, Errno::NOENT];

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if let Some(errno) = error.raw_os_error() {
            return Self { errno, message: None };
        }
        let errno = KINDS.into_iter().find(|errno| errno.kind() == error.kind()).unwrap_or(Errno::IO);
        Self { errno: errno.raw_os_error(), message: Some(error.to_string()) }
    }
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        let error = Self::from_raw_os_error(failure.errno);
        match failure.message {
            Some(message) => Self::new(error.kind(), message),
            None => error,
        }
    }
}

/// Returns the error for a request that the broker's settings do not allow.
#[must_use]
pub fn refusal(request: &dyn std::fmt::Debug) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, format!("the broker refuses {request:?}"))
}

/// One end of a connection between a process and its broker.
///
/// An operation fails with `UnexpectedEof` or `BrokenPipe` if the other end is closed, and with `InvalidData` if a
/// message is malformed.
#[derive(Debug)]
pub struct Channel(OwnedFd);

impl From<OwnedFd> for Channel {
    fn from(socket: OwnedFd) -> Self {
        Self(socket)
    }
}

impl From<Channel> for OwnedFd {
    fn from(channel: Channel) -> Self {
        channel.0
    }
}

/// Makes `control` this process's connection to its broker. Returns it.
///
/// # Panics
/// If the process has one already.
pub fn install(control: Channel) -> &'static Channel {
    assert!(!is_installed(), "a process has one broker");
    CONTROL.get_or_init(|| control)
}

/// Returns whether this process has a broker.
#[must_use]
pub fn is_installed() -> bool {
    CONTROL.get().is_some()
}

impl Channel {
    /// Fails as `socketpair(2)` does.
    pub fn pair() -> io::Result<(Self, Self)> {
        let (first, second) =
            rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        Ok((Self(first), Self(second)))
    }

    /// Opens a channel to this process's broker. Fails with `NotConnected` if it has none.
    pub fn open(service: Service) -> io::Result<Self> {
        let control = CONTROL.get().ok_or(ErrorKind::NotConnected)?;
        let (own, other) = Self::pair()?;
        control.send(&service, &[other.0.as_fd()])?;
        Ok(own)
    }

    /// Waits for the next channel on a control socket. Fails as described at [`Channel`].
    pub fn accept(&self) -> io::Result<(Service, Self)> {
        let (service, mut descriptors) = self.receive()?;
        Ok((service, Self(descriptors.pop().ok_or(ErrorKind::InvalidData)?)))
    }

    /// Sends a message with at most two descriptors. Fails as described at [`Channel`].
    pub fn send(&self, message: &impl Serialize, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        assert!(descriptors.len() <= MAX_DESCRIPTORS);
        let bytes = serde_json::to_vec(message)?;
        if bytes.len() > MAX_MESSAGE_BYTES {
            return Err(io::Error::new(ErrorKind::InvalidData, "the message is too long"));
        }
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(descriptors));
        }
        retry_on_intr(|| rustix::net::sendmsg(&self.0, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL))?;
        Ok(())
    }

    /// Waits for a message and its descriptors. Fails as described at [`Channel`].
    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Vec<OwnedFd>)> {
        // A buffer for the longest message would cost each waiting thread that much memory.
        let (_, length) = retry_on_intr(|| rustix::net::recv(&self.0, &mut [0], RecvFlags::PEEK | RecvFlags::TRUNC))?;
        if length == 0 {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "the broker's connection is closed"));
        }
        let mut bytes = vec![0; length.min(MAX_MESSAGE_BYTES)];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        retry_on_intr(|| {
            rustix::net::recvmsg(&self.0, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)
        })?;
        let mut descriptors = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                descriptors.extend(received);
            }
        }
        let message = serde_json::from_slice(&bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        Ok((message, descriptors))
    }

    /// Sends a request, and waits for what [`Channel::respond`] sends. Fails with that error, or as described at
    /// [`Channel`].
    pub fn call<T: DeserializeOwned>(&self, request: &impl Serialize) -> io::Result<(T, Vec<OwnedFd>)> {
        self.send(request, &[])?;
        self.receive_response()
    }

    /// The second half of [`Channel::call`].
    ///
    /// Fails as that does.
    pub fn receive_response<T: DeserializeOwned>(&self) -> io::Result<(T, Vec<OwnedFd>)> {
        let (result, descriptors): (Result<T, Failure>, _) = self.receive()?;
        Ok((result?, descriptors))
    }

    /// Sends the result of a request. Fails as described at [`Channel`].
    pub fn respond(&self, result: io::Result<impl Serialize>, descriptors: &[OwnedFd]) -> io::Result<()> {
        self.send(&result.map_err(Failure::from), &Vec::from_iter(descriptors.iter().map(AsFd::as_fd)))
    }

    /// Waits up to `timeout` for a message, or for the other end to close. Returns whether either has happened.
    #[must_use]
    pub fn is_ready_within(&self, timeout: Duration) -> bool {
        let timeout = Timespec::try_from(timeout).ok();
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], timeout.as_ref()).is_ok_and(|count| count > 0)
    }

    /// Makes the other end see the end of the connection, although this end stays open.
    pub fn shut_down(&self) {
        // An error means that the other end is closed.
        let _ = rustix::net::shutdown(&self.0, Shutdown::Write);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_keeps_its_kind_and_its_message() {
        let (client, broker) = Channel::pair().expect("create a channel");
        let pass = |error| {
            broker.respond(Err::<(), _>(error), &[]).expect("respond");
            client.receive_response::<()>().expect_err("the response is an error")
        };
        let error = pass(io::Error::new(ErrorKind::AddrInUse, "it is taken"));
        assert_eq!((error.kind(), error.to_string()), (ErrorKind::AddrInUse, "it is taken".into()));
        assert_eq!(pass(Errno::NODEV.into()).raw_os_error(), Some(Errno::NODEV.raw_os_error()));
    }

    #[test]
    fn malformed_message_and_closed_end_are_errors() {
        let (client, broker) = Channel::pair().expect("create a channel");
        client.send(&"Everything", &[]).expect("send a message");
        client.send(&Service::Files, &[]).expect("send a message");
        drop(client);
        let kinds = [(); 3].map(|()| broker.accept().expect_err("no channel arrives").kind());
        assert_eq!(kinds, [ErrorKind::InvalidData, ErrorKind::InvalidData, ErrorKind::UnexpectedEof]);
    }
}
