//! Checks all data of an idle volume against its checksums, and repairs it from another copy.

use super::{Result, Volume, VolumeError, file_error};
use pollux_volume::{BLOCK_BYTES, VolumeReader, checksum, extents};
use rustix::fs::OFlags;
use std::fs::File;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// A block whose data does not match its checksum, or that the device cannot read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BadBlock {
    offset: u64,
    checksum: u32,
}

impl BadBlock {
    fn accepts(self, data: &[u8]) -> bool {
        checksum(data) as u32 == self.checksum
    }
}

impl Volume {
    /// Like [`Volume::open`]. If the file system allows it, reads bypass the page cache, which would hide damage.
    ///
    /// Fails as [`Volume::open`] does.
    pub fn open_uncached(path: &Path) -> Result<Self> {
        let direct = File::options().read(true).custom_flags(OFlags::DIRECT.bits() as i32).open(path);
        let file = direct.or_else(|_| File::open(path)).map_err(file_error(path))?;
        Self::read_metadata(path, file, VolumeReader::new)
    }

    /// Reads all data, and returns the bad blocks. It takes no lock, so the result is void if the image has changed
    /// meanwhile. `before_read` gets the length of each read in bytes. If that breaks, this fails with
    /// [`VolumeError::Cancelled`].
    pub fn find_bad_blocks(&self, mut before_read: impl FnMut(u64) -> ControlFlow<()>) -> Result<Vec<BadBlock>> {
        let mut bad_blocks = Vec::new();
        for node in self.tree.nodes.values() {
            for extent in extents(node.blocks.range(0..u64::MAX)) {
                if before_read(extent.bytes().into()).is_break() {
                    return Err(VolumeError::Cancelled);
                }
                if matches!(self.read(extent), Ok((_, true))) {
                    continue;
                }
                for (_, block) in node.blocks.range(extent.page..extent.page + extent.pages) {
                    let block = BadBlock { offset: u64::from(block.number) * BLOCK_BYTES, checksum: block.checksum };
                    match self.read_bytes(block.offset, BLOCK_BYTES as usize) {
                        Ok(data) if block.accepts(&data) => {}
                        Err(error) if !error.is_damage() => return Err(error),
                        _ => bad_blocks.push(block),
                    }
                }
            }
        }
        Ok(bad_blocks)
    }
}

/// Durably replaces the `bad_blocks` of `image` that are intact in `donor`, and returns the others. Fails if `image` cannot
/// be written. No workload may use it.
pub fn repair_blocks(image: &Path, bad_blocks: Vec<BadBlock>, donor: &File) -> Result<Vec<BadBlock>> {
    let file = File::options().write(true).open(image).map_err(file_error(image))?;
    let mut remaining = Vec::new();
    let mut data = [0; BLOCK_BYTES as usize];
    for block in bad_blocks {
        if donor.read_exact_at(&mut data, block.offset).is_ok() && block.accepts(&data) {
            file.write_all_at(&data, block.offset).map_err(file_error(image))?;
        } else {
            remaining.push(block);
        }
    }
    file.sync_all().map_err(file_error(image))?;
    Ok(remaining)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn bad_blocks(image: &Path) -> Vec<BadBlock> {
        Volume::open_uncached(image).unwrap().find_bad_blocks(|_| ControlFlow::Continue(())).unwrap()
    }

    fn damage(image: &Path, page: u8) {
        let mut bytes = fs::read(image).unwrap();
        let block = bytes.chunks_mut(4096).find(|block| **block == [page; 4096]).unwrap();
        block[7] = 0;
        fs::write(image, bytes).unwrap();
    }

    #[test]
    fn two_damaged_copies_repair_all_but_their_common_damage() {
        let directory = tempfile::tempdir().unwrap();
        let [files, image, donor] = ["files", "image", "donor"].map(|name| directory.path().join(name));
        fs::create_dir(&files).unwrap();
        fs::write(files.join("file"), [[1; 4096], [2; 4096], [3; 4096]].as_flattened()).unwrap();
        crate::volume::create(&image, 1 << 20, Some(&files)).unwrap();
        assert_eq!(bad_blocks(&image), []);
        damage(&image, 1);
        let common = bad_blocks(&image);
        fs::copy(&image, &donor).unwrap();
        damage(&image, 2);
        damage(&donor, 3);
        assert_eq!(bad_blocks(&image).len(), 2);
        assert_eq!(repair_blocks(&image, bad_blocks(&image), &File::open(donor).unwrap()).unwrap(), common);
        assert_eq!(bad_blocks(&image), common);
    }
}
