//! Tests primary election in the directory back end. A claim is a replica's attempt to become primary for a generation
//! (failover number); the winner is the generation's holder. On an orderly exit the holder retires, which blocks the
//! next generation.

use super::*;
use pollux_arbiter::Secret;
use pollux_arbiter::relocation::{Move, MoveError};

/// Returns a claim whose previous generation has the same holder.
fn claim(holder: &str, generation: u64) -> Claim {
    claim_after(holder, generation, holder)
}

fn claim_after(holder: &str, generation: u64, previous_holder: &str) -> Claim {
    let predecessor = (generation > 1).then(|| previous_holder.into());
    let generation = Generation(generation);
    let secret = Secret([1; 32]);
    Claim { vm: "vm".into(), generation, holder: holder.into(), predecessor, secret }
}

fn init_and_open(directory: &Path) -> DirectoryStore {
    DirectoryStore::init(directory).expect("initialize the store");
    DirectoryStore::open(directory).expect("open the store")
}

#[test]
fn stalled_replica_cannot_win_after_vm_exit() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut store = init_and_open(directory.path());
    assert_eq!(store.record_claim(&claim("a", 1)).expect("claim the generation"), Decision::Won);
    for _ in 0..2 {
        store.retire("vm", Generation(1), "a").expect("retire the generation");
    }
    assert!(matches!(store.record_claim(&claim_after("b", 2, "a")), Ok(Decision::Lost { .. })));
    let newest = store.newest("vm").expect("read the newest claim").expect("a claim exists");
    assert_eq!(pollux_arbiter::first_generation(Some(&newest)), Ok(Generation(3)));
}

#[test]
fn only_current_holder_retires_next_generation() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut store = init_and_open(directory.path());
    for claim in [claim("a", 1), claim_after("b", 2, "a")] {
        assert_eq!(store.record_claim(&claim).expect("claim the generation"), Decision::Won);
    }
    store.retire("vm", Generation(2), "c").expect("retire the generation");
    store.retire("vm", Generation(1), "a").expect("retire the generation");
    let newest = store.newest("vm").expect("read the newest claim");
    assert_eq!(newest, Some(claim_after("b", 2, "a")), "b must still be the primary");
    store.retire("vm", Generation(2), "b").expect("retire the generation");
    let newest = store.newest("vm").expect("read the newest claim");
    assert_eq!(newest, Some(Claim::tombstone("vm", Generation(2), "b")));
}

#[test]
fn retire_follows_unacknowledged_claim_of_same_holder() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut store = init_and_open(directory.path());
    for generation in [1, 2] {
        assert_eq!(store.record_claim(&claim("a", generation)).expect("claim the generation"), Decision::Won);
    }
    store.retire("vm", Generation(1), "a").expect("retire the generation");
    let newest = store.newest("vm").expect("read the newest claim");
    assert_eq!(newest, Some(Claim::tombstone("vm", Generation(2), "a")));
}

#[test]
fn maximum_generation_is_reported_as_damage() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let store = init_and_open(directory.path());
    let last = encode(&claim("a", u64::MAX));
    std::fs::write(directory.path().join(format!("vm.generation-{}", u64::MAX)), last).expect("write the test file");
    let error = store.newest("vm").expect_err("an out-of-range generation must be rejected");
    assert!(error.to_string().contains("damaged"), "{error}");
}

#[test]
fn concurrent_claims_have_one_winner() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let store = init_and_open(directory.path());
    for generation in 1..20 {
        let previous_holder = store.newest("vm").expect("read the newest claim").map(|claim| claim.holder);
        let previous_holder = previous_holder.unwrap_or_default();
        let decisions: Vec<_> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8)
                .map(|n| {
                    let store = &store;
                    let previous_holder = &previous_holder;
                    scope.spawn(move || {
                        let claim = claim_after(&format!("host{n}"), generation, previous_holder);
                        store.record_claim(&claim).expect("claim the generation")
                    })
                })
                .collect();
            threads.into_iter().map(|t| t.join().expect("join the thread")).collect()
        });
        assert_eq!(decisions.iter().filter(|v| **v == Decision::Won).count(), 1, "{decisions:?}");
    }
    let newest = store.newest("vm").expect("read the newest claim").expect("a claim exists");
    assert_eq!(newest.generation, Generation(19));
}

