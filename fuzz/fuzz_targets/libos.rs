//! Fuzzes the library OS's syscalls, root image loading and ELF loading. The included files list the invariants.
//!
//! An input with an even first byte is a list of a guest's operations.
#![no_main]

#[path = "../../crates/native/libos/tests/hostile/drive.rs"]
mod drive;
#[path = "../../tests/prng.rs"]
mod prng;
#[path = "../../crates/native/libos/tests/hostile/syscalls.rs"]
mod syscalls;

use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use syscalls::OPERATION_BYTES;

type Operation = [u8; OPERATION_BYTES];

fn operations(input: &[u8]) -> Option<&[Operation]> {
    let (first, rest) = input.split_first()?;
    (first % 2 == 0).then_some(rest.as_chunks().0)
}

/// Changes whole operations. libFuzzer's own insertions and deletions would shift all later ones.
fn mutate(operations: &mut Vec<Operation>, mut random: impl FnMut() -> usize) {
    let mut new: Operation = std::array::from_fn(|_| random() as u8);
    if operations.is_empty() {
        operations.push(new);
        return;
    }
    let index = random() % operations.len();
    match random() % 8 {
        0 => drop(operations.remove(index)),
        1 | 2 => operations[index][random() % 20] = random() as u8,
        3 | 4 => operations.insert(index + random() % 2, new),
        _ => {
            // Related syscalls are neighbors in the grammar.
            let call = u16::from_le_bytes([operations[index][1], operations[index][2]]);
            let neighbor = call.wrapping_add(random() as u16 % 17).wrapping_sub(8);
            new[1..3].copy_from_slice(&neighbor.to_le_bytes());
            operations.insert(index + random() % 2, new);
        }
    }
}

fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    let parsed = if seed % 16 == 0 { None } else { operations(&data[..size]) };
    let Some(operations) = parsed else {
        return fuzzer_mutate(data, size, max_size);
    };
    let mut operations = operations.to_vec();
    let mut state = u64::from(seed);
    // Starting the guest costs as much as dozens of operations.
    for _ in 0..1 << (seed % 5) {
        mutate(&mut operations, || prng::splitmix(&mut state) as usize);
    }
    operations.truncate((max_size - 1) / OPERATION_BYTES);
    let bytes = operations.as_flattened();
    data[1..=bytes.len()].copy_from_slice(bytes);
    1 + bytes.len()
});

fuzz_target!(|bytes: &[u8]| {
    if let Some(operations) = operations(bytes) {
        syscalls::check(operations.as_flattened());
    } else {
        drive::check(bytes);
    }
});
