//! Tests for entry versions in a directory: concurrency, retries and cleanup.

use super::*;
use std::path::Path;

fn init_and_open(directory: &Path) -> DirectoryStore {
    DirectoryStore::init(directory).expect("initialize the store");
    DirectoryStore::open(directory).expect("open the store")
}

/// Updates the entry `x` the given number of times.
fn update_repeatedly(store: &mut DirectoryStore, times: u8) {
    for n in 0..times {
        let before = store.get("x").expect("read the entry");
        let outcome = store.compare_and_swap("x", before.as_ref(), Some(&[n])).expect("change the entry");
        assert!(matches!(outcome, WriteOutcome::Committed(_)));
    }
}

#[test]
fn concurrent_updates_are_not_lost() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut store = init_and_open(directory.path());
    store.create("x", b"").expect("create the entry");
    // Each writer appends unique tokens, and records which appends were confirmed and which have an unknown
    // outcome.
    let run_writer = |writer: u8, mut store: DirectoryStore| {
        let mut applied = Vec::new();
        let mut unknown = Vec::new();
        let mut n = 0;
        while applied.len() < 10 {
            n += 1;
            let before = store.get("x").expect("read the entry").expect("the entry exists");
            let token = [writer, n];
            match store.replace(&before, &[&before.value[..], &token].concat()) {
                Ok(WriteOutcome::Committed(_)) => applied.push(token),
                Ok(WriteOutcome::Conflict) => n -= 1,
                Err(DirectoryError::ConcurrentUpdate { .. }) => unknown.push(token),
                Err(error) => panic!("{error}"),
            }
        }
        (applied, unknown)
    };
    let results: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..8).map(|writer| (writer, store.clone())).collect();
        let threads: Vec<_> =
            threads.into_iter().map(|(writer, store)| scope.spawn(move || run_writer(writer, store))).collect();
        threads.into_iter().map(|thread| thread.join().expect("join the thread")).collect()
    });
    let stored = store.get("x").expect("read the entry").expect("the entry exists").value;
    let stored: Vec<_> = stored.chunks(2).map(|token| [token[0], token[1]]).collect();
    let applied: Vec<_> = results.iter().flat_map(|(applied, _)| applied).collect();
    assert!(applied.iter().all(|token| stored.iter().filter(|found| found == token).count() == 1));
    let unknown: Vec<_> = results.iter().flat_map(|(_, unknown)| unknown).collect();
    assert!(
        stored.iter().all(|token| applied.contains(&token) || unknown.contains(&token)),
        "the value must contain no rejected append"
    );
}

#[test]
fn retry_is_idempotent_after_later_updates() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut store = init_and_open(directory.path());
    for exists in [false, true] {
        let before = if exists { store.get("x").expect("read the entry") } else { None };
        // The response is lost, and another writer updates the entry before the retry.
        let update = |writer| store.compare_and_swap_as([writer; 8], "x", before.as_ref(), Some(b"mine"));
        let result = update(1).expect("update the entry");
        assert!(matches!(result, WriteOutcome::Committed(_)));
        let own_entry = store.clone().get("x").expect("read the entry").expect("the entry exists");
        assert!(matches!(store.clone().replace(&own_entry, b"yours"), Ok(WriteOutcome::Committed(_))));
        assert_eq!(update(1).expect("retry the update"), result);
        assert_eq!(
            update(2).expect("update as another writer"),
            WriteOutcome::Conflict,
            "a different writer must be refused"
        );
    }
}

#[test]
fn old_versions_are_pruned_and_stalled_writer_fails() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut store = init_and_open(directory.path());
    update_repeatedly(&mut store, 20);
    let names = store.file_names("").expect("list the files");
    assert_eq!(names.iter().filter(|name| name.starts_with("x@")).count(), KEPT_VERSIONS as usize);
    // A writer read version 3, stalled, and now links version 4, whose name has been pruned.
    let [predecessor, stale_version] = [3, 4].map(|revision| EntryVersion {
        key: "x".into(),
        revision: Revision(revision),
        writer: [9; 8],
        value: Some(b"late".to_vec()),
    });
    store.create_file("x@4", &stale_version.encode()).expect("create the file");
    assert!(
        !store.is_valid_successor(&stale_version, Some(&predecessor)).expect("validate the version"),
        "a version with a pruned predecessor must be invalid"
    );
    assert!(
        !store
            .is_valid_successor(&EntryVersion { revision: Revision(1), ..stale_version }, None)
            .expect("validate the version")
    );
    assert_eq!(store.get("x").expect("read the entry").expect("the entry exists").value, [19]);
    update_repeatedly(&mut store, 1);
    assert!(!directory.path().join("x@4").exists(), "the next update must prune the stale file");
}

#[test]
fn retry_is_idempotent() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut store = init_and_open(directory.path());
    let first = store.compare_and_swap_as([1; 8], "x", None, Some(b"1")).expect("change the entry");
    assert_eq!(store.compare_and_swap_as([1; 8], "x", None, Some(b"1")).expect("change the entry"), first);
    assert_eq!(
        store.compare_and_swap_as([2; 8], "x", None, Some(b"1")).expect("change the entry"),
        WriteOutcome::Conflict
    );
    let entry = store.get("x").expect("read the entry").expect("the entry exists");
    let removed = store.compare_and_swap_as([3; 8], "x", Some(&entry), None).expect("change the entry");
    assert_eq!(store.compare_and_swap_as([3; 8], "x", Some(&entry), None).expect("change the entry"), removed);
}

#[test]
fn sweep_removes_old_tombstones() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut store = init_and_open(directory.path());
    update_repeatedly(&mut store, 2);
    let entry = store.get("x").expect("read the entry").expect("the entry exists");
    store.remove(&entry).expect("remove the entry");
    store.create("y", b"1").expect("create the entry");
    assert_eq!(store.sweep().expect("sweep the store"), 0, "recent files must be kept");
    let two_hours_ago =
        std::time::SystemTime::now().checked_sub(Duration::from_secs(7200)).expect("compute a past time");
    for name in ["x@3", "y@1"] {
        let file = std::fs::File::options().write(true).open(directory.path().join(name)).expect("open the file");
        file.set_modified(two_hours_ago).expect("set the modification time");
    }
    assert_eq!(store.sweep().expect("sweep the store"), 3);
    let (entries, _) = store.list("").expect("list the entries");
    assert_eq!(entries.len(), 1, "an old entry that was not deleted must be kept");
    update_repeatedly(&mut store, 1);
}

#[test]
fn damaged_files_do_not_hide_other_entries() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut store = init_and_open(directory.path());
    std::fs::write(directory.path().join("workloads~a@1"), b"garbage").expect("write the test file");
    let error = store.get("workloads/a").expect_err("reading a damaged entry must fail").to_string();
    assert!(error.contains("workloads~a@1"), "{error}");
    store.create("workloads/b", b"1").expect("create the entry");
    let (others, _) = store.list("workloads/").expect("list the entries");
    assert_eq!(others.iter().map(|entry| &*entry.key).collect::<Vec<_>>(), ["workloads/b"]);
}
