//! The inputs of the replication loop. The loop's own thread reads the links and the NICs, so that a request wakes no
//! other thread. Slow sources have threads, which send into the event channel and signal an eventfd.
//!
//! Invariants: only [`Poller::wait`] blocks. Descriptors are read only when all earlier input has been consumed, and
//! each gives a bounded amount. The input of each source keeps its order.

use crate::events::{EventSender, Inbox, inbox_with_eventfd};
use crate::link::{LinkReader, PolledLink};
use crate::net::{NetPort, Nic};
use crate::spin::Spinner;
use pollux_codec::message::WireMessage;
use pollux_replication::{Event, PeerId};

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, epoll, eventfd, poll};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// Polling up to this many descriptors allocates nothing.
const USUAL_FDS: usize = 8;

/// An input of the replication loop.
#[derive(Debug)]
pub enum Received {
    Event(Event),
    /// A message that is not part of the replication protocol.
    OutOfBand(PeerId, Box<WireMessage>),
}

/// A level-triggered epoll instance, which is readable while one of its descriptors is. Clones share it.
#[derive(Clone, Debug)]
pub struct FdSet(Arc<OwnedFd>);

impl FdSet {
    fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?)))
    }

    pub(crate) fn add(&self, fd: impl AsFd) -> io::Result<()> {
        Ok(epoll::add(&self.0, fd, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?)
    }

    /// Closing `fd` would not remove it while a duplicate is open.
    pub(crate) fn remove(&self, fd: impl AsFd) {
        let _ = epoll::delete(&self.0, fd);
    }
}

impl AsFd for FdSet {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Descriptors with which code that blocks inside an iteration of the loop can notice new input.
#[derive(Clone, Debug)]
pub struct EventFds {
    /// Readable while a link or the event channel has input.
    pub control: FdSet,
    /// Readable while a NIC has input.
    pub nic: FdSet,
}

/// The links, the NICs and the event channel of one replica.
#[derive(Debug)]
pub struct Poller {
    inbox: Inbox,
    wakeup: Arc<OwnedFd>,
    links: Vec<PolledLink>,
    pub nets: Vec<NetPort>,
    fds: EventFds,
    /// The first event of the channel, if [`Poller::wait`] has taken it.
    peeked: Option<Event>,
    /// Input from the descriptors.
    received: VecDeque<Received>,
    /// Whether the descriptors have been read since [`Poller::try_next`] last returned `None`.
    has_polled: bool,
    spinner: Spinner,
}

impl Poller {
    /// Creates a poller, and the sender of its event channel. Fails if the process has too many open files.
    pub fn new() -> io::Result<(EventSender, Self)> {
        let wakeup = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let fds = EventFds { control: FdSet::new()?, nic: FdSet::new()? };
        let (sender, inbox) = inbox_with_eventfd(Some(wakeup.clone()));
        fds.control.add(&wakeup)?;
        Ok((
            sender,
            Self {
                inbox,
                wakeup,
                links: Default::default(),
                nets: Default::default(),
                fds,
                peeked: None,
                received: Default::default(),
                has_polled: false,
                spinner: Default::default(),
            },
        ))
    }

    /// Returns the descriptors that signal input.
    #[must_use]
    pub fn event_fds(&self) -> &EventFds {
        &self.fds
    }

    /// Receives the messages of `peer` until its link fails.
    ///
    /// Fails if the stream has no descriptor that can be polled, or if epoll does not accept it.
    pub fn add_link(&mut self, peer: PeerId, reader: LinkReader) -> io::Result<()> {
        let mut link = PolledLink::new(peer, reader, self.fds.control.clone())?;
        // The handshake may have read ahead.
        if link.receive(&mut self.received) {
            self.links.push(link);
        }
        Ok(())
    }

    /// Returns the next input without blocking. Polls the descriptors once between two results of `None`.
    pub fn try_next(&mut self) -> Option<Received> {
        if self.received.is_empty() && !self.has_polled {
            self.poll(Duration::ZERO, &[], false);
        }
        let next = self.next_event().map(Received::Event).or_else(|| self.received.pop_front());
        self.has_polled &= next.is_some();
        next
    }

    /// Waits up to `timeout` until there is input, or until a full NIC or the link to one of `blocked_peers` is writable.
    pub fn wait(&mut self, timeout: Duration, blocked_peers: &[PeerId]) {
        self.peeked = self.next_event();
        if self.peeked.is_none() && self.received.is_empty() {
            self.poll(timeout, blocked_peers, true);
        }
    }

    /// Returns the number of frames that this host has dropped.
    #[must_use]
    pub fn packets_dropped(&self) -> u64 {
        self.inbox.packets_dropped() + self.nets.iter().map(NetPort::dropped).sum::<u64>()
    }

    fn next_event(&mut self) -> Option<Event> {
        self.peeked.take().or_else(|| self.inbox.try_next())
    }

    fn poll(&mut self, timeout: Duration, blocked_peers: &[PeerId], may_spin: bool) {
        self.has_polled = true;
        for net in self.nets.iter_mut() {
            net.adopt_attachment();
        }
        let flags = |is_blocked| if is_blocked { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
        let mut fds = SmallVec::<[_; USUAL_FDS]>::new();
        fds.push(PollFd::new(&self.wakeup, PollFlags::IN));
        fds.extend(self.links.iter().map(|link| PollFd::new(link, flags(blocked_peers.contains(&link.peer)))));
        fds.extend(
            self.nets.iter().filter_map(|net| Some(PollFd::from_borrowed_fd(net.fd()?, flags(net.is_blocked())))),
        );
        let mut is_ready = |timeout| matches!(poll(&mut fds, Timespec::try_from(timeout).ok().as_ref()), Ok(1..));
        if !((may_spin && self.spinner.spin(timeout, || is_ready(Duration::ZERO))) || is_ready(timeout)) {
            return;
        }
        let readable: SmallVec<[bool; USUAL_FDS]> =
            fds.into_iter().map(|fd| !fd.revents().difference(PollFlags::OUT).is_empty()).collect();
        let mut readable = readable.into_iter();
        let mut is_next_readable = || readable.next() == Some(true);
        if is_next_readable() {
            let _ = rustix::io::read(&self.wakeup, &mut [0; 8]);
        }
        self.links.retain_mut(|link| !is_next_readable() || link.receive(&mut self.received));
        for net in self.nets.iter_mut().filter(|net| net.fd().is_some() && is_next_readable()) {
            let Nic { slot, has_offloads, .. } = net.nic();
            let frames = net.receive();
            if !has_offloads {
                for frame in frames.iter() {
                    self.received.push_back(Received::Event(Event::Packet { slot, frame: frame.bytes.to_vec() }));
                }
            } else if !frames.is_empty() {
                self.received.push_back(Received::Event(Event::Frames { slot, frames }));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_that_ends_a_wait_is_not_overtaken() {
        let (sender, mut poller) = Poller::new().expect("create the poller");
        sender.send(Event::PowerButton).expect("send the event");
        poller.wait(Duration::MAX, &[]);
        sender.send(Event::Wakeup).expect("send the event");
        poller.wait(Duration::MAX, &[]);
        sender.send(Event::Stop).expect("send the event");
        let received: Vec<_> = std::iter::from_fn(|| poller.try_next()).collect();
        assert_eq!(format!("{received:?}"), "[Event(PowerButton), Event(Wakeup), Event(Stop)]");
    }
}
