//! Contexts and completion events of Linux's asynchronous I/O.
//!
//! `io_submit` transfers the data at once. The event of a request that must be durable waits for a commit of its volume,
//! and that of `IOCB_CMD_POLL` for its file.
//!
//! The events of a context are in a ring in guest memory. The library OS advances its tail. `io_getevents`, or the
//! program itself, advances its head. Invariant: the ring has room for the events of all requests in flight, unless the
//! program moves the head back.
//!
//! Source: io_setup(2), io_submit(2), io_getevents(2); Linux, `fs/aio.c`.

use crate::abi::{Errno, abi_structs};
use crate::backend::{AddressSpaceId, Backend};
use crate::fs::file::FileKind;
use crate::ids::FileId;
use crate::kernel::Libos;
use crate::vma::page_align_up;
use crate::wait_queue::WaitKey;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::mem::offset_of;
use core::ops::RangeInclusive;
use linux_raw_sys::general::{POLLERR, POLLHUP};
use serde::{Deserialize, Serialize};
use zerocopy::IntoBytes;

/// Limit on the sizes of all contexts together (`/proc/sys/fs/aio-max-nr`).
pub(crate) const MAX_REQUESTS: usize = 1 << 16;
const RING_MAGIC: u32 = 0xa10a_10a1;
const HEADER_BYTES: u64 = size_of::<RingHeader>() as u64;
const EVENT_BYTES: u64 = size_of::<IoEvent>() as u64;

/// An address space, and the address of a context's ring in it.
pub(crate) type ContextId = (AddressSpaceId, u64);

abi_structs! {
    /// `struct io_event`.
    #[derive(Serialize, Deserialize)]
    struct IoEvent {
        data: u64,
        request_addr: u64,
        result: i64,
        unused: i64,
    }

    /// `struct aio_ring`, which the events follow.
    struct RingHeader {
        id: u32,
        slots: u32,
        head: u32,
        tail: u32,
        magic: u32,
        compatible_features: u32,
        incompatible_features: u32,
        header_bytes: u32,
    }
}

