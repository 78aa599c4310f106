//! Implements the library OS's [`Backend`] trait for [`Platform`].
//!
//! The location that `for_each_chunk` passes is `Ok(address)` for directly accessible memory, and otherwise
//! `Err(offset)` in the memory file, which is not an error.

use super::objects::SharedObject;
use super::{Platform, Region, Space, clip, to_oom};
use crate::sys::memory;
use crate::sys::vectors::VectorState;
use crate::unfilled::Source;
use pollux_libos::{
    AddressSpaceId, Backend, FileReader, FileSegment, MapChange, OutOfMemory, PAGE_CACHE, Protection, RangeMap,
    SharedMemoryId, TaskId,
};
use pollux_runner_interface::memory_file::OBJECT_BYTES;
use pollux_runner_interface::write_log::WriteKind;
use pollux_types::VirtTime;
use std::ops::Range;

/// Only the host can fail an access to the memory file. An error would reach the guest on this replica alone, and leave
/// a file half written, so the other replica must continue instead.
fn end_replica(error: std::io::Error) -> OutOfMemory {
    panic!("cannot access the memory file: {error}")
}

impl Platform {
    fn protect(&mut self, space: AddressSpaceId, range: Range<u64>, protection: Protection) -> Result<(), OutOfMemory> {
        self.drop_code_copies_in(space, range.clone())?;
        if protection.execute {
            // Syscall sites and non-deterministic instructions (`cpuid`, `rdrand`) are rewritten in place. Copy the
            // pages first, because other processes may use them as data.
            self.unshare(space, range.clone())?;
        }
        let regions = self.regions(space)?;
        regions.update(range.clone(), |region| region.set_protection(protection));
        let changed: Vec<_> = regions.overlapping(range).map(|(range, region)| (range, *region)).collect();
        for (range, region) in &changed {
            self.fill_for_protection(range, region);
        }
        // The search for non-deterministic instructions runs per region, and copy-on-write may have split regions
        // differently on another replica. Merge them, so that all replicas find the same instructions.
        let should_merge = protection.execute;
        let runs = changed.chunk_by(|a, b| should_merge && a.0.end == b.0.start && a.1.object.or(b.1.object).is_none());
        runs.into_iter().try_for_each(|run| match run {
            [(range, region)] => self.map_region(space, range, region),
            _ => self.merge(space, run),
        })
    }

    /// Makes the workers that map an object check their mappings, such as after its chunks have become read-only.
    fn invalidate_users(&mut self, object: SharedMemoryId) {
        for (space, addresses) in self.objects.mappings(object) {
            self.workers.invalidate_range(space, &addresses);
        }
    }

    fn zero(&mut self, space: AddressSpaceId, target: Range<u64>) -> Result<(), OutOfMemory> {
        let private = self.regions(space)?.overlapping(target.clone()).filter(|(_, region)| region.object.is_none());
        for (range, region) in private.map(|(range, region)| clip(&range, region, &target)).collect::<Vec<_>>() {
            if self.extents.is_shared(region.file_range(&range)) {
                let offset = self.allocate(range.end - range.start)?;
                let region = Region { offset, is_cow: false, ..region };
                self.mark_untouched(&range, &region);
                self.insert_region(space, range, region)?;
            } else {
                // In this order, another CPU cannot write to an extent that counts as untouched.
                if self.mark_untouched(&range, &region) {
                    self.map_region(space, &range, &region)?;
                }
                self.ram.clear(region.file_range(&range)).map_err(to_oom)?;
            }
        }
        Ok(())
    }
}

impl Backend for Platform {
    fn now(&self) -> VirtTime {
        self.clock.time_at(self.steps)
    }

    fn read(&mut self, space: AddressSpaceId, addr: u64, to: &mut [u8]) -> Result<(), OutOfMemory> {
        self.finish_copies();
        self.for_each_chunk(space, (addr, to.len()), false, |location, range| match location {
            Ok(addr) => {
                memory::read(addr, &mut to[range]);
                Ok(())
            }
            Err(offset) => self.ram.read(offset, &mut to[range]),
        })
    }

