//! Limits the memory that the headers of an untrusted tar archive take.
//!
//! The `tar` crate reads an entry's long names, attributes and map of holes into memory, whatever their size.

use std::cell::Cell;
use std::io::{self, Read, Seek, SeekFrom};

/// Limits what is read from an archive while its next entry is looked for. Wrap both the archive's
/// [reader](Self::reader) and its [entries](Self::entries).
///
/// The content of an entry has no limit. It does count if the caller leaves it unread, and the archive does not seek.
#[derive(Debug)]
pub struct HeaderLimit {
    max_bytes: usize,
    /// `None` while the caller has an entry.
    remaining_bytes: Cell<Option<usize>>,
}

impl HeaderLimit {
    /// Allows 1 MiB for each entry.
    #[must_use]
    pub fn without_sparse_files() -> Self {
        Self { max_bytes: 1 << 20, remaining_bytes: Cell::new(None) }
    }

    /// Allows 64 MiB for each entry, which describe 2.7 million extents in GNU tar's format.
    #[must_use]
    pub fn with_sparse_files() -> Self {
        Self { max_bytes: 64 << 20, remaining_bytes: Cell::new(None) }
    }

    /// Returns a reader that fails with [`io::ErrorKind::InvalidData`] at the limit.
    pub fn reader<R>(&self, archive: R) -> HeaderReader<'_, R> {
        HeaderReader { archive, limit: self }
    }

    /// Applies the limit to each step of `entries`.
    pub fn entries<I: Iterator>(&self, mut entries: I) -> impl Iterator<Item = I::Item> {
        std::iter::from_fn(move || {
            self.remaining_bytes.set(Some(self.max_bytes));
            let entry = entries.next();
            self.remaining_bytes.set(None);
            entry
        })
    }
}

/// See [`HeaderLimit::reader`].
#[derive(Debug)]
pub struct HeaderReader<'a, R> {
    archive: R,
    limit: &'a HeaderLimit,
}

impl<R: Read> Read for HeaderReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(remaining) = self.limit.remaining_bytes.get() else { return self.archive.read(buffer) };
        if remaining == 0 {
            let cause = "an entry has too long a name, or too many attributes or holes";
            return Err(io::Error::new(io::ErrorKind::InvalidData, cause));
        }
        let allowed = buffer.len().min(remaining);
        let len = self.archive.read(&mut buffer[..allowed])?;
        self.limit.remaining_bytes.set(Some(remaining - len));
        Ok(len)
    }
}

impl<R: Seek> Seek for HeaderReader<'_, R> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.archive.seek(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_applies_to_each_header_and_to_no_content() {
        let limit = HeaderLimit::without_sparse_files();
        let can_read = |bytes: u64| io::copy(&mut limit.reader(io::repeat(0)).take(bytes), &mut io::sink()).is_ok();
        let mut headers = limit.entries([1 << 20, 1 << 20, (1 << 20) + 1].into_iter().map(can_read));
        assert_eq!(headers.next(), Some(true));
        assert!(can_read(2 << 20));
        assert_eq!(headers.next(), Some(true));
        assert_eq!(headers.next(), Some(false));
    }
}
