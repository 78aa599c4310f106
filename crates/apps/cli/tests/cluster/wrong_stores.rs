//! Stores that are wrong instead of missing: lost for good, written by an attacker, or closed to the replicas.

use super::gateway::run_service;
use super::recovery::Counter;
use super::stores::start_witness;
use crate::common::cluster::Cluster;
use crate::common::{Signal, eventually, path_in};
use pollux_api::{DesiredState, State};
use pollux_arbiter::kv::KvStore;
use pollux_store::test_cluster::{Certificates, EtcdCluster, MemberHost, create_certificate};
use pollux_store::{DirectoryStore, StoreUrl};
use pollux_testbed::StoreKind;

/// Checks that the workload is protected again without a restart, and that the store decides a failover.
fn check_rebuilt(cluster: &Cluster, counter: &mut Counter<'_>, lose_store: impl FnOnce()) {
    cluster.run_ok(0, &["switchover", "vm"]);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let idle = 3 - primary - backup;
    let mut session = counter.session(backup);
    counter.check(backup);
    lose_store();
    counter.wait_for(primary, State::Degraded, "");
    cluster.run_ok(idle, &["serve", "daemon", "--stop"]);
    cluster.restart(idle);
    let error = cluster.run_expect_err(idle, &["ls"]);
    assert!(error.to_line().contains("pollux cluster store move --force"), "a daemon refuses another store: {error:?}");
    let url = cluster.client(backup).daemon().store().expect("ask the daemon").url;
    assert!(
        cluster.run_expect_err(backup, &["cluster", "store", "move", "--force", &url]).message.contains("confirmation")
    );
    cluster.run_ok(backup, &["cluster", "store", "move", "--force", "--yes", &url]);
    assert_eq!(cluster.wait_for_primary_and_backup(), [primary, backup]);
    cluster.signal(primary, Signal::KILL);
    session.check();
    counter.check(backup);
    assert_eq!(cluster.wait_for_primary_and_backup(), [backup, idle]);
}

#[test]
fn lost_witness_is_rebuilt_from_the_hosts() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let listen = pollux_testbed::free_address().expect("find a free port");
    let (mut witness, token) = start_witness(dir.path(), &listen);
    let cluster = Cluster::with_store(StoreKind::External(token));
    let mut counter = Counter::start(&cluster, "");
    check_rebuilt(&cluster, &mut counter, || {
        witness.kill();
        std::fs::remove_dir_all(crate::common::store(dir.path())).expect("delete the store");
        witness = start_witness(dir.path(), &listen).0;
    });
}

#[test]
fn lost_directory_is_rebuilt_with_its_stopped_workloads() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "");
    let volume = path_in(cluster.directory(), "other.img");
    run_service(&cluster, 1, "other", &format!("-v {volume}:/data,size=16M"));
    cluster.run_ok(0, &["stop", "other"]);
    _ = cluster.run(0, &["run", "-d", "--name", "job", "--no-protect", "--", "/bin/true"]);
    let info = |name| cluster.client(0).workload(name).and_then(|workload| workload.info()).ok();
    eventually("the job has ended", || info("job").filter(|job| job.diagnosis.state == State::Stopped));
    cluster.run_ok(0, &["api", "listen", &pollux_testbed::free_address().expect("find a free port")]);
    let authority = cluster.run_ok(0, &["api", "ca"]);
    let store = cluster.directory().join("store");
    check_rebuilt(&cluster, &mut counter, || {
        eventually("the store is deleted", || std::fs::remove_dir_all(&store).ok());
    });
    for host in cluster.hosts() {
        cluster.start_daemon(host).expect("start the daemon");
    }
    cluster.run_ok(0, &["start", "other"]);
    let job = info("job").expect("the job has a record");
    assert_eq!((job.desired, job.runs.len()), (DesiredState::Stopped, 1), "{job:?}");
    assert_eq!(cluster.run_ok(0, &["api", "ca"]), authority);
}

