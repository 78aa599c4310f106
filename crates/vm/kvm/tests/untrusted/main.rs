//! Tests the snapshot and checkpoint formats, without KVM.
#![cfg(target_arch = "x86_64")]

mod exercise;

use exercise::{SAMPLE, exercise, restore, snapshot};
use xxhash_rust::xxh3::xxh3_128;

#[test]
fn x86_snapshot_format_is_unchanged() {
    assert!(snapshot(&mut restore(SAMPLE).unwrap()) == SAMPLE);
    assert!(restore(&SAMPLE[..SAMPLE.len() - 1]).is_err());
}

#[test]
fn damaged_x86_state_is_rejected_or_usable() {
    let is_accepted = |seed: &usize| {
        let input = &xxh3_128(&seed.to_le_bytes()).to_le_bytes()[..5 + seed % 8];
        std::panic::catch_unwind(|| exercise(input)).unwrap_or_else(|_| panic!("seed {seed} fails"))
    };
    assert!((100..900).contains(&(0..1000).filter(is_accepted).count()));
}
