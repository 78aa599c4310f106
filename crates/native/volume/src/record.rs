//! The on-disk encoding of a volume transaction: a header followed by records.
//!
//! Records are concatenated postcard encodings. They apply in order, and several may change the same file.

use crate::{BLOCK_BYTES, BlockMap, checksum, read_u64};
use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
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
        /// Pages of the old content to keep. The rest becomes a hole.
        kept: u64,
        /// New attributes.
        meta: FileMetadata,
    },
    /// Assigns blocks to consecutive pages of a file.
    Blocks {
        /// Inode number.
        id: u64,
        /// Index of the first page.
        page: u64,
        /// For each page, the block's number and checksum as little-endian 32-bit integers.
        #[serde(with = "serde_bytes", borrow)]
        entries: &'a [u8],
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
    /// Removes the blocks of a range of pages.
    Hole {
        /// Inode number.
        id: u64,
        /// Page indices.
        pages: Range<u64>,
    },
}

/// Returns an upper bound on the log bytes of an inode. `target` is that of a symbolic link.
#[must_use]
pub fn inode_bytes(target: &[u8]) -> u64 {
    64 + target.len() as u64
}

/// Returns an upper bound on the log bytes of a directory entry.
#[must_use]
pub fn name_bytes(name: &[u8]) -> u64 {
    17 + name.len() as u64
}

/// Returns an upper bound on the log bytes of a file's extended attributes.
#[must_use]
pub fn xattr_bytes(xattrs: &Xattrs) -> u64 {
    xattrs.iter().map(|(name, value)| 16 + (name.len() + value.len()) as u64).sum()
}

/// Collects the metadata of all files, for a compaction. Transactions stay small, since a reader buffers each one.
#[derive(Debug, Default)]
pub struct Checkpoint {
    transactions: Vec<Transaction>,
    /// The size of all transactions but the last.
    earlier_bytes: usize,
}

impl Checkpoint {
    fn current(&mut self) -> &mut Transaction {
        if self.transactions.last().is_none_or(|last| last.len() >= 512 << 10) {
            self.earlier_bytes = self.bytes();
            self.transactions.push(Transaction::default());
        }
        self.transactions.last_mut().expect("a transaction has been added")
    }

    /// Adds an inode, which must precede its entries and blocks.
    pub fn add_inode(&mut self, id: u64, meta: FileMetadata, xattrs: &Xattrs) {
        self.current().push(&Record::File { id, kept: 0, meta });
        if !xattrs.is_empty() {
            self.current().push(&Record::Xattrs { id, xattrs: xattrs.clone() });
        }
    }

    /// Adds an entry of a directory.
    pub fn add_entry(&mut self, directory: u64, name: &[u8], id: u64) {
        self.current().push(&Record::Link { directory, name, id });
    }

    /// Adds the next blocks of a regular file from `page` on. Returns the page at which to continue, or `None` if it
    /// has found no block.
    pub fn add_blocks(&mut self, id: u64, blocks: &BlockMap, page: u64) -> Option<u64> {
        let (start, _) = blocks.range(page..u64::MAX).next()?;
        let end = start + (32 << 10);
        self.current().push_blocks(id, blocks, start..end);
        Some(end)
    }

    /// Adds the records of a commit, which brings the earlier parts of a compaction up to date.
    pub fn add_commit(&mut self, transaction: &Transaction) {
        self.current().push_bytes(transaction.records());
    }

    /// Returns the size of the records so far, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.earlier_bytes + self.transactions.last().map_or(0, Transaction::len)
    }

    /// Returns the transactions for [`crate::VolumeWriter::compact`].
    #[must_use]
    pub fn into_transactions(self) -> Vec<Transaction> {
        self.transactions
    }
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

    /// Appends the records for the blocks that file `id` has in a range of pages.
    pub fn push_blocks(&mut self, id: u64, blocks: &BlockMap, mut pages: Range<u64>) {
        while let Some((page, _)) = blocks.range(pages.clone()).next() {
            pages.start = blocks.first_missing(page..pages.end);
            let mut entries = Vec::with_capacity((pages.start - page) as usize);
            for (_, block) in blocks.range(page..pages.start) {
                entries.push(block.to_bytes());
            }
            self.push(&Record::Blocks { id, page, entries: entries.as_flattened() });
        }
    }

    /// Appends encoded records, without checking them.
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
