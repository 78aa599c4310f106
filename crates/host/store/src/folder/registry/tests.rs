//! Versions of entries in a folder: who counts, and what is cleared away.

use super::*;
use std::path::Path;

fn made(folder: &Path) -> FileArbiter {
    FileArbiter::init(folder).expect("room");
    FileArbiter::open(folder).expect("usable")
}

/// Changes `x` so often.
fn change(arbiter: &mut FileArbiter, times: u8) {
    for n in 0..times {
        let before = arbiter.get("x").expect("reachable");
        let change = arbiter.change("x", before.as_ref(), Some(&[n])).expect("reachable");
        assert!(matches!(change, Change::Made(_)));
    }
}

#[test]
fn of_many_who_change_an_entry_at_once_none_undoes_anothers_change() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut arbiter = made(folder.path());
    arbiter.create("x", b"").expect("reachable");
    // Each adds what nobody else adds, and keeps what it has heard that it made.
    let work = |who: u8, mut arbiter: FileArbiter| {
        let (mut made, mut unknown, mut n) = (Vec::new(), Vec::new(), 0);
        while made.len() < 10 {
            n += 1;
            let before = arbiter.get("x").expect("reachable").expect("there");
            let own = [who, n];
            match arbiter.replace(&before, &[&before.value[..], &own].concat()) {
                Ok(Change::Made(_)) => made.push(own),
                Ok(Change::Refused) => n -= 1,
                Err(ArbiterError::Overtaken { .. }) => unknown.push(own),
                Err(error) => panic!("{error}"),
            }
        }
        (made, unknown)
    };
    let told: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..8).map(|who| (who, arbiter.clone())).collect();
        let threads: Vec<_> =
            threads.into_iter().map(|(who, arbiter)| scope.spawn(move || work(who, arbiter))).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
    });
    let standing = arbiter.get("x").expect("reachable").expect("there").value;
    let standing: Vec<_> = standing.chunks(2).map(|own| [own[0], own[1]]).collect();
    let made: Vec<_> = told.iter().flat_map(|(made, _)| made).collect();
    assert!(made.iter().all(|own| standing.iter().filter(|found| found == own).count() == 1));
    let unknown: Vec<_> = told.iter().flat_map(|(_, unknown)| unknown).collect();
    assert!(standing.iter().all(|own| made.contains(&own) || unknown.contains(&own)), "nothing else");
}

#[test]
fn who_asks_again_hears_of_its_change_though_others_have_followed() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut arbiter = made(folder.path());
    for is_there in [false, true] {
        let before = if is_there { arbiter.get("x").expect("reachable") } else { None };
        // Its answer is lost, and somebody else changes what it has written.
        let ask = |writer| arbiter.change_by([writer; 8], "x", before.as_ref(), Some(b"mine"));
        let made = ask(1).expect("reachable");
        assert!(matches!(made, Change::Made(_)));
        let mine = arbiter.clone().get("x").expect("reachable").expect("there");
        assert!(matches!(arbiter.clone().replace(&mine, b"yours"), Ok(Change::Made(_))));
        assert_eq!(ask(1).expect("reachable"), made);
        assert_eq!(ask(2).expect("reachable"), Change::Refused, "it has written nothing");
    }
}

#[test]
fn versions_far_behind_are_removed_and_a_writer_that_slept_writes_nothing() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut arbiter = made(folder.path());
    change(&mut arbiter, 20);
    let names = arbiter.names().expect("reachable");
    assert_eq!(names.iter().filter(|name| name.starts_with("x@")).count(), KEPT as usize);
    // It read version 3, slept, and links version 4, whose name is free again.
    let [slept, late] = [3, 4].map(|revision| Version {
        key: "x".into(),
        revision: Revision(revision),
        writer: [9; 8],
        value: Some(b"late".to_vec()),
    });
    arbiter.put("x@4", &late.encode()).expect("free");
    assert!(!arbiter.counts(&late, Some(&slept)).expect("reachable"), "the one before it is gone");
    assert!(!arbiter.counts(&Version { revision: Revision(1), ..late }, None).expect("reachable"));
    assert_eq!(arbiter.get("x").expect("reachable").expect("there").value, [19]);
    change(&mut arbiter, 1);
    assert!(!folder.path().join("x@4").exists(), "what it left goes with the next change");
}

#[test]
fn whoever_asks_again_is_told_of_its_own_change() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut arbiter = made(folder.path());
    let first = arbiter.change_by([1; 8], "x", None, Some(b"1")).expect("reachable");
    assert_eq!(arbiter.change_by([1; 8], "x", None, Some(b"1")).expect("reachable"), first);
    assert_eq!(arbiter.change_by([2; 8], "x", None, Some(b"1")).expect("reachable"), Change::Refused);
    let entry = arbiter.get("x").expect("reachable").expect("there");
    let removed = arbiter.change_by([3; 8], "x", Some(&entry), None).expect("reachable");
    assert_eq!(arbiter.change_by([3; 8], "x", Some(&entry), None).expect("reachable"), removed);
}

#[test]
fn what_was_removed_and_who_is_silent_for_long_is_swept() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut arbiter = made(folder.path());
    change(&mut arbiter, 2);
    let entry = arbiter.get("x").expect("reachable").expect("there");
    arbiter.remove(&entry).expect("reachable");
    arbiter.create("y", b"1").expect("reachable");
    arbiter.beat("old", b"1").expect("reachable");
    arbiter.beat("new", b"1").expect("reachable");
    assert_eq!(arbiter.sweep().expect("reachable"), 0, "all of it is young");
    let then = std::time::SystemTime::now().checked_sub(Duration::from_secs(7200)).expect("later than 1970");
    for name in ["x@3", "y@1", "old@beat"] {
        let file = std::fs::File::options().write(true).open(folder.path().join(name)).expect("there");
        file.set_modified(then).expect("room");
    }
    assert_eq!(arbiter.sweep().expect("reachable"), 4);
    let (entries, _) = arbiter.list("").expect("reachable");
    assert_eq!(entries.len(), 1, "an old entry is an entry");
    assert_eq!(arbiter.beats().expect("reachable"), [("new".to_owned(), b"1".to_vec())]);
    change(&mut arbiter, 1);
}

#[test]
fn a_damaged_version_is_named_and_hides_no_other_and_a_damaged_beat_is_none() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut arbiter = made(folder.path());
    std::fs::write(folder.path().join("a@beat"), b"").expect("room");
    assert_eq!(arbiter.beats().expect("reachable"), []);
    std::fs::write(folder.path().join("vms~a@1"), b"garbage").expect("room");
    let error = arbiter.get("vms/a").expect_err("damaged").to_string();
    assert!(error.contains("vms~a@1"), "{error}");
    arbiter.create("vms/b", b"1").expect("reachable");
    let (others, _) = arbiter.list("vms/").expect("reachable");
    assert_eq!(others.iter().map(|entry| &*entry.key).collect::<Vec<_>>(), ["vms/b"]);
}