    fn write(&mut self, space: AddressSpaceId, addr: u64, from: &[u8]) -> Result<(), OutOfMemory> {
        self.finish_copies();
        if self.workers.direct_len(space, addr, true) < from.len() as u64 {
            let target = addr..addr.saturating_add(from.len() as u64);
            self.unshare(space, target.clone())?;
            self.fill_untouched(space, target)?;
        }
        self.for_each_chunk(space, (addr, from.len()), true, |location, range| match location {
            Ok(addr) => {
                memory::write(addr, &from[range]);
                Ok(())
            }
            Err(offset) => self.ram.write(offset, &from[range]),
        })
    }

    fn load_from_image(
        &mut self,
        space: AddressSpaceId,
        addr: u64,
        image_offset: u64,
        from: &[u8],
    ) -> Result<(), OutOfMemory> {
        self.load_shared(space, addr, image_offset, from)
    }

    fn load_segment(
        &mut self,
        space: AddressSpaceId,
        addr: u64,
        segment: FileSegment,
        read_file: &mut FileReader<'_>,
    ) -> Result<(), OutOfMemory> {
        self.load_shared_from_file(space, addr, segment, read_file)
    }

    fn has_code(&self, segment: FileSegment, addr: u64) -> bool {
        self.image_cache.has_scanned(segment, addr)
    }

    fn forget_segments(&mut self, file: u64) {
        self.drop_segments_of(file).expect("free the segments of a file");
    }

    fn prepare_elf_code(
        &mut self,
        space: AddressSpaceId,
        range: Range<u64>,
        file_offset: u64,
        read_file: &mut FileReader<'_>,
    ) -> Result<(), OutOfMemory> {
        self.scan_elf(space, range, file_offset, read_file)
    }

    fn change_map(&mut self, space: AddressSpaceId, change: MapChange) -> Result<(), OutOfMemory> {
        self.finish_copies();
        self.spaces.get_mut(&space).ok_or(OutOfMemory)?.recent_scans.clear();
        match change {
            MapChange::Anonymous { start, len, protection } => {
                let offset = self.allocate(len)?;
                let region = Region::new(offset, protection);
                self.mark_untouched(&(start..start + len), &region);
                self.insert_region(space, start..start + len, region)
            }
            MapChange::Object { start, len, protection, object, offset, is_private } => {
                if protection.write && !is_private {
                    self.drop_code_copies(object)?;
                }
                let offset = self.objects.get(object).ok_or(OutOfMemory)?.offset + offset;
                let region = Region { object: Some(object), is_cow: is_private, ..Region::new(offset, protection) };
                self.insert_region(space, start..start + len, region)?;
                // Code is patched in place, which must not change the file.
                if protection.execute { self.unshare(space, start..start + len) } else { Ok(()) }
            }
            MapChange::Protect { start, len, protection } => self.protect(space, start..start + len, protection),
            MapChange::Unmap { start, len } => {
                let removed = self.regions(space)?.remove(start..start + len);
                self.unmap_on_host(space, start..start + len)?;
                self.free_regions(&removed)
            }
            MapChange::Zero { start, len } => self.zero(space, start..start + len),
            MapChange::Move { from, to, len } => {
                if self.regions(space)?.overlapping(from..from + len).any(|(_, region)| region.protection.execute) {
                    // A rewritten syscall site contains a relative jump, which is valid at only one address.
                    self.unshare(space, from..from + len)?;
                }
                let moved = self.regions(space)?.remove(from..from + len);
                self.unmap_on_host(space, from..from + len)?;
                self.spaces.get_mut(&space).ok_or(OutOfMemory)?.copies.forget_windows();
                for (range, region) in moved {
                    let range = range.start - from + to..range.end - from + to;
                    self.regions(space)?.insert(range.clone(), region);
                    if let Some(object) = region.object {
                        self.objects.add_mapping(object, space, &range);
                    }
                    self.map_region(space, &range, &region)?;
                }
                Ok(())
            }
        }
    }

    fn create_space(&mut self, id: AddressSpaceId, parent: Option<AddressSpaceId>) -> Result<(), OutOfMemory> {
        self.has_several_spaces |= !self.spaces.is_empty();
        let regions = parent.map_or(Ok(RangeMap::default()), |parent| self.fork(parent))?;
        for (range, region) in regions.iter() {
            if let Some(object) = region.object {
                self.objects.add_mapping(object, id, &range);
            }
        }
        let original = parent.and_then(|parent| self.spaces.get(&parent));
        let counter_stubs = original.map(|space| space.counter_stubs.clone()).unwrap_or_default();
        self.spaces.insert(id, Space { regions, parent, counter_stubs, ..Space::default() });
        Ok(())
    }

