//! Incremental checkpoints: the encoded `state`, followed by the dirty pages from a [`PageEncoder`].
//!
//! Invariant: the pages are copied while the guest is suspended, because KVM reports a write only afterwards.

use crate::config::PAGE;
use crate::error::SnapshotError;
use crate::machine::KvmMachine;
use crate::page_set::PageSet;
use crate::state::State;
use pollux_machine::{PageChange, PageEncoder, TrackChanges};
use std::collections::VecDeque;

/// The size of the copy buffer that is kept between checkpoints (32 MiB), so that a pause has no page faults.
const RETAINED_PAGES: usize = 8192;

pub(crate) struct Tracker {
    /// The pages that were written since the last capture.
    pub(crate) dirty: PageSet,
    encoder: PageEncoder,
    unread_state: Vec<u8>,
    unread_pages: VecDeque<u32>,
    /// The content of the first unread pages. RAM still has that of the others.
    copies: VecDeque<[u8; PAGE]>,
}

impl Tracker {
    pub(crate) fn new(pages: usize) -> Self {
        Self {
            dirty: PageSet::new(pages),
            encoder: Default::default(),
            unread_state: Default::default(),
            unread_pages: Default::default(),
            copies: Default::default(),
        }
    }
}

impl KvmMachine {
    fn begin_checkpoint(&mut self, checkpoint: Vec<u8>) -> Result<(), SnapshotError> {
        let mut rest = &checkpoint[..];
        let state = State::decode(&mut rest, self.config.vcpus).map_err(SnapshotError::Malformed)?;
        let pages_offset = checkpoint.len() - rest.len();
        while !rest.is_empty() {
            let parsed = PageChange::parse(rest).filter(|(change, _)| (change.page as usize) < self.ram.pages());
            (_, rest) = parsed.ok_or(SnapshotError::Malformed("page"))?;
        }
        self.set_state(state)?;
        self.continue_capture(usize::MAX);
        self.incoming = Some((checkpoint, pages_offset));
        Ok(())
    }
}

impl TrackChanges for KvmMachine {
    fn page_encoder(&mut self) -> Option<&mut PageEncoder> {
        Some(&mut self.tracker.encoder)
    }

    fn start_tracking(&mut self) {
        self.collect_dirty_pages();
        self.tracker = Tracker::new(self.ram.pages());
    }

    fn capture_changes(&mut self) {
        self.while_suspended(|machine| {
            machine.tracker.unread_state = machine.encode_state().concat();
            let Tracker { dirty, encoder, unread_pages, copies, .. } = &mut machine.tracker;
            for page in unread_pages.drain(..).chain(encoder.take_repeated()) {
                dirty.insert(page);
            }
            unread_pages.extend(dirty.iter_from(0));
            dirty.clear();
            copies.clear();
            copies.reserve(unread_pages.len());
        });
    }

    fn continue_capture(&mut self, max_pages: usize) -> bool {
        let Tracker { unread_pages, copies, .. } = &mut self.tracker;
        let mut content = [0; PAGE];
        for &page in unread_pages.range(copies.len()..).take(max_pages) {
            self.ram.read_page(page, &mut content);
            copies.push_back(content);
        }
        copies.len() < unread_pages.len()
    }

    fn read_changes(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        self.continue_capture(max_pages);
        let Tracker { encoder, unread_state, unread_pages, copies, .. } = &mut self.tracker;
        if unread_state.is_empty() && unread_pages.is_empty() {
            copies.shrink_to(RETAINED_PAGES);
            return false;
        }
        out.append(unread_state);
        let count = max_pages.min(unread_pages.len());
        for (page, content) in unread_pages.drain(..count).zip(&*copies) {
            encoder.encode(page, content, out);
        }
        copies.drain(..count);
        true
    }

    fn begin_apply_changes(&mut self, changes: Vec<u8>) -> Result<(), String> {
        self.begin_checkpoint(changes).map_err(|error| error.to_string())
    }

    fn continue_apply_changes(&mut self, max_pages: usize) -> bool {
        let Some((checkpoint, offset)) = &mut self.incoming else { return false };
        let mut old = [0; PAGE];
        for _ in 0..max_pages {
            let Some((change, rest)) = PageChange::parse(&checkpoint[*offset..]) else { break };
            *offset = checkpoint.len() - rest.len();
            self.ram.read_page(change.page, &mut old);
            let mut new = old;
            change.apply(&mut new);
            // A page that stays zero needs no host memory.
            if new != old {
                if let Some(snapshot) = &mut self.snapshot {
                    snapshot.preserve(change.page, &old);
                }
                self.ram.write_at(change.page as usize * PAGE, &new);
            }
        }
        self.incoming.take_if(|(checkpoint, offset)| *offset == checkpoint.len()).is_none()
    }

    fn stop_tracking(&mut self) {
        self.tracker = Tracker::new(self.ram.pages());
    }
}
