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
