//! The on-disk encoding of a volume transaction: a header followed by records.
//!
//! Records are concatenated postcard encodings. They apply in order, and several may change the same file.

use crate::{BLOCK_BYTES, checksum, read_u64};
use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

const MAGIC: u64 = u64::from_le_bytes(*b"PXVOLTX1");
pub(crate) const HEADER_BYTES: usize = 64;

/// Extended attributes: values by their full names.
pub type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

/// Inode attributes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FileMetadata {
    /// File type and permissions, as in `st_mode`.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// atime, mtime and ctime, in nanoseconds since the Unix epoch. Earlier times are in two's complement.
    pub times: [u64; 3],
    /// File size in bytes, or the device number of a device node.
    pub size: u64,
    /// Target of a symbolic link.
    pub target: Vec<u8>,
}

/// One change to a volume. Files are identified by inode number; the root directory is [`ROOT`](crate::ROOT).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Record<'a> {
    /// Creates a file or updates its attributes.
    File {
        /// Inode number.
        id: u64,
        /// Bytes of the old content to keep. The rest becomes zeros.
        kept: u64,
        /// New attributes.
        meta: FileMetadata,
    },
    /// Writes file content.
    Data {
        /// Inode number.
        id: u64,
        /// Offset in the file.
        offset: u64,
        /// Data to write.
        #[serde(with = "serde_bytes", borrow)]
        bytes: &'a [u8],
    },
    /// Adds a directory entry.
    Link {
        /// Inode number of the directory.
        directory: u64,
        /// Entry name.
        #[serde(with = "serde_bytes", borrow)]
        name: &'a [u8],
        /// Inode number of the target.
        id: u64,
    },
    /// Removes a directory entry.
    Unlink {
        /// Inode number of the directory.
        directory: u64,
        /// Entry name.
        #[serde(with = "serde_bytes", borrow)]
        name: &'a [u8],
    },
    /// Deletes a file.
    Delete {
        /// Inode number.
        id: u64,
    },
    /// Replaces all extended attributes of a file.
    Xattrs {
        /// Inode number.
        id: u64,
        /// Values by their full names.
        xattrs: Xattrs,
    },
    /// Replaces file content with zeros, and frees the pages that the range covers.
    Hole {
        /// Inode number.
        id: u64,
        /// Offset in the file.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
}

/// The encoded records of a transaction, preceded by space for its header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transaction(Vec<u8>);

impl Default for Transaction {
    fn default() -> Self {
        Self(vec![0; HEADER_BYTES])
    }
}

impl Transaction {
    /// Appends a record.
    pub fn push(&mut self, record: &Record<'_>) {
        let bytes = core::mem::take(&mut self.0);
        self.0 = postcard::to_extend(record, bytes).expect("serialize a record to memory");
    }

    /// Appends raw bytes that need not be valid records. For tests.
    pub fn push_bytes(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Returns the encoded records.
    #[must_use]
    pub fn records(&self) -> &[u8] {
        &self.0[HEADER_BYTES..]
    }

    /// Returns the size of the encoded records in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len() - HEADER_BYTES
    }

    /// Returns whether the transaction has no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the on-disk size, including header and padding.
    pub(crate) fn padded_len(&self) -> u64 {
        (self.0.len() as u64).next_multiple_of(BLOCK_BYTES)
    }

    /// Fills in the header and returns the on-disk bytes.
    pub(crate) fn encode(self, id: u64, generation: u64, number: u64, at: u64) -> Vec<u8> {
        let mut bytes = self.0;
        let len = (bytes.len() - HEADER_BYTES) as u64;
        let header = TransactionHeader {
            volume_id: id,
            generation,
            sequence_number: number,
            offset: at,
            len,
            checksum: checksum(&bytes[HEADER_BYTES..]),
        };
        bytes[..HEADER_BYTES].copy_from_slice(&header.to_bytes());
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        bytes
    }
}

/// Identifies a transaction and the log that it belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TransactionHeader {
    pub(crate) volume_id: u64,
    pub(crate) generation: u64,
    pub(crate) sequence_number: u64,
    /// Image offset of the transaction.
    pub(crate) offset: u64,
    /// Size of the records in bytes.
    pub(crate) len: u64,
    /// Checksum of the records.
    pub(crate) checksum: u64,
}

impl TransactionHeader {
    fn to_bytes(self) -> Vec<u8> {
        let Self { volume_id, generation, sequence_number, offset, len, checksum } = self;
        let words = [MAGIC, volume_id, generation, sequence_number, offset, len, checksum];
        let mut bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        bytes.extend_from_slice(&crate::checksum(&bytes).to_le_bytes());
        bytes
    }

    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..HEADER_BYTES)?;
        let [magic, id, generation, number, at, len, sum]: [u64; 7] = core::array::from_fn(|i| read_u64(bytes, i * 8));
        let is_valid = magic == MAGIC && crate::checksum(&bytes[..56]) == read_u64(bytes, 56);
        is_valid.then_some(Self { volume_id: id, generation, sequence_number: number, offset: at, len, checksum: sum })
    }
}
