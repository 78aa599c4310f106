//! What the library OS asks of the board.

use super::{Board, OBJECT_BYTES, Object, Region, sorry};
use crate::file::OBJECTS;
use crate::native::sys::enter::Vectors;
use crate::native::sys::memory::{self, Ram};
use pollux_libos::{Backend, Cut, MapChange, NoMemory, ObjectId, Protection, Ranges, SpaceId, TaskId};
use pollux_types::VirtTime;
use std::ops::Range;

impl Board {
    fn protect(&mut self, space: SpaceId, range: Range<u64>, protection: Protection) -> Result<(), NoMemory> {
        if protection.execute {
            // Code is patched where it is, and others may have these pages as data.
            self.own(space, range.clone())?;
        }
        let regions = self.regions(space)?;
        regions.change(range.clone(), |region| region.protection = protection);
        let changed: Vec<_> = regions.over(range).map(|(range, region)| (range, *region)).collect();
        // Code is looked at region by region, and copy-on-write may have cut a replica's elsewhere.
        let merges = protection.execute && self.has_forked;
        let runs =
            changed.chunk_by(|a, b| merges && a.0.end == b.0.start && a.1.object.or(b.1.object).is_none());
        runs.into_iter().try_for_each(|run| match run {
            [(range, region)] => self.grant(space, range, region),
            _ => self.merge(space, run),
        })
    }

    fn zero(&mut self, space: SpaceId, all: Range<u64>) -> Result<(), NoMemory> {
        let own = self.regions(space)?.over(all.clone()).filter(|(_, region)| region.object.is_none());
        let cut = |(range, region): (Range<u64>, &Region)| {
            let from = range.start.max(all.start);
            (from..range.end.min(all.end), region.behind(from - range.start))
        };
        for (range, region) in own.map(cut).collect::<Vec<_>>() {
            if self.is_shared(region.part(&range)) {
                let offset = self.fresh(range.end - range.start)?;
                self.put(space, range, Region { offset, is_lent: false, ..region })?;
            } else {
                self.ram.clear(region.part(&range)).map_err(sorry)?;
            }
        }
        Ok(())
    }
}

impl Backend for Board {
    fn now(&self) -> VirtTime {
        self.clock.at(self.steps)
    }

    fn read(&mut self, space: SpaceId, addr: u64, to: &mut [u8]) -> Result<(), NoMemory> {
        self.each(space, (addr, to.len()), false, |place, range| match place {
            Ok(addr) => {
                memory::read(addr, &mut to[range]);
                Ok(())
            }
            Err(offset) => self.ram.read(offset, &mut to[range]),
        })
    }

    fn write(&mut self, space: SpaceId, addr: u64, from: &[u8]) -> Result<(), NoMemory> {
        if self.has_forked {
            self.own(space, addr..addr.saturating_add(from.len() as u64))?;
        }
        self.each(space, (addr, from.len()), true, |place, range| match place {
            Ok(addr) => {
                memory::write(addr, &from[range]);
                Ok(())
            }
            Err(offset) => self.ram.write(offset, &from[range]),
        })
    }

    fn load(&mut self, space: SpaceId, addr: u64, at: u64, from: &[u8]) -> Result<(), NoMemory> {
        self.load_shared(space, addr, at, from)
    }

    fn change_map(&mut self, space: SpaceId, change: MapChange) -> Result<(), NoMemory> {
        let (is_open, is_lent) = (false, false);
        match change {
            MapChange::Anonymous { start, len, protection } => {
                let offset = self.fresh(len)?;
                self.put(
                    space,
                    start..start + len,
                    Region { offset, protection, object: None, is_open, is_lent },
                )
            }
            MapChange::Shared { start, len, protection, object, offset } => {
                let offset = self.objects.get(&object).ok_or(NoMemory)?.offset + offset;
                let region = Region { offset, protection, object: Some(object), is_open, is_lent };
                self.put(space, start..start + len, region)
            }
            MapChange::Protect { start, len, protection } => {
                self.protect(space, start..start + len, protection)
            }
            MapChange::Unmap { start, len } => {
                let gone = self.regions(space)?.take(start..start + len);
                if space == self.space && !gone.is_empty() {
                    Ram::unmap(start..start + len).map_err(sorry)?;
                }
                self.give_back(&gone)
            }
            MapChange::Zero { start, len } => self.zero(space, start..start + len),
            MapChange::Move { from, to, len } => {
                if self.regions(space)?.over(from..from + len).any(|(_, region)| region.protection.execute) {
                    // A patch is right for one address only.
                    self.own(space, from..from + len)?;
                }
                let moved = self.regions(space)?.take(from..from + len);
                if space == self.space && !moved.is_empty() {
                    Ram::unmap(from..from + len).map_err(sorry)?;
                }
                for (range, region) in moved {
                    let range = range.start - from + to..range.end - from + to;
                    self.regions(space)?.put(range.clone(), region);
                    self.show(space, &range, &region)?;
                }
                Ok(())
            }
        }
    }

