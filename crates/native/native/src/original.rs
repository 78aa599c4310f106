//! Fills the memory file of a machine's copy from that of the *original*, which is paused meanwhile.
//!
//! ```text
//! the copy's worker ── OriginalState::Wanted, a range ──► this process ── reads ──► the original's file
//!                   ◄─ CopiedRange, or CopiedAll ───────┘              └─ writes ─► the copy's file
//! ```
//!
//! At first, only the chunks that the worker requests are copied, so a short task costs what it touches. A longer one must
//! not keep the original paused, so the other chunks follow after [`on_demand_time`], or before a read from a disk.
//!
//! Invariant: each chunk is copied at most once, because the worker may change it afterwards.

use pollux_runner_interface::mailbox::{Mailbox, OriginalState, WideWord, Word, wake_one};
use pollux_runner_interface::memory_file::{CHUNK, HEAP, PAGE, next_data};
use pollux_types::{DiskOp, DiskRequest, Output};
use rustix::fs::FallocateFlags;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, PipeWriter};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

/// Several times the speed of a whole copy, so that waiting for a short task adds little to the pause for a long one.
const ON_DEMAND_BYTES_PER_MS: u64 = 4 << 20;

/// Returns for how long only requested chunks are copied from an original that occupies `bytes`.
fn on_demand_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes / ON_DEMAND_BYTES_PER_MS)
}

/// The memory file of a machine that does not run for as long as this value exists.
pub(crate) struct PausedMemory {
    pub(crate) file: Arc<File>,
    pub(crate) pause: PipeWriter,
}

/// What has been copied of the original's guest memory, which is the part of its file before the heap.
pub(crate) struct Original {
    /// `None` once the original may continue.
    memory: Option<PausedMemory>,
    /// Runs when the last chunk has been copied.
    on_copied: fn(),
    on_demand_until: Instant,
    /// All chunks before this offset have been copied.
    copied_end: u64,
    /// The offsets of the later chunks that have been copied.
    requested: BTreeSet<u64>,
    copied_bytes: u64,
}

impl Original {
    pub(crate) fn new(memory: PausedMemory, on_copied: fn()) -> io::Result<Self> {
        let bytes = rustix::fs::fstat(&memory.file)?.st_blocks as u64 * 512;
        Ok(Self {
            memory: Some(memory),
            on_copied,
            on_demand_until: Instant::now() + on_demand_time(bytes),
            copied_end: 0,
            requested: BTreeSet::new(),
            copied_bytes: 0,
        })
    }

    /// Returns the memory that has been allocated in the copy's file for the original's pages.
    pub(crate) fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    pub(crate) fn is_requested(mailbox: &Mailbox) -> bool {
        mailbox.get(Word::Original) == OriginalState::Wanted as u32
    }

