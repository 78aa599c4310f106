//! Tests against a real etcd whose members are killed, stopped, partitioned, and restored from old backups. A claim is
//! a replica's attempt to become primary for a generation (failover number).

mod net;
mod secured;

use super::*;
use crate::test_cluster::{EtcdCluster, MemberHost};
use crate::test_relay::{DropMode, Relay};
use net::TestNetwork;
use pollux_arbiter::kv::{KvStore, WriteOutcome};
use pollux_arbiter::{Secret, conformance, kv};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Starts an etcd cluster of `members` members on the loopback interface.
fn etcd(directory: &std::path::Path, members: usize) -> EtcdCluster {
    pollux_testing::require!("etcd");
    EtcdCluster::start(directory, vec![MemberHost::local(); members]).expect("start etcd")
}

fn claim(generation: u64, holder: &str, predecessor: Option<&str>) -> Claim {
    let predecessor = predecessor.map(Into::into);
    let secret = Secret([7; 32]);
    Claim { vm: "castor".into(), generation: Generation(generation), holder: holder.into(), predecessor, secret }
}

fn init_and_open(url: &EtcdUrl) -> EtcdStore {
    EtcdStore::init(url).expect("initialize the store");
    EtcdStore::open(url).expect("open the store")
}

/// An etcd behind a relay that can drop requests or responses.
struct Fixture {
    url: EtcdUrl,
    relay: Relay,
    loss: DropMode,
}

impl conformance::TestStore for Fixture {
    type Client = EtcdStore;

    fn connect(&mut self) -> EtcdStore {
        EtcdStore::open(&self.url).expect("open the store")
    }

    fn set_reachable(&mut self, reachable: bool) {
        self.relay.set_loss(if reachable { DropMode::Nothing } else { self.loss });
    }
}

#[test]
#[ignore = "needs etcd"]
fn etcd_passes_conformance_suites() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let etcd = etcd(directory.path(), 1);
    let count = AtomicU32::new(0);
    for loss in [DropMode::Requests, DropMode::Responses] {
        let new_fixture = || {
            let relay = Relay::start(etcd.endpoint(0));
            let mut url = etcd.url(&format!("lab{}", count.fetch_add(1, Ordering::Relaxed)));
            url.endpoints = vec![relay.address()];
            EtcdStore::init(&url).expect("initialize the store");
            Fixture { url, relay, loss }
        };
        conformance::check(new_fixture);
        kv::conformance::check(new_fixture);
    }
    let url = etcd.url("old-claims");
    EtcdStore::init(&url).expect("initialize the store");
    crate::any::tests::check_removal_of_old_claims(crate::AnyStore::Etcd(Box::new(
        EtcdStore::open(&url).expect("open the store"),
    )));
}

/// Lets three hosts race for each of `rounds` generations, calling `inject_fault` before each round. Checks
/// that each generation has exactly one winner, and that the last claim persists.
fn race_claims(url: &EtcdUrl, rounds: u64, mut inject_fault: impl FnMut(u64)) {
    let mut previous_holder: Option<String> = None;
    for generation in 1..=rounds {
        inject_fault(generation);
        let contend = |host: usize| {
            let mut store = loop {
                match EtcdStore::open(url) {
                    Ok(store) => break store,
                    Err(EtcdError::Unreachable { .. }) => {}
                    Err(error) => panic!("{error}"),
                }
            };
            let requested = claim(generation, &format!("host{host}"), previous_holder.as_deref());
            loop {
                match store.claim(&requested) {
                    Ok(decision) => return decision,
                    // The outcome is unknown, so retry until there is a decision.
                    Err(EtcdError::Unreachable { .. } | EtcdError::ConcurrentUpdate { .. }) => {}
                    Err(error) => panic!("{error}"),
                }
            }
        };
        let decisions: Vec<_> = std::thread::scope(|scope| {
            let contend = &contend;
            let threads: Vec<_> = (0..3).map(|host| scope.spawn(move || contend(host))).collect();
            threads.into_iter().map(|thread| thread.join().expect("join the thread")).collect()
        });
        let winners: Vec<_> = (0..3).filter(|host| decisions[*host] == Decision::Won).collect();
        let [winner] = winners[..] else { panic!("generation {generation}: {decisions:?}") };
        let holder = format!("host{winner}");
        let lost = Decision::Lost { holder: holder.clone() };
        assert!(decisions.iter().all(|decisions| [&Decision::Won, &lost].contains(&decisions)), "{decisions:?}");
        previous_holder = Some(holder);
    }
    let mut store = EtcdStore::open(url).expect("open the store");
    let newest = store.latest_claim("castor").expect("read the newest claim").expect("a claim exists");
    assert_eq!((newest.generation, Some(newest.holder)), (Generation(rounds), previous_holder));
}

