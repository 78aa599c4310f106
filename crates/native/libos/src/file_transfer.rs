//! The messages with which `pollux cp` reads and writes the files of a running workload.
//!
//! They are the standard input and output of a session that [`crate::exec_agent::AgentRequest::TransferFiles`] has
//! started, in the framing of [`crate::exec_agent::encode_message`]. Requests are served in order. Those that write
//! have no response unless they fail, so a client need not wait after each. A failure to write ends the session.

use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The most file data in one message, in bytes.
pub const DATA_BYTES: usize = 16 << 10;

/// The type of a file, with what belongs to that type.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EntryKind {
    /// A regular file. Exactly `size` bytes of data follow its entry.
    File {
        /// In bytes.
        size: u64,
    },
    /// A directory.
    Directory,
    /// A symbolic link with its target.
    Symlink(Vec<u8>),
    /// Another name of the file with this path, which came earlier.
    HardLink(Vec<u8>),
    /// A named pipe.
    Fifo,
    /// A device, a socket or a generated file, none of which can be copied.
    Special,
}

/// A file's name and attributes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileEntry {
    /// Each message says what the path is relative to.
    pub path: Vec<u8>,
    /// The type.
    pub kind: EntryKind,
    /// The permissions, with the set-ID and sticky bits.
    pub mode: u32,
    /// The user and the group. Without them, a new file belongs to the session's user.
    pub owner: Option<(u32, u32)>,
    /// Nanoseconds since 1970.
    pub modified_ns: i64,
}

/// A request of the client. Paths are relative to the root directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FileRequest {
    /// Returns [`FileResponse::Entry`], with a path that leads through no symbolic link, or [`FileResponse::Failed`].
    Stat {
        /// The file.
        path: Vec<u8>,
        /// Whether a symbolic link in the last component is followed.
        follows: bool,
    },
    /// Returns the entry and the data of this file and of all below it, parents first, and then
    /// [`FileResponse::Done`]. Their paths are relative to this one.
    Read(Vec<u8>),
    /// Creates a file, or replaces one that is no directory. A directory that exists gets the entry's attributes.
    Create(FileEntry),
    /// The next bytes of the regular file that was created last.
    Data(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Returns [`FileResponse::Done`].
    Finish,
    /// Renames a file, and replaces the target atomically, as rename(2) does.
    Rename {
        /// The file.
        from: Vec<u8>,
        /// Its new path.
        to: Vec<u8>,
    },
    /// Removes a file or an empty directory.
    Remove(Vec<u8>),
}

/// A response of the library OS.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FileResponse {
    /// Describes a file.
    Entry(FileEntry),
    /// The next bytes of that file.
    Data(#[serde(with = "serde_bytes")] Vec<u8>),
    /// All earlier requests have succeeded.
    Done,
    /// A request has failed.
    Failed {
        /// The file that it concerned.
        path: Vec<u8>,
        /// Linux's error number.
        errno: u16,
    },
}
