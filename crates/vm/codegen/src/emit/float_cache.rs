//! A per-block write-back cache of floating-point registers in xmm registers.
//!
//! A result is *dirty* until it is written to the hart. Most results are soon overwritten, so write-back waits until
//! the end of the block. Early exits write back in their slow paths.
//!
//! A result is *unchecked* until it has been tested for NaN. RISC-V computations produce one canonical NaN
//! (unprivileged specification 21.3), whereas the host has many. Arithmetic treats all quiet NaNs alike, so only values
//! written to the hart or to memory need the check. One comparison checks two results.
//!
//! The cache is empty between blocks. A call to the interpreter clobbers the caller-saved xmm registers, so they are
//! reloaded if the block resumes.

use super::Emitter;
use super::float::NAN_BOX;
use super::slow::SlowPath;
use crate::asm::{Asm, Cond, Width, Xmm};
use crate::state::{self, engine_word};
use alloc::vec::Vec;

/// xmm0 to xmm2 are scratch registers.
const FIRST_XMM: u8 = 3;
const XMM_COUNT: usize = 13;
/// The most xmm registers that one instruction needs.
const MAX_OPERANDS: usize = 4;

/// A guest register in a host register.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CachedFloat {
    pub(crate) guest: u8,
    pub(crate) double: bool,
    pub(crate) xmm: Xmm,
    /// The hart's copy is stale.
    is_dirty: bool,
    /// The value may be a non-canonical NaN.
    needs_nan_check: bool,
}

#[derive(Clone, Default, Debug)]
pub(crate) struct FloatCache {
    /// Indexed from [`FIRST_XMM`].
    cached: [Option<CachedFloat>; XMM_COUNT],
    /// The registers reserved for the current instruction.
    reserved: [bool; XMM_COUNT],
    next_slot: usize,
}

impl FloatCache {
    /// Starts an instruction. Returns a guest register that the caller must write back to make space.
    pub(crate) fn begin_instruction(&mut self) -> Option<u8> {
        self.reserved = [false; XMM_COUNT];
        // Keep one more clean register than an instruction needs, because a register that is written back cannot be
        // reused until the next instruction.
        if self.dirty().count() < XMM_COUNT - MAX_OPERANDS {
            return None;
        }
        let from_next = (0..XMM_COUNT).map(|index| (self.next_slot + index) % XMM_COUNT);
        let oldest = from_next.filter_map(|index| self.cached[index]).find(|cached| cached.is_dirty);
        oldest.map(|cached| cached.guest)
    }

    /// Looks up a guest register and reserves its xmm register for the current instruction.
    pub(crate) fn find(&mut self, guest: u8, double: bool) -> Option<Xmm> {
        let cached = self.entries().find(|cached| cached.guest == guest && cached.double == double)?;
        self.reserved[usize::from(cached.xmm.0 - FIRST_XMM)] = true;
        Some(cached.xmm)
    }

    /// Reserves an xmm register for the current instruction, evicting a clean entry if necessary.
    pub(crate) fn allocate(&mut self) -> Xmm {
        let is_free =
            |index: &usize| !self.reserved[*index] && self.cached[*index].is_none_or(|cached| !cached.is_dirty);
        let mut from_next = (0..XMM_COUNT).map(|index| (self.next_slot + index) % XMM_COUNT);
        let index = from_next.find(is_free).expect("`begin_instruction` leaves enough clean registers");
        self.next_slot = (index + 1) % XMM_COUNT;
        self.reserved[index] = true;
        self.cached[index] = None;
        Xmm(FIRST_XMM + index as u8)
    }

    /// Records that `xmm` holds a clean copy of `guest`.
    pub(crate) fn insert_clean(&mut self, guest: u8, double: bool, xmm: Xmm) {
        self.cached[usize::from(xmm.0 - FIRST_XMM)] =
            Some(CachedFloat { guest, double, xmm, is_dirty: false, needs_nan_check: false });
    }

