//! Pages and mappings, as both the address spaces and the file system know them.

use crate::backend::{Protection, SharedMemoryId};
use crate::ids::Ino;
use serde::{Deserialize, Serialize};

pub(crate) const PAGE: u64 = 4096;

/// Rounds up to a page boundary. Returns 0 on overflow.
pub(crate) fn page_align_up(len: u64) -> u64 {
    len.checked_next_multiple_of(PAGE).unwrap_or(0)
}

/// The memory behind a mapping.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Backing {
    /// Private memory.
    Private,
    /// A shared object, and the byte offset in it.
    Shared(SharedMemoryId, u64),
    /// Like `Shared`, except that a page becomes private when it is written.
    CopyOnWrite(SharedMemoryId, u64),
    /// The part of a copied file mapping beyond the end of the file.
    BeyondEof,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SharedObject {
    /// The object outlives its mappings.
    pub(crate) is_file: bool,
    /// Page-aligned size in bytes.
    pub(crate) len: u64,
}

bitflags::bitflags! {
    /// Attributes of a mapping, named as in Linux's `VM_*` flags.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
    pub(crate) struct VmaFlags: u8 {
        const LOCKED = 1;
        const GROWS_DOWN = 2;
        const DONT_COPY = 4;
        const WIPE_ON_FORK = 8;
        const DONT_DUMP = 16;
        const SEALED = 32;
        /// The mapping is readable only because it is writable or executable.
        const IMPLIED_READ = 64;
    }
}

/// The label of a mapping without a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum VmaName {
    None,
    Heap,
    Stack,
}

impl VmaName {
    /// Returns the text in `/proc/PID/maps`.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Heap => "[heap]",
            Self::Stack => "[stack]",
        }
    }
}

/// A virtual memory area: one contiguous mapping.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Vma {
    pub(crate) protection: Protection,
    pub(crate) backing: Backing,
    /// The mapped file, and the offset in it.
    pub(crate) file: Option<(Ino, u64)>,
    pub(crate) name: VmaName,
    /// A shared mapping of a file that was not opened for writing never becomes writable.
    pub(crate) deny_write: bool,
    pub(crate) flags: VmaFlags,
}

impl Vma {
    pub(crate) fn private(protection: Protection, name: VmaName) -> Self {
        Self { protection, backing: Backing::Private, file: None, name, deny_write: false, flags: VmaFlags::empty() }
    }

    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.backing, Backing::Shared(..))
    }

    pub(crate) fn is_private_anonymous(&self) -> bool {
        self.backing == Backing::Private && self.file.is_none()
    }

    /// Returns whether the mapping counts towards `RLIMIT_DATA`.
    pub(crate) fn is_data(&self) -> bool {
        self.protection.write && !self.is_shared() && !self.flags.contains(VmaFlags::GROWS_DOWN)
    }

    /// Returns the file that stores to this mapping modify.
    pub(crate) fn written_file(&self) -> Option<Ino> {
        if self.is_shared() && self.protection.write { self.file.map(|(ino, _)| ino) } else { None }
    }
}
