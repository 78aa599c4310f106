//! SHA-256 digests (FIPS 180-4) of files and streams, as 64 lowercase hexadecimal digits.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

const BUFFER_BYTES: usize = 1 << 20;

/// Returns the digest of a file.
///
/// Fails if the file cannot be opened or read.
pub fn file_digest(path: &Path) -> io::Result<String> {
    copy_with_digest(File::open(path)?, io::sink())
}

/// Returns the digest of `bytes`.
#[must_use]
pub fn digest(bytes: &[u8]) -> String {
    to_hex(ring::digest::digest(&ring::digest::SHA256, bytes))
}

/// Copies `from` to `to`, and returns the digest of the bytes.
///
/// Fails with the first error of `from` or `to`, except `Interrupted`. `to` may then have a part of the bytes.
pub fn copy_with_digest(mut from: impl Read, mut to: impl Write) -> io::Result<String> {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read = match from.read(&mut buffer) {
            Ok(0) => break,
            // An authenticated stream reports this whenever only part of a TLS record has arrived.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        context.update(&buffer[..read]);
        to.write_all(&buffer[..read])?;
    }
    Ok(to_hex(context.finish()))
}

fn to_hex(digest: ring::digest::Digest) -> String {
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_match_the_example_of_the_standard() {
        let expected = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let mut copy = Vec::new();
        assert_eq!(copy_with_digest(b"a".chain(&b"bc"[..]), &mut copy).expect("copy the bytes"), expected);
        assert_eq!(copy, b"abc");
        assert_eq!(digest(b"abc"), expected);
    }
}
