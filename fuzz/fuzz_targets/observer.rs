//! Fuzzes guest kernel introspection with corrupt or malicious memory.
//!
//! The input is a list of edits, each an address in the fake kernel's memory and a 64-bit value. Invariants: every
//! query terminates in bounded memory, without a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_fuzz::Choices;
use pollux_observer::Kernel;
use pollux_observer::detect::Thresholds;
use pollux_observer::detect::watch::Watch;

#[path = "../../crates/observe/observer/tests/toy/mod.rs"]
mod toy;

/// The maximum number of edits per input.
const MAX_EDITS: usize = 64;

fuzz_target!(|bytes: &[u8]| {
    let mut choices = Choices(bytes);
    let mut toy = toy::FakeKernel::sample();
    let words: Vec<usize> = (0..toy.ram.len()).step_by(8).filter(|at| toy.ram[*at..at + 8] != [0; 8]).collect();
    for _ in 0..MAX_EDITS {
        if choices.0.is_empty() {
            break;
        }
        let [at, to] = [choices.u16(), choices.u16()].map(|word| words[usize::from(word) % words.len()]);
        let value = match choices.u8() {
            // A pointer to a used word, or close to one.
            selector @ 0..128 => 0xffff_ffff_8000_0000 + to as u64 + u64::from(selector % 4 * 8),
            // The value of another word.
            128..192 => u64::from_le_bytes(toy.ram[to..to + 8].try_into().unwrap()),
            selector => u64::from(choices.u16()) << (selector % 8 * 8),
        };
        toy.ram[at..at + 8].copy_from_slice(&value.to_le_bytes());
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
    for task in kernel.thread_group_leaders().iter().take(8) {
        let _ = (kernel.files(task), kernel.threads(task), kernel.stack(task), kernel.mappings(task));
        for mapping in kernel.mappings(task).iter().take(8) {
            let _ = kernel.read_process(task, mapping.start, 8192);
        }
    }
    let _ = kernel.find_process("systemd");
    let _ = (kernel.run_all_detectors(&Thresholds::default()), kernel.warnings());
    let mut watch = Watch::new(Thresholds::default(), None);
    let _ = (watch.check(&toy), watch.check(&toy));
});
