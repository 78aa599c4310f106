//! The shared memory through which the host process and the workers exchange messages and pass the token.
//!
//! ```text
//! host process ── request, futex ──► the worker that holds the token ── token, futex ──► another worker
//!              ◄─ response, pipe ───┘
//! ```
//!
//! One request is outstanding at a time, so one buffer suffices, and any worker can respond. The response is announced
//! through a pipe, because the host process also waits for its network. A request for a run can open a pipeline, whose
//! further inputs and reports pass through two queues (`queue`).
//!
//! With several CPUs, a lock takes the place of the token, and the first worker serves all requests. Giving the token to a
//! worker then only wakes it.
//!
//! Invariant: the host process trusts nothing here. It checks every index and length, and copies a message before it
//! decodes it.

mod queue;

pub use queue::{QUEUE_BYTES, Queue};

use crate::memory_file::{MAILBOX, PAGE};
use crate::sys::shared_memory::SharedMemory;
use rustix::fs::FallocateFlags;
use rustix::thread::futex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

/// The most workers of one machine.
pub const MAX_WORKERS: usize = 4096;
/// Large enough for the largest input of a recording.
pub const MAX_MESSAGE_BYTES: usize = 256 << 20;
/// The buffer keeps at most this much memory between messages.
const RETAINED_BYTES: usize = 4 << 20;
/// The words come first. A page for each worker follows, then the queues, and then the message.
const WORDS_BYTES: usize = (WORKER_LENGTHS + MAX_WORKERS) * size_of::<u32>();
pub const QUEUES_OFFSET: usize = WORDS_BYTES + MAX_WORKERS * PAGE as usize;
pub const MESSAGE_OFFSET: usize = QUEUES_OFFSET + 2 * QUEUE_BYTES;
/// Where the state that a runner exports lies in the message's buffer. The requests and responses for it are short.
pub const STATE_OFFSET: usize = MESSAGE_OFFSET + PAGE as usize;
pub const MAX_EXPORT_BYTES: u64 = MAX_MESSAGE_BYTES as u64 - PAGE;
/// The index of the first worker's state, and of its PID. The other words have the first page.
pub const WORKER_STATES: usize = PAGE as usize / size_of::<u32>();
const WORKER_PIDS: usize = WORKER_STATES + MAX_WORKERS;
/// The index of the length of the first worker's message.
const WORKER_LENGTHS: usize = WORKER_PIDS + MAX_WORKERS;

/// The words that are not specific to a worker.
#[derive(Clone, Copy, Debug)]
pub enum Word {
    /// The number of requests so far, and of responses.
    Requests,
    Responses,
    /// The length of the message in bytes.
    Length,
    /// 1 while the host process waits on the pipe.
    HostWaits,
    /// Whether the current run should end: 0, or a [`StopCause`].
    Stop,
    /// The index of the worker that holds the token, or gets it with the next request.
    Holder,
    /// The number of workers that have started.
    Workers,
    /// A number that identifies the snapshot in progress, or 0.
    Snapshot,
    /// The guest's XSAVE components, which a new worker needs before it gets the token.
    Components,
    /// The guest's number of CPUs, likewise. The next four words are used only if there are several.
    Cpus,
    /// 1 if the host process should send a request, because the guest has an output or needs something.
    Attention,
    /// 1 if a worker has entered [`WorkerState::Interrupted`] since the host process last looked.
    Interrupts,
    /// In the copy of a machine: 0, or an [`OriginalState`].
    Original,
    /// The lock of the library OS, in a cache line of its own, and the worker that has taken it last.
    Lock = 16,
    LockOwner,
    /// The words of a pipeline, with a cache line for each writer. This is the end of the queued inputs in bytes.
    InputsEnd = 32,
    /// 1 if the run in progress should be the last one.
    Close,
    /// The end of the queued reports in bytes.
    ReportsEnd = 48,
    /// The start of the inputs that no run has taken.
    InputsStart = 64,
    /// The time for which the workers have polled for inputs, modulo 2^32.
    PolledNs,
}

