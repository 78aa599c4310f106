//! In the copy of a machine, requests the guest memory that is still only in the original from the host process. Such a
//! copy has one worker, so this state belongs to the process.

use crate::peers::{self, mailbox};
use pollux_runner_interface::mailbox::{OriginalState, WideWord, Word, wait_while};
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

static IS_NEEDED: AtomicBool = AtomicBool::new(false);

/// Records that this machine is a copy whose memory file has only the heap.
pub(crate) fn set_needed() {
    IS_NEEDED.store(true, Relaxed);
}

/// Returns whether the memory file may lack a part of the original's.
#[inline]
pub(crate) fn is_needed() -> bool {
    IS_NEEDED.load(Relaxed)
}

/// Waits until the host process has copied `chunks`. Returns the offsets that it has copied, which may be all.
pub(crate) fn request(chunks: Range<u64>) -> Range<u64> {
    const WANTED: u32 = OriginalState::Wanted as u32;
    let mailbox = mailbox();
    mailbox.wide_word(WideWord::WantedStart).store(chunks.start, SeqCst);
    mailbox.wide_word(WideWord::WantedEnd).store(chunks.end, SeqCst);
    mailbox.set(Word::Original, WANTED);
    peers::wake_host(mailbox);
    while mailbox.get(Word::Original) == WANTED {
        wait_while(mailbox.word(Word::Original), WANTED, None);
    }
    if mailbox.get(Word::Original) == OriginalState::CopiedAll as u32 {
        IS_NEEDED.store(false, Relaxed);
        return 0..u64::MAX;
    }
    chunks
}
