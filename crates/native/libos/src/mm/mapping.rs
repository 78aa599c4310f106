//! Changes to address spaces. Every change is forwarded to the backend, so both memory maps stay identical.

use crate::abi::{Errno, USER_ADDRESSES};
use crate::backend::{AddressSpaceId, Backend, MapChange};
use crate::context::Context;
use crate::fs::FileSystem;
use crate::ids::{Ino, ProgramHandle};
use crate::mm::Memory;
use crate::mm::address_space::{AddressSpace, MAX_STACK_BYTES, READ_WRITE, STACK_END, STACK_GUARD_BYTES};
use crate::task::Tasks;
use crate::vma::{Backing, PAGE, Vma, VmaFlags, VmaName};
use alloc::vec::Vec;
use core::ops::Range;

impl Memory {
    pub(crate) fn space_mut(&mut self, id: AddressSpaceId) -> Result<&mut AddressSpace, Errno> {
        self.spaces.get_mut(&id).ok_or(Errno::ESRCH)
    }

    /// Creates an address space, which is a copy of `parent` or else empty.
    pub(crate) fn create_space(
        &mut self,
        fs: &mut FileSystem,
        parent: Option<AddressSpaceId>,
        backend: &mut dyn Backend,
    ) -> Result<AddressSpaceId, Errno> {
        let mut unused = (self.next_space.max(1)..=u32::MAX).chain(1..).map(AddressSpaceId);
        let id = unused.find(|id| !self.spaces.contains_key(id)).ok_or(Errno::ENOMEM)?;
        backend.create_space(id, parent).map_err(|_| Errno::ENOMEM)?;
        self.next_space = id.0.wrapping_add(1);
        let copy = parent.and_then(|parent| self.spaces.get(&parent)).cloned().unwrap_or_default();
        for (range, vma) in copy.vmas.iter() {
            fs.acquire_vma(&range, vma);
        }
        self.spaces.insert(
            id,
            AddressSpace {
                extra_users: 0,
                locks_new_mappings: false,
                peak_resident_bytes: copy.resident_bytes,
                ..copy
            },
        );
        Ok(id)
    }

    /// Creates the address space of a child of `fork`.
    pub(crate) fn fork_space(
        &mut self,
        context: &mut Context,
        fs: &mut FileSystem,
        parent: AddressSpaceId,
        backend: &mut dyn Backend,
    ) -> Result<AddressSpaceId, Errno> {
        let id = self.create_space(fs, Some(parent), backend)?;
        let affected = VmaFlags::LOCKED | VmaFlags::DONT_COPY | VmaFlags::WIPE_ON_FORK;
        let special = self.space_mut(id)?.vmas.iter().filter(|(_, vma)| vma.flags.intersects(affected));
        for (range, vma) in special.map(|(range, vma)| (range, *vma)).collect::<Vec<_>>() {
            self.space_mut(id)?.update(range.clone(), |vma| vma.flags -= VmaFlags::LOCKED);
            let result = match vma.flags - VmaFlags::LOCKED {
                flags if flags.contains(VmaFlags::DONT_COPY) => self.unmap(context, fs, id, range, backend),
                flags if flags.contains(VmaFlags::WIPE_ON_FORK) => {
                    self.install_vma(context, fs, id, range, Vma { flags, ..vma }, backend)
                }
                _ => Ok(()),
            };
            result.inspect_err(|_| self.release_space(context, fs, id, backend))?;
        }
        Ok(id)
    }

    /// Adds a process to the users of an address space.
    pub(crate) fn share_space(&mut self, id: AddressSpaceId) -> AddressSpaceId {
        if let Ok(space) = self.space_mut(id) {
            space.extra_users += 1;
        }
        id
    }

    /// Removes a process from the users of an address space, and destroys the space after the last.
    pub(crate) fn release_space(
        &mut self,
        context: &mut Context,
        fs: &mut FileSystem,
        id: AddressSpaceId,
        backend: &mut dyn Backend,
    ) {
        if let Some(space) = self.spaces.get_mut(&id).filter(|space| space.extra_users > 0) {
            space.extra_users -= 1;
        } else if let Some(space) = self.spaces.remove(&id) {
            backend.drop_space(id);
            fs.release_vmas(context, space.vmas.iter().map(|(range, vma)| (range, *vma)), backend);
        }
    }

