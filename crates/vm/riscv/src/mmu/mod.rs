//! Address translation: the page table walk ([`walk`](mod@walk)) and the software TLB.
//!
//! The machine behaves as if it walked the page tables on every access, so `sfence.vma` and `satp` writes need no
//! flush. A translation is cached only once it has no pending side effect (accessed bit set, and dirty bit for stores).
//! Failures are never cached. Every table page that a cached translation was read from is flagged in
//! [`Ram`](crate::ram::Ram). A store that changes a valid entry there invalidates:
//!
//! - one page, if the entry maps a single page;
//! - one address space, if the entry is in a root table;
//! - nothing, if the entry points to a table without valid entries;
//! - all translations otherwise.
//!
//! A TLB tag holds the virtual page and a *context*: a small number, like an ASID, that stands for the other inputs of
//! the translation (`satp`, privilege, SUM, MXR, PMP). A flush only *retires* the context numbers and switches to fresh
//! ones; the arrays are cleared when the numbers run out. The context is also hashed into the index, so that similar
//! address spaces do not evict each other. The lower and upper halves of an address space have separate contexts, so
//! that all processes can share the kernel's context ([`upper_halves`]).

mod upper_halves;
pub(crate) mod walk;

use crate::hart::pmp::Pmp;
use crate::ram::Ram;
use alloc::boxed::Box;
use alloc::vec;
use upper_halves::UpperHalves;

/// Entries per array, enough for a 64 MiB working set. Unused entries occupy no host cache.
pub(crate) const ENTRIES: usize = 16384;
/// Maximum number of active contexts.
const CONTEXTS: usize = 32;
/// Context numbers run from 1 to this value. They share the tag's low bits with the alignment check.
const MAX_CONTEXT: u64 = 511;
/// Bit position of the context in a tag. The three bits below are zero, so that the tag of a misaligned address never
/// matches.
const CONTEXT_SHIFT: u32 = 3;
/// Mask of the virtual page number in an address.
pub(crate) const PAGE_MASK: u64 = !0xfff;

/// A cached translation for loads or stores.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Entry {
    /// Virtual page address and context; 0 matches nothing, because no context is 0.
    pub(crate) tag: u64,
    /// Difference between the RAM offset and the virtual address.
    pub(crate) delta: u64,
}

/// A cached translation for instruction fetches.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct FetchEntry {
    pub(crate) tag: u64,
    /// The decoded page, as an index into the code cache.
    pub(crate) code_page: u32,
}

/// The inputs of a translation other than the address.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ContextKey {
    pub(crate) satp: u64,
    /// Effective privilege (2 bits), SUM, MXR.
    pub(crate) bits: u8,
}

/// One hart's software TLB. Not machine state.
pub(crate) struct Tlb {
    pub(crate) read: Box<[Entry; ENTRIES]>,
    pub(crate) write: Box<[Entry; ENTRIES]>,
    pub(crate) fetch: Box<[FetchEntry; ENTRIES]>,
    active: [ActiveContext; CONTEXTS],
    upper_halves: UpperHalves,
    /// Number of valid entries in `active`. `victim` is the next one to evict.
    active_count: usize,
    victim: usize,
    last_context: u64,
    /// Number of times that the context numbers ran out.
    epoch: u64,
    /// Incremented whenever a context number is retired.
    retire_count: u64,
}

const NO_ENTRY: Entry = Entry { tag: 0, delta: 0 };
const NO_FETCH_ENTRY: FetchEntry = FetchEntry { tag: 0, code_page: 0 };

/// Allocates an array directly on the heap.
fn boxed_array<T: Copy>(entry: T) -> Box<[T; ENTRIES]> {
    let Ok(array) = vec![entry; ENTRIES].into_boxed_slice().try_into() else {
        unreachable!("the vector has ENTRIES elements");
    };
    array
}

/// A context that is in use.
#[derive(Clone, Copy, Default)]
struct ActiveContext {
    key: ContextKey,
    tag: u64,
    /// At least one fetch entry of this context has been evicted.
    has_evicted_fetches: bool,
}

/// The contexts (`tags`) of the lower and upper half of an address space for one type of access, and their index hashes
/// (`mixes`).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[repr(C)]
pub(crate) struct Contexts {
    pub(crate) tags: [u64; 2],
    pub(crate) mixes: [u64; 2],
}

impl Contexts {
    pub(crate) fn new(lower: u64, upper: u64) -> Self {
        Self { tags: [lower, upper], mixes: [index_hash(lower), index_hash(upper)] }
    }

    /// Returns the context of an address.
    #[inline(always)]
    pub(crate) fn tag(&self, addr: u64) -> u64 {
        self.tags[(addr >> 63) as usize]
    }

    /// Returns the TLB index of a virtual address.
    #[inline(always)]
    pub(crate) fn slot(&self, addr: u64) -> usize {
        Tlb::slot(addr, self.mixes[(addr >> 63) as usize])
    }
}

