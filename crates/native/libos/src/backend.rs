//! The interface to the backend that executes guest code: memory access, mappings and vector registers.
//!
//! Every range passed to the backend has been checked against the memory map, so the backend may panic on a
//! mismatch. Addresses and sizes in map changes are multiples of 4096.

use alloc::vec::Vec;
use core::ops::Range;
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

/// Linux thread ID of a guest task.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct TaskId(pub u32);

/// Identifies an address space.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct AddressSpaceId(pub u32);

/// Identifies a shared memory object: a file's pages, or `MAP_SHARED | MAP_ANONYMOUS` memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SharedMemoryId(pub u32);

/// The object that caches the pages of volumes. It is never mapped, and no page of it is read before it is written.
pub const PAGE_CACHE: SharedMemoryId = SharedMemoryId(0);

/// Page permissions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Protection {
    /// `PROT_READ`.
    pub read: bool,
    /// `PROT_WRITE`.
    pub write: bool,
    /// `PROT_EXEC`.
    pub execute: bool,
}

/// A change to a memory map. Ranges are page-aligned and never empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MapChange {
    /// Maps zeroed memory, replacing any existing mapping.
    Anonymous {
        /// Start address.
        start: u64,
        /// Length in bytes.
        len: u64,
        /// Page permissions.
        protection: Protection,
    },
    /// Maps part of a shared object, replacing any existing mapping.
    Object {
        /// Start address.
        start: u64,
        /// Length in bytes.
        len: u64,
        /// Page permissions.
        protection: Protection,
        /// Backing object.
        object: SharedMemoryId,
        /// Byte offset in the object.
        offset: u64,
        /// A write makes a private copy of its page, and does not change the object.
        is_private: bool,
    },
    /// Changes permissions and keeps the contents. The range may contain holes.
    Protect {
        /// Start address.
        start: u64,
        /// Length in bytes.
        len: u64,
        /// New page permissions.
        protection: Protection,
    },
    /// Unmaps a range, which may contain holes.
    Unmap {
        /// Start address.
        start: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Zeroes anonymous memory immediately (`MADV_DONTNEED`).
    Zero {
        /// Start address.
        start: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Moves mappings with their contents. The destination is unmapped and does not overlap the source.
    Move {
        /// Source address.
        from: u64,
        /// Destination address.
        to: u64,
        /// Length in bytes.
        len: u64,
    },
}

/// The backend is out of memory or does not support the operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OutOfMemory;

/// The type of a memory access.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Data read.
    Load,
    /// Data write.
    Store,
    /// Instruction fetch.
    Fetch,
}

/// A CPU exception raised by guest code.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    /// Cause of the fault.
    pub kind: FaultKind,
    /// The accessed address, or the address of the instruction.
    pub addr: u64,
    /// The x86-64 trap number and error code for the signal frame, or zeros.
    pub code: [u64; 2],
}

/// The cause of a fault, which determines the signal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FaultKind {
    /// The page is unmapped or does not permit the access.
    Page(Access),
    /// The page is mapped but lies beyond the end of its backing object.
    BeyondEof,
    /// Misaligned access.
    Misaligned,
    /// Invalid or privileged instruction.
    Illegal,
    /// Breakpoint or debug trap.
    Breakpoint,
    /// Arithmetic exception, such as division by zero.
    Arithmetic,
}

/// Reads a file at a byte offset, and returns the number of bytes read.
pub type FileReader<'a> = dyn FnMut(&mut dyn Backend, u64, &mut [u8]) -> usize + 'a;

/// Executes guest code and owns guest memory.
///
/// An operation on memory fails with [`OutOfMemory`] if the backend cannot allocate, map or access the memory, or does
/// not support the operation. It may then have been carried out in part.
pub trait Backend {
    /// Returns the virtual time, which does not advance during a syscall.
    fn now(&self) -> VirtTime;

    /// Reads guest memory, ignoring page protection.
    ///
    /// Fails as described at [`Backend`].
    fn read(&mut self, space: AddressSpaceId, addr: u64, to: &mut [u8]) -> Result<(), OutOfMemory>;

