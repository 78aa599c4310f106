//! The snapshot container: a fixed header followed by sections of machine state.
//!
//! Invariant: corruption and unsupported versions are detected before any content is used. Magic, version and
//! length come first, at fixed offsets. Each section has one CRC32C for its header and one for its content.
//!
//! A snapshot can be written ([`header`], [`section_header`]) and read ([`Reader`]) as a stream.
//!
//! See `docs/internals/wire.md` for the layout. The machine interprets the sections: it checks their versions
//! and treats an unknown section as an error (see `snapshot` in `pollux-riscv`).

mod reader;

use crate::crc::{Crc32c, crc32c};
use crate::varint::Cursor;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::Hint;
pub use reader::{Item, Reader};

/// The first eight bytes of every snapshot.
pub const MAGIC: [u8; 8] = *b"POLLUXSN";
/// The version of the container that this build writes, and the only one it reads.
pub const FORMAT_VERSION: u16 = 1;
/// Size of the container header in bytes.
pub const HEADER_BYTES: usize = 28;
/// Size of a section header in bytes.
pub const SECTION_HEADER_BYTES: usize = 20;

/// Why a snapshot was rejected. Offsets are in bytes from the start of the snapshot.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ContainerError {
    /// The magic does not match.
    #[error("not a Pollux snapshot (starts with {found:02x?})")]
    NotASnapshot {
        /// Up to eight leading bytes.
        found: Vec<u8>,
    },
    /// The container version is not supported.
    #[error("unsupported snapshot format version {found} (this build reads version {FORMAT_VERSION})")]
    UnknownFormat { found: u16 },
    /// The snapshot is shorter than its header specifies.
    #[error("snapshot is truncated at byte {at} of {expected}")]
    Truncated {
        /// Actual length.
        at: u64,
        /// Expected length.
        expected: u64,
    },
    /// Bytes follow the end of the snapshot.
    #[error("{extra} trailing bytes after the end of the snapshot at byte {at}")]
    TrailingBytes {
        /// Offset of the end.
        at: u64,
        /// Number of trailing bytes.
        extra: u64,
    },
    /// The container header is corrupt.
    #[error("checksum mismatch in the snapshot header (bytes 0 to 27)")]
    HeaderCorrupt,
    /// A section header is corrupt or inconsistent with the container.
    #[error("corrupt snapshot section at byte {at}: {reason}")]
    SectionCorrupt {
        /// Offset of the section.
        at: u64,
        reason: &'static str,
    },
    /// The content of a section is corrupt.
    #[error("checksum mismatch in section {kind:#06x} at byte {at} of the snapshot")]
    Checksum {
        kind: u16,
        /// Offset of the content.
        at: u64,
    },
    /// Two sections have the same kind.
    #[error("duplicate snapshot section {kind:#06x}")]
    Duplicate { kind: u16 },
}

impl Hint for ContainerError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotASnapshot { .. } => Some("check the file path".into()),
            Self::UnknownFormat { .. } => Some("use the version of Pollux that wrote the snapshot".into()),
            Self::Truncated { .. } | Self::HeaderCorrupt | Self::SectionCorrupt { .. } | Self::Checksum { .. } => {
                Some("copy the snapshot again".into())
            }
            _ => None,
        }
    }
}

/// A section: (kind, version, content).
pub type Section<'a> = (u16, u16, &'a [u8]);

/// Encodes sections as a container. Each kind must occur only once, or the snapshot cannot be read.
#[must_use]
pub fn encode<'a>(sections: impl IntoIterator<Item = Section<'a>>) -> Vec<u8> {
    let mut writer = Writer::default();
    for (kind, version, bytes) in sections {
        writer.section(kind, version, |out| out.extend_from_slice(bytes));
    }
    writer.finish()
}

/// Returns the header of a container with `total` bytes and `sections` sections.
#[must_use]
pub fn header(total: u64, sections: u32) -> [u8; HEADER_BYTES] {
    let mut out = [0; HEADER_BYTES];
    out[0..8].copy_from_slice(&MAGIC);
    out[8..10].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
    // Bytes 10 and 11 are reserved and zero.
    out[12..20].copy_from_slice(&total.to_le_bytes());
    out[20..24].copy_from_slice(&sections.to_le_bytes());
    let crc = crc32c(&out[..HEADER_BYTES - 4]);
    out[24..28].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Returns the header of a section whose content has `len` bytes and CRC32C `crc`.
#[must_use]
pub fn section_header(kind: u16, version: u16, len: u64, crc: u32) -> [u8; SECTION_HEADER_BYTES] {
    let mut out = [0; SECTION_HEADER_BYTES];
    out[0..2].copy_from_slice(&kind.to_le_bytes());
    out[2..4].copy_from_slice(&version.to_le_bytes());
    out[4..12].copy_from_slice(&len.to_le_bytes());
    out[12..16].copy_from_slice(&crc.to_le_bytes());
    let header_crc = crc32c(&out[..SECTION_HEADER_BYTES - 4]);
    out[16..20].copy_from_slice(&header_crc.to_le_bytes());
    out
}

/// Accumulates the length and checksum of a section. A streaming writer needs both before it emits the
/// content.
#[derive(Clone, Debug, Default)]
pub struct SectionChecksum {
    len: u64,
    checksum: Crc32c,
}

impl SectionChecksum {
    /// Adds the next chunk of content.
    pub fn add(&mut self, bytes: &[u8]) {
        self.len += bytes.len() as u64;
        self.checksum.update(bytes);
    }

    /// Returns the number of bytes added.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether no bytes were added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the section header for the added content.
    #[must_use]
    pub fn header(&self, kind: u16, version: u16) -> [u8; SECTION_HEADER_BYTES] {
        section_header(kind, version, self.len, self.checksum.clone().finish())
    }
}

/// Builds a container in one buffer, section by section.
#[derive(Debug)]
pub struct Writer {
    out: Vec<u8>,
    count: u32,
}

impl Default for Writer {
    fn default() -> Self {
        Self { out: alloc::vec![0; HEADER_BYTES], count: 0 }
    }
}

impl Writer {
    /// Appends a section. The `content` callback appends the section's bytes to the buffer. Each kind must occur only
    /// once.
    pub fn section(&mut self, kind: u16, version: u16, content: impl FnOnce(&mut Vec<u8>)) {
        let start = self.out.len();
        let content_start = start + SECTION_HEADER_BYTES;
        self.out.resize(content_start, 0);
        content(&mut self.out);
        let bytes = &self.out[content_start..];
        let header = section_header(kind, version, bytes.len() as u64, crc32c(bytes));
        self.out[start..content_start].copy_from_slice(&header);
        self.count += 1;
    }

    /// Writes the header and returns the container.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        let Self { mut out, count } = self;
        let header = header(out.len() as u64, count);
        out[..HEADER_BYTES].copy_from_slice(&header);
        out
    }
}

