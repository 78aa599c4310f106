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
    for kind in (1..16).step_by(2) {
        assert!(drive::check(&[kind]), "without damage kind {kind} gets to its end");
        for seed in 0..200 {
            drive::check(&[vec![kind], bytes(seed, 4 + seed as usize % 40)].concat());
        }
    }
}
