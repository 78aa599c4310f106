//! Compacts the metadata log of a volume in parts, so that neither the time nor the memory of one step depends on the
//! number of files.
//!
//! A part is encoded during a commit, when the files in memory equal those in the log. The new log also gets the records
//! of each later commit. Invariant: the new log describes everything before the [`Cursor`] as the old log does.

use super::{id_of, ino_of, volume_of};
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::contents::FileContents;
use crate::fs::vfs::{InodeData, Vfs};
use crate::ids::Ino;
use pollux_volume::{Checkpoint, Geometry, Transaction, VolumeWriter};
use serde::{Deserialize, Serialize};

/// A part has this fraction of the machine's memory size, within `PART_BYTES`.
const MEMORY_DIVISOR: u64 = 1024;
const PART_BYTES: core::ops::RangeInclusive<u64> = 16 << 10..=1 << 20;
/// A part is also this many times as large as its commit, so the compaction ends before the old log is full.
const PART_BYTES_PER_COMMIT_BYTE: usize = 4;

/// The first record that a compaction has yet to encode.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Cursor {
    ino: Ino,
    /// A page of a file, or a position in a directory. It is 0 if the inode itself comes next.
    offset: u64,
}

/// A compaction of which some parts have been written.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Compaction {
    geometry: Geometry,
    cursor: Cursor,
}

impl Vfs {
    /// Encodes the files of a volume from `cursor` on, none of which may have a dirty page. Returns where to continue if
    /// `checkpoint` has reached `max_bytes`.
    fn encode_files(&self, cursor: Cursor, checkpoint: &mut Checkpoint, max_bytes: usize) -> Option<Cursor> {
        let inodes = self.inodes.iter_from(cursor.ino).take_while(|&(ino, _)| volume_of(ino) == volume_of(cursor.ino));
        for (ino, inode) in inodes {
            let mut offset = if ino == cursor.ino { cursor.offset } else { 0 };
            if checkpoint.bytes() >= max_bytes {
                return Some(Cursor { ino, offset });
            }
            if offset == 0 {
                checkpoint.add_inode(id_of(ino), inode.file_metadata(), self.xattrs(ino));
            }
            match &inode.data {
                InodeData::File(FileContents::OnVolume { data, .. }) => {
                    while let Some(next_page) = checkpoint.add_blocks(id_of(ino), data.blocks(), offset) {
                        offset = next_page;
                        if checkpoint.bytes() >= max_bytes {
                            return Some(Cursor { ino, offset });
                        }
                    }
                }
                InodeData::Directory(directory) => {
                    for (position, entry) in directory.entries.iter_from(offset) {
                        if checkpoint.bytes() >= max_bytes {
                            return Some(Cursor { ino, offset: position });
                        }
                        checkpoint.add_entry(id_of(ino), &entry.name, id_of(entry.id));
                    }
                }
                _ => {}
            }
        }
        None
    }
}

impl FileSystem {
    /// Returns the geometry of a compaction that must start now, if any.
    fn next_compaction(
        &mut self,
        context: &Context,
        index: usize,
        writer: &VolumeWriter,
        transaction: &Transaction,
    ) -> Option<Geometry> {
        let requested = self.take_requested_geometry(context, index);
        let volume = &self.vfs.volumes[index];
        requested.or_else(|| writer.needs_compaction(transaction, volume.metadata_bytes).then_some(volume.geometry))
    }

    /// Returns the geometry after a resize, if one is requested.
    fn take_requested_geometry(&mut self, context: &Context, index: usize) -> Option<Geometry> {
        let capacity = self.disks.list[index].new_capacity.take()?;
        let old = self.vfs.volumes[index].geometry;
        Some(old.resized(capacity).filter(|new| new.image_bytes <= context.config.volumes[index].bytes).unwrap_or(old))
    }

    fn set_geometry(&mut self, index: usize, geometry: Geometry) {
        let volume = &mut self.vfs.volumes[index];
        let growth = geometry.capacity.saturating_sub(volume.geometry.capacity);
        volume.headroom_bytes = volume.headroom_bytes.saturating_sub(growth);
        volume.geometry = geometry;
    }

    /// Passes the transaction of a commit to `writer`, with the next part of a compaction if one is due.
    pub(super) fn write_metadata(
        &mut self,
        context: &Context,
        index: usize,
        writer: &mut VolumeWriter,
        transaction: Transaction,
    ) -> Result<(), &'static str> {
        let released = core::mem::take(&mut self.vfs.volumes[index].released);
        if self.vfs.is_layer(index) {
            if let Some(geometry) = self.take_requested_geometry(context, index) {
                self.set_geometry(index, geometry);
            }
            writer.commit_data(released, self.vfs.volumes[index].geometry);
            return Ok(());
        }
        let start = Cursor { ino: ino_of(index, 0), offset: 0 };
        let mut checkpoint = Checkpoint::default();
        let Compaction { geometry, cursor } = if let Some(running) = self.disks.list[index].compaction.take() {
            checkpoint.add_commit(&transaction);
            running
        } else if let Some(geometry) = self.next_compaction(context, index, writer, &transaction) {
            Compaction { geometry, cursor: start }
        } else {
            if !transaction.is_empty() {
                writer.commit(transaction, released);
            }
            return Ok(());
        };
        let base_bytes = (context.config.max_memory / MEMORY_DIVISOR).clamp(*PART_BYTES.start(), *PART_BYTES.end());
        let part_bytes = base_bytes as usize + PART_BYTES_PER_COMMIT_BYTE * transaction.len();
        let max_bytes = if writer.can_commit(&transaction) { checkpoint.bytes() + part_bytes } else { usize::MAX };
        let next = self.vfs.encode_files(cursor, &mut checkpoint, max_bytes);
        let mut part = checkpoint.into_transactions();
        if !writer.can_compact(&part, geometry) {
            // The metadata may still fit without the commits between the parts.
            writer.abandon_compaction();
            let mut whole = Checkpoint::default();
            self.vfs.encode_files(start, &mut whole, usize::MAX);
            part = whole.into_transactions();
        } else if let Some(cursor) = next {
            writer.commit_with_part(transaction, released, part, geometry);
            self.disks.list[index].compaction = Some(Compaction { geometry, cursor });
            return Ok(());
        }
        self.set_geometry(index, geometry);
        if writer.compact(part, released, geometry) {
            Ok(())
        } else {
            Err("cannot be written: its metadata exceeds the log")
        }
    }
}
