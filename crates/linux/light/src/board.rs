//! What the library OS finds under it: memory, address spaces, and the tasks' floating-point registers.

use crate::frames::Frames;
use crate::space::{Object, Region, Space};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use pollux_libos::{Backend, MapChange, NoMemory, ObjectId, SpaceId, TaskId};
use pollux_riscv::Computer;
use pollux_types::{GuestAddr, PAGE_BYTES, VirtTime};

/// `f0` to `f31` and `fcsr`.
type Floats = ([u64; 32], u64);

/// Bytes of them in a signal frame.
const VECTOR_BYTES: usize = 264;

pub(crate) struct Board {
    pub(crate) computer: Computer,
    frames: Frames,
    spaces: BTreeMap<SpaceId, Space>,
    objects: BTreeMap<ObjectId, Object>,
    /// Those of tasks that do not run.
    floats: BTreeMap<TaskId, Floats>,
    task: Option<TaskId>,
    pub(crate) space: SpaceId,
}

/// `addr` to `addr + len` in pieces that lie in one page each: where, and which bytes of the buffer.
fn pieces(addr: u64, len: usize) -> impl Iterator<Item = (u64, core::ops::Range<usize>)> {
    let mut done = 0;
    core::iter::from_fn(move || {
        let at = addr + done as u64;
        let piece = (len - done).min((PAGE_BYTES - at % PAGE_BYTES) as usize);
        let range = done..done + piece;
        done += piece;
        (piece > 0).then_some((at, range))
    })
}

impl Board {
    pub(crate) fn new(computer: Computer) -> Self {
        // The last page is the traps'.
        let pages = (computer.ram().len() / PAGE_BYTES) as usize - 1;
        Self {
            computer,
            frames: Frames::new(pages),
            spaces: BTreeMap::new(),
            objects: BTreeMap::new(),
            floats: BTreeMap::new(),
            task: None,
            space: SpaceId(0),
        }
    }

    /// Provides a page that the running program wants. `false`: it has no right to it, or there is none.
    pub(crate) fn provide(&mut self, addr: u64, writes: bool, executes: bool) -> bool {
        let Some(space) = self.spaces.get_mut(&self.space) else { return false };
        let Some((_, region)) = space.regions.at(addr) else { return false };
        let p = region.protection;
        let may = if writes {
            p.write
        } else if executes {
            p.execute
        } else {
            p.read
        };
        let parts = (self.computer.ram_mut(), &mut self.frames);
        may && space.touch(parts, &mut self.objects, addr, writes).is_some()
    }

    /// Whether an address is mapped, and its object ends before it.
    pub(crate) fn is_beyond(&self, addr: u64) -> bool {
        let region = self.spaces.get(&self.space).and_then(|space| space.regions.at(addr));
        let Some((range, Region { object: Some((object, offset)), .. })) = region else { return false };
        self.objects.get(object).is_none_or(|object| offset + (addr - range.start) >= object.len)
    }

    /// Calls `with` for each piece of memory of a space: its guest physical address, and which bytes of the buffer.
    fn each(
        &mut self,
        space: SpaceId,
        (addr, len): (u64, usize),
        writes: bool,
        mut with: impl FnMut(&mut pollux_riscv::Ram, GuestAddr, core::ops::Range<usize>),
    ) -> Result<(), NoMemory> {
        let space = self.spaces.get_mut(&space).ok_or(NoMemory)?;
        for (at, range) in pieces(addr, len) {
            let ram = self.computer.ram_mut();
            let frame =
                space.touch((ram, &mut self.frames), &mut self.objects, at, writes).ok_or(NoMemory)?;
            with(ram, GuestAddr(frame.addr().0 + at % PAGE_BYTES), range);
        }
        Ok(())
    }
}

impl Backend for Board {
    fn now(&self) -> VirtTime {
        let (icount, clock) = self.computer.instant();
        clock.at(icount)
    }

    fn read(&mut self, space: SpaceId, addr: u64, to: &mut [u8]) -> Result<(), NoMemory> {
        self.each(space, (addr, to.len()), false, |ram, at, range| {
            ram.read(at, &mut to[range]).expect("a page is in memory");
        })
    }

    fn write(&mut self, space: SpaceId, addr: u64, from: &[u8]) -> Result<(), NoMemory> {
        self.each(space, (addr, from.len()), true, |ram, at, range| {
            ram.write(at, &from[range]).expect("a page is in memory");
        })
    }