    /// Records that `xmm` holds a new, dirty value of `guest`.
    pub(crate) fn insert_dirty(&mut self, guest: u8, double: bool, xmm: Xmm, is_raw: bool) {
        self.invalidate(guest);
        self.cached[usize::from(xmm.0 - FIRST_XMM)] =
            Some(CachedFloat { guest, double, xmm, is_dirty: true, needs_nan_check: is_raw });
    }

    pub(crate) fn needs_nan_check(&self, xmm: Xmm) -> bool {
        self.entries().any(|cached| cached.xmm == xmm && cached.needs_nan_check)
    }

    /// If `guest` is unchecked, returns it with at most one other unchecked entry of the same precision, and marks both
    /// as checked.
    fn take_unchecked_pair(&mut self, guest: u8) -> Option<(CachedFloat, Option<CachedFloat>)> {
        let first = self.entries().find(|cached| cached.guest == guest && cached.needs_nan_check)?;
        let is_partner =
            |cached: &CachedFloat| cached.needs_nan_check && cached.double == first.double && cached.guest != guest;
        let second = self.entries().find(is_partner);
        for checked in [Some(first), second].into_iter().flatten() {
            self.cached[usize::from(checked.xmm.0 - FIRST_XMM)] =
                Some(CachedFloat { needs_nan_check: false, ..checked });
        }
        Some((first, second))
    }

    /// If `guest` is dirty, marks it clean and returns it for write-back. The register stays reserved,
    /// because the instruction's slow path may still need it.
    pub(crate) fn take_dirty(&mut self, guest: u8) -> Option<CachedFloat> {
        let cached = self.cached.iter_mut().flatten().find(|cached| cached.guest == guest && cached.is_dirty)?;
        cached.is_dirty = false;
        self.reserved[usize::from(cached.xmm.0 - FIRST_XMM)] = true;
        Some(*cached)
    }

    /// Drops the cached copies of `guest`.
    pub(crate) fn invalidate(&mut self, guest: u8) {
        let stale = |cached: &&mut Option<CachedFloat>| cached.is_some_and(|cached| cached.guest == guest);
        for cached in self.cached.iter_mut().filter(stale) {
            *cached = None;
        }
    }

    pub(crate) fn clear(&mut self) {
        self.cached = [None; XMM_COUNT];
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = CachedFloat> {
        self.cached.iter().flatten().copied()
    }

    pub(crate) fn dirty(&self) -> impl Iterator<Item = CachedFloat> {
        self.entries().filter(|cached| cached.is_dirty)
    }
}

/// Canonicalizes a register and writes it to the hart.
pub(super) fn write_back(asm: &mut Asm, cached: CachedFloat) {
    if cached.needs_nan_check {
        canonicalize(asm, cached);
    }
    let CachedFloat { guest, double, xmm, .. } = cached;
    asm.store_xmm(double, state::float_register_slot(guest), xmm);
    if !double {
        asm.store_imm(Width::D, state::float_register_high_half(guest), NAN_BOX);
    }
}

/// Replaces any NaN with the canonical NaN.
pub(super) fn canonicalize(asm: &mut Asm, CachedFloat { double, xmm, .. }: CachedFloat) {
    asm.compare_float(true, double, xmm, xmm);
    let not_nan = asm.jcc(Cond::P.not());
    asm.load_xmm(double, xmm, engine_word(if double { state::NAN_DOUBLE } else { state::NAN_SINGLE }));
    asm.bind_here(not_nan);
}

impl Emitter<'_, '_> {
    /// Canonicalizes the cached copy of `guest`. Clobbers flags.
    pub(super) fn ensure_canonical(&mut self, guest: u8) {
        if let Some((first, second)) = self.floats.take_unchecked_pair(guest) {
            self.asm.compare_float(true, first.double, first.xmm, second.unwrap_or(first).xmm);
            let from = self.asm.jcc(Cond::P as u8);
            self.slow_paths.push(SlowPath::CanonicalizeNan { from, resume_at: self.asm.here(), first, second });
        }
    }

    /// Writes `guest` to the hart if it is dirty.
    pub(super) fn write_back(&mut self, guest: u8) {
        if self.floats.dirty().any(|cached| cached.guest == guest) {
            self.ensure_canonical(guest);
        }
        if let Some(cached) = self.floats.take_dirty(guest) {
            write_back(self.asm, cached);
        }
    }