/// The 64-bit words. Those of a machine with several CPUs each have a cache line of their own.
#[derive(Clone, Copy, Debug)]
pub enum WideWord {
    /// The host's `CLOCK_MONOTONIC` at virtual time 0, modulo 2^64.
    ClockOrigin = 256,
    /// The latest virtual time that any CPU has read.
    Time = 264,
    /// The offsets in the memory file to which [`OriginalState::Wanted`] refers.
    WantedStart = 272,
    WantedEnd,
}

/// The state of a copy's request for the guest memory of its original. The worker waits on it with a futex.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OriginalState {
    Wanted = 1,
    /// The host process has copied the wanted range.
    CopiedRange,
    /// It has copied all guest memory.
    CopiedAll,
}

/// Why the host process ends a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopCause {
    Input = 1,
    /// A worker that has not started the run ignores this, or it might never progress on a busy host.
    Timeout,
}

/// What a worker does. A worker waits on its state with a futex.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WorkerState {
    Waiting,
    HoldsToken,
    /// It runs guest code without the token or the lock.
    Computing,
    /// That code has stopped. The state of a detached thread is in the worker's page.
    Arrived,
    /// Like `Computing`, and another worker wants it to stop.
    Interrupted,
}

#[derive(Debug)]
pub struct Mailbox {
    memory: SharedMemory,
    /// The private copy of a message.
    buffer: Vec<u8>,
    /// The longest message whose memory has not been released.
    used_bytes: usize,
    /// The most that each [`Queue`] has held.
    queue_bytes: [usize; 2],
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// For benchmarks: returns whether a worker holds the lock of the library OS, given the machine's memory file.
///
/// Fails if `file` cannot be read, or ends before the lock.
#[doc(hidden)]
pub fn is_lock_held(file: &File) -> io::Result<bool> {
    let mut word = [0; size_of::<u32>()];
    file.read_exact_at(&mut word, MAILBOX + (Word::Lock as usize * size_of::<u32>()) as u64)?;
    Ok(u32::from_ne_bytes(word) != 0)
}

/// Returns the part of the memory file that holds an exported state of `len` bytes.
pub fn state_range(len: u64) -> std::ops::Range<u64> {
    let start = MAILBOX + STATE_OFFSET as u64;
    start..start + len.min(MAX_EXPORT_BYTES)
}

/// Sleeps if `word` has `value`, until [`wake_one`] or the timeout. It may also return earlier.
pub fn wait_while(word: &AtomicU32, value: u32, timeout: Option<Duration>) {
    let timeout = timeout.and_then(|timeout| futex::Timespec::try_from(timeout).ok());
    let _ = futex::wait(word, futex::Flags::empty(), value, timeout.as_ref());
}

#[inline]
pub fn wake_one(word: &AtomicU32) {
    let _ = futex::wake(word, futex::Flags::empty(), 1);
}

impl Mailbox {
    /// Maps the mailbox of a memory file.
    pub fn open(file: &File) -> io::Result<Self> {
        let memory = SharedMemory::map(file, MAILBOX, MESSAGE_OFFSET + MAX_MESSAGE_BYTES)?;
        Ok(Self { memory, buffer: Vec::new(), used_bytes: 0, queue_bytes: [0; 2] })
    }

    #[inline]
    pub fn word(&self, word: Word) -> &AtomicU32 {
        self.memory.word(word as usize)
    }

    #[inline]
    pub fn get(&self, word: Word) -> u32 {
        self.word(word).load(SeqCst)
    }

    #[inline]
    pub fn set(&self, word: Word, value: u32) {
        self.word(word).store(value, SeqCst);
    }

    #[inline]
    pub fn wide_word(&self, word: WideWord) -> &AtomicU64 {
        self.memory.wide_word(word as usize)
    }

    /// Returns the word that holds a [`WorkerState`].
    #[inline]
    pub fn state(&self, worker: usize) -> &AtomicU32 {
        self.memory.word(WORKER_STATES + worker % MAX_WORKERS)
    }

