//! Whatever an image holds, it is read as a volume or refused.

#[path = "anything/drive.rs"]
mod drive;

use pollux_volume::{BLOCK_BYTES, IMAGE_BYTES_MIN, Meta, Payload, ROOT, Reader, Record, new_heads};

/// Numbers from a seed.
fn dice(seed: u64) -> impl FnMut(usize) -> usize {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    move |end| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 33) as usize % end
    }
}

/// Records that are some, of few files, so that they meet.
fn records(draw: &mut impl FnMut(usize) -> usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    for _ in 0..draw(12) {
        let [id, folder] = [0, 0].map(|_| draw(5) as u64);
        let name = &b"abc/"[draw(4)..][..1];
        let record = match draw(6) {
            0 => Record::Gone { id },
            1 => Record::NoName { folder, name },
            2 | 3 => Record::Name { folder, name, id },
            4 => Record::Data { id, offset: draw(20_000) as u64, bytes: &[7; 5000][..draw(5000)] },
            _ => {
                let mode = [0o40_755, 0o100_644, 0o120_777, 0][draw(4)];
                let meta = Meta { mode, size: draw(20_000) as u64, ..Meta::default() };
                Record::File { id: if draw(4) > 0 { id } else { ROOT }, kept: draw(9000) as u64, meta }
            }
        };
        let mut payload = Payload::default();
        payload.push(&record);
        bytes.extend(payload.records());
    }
    bytes
}

#[test]
fn no_image_makes_the_reader_panic_or_take_more_than_it_may() {
    for seed in 0..400 {
        let mut draw = dice(seed);
        let mut bytes: Vec<u8> = (0..2 + draw(12)).map(|_| draw(256) as u8).collect();
        if seed % 2 == 0 {
            bytes[1] = 0;
            bytes.truncate(2);
            bytes.extend(records(&mut draw));
        }
        println!("seed {seed}");
        drive::check(&bytes);
    }
}

#[test]
fn a_volume_whose_newer_head_is_damaged_is_not_taken_for_an_empty_one() {
    // Two transactions, a third that is none, and one bit of the second head; found by the fuzz target.
    drive::check(&[0, 0x81, 0, 0, 0, 0xd0, 1, 1, 0, 0, 0, 0, 0, 0, 4]);
}

#[test]
fn a_volume_that_a_newer_version_has_written_to_is_refused_though_an_old_head_is_left() {
    let mut heads = new_heads(IMAGE_BYTES_MIN);
    heads.copy_within(..16, BLOCK_BYTES as usize);
    heads[BLOCK_BYTES as usize + 8] += 1;
    let refused = Reader::new(IMAGE_BYTES_MIN, 1).take(&heads).expect_err("it is newer");
    assert!(refused.what.contains("newer version"), "{refused}");
}

#[test]
fn a_log_whose_newer_head_and_beginning_are_damaged_is_not_written_over() {
    // What lay behind the damage would be read again as a part of the new log; found by the fuzz target.
    drive::check(&[0, 165, 128, 0, 239, 16, 0, 239, 239, 239]);
}
