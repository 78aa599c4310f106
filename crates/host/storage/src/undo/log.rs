//! The undo log of one image (`IMAGE.pollux-undo`). `docs/internals/wire.md` has the format.
//!
//! Invariant: the log has each block at most once, with its content from before the resync. A rollback can therefore be
//! interrupted and repeated.

use super::crash_point;
use crate::image::DiskImage;
use crate::label::DiskLabel;
use crate::resync::blocks::BlockSet;
use pollux_codec::resync::{BLOCK_BYTES, EXTENT_BLOCKS, EXTENT_BYTES};
use pollux_types::DiskOp;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The first word of a log. Its last byte is the version of the format.
const MAGIC: u64 = u64::from_le_bytes(*b"PLXUNDO1");
/// The position of the word that is [`COMMITTED`] once all images are complete, and 0 before.
const STATE_OFFSET: u64 = 8;
const COMMITTED: u64 = u64::from_le_bytes(*b"COMPLETE");
/// The position of a length up to which the log is on stable storage. It distinguishes damage from a torn end.
const SYNCED_BYTES_OFFSET: u64 = 16;
/// The size of those three words, and of the fields before a record's data.
const PREFIX_BYTES: u64 = 24;
const RECORD_HEADER_BYTES: u64 = 32;
/// The device starts on this much of the log at once, so that a sync has little left to wait for.
const WRITEBACK_BYTES: u64 = 1 << 20;

/// The state of an image before a resync, apart from its blocks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct OldState {
    /// Equal in the logs of all images of one resync.
    pub(super) resync_id: u64,
    pub(super) image_bytes: u64,
    pub(super) label: Option<DiskLabel>,
    /// The commit number of a VM's disk. `None` for a volume.
    pub(super) flushes: Option<u64>,
    pub(super) modified: SystemTime,
}

/// The old content of a range of the image.
struct Record {
    offset: u64,
    len: u64,
    /// Empty if the range had only zeros.
    data: Vec<u8>,
}

impl Record {
    fn checksum(&self, seed: u64) -> u64 {
        let range = [self.offset, self.len].map(u64::to_le_bytes);
        xxh3_64_with_seed(&self.data, xxh3_64_with_seed(range.as_flattened(), seed))
    }

    fn encode(&self, seed: u64) -> Vec<u8> {
        let header = [self.offset, self.len, self.data.len() as u64, self.checksum(seed)].map(u64::to_le_bytes);
        [header.as_flattened(), &self.data].concat()
    }

    /// Fails with an error for which [`is_damage`] holds if no intact record follows.
    fn read(reader: &mut impl Read, seed: u64) -> io::Result<Self> {
        let offset = read_word(reader)?;
        let len = read_word(reader)?;
        let data_bytes = read_word(reader)?;
        let checksum = read_word(reader)?;
        let has_valid_size = (1..=EXTENT_BYTES).contains(&len) && (data_bytes == 0 || data_bytes == len);
        if !has_valid_size {
            return Err(damage("a record has an invalid size"));
        }
        let mut record = Self { offset, len, data: vec![0; data_bytes as usize] };
        reader.read_exact(&mut record.data)?;
        if record.checksum(seed) != checksum {
            return Err(damage("a record has a wrong checksum"));
        }
        Ok(record)
    }
}

