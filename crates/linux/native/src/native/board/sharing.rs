//! Memory that processes have in common: copy-on-write after `fork`, and programs that are loaded again and again.
//!
//! What two spaces have in common also stays mapped when the other one gets its turn.
//!
//! Invariant: a part of the file that has several users is *lent* in each of their regions, and nobody writes to a lent region.
//! Patches of code are the exception: they mean the same to all. Where a region is cut for a copy does not show.

use super::{Board, Region, sorry};
use crate::file::PAGE;
use crate::native::sys::memory::{GUEST, Ram};
use pollux_libos::{Backend, Cut, NoMemory, Ranges, SpaceId};
use std::collections::BTreeMap;
use std::ops::Range;

/// Bytes that are copied for one write. Each such piece is a mapping of the host's.
const COPY_BYTES: u64 = 128 << 10;
/// A space with more regions than this gets larger pieces, because the host allows some 65,000 mappings.
const REGIONS_MANY: usize = 8192;
const COPY_BYTES_LARGE: u64 = 4 << 20;
/// So many neighbours are worth being made one region, if that has no more than so many bytes.
const GATHER_REGIONS: usize = 4;
const GATHER_BYTES: u64 = 4 << 20;
/// Bytes of programs that are kept loaded.
const LOADED_BYTES_MAX: u64 = 32 << 20;

/// How many use a part of the file besides the first.
#[derive(Clone, Copy)]
struct Others(u32);

impl Cut for Others {
    fn behind(&self, _: u64) -> Self {
        *self
    }
}

#[derive(Default)]
pub(super) struct Sharing {
    others: Ranges<Others>,
    /// Parts of the file by what is in them: place in the root image, bytes, and for code the address that it is patched for.
    loaded: BTreeMap<(u64, usize, Option<u64>), Range<u64>>,
}

impl Sharing {
    /// A part gets a user more, or one less. Returns what of it had one user only.
    pub(super) fn count(&mut self, part: Range<u64>, change: i32) -> Vec<Range<u64>> {
        let (mut at, mut single) = (part.start, Vec::new());
        for (range, Others(others)) in self.others.take(part.clone()) {
            single.push(at..range.start);
            at = range.end;
            if let others @ 1.. = others.saturating_add_signed(change) {
                self.others.put(range, Others(others));
            }
        }
        single.push(at..part.end);
        single.retain(|range| !range.is_empty());
        single
    }

    fn lend(&mut self, part: Range<u64>) {
        self.count(part, 1).into_iter().for_each(|single| self.others.put(single, Others(1)));
    }
}

impl Board {
    pub(super) fn is_shared(&self, part: Range<u64>) -> bool {
        self.sharing.others.over(part).next().is_some()
    }

    /// The regions of a space's copy.
    pub(super) fn fork(&mut self, of: SpaceId) -> Result<Ranges<Region>, NoMemory> {
        let mut copy = self.regions(of)?.clone();
        let own: Vec<_> =
            copy.iter().filter(|(_, region)| region.object.is_none()).map(|(r, v)| (r, *v)).collect();
        for (range, region) in own {
            if region.protection.execute && region.protection.write {
                // Code is looked at region by region, so here it would show where one is cut.
                copy.put(range.clone(), self.copy_of(&range, region)?);
                continue;
            }
            self.sharing.lend(region.part(&range));
            if !region.is_lent {
                let lent = Region { is_lent: true, ..region };
                copy.put(range.clone(), lent);
                self.regions(of)?.put(range.clone(), lent);
                if region.protection.write {
                    self.grant(of, &range, &lent)?;
                }
            }
        }
        Ok(copy)
    }

    fn copy_of(&mut self, range: &Range<u64>, region: Region) -> Result<Region, NoMemory> {
        let offset = self.fresh(range.end - range.start)?;
        self.ram.copy(region.part(range), offset).map_err(sorry)?;
        Ok(Region { offset, is_lent: false, ..region })
    }

    /// Makes these addresses a space's own, for they are about to be written to.
    pub(super) fn own(&mut self, space: SpaceId, wanted: Range<u64>) -> Result<(), NoMemory> {
        let regions = self.regions(space)?;
        let grain = if regions.len() > REGIONS_MANY { COPY_BYTES_LARGE } else { COPY_BYTES };
        let lent = regions.over(wanted.clone()).filter(|(_, region)| region.is_lent);
        for (range, region) in lent.map(|(r, v)| (r, *v)).collect::<Vec<_>>() {
            if self.is_shared(region.part(&range)) {
                let piece = range.start.max(wanted.start / grain * grain)
                    ..range.end.min(wanted.end.next_multiple_of(grain));
                let copy = self.copy_of(&piece, region.behind(piece.start - range.start))?;
                self.put(space, piece, copy)?;
            } else {
                let region = Region { is_lent: false, ..region };
                self.regions(space)?.put(range.clone(), region);
                self.grant(space, &range, &region)?;
            }
        }
        Ok(())
    }

