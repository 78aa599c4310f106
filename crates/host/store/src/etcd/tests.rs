//! Pollux on a real etcd: its members are killed, stopped, cut off from each other, and restored from old copies.
//!
//! The rows of `docs/reliability.md`, "Witness and etcd as arbiters", name these tests.

mod net;
mod relay;
mod secured;

use super::*;
use crate::trial::{EtcdTrial, Site};
use net::Net;
use pollux_arbiter::{Secret, conformance, registry};
use relay::{Cut, Relay};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// An etcd of so many members on the loopback.
fn etcd(folder: &std::path::Path, members: usize) -> EtcdTrial {
    pollux_testing::require!("etcd");
    EtcdTrial::start(folder, vec![Site::local(); members]).expect("an etcd")
}

fn claim(generation: u64, holder: &str, after: Option<&str>) -> Claim {
    let (after, secret) = (after.map(Into::into), Secret([7; 32]));
    Claim { vm: "castor".into(), generation: Generation(generation), holder: holder.into(), after, secret }
}

fn made(place: &EtcdPlace) -> EtcdArbiter {
    EtcdArbiter::init(place).expect("reachable");
    EtcdArbiter::open(place).expect("usable")
}

/// An etcd behind a relay that loses questions or answers.
struct Lab {
    place: EtcdPlace,
    relay: Relay,
    cut: Cut,
}

impl conformance::Place for Lab {
    type Host = EtcdArbiter;

    fn host(&mut self) -> EtcdArbiter {
        EtcdArbiter::open(&self.place).expect("usable")
    }

    fn set_reachable(&mut self, reachable: bool) {
        self.relay.set(if reachable { Cut::No } else { self.cut });
    }
}

#[test]
#[ignore = "needs etcd"]
fn an_etcd_is_an_arbiter_and_a_registry_like_every_other() {
    let folder = tempfile::tempdir().expect("a folder");
    let etcd = etcd(folder.path(), 1);
    let count = AtomicU32::new(0);
    for cut in [Cut::Before, Cut::Behind] {
        let fresh = || {
            let relay = Relay::start(etcd.endpoint(0));
            let mut place = etcd.place(&format!("lab{}", count.fetch_add(1, Ordering::Relaxed)));
            place.endpoints = vec![relay.address()];
            EtcdArbiter::init(&place).expect("reachable");
            Lab { place, relay, cut }
        };
        conformance::check(fresh);
        registry::conformance::check(fresh);
    }
}

/// Claims one generation after the other, by three at once, while `trouble` does something before each of `rounds`. Two
/// never win, and what was won stays won.
fn claim_through(place: &EtcdPlace, rounds: u64, mut trouble: impl FnMut(u64)) {
    let mut before: Option<String> = None;
    for generation in 1..=rounds {
        trouble(generation);
        let ask = |who: usize| {
            let mut arbiter = loop {
                match EtcdArbiter::open(place) {
                    Ok(arbiter) => break arbiter,
                    Err(EtcdError::Reach { .. }) => {}
                    Err(error) => panic!("{error}"),
                }
            };
            let wanted = claim(generation, &format!("host{who}"), before.as_deref());
            loop {
                match arbiter.claim(&wanted) {
                    Ok(decision) => return decision,
                    // Nothing is known: whoever claims asks again, until somebody tells it.
                    Err(EtcdError::Reach { .. } | EtcdError::Overtaken { .. }) => {}
                    Err(error) => panic!("{error}"),
                }
            }
        };
        let told: Vec<_> = std::thread::scope(|scope| {
            let ask = &ask;
            let threads: Vec<_> = (0..3).map(|who| scope.spawn(move || ask(who))).collect();
            threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
        });
        let winners: Vec<_> = (0..3).filter(|who| told[*who] == Decision::Won).collect();
        let [winner] = winners[..] else { panic!("generation {generation}: {told:?}") };
        let holder = format!("host{winner}");
        let lost = Decision::Lost { holder: holder.clone() };
        assert!(told.iter().all(|told| [&Decision::Won, &lost].contains(&told)), "{told:?}");
        before = Some(holder);
    }
    let mut arbiter = EtcdArbiter::open(place).expect("reachable");
    let newest = arbiter.newest("castor").expect("reachable").expect("claimed");
    assert_eq!((newest.generation, Some(newest.holder)), (Generation(rounds), before));
}

