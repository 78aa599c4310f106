//! What the library OS finds under it: address spaces, shared pages, and the tasks' vector registers.
//!
//! All memory is one file ([`Ram`]); a space is a map from addresses to parts of it. The space whose task runs is mapped for
//! real. Invariant: each part belongs to one region, but for shared objects, whose parts are theirs, what is lent (`sharing`),
//! and the first, which is the stubs' (`patch`).

mod backend;
mod sharing;

use crate::file::{OBJECTS, PAGE};
use crate::native::code;
use crate::native::sys::enter::{Low, Vectors};
use crate::native::sys::memory::{self, GUEST, HIGH, LOW, Ram};
use pollux_libos::{Cut, NoMemory, ObjectId, Protection, Ranges, SpaceId, TaskId};
use pollux_types::{Clock, Icount};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// How far objects are from each other: as large as a file can get.
const OBJECT_BYTES: u64 = 1 << 43;
/// A host's largest page of memory like this.
const HUGE_PAGE: u64 = 2 << 20;
/// Pages that a digest looks at, about.
const DIGEST_PAGES: u64 = 1024;

/// What is mapped somewhere.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Region {
    /// Where its bytes are in the file.
    offset: u64,
    protection: Protection,
    object: Option<ObjectId>,
    /// Its code has been looked at, and may run.
    is_open: bool,
    /// Others may have the same part of the file.
    is_lent: bool,
}

impl Cut for Region {
    fn behind(&self, bytes: u64) -> Self {
        Self { offset: self.offset + bytes, ..*self }
    }
}

impl Region {
    /// What the CPU lets the guest do: code runs only after it has been looked at.
    fn granted(&self) -> Protection {
        Protection {
            execute: self.protection.execute && self.is_open,
            write: self.protection.write && !self.is_lent,
            ..self.protection
        }
    }

    /// Its part of the file, if it is mapped at `range`.
    fn part(&self, range: &Range<u64>) -> Range<u64> {
        self.offset..self.offset + (range.end - range.start)
    }
}

/// Pages that several may map.
#[derive(Clone, Copy, Debug)]
struct Object {
    offset: u64,
    len: u64,
}

pub(crate) struct Board {
    ram: Ram,
    spaces: BTreeMap<SpaceId, Ranges<Region>>,
    objects: BTreeMap<ObjectId, Object>,
    sharing: sharing::Sharing,
    /// There has been more than one space.
    has_forked: bool,
    /// What is still mapped of a space that is gone.
    left: Ranges<Region>,
    /// Spaces whose last turn was ended by a slice.
    pub(crate) computing: BTreeSet<SpaceId>,
    /// Places of objects that are gone, and how many there ever were.
    free_objects: Vec<u64>,
    objects_made: u64,
    /// From here on the file has not been used.
    next: u64,
    /// Those of tasks that do not run.
    vectors: BTreeMap<TaskId, Vectors>,
    low: &'static mut Low,
    task: Option<TaskId>,
    /// The space that is mapped.
    pub(crate) space: SpaceId,
    /// Steps, and what time they make.
    pub(crate) steps: Icount,
    pub(crate) clock: Clock,
}

fn sorry(_: std::io::Error) -> NoMemory {
    NoMemory
}

/// Maps the stubs.
fn show_stubs(ram: &Ram) -> std::io::Result<()> {
    let runs = Protection { read: true, write: false, execute: true };
    ram.map(LOW, 0, runs)?;
    ram.map(HIGH, LOW.end - LOW.start, runs)
}

impl Board {
    pub(crate) fn new(ram: Ram, low: &'static mut Low) -> std::io::Result<Self> {
        show_stubs(&ram)?;
        Ok(Self {
            ram,
            spaces: BTreeMap::new(),
            objects: BTreeMap::new(),
            sharing: sharing::Sharing::default(),
            has_forked: false,
            left: Ranges::default(),
            computing: BTreeSet::new(),
            free_objects: Vec::new(),
            objects_made: 0,
            next: (LOW.end - LOW.start) + (HIGH.end - HIGH.start),
            vectors: BTreeMap::new(),
            low,
            task: None,
            space: SpaceId(0),
            steps: Icount(0),
            clock: Clock::default(),
        })
    }

    /// Puts the running task's vector registers into memory as well.
    pub(crate) fn put_away(&mut self) {
        if let Some(task) = self.task {
            self.vectors.insert(task, Vectors::save(self.low));
        }
    }