#[test]
fn claim_is_idempotent() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let store = init_and_open(directory.path());
    for _ in 0..2 {
        assert_eq!(store.record_claim(&claim("a", 1)).expect("claim the generation"), Decision::Won);
    }
    assert!(matches!(store.record_claim(&claim("b", 1)), Ok(Decision::Lost { .. })));
}

#[test]
fn newer_files_are_refused_by_their_version() {
    use pollux_arbiter::kv::KvStore;
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut store = init_and_open(directory.path());
    let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).expect("write the file");
    let check = |error: DirectoryError| {
        let text = error.to_line();
        assert!(text.contains(" 9\"") && text.contains("upgrade") && !text.contains("remove"), "{text}");
    };
    write("vm.generation-1", "pollux-claim 9\n");
    check(store.record_claim(&claim("a", 1)).expect_err("the claim is newer"));
    write("workloads~a@1", "pollux-entry 9\n");
    check(store.get("workloads/a").expect_err("the entry is newer"));
    check(store.create("workloads/a", b"1").expect_err("the entry is not replaced"));
    write(ID_FILE_NAME, "pollux-arbiter 9\n");
    check(DirectoryStore::init(directory.path()).expect_err("the store is newer"));
}

#[test]
fn damaged_claim_blocks_generation() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let store = init_and_open(directory.path());
    std::fs::write(directory.path().join("vm.generation-1"), b"garbage").expect("write the test file");
    let error = store.record_claim(&claim("a", 1)).expect_err("a damaged claim must fail the request");
    assert!(error.to_string().contains("damaged"), "{error}");
}

#[test]
fn only_init_creates_store_and_id_is_stable() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("sub");
    assert!(DirectoryStore::open(&path).is_err());
    assert!(!path.exists(), "open must not create the directory");
    std::fs::create_dir(&path).expect("create the directory");
    let error =
        DirectoryStore::open(&path).expect_err("an empty directory, such as a bare mount point, must be rejected");
    assert!(error.to_line().contains("pollux cluster store init"), "{error}");
    assert_eq!(std::fs::read_dir(&path).expect("list the directory").count(), 0);
    let id = DirectoryStore::init(&path).expect("initialize the store");
    assert_eq!(DirectoryStore::init(&path).expect("initialize the store"), id);
    assert_eq!(DirectoryStore::open(&path).expect("open the store").id(), id);
    let other = init_and_open(directory.path());
    assert_ne!(other.id(), id);
}

#[test]
fn open_store_follows_directory_not_path() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let [path, moved] = ["arbiter", "aside"].map(|name| directory.path().join(name));
    let store = init_and_open(&path);
    assert_eq!(store.record_claim(&claim("a", 1)).expect("claim the generation"), Decision::Won);
    // Simulate an unmount followed by another mount at the same path.
    std::fs::rename(&path, &moved).expect("rename the path");
    let other = init_and_open(&path);
    assert_eq!(store.record_claim(&claim_after("b", 2, "a")).expect("claim the generation"), Decision::Won);
    assert_eq!(
        other.newest("vm").expect("read the newest claim"),
        None,
        "the new directory at the old path must be untouched"
    );
    assert!(moved.join("vm.generation-2").exists());
    std::fs::remove_dir_all(&moved).expect("remove the directory");
    assert!(store.record_claim(&claim_after("a", 3, "b")).is_err(), "a claim in a deleted directory must fail");
    assert!(!moved.exists());
}

#[test]
fn claim_requires_matching_predecessor() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let store = init_and_open(directory.path());
    let assert_wrong_store = |claim: &Claim| {
        assert_eq!(store.record_claim(claim).expect("claim the generation"), Decision::WrongStore);
    };
    assert_wrong_store(&claim_after("b", 2, "a"));
    assert_eq!(store.record_claim(&claim("c", 1)).expect("claim the generation"), Decision::Won);
    assert_wrong_store(&claim_after("b", 2, "a"));
    assert_wrong_store(&claim("c", 3));
    std::fs::remove_file(directory.path().join("vm.generation-1")).expect("remove the file");
    assert_wrong_store(&claim("c", 2));
    assert_eq!(store.newest("vm").expect("read the newest claim"), None, "no claim may have been stored");
}