    fn drop_space(&mut self, id: AddressSpaceId) {
        self.workers.release(id);
        self.objects.remove_space(id);
        self.cow.dropped_spaces += 1;
        let regions = self.spaces.remove(&id).unwrap_or_default().regions;
        let removed: Vec<_> = regions.iter().map(|(range, region)| (range, *region)).collect();
        self.free_regions(&removed).expect("free the memory of an address space");
    }

    fn resize_object(&mut self, id: SharedMemoryId, len: u64) -> Result<(), OutOfMemory> {
        if self.objects.get(id).is_some_and(|object| len < object.len) {
            self.forget_shared_code(id)?;
        }
        self.wait_for_copies(id, len..u64::MAX);
        let SharedObject { offset, len: old_len } = self.objects.resize(id, len).ok_or(OutOfMemory)?;
        let changed = offset + len.min(old_len)..offset + len.max(old_len);
        let mut parts = Vec::new();
        for (space, addresses) in self.objects.mappings(id) {
            for (range, region) in self.regions(space)?.overlapping(addresses) {
                if region.object == Some(id) {
                    let to_addr = |offset: u64| range.start + offset.saturating_sub(region.offset);
                    parts.push((space, clip(&range, region, &(to_addr(changed.start)..to_addr(changed.end)))));
                }
            }
        }
        for (space, (range, region)) in parts.into_iter().filter(|(_, (range, _))| !range.is_empty()) {
            self.map_region(space, &range, &region)?;
        }
        // No CPU can write there any more.
        if len < old_len {
            self.ram.clear(offset + len..offset + old_len).map_err(end_replica)?;
        }
        Ok(())
    }

    fn load_object_from_image(
        &mut self,
        id: SharedMemoryId,
        image_offset: u64,
        from: &[u8],
    ) -> Result<(), OutOfMemory> {
        let object = self.objects.get(id).ok_or(OutOfMemory)?;
        self.show_image(object.offset, image_offset, from).map_err(end_replica)
    }

    fn page_out(&mut self, id: SharedMemoryId, ranges: &[Range<u64>]) -> Result<(), OutOfMemory> {
        let offset = self.objects.get(id).ok_or(OutOfMemory)?.offset;
        self.invalidate_users(id);
        for range in ranges {
            let extent = offset + range.start..offset + range.end.min(OBJECT_BYTES);
            self.ram.clear(extent.clone()).map_err(end_replica)?;
            self.ram.unfilled.insert(extent, Source::Volume);
        }
        Ok(())
    }

    fn page_in(&mut self, id: SharedMemoryId, range: Range<u64>) {
        if let Some(object) = self.objects.get(id) {
            self.ram.unfilled.remove(object.offset + range.start..object.offset + range.end.min(OBJECT_BYTES));
        }
    }

    fn read_object(&mut self, id: SharedMemoryId, offset: u64, to: &mut [u8]) -> Result<(), OutOfMemory> {
        let object = self.objects.get(id).ok_or(OutOfMemory)?;
        let extent = object.offset..object.offset + object.len;
        let range = offset..offset + to.len() as u64;
        self.ram.unfilled.fill_from_original(object.offset + range.start..object.offset + range.end);
        if id == PAGE_CACHE && memory::with_page_cache(extent, range, |bytes| to.copy_from_slice(bytes)).is_some() {
            return Ok(());
        }
        self.ram.read(object.offset + offset, to).map_err(end_replica)
    }

    fn copy_from_object(
        &mut self,
        id: SharedMemoryId,
        range: Range<u64>,
        space: AddressSpaceId,
        addr: u64,
    ) -> Result<(), OutOfMemory> {
        let SharedObject { offset, len } = self.objects.get(id).ok_or(OutOfMemory)?;
        self.ram.unfilled.fill_from_original(offset + range.start..offset + range.end);
        if id == PAGE_CACHE && self.defer_copy(offset..offset + len, range.clone(), space, addr) {
            return Ok(());
        }
        if id == PAGE_CACHE
            && let Some(result) =
                memory::with_page_cache(offset..offset + len, range.clone(), |bytes| self.write(space, addr, bytes))
        {
            return result;
        }
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.ram.read(offset + range.start, &mut bytes).map_err(end_replica)?;
        self.write(space, addr, &bytes)
    }

