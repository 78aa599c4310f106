//! A worker's side of the [write log](pollux_runner_interface::write_log). Its state belongs to the process, and not to the machine.

use crate::sys::heap;
use pollux_runner_interface::memory_file::{STATE, UnusedOffsets};
use pollux_runner_interface::write_log::{WriteKind, WriteLog};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

static LOG: OnceLock<WriteLog> = OnceLock::new();
/// The epoch of the log that this process has applied, and the private memory that it does not track. The start of that
/// is 0 while tracking is off.
static EPOCH: AtomicU64 = AtomicU64::new(0);
static UNUSED_START: AtomicU64 = AtomicU64::new(0);
static UNUSED_END: AtomicU64 = AtomicU64::new(0);

/// Maps the log. Call it once.
pub(crate) fn open_log(file: &File) -> io::Result<()> {
    let log = WriteLog::open(file)?;
    LOG.get_or_init(|| log);
    Ok(())
}

/// Applies a restart or the end of tracking to the heap. Returns whether there was one, so that the caller must apply it to
/// the guest's mappings.
pub(crate) fn refresh() -> bool {
    let Some(log) = LOG.get() else { return false };
    let epoch = log.epoch();
    if EPOCH.load(Relaxed) == epoch {
        return false;
    }
    EPOCH.store(epoch, Relaxed);
    let bounds = log.bounds();
    UNUSED_START.store(bounds.private.start, Relaxed);
    UNUSED_END.store(bounds.private.end, Relaxed);
    heap::set_tracked_bytes(bounds.heap_bytes);
    true
}

/// Returns the offsets of the guest memory that is not tracked, or `None` while tracking is off.
#[inline]
pub(crate) fn untracked() -> Option<UnusedOffsets> {
    let start = UNUSED_START.load(Relaxed);
    (start != 0).then(|| UnusedOffsets { start, end: UNUSED_END.load(Relaxed) })
}

/// Returns whether a write to the guest memory at `offset` in the file must be recorded.
#[inline]
pub(crate) fn covers(offset: u64) -> bool {
    untracked().is_some_and(|unused| !unused.contains(offset))
}

/// Calls `visit` with each part of `extent` that a worker must write-protect after a restart.
pub(crate) fn for_each_closed_part(extent: Range<u64>, mut visit: impl FnMut(Range<u64>)) {
    let (Some(log), Some(untracked)) = (LOG.get(), untracked()) else { return };
    log.for_each_cold_part(extent.start..extent.end.min(untracked.start), &mut visit);
    log.for_each_cold_part(extent.start.max(untracked.end)..extent.end, &mut visit);
}

/// Records a change of the machine's state, if tracking is on. A signal handler may call this.
pub(crate) fn record(kind: WriteKind, extent: Range<u64>) {
    let is_state = !extent.is_empty() && extent.end <= STATE.end;
    if let Some(log) = LOG.get()
        && is_state
        && untracked().is_some()
    {
        log.append(kind, extent);
    }
}