    fn make_space(&mut self, id: SpaceId, of: Option<SpaceId>) -> Result<(), NoMemory> {
        self.has_forked |= !self.spaces.is_empty();
        let regions = of.map_or(Ok(Ranges::default()), |of| self.fork(of))?;
        self.spaces.insert(id, regions);
        Ok(())
    }

    fn drop_space(&mut self, id: SpaceId) {
        self.computing.remove(&id);
        let regions = self.spaces.remove(&id).unwrap_or_default();
        let gone: Vec<_> = regions.iter().map(|(range, region)| (range, *region)).collect();
        // What cannot be given back stays until the machine ends.
        let _ = self.give_back(&gone);
        if id == self.space {
            self.left = regions;
        }
    }

    fn size_object(&mut self, id: ObjectId, len: u64) -> Result<(), NoMemory> {
        let offset = match self.objects.get(&id) {
            Some(object) => object.offset,
            None => match self.free_objects.pop() {
                Some(offset) => offset,
                None => {
                    self.objects_made += 1;
                    let offset = OBJECTS + (self.objects_made - 1) * OBJECT_BYTES;
                    if offset + OBJECT_BYTES > OBJECTS * 2 {
                        return Err(NoMemory);
                    }
                    offset
                }
            },
        };
        let before = self.objects.insert(id, Object { offset, len }).map_or(0, |object| object.len);
        if len < before {
            self.ram.clear(offset + len..offset + before).map_err(sorry)?;
        }
        let is_mapped = |(_, region): &(Range<u64>, &Region)| region.object == Some(id);
        let shown: Vec<_> = self
            .spaces
            .get(&self.space)
            .map(|regions| regions.iter().filter(is_mapped).map(|(r, v)| (r, *v)).collect())
            .unwrap_or_default();
        for (range, region) in shown {
            Ram::unmap(range.clone()).map_err(sorry)?;
            self.show(self.space, &range, &region)?;
        }
        Ok(())
    }

    fn read_object(&mut self, id: ObjectId, offset: u64, to: &mut [u8]) -> Result<(), NoMemory> {
        let object = self.objects.get(&id).ok_or(NoMemory)?;
        self.ram.read(object.offset + offset, to).map_err(sorry)
    }

    fn write_object(&mut self, id: ObjectId, offset: u64, from: &[u8]) -> Result<(), NoMemory> {
        let object = self.objects.get(&id).ok_or(NoMemory)?;
        self.ram.write(object.offset + offset, from).map_err(sorry)
    }

    fn drop_object(&mut self, id: ObjectId) {
        if let Some(object) = self.objects.remove(&id)
            && (object.len == 0 || self.ram.clear(object.offset..object.offset + object.len).is_ok())
        {
            self.free_objects.push(object.offset);
        }
    }

    fn switch(&mut self, task: TaskId, space: SpaceId) {
        if self.task != Some(task) {
            if let Some(before) = self.task.take() {
                self.vectors.insert(before, Vectors::save(self.low));
            }
            self.vectors.remove(&task).unwrap_or_else(Vectors::first).load(self.low);
            self.task = Some(task);
        }
        if self.space != space {
            // Noting costs a fault for each page in each turn: only who was stopped amid its work pays that.
            self.forget_notes();
            self.gather(space)
                .and_then(|()| self.show_other(space))
                .expect("what was mapped before can be mapped again");
            if self.computing.remove(&space) {
                self.note();
            }
        }
    }

    fn copy_task(&mut self, child: TaskId) {
        self.vectors.insert(child, Vectors::save(self.low));
    }

    fn drop_task(&mut self, task: TaskId) {
        self.vectors.remove(&task);
        if self.task == Some(task) {
            self.task = None;
        }
    }

    fn vectors(&mut self) -> Vec<u8> {
        Vectors::save(self.low).frame().to_vec()
    }

    fn set_vectors(&mut self, vectors: &[u8]) -> bool {
        let vectors = if vectors.is_empty() { Some(Vectors::first()) } else { Vectors::from_frame(vectors) };
        vectors.inspect(|vectors| vectors.load(self.low)).is_some()
    }
}