/// Returns the length of the ring for `size` requests. As on Linux, it holds at least twice as many events.
pub(crate) fn ring_bytes(size: u32) -> u64 {
    page_align_up(HEADER_BYTES + (2 * u64::from(size) + 2) * EVENT_BYTES)
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct AioContext {
    size: u32,
    /// The index of the next event. The copy in guest memory is not trusted.
    tail: u32,
    /// Requests that wait for a commit or a file.
    in_flight: u32,
}

impl AioContext {
    fn slots(self) -> u32 {
        ((ring_bytes(self.size) - HEADER_BYTES) / EVENT_BYTES) as u32
    }
}

/// The events in a ring that have not been taken.
#[derive(Clone, Copy)]
pub(crate) struct RingState {
    addr: u64,
    slots: u32,
    head: u32,
    pub(crate) event_count: u32,
    in_flight: u32,
}

impl RingState {
    /// Returns whether the ring has room for the event of another request. One slot stays empty.
    pub(crate) fn has_room(self) -> bool {
        self.event_count + self.in_flight + 1 < self.slots
    }

    /// Returns the address of the event that has `index` older ones.
    pub(crate) fn event_addr(self, index: u32) -> u64 {
        self.addr + HEADER_BYTES + u64::from((self.head + index) % self.slots) * EVENT_BYTES
    }

    /// Returns the address of the head, and its value after `count` events are taken.
    pub(crate) fn head_after(self, count: u32) -> (u64, u32) {
        (self.addr + offset_of!(RingHeader, head) as u64, (self.head + count) % self.slots)
    }
}

/// The outcome of a request.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Completion {
    pub(crate) context: ContextId,
    pub(crate) event: IoEvent,
    /// The eventfd that counts the event.
    pub(crate) eventfd: Option<FileId>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct PollId {
    context: ContextId,
    request_addr: u64,
    /// A program may submit one `struct iocb` several times.
    sequence: u64,
}

impl PollId {
    const MIN: Self = Self { context: (AddressSpaceId(0), 0), request_addr: 0, sequence: 0 };

    fn range(context: ContextId, request_addrs: &RangeInclusive<u64>) -> RangeInclusive<Self> {
        let first = Self { context, request_addr: *request_addrs.start(), sequence: 0 };
        first..=Self { context, request_addr: *request_addrs.end(), sequence: u64::MAX }
    }
}

/// An `IOCB_CMD_POLL` in flight. It holds a reference to its file.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Poll {
    completion: Completion,
    file: FileId,
    events: u32,
    key: WaitKey,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct AioContexts {
    contexts: BTreeMap<ContextId, AioContext>,
    /// The sum of their sizes.
    total_size: usize,
    /// Completions by the volume and the commit that they wait for.
    awaiting_commit: BTreeMap<(usize, u64), Vec<Completion>>,
    polls: BTreeMap<PollId, Poll>,
    polls_by_key: BTreeSet<(WaitKey, PollId)>,
    /// The polls whose files have changed since they were checked.
    woken_polls: BTreeSet<PollId>,
    last_poll: u64,
}

impl AioContexts {
    fn get(&self, id: ContextId) -> Result<AioContext, Errno> {
        self.contexts.get(&id).copied().ok_or(Errno::EINVAL)
    }

    fn of_space(&self, space: AddressSpaceId) -> impl Iterator<Item = (&ContextId, &AioContext)> {
        self.contexts.range((space, 0)..=(space, u64::MAX))
    }

    /// Fails with `EINVAL` if there is no such context.
    pub(crate) fn has_requests_in_flight(&self, id: ContextId) -> Result<bool, Errno> {
        Ok(self.get(id)?.in_flight > 0)
    }

    /// Returns whether an event may be written to an address space without a syscall of its threads.
    pub(crate) fn may_write_to(&self, space: AddressSpaceId) -> bool {
        self.of_space(space).any(|(_, context)| context.in_flight > 0)
    }

    /// Returns whether [`Libos::complete_aio_polls`] has work to do.
    pub(crate) fn has_woken_polls(&self) -> bool {
        !self.woken_polls.is_empty()
    }

    /// Records that the object behind `key` has changed.
    #[inline]
    pub(crate) fn wake_polls(&mut self, key: WaitKey) {
        if !self.polls.is_empty() {
            let polls = self.polls_by_key.range((key, PollId::MIN)..).take_while(|entry| entry.0 == key);
            self.woken_polls.extend(polls.map(|entry| entry.1));
        }
    }
}

impl Libos {
    /// Creates a context in [`ring_bytes`] of fresh memory.
    pub(crate) fn create_aio_context(
        &mut self,
        id: ContextId,
        size: u32,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        if self.aio.contexts.contains_key(&id) {
            return Err(Errno::ENOMEM);
        }
        if self.aio.total_size + size as usize > MAX_REQUESTS {
            return Err(Errno::EAGAIN);
        }
        let context = AioContext { size, tail: 0, in_flight: 0 };
        let header = RingHeader {
            id: 0,
            slots: context.slots(),
            head: 0,
            tail: 0,
            magic: RING_MAGIC,
            compatible_features: 1,
            incompatible_features: 0,
            header_bytes: HEADER_BYTES as u32,
        };
        if self.memory.write_memory(&self.fs, id.0, id.1, header.as_bytes(), backend) < HEADER_BYTES {
            return Err(Errno::ENOMEM);
        }
        self.aio.total_size += size as usize;
        self.aio.contexts.insert(id, context);
        Ok(())
    }

    /// Removes a context that has no request in flight. Returns the length of its ring.
    pub(crate) fn destroy_aio_context(&mut self, id: ContextId) -> Result<u64, Errno> {
        let context = self.aio.contexts.remove(&id).ok_or(Errno::EINVAL)?;
        assert_eq!(context.in_flight, 0, "no request outlives its context");
        self.aio.total_size -= context.size as usize;
        self.context.wake_all(WaitKey::Aio(id.0, id.1));
        Ok(ring_bytes(context.size))
    }

    /// Removes the contexts of an address space whose mappings are gone.
    pub(crate) fn drop_aio_contexts(&mut self, space: AddressSpaceId, backend: &mut dyn Backend) {
        for id in self.aio.of_space(space).map(|(&id, _)| id).collect::<Vec<_>>() {
            self.cancel_aio_polls(id, &(0..=u64::MAX), backend);
            let mut abandoned = Vec::new();
            for completions in self.aio.awaiting_commit.values_mut() {
                abandoned.extend(completions.extract_if(.., |completion| completion.context == id));
            }
            for completion in abandoned {
                self.end_aio_wait(completion, backend);
            }
            self.destroy_aio_context(id).expect("the context exists");
        }
    }

    /// Fails with `EINVAL` if there is no such context, or if its ring has been unmapped.
    pub(crate) fn aio_ring(&self, id: ContextId, backend: &mut dyn Backend) -> Result<RingState, Errno> {
        let context = self.aio.get(id)?;
        let slots = context.slots();
        let head = self.memory.read_memory(
            &self.fs,
            id.0,
            id.1 + offset_of!(RingHeader, head) as u64,
            size_of::<u32>() as u64,
            backend,
        );
        let head = u32::from_ne_bytes(head.try_into().map_err(|_| Errno::EINVAL)?) % slots;
        let event_count = (context.tail + slots - head) % slots;
        Ok(RingState { addr: id.1, slots, head, event_count, in_flight: context.in_flight })
    }

    /// Publishes a request's event, after the current changes of `volume` are durable if one is given.
    pub(crate) fn complete_request(
        &mut self,
        completion: Completion,
        volume: Option<usize>,
        backend: &mut dyn Backend,
    ) {
        let Some(commit) = volume.and_then(|volume| Some((volume, self.fs.request_commit(volume)?))) else {
            return self.publish_aio_event(completion, backend);
        };
        self.begin_aio_wait(completion);
        self.aio.awaiting_commit.entry(commit).or_default().push(completion);
    }

    /// Publishes the events whose commits have finished.
    pub(crate) fn complete_durable_requests(&mut self, backend: &mut dyn Backend) {
        for (volume, commit) in self.aio.awaiting_commit.keys().copied().collect::<Vec<_>>() {
            let Some(result) = self.fs.commit_result(volume, commit) else { continue };
            for mut completion in self.aio.awaiting_commit.remove(&(volume, commit)).unwrap_or_default() {
                if let Err(errno) = result {
                    completion.event.result = -i64::from(errno.0);
                }
                self.end_aio_wait(completion, backend);
            }
        }
    }

    /// `IOCB_CMD_POLL`. Fails with `EINVAL` if the file can never have one of the `events`.
    pub(crate) fn start_aio_poll(
        &mut self,
        mut completion: Completion,
        file: FileId,
        events: u32,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        let events = events | POLLERR | POLLHUP;
        let (ready, key) = self.poll_events(file);
        if ready.0 & events != 0 {
            completion.event.result = (ready.0 & events).into();
            self.publish_aio_event(completion, backend);
            return Ok(());
        }
        let key = key.ok_or(Errno::EINVAL)?;
        self.begin_aio_wait(completion);
        self.fs.hold_file(file);
        self.aio.last_poll += 1;
        let request_addr = completion.event.request_addr;
        let id = PollId { context: completion.context, request_addr, sequence: self.aio.last_poll };
        self.aio.polls.insert(id, Poll { completion, file, events, key });
        self.aio.polls_by_key.insert((key, id));
        Ok(())
    }

    /// Publishes the events of the polls whose files have become ready.
    #[inline]
    pub(crate) fn complete_aio_polls(&mut self, backend: &mut dyn Backend) {
        self.handle_events();
        while let Some(id) = self.aio.woken_polls.pop_first() {
            let poll = self.aio.polls[&id];
            let ready = self.poll_events(poll.file).0.0 & poll.events;
            if ready != 0 {
                self.end_aio_poll(id, ready, backend);
                self.handle_events();
            }
        }
    }

    /// Ends the polls whose `struct iocb` is at one of `request_addrs` with the result 0. Returns whether there were any.
    pub(crate) fn cancel_aio_polls(
        &mut self,
        context: ContextId,
        request_addrs: &RangeInclusive<u64>,
        backend: &mut dyn Backend,
    ) -> bool {
        let ids: Vec<PollId> = self.aio.polls.range(PollId::range(context, request_addrs)).map(|(&id, _)| id).collect();
        for &id in &ids {
            self.end_aio_poll(id, 0, backend);
        }
        !ids.is_empty()
    }

    fn end_aio_poll(&mut self, id: PollId, ready: u32, backend: &mut dyn Backend) {
        let Poll { mut completion, file, key, .. } = self.aio.polls.remove(&id).expect("the poll is in flight");
        self.aio.polls_by_key.remove(&(key, id));
        self.aio.woken_polls.remove(&id);
        completion.event.result = ready.into();
        self.end_aio_wait(completion, backend);
        self.close_file(file);
    }

    fn begin_aio_wait(&mut self, completion: Completion) {
        if let Some(file) = completion.eventfd {
            self.fs.hold_file(file);
        }
        self.aio.contexts.get_mut(&completion.context).expect("a request has a context").in_flight += 1;
    }

    fn end_aio_wait(&mut self, completion: Completion, backend: &mut dyn Backend) {
        self.aio.contexts.get_mut(&completion.context).expect("no request outlives its context").in_flight -= 1;
        self.publish_aio_event(completion, backend);
        if let Some(file) = completion.eventfd {
            self.close_file(file);
        }
    }

    fn publish_aio_event(&mut self, completion: Completion, backend: &mut dyn Backend) {
        let Completion { context: (space, addr), event, eventfd } = completion;
        let context = self.aio.contexts.get_mut(&(space, addr)).expect("a request has a context");
        let event_addr = addr + HEADER_BYTES + u64::from(context.tail) * EVENT_BYTES;
        context.tail = (context.tail + 1) % context.slots();
        let tail = context.tail;
        // A program that has unmapped its ring loses the event.
        self.memory.write_memory(&self.fs, space, event_addr, event.as_bytes(), backend);
        self.memory.write_memory(&self.fs, space, addr + offset_of!(RingHeader, tail) as u64, tail.as_bytes(), backend);
        self.context.wake_all(WaitKey::Aio(space, addr));
        if let Some(kind @ FileKind::EventFd(_)) =
            eventfd.and_then(|file| self.fs.file(file)).map(|file| file.kind.clone())
        {
            self.write_stream(&kind, 0, &1u64.to_ne_bytes());
        }
    }

    /// Drops a process's use of an address space. The space and its AIO contexts end with the last one.
    pub(crate) fn leave_space(&mut self, id: AddressSpaceId, backend: &mut dyn Backend) {
        self.memory.release_space(&mut self.context, &mut self.fs, id, backend);
        if self.memory.space(id).is_none() {
            self.drop_aio_contexts(id, backend);
        }
    }

    /// Returns an empty address space for `execve`, in place of `id`.
    pub(crate) fn renew_space(
        &mut self,
        id: AddressSpaceId,
        backend: &mut dyn Backend,
    ) -> Result<AddressSpaceId, Errno> {
        let new = self.memory.replace_space(&mut self.context, &mut self.fs, id, backend)?;
        if new == id {
            self.drop_aio_contexts(id, backend);
        }
        Ok(new)
    }
}
