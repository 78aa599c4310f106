//! Checks that the library OS survives arbitrary guest behavior.

#[path = "hostile/drive.rs"]
mod drive;
#[path = "hostile/syscalls.rs"]
mod syscalls;

use pollux_libos::{SYSCALLS, Support};

/// Returns pseudo-random bytes.
fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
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
fn random_syscalls_never_panic_or_hang() {
    let guests: u64 = std::env::var("POLLUX_GUESTS").map_or(30, |guests| guests.parse().expect("parse POLLUX_GUESTS"));
    for seed in 0..guests {
        println!("guest {seed}");
        syscalls::check(&random_bytes(seed, 400 * syscalls::OPERATION_BYTES));
    }
}

#[test]
fn grammar_describes_every_implemented_syscall() {
    let is_described =
        |name: &&str| syscalls::grammar::GRAMMAR.sequences.iter().flatten().any(|call| call.name == *name);
    let implemented = SYSCALLS.iter().filter(|info| !matches!(info.support, Support::Refused(..)));
    let missing = Vec::from_iter(implemented.map(|info| info.name()).filter(|name| !is_described(name)));
    assert!(missing.is_empty(), "hostile/syscalls.txt lacks {missing:?}");
}

#[test]
fn random_agent_requests_never_panic_or_hang() {
    for seed in 0..200 {
        println!("seed {seed}");
        drive::check(&[vec![drive::AGENT_CASE], random_bytes(seed, 6 * 200)].concat());
    }
}

#[test]
fn corrupt_inputs_never_panic() {
    for kind in [1, 3, 5, 7, drive::FILTER_CASE] {
        assert!(drive::check(&[kind]), "unmodified input of kind {kind} must be accepted");
        for seed in 0..400 {
            drive::check(&[vec![kind], random_bytes(seed, 4 + seed as usize % 40)].concat());
        }
    }
}

#[test]
fn elf_segments_stay_within_guest_addresses() {
    let end = drive::ADDRESSES_END;
    // A segment that spans the address space, and an interpreter segment at its very end.
    for (at, word) in [(104u16, end - 0x20_0000), (256 + 80, end - 0x4000)] {
        let mutations = (at..).zip(word.to_le_bytes()).flat_map(|(at, byte)| [at as u8, (at >> 8) as u8, byte, 0]);
        drive::check(&[13].into_iter().chain(mutations).collect::<Vec<_>>());
    }
    // A program linked at address 0.
    drive::check(&[13, 16, 0, 2, 0, 82, 0, 0, 0]);
}
