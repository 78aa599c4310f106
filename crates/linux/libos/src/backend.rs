//! What the library OS needs of whoever runs the guest's instructions: memory, the map, and a task's vector registers.
//!
//! Invariant: every range that is named in a call here has been checked against the map; a back end that finds it
//! otherwise has lost track, and may panic. All sizes and addresses in map changes are multiples of 4096.

use alloc::vec::Vec;
use pollux_types::VirtTime;

/// A task: a thread of a guest process, by its Linux thread id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct TaskId(pub u32);

/// An address space.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct SpaceId(pub u32);

/// Pages that several mappings may share: a file's, or `MAP_SHARED | MAP_ANONYMOUS` memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ObjectId(pub u32);

/// What may be done with a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Protection {
    /// Loads.
    pub read: bool,
    /// Stores.
    pub write: bool,
    /// Fetches.
    pub execute: bool,
}

/// A change of an address space's map. Ranges are in bytes, whole pages, and never empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MapChange {
    /// Fresh memory, all zero, in place of whatever was there.
    Anonymous {
        /// First address.
        start: u64,
        /// Bytes.
        len: u64,
        /// What the guest may do there.
        protection: Protection,
    },
    /// An object's pages from byte `offset` on, in place of whatever was there.
    Shared {
        /// First address.
        start: u64,
        /// Bytes.
        len: u64,
        /// What the guest may do there.
        protection: Protection,
        /// Whose pages.
        object: ObjectId,
        /// From where in it.
        offset: u64,
    },
    /// Other protection for what is mapped; contents stay. Parts may be without a mapping.
    Protect {
        /// First address.
        start: u64,
        /// Bytes.
        len: u64,
        /// What the guest may do there.
        protection: Protection,
    },
    /// Nothing is there any more. Parts may have been without a mapping before.
    Unmap {
        /// First address.
        start: u64,
        /// Bytes.
        len: u64,
    },
    /// Anonymous memory is all zero again, at once (`MADV_DONTNEED`).
    Zero {
        /// First address.
        start: u64,
        /// Bytes.
        len: u64,
    },
    /// What is mapped at `from` is at `to` instead, contents and all. The ranges do not overlap, and nothing is at `to`.
    Move {
        /// First address before.
        from: u64,
        /// First address after.
        to: u64,
        /// Bytes.
        len: u64,
    },
}

/// The back end has no memory left, or cannot do this.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NoMemory;

/// What an instruction wanted of memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// To load.
    Load,
    /// To store.
    Store,
    /// To execute.
    Fetch,
}

/// An instruction of the guest that could not be executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    /// Why.
    pub kind: FaultKind,
    /// The address that was accessed, or that of the instruction.
    pub addr: u64,
    /// What the architecture says besides: x86-64's trap number and error code for the signal frame, else 0.
    pub code: [u64; 2],
}

/// Why an instruction could not be executed. It becomes a signal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FaultKind {
    /// There is no page, or it may not be used that way.
    Page(Access),
    /// The page is mapped, but its object ends before it.
    Beyond,
    /// The address is not aligned as the instruction needs it.
    Misaligned,
    /// Not an instruction, or not one for programs.
    Illegal,
    /// A breakpoint.
    Breakpoint,
    /// Integer division by zero or overflow, where that traps.
    Arithmetic,
}

/// Whoever runs the guest's instructions.
pub trait Backend {
    /// The machine's time. It stands still during a call.
    fn now(&self) -> VirtTime;

    /// Copies memory out of a space, whatever its protection.
    fn read(&mut self, space: SpaceId, addr: u64, to: &mut [u8]) -> Result<(), NoMemory>;

    /// Copies memory into a space, whatever its protection. If it is executable, what executes is what was written.
    fn write(&mut self, space: SpaceId, addr: u64, from: &[u8]) -> Result<(), NoMemory>;

    /// The same for bytes that the root image has at `_at`, into whole pages that are all zero. They are the same each time, so
    /// a back end may share them among spaces.
    fn load(&mut self, space: SpaceId, addr: u64, _at: u64, from: &[u8]) -> Result<(), NoMemory> {
        self.write(space, addr, from)
    }

    /// Carries a change of a map out.
    fn change_map(&mut self, space: SpaceId, change: MapChange) -> Result<(), NoMemory>;

    /// Makes an address space: a copy of `of` (its shared objects stay shared), or an empty one. A back end that has only
    /// one says [`NoMemory`], and `fork` and its kin answer `ENOSYS`.
    fn make_space(&mut self, space: SpaceId, of: Option<SpaceId>) -> Result<(), NoMemory>;

    /// An address space is needed no more, with all that is mapped in it.
    fn drop_space(&mut self, space: SpaceId);

    /// Makes an object of `len` bytes, a multiple of 4096, all zero; or gives one another length.
    fn size_object(&mut self, object: ObjectId, len: u64) -> Result<(), NoMemory>;

    /// Copies out of an object.
    fn read_object(&mut self, object: ObjectId, offset: u64, to: &mut [u8]) -> Result<(), NoMemory>;

    /// Copies into an object.
    fn write_object(&mut self, object: ObjectId, offset: u64, from: &[u8]) -> Result<(), NoMemory>;

    /// An object is needed no more; nothing maps it.
    fn drop_object(&mut self, object: ObjectId);

    /// From now on `task` runs, in `space`: puts the vector registers of the task before it away, and fetches its. A task
    /// that never ran has those that [`Backend::copy_task`] gave it, or those of a program that begins.
    fn switch(&mut self, task: TaskId, space: SpaceId);

    /// `child` begins with the vector registers that the running task has.
    fn copy_task(&mut self, child: TaskId);

    /// A task has ended; it may be the running one.
    fn drop_task(&mut self, task: TaskId);

    /// The running task's vector and floating-point registers as a signal frame has them: what `xsave` writes.
    fn vectors(&mut self) -> Vec<u8>;

    /// Sets them; empty: those of a program that begins. False: not what the CPU takes.
    fn set_vectors(&mut self, vectors: &[u8]) -> bool;
}
