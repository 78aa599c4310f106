//! Fuzzes both ends of the transfer of a volume to a host that has an older copy.
//!
//! Invariants for any bytes: no panic; the older copy does not change; a sender that accepts them as checksums sends a
//! stream from which the receiver gets the sender's image.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_storage::volume::{OldCopy, send_changes};
use std::fs::{self, File};

const IMAGE: [u8; 8192] = [1; 8192];

/// Returns whether the receiver accepts `bytes`.
fn check(bytes: &[u8]) -> bool {
    let directory = pollux_fuzz::temp_dir("volume_changes");
    let old = directory.join("old.img");
    let new = directory.join("new.img");
    fs::create_dir_all(&directory).unwrap();
    fs::write(&old, IMAGE).unwrap();
    let file = File::options().read(true).write(true).open(&old).unwrap();
    let copy = OldCopy::read(&file, || Ok(())).unwrap();
    let receive = |mut stream: &[u8]| copy.receive(&File::create(&new).unwrap(), &mut stream, || Ok(()));

    let is_accepted = receive(bytes).is_ok();
    assert!(fs::read(&old).unwrap() == IMAGE);

    let mut response = Vec::new();
    if send_changes(&file, copy.seed, &mut &bytes[..], &mut response, || Ok(())).is_ok() {
        receive(&response).unwrap();
        assert!(fs::read(&new).unwrap() == IMAGE);
    }
    is_accepted
}

fuzz_target!(init: pollux_fuzz::check_seeds("volume_changes", check), |bytes: &[u8]| {
    check(bytes);
});