    /// Returns an empty address space for `execve`: `id` itself, unless another process shares it.
    pub(crate) fn replace_space(
        &mut self,
        context: &mut Context,
        fs: &mut FileSystem,
        id: AddressSpaceId,
        backend: &mut dyn Backend,
    ) -> Result<AddressSpaceId, Errno> {
        if self.space_mut(id)?.extra_users > 0 {
            return self.create_space(fs, None, backend).inspect(|_| self.release_space(context, fs, id, backend));
        }
        self.unmap(context, fs, id, USER_ADDRESSES, backend)?;
        *self.space_mut(id)? = AddressSpace::default();
        Ok(id)
    }

    /// Installs a mapping, replacing any that overlap.
    pub(crate) fn install_vma(
        &mut self,
        context: &mut Context,
        fs: &mut FileSystem,
        id: AddressSpaceId,
        range: Range<u64>,
        vma: Vma,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        if range.is_empty() {
            return Ok(());
        }
        let start = range.start;
        let len = range.end - range.start;
        let protection = vma.protection;
        let change = match vma.backing {
            Backing::Private => MapChange::Anonymous { start, len, protection },
            Backing::Shared(object, offset) | Backing::CopyOnWrite(object, offset) => {
                MapChange::Object { start, len, protection, object, offset, is_private: !vma.is_shared() }
            }
            Backing::BeyondEof => MapChange::Unmap { start, len },
        };
        backend.change_map(id, change).map_err(|_| Errno::ENOMEM)?;
        fs.track_mapping(&vma, backend);
        fs.acquire_vma(&range, &vma);
        let space = self.space_mut(id)?;
        let replaced = space.vmas.remove(range.clone());
        space.vmas.insert(range.clone(), vma);
        space.update_gaps(&range);
        space.merge_adjacent(range);
        fs.release_vmas(context, replaced.into_iter(), backend);
        Ok(())
    }

    pub(crate) fn unmap(
        &mut self,
        context: &mut Context,
        fs: &mut FileSystem,
        id: AddressSpaceId,
        range: Range<u64>,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        let space = self.space_mut(id)?;
        if !range.is_empty() && !space.is_free(range.clone()) {
            let change = MapChange::Unmap { start: range.start, len: range.end - range.start };
            backend.change_map(id, change).map_err(|_| Errno::ENOMEM)?;
            let removed = space.vmas.remove(range.clone());
            space.update_gaps(&range);
            fs.release_vmas(context, removed.into_iter(), backend);
        }
        Ok(())
    }

    /// Maps the main thread's stack down to `limit` bytes below its end, unless it is already that large.
    ///
    /// The pages are allocated when they are used. Mapping them in advance spares the faults that would grow the stack.
    pub(crate) fn grow_main_stack(
        &mut self,
        context: &mut Context,
        fs: &mut FileSystem,
        id: AddressSpaceId,
        limit: u64,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        let space = self.space_mut(id)?;
        let end = if space.stack_start == 0 { STACK_END } else { space.stack_start };
        let wanted = STACK_END - limit.min(MAX_STACK_BYTES) / PAGE * PAGE;
        let below = space.vmas.overlapping(wanted - STACK_GUARD_BYTES..end).next_back();
        let start = below.map_or(wanted, |(range, _)| range.end + STACK_GUARD_BYTES);
        if start >= end {
            return Ok(());
        }
        let protection = space.vmas.get(end).map_or(READ_WRITE, |(_, vma)| vma.protection);
        space.stack_start = start;
        self.install_vma(
            context,
            fs,
            id,
            start..end,
            Vma { flags: VmaFlags::GROWS_DOWN, ..Vma::private(protection, VmaName::Stack) },
            backend,
        )
    }

