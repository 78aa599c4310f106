//! The read-only files that workers map: the root file system and the runner.

use crate::memory_file::{CHUNK, PAGE};
use crate::sys::file_mapping::FileMapping;
use pollux_codec::snapshot::SectionChecksum;
use rustix::fs::MemfdFlags;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Once, OnceLock};

/// Bytes that never change, in files that can be mapped.
#[derive(Debug)]
pub struct Image {
    /// One or two files, each with the number of its bytes that count.
    pub(crate) parts: Vec<(File, u64)>,
    mapping: FileMapping,
    checksum: OnceLock<io::Result<SectionChecksum>>,
    checksum_thread: Once,
}

/// Creates an empty file in memory.
pub(crate) fn anonymous_file() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("image", MemfdFlags::CLOEXEC)?.into())
}

fn copy_to_memory(mut from: impl io::Read) -> io::Result<(File, u64)> {
    let mut file = anonymous_file()?;
    io::copy(&mut from, &mut file).map(|len| (file, len))
}

impl Image {
    fn new(parts: Vec<(File, u64)>) -> io::Result<Arc<Self>> {
        let mapping = FileMapping::new(&parts, None)?;
        Ok(Arc::new(Self { parts, mapping, checksum: OnceLock::new(), checksum_thread: Once::new() }))
    }

    /// Copies all of `from` into memory.
    pub fn copy(from: impl io::Read) -> io::Result<Arc<Self>> {
        Self::new(vec![copy_to_memory(from)?])
    }

    /// Uses `file` in place, so that all its users share the host's page cache. It may be unlinked or renamed, but nothing
    /// may write to it or truncate it.
    pub fn map(file: File) -> io::Result<Arc<Self>> {
        let len = file.metadata()?.len();
        Self::new(vec![(file, len)])
    }

    /// Returns the first `len` bytes, or all if there are fewer, followed by `tail`. Whole pages stay shared.
    pub fn with_tail(&self, len: u64, tail: &[u8]) -> io::Result<Arc<Self>> {
        let (file, file_len) = &self.parts[0];
        let len = len.min(self.len());
        let shared = len.min(*file_len) / PAGE * PAGE;
        let rest = io::Read::chain(&self.mapping.bytes()[shared as usize..len as usize], tail);
        Self::new(vec![(file.try_clone()?, shared), copy_to_memory(rest)?])
    }

    pub(crate) fn len(&self) -> u64 {
        self.mapping.bytes().len() as u64
    }

    /// Appends up to `max_bytes` from `offset` on, and returns their number, which is 0 only at the end. Unlike the
    /// mapping, this adds nothing to the resident size of the process.
    pub(crate) fn read(&self, mut offset: u64, max_bytes: u64, out: &mut Vec<u8>) -> io::Result<u64> {
        for (file, len) in &self.parts {
            if offset < *len {
                let start = out.len();
                let count = max_bytes.min(len - offset);
                out.resize(start + count as usize, 0);
                return file.read_exact_at(&mut out[start..], offset).map(|()| count);
            }
            offset -= len;
        }
        Ok(0)
    }

    /// Returns the size and the checksum. The first call reads the whole image.
    pub(crate) fn checksum(&self) -> io::Result<&SectionChecksum> {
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
    pub(crate) fn poll_checksum(self: &Arc<Self>) -> bool {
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
    fn image_with_a_tail_equals_a_copy_of_its_bytes() {
        let bytes = Vec::from_iter((0..3 * PAGE).map(|index| (index % 251) as u8));
        let header = |image: &Image| image.checksum().expect("read the image").header(0, 0);
        for len in [0, 512, PAGE, PAGE + 512, u64::MAX] {
            let expected = [&bytes[..bytes.len().min(len as usize)], b"tail"].concat();
            let image = Image::copy(&bytes[..]).and_then(|base| base.with_tail(len, b"tail")).expect("add the tail");
            assert_eq!((*image).as_ref(), expected);
            assert_eq!(header(&image), header(&Image::copy(&expected[..]).expect("copy the bytes")));
        }
    }
}
