//! Implements [`TrackChanges`] for [`NativeMachine`]. A checkpoint is the changed pages of the memory file (`changes`).
//!
//! Replicas that execute the same log lay their files out differently. The first checkpoint therefore has all pages, unless
//! it follows the snapshot of a joining backup, and a backup must apply every later one to exactly the previous one. It has no
//! workers meanwhile. When it needs them, it runs in copy-on-write mode, and reverts its own changes before the next
//! checkpoint.

use super::*;
use crate::change_tracker::ChangeTracker;
use crate::changes::{self, Base, COPIES, Encoder, Header, PageSource, Pages, SAMPLED_PAGES};
use pollux_runner_interface::memory_file::{CowBounds, PAGE, STATE, data_ranges, next_data};
use pollux_types::Hint;

/// A primary's state since tracking has started.
struct Sender {
    tracker: ChangeTracker,
    encoder: Encoder,
    next_number: u64,
    /// What the receivers of the next checkpoint have.
    base: Base,
    /// The number of requests when the tracker last collected the changes.
    collected_at: u32,
    /// The pages of the next checkpoint's digest, if it has one, and where the following digest starts.
    sampled: Option<Vec<u64>>,
    next_sample: u64,
}

#[derive(Default)]
pub(super) struct Checkpoints {
    sender: Option<Sender>,
    /// The receivers execute nothing.
    is_speculative: bool,
    /// The next snapshot is that of a joining backup, which then receives checkpoints.
    pub(super) is_joining: bool,
    /// The next checkpoint is its first.
    rewinds: bool,
    /// The number of the checkpoint that this backup has applied last, and the pages of its digest.
    applied: Option<u64>,
    sampled: Option<Vec<u64>>,
    /// The hash of those pages, once all are written. A query would change them afterwards.
    sample_hash: Option<u64>,
    /// A file that reverts to that checkpoint, if a snapshot has taken over the copy-on-write mode of the machine's own.
    base: Option<(File, CowBounds)>,
}

impl NativeMachine {
    /// Returns whether a snapshot or a checkpoint is being read from the preserved chunks.
    pub(super) fn has_cow_reader(&self) -> bool {
        let sender = self.checkpoints.sender.as_ref();
        self.snapshot.is_some() || sender.is_some_and(|sender| sender.encoder.needs(PageSource::Snapshot))
    }

    /// Returns whether the next checkpoint applies to the state in which copy-on-write has started.
    fn awaits_checkpoint(&self) -> bool {
        self.checkpoints.applied.is_some() || self.phase == Phase::JoinSnapshot
    }

    /// Returns whether the next run ends the copy-on-write mode.
    pub(super) fn take_cow_release(&mut self) -> bool {
        let is_needed = self.has_cow_reader() || self.awaits_checkpoint();
        self.pool.cow.take_if(|_| !is_needed).is_some()
    }

    /// Reads at least `count` more pages of the checkpoint if they are in `source`. Returns whether more remain there.
    pub(super) fn encode_pages(&mut self, source: PageSource, count: usize) -> bool {
        let Some(sender) = self.checkpoints.sender.as_mut().filter(|sender| sender.encoder.needs(source)) else {
            return false;
        };
        let result = sender.encoder.fill(&self.pool.memory, &mut sender.tracker, count);
        let has_more = sender.encoder.needs(source);
        self.unwrap_io(result);
        has_more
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
        self.encode_pages(PageSource::Snapshot, usize::MAX);
        if self.awaits_checkpoint()
            && self.checkpoints.base.is_none()
            && let Some(bounds) = self.pool.cow
        {
            self.checkpoints.base = Some((changes::duplicate(&self.pool.memory, &[STATE, COPIES])?, bounds));
        }
        let inputs = self.take_inputs();
        self.pool.cow = Some(self.request_bounds(&GuestRequest::BeginSnapshot { inputs }));
        self.pool.protect_heap();
        memory_file::clear(&self.pool.memory, COPIES)
    }

    fn request_bounds(&mut self, request: &GuestRequest) -> CowBounds {
        match self.round_trip(request) {
            GuestResponse::Bounds(bounds) => bounds,
            _ => self.pool.abort("unexpected response"),
        }
    }

    /// Stops the machine with all its state in the file, and lets the tracker collect the changes. Starts the tracker if
    /// there is none. The file then stays unchanged until the next request.
    fn collect_changes(&mut self) -> io::Result<&mut Sender> {
        self.finish_run();
        let requests = self.pool.requests;
        let is_current = |sender: &Sender| sender.collected_at == requests && self.inputs.is_empty();
        if !self.checkpoints.sender.as_ref().is_some_and(is_current) || self.is_active {
            self.phase.mark_changed();
            // Several CPUs leave all their state in the file when they stop.
            let is_saved = self.is_parallel() && !self.is_active && self.inputs.is_empty();
            if !is_saved {
                let inputs = self.take_inputs();
                self.round_trip(&GuestRequest::ApplyInputs { inputs });
            }
            let mut sender = match self.checkpoints.sender.take() {
                Some(sender) => sender,
                None => self.start_sender()?,
            };
            sender.tracker.collect(&self.pool.memory)?;
            if sender.tracker.should_restart() {
                let bounds = self.request_bounds(&GuestRequest::EndAllocations);
                sender.tracker.restart(&self.pool.memory, bounds)?;
            }
            sender.collected_at = self.pool.requests;
            sender.sampled = None;
            self.checkpoints.sender = Some(sender);
        }
        Ok(self.checkpoints.sender.as_mut().expect("the tracker has started"))
    }

