//! What every registry must do, as one test that the tests of each store run, like [`crate::conformance`] for claims.
//!
//! Not here: changes that many make at the same moment. No threads can be named in this crate; each store that has some
//! tests that for itself.

use super::{Change, Entry, Registry, VALUE_BYTES_MAX};
use crate::conformance::Place;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;
use core::fmt::Debug;
use core::time::Duration;

/// A store that keeps entries.
pub trait KeepsEntries: Place<Host: Registry<Error: Debug>> {}

impl<P: Place<Host: Registry<Error: Debug>>> KeepsEntries for P {}

/// Tries every rule on registries that `fresh` makes, each an empty one.
pub fn check<P: KeepsEntries>(mut fresh: impl FnMut() -> P) {
    an_entry_is_changed_only_by_who_has_read_it_as_it_is(&mut fresh());
    entries_are_listed_by_what_their_keys_begin_with(&mut fresh());
    an_entry_that_was_removed_is_made_anew(&mut fresh());
    who_waits_hears_of_a_change_and_of_none_in_time(&mut fresh());
    a_beat_replaces_the_one_before_it(&mut fresh());
    what_is_no_entry_is_refused_with_an_error(&mut fresh());
    a_change_without_an_answer_is_made_once_or_not_at_all(&mut fresh());
}

fn made<E: Debug>(change: Result<Change, E>) {
    assert!(matches!(change, Ok(Change::Made(_))), "the entry is as it was read: {change:?}");
}

fn refused<E: Debug>(change: Result<Change, E>) {
    assert!(matches!(change, Ok(Change::Refused)), "the entry is not as it was read: {change:?}");
}

fn read(host: &mut impl Registry<Error: Debug>, key: &str) -> Entry {
    host.get(key).expect("in reach").expect("there")
}

fn keys(host: &mut impl Registry<Error: Debug>, prefix: &str) -> Vec<String> {
    let (entries, _) = host.list(prefix).expect("in reach");
    entries.into_iter().map(|entry| entry.key).collect()
}

fn an_entry_is_changed_only_by_who_has_read_it_as_it_is<P: KeepsEntries>(place: &mut P) {
    let [mut a, mut b] = [place.host(), place.host()];
    assert_eq!(a.get("vms/castor").expect("in reach"), None, "nothing yet");
    made(a.create("vms/castor", b"1"));
    refused(b.create("vms/castor", b"2"));
    let first = read(&mut b, "vms/castor");
    assert_eq!((first.key.as_str(), &first.value[..]), ("vms/castor", &b"1"[..]));
    let Ok(Change::Made(revision)) = a.replace(&first, b"3") else { panic!("as it was read") };
    refused(b.replace(&first, b"4"));
    refused(b.remove(&first));
    let second = read(&mut b, "vms/castor");
    assert_eq!((&second.value[..], second.revision), (&b"3"[..], revision));
    assert_ne!(first.revision, second.revision);
    // What an old copy of the store may count: the same number, of something else.
    refused(b.replace(&Entry { value: b"5".to_vec(), ..second.clone() }, b"6"));
    // A value that is written again is a change all the same.
    made(b.replace(&second, b"3"));
    refused(a.replace(&second, b"7"));
    for n in 0..20_u8 {
        let host = if n % 2 == 0 { &mut a } else { &mut b };
        let entry = read(host, "vms/castor");
        made(host.replace(&entry, &[n]));
        assert_eq!(read(&mut a, "vms/castor").value, [n]);
    }
}

fn entries_are_listed_by_what_their_keys_begin_with<P: KeepsEntries>(place: &mut P) {
    let [mut a, mut b] = [place.host(), place.host()];
    assert_eq!(keys(&mut a, ""), [""; 0]);
    for key in ["vms/b", "vms/a", "vms.old/a", "hosts/a", "vms/a/events/7"] {
        made(a.create(key, key.as_bytes()));
    }
    assert_eq!(keys(&mut b, "vms/"), ["vms/a", "vms/a/events/7", "vms/b"]);
    assert_eq!(keys(&mut b, "vms/a/"), ["vms/a/events/7"]);
    assert_eq!(keys(&mut b, "vmt"), [""; 0]);
    let (all, _) = b.list("").expect("in reach");
    assert_eq!(all.len(), 5);
    assert!(all.is_sorted_by(|x, y| x.key < y.key));
    for entry in all {
        assert_eq!(entry.value, entry.key.as_bytes());
        assert_eq!(read(&mut a, &entry.key), entry, "listed as it is read");
    }
}