#[test]
#[ignore = "needs etcd"]
fn exactly_one_wins_each_generation_while_members_are_killed_and_stopped() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut etcd = etcd(folder.path(), 3);
    let place = etcd.place("pollux");
    EtcdArbiter::init(&place).expect("reachable");
    let mut victim = None;
    claim_through(&place, 8, |round| {
        // One of three is away at any time, mostly the leader.
        if let Some((victim, was_killed)) = victim.take() {
            if was_killed {
                etcd.begin(victim).expect("room");
            } else {
                etcd.set_stopped(victim, false);
            }
            etcd.await_answer(victim).expect("it is back");
        }
        let leader = etcd.leader().unwrap_or(0);
        match round % 4 {
            1 => etcd.kill(leader),
            2 => etcd.set_stopped(leader, true),
            3 => etcd.set_stopped((leader + 1) % 3, true),
            _ => return,
        }
        victim = Some((if round % 4 == 3 { (leader + 1) % 3 } else { leader }, round % 4 == 1));
    });
}

#[test]
#[ignore = "needs etcd, root and iproute2"]
fn a_leader_that_is_cut_off_decides_nothing_and_the_others_do() {
    pollux_testing::require!(root, "etcd", "ip");
    let folder = tempfile::tempdir().expect("a folder");
    let net = Net::lay(3).expect("namespaces");
    let etcd = EtcdTrial::start(folder.path(), net.sites()).expect("an etcd");
    let place = etcd.place("pollux");
    let mut arbiter = made(&place);
    assert_eq!(arbiter.claim(&claim(1, "a", None)).expect("reachable"), Decision::Won);
    let leader = etcd.leader().expect("elected");
    let alone = EtcdPlace { endpoints: vec![etcd.endpoint(leader)], ..place.clone() };
    let mut of_leader = EtcdArbiter::open(&alone).expect("reachable");
    net.set_isolated(leader, true);
    // It answers its clients still, and knows that it cannot know.
    assert!(of_leader.claim(&claim(2, "a", Some("a"))).is_err());
    assert!(of_leader.newest("castor").is_err(), "an old answer is no answer");
    // Where most members are, somebody is elected, and a claim is decided: whoever asks all of them hears it.
    let won = loop {
        if let Ok(decision) = arbiter.claim(&claim(2, "b", Some("a"))) {
            break decision;
        }
    };
    net.set_isolated(leader, false);
    let decided = loop {
        if let Ok(decision) = of_leader.claim(&claim(2, "a", Some("a"))) {
            break decision;
        }
    };
    // What the lone leader was asked for was never decided, and is not when it is back.
    assert_eq!((won, decided), (Decision::Won, Decision::Lost { holder: "b".into() }));
}

#[test]
#[ignore = "needs etcd"]
fn an_etcd_from_an_old_copy_decides_nothing_that_it_does_not_know_of() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut etcd = etcd(folder.path(), 1);
    let place = etcd.place("pollux");
    let mut arbiter = made(&place);
    assert_eq!(arbiter.claim(&claim(1, "a", None)).expect("reachable"), Decision::Won);
    let old = arbiter.create("vms/castor", b"1").expect("reachable");
    assert!(matches!(old, Change::Made(_)));
    etcd.kill(0);
    let copy = folder.path().join("copy");
    let copied = Command::new("cp").arg("-a").arg(etcd.data(0)).arg(&copy).status();
    assert!(copied.expect("cp").success());
    let restart = |etcd: &mut EtcdTrial| {
        etcd.begin(0).expect("room");
        etcd.await_answer(0).expect("it is back");
    };
    restart(&mut etcd);
    assert_eq!(arbiter.claim(&claim(2, "b", Some("a"))).expect("reachable"), Decision::Won);
    let entry = registry::Registry::get(&mut arbiter, "vms/castor").expect("reachable").expect("there");
    assert!(matches!(arbiter.replace(&entry, b"2"), Ok(Change::Made(_))));
    let newer = registry::Registry::get(&mut arbiter, "vms/castor").expect("reachable").expect("there");
    let (_, seen) = arbiter.list("").expect("reachable");
    etcd.kill(0);
    std::fs::remove_dir_all(etcd.data(0)).expect("there");
    std::fs::rename(copy, etcd.data(0)).expect("there");
    restart(&mut etcd);
    // The third generation stands on one that is not here: neither side goes on alone.
    for holder in ["a", "b"] {
        let wanted = claim(3, holder, Some("b"));
        assert_eq!(arbiter.claim(&wanted).expect("reachable"), Decision::Elsewhere);
    }
    // Revisions begin again below what was seen: that ends a wait, and an entry as it was read then is none.
    arbiter.wait("", seen, Duration::from_secs(3600)).expect("reachable");
    assert_eq!(arbiter.replace(&newer, b"3").expect("reachable"), Change::Refused);
}

