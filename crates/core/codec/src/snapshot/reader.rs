//! Streaming reader for snapshot containers.
//!
//! Invariant: a section header is verified before it is reported. Section content is unverified until
//! [`Item::End`]. The reader buffers only the current header.

use super::{ContainerError, HEADER_BYTES, MAGIC, SECTION_HEADER_BYTES, parse_header, parse_section_header};
use crate::crc::Crc32c;
use alloc::vec::Vec;

/// The next element of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Item<'a> {
    /// The start of a section.
    Begin {
        kind: u16,
        /// Format version of the section.
        version: u16,
        /// Content length in bytes.
        len: u64,
    },
    /// The next chunk of the section's content.
    Content(&'a [u8]),
    /// The end of the section. Its checksum matches.
    End,
}

/// The element that the reader is parsing.
#[derive(Debug)]
enum Stage {
    Header,
    Sections,
    Content {
        kind: u16,
        /// Offset of the content.
        at: u64,
        remaining: u64,
        checksum: Crc32c,
        expected_crc: u32,
    },
}

/// Incremental snapshot parser.
#[derive(Debug)]
pub struct Reader {
    stage: Stage,
    /// The bytes received so far of an incomplete header.
    partial_header: Vec<u8>,
    /// Number of bytes consumed.
    position: u64,
    total_bytes: u64,
    section_count: u32,
    kinds_read: Vec<u16>,
}

impl Default for Reader {
    fn default() -> Self {
        Self {
            stage: Stage::Header,
            partial_header: Vec::new(),
            position: 0,
            total_bytes: 0,
            section_count: 0,
            kinds_read: Vec::new(),
        }
    }
}

impl Reader {
    /// Consumes the next item from the front of `bytes`. Returns `None` if more input is needed. Do not call
    /// it again after an error.
    ///
    /// Fails as soon as the input shows that it is not one intact snapshot of this format version. A wrong checksum is
    /// reported only after the section's content has been returned.
    pub fn next<'a>(&mut self, bytes: &mut &'a [u8]) -> Result<Option<Item<'a>>, ContainerError> {
        if let Stage::Header = self.stage {
            if !self.fill_header(bytes, HEADER_BYTES) {
                let magic_len = self.partial_header.len().min(MAGIC.len());
                let bad_magic = self.partial_header[..magic_len] != MAGIC[..magic_len];
                return if bad_magic { parse_header(&self.partial_header).map(|_| None) } else { Ok(None) };
            }
            (self.total_bytes, self.section_count) = parse_header(&self.partial_header)?;
            self.partial_header.clear();
            self.stage = Stage::Sections;
        }
        match self.stage {
            Stage::Content { .. } => self.next_content(bytes),
            _ => self.next_section(bytes),
        }
    }

    fn next_section<'a>(&mut self, bytes: &mut &'a [u8]) -> Result<Option<Item<'a>>, ContainerError> {
        let start = self.position - self.partial_header.len() as u64;
        let corrupt = |reason| ContainerError::SectionCorrupt { at: start, reason };
        let remaining = self.total_bytes.saturating_sub(start);
        if remaining == 0 {
            if self.kinds_read.len() as u64 != u64::from(self.section_count) {
                return Err(corrupt("fewer sections than the header specifies"));
            }
            let extra = bytes.len() as u64;
            return if extra == 0 { Ok(None) } else { Err(ContainerError::TrailingBytes { at: start, extra }) };
        }
        if remaining < SECTION_HEADER_BYTES as u64 {
            return Err(corrupt("truncated header"));
        }
        if !self.fill_header(bytes, SECTION_HEADER_BYTES) {
            return Ok(None);
        }
        let (kind, version, len, expected_crc) = parse_section_header(&self.partial_header, start)?;
        self.partial_header.clear();
        if len > self.total_bytes.saturating_sub(self.position) {
            return Err(corrupt("content extends past the end of the snapshot"));
        }
        if self.kinds_read.contains(&kind) {
            return Err(ContainerError::Duplicate { kind });
        }
        if self.kinds_read.len() as u64 >= u64::from(self.section_count) {
            return Err(corrupt("more sections than the header specifies"));
        }
        self.kinds_read.push(kind);
        self.stage = Stage::Content { kind, at: self.position, remaining: len, checksum: Crc32c::new(), expected_crc };
        Ok(Some(Item::Begin { kind, version, len }))
    }

    fn next_content<'a>(&mut self, bytes: &mut &'a [u8]) -> Result<Option<Item<'a>>, ContainerError> {
        let Stage::Content { kind, at, remaining, checksum, expected_crc } = &mut self.stage else { return Ok(None) };
        if *remaining == 0 {
            if core::mem::take(checksum).finish() != *expected_crc {
                return Err(ContainerError::Checksum { kind: *kind, at: *at });
            }
            self.stage = Stage::Sections;
            return Ok(Some(Item::End));
        }
        let len = usize::try_from(*remaining).unwrap_or(usize::MAX).min(bytes.len());
        if len == 0 {
            return Ok(None);
        }
        let (content, rest) = bytes.split_at(len);
        *bytes = rest;
        checksum.update(content);
        *remaining -= len as u64;
        self.position += len as u64;
        Ok(Some(Item::Content(content)))
    }

    /// Fills `partial_header` from `bytes` up to `len` bytes. Returns whether it is complete.
    fn fill_header(&mut self, bytes: &mut &[u8], len: usize) -> bool {
        let missing = len.saturating_sub(self.partial_header.len()).min(bytes.len());
        let (head, rest) = bytes.split_at(missing);
        *bytes = rest;
        self.partial_header.extend_from_slice(head);
        self.position += missing as u64;
        self.partial_header.len() == len
    }

    /// Checks that the snapshot was complete. Call this after all input has been read.
    ///
    /// Fails with `Truncated` if bytes are missing, with `SectionCorrupt` if a section is, and with `NotASnapshot` if
    /// there was no input.
    pub fn finish(&self) -> Result<(), ContainerError> {
        if let Stage::Header = self.stage {
            parse_header(&self.partial_header)?;
        }
        if self.position < self.total_bytes {
            return Err(ContainerError::Truncated { at: self.position, expected: self.total_bytes });
        }
        match self.stage {
            Stage::Sections if self.kinds_read.len() as u64 == u64::from(self.section_count) => Ok(()),
            _ => Err(ContainerError::SectionCorrupt {
                at: self.position,
                reason: "fewer sections than the header specifies",
            }),
        }
    }
}
