//! Compares the JIT with the interpreter on generated programs. The generator and the comparison are those of
//! the JIT's randomised tests, with the fuzzer's bytes as the source of randomness.
//!
//! Invariants: no panic; both machines have identical state and step counts at every stop.
#![no_main]
#![allow(dead_code, unreachable_pub, reason = "only part of the included sources is fuzzed")]

#[path = "../../crates/vm/jit/tests/fuzz/asm.rs"]
mod asm;
#[path = "../../crates/vm/jit/tests/fuzz/boot.rs"]
mod boot;
#[path = "../../crates/vm/jit/tests/fuzz/choose.rs"]
mod choose;
#[path = "../../crates/vm/jit/tests/fuzz/duel.rs"]
mod duel;
#[path = "../../crates/vm/jit/tests/fuzz/layout.rs"]
mod layout;
#[path = "../../crates/vm/jit/tests/fuzz/numbers.rs"]
mod numbers;
#[path = "../../crates/vm/jit/tests/fuzz/privileged.rs"]
mod privileged;
#[path = "../../tests/prng.rs"]
mod prng;
#[path = "../../crates/vm/jit/tests/fuzz/program.rs"]
mod program;
#[path = "../../crates/vm/jit/tests/fuzz/straight.rs"]
mod straight;
#[path = "../../crates/vm/jit/tests/fuzz/tangled.rs"]
mod tangled;
#[path = "../../crates/vm/jit/tests/fuzz/trace.rs"]
mod trace;

/// A random number generator that returns the fuzzer's bytes first, and then a seeded sequence.
mod rng {
    use super::prng::splitmix;
    use std::cell::RefCell;

    thread_local! {
        /// The current input. Every generator starts at its first byte, so a repeated comparison gets the
        /// same program.
        pub static INPUT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    }

    pub struct Rng {
        bytes: std::vec::IntoIter<u8>,
        state: u64,
    }

    impl Rng {
        pub fn new(seed: u64) -> Self {
            Self { bytes: INPUT.with_borrow(Clone::clone).into_iter(), state: seed }
        }

        pub fn next(&mut self) -> u64 {
            let mut value = [0; 8];
            for byte in &mut value {
                match self.bytes.next() {
                    Some(next) => *byte = next,
                    None => return splitmix(&mut self.state),
                }
            }
            u64::from_le_bytes(value)
        }

        /// Returns a number below `end`. A bound of up to 256 consumes only one input byte.
        pub fn below(&mut self, end: u64) -> u64 {
            match self.bytes.next() {
                Some(byte) if end <= 256 => u64::from(byte) % end.max(1),
                Some(_) => self.next() % end,
                None => splitmix(&mut self.state) % end.max(1),
            }
        }
    }
}

use boot::PrivilegeMode;
use duel::{RunConfig, run_seed};
use libfuzzer_sys::fuzz_target;

/// The number of instructions per comparison.
const STEPS: u64 = 2000;

fuzz_target!(|bytes: &[u8]| {
    let (selector, rest) = bytes.split_first().unwrap_or((&0, &[]));
    rng::INPUT.set(rest.to_vec());
    let privilege =
        [PrivilegeMode::Machine, PrivilegeMode::Supervisor, PrivilegeMode::User][usize::from(selector >> 2) % 3];
    let plan = RunConfig { privilege, harts: if selector & 3 == 3 { 3 } else { 1 }, steps: STEPS, clear_caches: false };
    if let Err(report) = run_seed(u64::from(*selector), plan) {
        panic!("{report}");
    }
});
