//! What an observer can request from a library OS. No query changes the guest.

use alloc::string::String;
use alloc::vec::Vec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// The most memory or file data that one query returns.
pub const MAX_READ_BYTES: u32 = 1 << 20;

/// The response is `Result<T, QueryError>`, with the `T` that each variant names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Query {
    /// [`crate::GuestView`].
    View,
    /// A list of [`crate::Mount`].
    Mounts,
    /// A list of [`crate::File`].
    Files { pid: u32 },
    /// A list of [`crate::Mapping`].
    Mappings { pid: u32 },
    /// A list of [`ThreadState`].
    Threads { pid: u32, with_stacks: bool },
    /// The bytes up to the first that is not readable.
    Memory { pid: u32, address: u64, len: u32 },
    /// The bytes of a regular file outside the volumes; fewer than `len` at its end.
    ReadFile { path: String, offset: u64, len: u32 },
    /// The bytes of `auxv`, `cmdline`, `comm`, `environ` or `status` in `/proc/PID`, or the target of `exe`.
    ProcessFile { pid: u32, name: String },
    /// The ID of the oldest running process whose `comm` is `name`.
    FindProcess { name: String },
    /// The icount, and a [`MemoryPart`] for each read. All are of that instant.
    Read { pid: u32, reads: Vec<MemoryRead> },
}

/// Bytes of a process, which may lie at the end of a chain of pointers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MemoryRead {
    pub address: u64,
    /// For each of these, the 64-bit pointer at the current address is read, and the offset is added to it.
    pub offsets: Vec<i64>,
    pub len: u32,
}

/// The result of a [`MemoryRead`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MemoryPart {
    /// The end of the chain, or else the address of the pointer that is not readable.
    pub address: u64,
    /// The bytes up to the first that is not readable. Empty if a pointer is not.
    pub bytes: ByteBuf,
}

impl MemoryRead {
    /// The most pointers that one read follows, the most bytes that it returns, and the most reads of one query.
    pub const MAX_POINTERS: usize = 16;
    pub const MAX_BYTES: u32 = 32 << 10;
    pub const MAX_READS: usize = 256;

    /// Returns a read that follows no pointer.
    #[must_use]
    pub fn at(address: u64, len: u32) -> Self {
        Self { address, offsets: Vec::new(), len }
    }

    /// Follows the chain. `read` returns the readable start of the bytes at an address.
    pub fn perform(&self, mut read: impl FnMut(u64, u32) -> Vec<u8>) -> MemoryPart {
        let mut address = self.address;
        for offset in self.offsets.iter().take(Self::MAX_POINTERS) {
            let Ok(pointer) = read(address, 8).try_into() else { return MemoryPart { address, bytes: ByteBuf::new() } };
            address = u64::from_le_bytes(pointer).wrapping_add_signed(*offset);
        }
        MemoryPart { address, bytes: read(address, self.len.min(Self::MAX_BYTES)).into() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum QueryError {
    /// The library OS is older than the query.
    Unknown,
    /// There is no such process or file.
    NotFound,
    /// The response would exceed the library OS's limit.
    TooLarge,
}

/// An x86-64 thread, as a debugger needs it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ThreadState {
    pub tid: u32,
    pub name: String,
    /// The name of the syscall in which it is blocked.
    pub syscall: Option<String>,
    /// `rax rcx rdx rbx rsp rbp rsi rdi r8` to `r15`, then `rflags`, `fs_base` and `gs_base`.
    pub registers: [u64; 19],
    pub pc: u64,
    /// The first bytes at `rsp`, if they were requested.
    pub stack: ByteBuf,
}

/// Encodes a query or a response.
#[must_use]
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(message).unwrap_or_default()
}

/// Decodes a query or a response. Returns `None` if `bytes` are not exactly one `T`.
#[must_use]
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::take_from_bytes(bytes).ok().and_then(|(message, rest)| rest.is_empty().then_some(message))
}