    fn change_map(&mut self, space: SpaceId, change: MapChange) -> Result<(), NoMemory> {
        let (ram, frames) = (self.computer.ram_mut(), &mut self.frames);
        let space = self.spaces.get_mut(&space).ok_or(NoMemory)?;
        match change {
            MapChange::Anonymous { start, len, protection } => {
                space.clear(ram, frames, start..start + len);
                space.regions.put(start..start + len, Region { protection, object: None });
            }
            MapChange::Shared { start, len, protection, object, offset } => {
                space.clear(ram, frames, start..start + len);
                space.regions.put(start..start + len, Region { protection, object: Some((object, offset)) });
            }
            MapChange::Protect { start, len, protection } => {
                space.protect(ram, frames, start..start + len, protection)
            }
            MapChange::Unmap { start, len } => {
                space.clear(ram, frames, start..start + len);
                space.regions.take(start..start + len);
            }
            MapChange::Zero { start, len } => space.clear(ram, frames, start..start + len),
            MapChange::Move { from, to, len } => {
                space.shift(ram, frames, from..from + len, to).ok_or(NoMemory)?
            }
        }
        Ok(())
    }

    fn make_space(&mut self, id: SpaceId, of: Option<SpaceId>) -> Result<(), NoMemory> {
        let (ram, frames) = (self.computer.ram_mut(), &mut self.frames);
        let new = match of {
            None => Space::new(ram, frames),
            Some(of) => self.spaces.get_mut(&of).and_then(|space| space.copy(ram, frames)),
        };
        self.spaces.insert(id, new.ok_or(NoMemory)?);
        Ok(())
    }

    fn drop_space(&mut self, id: SpaceId) {
        if let Some(space) = self.spaces.remove(&id) {
            space.free(self.computer.ram_mut(), &mut self.frames);
        }
    }

    fn size_object(&mut self, id: ObjectId, len: u64) -> Result<(), NoMemory> {
        let object = self.objects.entry(id).or_default();
        let is_shorter = len < object.len;
        object.len = len;
        if is_shorter {
            let gone = object.pages.split_off(&(len / PAGE_BYTES));
            let (ram, frames) = (self.computer.ram_mut(), &mut self.frames);
            for space in self.spaces.values_mut() {
                let of_it = |region: &Region| region.object.is_some_and(|(object, _)| object == id);
                let ranges: Vec<_> =
                    space.regions.iter().filter(|(_, r)| of_it(r)).map(|(range, _)| range).collect();
                // What is still there comes back when it is touched.
                ranges.into_iter().for_each(|range| space.clear(ram, frames, range));
            }
            gone.into_values().for_each(|frame| frames.give_back(frame));
        }
        Ok(())
    }

    fn read_object(&mut self, id: ObjectId, offset: u64, to: &mut [u8]) -> Result<(), NoMemory> {
        let object = self.objects.get(&id).ok_or(NoMemory)?;
        for (at, range) in pieces(offset, to.len()) {
            match object.pages.get(&(at / PAGE_BYTES)) {
                None => to[range].fill(0),
                Some(frame) => {
                    let at = GuestAddr(frame.addr().0 + at % PAGE_BYTES);
                    self.computer.ram().read(at, &mut to[range]).map_err(|_| NoMemory)?;
                }
            }
        }
        Ok(())
    }

    fn write_object(&mut self, id: ObjectId, offset: u64, from: &[u8]) -> Result<(), NoMemory> {
        let object = self.objects.get_mut(&id).ok_or(NoMemory)?;
        for (at, range) in pieces(offset, from.len()) {
            let ram = self.computer.ram_mut();
            let frame = object.page(ram, &mut self.frames, at / PAGE_BYTES).ok_or(NoMemory)?;
            ram.write(GuestAddr(frame.addr().0 + at % PAGE_BYTES), &from[range]).map_err(|_| NoMemory)?;
        }
        Ok(())
    }

    fn drop_object(&mut self, id: ObjectId) {
        let object = self.objects.remove(&id).unwrap_or_default();
        object.pages.into_values().for_each(|frame| self.frames.give_back(frame));
    }

    fn switch(&mut self, task: TaskId, space: SpaceId) {
        if self.task != Some(task) {
            if let Some(before) = self.task.take() {
                self.floats.insert(before, self.computer.program_floats());
            }
            let (floats, fcsr) = self.floats.remove(&task).unwrap_or_default();
            self.computer.set_program_floats(&floats, fcsr);
            self.task = Some(task);
        }
        if let Some(found) = self.spaces.get(&space) {
            self.computer.set_program_space(found.root.addr());
        }
        self.space = space;
    }

    fn copy_task(&mut self, child: TaskId) {
        self.floats.insert(child, self.computer.program_floats());
    }

    fn drop_task(&mut self, task: TaskId) {
        self.floats.remove(&task);
        if self.task == Some(task) {
            self.task = None;
        }
    }

    fn vectors(&mut self) -> Vec<u8> {
        let (floats, fcsr) = self.computer.program_floats();
        floats.iter().chain([&fcsr]).flat_map(|word| word.to_le_bytes()).collect()
    }

    fn set_vectors(&mut self, vectors: &[u8]) -> bool {
        if !vectors.is_empty() && vectors.len() != VECTOR_BYTES {
            return false;
        }
        let word = |i: usize| {
            vectors.get(i * 8..).and_then(|rest| rest.first_chunk()).map_or(0, |b| u64::from_le_bytes(*b))
        };
        self.computer.set_program_floats(&core::array::from_fn(word), word(32));
        true
    }
}
