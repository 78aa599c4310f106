//! Implements [`TrackChanges`] for [`NativeMachine`]. A checkpoint is the changed pages of the memory file (`changes`).
//!
//! Replicas that execute the same log lay their files out differently. The first checkpoint therefore has all pages, and a
//! backup must apply every later one to exactly the previous one. It has no workers meanwhile. When it needs them, it runs in
//! copy-on-write mode, and reverts its own changes before the next checkpoint.

use super::*;
use crate::changes::{self, COPIES, CowBounds, Encoder, Header, Pages, STATE, is_valid_extent};
use crate::memory_file::{PAGE, data_ranges, read_snapshot_pages};
use std::collections::BTreeSet;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// A primary's state since its first checkpoint.
#[derive(Default)]
struct Sender {
    next_number: u64,
    /// The offsets of the pages for the next checkpoint, as far as they have been found.
    pages: BTreeSet<u64>,
    freed: Vec<Range<u64>>,
    encoder: Encoder,
}

#[derive(Default)]
pub(super) struct Checkpoints {
    sender: Option<Sender>,
    /// The number of the checkpoint that this backup has applied last.
    applied: Option<u64>,
    /// A file that reverts to that checkpoint, if a snapshot has taken over the copy-on-write mode of the machine's own.
    base: Option<(File, CowBounds)>,
}

impl NativeMachine {
    /// Returns whether a snapshot or a checkpoint is being read from the preserved chunks.
    pub(super) fn has_cow_reader(&self) -> bool {
        self.snapshot.is_some() || self.checkpoints.sender.as_ref().is_some_and(|sender| sender.encoder.needs_file())
    }

    pub(super) fn is_sending_checkpoints(&self) -> bool {
        self.checkpoints.sender.is_some()
    }

    /// Returns whether the next run ends the copy-on-write mode.
    pub(super) fn take_cow_release(&mut self) -> bool {
        let is_needed = self.snapshot.is_some() || self.is_sending_checkpoints() || self.checkpoints.applied.is_some();
        self.pool.cow.take_if(|_| !is_needed).is_some()
    }

    /// Applies the queued inputs, and starts copy-on-write from the current state, which frees the preserved chunks. No
    /// snapshot may be in progress, and no worker may run a detached thread.
    pub(super) fn restart_cow(&mut self) {
        let result = self.try_restart_cow();
        self.unwrap_io(result);
    }

    fn try_restart_cow(&mut self) -> io::Result<()> {
        self.finish_run();
        self.pool.wake();
        let file = self.pool.memory.clone();
        if let Some(sender) = &mut self.checkpoints.sender {
            sender.encoder.fill(&file, read_snapshot_pages, usize::MAX)?;
        }
        if let (Checkpoints { applied: Some(_), base: base @ None, .. }, Some(bounds)) =
            (&mut self.checkpoints, self.pool.cow)
        {
            *base = Some((changes::duplicate(&file, &[STATE, COPIES])?, bounds));
        }
        let inputs = self.take_inputs();
        let (bounds, freed) = match self.round_trip(&GuestRequest::BeginSnapshot { inputs }) {
            GuestResponse::SnapshotStarted { bounds, freed } if freed.iter().all(is_valid_extent) => (bounds, freed),
            _ => self.pool.abort("unexpected response"),
        };
        if let (Some(previous), Some(sender)) = (self.pool.cow.replace(bounds), &mut self.checkpoints.sender) {
            previous.find_changes(&file, &mut sender.pages)?;
            sender.freed.extend(freed);
        }
        self.pool.protect_heap();
        memory_file::clear(&file, COPIES)
    }

    fn capture(&mut self) -> io::Result<()> {
        // A snapshot in progress needs the preserved chunks, so the changes accumulate until it ends.
        let shared = self.pool.cow.filter(|_| self.snapshot.is_some());
        if shared.is_some() {
            let inputs = self.take_inputs();
            self.round_trip(&GuestRequest::ApplyInputs { inputs });
        } else {
            self.try_restart_cow()?;
        }
        let file = &self.pool.memory;
        let sender = self.checkpoints.sender.get_or_insert_default();
        if let Some(bounds) = shared {
            bounds.find_changes(file, &mut sender.pages)?;
        }
        let header = Header {
            number: sender.next_number,
            steps: self.steps,
            clock: (self.clock.base_icount, self.clock.base, self.clock.rate),
            epoch_ns: self.libos_config.epoch_ns,
            console_space: self.report.console_space,
            disk_bytes: self.libos_config.volumes.iter().map(|volume| volume.bytes).collect(),
            pending_requests: self.pending_requests.clone(),
            output_hash: self.output_hasher.current(),
            freed: std::mem::take(&mut sender.freed),
        };
        sender.encoder = match header.number {
            0 => Encoder::new(&header, data_ranges(file, STATE))?,
            _ => Encoder::new(&header, sender.pages.iter().map(|&page| page..page + PAGE))?,
        };
        sender.next_number += 1;
        if shared.is_some() {
            // `pages` stays, because a page that gets its preserved content back would not be found again.
            return sender.encoder.fill(file, |file, offset, to| file.read_exact_at(to, offset), usize::MAX);
        }
        sender.pages.clear();
        Ok(())
    }

