//! The mark beside a disk image, which whoever has copied the image may have changed.
//!
//! Held true of any bytes: no panic; a mark that is read, written again, is read as the same; a start is let through or
//! refused, and by its own name a mark is always ignored; the image and its folder stay as they are.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_storage::label::{self, LabelName, Start};
use pollux_types::Generation;
use std::path::PathBuf;

fn folder() -> PathBuf {
    pollux_fuzz::folder("marks")
}

fuzz_target!(|bytes: &[u8]| {
    let folder = folder();
    let image = folder.join("disk.img");
    std::fs::create_dir_all(&folder).expect("room");
    std::fs::write(&image, b"image").expect("room");
    std::fs::write(folder.join("disk.img.pollux"), bytes).expect("room");
    let (vm, arbiter) = ("vm", "a1");
    let starts =
        [Start::Alone, Start::Under { vm, generation: Generation(3), arbiter }, Start::Over { vm, arbiter }];
    let found = label::read(&image);
    for start in starts {
        let checked = label::check(&image, start, &[]);
        let Ok(Some(found)) = &found else {
            assert_eq!(checked.is_ok(), found.is_ok());
            continue;
        };
        if let Err(error) = checked {
            assert!(!error.to_string().is_empty());
            let name = LabelName { vm: found.vm.clone(), generation: found.generation };
            assert!(label::check(&image, start, &[name]).is_ok());
        }
    }
    if let Ok(Some(found)) = found {
        assert!(label::write(&image, &found).expect("room"));
        assert_eq!(label::read(&image).expect("its own"), Some(found));
    }
    assert_eq!(std::fs::read(&image).expect("there"), b"image");
    assert_eq!(std::fs::read_dir(&folder).expect("there").count(), 2);
});