/// Verifies all checksums and returns the sections in file order.
///
/// Fails with a [`ContainerError`] unless `snapshot` is exactly one intact snapshot of this format version, with at
/// most one section of each kind.
pub fn decode(snapshot: &[u8]) -> Result<Vec<Section<'_>>, ContainerError> {
    let count = check_header(snapshot)?;
    let mut cursor = Cursor::new(snapshot);
    let mut sections: Vec<Section<'_>> = Vec::new();
    // `check_header` has verified that the header is present.
    cursor.take(HEADER_BYTES);
    while cursor.remaining() > 0 {
        let section = next_section(&mut cursor)?;
        if sections.iter().any(|other| other.0 == section.0) {
            return Err(ContainerError::Duplicate { kind: section.0 });
        }
        if sections.len() as u64 >= u64::from(count) {
            let at = (cursor.position() - section.2.len() - SECTION_HEADER_BYTES) as u64;
            return Err(ContainerError::SectionCorrupt { at, reason: "more sections than the header specifies" });
        }
        sections.push(section);
    }
    if sections.len() as u64 != u64::from(count) {
        let at = snapshot.len() as u64;
        return Err(ContainerError::SectionCorrupt { at, reason: "fewer sections than the header specifies" });
    }
    Ok(sections)
}

/// Checks the header of a complete snapshot and returns its section count.
fn check_header(snapshot: &[u8]) -> Result<u32, ContainerError> {
    let len = snapshot.len() as u64;
    let (total, count) = parse_header(snapshot)?;
    if total > len {
        return Err(ContainerError::Truncated { at: len, expected: total });
    }
    if total < len {
        return Err(ContainerError::TrailingBytes { at: total, extra: len - total });
    }
    Ok(count)
}

/// Returns the total length and the section count from the header at the start of `bytes`.
fn parse_header(bytes: &[u8]) -> Result<(u64, u32), ContainerError> {
    let len = bytes.len() as u64;
    let magic = &bytes[..bytes.len().min(MAGIC.len())];
    if magic != &MAGIC[..magic.len()] || magic.is_empty() {
        return Err(ContainerError::NotASnapshot { found: magic.to_vec() });
    }
    let truncated = ContainerError::Truncated { at: len, expected: HEADER_BYTES as u64 };
    let mut cursor = Cursor::new(bytes);
    let version = cursor.take(MAGIC.len()).and_then(|_| cursor.u16()).ok_or_else(|| truncated.clone())?;
    if version != FORMAT_VERSION {
        return Err(ContainerError::UnknownFormat { found: version });
    }
    let mut fields = || Some((cursor.u16()?, cursor.u64()?, cursor.u32()?, cursor.u32()?));
    let (reserved, total, count, crc) = fields().ok_or(truncated)?;
    if crc32c(&bytes[..HEADER_BYTES - 4]) != crc || reserved != 0 || total < HEADER_BYTES as u64 {
        return Err(ContainerError::HeaderCorrupt);
    }
    Ok((total, count))
}

/// Parses the header of the section at offset `at`. Returns the kind, version, content length and content
/// checksum.
fn parse_section_header(header: &[u8], at: u64) -> Result<(u16, u16, u64, u32), ContainerError> {
    let corrupt = |reason| ContainerError::SectionCorrupt { at, reason };
    let mut fields = Cursor::new(header);
    let mut parse = || Some((fields.u16()?, fields.u16()?, fields.u64()?, fields.u32()?, fields.u32()?));
    let (kind, version, len, crc, header_crc) = parse().ok_or(corrupt("truncated header"))?;
    if crc32c(&header[..SECTION_HEADER_BYTES - 4]) != header_crc {
        return Err(corrupt("header checksum mismatch"));
    }
    Ok((kind, version, len, crc))
}

fn next_section<'a>(cursor: &mut Cursor<'a>) -> Result<Section<'a>, ContainerError> {
    let at = cursor.position() as u64;
    let corrupt = |reason| ContainerError::SectionCorrupt { at, reason };
    let header = cursor.take(SECTION_HEADER_BYTES).ok_or(corrupt("truncated header"))?;
    let (kind, version, len, crc) = parse_section_header(header, at)?;
    let content_at = cursor.position() as u64;
    let len = usize::try_from(len).map_err(|_| corrupt("content extends past the end of the snapshot"))?;
    let bytes = cursor.take(len).ok_or(corrupt("content extends past the end of the snapshot"))?;
    if crc32c(bytes) != crc {
        return Err(ContainerError::Checksum { kind, at: content_at });
    }
    Ok((kind, version, bytes))
}