    /// For tests: hashes every page of the state, unlike a digest. No run may be in progress.
    #[doc(hidden)]
    #[must_use]
    pub fn hash_memory_file(&self) -> u64 {
        let hash = |offset| {
            let mut page = [0; PAGE as usize];
            self.pool.memory.read_exact_at(&mut page, offset).expect("read the memory file");
            if page == [0; PAGE as usize] { 0 } else { xxhash_rust::xxh3::xxh3_64_with_seed(&page, offset) }
        };
        let pages = data_ranges(&self.pool.memory, STATE).into_iter().flat_map(|range| range.step_by(PAGE as usize));
        pages.map(hash).fold(0, u64::wrapping_add)
    }

    /// Stops the workers, and makes the memory file ready for the pages of a checkpoint.
    fn prepare_file(&mut self, header: &Header) -> io::Result<()> {
        self.pool.sleep();
        match (self.checkpoints.base.take(), self.pool.cow.take()) {
            _ if header.number == 0 => self.pool.replace_memory(memory_file::create()?)?,
            (Some((file, bounds)), _) => bounds.revert(&file).and_then(|()| self.pool.replace_memory(file))?,
            (None, Some(bounds)) => bounds.revert(&self.pool.memory)?,
            (None, None) => {}
        }
        header.freed.iter().try_for_each(|range| memory_file::clear(&self.pool.memory, range.clone()))
    }
}

impl TrackChanges for NativeMachine {
    fn marker(&self) -> Option<Input> {
        Some(PreemptionEvent::Checkpoint.to_input())
    }

    /// Tracking costs nothing until the first checkpoint, which has all pages.
    fn start_tracking(&mut self) {
        self.stop_tracking();
    }

    fn capture_changes(&mut self) {
        let result = self.capture();
        self.unwrap_io(result);
    }

    fn read_changes(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        let read =
            self.checkpoints.sender.as_mut().map(|sender| sender.encoder.read(&self.pool.memory, max_pages, out));
        read.is_some_and(|read| self.unwrap_io(read))
    }

    fn begin_apply_changes(&mut self, changes: Vec<u8>) -> Result<(), String> {
        let (header, pages) = Pages::decode(changes).ok_or("it is damaged")?;
        if header.number > 0 && self.checkpoints.applied != Some(header.number - 1) {
            return Err(format!("it has number {}, and this replica lacks the previous one", header.number));
        }
        for (volume, &bytes) in self.libos_config.volumes.iter_mut().zip(&header.disk_bytes) {
            volume.bytes = bytes;
        }
        if !header.pending_requests.iter().all(|request| self.is_within_volume(request)) {
            return Err("it contains an invalid disk request".into());
        }
        self.finish_run();
        let result = self.prepare_file(&header);
        self.unwrap_io(result);
        self.libos_config.epoch_ns = header.epoch_ns;
        let Header {
            number,
            steps,
            clock: (base_icount, base, rate),
            console_space,
            pending_requests,
            output_hash,
            ..
        } = header;
        self.checkpoints.applied = Some(number);
        self.pool.unwritten = pages;
        self.is_unstarted = false;
        self.steps = steps;
        self.clock = Clock { base_icount, base, rate };
        self.pending_requests = pending_requests;
        self.inputs = Default::default();
        self.scheduled = Default::default();
        self.outputs = Default::default();
        self.computations = Default::default();
        self.hash_request = Default::default();
        self.report = RunReport { console_space, ..RunReport::default() };
        self.output_hasher = OutputHasher::resume(output_hash);
        self.cache_bytes = u64::MAX;
        Ok(())
    }

    fn continue_apply_changes(&mut self, max_pages: usize) -> bool {
        let result = self.pool.unwritten.write(&self.pool.memory, max_pages);
        self.unwrap_io(result);
        !self.pool.unwritten.is_empty()
    }

    fn stop_tracking(&mut self) {
        self.checkpoints = Checkpoints::default();
    }
}