#[test]
fn gateway_keeps_the_connections_of_a_workload_whose_record_is_lost() {
    let cluster = Cluster::start(3);
    let counter = Counter::start(&cluster, "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let idle = 3 - primary - backup;
    let mut session = counter.session(idle);
    for host in [primary, backup] {
        cluster.run_ok(host, &["serve", "daemon", "--stop"]);
    }
    let mut store = DirectoryStore::open(&cluster.directory().join("store")).expect("open the store");
    eventually("the record is deleted", || {
        let outcome = store
            .get("workloads/vm")
            .and_then(|old| store.compare_and_swap("workloads/vm", old.as_ref(), None))
            .ok()?;
        matches!(outcome, pollux_arbiter::kv::WriteOutcome::Committed(_)).then_some(())
    });
    eventually("the idle host has missed it", || cluster.client(idle).daemon().list().ok().filter(Vec::is_empty));
    for host in [primary, backup] {
        cluster.restart(host);
    }
    assert_eq!(cluster.wait_for_primary_and_backup(), [primary, backup]);
    session.check();
}

#[test]
fn forged_and_replayed_records_command_nothing() {
    let cluster = Cluster::start(2);
    let mut counter = Counter::start(&cluster, "");
    let mut store = DirectoryStore::open(&cluster.directory().join("store")).expect("open the store");
    let mut read = |key| store.get(key).expect("read the record").expect("the record exists").value;
    cluster.run_ok(0, &["stop", "vm"]);
    let stopped = read("workloads/vm");
    cluster.run_ok(0, &["start", "vm"]);
    let running = String::from_utf8(read("workloads/vm")).expect("the record is text");
    let deleted = running.replace(r#""desired":"running""#, r#""desired":"deleted""#);
    let host = String::from_utf8(read("hosts/host2")).expect("the record is text");
    let removed = host.replace(r#""is_removed":false"#, r#""is_removed":true"#);
    assert!(deleted != running && removed != host);
    let mut session = counter.session(0);
    let attacks = [
        ("workloads/vm", Some(deleted.as_bytes())),
        ("workloads/vm", Some(&stopped)),
        ("workloads/vm", None),
        ("hosts/host2", Some(removed.as_bytes())),
        ("network", Some(b"{}")),
    ];
    for (key, value) in attacks {
        cluster.wait_for_primary_and_backup();
        eventually("the attacker has written the record", || {
            let outcome = store.get(key).and_then(|old| store.compare_and_swap(key, old.as_ref(), value)).ok()?;
            matches!(outcome, pollux_arbiter::kv::WriteOutcome::Committed(_)).then_some(())
        });
        eventually("a host has written it back", || store.get(key).ok()?.filter(|now| Some(&now.value[..]) != value));
        cluster.wait_for_primary_and_backup();
        session.check();
        counter.check(0);
    }
    assert!(cluster.run_ok(0, &["events", "--until=0s"]).contains("was changed outside the cluster"));

    cluster.run_ok(0, &["stop", "vm"]);
    eventually("the attacker has deleted the record", || {
        let outcome = store
            .get("workloads/vm")
            .and_then(|old| store.compare_and_swap("workloads/vm", old.as_ref(), None))
            .ok()?;
        matches!(outcome, pollux_arbiter::kv::WriteOutcome::Committed(_)).then_some(())
    });
    eventually("a host has written it back", || store.get("workloads/vm").ok()?);
    cluster.run_ok(0, &["start", "vm"]);
    counter.check(0);
}

#[test]
fn replayed_record_does_not_bring_back_an_earlier_key() {
    let cluster = Cluster::start(2);
    let mut store = DirectoryStore::open(&cluster.directory().join("store")).expect("open the store");
    let old_record = store.get("hosts/host2").expect("read the record").expect("the record exists").value;
    // A daemon publishes a new key at its start. Otherwise it may take half a minute.
    cluster.signal(1, Signal::KILL);
    let rotation = cluster.run_ok(1, &["cluster", "trust", "rotate"]);
    cluster.restart(1);
    let keys = Vec::from_iter(rotation.split_whitespace().filter(|word| word.starts_with("ed25519:")));
    let [old_key, new_key] = keys[..] else { panic!("{rotation}") };
    let seen_hosts = cluster.directory().join("host1/store.json");
    eventually("host1 has read the new key", || {
        std::fs::read_to_string(&seen_hosts).ok().filter(|text| text.contains(new_key))
    });
    // Its owner would publish the new key again.
    cluster.signal(1, Signal::KILL);
    for restarts_daemon in [false, true] {
        if restarts_daemon {
            cluster.signal(0, Signal::KILL);
        }
        let current = store.get("hosts/host2").expect("read the record").expect("the record exists");
        let outcome = store.replace(&current, &old_record).expect("replay the record");
        assert!(matches!(outcome, pollux_arbiter::kv::WriteOutcome::Committed(_)));
        if restarts_daemon {
            cluster.restart(0);
        }
        eventually("host1 has written the record back", || {
            let peers = cluster.run_ok(0, &["cluster", "trust", "show"]);
            assert!(peers.contains(new_key) && !peers.contains(old_key), "{peers}");
            store.get("hosts/host2").ok()?.filter(|now| now.value == current.value)
        });
    }
}

#[test]
#[ignore = "needs etcd and openssl"]
fn replicas_report_a_certificate_that_fails_and_load_a_new_one() {
    pollux_testing::require!("etcd", "openssl");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let create = |name, subject, ca| create_certificate(dir.path(), name, subject, ca).expect("run openssl");
    let [ca, _] = create("ca", "/CN=ca", None);
    let [cert, key] = create("own", "/O=Pollux", Some("ca"));
    let certificates = Certificates { ca: ca.clone(), member: create("member", "/CN=member", Some("ca")) };
    let mut etcd =
        EtcdCluster::start_with(dir.path(), vec![MemberHost::local()], Some(certificates)).expect("start etcd");
    let mut url = etcd.url("pollux");
    url.ca = Some(ca.clone());
    url.cert = Some((cert.clone(), key.clone()));
    let cluster = Cluster::with_store(StoreKind::External(StoreUrl::Etcd(url).to_string()));
    let mut counter = Counter::start(&cluster, "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let mut session = counter.session(backup);

    // etcd gets a new CA. The first host uses the original files, and the others have copies.
    etcd.kill(0);
    create("ca", "/CN=new-ca", None);
    create("own", "/O=Pollux", Some("ca"));
    create("member", "/CN=member", Some("ca"));
    etcd.spawn_member(0).and_then(|()| etcd.wait_until_healthy(0)).expect("restart etcd");
    let holder_of_copies = if primary == 0 { backup } else { primary };
    eventually("the replica notices it", || {
        let fault = cluster.status(holder_of_copies).store_fault?;
        format!("{fault:?}").contains("certificate").then_some(())
    });
    counter.wait_for(0, State::Degraded, "");
    for host in 1..3 {
        for (new, name) in [(&ca, "ca"), (&cert, "cert"), (&key, "key")] {
            std::fs::copy(new, cluster.host_dir(host).join(format!("etcd.{name}"))).expect("replace the file");
        }
    }
    assert_eq!(cluster.wait_for_primary_and_backup(), [primary, backup]);
    cluster.signal(primary, Signal::KILL);
    session.check();
    counter.check(backup);
}

#[test]
#[ignore = "needs etcd"]
fn full_etcd_is_noticed_by_the_replicas_and_an_empty_one_is_rebuilt() {
    pollux_testing::require!("etcd");
    let cluster = Cluster::with_store(StoreKind::SingleEtcd);
    let mut counter = Counter::start(&cluster, "");
    let [_, backup] = cluster.wait_for_primary_and_backup();
    cluster.store().set_full(true).expect("raise etcd's alarm");
    eventually("the backup notices it", || {
        format!("{:?}", cluster.status(backup).store_fault?).contains("space").then_some(())
    });
    cluster.store().set_full(false).expect("clear etcd's alarm");
    cluster.wait_for_primary_and_backup();
    check_rebuilt(&cluster, &mut counter, || cluster.store().erase().expect("erase the store"));
}