    /// Writes all dirty registers to the hart. Preserves general-purpose registers.
    pub(super) fn write_back_all(&mut self) {
        let dirty: Vec<CachedFloat> = self.floats.dirty().collect();
        for cached in dirty {
            self.write_back(cached.guest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operands_are_not_evicted() {
        let mut cache = FloatCache::default();
        let a = cache.allocate();
        cache.insert_clean(1, true, a);
        for guest in 2..40 {
            cache.begin_instruction();
            assert_eq!(cache.find(1, true), Some(a), "before {guest}");
            let other = cache.allocate();
            assert_ne!(other, a);
            cache.insert_clean(guest, true, other);
        }
        cache.invalidate(1);
        assert_eq!(cache.find(1, true), None);
        assert_eq!(cache.entries().count(), XMM_COUNT - 1);
    }

    #[test]
    fn dirty_register_is_written_back_before_reuse() {
        let mut cache = FloatCache::default();
        let mut written = Vec::new();
        for guest in 0..32 {
            written.extend(cache.begin_instruction().and_then(|guest| cache.take_dirty(guest)));
            let operands: [Xmm; MAX_OPERANDS] = core::array::from_fn(|_| cache.allocate());
            let dirty: Vec<Xmm> = cache.dirty().map(|cached| cached.xmm).collect();
            assert!(operands.iter().all(|xmm| !dirty.contains(xmm)), "{operands:?} {dirty:?}");
            cache.insert_dirty(guest, true, operands[0], false);
        }
        written.extend((0..32).filter_map(|guest| cache.take_dirty(guest)));
        written.sort_by_key(|cached| cached.guest);
        assert!(written.iter().map(|cached| cached.guest).eq(0..32), "each register is written once: {written:?}");
        assert_eq!(cache.dirty().count(), 0);
    }

    #[test]
    fn overwritten_result_is_not_written_back() {
        let mut cache = FloatCache::default();
        for double in [true, false] {
            cache.begin_instruction();
            let xmm = cache.allocate();
            cache.insert_dirty(7, double, xmm, false);
        }
        let cached = cache.take_dirty(7).expect("the second value is dirty");
        assert!(!cached.double);
        assert_eq!(cache.take_dirty(7), None);
    }

    #[test]
    fn written_back_register_stays_reserved() {
        let mut cache = FloatCache::default();
        for guest in 0..(XMM_COUNT - MAX_OPERANDS) as u8 {
            assert_eq!(cache.begin_instruction(), None);
            let xmm = cache.allocate();
            cache.insert_dirty(guest, true, xmm, false);
        }
        // Advance the round-robin position to the first register.
        cache.begin_instruction();
        let _unused: [Xmm; MAX_OPERANDS] = core::array::from_fn(|_| cache.allocate());
        assert_eq!(cache.begin_instruction(), Some(0), "too few clean registers remain");
        let written = [0, 5, 7].map(|guest| cache.take_dirty(guest).expect("the register is dirty").xmm);
        let operands: [Xmm; MAX_OPERANDS] = core::array::from_fn(|_| cache.allocate());
        assert!(written.iter().all(|xmm| !operands.contains(xmm)), "{operands:?} {written:?}");
    }

    #[test]
    fn unchecked_results_are_paired_by_precision() {
        let mut cache = FloatCache::default();
        for (guest, double) in [(1, true), (2, false), (3, true), (4, true)] {
            cache.begin_instruction();
            let xmm = cache.allocate();
            cache.insert_dirty(guest, double, xmm, true);
        }
        let pair = cache.take_unchecked_pair(4).map(|(first, second)| (first.guest, second.map(|cached| cached.guest)));
        assert_eq!(pair, Some((4, Some(1))));
        let alone = cache.take_unchecked_pair(2).map(|(first, second)| (first.guest, second));
        assert_eq!(alone, Some((2, None)));
        assert_eq!(cache.take_unchecked_pair(1), None, "register 1 was already checked");
        assert!(cache.take_unchecked_pair(3).is_some());
    }
}
