//! Fuzzes restoring a VM snapshot from a file or a peer, and running the restored machine.
//!
//! Invariants for any bytes, with and without repaired checksums: no panic while the machine is restored or runs; a
//! restored machine survives a snapshot round trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_codec::snapshot;
use pollux_fuzz::exercise::run_briefly;
use pollux_fuzz::fix_checksums;
use pollux_riscv::RiscvMachine;

/// Larger machines are skipped, because their allocation slows the fuzzer.
const MAX_RAM_BYTES: u64 = 8 << 20;

/// Returns the RAM size, which is the first number of the configuration section.
fn ram_bytes(bytes: &[u8]) -> Option<u64> {
    let sections = snapshot::decode(bytes).ok()?;
    let config = sections.iter().find(|section| section.0 == 0xff00)?;
    pollux_codec::varint::Cursor::new(config.2).varint()
}

fn check(bytes: &[u8]) {
    if ram_bytes(bytes).is_some_and(|ram| ram > MAX_RAM_BYTES) {
        return;
    }
    let Ok(mut machine) = RiscvMachine::restore(bytes) else { return };
    let saved = machine.snapshot();
    let restored = RiscvMachine::restore(&saved).expect("restore the machine's own snapshot");
    assert!(saved == restored.snapshot(), "the snapshot does not round-trip");
    run_briefly(&mut machine);
    RiscvMachine::restore(&machine.snapshot()).expect("restore the machine's own snapshot");
}

fuzz_target!(init: pollux_fuzz::check_seeds("snapshot", |seed| RiscvMachine::restore(seed).is_ok()), |bytes: &[u8]| {
    check(bytes);
    let mut sealed = bytes.to_vec();
    fix_checksums::snapshot(&mut sealed);
    check(&sealed);
});
