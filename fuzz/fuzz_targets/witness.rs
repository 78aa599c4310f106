//! What anybody who reaches a witness may ask it, on a real folder.
//!
//! Held true of any questions: no panic; nothing is written outside the folder; what was claimed is neither lost nor given
//! again, whatever is asked in between (but to forget the VM); and an entry that is there can be read.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_arbiter::registry::Registry;
use pollux_arbiter::{Claim, Decision, Secret};
use pollux_store::FileArbiter;
use pollux_store::witness::answer_bytes;
use pollux_types::Generation;
use std::path::PathBuf;

fn claim(holder: &str) -> Claim {
    let (generation, secret) = (Generation(1), Secret([1; 32]));
    // No question of the fuzzer's can forget it: it does not come to this name.
    Claim { vm: "nobody-guesses-this-name".into(), generation, holder: holder.into(), after: None, secret }
}

fn folder() -> PathBuf {
    pollux_fuzz::folder("witness")
}

fuzz_target!(|bytes: &[u8]| {
    let (parent, folder) = (folder(), folder().join("claims"));
    let _ = std::fs::remove_dir_all(&parent);
    FileArbiter::init(&folder).expect("room");
    let mut arbiter = FileArbiter::open(&folder).expect("usable");
    assert_eq!(arbiter.claim(&claim("a")).expect("reachable"), Decision::Won);
    // Frames, one after the other; a length that is too long ends them.
    let mut rest = bytes;
    while let Some((length, behind)) = rest.split_first_chunk::<2>() {
        let length = usize::from(u16::from_le_bytes(*length)).min(behind.len());
        let (question, behind) = behind.split_at(length);
        let frame = [&(length as u32).to_le_bytes()[..], question].concat();
        let _ = answer_bytes(&mut arbiter, &frame);
        rest = behind;
    }
    assert_eq!(arbiter.claim(&claim("a")).expect("reachable"), Decision::Won);
    assert_eq!(arbiter.claim(&claim("b")).expect("reachable"), Decision::Lost { holder: "a".into() });
    let (entries, _) = arbiter.list("").expect("readable");
    for entry in entries {
        assert_eq!(arbiter.get(&entry.key).expect("readable"), Some(entry));
    }
    let names: Vec<_> = std::fs::read_dir(&parent).expect("there").flatten().collect();
    assert_eq!(names.len(), 1, "something outside the folder");
    let _ = std::fs::remove_dir_all(&parent);
});