    /// Writes guest memory, ignoring page protection. Written code takes effect immediately.
    ///
    /// Fails as described at [`Backend`].
    fn write(&mut self, space: AddressSpaceId, addr: u64, from: &[u8]) -> Result<(), OutOfMemory>;

    /// Writes bytes from offset `_image_offset` of the root image into zeroed pages. These bytes never change, so a
    /// backend may share them between address spaces.
    ///
    /// Fails as described at [`Backend`].
    fn load_from_image(
        &mut self,
        space: AddressSpaceId,
        addr: u64,
        _image_offset: u64,
        from: &[u8],
    ) -> Result<(), OutOfMemory> {
        self.write(space, addr, from)
    }

    /// Writes a part of a file into zeroed pages, as [`copy_segment`] does. The file stays unchanged until
    /// [`Backend::forget_segments`], so a backend may share the bytes between address spaces.
    ///
    /// Fails as described at [`Backend`].
    fn load_segment(
        &mut self,
        space: AddressSpaceId,
        addr: u64,
        segment: FileSegment,
        read_file: &mut FileReader<'_>,
    ) -> Result<(), OutOfMemory>;

    /// Returns whether a segment can become code at `_addr` without any read of its file.
    fn has_code(&self, _segment: FileSegment, _addr: u64) -> bool {
        false
    }

    /// Announces that the file with this [`FileSegment::file`] changes. Existing copies keep their content.
    fn forget_segments(&mut self, _file: u64) {}

    /// Announces that `_range` is an executable, private copy of an ELF file from `_file_offset` on. The backend may read
    /// the file's headers to tell code from data. This call follows every [`Backend::load_from_image`] of code.
    ///
    /// Fails as described at [`Backend`].
    fn prepare_elf_code(
        &mut self,
        _space: AddressSpaceId,
        _range: Range<u64>,
        _file_offset: u64,
        _read_file: &mut FileReader<'_>,
    ) -> Result<(), OutOfMemory> {
        Ok(())
    }

    /// Applies a change to a memory map.
    ///
    /// Fails as described at [`Backend`].
    fn change_map(&mut self, space: AddressSpaceId, change: MapChange) -> Result<(), OutOfMemory>;

    /// Creates an address space, either empty or as a copy of `parent` in which shared objects stay shared.
    ///
    /// Fails as described at [`Backend`].
    fn create_space(&mut self, space: AddressSpaceId, parent: Option<AddressSpaceId>) -> Result<(), OutOfMemory>;

    /// Destroys an address space and its mappings.
    fn drop_space(&mut self, space: AddressSpaceId);

    /// Creates a zeroed object or resizes an existing one. `len` is a multiple of 4096.
    ///
    /// Fails as described at [`Backend`].
    fn resize_object(&mut self, object: SharedMemoryId, len: u64) -> Result<(), OutOfMemory>;

    /// Writes bytes from offset `_image_offset` of the root image to the start of a new object. These bytes never change,
    /// so a backend may copy them when they are accessed.
    ///
    /// Fails as described at [`Backend`].
    fn load_object_from_image(
        &mut self,
        object: SharedMemoryId,
        _image_offset: u64,
        from: &[u8],
    ) -> Result<(), OutOfMemory> {
        self.write_object(object, 0, from)
    }

    /// Zeroes and frees whole pages of an object, which may lie beyond its end. Until [`Backend::page_in`], guest code that
    /// accesses them faults, and this crate accesses them only with [`Backend::write_object`].
    ///
    /// Fails as described at [`Backend`].
    fn page_out(&mut self, object: SharedMemoryId, ranges: &[Range<u64>]) -> Result<(), OutOfMemory>;

    /// Lets guest code access whole pages of an object again.
    fn page_in(&mut self, object: SharedMemoryId, range: Range<u64>);

    /// Reads from a shared object.
    ///
    /// Fails as described at [`Backend`].
    fn read_object(&mut self, object: SharedMemoryId, offset: u64, to: &mut [u8]) -> Result<(), OutOfMemory>;