#[test]
#[ignore = "needs etcd"]
fn one_winner_per_generation_despite_member_failures() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut etcd = etcd(directory.path(), 3);
    let url = etcd.url("pollux");
    EtcdStore::init(&url).expect("initialize the store");
    let mut victim = None;
    race_claims(&url, 8, |round| {
        // At most one of the three members is down at a time, usually the leader.
        if let Some((victim, was_killed)) = victim.take() {
            if was_killed {
                etcd.spawn_member(victim).expect("start the member");
            } else {
                etcd.set_stopped(victim, false);
            }
            etcd.wait_until_healthy(victim).expect("wait for the member");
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
fn isolated_leader_cannot_grant_claims() {
    pollux_testing::require!(root, "etcd", "ip");
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let net = TestNetwork::create(3).expect("create the network namespaces");
    let etcd = EtcdCluster::start(directory.path(), net.member_hosts()).expect("start etcd");
    let url = etcd.url("pollux");
    let mut store = init_and_open(&url);
    assert_eq!(store.claim(&claim(1, "a", None)).expect("claim the generation"), Decision::Won);
    let leader = etcd.leader().expect("a leader is elected");
    let leader_only = EtcdUrl { endpoints: vec![etcd.endpoint(leader)], ..url.clone() };
    let mut leader_client = EtcdStore::open(&leader_only).expect("open the store");
    net.set_isolated(leader, true);
    // The isolated leader still accepts clients, but fails their requests because it has no quorum.
    assert!(leader_client.claim(&claim(2, "a", Some("a"))).is_err());
    assert!(leader_client.latest_claim("castor").is_err(), "an isolated leader must not serve stale reads");
    // The majority elects a new leader, so a client that tries all members gets a decision.
    let majority_decision = loop {
        if let Ok(decision) = store.claim(&claim(2, "b", Some("a"))) {
            break decision;
        }
    };
    net.set_isolated(leader, false);
    let old_leader_decision = loop {
        if let Ok(decision) = leader_client.claim(&claim(2, "a", Some("a"))) {
            break decision;
        }
    };
    // The claim that was sent to the isolated leader is not applied after it rejoins.
    assert_eq!((majority_decision, old_leader_decision), (Decision::Won, Decision::Lost { holder: "b".into() }));
}

#[test]
#[ignore = "needs etcd"]
fn rolled_back_etcd_rejects_claims_without_predecessor() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut etcd = etcd(directory.path(), 1);
    let url = etcd.url("pollux");
    let mut store = init_and_open(&url);
    assert_eq!(store.claim(&claim(1, "a", None)).expect("claim the generation"), Decision::Won);
    let old = store.create("workloads/castor", b"1").expect("create the entry");
    assert!(matches!(old, WriteOutcome::Committed(_)));
    etcd.kill(0);
    let copy = directory.path().join("copy");
    let copied = Command::new("cp").arg("-a").arg(etcd.data_directory(0)).arg(&copy).status();
    assert!(copied.expect("cp").success());
    let restart = |etcd: &mut EtcdCluster| {
        etcd.spawn_member(0).expect("start the member");
        etcd.wait_until_healthy(0).expect("wait for the member");
    };
    restart(&mut etcd);
    assert_eq!(store.claim(&claim(2, "b", Some("a"))).expect("claim the generation"), Decision::Won);
    let entry = kv::KvStore::get(&mut store, "workloads/castor").expect("read the entry").expect("the entry exists");
    assert!(matches!(store.replace(&entry, b"2"), Ok(WriteOutcome::Committed(_))));
    let newer = kv::KvStore::get(&mut store, "workloads/castor").expect("read the entry").expect("the entry exists");
    let (_, last_revision) = store.list("").expect("list the entries");
    etcd.kill(0);
    std::fs::remove_dir_all(etcd.data_directory(0)).expect("remove the directory");
    std::fs::rename(copy, etcd.data_directory(0)).expect("rename the path");
    restart(&mut etcd);
    // The claim on generation 2 was lost, so neither host can win generation 3.
    for holder in ["a", "b"] {
        let requested = claim(3, holder, Some("b"));
        assert_eq!(store.claim(&requested).expect("claim the generation"), Decision::WrongStore);
    }
    // Revisions restart below `last_revision`. That must end a wait, and invalidate entries that were read before the
    // rollback.
    store.wait("", last_revision, Duration::from_secs(3600)).expect("wait for a change");
    assert_eq!(store.list("").expect("list the entries").0, [entry]);
    assert_eq!(store.replace(&newer, b"3").expect("replace the entry"), WriteOutcome::Conflict);
}

#[test]
#[ignore = "needs etcd and etcdctl"]
fn restored_cluster_requires_reinitialization() {
    pollux_testing::require!("etcdctl");
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut etcd = etcd(directory.path(), 1);
    let url = etcd.url("pollux");
    let mut store = init_and_open(&url);
    let id = store.id();
    assert_eq!(store.claim(&claim(1, "a", None)).expect("claim the generation"), Decision::Won);
    let etcdctl = |args: &[&str]| {
        let mut command = Command::new("etcdctl");
        let output = command.env("ETCDCTL_API", "3").args(args).output().expect("run etcdctl");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    let [snapshot, data] = [directory.path().join("snapshot"), etcd.data_directory(0)];
    let [snapshot, data] = [&snapshot, &data].map(|path| path.to_str().expect("the path is UTF-8"));
    etcdctl(&["--endpoints", &etcd.endpoint(0), "snapshot", "save", snapshot]);
    assert_eq!(store.claim(&claim(2, "a", Some("a"))).expect("claim the generation"), Decision::Won);
    etcd.kill(0);
    std::fs::remove_dir_all(data).expect("remove the directory");
    etcd.set_token("restored");
    let cluster = etcd.initial_cluster();
    let peer = cluster.split_once('=').expect("parse the member list").1;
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
    etcd.spawn_member(0).expect("start the member");
    etcd.wait_until_healthy(0).expect("wait for the member");
    // Without the cluster ID check, an open client would win generation 2 a second time.
    let result = store.claim(&claim(2, "b", Some("a")));
    assert!(matches!(result, Err(EtcdError::Restored(_))), "{result:?}");
    let error = EtcdStore::open(&url).expect_err("opening a restored store must fail").to_line();
    assert!(error.contains("was restored") && error.contains("pollux cluster store move --force"), "{error}");
    assert_eq!(EtcdStore::init(&url).expect("initialize the store"), id);
    assert_eq!(EtcdStore::open(&url).expect("open the store").id(), id);
    store.latest_claim("castor").expect("an open client continues after reinitialization");
}

#[test]
#[ignore = "needs etcd"]
fn reads_create_no_revisions_and_history_is_compacted() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let etcd = etcd(directory.path(), 1);
    let mut store = init_and_open(&etcd.url("pollux"));
    let revision = |store: &mut EtcdStore| store.list("").expect("list the entries").1;
    let before = revision(&mut store);
    store.get("x").expect("read an entry");
    store.probe("castor").expect("probe the store");
    assert_eq!(revision(&mut store), before);
    for key in ["x", "y", "z"] {
        store.create(key, b"1").expect("create the entry");
        for _ in 0..3 {
            store.compact().expect("compact the history");
        }
    }
    let old_read = json!({ "key": encode_bytes("pollux/arbiter"), "revision": before.0.to_string() });
    let error = store.gateway.call::<Value>("kv/range", &old_read, true).err().expect("the revision is gone");
    assert!(error.to_string().contains("compacted"), "{error}");
    assert_ne!(store.wait("", before, Duration::from_secs(3600)).expect("wait for a change"), before);
}

#[test]
#[ignore = "needs etcd"]
fn health_shows_members_quota_and_alarms() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let etcd = etcd(directory.path(), 3);
    let mut store = init_and_open(&etcd.url("pollux"));
    let follower = (etcd.leader().expect("a leader is elected") + 1) % 3;
    etcd.set_stopped(follower, true);
    let health = store.health();
    assert_eq!((&health.members[follower], &health.fault), (&(etcd.endpoint(follower), false), &None));
    assert!(health.usage.is_some_and(|(used, quota)| used > 0 && quota == 2 << 30), "{health:?}");
    // The stopped member accepts connections, and never responds.
    let mut url = etcd.url("pollux");
    url.endpoints.rotate_left(follower);
    let mut client = EtcdStore::open(&url).expect("another member responds within the timeout");
    assert_eq!(client.claim(&claim(1, "a", None)).expect("claim the generation"), Decision::Won);
    let alarm = json!({ "action": "ACTIVATE", "alarm": "NOSPACE", "memberID": "1" });
    store.gateway.call::<Value>("maintenance/alarm", &alarm, false).expect("raise the alarm");
    assert!(client.claim(&claim(2, "a", Some("a"))).is_err());
    assert!(store.health().fault.is_some_and(|fault| fault.contains("quota")));
}

#[test]
#[ignore = "needs etcd"]
fn missing_or_replaced_store_id_is_reported() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let etcd = etcd(directory.path(), 1);
    let url = etcd.url("empty");
    let error = EtcdStore::open(&url).expect_err("opening an uninitialized store must fail").to_line();
    assert!(error.contains("pollux cluster store init etcd:"), "{error}");
    let mut store = init_and_open(&url);
    let request = json!({ "key": encode_bytes("empty/arbiter") });
    store.gateway.call::<Value>("kv/deleterange", &request, false).expect("send the request");
    assert!(
        matches!(store.claim(&claim(1, "a", None)), Err(EtcdError::NotInitialized(_))),
        "a deleted store ID record must be detected"
    );
    EtcdStore::init(&url).expect("initialize the store");
    assert!(matches!(store.claim(&claim(1, "a", None)), Err(EtcdError::IdMismatch { .. })));
}

#[test]
fn background_request_goes_to_each_slow_member_at_most_once() {
    let members = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let endpoints = members.each_ref().map(|member| member.local_addr().unwrap().to_string());
    let url = format!("{}/pollux", endpoints.join(",")).parse().unwrap();
    let mut store = EtcdStore::with_gateway(&url, ArbiterId::default()).unwrap();
    store.set_background();
    store.probe("vm").expect_err("no member responds");
    let mut requests = 0;
    for member in &members {
        member.set_nonblocking(true).unwrap();
        requests += member.incoming().map_while(Result::ok).count();
    }
    assert!((1..=members.len()).contains(&requests), "{requests}");
}