fn an_entry_that_was_removed_is_made_anew<P: KeepsEntries>(place: &mut P) {
    let [mut a, mut b] = [place.host(), place.host()];
    made(a.create("x", b"1"));
    let first = read(&mut b, "x");
    made(a.remove(&first));
    assert_eq!(b.get("x").expect("in reach"), None);
    assert_eq!(keys(&mut b, ""), [""; 0]);
    refused(b.replace(&first, b"2"));
    refused(b.remove(&first));
    made(b.create("x", b"1"));
    refused(a.replace(&first, b"3"));
    assert_eq!(read(&mut a, "x").value, b"1");
}

fn who_waits_hears_of_a_change_and_of_none_in_time<P: KeepsEntries>(place: &mut P) {
    let [mut a, mut b] = [place.host(), place.host()];
    made(a.create("vms/a", b"1"));
    let (_, seen) = b.list("vms/").expect("in reach");
    b.wait("vms/", seen, Duration::from_millis(20)).expect("in reach");
    made(a.create("vms/b", b"2"));
    // A change that was there before the wait ends it at once: whoever waits for ever here has missed it.
    b.wait("vms/", seen, Duration::from_secs(3600)).expect("in reach");
    let (now, after) = b.list("vms/").expect("in reach");
    assert_eq!(now.len(), 2);
    made(a.remove(&now[0]));
    b.wait("vms/", after, Duration::from_secs(3600)).expect("in reach");
}

fn a_beat_replaces_the_one_before_it<P: KeepsEntries>(place: &mut P) {
    let [mut a, mut b] = [place.host(), place.host()];
    assert_eq!(a.beats().expect("in reach"), []);
    for n in 0..3_u8 {
        a.beat("a", &[n]).expect("in reach");
        b.beat("b", &[n, n]).expect("in reach");
        let wanted = [("a".to_string(), vec![n]), ("b".to_string(), vec![n, n])];
        assert_eq!(b.beats().expect("in reach"), wanted);
    }
    assert_eq!(keys(&mut a, ""), [""; 0], "a beat is no entry");
}

fn what_is_no_entry_is_refused_with_an_error<P: KeepsEntries>(place: &mut P) {
    let mut a = place.host();
    for key in ["", "a b", "../a", "a/"] {
        assert!(a.create(key, b"1").is_err(), "{key:?}");
    }
    assert!(a.create("a", &vec![0; VALUE_BYTES_MAX + 1]).is_err());
    assert!(a.beat("a/b", b"1").is_err());
    assert_eq!(keys(&mut a, ""), [""; 0]);
    let all: Vec<u8> = (0..VALUE_BYTES_MAX).map(|n| n as u8).collect();
    made(a.create("a", &all));
    assert_eq!(read(&mut a, "a").value, all);
}

fn a_change_without_an_answer_is_made_once_or_not_at_all<P: KeepsEntries>(place: &mut P) {
    let [mut a, mut b] = [place.host(), place.host()];
    made(a.create("x", b"1"));
    let first = read(&mut a, "x");
    place.set_reachable(false);
    let changes = [a.replace(&first, b"2"), a.create("y", b"2"), a.replace(&first, b"2")];
    assert!(changes.iter().all(Result::is_err), "out of reach, and decided: {changes:?}");
    assert!(a.beat("a", b"1").is_err(), "out of reach, and heard");
    place.set_reachable(true);
    let found = read(&mut b, "x");
    assert!(found == first || found.value == b"2", "{found:?}");
    made(a.replace(&found, b"3"));
    assert_eq!(read(&mut b, "x").value, b"3");
}

#[cfg(test)]
mod tests {
    use super::super::{Entries, EntryError, Mark};
    use super::{Change, Duration, Entry, Registry, String, Vec, check};
    use crate::conformance::lab::{Cut, Lab, Shared};

    impl Registry for Shared<Entries> {
        type Error = Option<EntryError>;

        fn get(&mut self, key: &str) -> Result<Option<Entry>, Self::Error> {
            self.ask(|entries| entries.get(key))
        }

        fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, Mark), Self::Error> {
            self.ask(|entries| entries.list(prefix))
        }

        fn change(
            &mut self,
            key: &str,
            before: Option<&Entry>,
            after: Option<&[u8]>,
        ) -> Result<Change, Self::Error> {
            self.ask(|entries| entries.change(key, before, after))
        }

        fn wait(&mut self, prefix: &str, seen: Mark, patience: Duration) -> Result<(), Self::Error> {
            self.ask(|entries| entries.wait(prefix, seen, patience))
        }

        fn beat(&mut self, who: &str, says: &[u8]) -> Result<(), Self::Error> {
            self.ask(|entries| entries.beat(who, says))
        }

        fn beats(&mut self) -> Result<Vec<(String, Vec<u8>)>, Self::Error> {
            self.ask(Entries::beats)
        }
    }

    #[test]
    fn entries_in_memory_are_a_registry_whether_changes_or_their_answers_are_lost() {
        for cut in [Cut::Before, Cut::Behind] {
            check(|| Lab::new(Entries::default(), cut));
        }
    }
}
