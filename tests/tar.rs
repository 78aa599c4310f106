//! Builds tar archives for tests and fuzzers. It can also corrupt an archive and then repair its header checksums, so
//! that the corrupt input gets past the checksum test.

const BLOCK_BYTES: usize = 512;

fn set_header_checksum(header: &mut [u8]) {
    header[148..156].fill(b' ');
    let sum: u32 = header.iter().map(|&byte| u32::from(byte)).sum();
    header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
}

/// Recomputes the checksum of each block in `archive` that looks like a ustar header.
pub(crate) fn fix_checksums(mut archive: Vec<u8>) -> Vec<u8> {
    for item in archive.chunks_exact_mut(BLOCK_BYTES).filter(|block| block[257..].starts_with(b"ustar")) {
        set_header_checksum(item);
    }
    archive
}

/// Returns one archive entry: a ustar header, followed by `content` padded to a whole number of blocks.
pub(crate) fn entry(name: &str, type_flag: u8, link_target: &str, content: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; BLOCK_BYTES];
    let size = format!("{:011o}", content.len());
    let zero_fields = [108, 116, 136, 263, 264, 329, 337].map(|offset| (offset, "0"));
    for (offset, text) in
        [(0, name), (100, "0000755"), (124, &size), (157, link_target), (257, "ustar")].into_iter().chain(zero_fields)
    {
        bytes[offset..offset + text.len()].copy_from_slice(text.as_bytes());
    }
    bytes[156] = type_flag;
    set_header_checksum(&mut bytes);
    bytes.extend_from_slice(content);
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    bytes
}

/// Returns an archive with a directory, files, links, a device, a FIFO, PAX and GNU long-name headers, and OCI
/// whiteouts.
pub(crate) fn sample_archive() -> Vec<u8> {
    let entries = [
        ("etc/", b'5', "", ""),
        ("etc/passwd", b'0', "", "root:x:0:0::/:/program\n"),
        ("etc/h", b'1', "etc/passwd", ""),
        ("l", b'2', "etc", ""),
        ("dev/c", b'3', "", ""),
        ("tmp/p", b'6', "", ""),
        ("x", b'x', "", "12 path=a/b\n9 size=1\n"),
        ("b", b'0', "", "b"),
        ("L", b'L', "", "a/long\0"),
        ("K", b'K', "", "../l\0"),
        ("s", b'2', "s", ""),
        ("etc/.wh.h", b'0', "", ""),
        ("a/.wh..wh..opq", b'0', "", ""),
    ];
    entries
        .map(|(name, type_flag, link_target, content)| entry(name, type_flag, link_target, content.as_bytes()))
        .concat()
}

/// Applies `mutations` to `bytes`. Each mutation is four bytes: a little-endian 16-bit offset, the value to write, and
/// a byte that selects how many consecutive bytes (1 to 8) are overwritten.
pub(crate) fn corrupt(mut bytes: Vec<u8>, mutations: &[u8]) -> Vec<u8> {
    for mutation in mutations.chunks_exact(4) {
        let offset = usize::from(u16::from_le_bytes([mutation[0], mutation[1]])) % bytes.len();
        let count = usize::from(mutation[3] % 16).saturating_sub(7).max(1);
        for byte in bytes[offset..].iter_mut().take(count) {
            *byte = mutation[2];
        }
    }
    bytes
}
