//! Fuzzes parsing and checking a disk label, the file beside a disk image that records which workload last wrote it.
//!
//! Invariants for any bytes: no panic; a label round-trips; a label that the operator overrides by name never blocks a
//! start; the image and its directory are unchanged.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_api::LabelId;
use pollux_storage::label::{self, ImageUse};
use pollux_types::Generation;
use std::path::PathBuf;

fn directory() -> PathBuf {
    pollux_fuzz::temp_dir("label")
}

fuzz_target!(|bytes: &[u8]| {
    let directory = directory();
    let image = directory.join("disk.img");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(&image, b"image").unwrap();
    std::fs::write(directory.join("disk.img.pollux"), bytes).unwrap();
    let (vm, arbiter) = ("vm", "a1");
    let starts = [
        ImageUse::Standalone,
        ImageUse::Primary { vm, generation: Generation(3), arbiter },
        ImageUse::ResyncTarget { vm, arbiter, generation: Generation(1) },
    ];
    let found = label::read(&image);
    for start in starts {
        let checked = label::check(&image, start, &[]);
        let Ok(Some(found)) = &found else {
            assert_eq!(checked.is_ok(), found.is_ok());
            continue;
        };
        if let Err(error) = checked {
            assert!(!error.to_string().is_empty());
            let name = LabelId { vm: found.vm.clone(), generation: found.generation };
            assert!(label::check(&image, start, &[name]).is_ok());
        }
    }
    if let Ok(Some(found)) = found {
        assert!(label::write(&image, &found).unwrap());
        assert_eq!(label::read(&image).unwrap(), Some(found));
    }
    assert_eq!(std::fs::read(&image).unwrap(), b"image");
    assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 2);
});