    fn track_writes(&mut self, id: SharedMemoryId) {
        if let Some(object) = self.objects.get(id) {
            self.ram.file_writes.start(object.offset);
        }
        self.invalidate_users(id);
    }

    fn written_ranges(&mut self, id: SharedMemoryId, _: u64, is_periodic: bool) -> Vec<Range<u64>> {
        let written = self.objects.get(id).map(|object| self.ram.file_writes.take(object.offset, is_periodic));
        let (ranges, is_forgotten) = written.unwrap_or_default();
        // The other ranges are write-protected.
        if !ranges.is_empty() {
            self.workers.stop_others();
        }
        if is_forgotten {
            self.invalidate_users(id);
        }
        ranges
    }

    fn write_object(&mut self, id: SharedMemoryId, offset: u64, from: &[u8]) -> Result<(), OutOfMemory> {
        self.forget_shared_code(id)?;
        self.wait_for_copies(id, offset..offset + from.len() as u64);
        let object = self.objects.get(id).ok_or(OutOfMemory)?;
        if id == PAGE_CACHE {
            let start = object.offset + offset;
            let extent = start..start + from.len() as u64;
            self.ram.unfilled.fill_from_original(extent.clone());
            self.ram.prepare_write(WriteKind::Written, extent).map_err(end_replica)?;
            if memory::write_page_cache(object.offset..object.offset + object.len, offset, from) {
                return Ok(());
            }
        }
        self.ram.write(object.offset + offset, from).map_err(end_replica)
    }

    fn clear_object(&mut self, id: SharedMemoryId, range: Range<u64>) -> Result<(), OutOfMemory> {
        self.forget_shared_code(id)?;
        self.wait_for_copies(id, range.clone());
        let object = self.objects.get(id).ok_or(OutOfMemory)?;
        let extent = object.offset + range.start..object.offset + range.end.min(object.len);
        if extent.is_empty() { Ok(()) } else { self.ram.clear(extent).map_err(end_replica) }
    }

    fn drop_object(&mut self, id: SharedMemoryId) {
        self.forget_shared_code(id).expect("an object that is dropped has no mappings");
        self.wait_for_copies(id, 0..u64::MAX);
        let Some(object) = self.objects.get(id) else { return };
        self.ram.file_writes.stop(object.offset);
        self.ram.unfilled.remove(object.offset..object.offset + OBJECT_BYTES);
        if object.len > 0 {
            self.ram.clear(object.offset..object.offset + object.len).expect("free a shared object");
        }
        self.objects.remove(id);
    }

    fn switch(&mut self, task: TaskId, space: AddressSpaceId) {
        // The vector registers and the mappings follow only if the task gets to run guest code.
        self.current_task = Some(task);
        self.space = space;
    }

    #[inline]
    fn finish_copies(&mut self) {
        if self.pending_copies.is_some() {
            self.write_pending_copies();
        }
    }

    fn stop_other_cpus(&mut self) {
        self.workers.stop_others();
    }

    fn copy_fpstate_to(&mut self, child: TaskId) {
        self.load_fpstate();
        self.saved_fpstate(child).save();
    }

    fn drop_task(&mut self, task: TaskId) {
        self.workers.stop_task(task);
        self.fpstates.remove(&task);
        self.current_task.take_if(|current| *current == task);
        self.loaded_task.take_if(|loaded| *loaded == task);
    }

    fn fpstate(&mut self) -> Vec<u8> {
        self.load_fpstate();
        VectorState::current().frame().to_vec()
    }

    fn set_fpstate(&mut self, vectors: &[u8]) -> bool {
        let vectors = if vectors.is_empty() { Some(VectorState::initial()) } else { VectorState::from_frame(vectors) };
        self.load_fpstate();
        vectors.map(|mut vectors| vectors.load()).is_some()
    }
}