/// Returns the value that is XORed into an address to compute its TLB index in `context`.
fn index_hash(context: u64) -> u64 {
    // Any odd multiplier spreads the contexts. This one has no small multiple near a power of two.
    ((context >> CONTEXT_SHIFT) * 0x25a7) << 12
}

impl Tlb {
    pub(crate) fn new() -> Self {
        Self {
            read: boxed_array(NO_ENTRY),
            write: boxed_array(NO_ENTRY),
            fetch: boxed_array(NO_FETCH_ENTRY),
            active: [ActiveContext::default(); CONTEXTS],
            upper_halves: UpperHalves::default(),
            active_count: 0,
            victim: 0,
            last_context: 0,
            epoch: 0,
            retire_count: 0,
        }
    }

    /// Returns a counter that changes when context numbers are reassigned.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the TLB index of a virtual address, given the [`index_hash`] of its context.
    #[inline(always)]
    fn slot(addr: u64, mix: u64) -> usize {
        ((addr ^ mix) >> 12) as usize % ENTRIES
    }

    /// Returns a counter that changes whenever a context number is retired.
    pub(crate) fn retire_count(&self) -> u64 {
        self.retire_count
    }

    /// Invalidates every translation.
    pub(crate) fn flush(&mut self) {
        self.retire_count += 1;
        self.active_count = 0;
        self.victim = 0;
    }

    /// Invalidates one virtual page in every context. A context that may have fetched from the page is retired
    /// entirely, because the JIT may have cached jump targets under it. Returns whether any context was retired.
    pub(crate) fn flush_page(&mut self, addr: u64, is_executable: bool) -> bool {
        let used = self.active_count;
        // Retired contexts need no update, because they are never used again.
        for i in (0..used).rev() {
            let ActiveContext { tag, has_evicted_fetches, .. } = self.active[i];
            let slot = Self::slot(addr, index_hash(tag));
            let stale_tag = addr | tag;
            for entries in [&mut self.read, &mut self.write] {
                if entries[slot].tag == stale_tag {
                    entries[slot] = NO_ENTRY;
                }
            }
            if self.fetch[slot].tag == stale_tag || (is_executable && has_evicted_fetches) {
                self.active_count -= 1;
                self.active[i] = self.active[self.active_count];
            }
        }
        self.retire_count += u64::from(self.active_count < used);
        self.active_count < used
    }

    /// Retires the contexts whose root table is at guest physical address `root`. Returns whether there were
    /// any.
    pub(crate) fn flush_address_space(&mut self, root: u64) -> bool {
        let used = self.active_count;
        for i in (0..used).rev() {
            let satp = self.active[i].key.satp;
            if walk::root_table(satp) == Some(root) {
                self.active_count -= 1;
                self.active[i] = self.active[self.active_count];
            }
        }
        self.retire_count += u64::from(self.active_count < used);
        self.active_count < used
    }

    /// Returns the key that replaces `satp` for upper-half addresses. Address spaces with the same upper half
    /// get the same key.
    pub(crate) fn upper_half_key(&mut self, ram: &mut Ram, pmp: &Pmp, satp: u64) -> u64 {
        self.upper_halves.key_for(ram, pmp, satp).unwrap_or(satp)
    }

    /// Inserts a fetch translation from the page of `pc` to a decoded page.
    pub(crate) fn cache_fetch(&mut self, pc: u64, contexts: &Contexts, code_page: u32) {
        let entry = &mut self.fetch[contexts.slot(pc)];
        let tag = pc & PAGE_MASK | contexts.tag(pc);
        let evicted = if entry.tag == tag { 0 } else { entry.tag & !PAGE_MASK };
        *entry = FetchEntry { tag, code_page };
        if let Some(active_context) =
            self.active[..self.active_count].iter_mut().find(|active_context| active_context.tag == evicted)
        {
            active_context.has_evicted_fetches = true;
        }
    }

    /// Returns the tag bits for `key`, and allocates a context if needed.
    pub(crate) fn context(&mut self, key: ContextKey) -> u64 {
        if let Some(active_context) =
            self.active[..self.active_count].iter().find(|active_context| active_context.key == key)
        {
            return active_context.tag;
        }
        if self.last_context == MAX_CONTEXT {
            self.read.fill(NO_ENTRY);
            self.write.fill(NO_ENTRY);
            self.fetch.fill(NO_FETCH_ENTRY);
            self.last_context = 0;
            self.epoch += 1;
            self.flush();
        }
        self.last_context += 1;
        let tag = self.last_context << CONTEXT_SHIFT;
        let active_context = ActiveContext { key, tag, has_evicted_fetches: false };
        if self.active_count < CONTEXTS {
            self.active[self.active_count] = active_context;
            self.active_count += 1;
        } else {
            self.retire_count += 1;
            self.active[self.victim] = active_context;
            self.victim = (self.victim + 1) % CONTEXTS;
        }
        tag
    }
}