    /// Extends the `MAP_GROWSDOWN` mapping above `addr` to it, if that leaves a guard gap and the mapping stays within
    /// `limit` bytes. Returns whether it did.
    pub(crate) fn grow_down(
        &mut self,
        context: &mut Context,
        fs: &mut FileSystem,
        id: AddressSpaceId,
        addr: u64,
        limit: u64,
        backend: &mut dyn Backend,
    ) -> bool {
        let (start, Some(space)) = (addr / PAGE * PAGE, self.spaces.get(&id)) else { return false };
        let Some((above, &vma)) = space.vmas.overlapping(start..u64::MAX).next() else { return false };
        let below = space.vmas.overlapping(start.saturating_sub(STACK_GUARD_BYTES)..start).next_back();
        vma.flags.contains(VmaFlags::GROWS_DOWN)
            && start < above.start
            && space.is_user_range(start, above.start - start)
            && above.end - start <= limit.min(MAX_STACK_BYTES)
            && below.is_none_or(|(_, below)| !below.protection.read || below.flags.contains(VmaFlags::GROWS_DOWN))
            && self.install_vma(context, fs, id, start..above.start, vma, backend).is_ok()
    }

    /// See [`crate::Libos::is_generated_code`].
    pub(crate) fn is_generated_code(&self, fs: &FileSystem, id: AddressSpaceId, range: Range<u64>) -> bool {
        let Some((mapped, vma)) = self.spaces.get(&id).and_then(|space| space.vmas.get(range.start)) else {
            return false;
        };
        let has_name = vma.file.is_some_and(|(ino, _)| fs.vfs().get(ino).is_ok_and(|inode| inode.nlink > 0));
        vma.protection.execute && range.end <= mapped.end && !has_name
    }

    /// Reads the readable bytes at the start of a range of any address space, as far as they are in memory.
    pub(crate) fn read_memory(
        &self,
        fs: &FileSystem,
        id: AddressSpaceId,
        addr: u64,
        max: u64,
        backend: &mut dyn Backend,
    ) -> Vec<u8> {
        let len = self.spaces.get(&id).map_or(0, |space| space.accessible_len(fs.objects(), addr, max, false));
        let len = self.paged_in_len(fs, id, addr..addr + len);
        let mut bytes = alloc::vec![0; len as usize];
        if backend.read(id, addr, &mut bytes).is_ok() { bytes } else { Vec::new() }
    }

    /// Writes as many of `bytes` as the mappings of any address space allow, and returns their number.
    pub(crate) fn write_memory(
        &self,
        fs: &FileSystem,
        id: AddressSpaceId,
        addr: u64,
        bytes: &[u8],
        backend: &mut dyn Backend,
    ) -> u64 {
        let len =
            self.spaces.get(&id).map_or(0, |space| space.accessible_len(fs.objects(), addr, bytes.len() as u64, true));
        let len = self.paged_in_len(fs, id, addr..addr + len);
        backend.write(id, addr, &bytes[..len as usize]).map_or(0, |()| len)
    }

    /// Reads `/proc/PID/mem`. Unlike Linux, it respects the protection of pages.
    pub(crate) fn read_process_memory(
        &self,
        tasks: &Tasks,
        fs: &FileSystem,
        program: ProgramHandle,
        addr: u64,
        to: &mut [u8],
        backend: &mut dyn Backend,
    ) -> Result<usize, Errno> {
        let Some(space) = tasks.space_of(program) else { return Ok(0) };
        let bytes = self.read_memory(fs, space, addr, to.len() as u64, backend);
        to[..bytes.len()].copy_from_slice(&bytes);
        if bytes.is_empty() { Err(Errno::EIO) } else { Ok(bytes.len()) }
    }

    /// Writes `/proc/PID/mem`, as a kernel with `proc_mem.force_override=never` does.
    pub(crate) fn write_process_memory(
        &self,
        tasks: &Tasks,
        fs: &FileSystem,
        program: ProgramHandle,
        addr: u64,
        bytes: &[u8],
        backend: &mut dyn Backend,
    ) -> Result<u64, Errno> {
        let Some(space) = tasks.space_of(program) else { return Ok(0) };
        Some(self.write_memory(fs, space, addr, bytes, backend)).filter(|&written| written > 0).ok_or(Errno::EIO)
    }

    #[inline]
    pub(crate) fn space(&self, id: AddressSpaceId) -> Option<&AddressSpace> {
        self.spaces.get(&id)
    }

    /// Chooses the address at which `space` maps `len` bytes of a library.
    pub(crate) fn choose_library_address(&mut self, space: AddressSpaceId, ino: Ino, len: u64) -> Result<u64, Errno> {
        let space = self.spaces.get(&space).ok_or(Errno::ESRCH)?;
        self.libraries.choose(space, ino, len).ok_or(Errno::ENOMEM)
    }
}
