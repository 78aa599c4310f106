//! Transactions: records behind a header.
//!
//! Records are postcard's bytes, one behind the other. Their order counts; a file may be changed by several.

use crate::{BLOCK_BYTES, sum, word};
use alloc::vec;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

const MAGIC: u64 = u64::from_le_bytes(*b"PXVOLTX1");
/// Bytes before the records.
pub(crate) const HEADER_BYTES: usize = 64;

/// What is known of a file besides its names and its content.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Meta {
    /// Kind and permissions, as `st_mode` has them.
    pub mode: u32,
    /// Whose it is.
    pub uid: u32,
    /// Which group's.
    pub gid: u32,
    /// Accessed, modified, changed: nanoseconds since 1970.
    pub times: [u64; 3],
    /// Bytes of a file; the number of a device.
    pub size: u64,
    /// Where a symbolic link leads.
    pub target: Vec<u8>,
}

/// A change. Files go by number; the volume's own folder is [`ROOT`](crate::ROOT).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Record<'a> {
    /// A file is there, and like this. What it had behind byte `kept` is zeros now.
    File {
        /// Which.
        id: u64,
        /// How much of its old content still counts.
        kept: u64,
        /// What is known of it.
        meta: Meta,
    },
    /// Bytes of a file.
    Data {
        /// Which.
        id: u64,
        /// From where.
        offset: u64,
        /// What is there.
        #[serde(with = "serde_bytes", borrow)]
        bytes: &'a [u8],
    },
    /// A name leads to a file.
    Name {
        /// In which folder.
        folder: u64,
        /// The name.
        #[serde(with = "serde_bytes", borrow)]
        name: &'a [u8],
        /// To which file.
        id: u64,
    },
    /// A name is gone.
    NoName {
        /// From which folder.
        folder: u64,
        /// The name.
        #[serde(with = "serde_bytes", borrow)]
        name: &'a [u8],
    },
    /// A file is gone.
    Gone {
        /// Which.
        id: u64,
    },
}

/// The records of a transaction, with room for its header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Payload(Vec<u8>);

impl Default for Payload {
    fn default() -> Self {
        Self(vec![0; HEADER_BYTES])
    }
}

impl Payload {
    /// Adds a record.
    pub fn push(&mut self, record: &Record<'_>) {
        let bytes = core::mem::take(&mut self.0);
        self.0 = postcard::to_extend(record, bytes).expect("a record can be written to memory");
    }

    /// Adds bytes that may be no records: for tests.
    pub fn push_bytes(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// The records, one behind the other.
    #[must_use]
    pub fn records(&self) -> &[u8] {
        &self.0[HEADER_BYTES..]
    }

    /// Bytes of the records.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len() - HEADER_BYTES
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes that it takes on the disk.
    pub(crate) fn room(&self) -> u64 {
        (self.0.len() as u64).next_multiple_of(BLOCK_BYTES)
    }

    /// As it is written.
    pub(crate) fn seal(self, id: u64, generation: u64, number: u64, at: u64) -> Vec<u8> {
        let mut bytes = self.0;
        let len = (bytes.len() - HEADER_BYTES) as u64;
        let header = Header { id, generation, number, at, len, sum: sum(&bytes[HEADER_BYTES..]) };
        bytes[..HEADER_BYTES].copy_from_slice(&header.to_bytes());
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        bytes
    }
}

/// Says of which log a transaction is, and which one it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub(crate) id: u64,
    pub(crate) generation: u64,
    pub(crate) number: u64,
    /// Where on the image.
    pub(crate) at: u64,
    /// Bytes of records.
    pub(crate) len: u64,
    /// Their checksum.
    pub(crate) sum: u64,
}

impl Header {
    fn to_bytes(self) -> Vec<u8> {
        let Self { id, generation, number, at, len, sum } = self;
        let words = [MAGIC, id, generation, number, at, len, sum];
        let mut bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        bytes.extend_from_slice(&crate::sum(&bytes).to_le_bytes());
        bytes
    }

    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..HEADER_BYTES)?;
        let [magic, id, generation, number, at, len, sum]: [u64; 7] =
            core::array::from_fn(|i| word(bytes, i * 8));
        let is_whole = magic == MAGIC && crate::sum(&bytes[..56]) == word(bytes, 56);
        is_whole.then_some(Self { id, generation, number, at, len, sum })
    }
}
