//! Checks that any image is either read as a valid volume or rejected.

#[path = "anything/drive.rs"]
mod drive;
#[path = "../../../../tests/prng.rs"]
mod prng;

use pollux_volume::{BLOCK_BYTES, FileMetadata, ROOT, Record, Transaction, VolumeReader};

/// Returns a generator of pseudo-random numbers below a given bound.
fn seeded_rng(mut seed: u64) -> impl FnMut(usize) -> usize {
    move |end| prng::splitmix(&mut seed) as usize % end
}

/// Generates well-formed records over a few inodes, so that they interact.
fn random_records(rng: &mut impl FnMut(usize) -> usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    for _ in 0..rng(12) {
        let [id, directory] = [0, 0].map(|_| rng(5) as u64);
        let name = &b"abc/"[rng(4)..][..1];
        let entries = [0; 3].map(|_| (rng(140) as u64).to_le_bytes());
        let record = match rng(8) {
            6 => Record::Hole { id, pages: rng(5) as u64..[1, 90, u64::MAX][rng(3)] },
            7 => Record::Xattrs { id, xattrs: [(name.to_vec(), Vec::new())].into() },
            0 => Record::Delete { id },
            1 => Record::Unlink { directory, name },
            2 | 3 => Record::Link { directory, name, id },
            4 => Record::Blocks { id, page: rng(5) as u64, entries: &entries.as_flattened()[..rng(25)] },
            _ => {
                let mode = [0o40_755, 0o100_644, 0o120_777, 0][rng(4)];
                let meta = FileMetadata { mode, size: rng(20_000) as u64, ..FileMetadata::default() };
                Record::File { id: if rng(4) > 0 { id } else { ROOT }, kept: rng(4) as u64, meta }
            }
        };
        let mut payload = Transaction::default();
        payload.push(&record);
        bytes.extend(payload.records());
    }
    bytes
}

#[test]
fn reader_survives_random_images() {
    for seed in 0..400 {
        let mut rng = seeded_rng(seed);
        let mut bytes: Vec<u8> = (0..2 + rng(12)).map(|_| rng(256) as u8).collect();
        if seed % 2 == 0 {
            bytes[1] = 0;
            bytes.truncate(2);
            bytes.extend(random_records(&mut rng));
        }
        println!("seed {seed}");
        drive::check(&bytes);
    }
}

#[test]
fn corrupt_superblock_is_not_read_as_empty_volume() {
    // Found by fuzzing: two valid transactions, an invalid third, and one flipped bit in the second
    // superblock.
    drive::check(&[0, 0x81, 0, 0, 0, 0xd0, 1, 1, 0, 0, 0, 0, 0, 0, 4]);
}

#[test]
fn newer_version_is_rejected_despite_old_superblock() {
    let mut superblocks = drive::new_image();
    superblocks.copy_within(..16, BLOCK_BYTES as usize);
    superblocks[BLOCK_BYTES as usize + 8] += 1;
    let error =
        VolumeReader::new(superblocks.len() as u64).feed(&superblocks[..8192]).expect_err("reject the newer version");
    assert!(error.reason.contains("newer version"), "{error}");
}

#[test]
fn corrupt_log_is_not_overwritten() {
    // Found by fuzzing: data after the corruption would be replayed as part of the new log.
    drive::check(&[0, 165, 128, 0, 239, 16, 0, 239, 239, 239]);
}