    /// Adds the whole heap to the next checkpoint, if there will be one.
    pub(super) fn resend_heap(&mut self) {
        if let Some(sender) = &mut self.checkpoints.sender {
            sender.tracker.add_replaced(&self.pool.memory, changes::HEAP_RANGE);
        }
    }

    fn start_sender(&mut self) -> io::Result<Sender> {
        let bounds = self.request_bounds(&GuestRequest::EndAllocations);
        Ok(Sender {
            tracker: ChangeTracker::start(&self.pool.memory, bounds)?,
            encoder: Encoder::default(),
            next_number: 0,
            base: Base::Nothing,
            collected_at: self.pool.requests,
            sampled: None,
            next_sample: 0,
        })
    }

    fn capture(&mut self) -> io::Result<()> {
        // A checkpoint with all pages would pause the guest for long, unless it is read from a snapshot.
        let is_complete = self.collect_changes()?.base == Base::Nothing;
        let source = if is_complete && self.snapshot.is_none() { PageSource::Snapshot } else { PageSource::File };
        if source == PageSource::Snapshot {
            self.try_restart_cow()?;
        }
        let file = &self.pool.memory;
        let sender = self.checkpoints.sender.as_mut().expect("the tracker has started");
        let base = std::mem::replace(&mut sender.base, Base::Previous);
        let mut changes = sender.tracker.take_changes(file, std::mem::take(&mut self.checkpoints.rewinds))?;
        if is_complete {
            sender.tracker.forget_shadows();
            changes.cleared.clear();
            changes.pages = data_ranges(file, STATE);
        } else {
            // The stopped workers have left their CPUs idle.
            let threads = self.pool.host_cpu_count().min(self.libos_config.cpus as usize);
            changes.pages = sender.tracker.remove_unchanged(file, changes.pages, threads)?;
        }
        let header = Header {
            number: sender.next_number,
            base,
            runner: self.pool.files.runner.id(),
            steps: self.steps,
            clock: (self.clock.base_icount, self.clock.base, self.clock.rate),
            epoch_ns: self.libos_config.epoch_ns,
            console_space: self.report.console_space,
            disk_bytes: self.libos_config.volumes.iter().map(|volume| volume.bytes).collect(),
            pending_requests: self.outputs.pending_requests().to_vec(),
            output_hash: self.outputs.hash(),
            freed: changes.cleared,
            sampled: sender.sampled.take(),
        };
        sender.next_number += 1;
        sender.encoder.start(&header, changes.pages, source)
    }

    /// Chooses the pages for the digest of the next checkpoint. Returns `None` if it needs an ordinary digest.
    fn sample_pages(&mut self) -> io::Result<Option<Vec<u64>>> {
        let stride = (self.allocated_bytes() / SAMPLED_PAGES as u64).next_multiple_of(PAGE) + PAGE;
        let file = self.pool.memory.clone();
        let sender = self.collect_changes()?;
        // The start of its snapshot changes the file.
        if sender.base == Base::Nothing {
            return Ok(None);
        }
        let mut offsets = Vec::new();
        for _ in 0..SAMPLED_PAGES {
            let found = next_data(&file, sender.next_sample..STATE.end);
            offsets.extend(found);
            sender.next_sample = found.map_or(sender.next_number * PAGE % stride, |offset| offset + stride);
        }
        sender.sampled = Some(offsets.clone());
        Ok(Some(offsets))
    }

    /// For tests: hashes every page of the state, unlike a digest. The machine must not be running.
    #[doc(hidden)]
    #[must_use]
    pub fn hash_memory_file(&self) -> u64 {
        let pages = data_ranges(&self.pool.memory, STATE).into_iter().flat_map(|range| range.step_by(PAGE as usize));
        changes::hash_pages(&self.pool.memory, pages).expect("read the memory file")
    }

    /// Stops the workers, and makes the memory file ready for the pages of a checkpoint.
    fn prepare_file(&mut self, header: &Header) -> io::Result<()> {
        self.pool.sleep();
        match (self.checkpoints.base.take(), self.pool.cow.take()) {
            _ if header.base == Base::Nothing => self.pool.replace_memory(memory_file::create()?)?,
            (Some((file, bounds)), _) => {
                changes::revert(bounds, &file).and_then(|()| self.pool.replace_memory(file))?
            }
            (None, Some(bounds)) => changes::revert(bounds, &self.pool.memory)?,
            (None, None) => {}
        }
        header.freed.iter().try_for_each(|range| memory_file::clear(&self.pool.memory, range.clone()))
    }
}