#[test]
fn changed_store_id_fails_claims() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let store = init_and_open(directory.path());
    std::fs::remove_file(directory.path().join(ID_FILE_NAME)).expect("remove the file");
    assert!(matches!(store.record_claim(&claim("a", 1)), Err(DirectoryError::NotInitialized { .. })));
    DirectoryStore::init(directory.path()).expect("initialize the store");
    assert!(matches!(store.record_claim(&claim("a", 1)), Err(DirectoryError::IdMismatch { .. })));
}

#[test]
fn forget_keeps_vm_with_similar_name() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let store = init_and_open(directory.path());
    let other = Claim { vm: "vm.generation-1".into(), ..claim("b", 1) };
    for claim in [&claim("a", 1), &claim("a", 2), &other] {
        assert_eq!(store.record_claim(claim).expect("claim the generation"), Decision::Won);
    }
    std::fs::write(directory.path().join("vm.generation-+7"), b"no claim").expect("write the test file");
    assert_eq!(store.newest("vm").expect("read the newest claim"), Some(claim("a", 2)));
    assert_eq!(store.remove_claims("vm", Generation(u64::MAX)).expect("delete the workload's claims"), 2);
    assert_eq!(store.newest(&other.vm).expect("read the newest claim"), Some(other));
}

#[test]
fn sweep_removes_only_old_temporary_files() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let store = init_and_open(directory.path());
    let [old, new] = ["1", "2"].map(|n| directory.path().join(format!("{TEMP_PREFIX}vm.generation-{n}")));
    let age = MAX_TEMP_AGE + Duration::from_secs(60);
    let past = std::time::SystemTime::now().checked_sub(age).expect("compute a past time");
    File::create(&old).and_then(|file| file.set_modified(past)).expect("create the old temporary file");
    File::create(&new).expect("create the file");
    assert_eq!(store.record_claim(&claim("a", 1)).expect("claim the generation"), Decision::Won);
    assert_eq!(store.sweep().expect("sweep the store"), 1);
    assert!(!old.exists() && new.exists() && directory.path().join("vm.generation-1").exists());
}

/// A store that is made unreachable by hiding its ID file.
struct Fixture(tempfile::TempDir);

impl pollux_arbiter::conformance::TestStore for Fixture {
    type Client = DirectoryStore;

    fn connect(&mut self) -> DirectoryStore {
        DirectoryStore::open(self.0.path()).expect("open the store")
    }

    fn set_reachable(&mut self, reachable: bool) {
        let [present, moved] = [ID_FILE_NAME, "aside"].map(|name| self.0.path().join(name));
        let (from, to) = if reachable { (moved, present) } else { (present, moved) };
        std::fs::rename(from, to).expect("rename the path");
    }
}

#[test]
fn directory_passes_arbiter_conformance() {
    pollux_arbiter::conformance::check(|| {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        DirectoryStore::init(directory.path()).expect("initialize the store");
        Fixture(directory)
    });
}

#[test]
fn directory_passes_kv_conformance() {
    pollux_arbiter::kv::conformance::check(|| {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        DirectoryStore::init(directory.path()).expect("initialize the store");
        Fixture(directory)
    });
}

#[test]
fn replaced_store_at_the_same_path_is_followed() {
    let parent = tempfile::tempdir().expect("create a temporary directory");
    let path = parent.path().join("store");
    let store = init_and_open(&path);
    std::fs::remove_dir_all(&path).expect("remove the directory");
    let new = init_and_open(&path);
    assert!(store.record_claim(&claim("a", 1)).is_err(), "a store with another ID decides nothing");
    let replace = |id| {
        let to = pollux_arbiter::Location { epoch: pollux_arbiter::Epoch(1 << 32), url: String::new() };
        let request = Move { id, to, attempt: 0 };
        let content = pollux_arbiter::relocation::reserve_replacement(&mut new.clone(), Vec::new(), &request)?;
        pollux_arbiter::relocation::replace(&mut new.clone(), &content, &request)
    };
    replace(store.id()).expect("replace the lost store");
    assert_eq!(store.record_claim(&claim("a", 1)).expect("claim the generation"), Decision::Won);
    assert_eq!(new.newest("vm").expect("read the newest claim"), Some(claim("a", 1)));
    assert!(matches!(replace(ArbiterId([1; 16])), Err(MoveError::TargetInUse)));
}
