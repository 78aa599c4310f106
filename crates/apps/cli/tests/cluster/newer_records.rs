//! Hosts that meet records which a newer version of Pollux has written. See `docs/reference/stability.md`.

use super::gateway::{Session, primary_of, run_service, service_args};
use crate::common::cluster::Cluster;
use crate::common::{ErrorCode, eventually, free_port, path_in};
use pollux_arbiter::kv::{Entry, KvStore, WriteOutcome};
use pollux_daemon::{Authenticated, HostDir};
use pollux_store::DirectoryStore;
use rustix::process::Signal;
use std::os::unix::fs::MetadataExt;

type Store = Authenticated<DirectoryStore>;

fn open_store(cluster: &Cluster) -> Store {
    let key = HostDir(cluster.directory().join("host1")).record_key().expect("read the cluster's key");
    Authenticated::new(DirectoryStore::open(&cluster.directory().join("store")).expect("open the store"), key)
}

fn read(store: &mut Store, key: &str) -> Entry {
    store.get(key).expect("read the record").expect("the record exists")
}

/// Changes a record as a member of the cluster, and returns its old and its new value.
fn rewrite(store: &mut Store, key: &str, change: impl Fn(&str) -> String) -> [String; 2] {
    eventually("the record is written", || {
        let entry = read(store, key);
        let old = String::from_utf8(entry.value.clone()).expect("the record is text");
        let new = change(&old);
        assert_ne!(new, old);
        let outcome = store.replace(&entry, new.as_bytes()).expect("write the record");
        matches!(outcome, WriteOutcome::Committed(_)).then_some([old, new])
    })
}

fn with_next_format(record: &str) -> String {
    record.replace(r#""format":7"#, r#""format":8"#)
}

fn wait_for_next_format(cluster: &Cluster) {
    for host in cluster.hosts() {
        let list = || cluster.run(host, &["--json", "ls"]).ok().filter(|list| list.contains("has format 8"));
        eventually("the host has read the newer record", list);
    }
}

#[test]
fn newer_workload_keeps_its_record_its_volume_and_its_port() {
    let cluster = Cluster::start(2);
    let port = free_port();
    run_service(&cluster, 0, "vm", &format!("-p {port}:7000 -v data:/data,size=16M"));
    let primary = primary_of(&cluster, "vm");
    let mut session = Session::open(1, port);
    let mut store = open_store(&cluster);
    let changes = [
        (r#""format":7"#, r#""format":8"#, "has format 8"),
        (r#""desired":"running""#, r#""desired":"new-variant""#, "a feature of a newer version"),
    ];
    for (current, newer, cause) in changes {
        let [old, new] = rewrite(&mut store, "workloads/vm", |text| text.replace(current, newer));
        for host in 0..2 {
            eventually("the host names the cause", || {
                assert_eq!(read(&mut store, "workloads/vm").value, new.as_bytes(), "a host has replaced the record");
                cluster.run(host, &["--json", "ls"]).ok().filter(|list| list.contains(cause))
            });
            assert_eq!(cluster.run_expect_err(host, &["stop", "vm"]).code, ErrorCode::Unsupported);
            assert_eq!(cluster.run_expect_err(host, &["volume", "rm", "--yes", "data"]).code, ErrorCode::WrongState);
            cluster.run_ok(host, &["volume", "prune", "--all", "--yes"]);
            assert_eq!(cluster.run_json(host, &["volume", "ls"])["workload"], "vm");
            let other = service_args(&cluster, "other", &format!("-p {port}:7000"));
            let error = cluster.run_expect_err(host, &Vec::from_iter(other.iter().map(String::as_str)));
            assert_eq!(error.code, ErrorCode::Unsupported, "{error}");
            session.check();
        }
        let report = read(&mut store, &format!("reports/host{}", primary + 1));
        let report: serde_json::Value = serde_json::from_slice(&report.value).expect("parse the report");
        assert!(report["replicas"].get("vm").is_some(), "the newer hosts must see the primary: {report}");
        assert_eq!(read(&mut store, "workloads/vm").value, new.as_bytes());
        rewrite(&mut store, "workloads/vm", |_| old.clone());
        assert_eq!(primary_of(&cluster, "vm"), primary);
        session.check();
    }
    assert!(!cluster.run_ok(0, &["events", "--until=0s"]).contains("was changed outside the cluster"));
}

#[test]
fn newer_workload_survives_a_failover_and_the_return_of_the_host() {
    let cluster = Cluster::start(2);
    let port = free_port();
    run_service(&cluster, 0, "vm", &format!("-p {port}:7000 -v data:/data,size=16M"));
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let mut session = Session::open(backup, port);
    session.check();
    let mut store = open_store(&cluster);
    let [old, new] = rewrite(&mut store, "workloads/vm", with_next_format);
    wait_for_next_format(&cluster);

    cluster.signal(primary, Signal::KILL);
    session.check();
    cluster.restart(primary);
    wait_for_next_format(&cluster);
    Session::open(primary, port).check();
    assert_eq!(read(&mut store, "workloads/vm").value, new.as_bytes());

    // An upgrade of the hosts would make the record readable too.
    rewrite(&mut store, "workloads/vm", |_| old.clone());
    assert_eq!(primary_of(&cluster, "vm"), backup);
    session.check();
}

#[test]
fn host_of_a_newer_workload_is_not_removed() {
    let cluster = Cluster::start(2);
    run_service(&cluster, 0, "vm", "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    rewrite(&mut open_store(&cluster), "workloads/vm", with_next_format);
    wait_for_next_format(&cluster);
    let error = cluster.run_expect_err(primary, &["cluster", "remove", &format!("host{}", backup + 1)]);
    assert_eq!(error.code, ErrorCode::Unsupported, "{error}");
}

#[test]
fn request_for_a_stopped_newer_workload_leaves_its_directory_alone() {
    let cluster = Cluster::start(2);
    run_service(&cluster, 0, "vm", "--net none -v data:/data,size=16M");
    cluster.run_ok(0, &["stop", "vm"]);
    rewrite(&mut open_store(&cluster), "workloads/vm", with_next_format);
    wait_for_next_format(&cluster);
    let program = path_in(cluster.directory(), "service");
    let spec = path_in(cluster.directory(), "spec.toml");
    let text = cluster.run_ok(0, &["run", "--dry-run", "--name", "vm", "--net", "none", "--", &program]);
    std::fs::write(&spec, text).expect("write the specification");
    for host in cluster.hosts() {
        let inode = || cluster.host_dir(host).join("workloads/vm").metadata().expect("the directory exists").ino();
        let before = inode();
        for args in [&["apply", &spec][..], &["apply", "--dry-run", &spec], &["rollback", "vm"], &["switchover", "vm"]]
        {
            let error = cluster.run_expect_err(host, args);
            assert_eq!(inode(), before, "{args:?} has replaced the directory");
            assert_eq!(error.code, ErrorCode::Unsupported, "{args:?}: {error}");
        }
    }
}

#[test]
fn newer_volume_keeps_its_record() {
    let cluster = Cluster::start(2);
    cluster.run_ok(0, &["volume", "create", "data"]);
    let mut store = open_store(&cluster);
    let [_, new] = rewrite(&mut store, "volumes/data", |_| r#"{"format":2}"#.into());
    assert_eq!(cluster.run_expect_err(1, &["volume", "create", "data"]).code, ErrorCode::Unsupported);
    assert_eq!(read(&mut store, "volumes/data").value, new.as_bytes());
}