impl TrackChanges for NativeMachine {
    fn marker(&self) -> Option<Input> {
        Some(PreemptionEvent::Checkpoint.into_input())
    }

    /// Tracking costs nothing until the first checkpoint or join.
    fn start_tracking(&mut self) {
        self.stop_tracking();
    }

    fn start_speculation(&mut self) -> bool {
        self.checkpoints.is_speculative = true;
        true
    }

    fn set_join_mark(&mut self, has_backups: bool) {
        let result = self.collect_changes().map(|sender| {
            sender.tracker.set_join_mark(true);
            if !has_backups {
                sender.base = Base::Previous;
            }
        });
        self.unwrap_io(result);
        self.checkpoints.is_joining = true;
    }

    fn clear_join_mark(&mut self) {
        self.checkpoints.is_joining = false;
        if let Some(sender) = &mut self.checkpoints.sender {
            sender.tracker.set_join_mark(false);
        }
    }

    fn rewind(&mut self) {
        self.checkpoints.rewinds = true;
        if let Some(sender) = self.checkpoints.sender.as_mut().filter(|sender| sender.base == Base::Previous) {
            sender.base = Base::PreviousOrSnapshot;
        }
    }

    /// Hashes a sample of the memory file. A backup would need workers for an ordinary digest, and outputs wait meanwhile.
    fn checkpoint_digest(&mut self) -> Option<Digest> {
        if !self.checkpoints.is_speculative {
            return self.checkpoints.sample_hash.take().map(|ram| Digest { ram, ..Digest::default() });
        }
        let sampled = self.sample_pages();
        let offsets = self.unwrap_io(sampled)?;
        let hash = changes::hash_pages(&self.pool.memory, offsets.into_iter());
        Some(Digest { ram: self.unwrap_io(hash), ..Digest::default() })
    }

    fn capture_changes(&mut self) {
        let result = self.capture();
        self.unwrap_io(result);
    }

    fn continue_capture(&mut self, max_pages: usize) -> bool {
        self.encode_pages(PageSource::File, max_pages)
    }

    fn read_changes(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        let Some(sender) = &mut self.checkpoints.sender else { return false };
        let result = sender.encoder.read(&self.pool.memory, &mut sender.tracker, max_pages, out);
        self.unwrap_io(result)
    }

    fn begin_apply_changes(&mut self, changes: Vec<u8>) -> Result<(), String> {
        let (header, pages) = Pages::decode(changes).ok_or("it is damaged")?;
        let has_previous = self.checkpoints.applied.is_some_and(|applied| applied.wrapping_add(1) == header.number);
        let has_base = match header.base {
            Base::Nothing => true,
            Base::Previous => has_previous,
            Base::PreviousOrSnapshot => has_previous || self.phase == Phase::JoinSnapshot,
        };
        if !has_base {
            return Err(format!("it has number {}, and this replica lacks the previous one", header.number));
        }
        let runner = self.find_runner(header.runner).map_err(|error| error.to_line())?;
        let old_volumes = self.libos_config.volumes.clone();
        for (volume, &bytes) in self.libos_config.volumes.iter_mut().zip(&header.disk_bytes) {
            volume.bytes = bytes;
        }
        if !are_within_volumes(&header.pending_requests, &self.libos_config.volumes) {
            self.libos_config.volumes = old_volumes;
            return Err("it contains an invalid disk request".into());
        }
        self.finish_run();
        let result = self.prepare_file(&header);
        self.unwrap_io(result);
        self.pool.files.runner = runner;
        self.libos_config.epoch_ns = header.epoch_ns;
        let Header {
            number,
            steps,
            clock: (base_icount, base, rate),
            console_space,
            pending_requests,
            output_hash,
            sampled,
            ..
        } = header;
        self.checkpoints.applied = Some(number);
        self.checkpoints.sampled = sampled;
        self.checkpoints.sample_hash = None;
        self.phase = Phase::Started;
        self.is_active = false;
        self.pool.unwritten = pages;
        self.steps = steps;
        self.clock = Clock { base_icount, base, rate };
        self.outputs = Outputs::resume(pending_requests, output_hash);
        self.inputs = Default::default();
        self.scheduled = Default::default();

        self.computations = Default::default();
        self.hash_request = Default::default();
        self.report = RunReport { console_space, ..RunReport::default() };

        self.budget.forget_cache_bytes();
        Ok(())
    }

    fn continue_apply_changes(&mut self, max_pages: usize) -> bool {
        let result = self.pool.write_pages(max_pages);
        self.unwrap_io(result);
        if !self.pool.unwritten.is_empty() {
            return true;
        }
        if let Some(offsets) = self.checkpoints.sampled.take() {
            let hash = changes::hash_pages(&self.pool.memory, offsets.into_iter());
            self.checkpoints.sample_hash = Some(self.unwrap_io(hash));
        }
        false
    }

    fn stop_tracking(&mut self) {
        // A joining backup learns of the strategy after it has restored its snapshot.
        let base = self.checkpoints.base.take();
        let base = if self.phase == Phase::JoinSnapshot { base } else { None };
        self.checkpoints = Checkpoints { base, ..Checkpoints::default() };
    }
}