    #[inline]
    pub fn is_in_state(&self, worker: usize, state: WorkerState) -> bool {
        self.state(worker).load(SeqCst) == state as u32
    }

    /// Wakes `worker` with the token.
    #[inline]
    pub fn give_token(&self, worker: usize) {
        self.state(worker).store(WorkerState::HoldsToken as u32, SeqCst);
        wake_one(self.state(worker));
    }

    /// Returns whether `worker` sleeps in [`Mailbox::wait_for_token`]. It wakes up, and sleeps again.
    #[inline]
    pub fn is_waiting_for_token(&self, worker: usize) -> bool {
        futex::wake(self.state(worker), futex::Flags::empty(), 1) == Ok(1)
    }

    /// Blocks until `worker` has the token.
    pub fn wait_for_token(&self, worker: usize) {
        let word = self.state(worker);
        while let Some(state) = Some(word.load(SeqCst)).filter(|&state| state != WorkerState::HoldsToken as u32) {
            wait_while(word, state, None);
        }
    }

    /// Returns a worker's PID. Only debuggers read it.
    #[inline]
    pub fn pid(&self, worker: usize) -> &AtomicU32 {
        self.memory.word(WORKER_PIDS + worker % MAX_WORKERS)
    }

    /// Returns the offset of a buffer, its size, and the index of the word with the length of its message.
    fn buffer_of(worker: Option<usize>) -> (usize, usize, usize) {
        match worker.map(|worker| worker % MAX_WORKERS) {
            None => (MESSAGE_OFFSET, MAX_MESSAGE_BYTES, Word::Length as usize),
            Some(worker) => (WORDS_BYTES + worker * PAGE as usize, PAGE as usize, WORKER_LENGTHS + worker),
        }
    }

    /// Stores a message in the common buffer, or in the page of `worker`.
    pub fn write(&mut self, worker: Option<usize>, message: &impl Serialize) -> io::Result<()> {
        self.write_with_attachments(worker, message, &[])
    }

    /// Like [`Mailbox::write`], and stores `attachments` behind the message, without gaps.
    pub fn write_with_attachments(
        &mut self,
        worker: Option<usize>,
        message: &impl Serialize,
        attachments: &[Vec<u8>],
    ) -> io::Result<()> {
        let (offset, capacity, length) = Self::buffer_of(worker);
        self.buffer.clear();
        let mut writer = MessageWriter { mailbox: self, space: offset..offset + capacity };
        postcard::to_io(message, &mut writer).map_err(|_| invalid("message too long"))?;
        let len = writer.space.start - offset;
        for attachment in attachments {
            writer.store(attachment).map_err(|_| invalid("message too long"))?;
        }
        let used_bytes = writer.space.start - offset;
        self.memory.word(length).store(len as u32, SeqCst);
        self.used_bytes = self.used_bytes.max(used_bytes);
        Ok(())
    }

    /// Passes a byte range of the attachments in the common buffer to `read`, without a copy. Only the worker with the
    /// token may call this.
    pub fn with_attached(&self, range: std::ops::Range<usize>, read: impl FnOnce(&[u8])) {
        self.memory.with_bytes(MESSAGE_OFFSET + self.get(Word::Length) as usize + range.start, range.len(), read);
    }

    /// Passes an exported state of `len` bytes to `read`, likewise.
    pub fn with_state(&self, len: usize, read: impl FnOnce(&[u8])) {
        self.memory.with_bytes(STATE_OFFSET, len, read);
    }

    /// Returns the message that [`Mailbox::write`] has stored. Fails with `InvalidData`.
    pub fn read<T: DeserializeOwned>(&mut self, worker: Option<usize>) -> io::Result<T> {
        let (offset, capacity, length) = Self::buffer_of(worker);
        let len = self.memory.word(length).load(SeqCst) as usize;
        if len > capacity {
            return Err(invalid("message too long"));
        }
        self.used_bytes = self.used_bytes.max(len);
        self.memory.read(offset, len, &mut self.buffer);
        let message = postcard::from_bytes(&self.buffer).map_err(invalid);
        if len > RETAINED_BYTES {
            self.buffer = Vec::new();
        }
        message
    }