    /// Goes on in this process, whose memory `ram` is, with what [`Board::put_away`] has put into it in another.
    pub(crate) fn take_up(&mut self, ram: Ram) -> std::io::Result<()> {
        // The old one's descriptor was another process's.
        std::mem::forget(std::mem::replace(&mut self.ram, ram));
        self.forget_left();
        show_stubs(&self.ram)?;
        self.show_all().map_err(|NoMemory| std::io::ErrorKind::OutOfMemory)?;
        if let Some(vectors) = self.task.and_then(|task| self.vectors.remove(&task)) {
            vectors.load(self.low);
        }
        Ok(())
    }

    /// Keeps what memory is now until [`Board::thaw`]. The guest goes on, and whatever it is the first to write to faults
    /// ([`Board::release`]).
    pub(crate) fn freeze(&mut self) {
        // What is touched from now on is on no page with what was, however large the host's pages are: see `file::touched`.
        self.next = self.next.next_multiple_of(HUGE_PAGE);
        self.ram.freeze(self.next);
        self.grant_all();
    }

    /// Notes from here on what the guest changes ([`Board::changed`]).
    pub(crate) fn note(&mut self) {
        self.ram.note(self.next);
        self.grant_all();
    }

    /// See [`Board::freeze`].
    pub(crate) fn thaw(&mut self) {
        if self.ram.thaw().expect("memory can be given back") {
            self.grant_all();
        }
    }

    /// Notes nothing any more.
    pub(crate) fn forget_notes(&mut self) {
        if self.ram.forget_notes() {
            self.grant_all();
        }
    }

    /// How many pages have changed, if that is noted.
    pub(crate) fn noted(&self) -> Option<u64> {
        self.ram.noted()
    }

    /// Lets the guest do with its memory what it may now.
    fn grant_all(&mut self) {
        self.forget_left();
        for (range, region) in self.shown().iter().filter(|(_, region)| region.granted().write) {
            self.grant(self.space, range, region).expect("what is mapped can be protected");
        }
    }

    /// The same for one region, if its space is the one that is mapped.
    fn grant(&self, space: SpaceId, range: &Range<u64>, region: &Region) -> Result<(), NoMemory> {
        match self.there(range, region) {
            there @ 1.. if space == self.space => {
                Ram::protect(range.start..range.start + there, self.granted(region)).map_err(sorry)
            }
            _ => Ok(()),
        }
    }

    /// The guest wants to write to what another process or a snapshot still needs: copies that first. `false`: it may not, or
    /// had another reason to fault.
    pub(crate) fn release(&mut self, addr: u64) -> bool {
        let found = self.spaces.get(&self.space).and_then(|regions| regions.at(addr));
        let Some((range, &region)) = found else { return false };
        if region.protection.write && region.is_lent {
            return self.own(self.space, addr..addr + 1).is_ok();
        }
        if !region.protection.write || !self.ram.is_held(region.offset) || self.is_beyond(addr) {
            return false;
        }
        let offset = region.offset + (addr - range.start);
        let end = region.offset + self.there(&range, &region);
        let grain = self.ram.grain();
        let piece = offset / grain * grain;
        let part = piece.max(region.offset)..(piece + grain).min(end);
        let shown = |part: Range<u64>| {
            let place = |offset| range.start + (offset - region.offset);
            Ram::protect(place(part.start)..place(part.end), region.granted())
        };
        if self.ram.keep(part.clone()).is_err() {
            return false;
        }
        // The host's kernel may not let a process have so many pieces of different protection: then all of it at once.
        shown(part).is_ok() || {
            self.ram.lose_sight(region.offset..end);
            let parts = self.ram.touched(region.offset..end);
            parts.into_iter().all(|part| self.ram.keep(part).is_ok()) && shown(region.offset..end).is_ok()
        }
    }

    /// What the CPU lets the guest do with a region now.
    fn granted(&self, region: &Region) -> Protection {
        let granted = region.granted();
        Protection { write: granted.write && !self.ram.is_held(region.offset), ..granted }
    }

    /// What is mapped of the space that is.
    fn shown(&self) -> Vec<(Range<u64>, Region)> {
        self.spaces.get(&self.space).iter().flat_map(|r| r.iter()).map(|(r, v)| (r, *v)).collect()
    }

    /// Maps all of the space that is to be.
    fn show_all(&self) -> Result<(), NoMemory> {
        self.shown().iter().try_for_each(|(range, region)| self.show(self.space, range, region))
    }

    /// Writes a stub, which any space finds at the same address.
    pub(crate) fn write_stub(&self, addr: u64, bytes: &[u8]) -> bool {
        let offset =
            if LOW.contains(&addr) { addr - LOW.start } else { LOW.end - LOW.start + (addr - HIGH.start) };
        self.ram.write(offset, bytes).is_ok()
    }

