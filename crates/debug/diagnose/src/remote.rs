//! A look at a machine in another process: what is read once is kept, for all of it is of one instant.

use anyhow::{Context, Result};
use pollux_api::Error;
use pollux_observer::{Look, Registers};
use pollux_types::Icount;
use pollux_vmm::inspect::{READ_BYTES_MAX, SCRAP_BYTES, SCRAPS_MAX, Window};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;

/// Bytes that are kept as one: what is near is soon needed, too.
const PART: u64 = 32 << 10;
/// Parts that are asked for at once by who reads on and on.
const AHEAD: u64 = READ_BYTES_MAX as u64 / PART;

/// Parts that are kept before all are forgotten: a guest that lies may lead anywhere.
const PARTS_MAX: usize = 1 << 14;
/// Scraps that are kept; more are not asked for.
const SCRAPS_KEPT: usize = 1 << 18;

/// A machine that runs on.
pub(crate) struct Live {
    window: RefCell<Window>,
    parts: RefCell<BTreeMap<u64, Vec<u8>>>,
    scraps: RefCell<BTreeMap<u64, [u8; SCRAP_BYTES]>>,
    /// Where the last read has ended, and how many bytes were read in a row up to there.
    row: Cell<(u64, u64)>,
    fault: Cell<Option<Error>>,
}

impl Live {
    pub(crate) fn new(window: Window) -> Self {
        Self {
            window: RefCell::new(window),
            parts: RefCell::default(),
            scraps: RefCell::default(),
            row: Cell::default(),
            fault: Cell::default(),
        }
    }

    /// What has kept it from seeing all.
    pub(crate) fn check(&self) -> Result<()> {
        self.fault.take().map_or(Ok(()), Err).context("cannot finish the inspection")
    }

    /// Notes why there is no answer; everything behind it would be another's.
    fn note<T>(&self, answer: Result<T, Error>) -> Option<T> {
        answer.map_err(|fault| self.fault.set(Some(fault))).ok()
    }

    fn has_failed(&self) -> bool {
        let fault = self.fault.take();
        let has_failed = fault.is_some();
        self.fault.set(fault);
        has_failed
    }

    /// The part of memory that begins there.
    fn fetch(&self, start: u64) -> Option<()> {
        if self.parts.borrow().contains_key(&start) {
            return Some(());
        }
        let reads_on = self.row.get().1 >= PART;
        let end = self.memory().end.min(start + if reads_on { AHEAD * PART } else { PART });
        let mut bytes = vec![0; end.checked_sub(start)? as usize];
        let is_there = !self.has_failed() && self.note(self.window.borrow_mut().read(start, &mut bytes))?;
        let parts = (start..).step_by(PART as usize).zip(bytes.chunks(PART as usize).map(<[u8]>::to_vec));
        let mut kept = self.parts.borrow_mut();
        if kept.len() >= PARTS_MAX {
            kept.clear();
        }
        kept.extend(parts.filter(|_| is_there));
        is_there.then_some(())
    }
}

impl Look for Live {
    fn icount(&self) -> Icount {
        Icount(self.window.borrow().moment.icount)
    }

    fn memory(&self) -> Range<u64> {
        let (start, end) = self.window.borrow().moment.memory;
        start..end
    }

    fn read(&self, addr: u64, to: &mut [u8]) -> bool {
        let (memory, len) = (self.memory(), to.len() as u64);
        if addr < memory.start || addr.checked_add(len).is_none_or(|end| end > memory.end) {
            return false;
        }
        let (end, row) = self.row.get();
        self.row.set((addr + len, len + if end == addr { row } else { 0 }));
        if let Some((start, scrap)) = self.scraps.borrow().range(..=addr).next_back()
            && let Some(bytes) = scrap.get((addr - start) as usize..(addr - start + len) as usize)
        {
            to.copy_from_slice(bytes);
            return true;
        }
        let mut done = 0;
        while done < to.len() {
            let at = addr + done as u64;
            let start = at - at % PART;
            if self.fetch(start).is_none() {
                return false;
            }
            let parts = self.parts.borrow();
            let from =
                parts.get(&start).and_then(|part| part.get((at - start) as usize..)).unwrap_or_default();
            let count = from.len().min(to.len() - done);
            if count == 0 {
                return false;
            }
            to[done..done + count].copy_from_slice(&from[..count]);
            done += count;
        }
        true
    }

    fn expect(&self, addrs: &mut dyn Iterator<Item = u64>) {
        let memory = self.memory().start..self.memory().end.saturating_sub(SCRAP_BYTES as u64);
        let is_new =
            |addr: &u64| memory.contains(addr) && !self.parts.borrow().contains_key(&(addr - addr % PART));
        let room = SCRAPS_KEPT.saturating_sub(self.scraps.borrow().len());
        for addrs in addrs.filter(is_new).take(room).collect::<Vec<_>>().chunks(SCRAPS_MAX) {
            let mut scraps = vec![[0; SCRAP_BYTES]; addrs.len()];
            if !self.has_failed()
                && self.note(self.window.borrow_mut().gather(addrs, &mut scraps)) == Some(true)
            {
                self.scraps.borrow_mut().extend(addrs.iter().copied().zip(scraps));
            }
        }
    }

    fn harts(&self) -> Vec<Registers> {
        self.window.borrow().moment.harts.iter().cloned().map(Registers).collect()
    }

    fn is_whole(&self) -> bool {
        !self.has_failed()
    }

    fn find_page(&self, from: u64, first: &[u8]) -> Option<u64> {
        let text = str::from_utf8(first).ok().filter(|_| !self.has_failed())?;
        self.note(self.window.borrow_mut().find(from, text))?
    }
}
