//! Hostile guests: whatever a program asks, the library OS answers.

#[path = "hostile/drive.rs"]
mod drive;

/// Bytes from a seed.
fn bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u8
    };
    std::iter::repeat_with(next).take(len).collect()
}

#[test]
fn no_call_with_whatever_arguments_makes_the_library_os_panic_or_hang() {
    let guests: u64 = std::env::var("POLLUX_GUESTS").map_or(300, |guests| guests.parse().expect("a number"));
    for seed in 0..guests {
        let mut guest = bytes(seed, 20 * 400);
        guest[0] &= !1;
        println!("guest {seed}");
        drive::check(&guest);
    }
}

#[test]
fn no_damage_to_a_root_image_a_program_or_a_request_of_netlink_makes_the_library_os_panic() {
    for kind in (1..8).step_by(2) {
        assert!(drive::check(&[kind]), "without damage kind {kind} gets to its end");
        for seed in 0..400 {
            drive::check(&[vec![kind], bytes(seed, 4 + seed as usize % 40)].concat());
        }
    }
}

#[test]
fn a_segment_lies_within_the_guests_addresses_or_nowhere() {
    let end = drive::ADDRESSES_END;
    // As long as all addresses; an interpreter's at the last ones.
    for (at, word) in [(104u16, end - 0x20_0000), (256 + 80, end - 0x4000)] {
        let damage =
            (at..).zip(word.to_le_bytes()).flat_map(|(at, byte)| [at as u8, (at >> 8) as u8, byte, 0]);
        drive::check(&[13].into_iter().chain(damage).collect::<Vec<_>>());
    }
    // A program for address 0.
    drive::check(&[13, 16, 0, 2, 0, 82, 0, 0, 0]);
}
