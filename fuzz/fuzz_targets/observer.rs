//! Whoever looks into a guest whose kernel lies.
//!
//! Input: lies, each a place in the toy kernel's memory and a word that is written there. Held true: every view ends,
//! without a panic, in bounded memory.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_fuzz::Choices;
use pollux_observer::Kernel;
use pollux_observer::detect::Thresholds;
use pollux_observer::detect::watch::Watch;

#[path = "../../crates/debug/observer/tests/toy/mod.rs"]
mod toy;

/// Lies in one kernel.
const LIES_MAX: usize = 64;

fuzz_target!(|bytes: &[u8]| {
    let mut choices = Choices(bytes);
    let mut toy = toy::Toy::guest();
    let words: Vec<usize> =
        (0..toy.ram.len()).step_by(8).filter(|at| toy.ram[*at..at + 8] != [0; 8]).collect();
    for _ in 0..LIES_MAX {
        if choices.0.is_empty() {
            break;
        }
        let [at, to] = [choices.u16(), choices.u16()].map(|word| words[usize::from(word) % words.len()]);
        let lie = match choices.u8() {
            // A pointer to somewhere that means something, or near it.
            how @ 0..128 => 0xffff_ffff_8000_0000 + to as u64 + u64::from(how % 4 * 8),
            // What stands elsewhere.
            128..192 => u64::from_le_bytes(toy.ram[to..to + 8].try_into().unwrap()),
            how => u64::from(choices.u16()) << (how % 8 * 8),
        };
        toy.ram[at..at + 8].copy_from_slice(&lie.to_le_bytes());
    }
    let Ok(kernel) = Kernel::open(&toy) else { return };
    let _ = (
        kernel.processes(),
        kernel.log(),
        kernel.modules(),
        kernel.mounts(),
        ["version", "cmdline", "1/environ", "1/status"].map(|file| kernel.proc_file(file)),
        kernel.sockets(),
        kernel.system(),
    );
    for task in kernel.leaders().iter().take(8) {
        let _ = (kernel.files(task), kernel.threads(task), kernel.stack(task), kernel.mappings(task));
    }
    let _ = (kernel.check(&Thresholds::default()), kernel.doubts());
    let mut watch = Watch::new(Thresholds::default(), None);
    let _ = (watch.look(&toy), watch.look(&toy));
});
