//! Archives for fuzzers: a good one to begin with, damage to it, and checksums that are right all the same.

const BLOCK: usize = 512;

fn seal(header: &mut [u8]) {
    header[148..156].fill(b' ');
    let sum: u32 = header.iter().map(|&byte| u32::from(byte)).sum();
    header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
}

/// With the checksum of each block put right that looks like a header.
pub(crate) fn sealed(mut archive: Vec<u8>) -> Vec<u8> {
    archive.chunks_exact_mut(BLOCK).filter(|block| block[257..].starts_with(b"ustar")).for_each(seal);
    archive
}

pub(crate) fn entry(name: &str, kind: u8, link: &str, content: &[u8]) -> Vec<u8> {
    let (mut bytes, size) = (vec![0; BLOCK], format!("{:011o}", content.len()));
    let zeros = [108, 116, 136, 263, 264, 329, 337].map(|at| (at, "0"));
    for (at, text) in [(0, name), (100, "0000755"), (124, &size), (157, link), (257, "ustar")].into_iter().chain(zeros)
    {
        bytes[at..at + text.len()].copy_from_slice(text.as_bytes());
    }
    bytes[156] = kind;
    seal(&mut bytes);
    bytes.extend_from_slice(content);
    bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    bytes
}

/// An entry of each kind.
pub(crate) fn all_kinds() -> Vec<u8> {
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
    entries.map(|(name, kind, link, content)| entry(name, kind, link, content.as_bytes())).concat()
}

/// Each four bytes of `damage` are a place, a value, and how many bytes get it.
pub(crate) fn damaged(mut good: Vec<u8>, damage: &[u8]) -> Vec<u8> {
    for one in damage.chunks_exact(4) {
        let at = usize::from(u16::from_le_bytes([one[0], one[1]])) % good.len();
        let count = usize::from(one[3] % 16).saturating_sub(7).max(1);
        good[at..].iter_mut().take(count).for_each(|byte| *byte = one[2]);
    }
    good
}