    /// Frees the memory of a long message. No message may be in the buffer.
    pub fn trim(&mut self, file: &File) {
        if self.used_bytes > RETAINED_BYTES {
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let _ = rustix::fs::fallocate(file, mode, MAILBOX + MESSAGE_OFFSET as u64, MAX_MESSAGE_BYTES as u64);
            self.used_bytes = 0;
        }
    }

    /// Returns an upper bound on the memory that the mailbox occupies without the workers' pages, in bytes.
    #[inline]
    pub fn used_bytes(&self) -> u64 {
        (WORDS_BYTES + self.queue_bytes.iter().sum::<usize>() + self.used_bytes.min(RETAINED_BYTES)) as u64
    }

    /// Overwrites the words, the message and the queued reports with `bytes`, as a hostile guest can.
    pub fn corrupt(&self, bytes: &[u8]) {
        let (words, message) = bytes.split_at(bytes.len().min(size_of::<[u32; 8]>()));
        self.memory.write(0, words);
        self.memory.write(MESSAGE_OFFSET, &message[..message.len().min(RETAINED_BYTES)]);
        self.memory.write(Queue::Reports.offset(), &message[..message.len().min(QUEUE_BYTES)]);
        self.set(Word::ReportsEnd, self.get(Word::Length));
    }
}

/// Collects the small parts of a message, and stores large ones directly. Postcard flushes it at the end.
struct MessageWriter<'a> {
    mailbox: &'a mut Mailbox,
    space: std::ops::Range<usize>,
}

impl MessageWriter<'_> {
    fn store(&mut self, bytes: &[u8]) -> io::Result<()> {
        for part in [&self.mailbox.buffer[..], bytes] {
            if part.len() > self.space.len() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.mailbox.memory.write(self.space.start, part);
            self.space.start += part.len();
        }
        self.mailbox.buffer.clear();
        Ok(())
    }
}

impl io::Write for MessageWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() >= PAGE as usize { self.store(bytes) } else { self.mailbox.buffer.write_all(bytes) }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.store(&[])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn pair() -> [Mailbox; 2] {
        let file = crate::memory_file::create().expect("create the memory file");
        [(); 2].map(|()| Mailbox::open(&file).expect("map the mailbox"))
    }

    #[test]
    fn buffers_are_separate_and_bounded() {
        let [mut first, mut second] = pair();
        first.write(None, &"request").expect("write to the common buffer");
        first.write(Some(MAX_WORKERS - 1), &"state").expect("write to a worker's page");
        assert!(first.write(Some(0), &vec![1u8; PAGE as usize]).is_err());
        assert_eq!(second.read::<String>(None).expect("read the request"), "request");
        assert_eq!(second.read::<String>(Some(MAX_WORKERS - 1)).expect("read the state"), "state");
        first.set(Word::Length, u32::MAX);
        assert_eq!(second.read::<String>(None).expect_err("reject the length").kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn attachments_follow_their_message() {
        let [mut host, mut worker] = pair();
        host.write_with_attachments(None, &"request", &[vec![1; 5000], vec![], vec![2, 3]]).expect("write the request");
        assert_eq!(worker.read::<String>(None).expect("read the request"), "request");
        let mut attached = Vec::new();
        worker.with_attached(4999..5002, |bytes| attached.extend_from_slice(bytes));
        assert_eq!(attached, [1, 2, 3]);
        assert!(host.write_with_attachments(Some(0), &"state", &[vec![0; PAGE as usize]]).is_err());
    }

    #[test]
    fn host_process_survives_a_truncation() {
        let file = crate::memory_file::create().expect("create the memory file");
        assert!(file.set_len(0).is_err(), "the file must be sealed");
    }
}
