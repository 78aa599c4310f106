//! Fuzzes the daemon's handling of the records in the cluster's shared store, all of which any host can write.
//!
//! The input is a sequence of records, each after a 16-bit length: first an event, then repeatedly a host, its
//! report and a workload. Invariants: no panic; the daemon reads and writes no file outside a workload's
//! directory.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_arbiter::kv::KvStore;
use pollux_cluster::HostName;
use pollux_daemon::{HostDir, fuzz};
use pollux_store::DirectoryStore;
use std::path::{Component, Path, PathBuf};

fn directory() -> PathBuf {
    pollux_fuzz::temp_dir("daemon")
}

fn is_workload_file(file: &Path, host: &HostDir) -> bool {
    let names = file.strip_prefix(host.path().join("vms")).map(|rest| rest.components().collect::<Vec<_>>());
    names.is_ok_and(|names| names.len() == 2 && names.iter().all(|name| matches!(name, Component::Normal(_))))
}

fuzz_target!(|bytes: &[u8]| {
    let (host, store) = (HostDir(directory().join("host")), directory().join("store"));
    let _ = std::fs::remove_dir_all(directory());
    DirectoryStore::init(&store).unwrap();
    let mut store = DirectoryStore::open(&store).unwrap();
    let (mut rest, mut number) = (bytes, 1);
    while let Some((length, remainder)) = rest.split_first_chunk::<2>() {
        let length = usize::from(u16::from_le_bytes(*length)).min(remainder.len());
        let (part, remainder) = remainder.split_at(length);
        let name = ["a", "b", "c"][number / 3 % 3];
        match number {
            1 => drop(store.create("events/000000000001", part).unwrap()),
            _ if number % 3 == 2 => drop(store.create(&format!("hosts/{name}"), part).unwrap()),
            _ if number % 3 == 0 => drop(store.create(&format!("reports/{name}"), part).unwrap()),
            _ => drop(store.create(&format!("vms/{name}"), &fuzz::encrypt_record(part))),
        }
        (rest, number) = (remainder, number + 1);
    }
    let files = fuzz::records(&mut store, &host, &HostName("a".into())).expect("read the store");
    for file in files {
        assert!(is_workload_file(&file, &host), "{}", file.display());
    }
    let _ = std::fs::remove_dir_all(directory());
});