    /// Changes code, for all processes that have it. A file that is mapped shared stays as it is.
    pub(crate) fn patch(&self, addr: u64, bytes: &[u8]) {
        let found = self.spaces.get(&self.space).and_then(|regions| regions.at(addr));
        if let Some((range, region)) = found
            && region.object.is_none()
            && addr + bytes.len() as u64 <= range.end
        {
            // Without it the call traps as before.
            let _ = self.ram.write(region.offset + (addr - range.start), bytes);
        }
    }

    /// Makes the instructions trap that would show the host. `code` is what the file has from `offset` on.
    fn set_traps(&self, offset: u64, code: &[u8]) -> std::io::Result<()> {
        code::leaks(code)
            .into_iter()
            .try_for_each(|(at, trap)| self.ram.write(offset + at as u64 + 1, &[trap]))
    }

    /// Fresh bytes of the file, all zero.
    fn fresh(&mut self, len: u64) -> Result<u64, NoMemory> {
        let offset = self.next;
        self.next = offset.checked_add(len).filter(|&end| end <= OBJECTS).ok_or(NoMemory)?;
        Ok(offset)
    }

    /// How much of a region its object has.
    fn there(&self, range: &Range<u64>, region: &Region) -> u64 {
        let len = range.end - range.start;
        let Some(object) = region.object else { return len };
        let end = self.objects.get(&object).map_or(0, |object| object.offset + object.len);
        end.saturating_sub(region.offset).min(len)
    }

    /// Maps a region, if its space is the one that is mapped.
    fn show(&self, space: SpaceId, range: &Range<u64>, region: &Region) -> Result<(), NoMemory> {
        let there = self.there(range, region);
        if space != self.space || there == 0 {
            return Ok(());
        }
        self.ram.map(range.start..range.start + there, region.offset, self.granted(region)).map_err(sorry)
    }

    /// Gives back what belonged to regions that are gone.
    fn give_back(&mut self, gone: &[(Range<u64>, Region)]) -> Result<(), NoMemory> {
        let mut own = gone.iter().filter(|(_, region)| region.object.is_none());
        own.try_for_each(|(range, region)| self.leave(region.part(range)))
    }

    /// A part of the file has a user less.
    fn leave(&mut self, part: Range<u64>) -> Result<(), NoMemory> {
        self.sharing.count(part, -1).into_iter().try_for_each(|free| self.ram.forget(free)).map_err(sorry)
    }

    fn regions(&mut self, space: SpaceId) -> Result<&mut Ranges<Region>, NoMemory> {
        self.spaces.get_mut(&space).ok_or(NoMemory)
    }

    /// Puts a region in place of what is there.
    fn put(&mut self, space: SpaceId, range: Range<u64>, region: Region) -> Result<(), NoMemory> {
        if range.start < GUEST.start || range.end > GUEST.end {
            return Err(NoMemory);
        }
        let gone = self.regions(space)?.take(range.clone());
        if space == self.space && !gone.is_empty() && region.object.is_some() {
            Ram::unmap(range.clone()).map_err(sorry)?;
        }
        self.give_back(&gone)?;
        self.regions(space)?.put(range.clone(), region);
        self.show(space, &range, &region)
    }

    /// Calls `with` for each piece of memory of a space: its address if it can be reached by that, else its place in the
    /// file, and which bytes of the buffer.
    fn each(
        &self,
        space: SpaceId,
        (addr, len): (u64, usize),
        writes: bool,
        mut with: impl FnMut(Result<u64, u64>, Range<usize>) -> std::io::Result<()>,
    ) -> Result<(), NoMemory> {
        let regions = self.spaces.get(&space).ok_or(NoMemory)?;
        let mut done = 0;
        while done < len {
            let at = addr + done as u64;
            let (range, region) = regions.at(at).ok_or(NoMemory)?;
            let piece = (len - done).min((range.end - at) as usize);
            let may = if writes { region.protection.write } else { region.protection.read };
            let is_open = may && space == self.space && !(writes && self.ram.is_held(region.offset));
            let place = if is_open { Ok(at) } else { Err(region.offset + (at - range.start)) };
            with(place, done..done + piece).map_err(sorry)?;
            done += piece;
        }
        Ok(())
    }

    /// Writes to memory of the running task's own, if that needs nothing but a store. `writable`: where that was so last.
    #[inline]
    pub(crate) fn store(&self, writable: &mut Range<u64>, addr: u64, bytes: [u8; 16]) -> bool {
        if !writable.contains(&addr) {
            let found = self.spaces.get(&self.space).and_then(|regions| regions.at(addr));
            let found = found.filter(|(_, region)| region.object.is_none() && self.granted(region).write);
            *writable = found.map_or(0..0, |(range, _)| range.start..range.end - bytes.len() as u64);
        }
        writable.contains(&addr).then(|| memory::write(addr, &bytes)).is_some()
    }

