//! Fuzzes the daemon's handling of the records in the cluster's shared store, all of which any host can write.
//!
//! Each line of the input is a key, a space and a record. Invariants: no panic; the daemon reads and writes no file
//! outside a workload's directory.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_arbiter::kv::KvStore;
use pollux_daemon::{HostDir, fuzz};
use pollux_store::DirectoryStore;
use std::path::{Component, Path};

fn is_workload_file(file: &Path, host: &HostDir) -> bool {
    let names = file.strip_prefix(host.path().join("workloads")).map(|rest| rest.components().collect::<Vec<_>>());
    names.is_ok_and(|names| names.len() == 2 && names.iter().all(|name| matches!(name, Component::Normal(_))))
}

/// Returns whether the daemon accepts all records.
fn check(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let directory = pollux_fuzz::temp_dir("daemon");
    let host = HostDir(directory.join("host"));
    DirectoryStore::init(&directory.join("store")).unwrap();
    let mut store = DirectoryStore::open(&directory.join("store")).unwrap();
    for line in text.lines() {
        let Some((key, record)) = line.split_once(' ') else { continue };
        // The store refuses an invalid key.
        let _ = store.create(key, &fuzz::encrypt_record(key, record.as_bytes()));
    }
    let summary = fuzz::records(&mut store, &host).expect("read the store");
    for file in summary.files {
        assert!(is_workload_file(&file, &host), "{}", file.display());
    }
    std::fs::remove_dir_all(directory).unwrap();
    summary.records == text.lines().count()
}

fuzz_target!(init: pollux_fuzz::check_seeds("daemon", check), |bytes: &[u8]| {
    check(bytes);
});
