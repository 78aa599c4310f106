//! Data blocks: where a page of a file is stored, and how it is read and checked.

use crate::{BLOCK_BYTES, PageMap, checksum};
use pollux_types::DiskOp;
use serde::{Deserialize, Serialize};

/// The most blocks in one disk request. The data is copied several times, and this much fits into a CPU's cache.
pub const MAX_REQUEST_BLOCKS: u64 = 64;

/// The location and the checksum of one page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
pub struct Block {
    /// The offset in the image, divided by [`BLOCK_BYTES`].
    pub number: u32,
    /// The low half of the data's [`checksum`].
    pub checksum: u32,
}

impl From<Block> for u64 {
    fn from(block: Block) -> Self {
        Self::from(block.number) << 32 | Self::from(block.checksum)
    }
}

impl From<u64> for Block {
    fn from(word: u64) -> Self {
        Self { number: (word >> 32) as u32, checksum: word as u32 }
    }
}

/// The blocks of a file by page index. Other pages are holes.
pub type BlockMap = PageMap<Block>;

impl Block {
    /// Stands for a page that has been changed in memory. It never appears on disk.
    pub const DIRTY: Self = Self { number: 0, checksum: 0 };

    pub(crate) fn to_bytes(self) -> [u8; 8] {
        (u64::from(self.checksum) << 32 | u64::from(self.number)).to_le_bytes()
    }

    /// Decodes the entries of a [`crate::Record::Blocks`].
    pub(crate) fn decode(entries: &[u8]) -> impl ExactSizeIterator<Item = Self> {
        let words = entries.as_chunks().0.iter().map(|entry| u64::from_le_bytes(*entry));
        words.map(|word| Self { number: word as u32, checksum: (word >> 32) as u32 })
    }
}

/// Pages that are consecutive both in their file and in the image, so that one request reads them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Extent {
    /// The index of the first page.
    pub page: u64,
    /// The number of pages, at most [`MAX_REQUEST_BLOCKS`].
    pub pages: u64,
    /// The offset in the image, in bytes.
    pub offset: u64,
    /// The expected [`extent_checksum`].
    pub checksum: u64,
}

impl Extent {
    /// Returns the length in bytes.
    #[must_use]
    pub fn bytes(self) -> u32 {
        (self.pages * BLOCK_BYTES) as u32
    }

    /// Returns the request that reads the extent, and fails if it is damaged.
    #[must_use]
    pub fn read(self) -> DiskOp {
        DiskOp::ReadChecked { offset: self.offset, len: self.bytes(), checksum: self.checksum }
    }
}

/// Groups pages and their blocks into extents.
pub fn extents(blocks: impl Iterator<Item = (u64, Block)>) -> impl Iterator<Item = Extent> {
    let mut blocks = blocks.peekable();
    core::iter::from_fn(move || {
        let &(page, first) = blocks.peek()?;
        let mut pages = 0;
        let mut checksum = 0;
        let number = u64::from(first.number);
        while let Some((_, block)) = blocks.next_if(|&(next, block)| {
            pages < MAX_REQUEST_BLOCKS && (next, u64::from(block.number)) == (page + pages, number + pages)
        }) {
            pages += 1;
            checksum = combine(checksum, block.checksum);
        }
        Some(Extent { page, pages, offset: number * BLOCK_BYTES, checksum })
    })
}

/// One round of FNV-1a, so that the order of blocks matters.
fn combine(earlier: u64, block: u32) -> u64 {
    (earlier ^ u64::from(block)).wrapping_mul(0x100_0000_01b3)
}

/// Combines the checksums of the blocks in `data`.
#[must_use]
pub fn extent_checksum(data: &[u8]) -> u64 {
    data.chunks(BLOCK_BYTES as usize).map(|block| checksum(block) as u32).fold(0, combine)
}
