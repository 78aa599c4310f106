//! Fuzzes the recovery of a disk image from the undo log of an interrupted resync.
//!
//! Invariants for any bytes: no panic; a recovery that succeeds removes the log, and leaves a readable label or none.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_storage::{label, undo};

const LABEL: &str = r#"{"version":1,"vm":"vm","generation":4,"arbiter":"a1","store":"","unfinished":true}"#;

fuzz_target!(|bytes: &[u8]| {
    let directory = pollux_fuzz::temp_dir("undo");
    let image = directory.join("disk.img");
    let log = directory.join("disk.img.pollux-undo");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(&image, [1; 8192]).unwrap();
    std::fs::write(directory.join("disk.img.pollux"), LABEL).unwrap();
    std::fs::write(&log, bytes).unwrap();
    if undo::recover(std::slice::from_ref(&image)).is_ok() {
        assert!(!log.exists());
        assert!(label::read(&image).is_ok());
    }
});