    /// Writes to a shared object.
    ///
    /// Fails as described at [`Backend`].
    fn write_object(&mut self, object: SharedMemoryId, offset: u64, from: &[u8]) -> Result<(), OutOfMemory>;

    /// Copies a byte range of an object to guest memory, as [`Backend::write`] does.
    ///
    /// Fails as described at [`Backend`].
    fn copy_from_object(
        &mut self,
        object: SharedMemoryId,
        range: Range<u64>,
        space: AddressSpaceId,
        addr: u64,
    ) -> Result<(), OutOfMemory> {
        let mut bytes = alloc::vec![0; (range.end - range.start) as usize];
        self.read_object(object, range.start, &mut bytes)?;
        self.write(space, addr, &bytes)
    }

    /// Announces calls of [`Backend::written_ranges`] for an object.
    fn track_writes(&mut self, _object: SharedMemoryId) {}

    /// Returns byte ranges, each starting at a page, that include all changes to the first `len` bytes of an object since
    /// the last call. They may include more, and may differ between replicas. `_is_periodic` is set every few seconds.
    /// The object then stays unchanged as after [`Backend::stop_other_cpus`].
    fn written_ranges(&mut self, _object: SharedMemoryId, len: u64, _is_periodic: bool) -> Vec<Range<u64>> {
        core::iter::once(0..len).collect()
    }

    /// Zeroes whole pages of a shared object, and frees their memory.
    ///
    /// Fails as described at [`Backend`].
    fn clear_object(&mut self, object: SharedMemoryId, range: Range<u64>) -> Result<(), OutOfMemory>;

    /// Destroys an object that is no longer mapped.
    fn drop_object(&mut self, object: SharedMemoryId);

    /// Switches to `task` in `space`, saving and restoring vector registers. A task that has never run gets the
    /// registers from [`Backend::copy_fpstate_to`], or else the initial state.
    fn switch(&mut self, task: TaskId, space: AddressSpaceId);

    /// Returns when no other CPU executes guest code. They stay stopped until the current call into this crate returns, so
    /// the caller's accesses to guest memory are atomic, and all earlier ones of the guest are complete.
    fn stop_other_cpus(&mut self) {}

    /// Completes the copies of [`Backend::copy_from_object`], so that other tasks find the data. Otherwise the backend may
    /// delay them until the calling task continues, or until the next access to guest memory.
    fn finish_copies(&mut self) {}

    /// Gives `child` a copy of the running task's vector registers.
    fn copy_fpstate_to(&mut self, child: TaskId);

    /// Releases the state of an exited task, which may be running on any CPU. It executes nothing afterwards.
    fn drop_task(&mut self, task: TaskId);

    /// Returns the running task's vector and floating-point registers in `xsave` format.
    fn fpstate(&mut self) -> Vec<u8>;

    /// Sets the floating-point and vector registers, or resets them if `fpstate` is empty. Returns `false` if the data
    /// is invalid.
    fn set_fpstate(&mut self, fpstate: &[u8]) -> bool;
}

/// A part of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileSegment {
    /// Identifies the file, and is never 0.
    pub file: u64,
    /// The start in the file, which is that of a page.
    pub offset: u64,
    /// In bytes. The segment may extend beyond the end of the file.
    pub len: u64,
}

/// Copies a part of a file to `addr`. Fails as [`Backend::write`] does.
pub fn copy_segment(
    backend: &mut dyn Backend,
    space: AddressSpaceId,
    addr: u64,
    segment: FileSegment,
    read_file: &mut FileReader<'_>,
) -> Result<(), OutOfMemory> {
    const CHUNK_BYTES: u64 = 64 << 10;
    let mut buffer = alloc::vec![0; CHUNK_BYTES.min(segment.len) as usize];
    for done in (0..segment.len).step_by(CHUNK_BYTES as usize) {
        let chunk = &mut buffer[..CHUNK_BYTES.min(segment.len - done) as usize];
        let len = read_file(backend, segment.offset + done, chunk);
        if len == 0 {
            break;
        }
        backend.write(space, addr + done, &chunk[..len])?;
    }
    Ok(())
}
