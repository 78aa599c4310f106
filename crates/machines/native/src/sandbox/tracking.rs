//! A worker's side of the [write log](crate::write_log). Its state belongs to the process, and not to the machine.

use crate::memory_file::STATE;
use crate::sandbox::sys::heap;
use crate::sandbox::sys::memory::existed_at;
use crate::write_log::{WriteKind, WriteLog};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

static LOG: OnceLock<WriteLog> = OnceLock::new();
/// The epoch of the log that this process has applied, and the end of the tracked private memory then. That is 0 while
/// tracking is off.
static EPOCH: AtomicU64 = AtomicU64::new(0);
static PRIVATE_END: AtomicU64 = AtomicU64::new(0);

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
    PRIVATE_END.store(bounds.private_bytes, Relaxed);
    heap::set_tracked_bytes(bounds.heap_bytes);
    true
}

/// Returns whether a write to the guest memory at `offset` in the file must be recorded.
#[inline]
pub(crate) fn covers(offset: u64) -> bool {
    let end = PRIVATE_END.load(Relaxed);
    end != 0 && existed_at(offset, end)
}

/// Records a change of the machine's state, if tracking is on. A signal handler may call this.
pub(crate) fn record(kind: WriteKind, extent: Range<u64>) {
    let is_state = !extent.is_empty() && extent.end <= STATE.end;
    if let Some(log) = LOG.get()
        && is_state
        && PRIVATE_END.load(Relaxed) != 0
    {
        log.append(kind, extent);
    }
}
