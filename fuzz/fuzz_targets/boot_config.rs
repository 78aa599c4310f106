//! Fuzzes what `pollux image import` parses in a disk's files: the configurations of extlinux and GRUB, the names of
//! the kernels, and a kernel's header.
//!
//! Invariants: no panic; the paths of an entry come from the input; the command line is one line.
#![no_main]

#[path = "../../crates/host/image/src/bootconfig.rs"]
mod bootconfig;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = pollux_image::Architecture::of_kernel(bytes);
    let text = String::from_utf8_lossy(bytes);
    let names = Vec::from_iter(text.lines().map(str::to_owned));
    let entries =
        [bootconfig::parse_extlinux(&text), bootconfig::parse_grub(&text), bootconfig::newest_kernel(&names, "")];
    for entry in entries.into_iter().flatten() {
        for path in entry.initrd.iter().chain([&entry.kernel]) {
            assert!(text.contains(path.trim_start_matches('/')), "{entry:?}");
        }
        assert!(!entry.command_line.contains('\n'), "{entry:?}");
    }
});
