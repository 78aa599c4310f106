//! The read-only files that workers map: the root file system and the runner.

use crate::memory_file::{CHUNK, PAGE};
use crate::sys::file_mapping::FileMapping;
use pollux_codec::snapshot::SectionChecksum;
use rustix::fs::MemfdFlags;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Once, OnceLock};

/// Bytes that never change, in files that can be mapped.
#[derive(Debug)]
pub struct Image {
    /// At most [`Image::MAX_PARTS`] files, each with the number of bytes that it takes. That is a whole number of pages
    /// for all but the last.
    pub parts: Vec<(File, u64)>,
    /// How many of those bytes each file has. The others are zeros.
    file_bytes: Vec<u64>,
    mapping: FileMapping,
    checksum: OnceLock<io::Result<SectionChecksum>>,
    checksum_thread: Once,
}

/// Creates an empty file in memory. Its mappings appear as `/memfd:NAME` in `/proc` and in profiles.
pub fn anonymous_file(name: &str) -> io::Result<File> {
    Ok(rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC)?.into())
}

impl Image {
    /// The most files of an image. A worker receives them in one message, with its runner (unix(7), `SCM_MAX_FD`).
    pub const MAX_PARTS: usize = 250;

    fn new(mut parts: Vec<(File, u64)>) -> io::Result<Arc<Self>> {
        let file_bytes = parts.iter().map(|(_, len)| *len).collect();
        for (_, len) in parts.iter_mut().rev().skip(1) {
            *len = len.next_multiple_of(PAGE);
        }
        let mapping = FileMapping::new(&parts, None)?;
        Ok(Arc::new(Self { parts, file_bytes, mapping, checksum: OnceLock::new(), checksum_thread: Once::new() }))
    }

    /// Copies all of `from` into memory.
    ///
    /// Fails if `from` cannot be read, or if the memory file cannot be created, written or mapped.
    pub fn copy(from: impl io::Read) -> io::Result<Arc<Self>> {
        Self::copy_as("image", from)
    }

    /// Like [`Image::copy`], with the name of the [`anonymous_file`].
    pub fn copy_as(name: &str, mut from: impl io::Read) -> io::Result<Arc<Self>> {
        let mut file = anonymous_file(name)?;
        let len = io::copy(&mut from, &mut file)?;
        Self::new(vec![(file, len)])
    }

    /// Uses `file` in place, so that all its users share the host's page cache. It may be unlinked or renamed, but nothing
    /// may write to it or truncate it.
    ///
    /// Fails as `fstat(2)` or `mmap(2)` does.
    pub fn map(file: File) -> io::Result<Arc<Self>> {
        let len = file.metadata()?.len();
        Self::new(vec![(file, len)])
    }

    /// Joins images without copying them, and returns the result with the range of each. They start at whole pages.
    ///
    /// Fails if the images have too many files in total, or if a file cannot be duplicated or mapped.
    pub fn concat(images: &[Arc<Self>]) -> io::Result<(Arc<Self>, Vec<Range<usize>>)> {
        let mut parts = Vec::new();
        let mut ranges = Vec::<Range<usize>>::new();
        for image in images {
            let start = ranges.last().map_or(0, |last| last.end.next_multiple_of(PAGE as usize));
            ranges.push(start..start + image.len() as usize);
            for ((file, _), &len) in image.parts.iter().zip(&image.file_bytes) {
                parts.push((file.try_clone()?, len));
            }
        }
        if parts.len() > Self::MAX_PARTS {
            return Err(io::Error::other(format!("more than {} files", Self::MAX_PARTS)));
        }
        Ok((Self::new(parts)?, ranges))
    }

    /// Returns the size in bytes.
    #[expect(clippy::len_without_is_empty, reason = "no caller treats an empty image differently")]
    pub fn len(&self) -> u64 {
        self.mapping.bytes().len() as u64
    }

    /// Appends up to `max_bytes` from `offset` on, and returns their number, which is 0 only at the end. Unlike the
    /// mapping, this adds nothing to the resident size of the process.
    pub fn read(&self, mut offset: u64, max_bytes: u64, out: &mut Vec<u8>) -> io::Result<u64> {
        for ((file, len), file_bytes) in self.parts.iter().zip(&self.file_bytes) {
            if offset < *len {
                let start = out.len();
                let count = max_bytes.min(len - offset);
                out.resize(start + count as usize, 0);
                let stored = count.min(file_bytes.saturating_sub(offset)) as usize;
                return file.read_exact_at(&mut out[start..start + stored], offset).map(|()| count);
            }
            offset -= len;
        }
        Ok(0)
    }

    /// Returns the size and the checksum. The first call reads the whole image.
    pub fn checksum(&self) -> io::Result<&SectionChecksum> {
        let checksum = self.checksum.get_or_init(|| {
            let mut checksum = SectionChecksum::default();
            let mut bytes = Vec::new();
            while self.read(checksum.len(), CHUNK, &mut bytes)? > 0 {
                checksum.add(&bytes);
                bytes.clear();
            }
            Ok(checksum)
        });
        checksum.as_ref().map_err(|error| io::Error::other(format!("cannot read an image: {error}")))
    }

    /// Computes the checksum on another thread. Returns whether [`Image::checksum`] would return at once.
    pub fn poll_checksum(self: &Arc<Self>) -> bool {
        self.checksum_thread.call_once(|| {
            let image = self.clone();
            if std::thread::Builder::new().name("checksum".into()).spawn(move || _ = image.checksum()).is_err() {
                let _ = self.checksum();
            }
        });
        self.checksum.get().is_some()
    }
}

impl AsRef<[u8]> for Image {
    fn as_ref(&self) -> &[u8] {
        self.mapping.bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_image_equals_a_copy_of_its_bytes() {
        let bytes = Vec::from_iter((0..3 * PAGE).map(|index| (index % 251) as u8));
        let header = |image: &Image| image.checksum().expect("read the image").header(0, 0);
        let pieces = [0, 512, PAGE, 0, PAGE + 512, 7].map(|len| &bytes[..len as usize]);
        let images = pieces.map(|piece| Image::copy(piece).expect("copy the bytes"));
        let (image, ranges) = Image::concat(&images).expect("join the images");
        let joined: &[u8] = (*image).as_ref();
        assert_eq!(Vec::from_iter(ranges.into_iter().map(|range| &joined[range])), pieces);
        assert_eq!(header(&image), header(&Image::copy(joined).expect("copy the bytes")));
    }
}