    /// Serves the worker's request if there is one, and copies one further chunk to `copy` if that is due. Returns how
    /// long there is nothing to do without a request.
    pub(crate) fn advance(&mut self, mailbox: &Mailbox, copy: &File) -> io::Result<Duration> {
        if Self::is_requested(mailbox) {
            let start = mailbox.wide_word(WideWord::WantedStart).load(SeqCst);
            let end = mailbox.wide_word(WideWord::WantedEnd).load(SeqCst);
            self.copy_requested(start..end, copy)?;
            let state = if self.memory.is_some() { OriginalState::CopiedRange } else { OriginalState::CopiedAll };
            mailbox.set(Word::Original, state as u32);
            wake_one(mailbox.word(Word::Original));
        }
        if self.memory.is_none() {
            return Ok(Duration::MAX);
        }
        let remaining = self.on_demand_until.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            self.copy_next(copy)?;
        }
        Ok(remaining)
    }

    /// Prepares for an output of the copy. This process then serves a read itself, and copies nothing while the disk
    /// takes its time.
    pub(crate) fn handle_output(&mut self, output: &Output, copy: &File) -> io::Result<()> {
        match output {
            Output::Disk(DiskRequest { op: DiskOp::Read { .. } | DiskOp::ReadChecked { .. }, .. }) => {
                self.copy_all(copy)
            }
            _ => Ok(()),
        }
    }

    /// Copies all remaining chunks, and lets the original continue.
    pub(crate) fn copy_all(&mut self, copy: &File) -> io::Result<()> {
        while self.memory.is_some() {
            self.copy_next(copy)?;
        }
        Ok(())
    }

    /// Returns the offset of the first chunk with data in `range`, which may be any numbers.
    fn next_chunk(&self, range: Range<u64>) -> Option<u64> {
        let file = &self.memory.as_ref()?.file;
        let offset = next_data(file, range.start.max(self.copied_end)..range.end.min(HEAP))?;
        Some(offset / CHUNK * CHUNK)
    }

    fn copy_requested(&mut self, mut range: Range<u64>, copy: &File) -> io::Result<()> {
        while let Some(chunk) = self.next_chunk(range.clone()) {
            if self.requested.insert(chunk) {
                self.copy_chunk(chunk, copy)?;
            }
            range.start = chunk + CHUNK;
        }
        Ok(())
    }

    fn copy_next(&mut self, copy: &File) -> io::Result<()> {
        let Some(chunk) = self.next_chunk(0..HEAP) else {
            self.memory = None;
            (self.on_copied)();
            return Ok(());
        };
        if !self.requested.remove(&chunk) {
            self.copy_chunk(chunk, copy)?;
        }
        self.copied_end = chunk + CHUNK;
        Ok(())
    }

    /// Writes no page of zeros, because the worker may already have written where the original has a hole.
    fn copy_chunk(&mut self, mut offset: u64, copy: &File) -> io::Result<()> {
        const ZEROS: [u8; PAGE as usize] = [0; PAGE as usize];
        let memory = self.memory.as_ref().expect("only a paused original has chunks to copy");
        let mut bytes = [0; CHUNK as usize];
        memory.file.read_exact_at(&mut bytes, offset)?;
        let (pages, _) = bytes.as_chunks();
        for run in pages.chunk_by(|first, second| *first != ZEROS && *second != ZEROS) {
            let len = run.len() as u64 * PAGE;
            if run[0] != ZEROS {
                copy.write_all_at(run.as_flattened(), offset)?;
                self.copied_bytes += len;
            } else if next_data(&memory.file, offset..offset + len).is_some() {
                // A read would otherwise allocate the page, which would then count as written.
                rustix::fs::fallocate(copy, FallocateFlags::empty(), offset, len)?;
                self.copied_bytes += len;
            }
            offset += len;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_runner_interface::memory_file::{self, OBJECTS};
    use std::io::{PipeReader, Read};

    const OFFSETS: [u64; 3] = [PAGE, 5 * CHUNK, OBJECTS];

    struct Fixture {
        original: Original,
        copy: File,
        mailbox: Mailbox,
        pause: PipeReader,
    }

    impl Fixture {
        /// The original has a 1 at each of `OFFSETS`, and is copied only on demand.
        fn new() -> Self {
            let file = memory_file::create().expect("create the original's file");
            for offset in OFFSETS {
                file.write_all_at(&[1], offset).expect("write to the original");
            }
            let (reader, pause) = io::pipe().expect("create a pipe");
            let mut original = Original::new(PausedMemory { file: Arc::new(file), pause }, || ()).expect("start");
            original.on_demand_until += Duration::from_secs(3600);
            let copy = memory_file::create().expect("create the copy's file");
            let mailbox = Mailbox::open(&copy).expect("map the mailbox");
            Self { original, copy, mailbox, pause: reader }
        }

        fn request(&mut self, start: u64, end: u64) -> u32 {
            self.mailbox.wide_word(WideWord::WantedStart).store(start, SeqCst);
            self.mailbox.wide_word(WideWord::WantedEnd).store(end, SeqCst);
            self.mailbox.set(Word::Original, OriginalState::Wanted as u32);
            self.original.advance(&self.mailbox, &self.copy).expect("serve the request");
            self.mailbox.get(Word::Original)
        }

        fn bytes(&self) -> [u8; 3] {
            OFFSETS.map(|offset| {
                let mut byte = [0];
                self.copy.read_exact_at(&mut byte, offset).expect("read the copy");
                byte[0]
            })
        }
    }

    #[test]
    fn chunk_is_copied_on_request_and_never_again() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.request(5 * CHUNK, 6 * CHUNK), OriginalState::CopiedRange as u32);
        assert_eq!(fixture.bytes(), [0, 1, 0]);
        assert_eq!(fixture.original.copied_bytes(), PAGE);
        fixture.copy.write_all_at(&[2], 5 * CHUNK).expect("write to the copy");
        fixture.request(5 * CHUNK, 6 * CHUNK);
        fixture.original.copy_all(&fixture.copy).expect("copy the rest");
        assert_eq!(fixture.bytes(), [1, 2, 1]);
        assert_eq!(fixture.pause.read(&mut [0]).expect("read the pipe"), 0, "the original continues");
        assert_eq!(fixture.request(0, CHUNK), OriginalState::CopiedAll as u32);
    }

    #[test]
    fn original_does_not_wait_for_a_read_from_a_disk() {
        let Fixture { mut original, copy, .. } = Fixture::new();
        let request = |op| Output::Disk(DiskRequest { slot: 0, request: 1, op });
        original.handle_output(&request(DiskOp::Flush), &copy).expect("handle the flush");
        assert_eq!(original.copied_bytes(), 0);
        original.handle_output(&request(DiskOp::Read { offset: 0, len: 512 }), &copy).expect("handle the read");
        assert!(original.memory.is_none());
    }

    #[test]
    fn request_with_any_numbers_copies_only_guest_memory() {
        let mut fixture = Fixture::new();
        fixture.request(u64::MAX, 0);
        fixture.request(u64::MAX - 1, u64::MAX);
        assert_eq!(fixture.bytes(), [0; 3]);
        fixture.request(1, u64::MAX);
        assert_eq!(fixture.bytes(), [1; 3]);
        assert_eq!(fixture.original.copied_bytes(), 3 * PAGE);
    }
}
