//! Writes a new image: the data as it arrives, and the metadata at the end.

use super::{Result, VolumeError, file_error, new_writer, run_job, scan};
use pollux_api::ByteSize;
use pollux_types::DiskOp;
use pollux_volume::{
    BLOCK_BYTES, CAPACITY_BYTES, FileMetadata, Geometry, MAX_REQUEST_BLOCKS, Record, VolumeTree, VolumeWriter, Xattrs,
};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The capacity of a new image, in bytes.
#[derive(Clone, Copy, Debug)]
pub enum Capacity {
    /// Files that exceed it cause [`VolumeError::Full`].
    Fixed(u64),
    /// It grows until the files fit.
    AtLeast(u64),
}

pub(super) struct Builder<'a> {
    file: &'a File,
    path: &'a Path,
    writer: VolumeWriter,
    pub(super) tree: VolumeTree,
    data_bytes: u64,
    grows: bool,
}

/// Creates an image. If `fill` adds no file, the volume counts as unused.
pub(super) fn build(path: &Path, capacity: Capacity, fill: impl FnOnce(&mut Builder<'_>) -> Result<()>) -> Result<()> {
    let grows = matches!(capacity, Capacity::AtLeast(_));
    let (Capacity::Fixed(capacity) | Capacity::AtLeast(capacity)) = capacity;
    let geometry = Geometry::new(capacity).ok_or(VolumeError::Size { size: ByteSize(capacity) })?;
    let result = pollux_fs::replace_with(path, 0o600, |file| {
        file.set_len(geometry.image_bytes)?;
        file.write_all_at(&geometry.initial_superblocks(), 0)?;
        let (tree, position) = scan(file, pollux_volume::VolumeReader::new)?;
        let mut builder =
            Builder { file, path, writer: new_writer(position.map_err(io::Error::other)?), tree, data_bytes: 0, grows };
        fill(&mut builder).and_then(|()| builder.finish()).map_err(io::Error::other)
    });
    result.map_err(|error| error.downcast().unwrap_or_else(file_error(path)))
}

/// A new image has nothing to discard, and is synced once, before it gets its name.
fn perform(file: &File, op: &DiskOp) -> io::Result<()> {
    if let DiskOp::Write { offset, data } = op { file.write_all_at(data, *offset) } else { Ok(()) }
}

impl Builder<'_> {
    /// Applies a record. `source` names its file in errors.
    pub(super) fn apply(&mut self, record: &Record<'_>, source: &Path) -> Result<()> {
        self.tree.apply(record).map_err(|reason| file_error(source)(io::Error::other(reason)))
    }

    /// Creates an inode, or changes its attributes.
    pub(super) fn set_inode(&mut self, id: u64, meta: FileMetadata, xattrs: Xattrs, source: &Path) -> Result<()> {
        self.apply(&Record::File { id, kept: 0, meta }, source)?;
        self.apply(&Record::Xattrs { id, xattrs }, source)
    }

    fn full(&self) -> VolumeError {
        VolumeError::Full(ByteSize(self.writer.geometry().capacity))
    }

    /// Adds an eighth of the capacity, for all of which a host must have space. The log is still empty.
    fn grow(&mut self) -> Result<()> {
        let old = self.writer.geometry();
        let capacity = (old.capacity / 8 * 9).min(*CAPACITY_BYTES.end());
        if !self.grows || capacity <= old.capacity {
            return Err(self.full());
        }
        let geometry = old.resized(capacity).ok_or_else(|| self.full())?;
        let file = self.file;
        let error = file_error(self.path);
        file.set_len(geometry.image_bytes).map_err(&error)?;
        run_job(&mut self.writer, |op| perform(file, op)).map_err(&error)?;
        let fits = self.writer.compact(Vec::new(), Vec::new(), geometry);
        assert!(fits, "an empty log fits into any area");
        run_job(&mut self.writer, |op| perform(file, op)).map_err(error)
    }

    /// Stores the content of a regular file, which must have the size in its attributes. Pages of zeros become holes.
    pub(super) fn add_data(&mut self, id: u64, mut from: impl Read, source: &Path) -> Result<()> {
        let size = self.tree.nodes[&id].meta.size;
        let chunk_bytes = MAX_REQUEST_BLOCKS * BLOCK_BYTES;
        for offset in (0..size).step_by(chunk_bytes as usize) {
            let mut page = offset / BLOCK_BYTES;
            let len = chunk_bytes.min(size - offset);
            let mut chunk = vec![0; len.next_multiple_of(BLOCK_BYTES) as usize];
            from.read_exact(&mut chunk[..len as usize]).map_err(file_error(source))?;
            for run in chunk.as_chunks().0.split(|page| *page == [0; BLOCK_BYTES as usize]) {
                self.data_bytes += run.as_flattened().len() as u64;
                while self.data_bytes > self.writer.geometry().capacity {
                    self.grow()?;
                }
                let blocks = self.writer.store(run.as_flattened().to_vec());
                self.tree.nodes.get_mut(&id).expect("the file exists").blocks.set(page, blocks);
                page += run.len() as u64 + 1;
            }
            for op in self.writer.take_data() {
                perform(self.file, &op).map_err(file_error(self.path))?;
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Result<()> {
        if self.tree.nodes.is_empty() {
            return Ok(());
        }
        let file = self.file;
        let error = file_error(self.path);
        self.tree.prune_and_validate().map_err(|reason| error(io::Error::other(reason)))?;
        run_job(&mut self.writer, |op| perform(file, op)).map_err(&error)?;
        loop {
            let geometry = self.writer.geometry();
            let fits = self.tree.used_pages() * BLOCK_BYTES <= geometry.capacity
                && self.tree.metadata_bytes() <= geometry.max_metadata_bytes();
            if fits && self.writer.compact(self.tree.to_transactions(), Vec::new(), geometry) {
                break;
            }
            self.grow()?;
        }
        run_job(&mut self.writer, |op| perform(file, op)).map_err(&error)?;
        self.writer.close();
        run_job(&mut self.writer, |op| perform(file, op)).map_err(error)
    }
}