    /// Whether an address is mapped, and its object ends before it.
    pub(crate) fn is_beyond(&self, addr: u64) -> bool {
        let found = self.spaces.get(&self.space).and_then(|regions| regions.at(addr));
        found.is_some_and(|(range, region)| addr - range.start >= self.there(&range, region))
    }

    /// The pages that the guest may write and that have changed since [`Board::note`], or ever if nothing is noted. `None`: more
    /// than so many bytes.
    pub(crate) fn changed(&self, bytes_max: u64) -> Option<Vec<Range<u64>>> {
        let (mut all, mut sum) = (Vec::new(), 0);
        for (range, region) in self.shown().iter().filter(|(_, region)| region.granted().write) {
            let end = region.offset + self.there(range, region);
            for part in self.ram.changed(region.offset..end) {
                let len = part.end - part.start;
                sum += len;
                if sum > bytes_max {
                    return None;
                }
                let addr = range.start + (part.start - region.offset);
                all.push(addr..addr + len);
            }
        }
        Some(all)
    }

    /// Where code begins that has been looked at.
    pub(crate) fn opened(&self) -> Vec<u64> {
        let open = |(range, region): (Range<u64>, Region)| region.is_open.then_some(range.start);
        self.shown().into_iter().filter_map(open).collect()
    }

    /// Another machine, which this one follows, has looked at this code.
    pub(crate) fn open_again(&mut self, addr: u64) {
        let found = self.spaces.get(&self.space).and_then(|regions| regions.at(addr));
        let Some((range, &region)) = found.filter(|(_, region)| !region.is_open) else { return };
        if !region.protection.write {
            self.open(addr);
        } else if let Ok(regions) = self.regions(self.space) {
            // It has come from there, as it is.
            let region = Region { is_open: true, ..region };
            regions.put(range.clone(), region);
            let end = range.start + self.there(&range, &region);
            let _ = Ram::protect(range.start..end, self.granted(&region));
        }
    }

    /// The guest wants to run code that nobody has looked at yet. `false`: it is not to be run, or has been looked at.
    pub(crate) fn open(&mut self, addr: u64) -> bool {
        let found = self.spaces.get(&self.space).and_then(|regions| regions.at(addr));
        let Some((range, &region)) = found else { return false };
        if !region.protection.execute || region.is_open || self.is_beyond(addr) {
            return false;
        }
        let end = region.offset + self.there(&range, &region);
        let mut code = Vec::new();
        for touched in self.ram.touched(region.offset..end) {
            code.resize((touched.end - touched.start) as usize, 0);
            if self
                .ram
                .read(touched.start, &mut code)
                .and_then(|()| self.set_traps(touched.start, &code))
                .is_err()
            {
                return false;
            }
        }
        let region = Region { is_open: true, ..region };
        let shown = range.start..range.start + (end - region.offset);
        if let Ok(regions) = self.regions(self.space) {
            regions.put(range, region);
        }
        Ram::protect(shown, self.granted(&region)).is_ok()
    }

    /// A number for the contents of memory, or for one page in some of it if there is much. Which ones, `salt` says.
    pub(crate) fn hash(&self, salt: u64) -> u64 {
        let all = || self.spaces.values().flat_map(Ranges::iter).filter(|(_, region)| region.protection.read);
        let pages: u64 = all().map(|(range, region)| self.there(&range, region) / PAGE).sum();
        let every = pages.div_ceil(DIGEST_PAGES).max(1);
        let (mut page, mut sum) = ([0; PAGE as usize], 0u64);
        for (range, region) in all() {
            let (mut at, end) = (region.offset, region.offset + self.there(&range, region));
            let number = |offset: u64| (range.start + (offset - region.offset)) / PAGE;
            loop {
                at += (salt % every + every - number(at) % every) % every * PAGE;
                if at >= end {
                    break;
                }
                // What was only read is all zero, and may be there or not.
                if self.ram.read(at, &mut page).is_ok() && page != [0; PAGE as usize] {
                    sum = sum.wrapping_add(xxh3_64_with_seed(&page, number(at)));
                    at += PAGE;
                } else {
                    at = self.ram.next_data(at + PAGE..end).unwrap_or(end);
                }
            }
        }
        sum
    }

    /// One for the vector registers of the running task.
    pub(crate) fn hash_vectors(&self) -> u64 {
        xxh3_64_with_seed(Vectors::save(self.low).frame(), 0)
    }
}
