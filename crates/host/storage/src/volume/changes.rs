//! Sends an idle image to a host that has an older copy, without the extents that are equal in both.
//!
//! 1. The receiver sends the checksums of its extents, as the payloads of `Chunk`s, and then `EndOfFile`.
//! 2. The sender sends a `Chunk` for each extent with data, and then `EndOfFile`. An equal extent has no payload.
//!
//! Invariant: the older copy is only read. The caller verifies the new image, as it does after a complete transfer.

use pollux_api::{Response, wire};
use pollux_codec::resync::{BLOCK_BYTES, EXTENT_BYTES};
use rustix::fs::{SeekFrom, seek};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, Write};
use std::os::unix::fs::FileExt;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const CHECKSUMS_PER_MESSAGE: usize = 1 << 16;

/// Returns the offset of the first extent with data, from the extent at byte `offset` on.
fn next_extent(file: &File, offset: u64) -> io::Result<Option<u64>> {
    match seek(file, SeekFrom::Data(offset)) {
        Ok(start) => Ok(Some(start / EXTENT_BYTES * EXTENT_BYTES)),
        Err(rustix::io::Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn read_extent(file: &File, offset: u64) -> io::Result<Vec<u8>> {
    let len = file.metadata()?.len().saturating_sub(offset).min(EXTENT_BYTES);
    let mut data = vec![0; len as usize];
    file.read_exact_at(&mut data, offset)?;
    Ok(data)
}

/// Writes to a hole, and leaves out the blocks of zeros.
fn write_sparsely(file: &File, mut offset: u64, data: &[u8]) -> io::Result<()> {
    for block in data.chunks(BLOCK_BYTES as usize) {
        if block != [0; BLOCK_BYTES as usize] {
            file.write_all_at(block, offset)?;
        }
        offset = offset.saturating_add(BLOCK_BYTES);
    }
    Ok(())
}

/// Covers the offset too, so that a list of checksums needs no offsets.
fn checksum(seed: u64, offset: u64, data: &[u8]) -> [u8; 8] {
    xxh3_64_with_seed(data, seed ^ offset).to_le_bytes()
}

/// The receiver's older copy.
#[derive(Debug)]
pub struct OldCopy<'a> {
    file: &'a File,
    /// The sender needs it. It is random, so that a guest cannot construct extents with equal checksums.
    pub seed: u64,
    /// In ascending order.
    checksums: Vec<[u8; 8]>,
}

impl<'a> OldCopy<'a> {
    /// Reads all data of `file`. Fails after an I/O error, or with the error of `check`, which runs for each extent.
    pub fn read(file: &'a File, check: impl Fn() -> io::Result<()>) -> io::Result<Self> {
        let seed = u64::from_le_bytes(pollux_store::random::random_bytes()?);
        let mut checksums = Vec::new();
        let mut position = 0;
        while let Some(offset) = next_extent(file, position)? {
            check()?;
            checksums.push(checksum(seed, offset, &read_extent(file, offset)?));
            position = offset + EXTENT_BYTES;
        }
        checksums.sort_unstable();
        Ok(Self { file, seed, checksums })
    }

    /// Tells [`send_changes`] what this copy has. Fails if `to` does.
    pub fn send_checksums(&self, mut to: impl Write) -> io::Result<()> {
        let mut offset = 0;
        for part in self.checksums.chunks(CHECKSUMS_PER_MESSAGE) {
            let payload = part.as_flattened();
            wire::send(&mut to, &Response::Chunk { offset }, payload)?;
            offset += payload.len() as u64;
        }
        wire::send(to, &Response::EndOfFile { bytes: offset }, &[])
    }

    /// Fills the empty file `new` with the sender's image. Fails unless the transfer is complete, if this copy has changed,
    /// or with the error of `check`, which runs for each extent.
    pub fn receive(&self, new: &File, from: &mut dyn BufRead, check: impl Fn() -> io::Result<()>) -> io::Result<()> {
        loop {
            check()?;
            match wire::receive(from)? {
                (Response::Chunk { offset }, mut data) => {
                    if data.is_empty() {
                        data = self.read_again(offset)?;
                    }
                    write_sparsely(new, offset, &data)?;
                }
                (Response::EndOfFile { bytes }, _) => return new.set_len(bytes),
                (other, _) => return Err(io::Error::other(other.into_unexpected_error())),
            }
        }
    }

    fn read_again(&self, offset: u64) -> io::Result<Vec<u8>> {
        let data = read_extent(self.file, offset)?;
        if self.checksums.binary_search(&checksum(self.seed, offset, &data)).is_err() {
            return Err(io::Error::other("the older copy has changed during the transfer"));
        }
        Ok(data)
    }
}

/// Drops the checksums after the first `max_count`, which bounds the memory that a peer can take.
fn receive_checksums(from: &mut dyn BufRead, max_count: usize) -> io::Result<BTreeSet<[u8; 8]>> {
    let mut checksums = BTreeSet::new();
    loop {
        match wire::receive(from)? {
            (Response::Chunk { .. }, payload) => {
                let (received, _) = payload.as_chunks::<8>();
                checksums.extend(received.iter().copied().take(max_count - checksums.len()));
            }
            (Response::EndOfFile { .. }, _) => return Ok(checksums),
            (other, _) => return Err(io::Error::other(other.into_unexpected_error())),
        }
    }
}

/// Sends `file` to the [`OldCopy`] with this `seed`. An I/O error, or one of `check`, which runs after each read, leaves the
/// transfer incomplete.
///
/// Also fails if `from` ends or has an unexpected message before the last checksum.
pub fn send_changes(
    file: &File,
    seed: u64,
    from: &mut dyn BufRead,
    mut to: impl Write,
    check: impl Fn() -> io::Result<()>,
) -> io::Result<()> {
    let bytes = file.metadata()?.len();
    let known = receive_checksums(from, bytes.div_ceil(EXTENT_BYTES) as usize)?;
    let mut position = 0;
    while let Some(offset) = next_extent(file, position)? {
        let mut data = read_extent(file, offset)?;
        check()?;
        if known.contains(&checksum(seed, offset, &data)) {
            data.clear();
        }
        wire::send(&mut to, &Response::Chunk { offset }, &data)?;
        position = offset + EXTENT_BYTES;
    }
    check()?;
    wire::send(to, &Response::EndOfFile { bytes }, &[])
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn older_copy_receives_only_the_changed_extents() {
        let directory = tempfile::tempdir().unwrap();
        let [old, current, new] = ["old", "current", "new"].map(|name| directory.path().join(name));
        fs::write(&old, vec![1; 40 * EXTENT_BYTES as usize]).unwrap();
        fs::write(&current, vec![1; 30 * EXTENT_BYTES as usize]).unwrap();
        let source = File::options().read(true).write(true).open(&current).unwrap();
        source.write_all_at(b"changed", 3 * EXTENT_BYTES + 9).unwrap();
        source.write_all_at(b"after a hole", 50 * EXTENT_BYTES).unwrap();

        let old_file = File::open(&old).unwrap();
        let copy = OldCopy::read(&old_file, || Ok(())).unwrap();
        let mut request = Vec::new();
        copy.send_checksums(&mut request).unwrap();
        let mut response = Vec::new();
        send_changes(&source, copy.seed, &mut &request[..], &mut response, || Ok(())).unwrap();
        assert!(request.len() + response.len() < 2 * EXTENT_BYTES as usize);

        let receive = |mut bytes: &[u8]| copy.receive(&File::create(&new).unwrap(), &mut bytes, || Ok(()));
        receive(&response).unwrap();
        assert!(fs::read(&new).unwrap() == fs::read(&current).unwrap());
        assert!(receive(&response[..response.len() / 2]).is_err(), "the transfer is incomplete");
        fs::write(&old, vec![2; 40 * EXTENT_BYTES as usize]).unwrap();
        assert!(receive(&response).is_err(), "the older copy has changed");
    }
}