    /// See [`Backend::load`]. A machine with one process keeps nothing: its snapshots would only be larger.
    pub(super) fn load_shared(
        &mut self,
        space: SpaceId,
        addr: u64,
        at: u64,
        from: &[u8],
    ) -> Result<(), NoMemory> {
        let protection = self.regions(space)?.at(addr).ok_or(NoMemory)?.1.protection;
        let len = (from.len() as u64).next_multiple_of(PAGE);
        if !self.has_forked || protection.write || len > LOADED_BYTES_MAX / 4 {
            return self.write(space, addr, from);
        }
        let key = (at, from.len(), protection.execute.then_some(addr));
        if !self.sharing.loaded.contains_key(&key) {
            if self.sharing.loaded.values().map(|part| part.end - part.start).sum::<u64>() + len
                > LOADED_BYTES_MAX
            {
                std::mem::take(&mut self.sharing.loaded)
                    .into_values()
                    .try_for_each(|part| self.leave(part))?;
            }
            let offset = self.fresh(len)?;
            self.ram.write(offset, from).map_err(sorry)?;
            if protection.execute {
                self.set_traps(offset, from).map_err(sorry)?;
            }
            self.sharing.loaded.insert(key, offset..offset + len);
        }
        let part = self.sharing.loaded[&key].clone();
        let region = Region {
            offset: part.start,
            protection,
            object: None,
            is_open: protection.execute,
            is_lent: true,
        };
        self.sharing.lend(part);
        self.put(space, addr..addr + len, region)
    }

    /// Makes one region of small neighbours in a space that is not mapped. Copy-on-write and `brk` leave many, and each costs a
    /// system call in each of its process's turns.
    pub(super) fn gather(&mut self, space: SpaceId) -> Result<(), NoMemory> {
        let is_own = |region: &Region| {
            region.object.is_none() && region.granted().write && !region.protection.execute && !region.is_open
        };
        let own: Vec<_> =
            self.regions(space)?.iter().filter(|(_, region)| is_own(region)).map(|(r, v)| (r, *v)).collect();
        let joins = |a: &Range<u64>, b: &Range<u64>| {
            a.end == b.start && a.start / GATHER_BYTES == (b.end - 1) / GATHER_BYTES
        };
        // One at a time: a turn must not begin with a copy of everything.
        let mut runs = own.chunk_by(|a, b| joins(&a.0, &b.0) && a.1.protection == b.1.protection);
        let Some(run) = runs.find(|run| run.len() >= GATHER_REGIONS) else { return Ok(()) };
        self.merge(space, run)
    }

    /// Makes one region of neighbours that are a space's own.
    pub(super) fn merge(&mut self, space: SpaceId, run: &[(Range<u64>, Region)]) -> Result<(), NoMemory> {
        let all = run[0].0.start..run[run.len() - 1].0.end;
        let offset = self.fresh(all.end - all.start)?;
        for (range, region) in run {
            self.ram.copy(region.part(range), offset + (range.start - all.start)).map_err(sorry)?;
        }
        self.put(
            space,
            all,
            Region { offset, is_open: run.iter().all(|(_, region)| region.is_open), ..run[0].1 },
        )
    }

    /// Maps another space, as far as it differs from the one that is mapped.
    pub(super) fn show_other(&mut self, space: SpaceId) -> Result<(), NoMemory> {
        let left = std::mem::take(&mut self.left);
        let before = self.spaces.get(&std::mem::replace(&mut self.space, space));
        // The objects of a space that is gone may have changed their sizes since.
        let is_known = |(_, region): &(Range<u64>, &Region)| before.is_some() || region.object.is_none();
        let mut old = before.unwrap_or(&left).iter().peekable();
        let (mut kept_to, mut is_stale, mut missing) = (GUEST.start, false, Vec::new());
        for new in self.spaces.get(&space).ok_or(NoMemory)?.iter() {
            while old.next_if(|(range, _)| range.start < new.0.start).is_some() {
                is_stale = true;
            }
            if old.next_if(|old| *old == new && is_known(old)).is_some() {
                if std::mem::take(&mut is_stale) {
                    Ram::unmap(kept_to..new.0.start).map_err(sorry)?;
                }
                kept_to = new.0.end;
            } else {
                // What is mapped over as a whole need not be unmapped first.
                old.next_if(|(range, _)| *range == new.0 && new.1.object.is_none());
                missing.push(new);
            }
        }
        if is_stale || old.next().is_some() {
            Ram::unmap(kept_to..GUEST.end).map_err(sorry)?;
        }
        missing.iter().try_for_each(|(range, region)| self.show(space, range, region))
    }

    /// Unmaps what a space that is gone has left mapped.
    pub(super) fn forget_left(&mut self) {
        if !std::mem::take(&mut self.left).is_empty() {
            Ram::unmap(GUEST).expect("what the guest has mapped can be unmapped");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_free_when_its_last_user_has_left_it() {
        let mut sharing = Sharing::default();
        sharing.lend(0..100);
        sharing.lend(40..60);
        assert_eq!(sharing.count(0..100, -1), []);
        assert_eq!(sharing.count(0..100, -1), [0..40, 60..100]);
        assert!(sharing.others.is_empty());
    }
}