fn read_word(reader: &mut impl Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    reader.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

fn is_newer_version(magic: u64) -> bool {
    let [name @ .., version] = magic.to_le_bytes();
    let [own_name @ .., own_version] = MAGIC.to_le_bytes();
    name == own_name && version > own_version
}

fn damage(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Returns whether the content of a log has caused `error`, so that another attempt would fail too.
pub(super) fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// Appends to the log of one image.
#[derive(Debug)]
pub(super) struct LogWriter {
    file: File,
    path: PathBuf,
    old: OldState,
    /// The blocks of the old image that the log does not have.
    unsaved: BlockSet,
    bytes: u64,
    synced_bytes: u64,
    /// How much of the log the device was asked to write.
    submitted_bytes: u64,
}

impl LogWriter {
    /// Creates the log atomically and durably.
    pub(super) fn create(path: PathBuf, old: OldState) -> io::Result<Self> {
        let data = serde_json::to_vec(&old)?;
        let mut content = [MAGIC, 0, 0].map(u64::to_le_bytes).concat();
        content.extend(Record { offset: 0, len: data.len() as u64, data }.encode(0));
        pollux_fs::replace(&path, 0o600, &content)?;
        crash_point(Some(&path));
        let file = File::options().write(true).open(&path)?;
        let blocks = old.image_bytes.div_ceil(BLOCK_BYTES);
        let mut unsaved = BlockSet::new(blocks);
        unsaved.insert(0..blocks);
        let bytes = content.len() as u64;
        Ok(Self { file, path, old, unsaved, bytes, synced_bytes: bytes, submitted_bytes: bytes })
    }

    /// Appends the blocks that overlap `bytes`, unless the log has them. They may be overwritten after [`Self::sync`].
    pub(super) fn save(&mut self, image: &DiskImage, bytes: &Range<u64>) -> io::Result<()> {
        let mut blocks = bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES);
        while let Some(run) = self.unsaved.first_run(blocks.clone(), EXTENT_BLOCKS as u64) {
            let start = run.start * BLOCK_BYTES;
            let end = (run.end * BLOCK_BYTES).min(self.old.image_bytes);
            self.append_content(start, &image.read(start, (end - start) as usize)?)?;
            blocks.start = run.end;
            self.unsaved.remove(run);
        }
        Ok(())
    }

    /// Gives zeros records of their own, so that a rollback fills no hole.
    fn append_content(&mut self, mut offset: u64, content: &[u8]) -> io::Result<()> {
        let is_zero = |block: &[u8]| *block == [0; BLOCK_BYTES as usize][..block.len()];
        let blocks = Vec::from_iter(content.chunks(BLOCK_BYTES as usize));
        for run in blocks.chunk_by(|first, second| is_zero(first) == is_zero(second)) {
            let len = run.iter().map(|block| block.len() as u64).sum();
            let data = if is_zero(run[0]) { Vec::new() } else { run.concat() };
            let encoded = Record { offset, len, data }.encode(self.old.resync_id);
            self.file.write_all_at(&encoded, self.bytes)?;
            self.bytes += encoded.len() as u64;
            offset += len;
            crash_point(None);
        }
        if self.bytes - self.submitted_bytes >= WRITEBACK_BYTES {
            pollux_io::files::start_writeback(&self.file, self.submitted_bytes, WRITEBACK_BYTES as usize);
            self.submitted_bytes += WRITEBACK_BYTES;
        }
        Ok(())
    }

    /// Puts the saved blocks on stable storage.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        if self.synced_bytes == self.bytes {
            return Ok(());
        }
        self.sync_file()?;
        self.synced_bytes = self.bytes;
        // An older value is a correct lower bound too, so this write needs no sync.
        self.file.write_all_at(&self.synced_bytes.to_le_bytes(), SYNCED_BYTES_OFFSET)
    }

    /// Records durably that all images of the resync are complete.
    pub(super) fn commit(&self) -> io::Result<()> {
        self.file.write_all_at(&COMMITTED.to_le_bytes(), STATE_OFFSET)?;
        crash_point(None);
        self.sync_file()
    }

    fn sync_file(&self) -> io::Result<()> {
        self.file.sync_data()?;
        crash_point(Some(&self.path));
        Ok(())
    }
}

/// Reads the log of one image.
pub(super) struct LogReader {
    reader: BufReader<File>,
    position: u64,
    synced_bytes: u64,
    pub(super) is_committed: bool,
    pub(super) old: OldState,
}

impl LogReader {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        // A killed process may have left a commit that a power loss would still revert.
        file.sync_data()?;
        let mut reader = BufReader::new(file);
        let magic = read_word(&mut reader)?;
        if is_newer_version(magic) {
            let reason = "a newer version of Pollux has written its undo log";
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        }
        if magic != MAGIC {
            return Err(damage("the file has an unknown format"));
        }
        let is_committed = read_word(&mut reader)? == COMMITTED;
        let synced_bytes = read_word(&mut reader)?;
        let first = Record::read(&mut reader, 0)?;
        let old = serde_json::from_slice(&first.data)?;
        let position = PREFIX_BYTES + RECORD_HEADER_BYTES + first.len;
        Ok(Self { reader, position, synced_bytes, is_committed, old })
    }

    /// Returns the request that restores the next range, or `None` at the end.
    pub(super) fn next_request(&mut self) -> io::Result<Option<DiskOp>> {
        let Record { offset, len, data } = match Record::read(&mut self.reader, self.old.resync_id) {
            Ok(record) => record,
            // The blocks of a torn end were not overwritten.
            Err(error) if is_damage(&error) && self.position >= self.synced_bytes => return Ok(None),
            Err(error) => return Err(error),
        };
        if offset.checked_add(len).is_none_or(|end| end > self.old.image_bytes) {
            return Err(damage("a record is past the end of the image"));
        }
        self.position += RECORD_HEADER_BYTES + data.len() as u64;
        if data.is_empty() {
            return Ok(Some(DiskOp::Zero { offset, len, unmap: true }));
        }
        Ok(Some(DiskOp::Write { offset, data }))
    }
}
