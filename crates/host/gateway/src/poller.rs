//! An `epoll` wrapper with typed tokens.
//!
//! Ports and listeners are level-triggered. The host sockets of TCP flows are edge-triggered, because under
//! back-pressure a level-triggered hang-up that cannot be consumed yet would spin.

use rustix::event::{Timespec, epoll};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

const EVENTS_PER_WAIT: usize = 256;

/// Identifies a registered descriptor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Token {
    /// The [`crate::StopHandle`].
    Stop,
    /// The listener for ports.
    Listener,
    /// A port.
    Port(u64),
    /// The listener of a TCP forward, by its index.
    TcpForward(usize),
    /// The socket of a UDP forward, by its index.
    UdpForward(usize),
    /// The host socket of a TCP flow.
    TcpFlow(u64),
    /// The host socket of a UDP mapping.
    UdpFlow(u64),
    /// A host socket of a forwarded DNS query.
    DnsQuery(u64),
    /// A [`crate::Control`] has sent a command.
    Control,
}

impl Token {
    const ID_BITS: u32 = 56;

    fn encode(self) -> u64 {
        let (kind, id) = match self {
            Self::Stop => (0, 0),
            Self::Listener => (1, 0),
            Self::Port(id) => (2, id),
            Self::TcpForward(index) => (3, index as u64),
            Self::UdpForward(index) => (4, index as u64),
            Self::TcpFlow(id) => (5, id),
            Self::UdpFlow(id) => (6, id),
            Self::DnsQuery(id) => (7, id),
            Self::Control => (8, 0),
        };
        (kind << Self::ID_BITS) | id
    }

    fn decode(data: u64) -> Self {
        let id = data & ((1 << Self::ID_BITS) - 1);
        match data >> Self::ID_BITS {
            0 => Self::Stop,
            1 => Self::Listener,
            2 => Self::Port(id),
            3 => Self::TcpForward(id as usize),
            4 => Self::UdpForward(id as usize),
            5 => Self::TcpFlow(id),
            6 => Self::UdpFlow(id),
            7 => Self::DnsQuery(id),
            _ => Self::Control,
        }
    }
}

/// The readiness of a descriptor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Event {
    pub(crate) token: Token,
    /// A read would not block. Includes EOF and errors.
    pub(crate) readable: bool,
    /// A write would not block. Includes errors.
    pub(crate) writable: bool,
    /// The peer has closed its direction.
    pub(crate) read_closed: bool,
    /// The descriptor has an error.
    pub(crate) error: bool,
}

/// The events to report for a descriptor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Interest {
    /// No events.
    Disabled,
    /// Readable, level-triggered.
    Read,
    /// Readable or writable, level-triggered.
    ReadWrite,
    /// All events, edge-triggered.
    EdgeTriggered,
}

impl Interest {
    fn flags(self) -> epoll::EventFlags {
        use epoll::EventFlags as F;
        match self {
            Self::Disabled => F::empty(),
            Self::Read => F::IN,
            Self::ReadWrite => F::IN | F::OUT,
            Self::EdgeTriggered => F::IN | F::OUT | F::RDHUP | F::ET,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Poller {
    epoll: OwnedFd,
}

impl Poller {
    pub(crate) fn new() -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        Ok(Self { epoll })
    }

    /// Registers a descriptor until it is closed.
    pub(crate) fn add(&self, source: &impl AsFd, token: Token, interest: Interest) -> io::Result<()> {
        Ok(epoll::add(&self.epoll, source, epoll::EventData::new_u64(token.encode()), interest.flags())?)
    }

    /// Changes a descriptor's interest.
    pub(crate) fn modify(&self, source: &impl AsFd, token: Token, interest: Interest) -> io::Result<()> {
        Ok(epoll::modify(&self.epoll, source, epoll::EventData::new_u64(token.encode()), interest.flags())?)
    }

    /// Waits for events, up to `timeout` if given, and stores them in `ready`. The kernel rounds the timeout
    /// up.
    pub(crate) fn wait(&self, timeout: Option<Duration>, ready: &mut Vec<Event>) -> io::Result<()> {
        ready.clear();
        let timeout = timeout.map(|timeout| Timespec {
            tv_sec: timeout.as_secs().min(3600) as i64,
            tv_nsec: timeout.subsec_nanos().into(),
        });
        let mut events = [const { MaybeUninit::uninit() }; EVENTS_PER_WAIT];
        let (events, _) = match epoll::wait(&self.epoll, &mut events[..], timeout.as_ref()) {
            Err(rustix::io::Errno::INTR) => return Ok(()),
            result => result?,
        };
        use epoll::EventFlags as F;
        ready.extend(events.iter().map(|event| {
            let flags = event.flags;
            let closed = F::HUP | F::ERR;
            Event {
                token: Token::decode(event.data.u64()),
                readable: flags.intersects(F::IN | F::RDHUP | closed),
                writable: flags.intersects(F::OUT | closed),
                read_closed: flags.intersects(F::RDHUP | closed),
                error: flags.intersects(F::ERR),
            }
        }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips() {
        for token in [
            Token::Stop,
            Token::Listener,
            Token::Port(1),
            Token::TcpForward(2),
            Token::UdpForward(3),
            Token::TcpFlow((1 << 56) - 1),
            Token::UdpFlow(5),
            Token::Control,
        ] {
            assert_eq!(Token::decode(token.encode()), token);
        }
    }
}