#[test]
#[ignore = "needs etcd and etcdctl"]
fn an_etcd_that_was_restored_into_a_new_cluster_is_no_arbiter_until_a_person_says_so() {
    pollux_testing::require!("etcdctl");
    let folder = tempfile::tempdir().expect("a folder");
    let mut etcd = etcd(folder.path(), 1);
    let place = etcd.place("pollux");
    let mut open = made(&place);
    let id = open.id();
    assert_eq!(open.claim(&claim(1, "a", None)).expect("reachable"), Decision::Won);
    let etcdctl = |words: &[&str]| {
        let mut command = Command::new("etcdctl");
        let output = command.env("ETCDCTL_API", "3").args(words).output().expect("etcdctl");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    let [snapshot, data] = [folder.path().join("snapshot"), etcd.data(0)];
    let [snapshot, data] = [&snapshot, &data].map(|path| path.to_str().expect("a name"));
    etcdctl(&["--endpoints", &etcd.endpoint(0), "snapshot", "save", snapshot]);
    assert_eq!(open.claim(&claim(2, "a", Some("a"))).expect("reachable"), Decision::Won);
    etcd.kill(0);
    std::fs::remove_dir_all(data).expect("there");
    etcd.set_token("restored");
    let cluster = etcd.initial_cluster();
    let peer = cluster.split_once('=').expect("a member").1;
    etcdctl(&[
        "snapshot",
        "restore",
        snapshot,
        "--data-dir",
        data,
        "--name",
        "m0",
        "--initial-cluster",
        &cluster,
        "--initial-cluster-token",
        "restored",
        "--initial-advertise-peer-urls",
        peer,
    ]);
    etcd.begin(0).expect("room");
    etcd.await_answer(0).expect("it is back");
    // Whoever has it open would win what another one has.
    let again = open.claim(&claim(2, "b", Some("a")));
    assert!(matches!(again, Err(EtcdError::Restored(_))), "{again:?}");
    let error = EtcdArbiter::open(&place).expect_err("restored").to_string();
    assert!(error.contains("was restored") && error.contains("pollux cluster store init"), "{error}");
    assert_eq!(EtcdArbiter::init(&place).expect("a person says so"), id);
    assert_eq!(EtcdArbiter::open(&place).expect("usable").id(), id);
    open.newest("castor").expect("whoever has it open goes on, too");
}

#[test]
#[ignore = "needs etcd"]
fn leases_that_all_end_at_once_end_no_claim_and_nobodys_life() {
    let folder = tempfile::tempdir().expect("a folder");
    let etcd = etcd(folder.path(), 1);
    let mut arbiter = made(&etcd.place("pollux"));
    assert_eq!(arbiter.claim(&claim(1, "a", None)).expect("reachable"), Decision::Won);
    arbiter.beat("a", b"1").expect("reachable");
    // What a leader does that was stuck for longer than an election takes (etcd-io/etcd 15247).
    let (lease, _) = arbiter.lease.expect("granted");
    let question = json!({ "ID": lease.to_string() });
    arbiter.gateway.ask::<Value>("lease/revoke", &question).expect("reachable");
    assert_eq!(arbiter.beats().expect("reachable"), []);
    assert_eq!(arbiter.newest("castor").expect("reachable"), Some(claim(1, "a", None)));
    assert!(arbiter.beat("a", b"2").is_err(), "its lease is gone");
    arbiter.beat("a", b"3").expect("with another one");
    assert_eq!(arbiter.beats().expect("reachable"), [("a".to_owned(), b"3".to_vec())]);
}

#[test]
#[ignore = "needs etcd"]
fn what_is_no_arbiter_says_what_to_do() {
    let folder = tempfile::tempdir().expect("a folder");
    let etcd = etcd(folder.path(), 1);
    let place = etcd.place("empty");
    let error = EtcdArbiter::open(&place).expect_err("empty").to_string();
    assert!(error.contains("pollux cluster store init etcd:"), "{error}");
    let mut arbiter = made(&place);
    let gone = json!({ "key": text("empty/arbiter") });
    arbiter.gateway.ask::<Value>("kv/deleterange", &gone).expect("reachable");
    assert!(matches!(arbiter.claim(&claim(1, "a", None)), Err(EtcdError::NoMarker(_))), "emptied");
    EtcdArbiter::init(&place).expect("reachable");
    assert!(matches!(arbiter.claim(&claim(1, "a", None)), Err(EtcdError::AnotherArbiter { .. })));
}
