//! An operator undoes a mistake with a snapshot and the histories of several hosts.

use crate::common::cluster::{Cluster, ServiceClient};
use crate::common::{CounterClient, Signal, Switch, eventually, path_in, spawn, strings};
use pollux_api::spec::MachineKind;
use pollux_demo::cluster::LocalCluster;
use pollux_vmm::history::recordings;
use pollux_vmm::recording::RecordingReader;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Sends requests until the replica on `host` has recorded some.
fn wait_for_recording(history: &Path, host: usize, client: &mut ServiceClient) {
    let (directory, now) = (history.join(LocalCluster::host_name(host).0), UNIX_EPOCH.elapsed().unwrap().as_nanos());
    eventually("the replica records", || {
        client.check();
        let mut log = RecordingReader::open(&directory.join(recordings(&directory, "vm").pop()?), |_| Ok(())).ok()?;
        let mut records = std::iter::from_fn(|| log.next_record().ok()?);
        records.find(|it| matches!(it.body, pollux_types::RecordBody::WallClock { ns } if u128::from(ns) > now))
    });
}

fn restore_after_two_failovers(kind: MachineKind) {
    let cluster = Cluster::start(3);
    let (dir, address) = cluster.prepare_workload(kind, "workload");
    let [history, snapshot, restored] = ["history", "snapshot", "restored"].map(|name| path_in(&dir, name));
    cluster.run_ok(0, &["run", "-d", &path_in(&dir, "vm.toml"), "--history-dir", &history]);
    let (mut client, first_hosts) = (ServiceClient::connect(kind, address), cluster.wait_for_primary_and_backup());
    wait_for_recording(history.as_ref(), first_hosts[1], &mut client);
    cluster.run_ok(0, &["snapshot", "create", "vm", &snapshot]);
    // Afterwards, no replica remains that has run at the time of the snapshot.
    for _ in 0..2 {
        let [primary, _] = cluster.wait_for_primary_and_backup();
        let hosts = cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL));
        hosts.into_iter().rev().for_each(|host| wait_for_recording(history.as_ref(), host, &mut client));
    }
    let (count, written) = match &client {
        ServiceClient::Riscv(client) => (client.expected_count, client.written.clone()),
        ServiceClient::Native(client, _) => (client.expected_count, Vec::new()),
    };
    let resolution = Duration::from_nanos(pollux_types::WALL_CLOCK_PERIOD_NS);
    std::thread::sleep(2 * resolution);
    let instant = SystemTime::now();
    // The mistake follows the instant at once.
    wait_for_recording(history.as_ref(), cluster.wait_for_primary_and_backup()[0], &mut client);

    let at = format!("@{}", instant.duration_since(UNIX_EPOCH).unwrap().as_secs_f64());
    let restore = ["snapshot", "restore", &restored, "--snapshot", &snapshot, "--at", &at, "--history"];
    let one_host = format!("{history}/{}", LocalCluster::host_name(first_hosts[1]).0);
    let error = cluster.run_expect_err(0, &[&restore[..], &[&one_host]].concat());
    assert!(error.message.contains("before the requested instant"), "{error}");
    let result = cluster.run_json(0, &[&restore[..], &[&history]].concat());
    let reached = humantime::parse_rfc3339(result["time"].as_str().unwrap()).unwrap();
    assert!((instant - 2 * resolution..instant + Duration::from_micros(1)).contains(&reached), "{result} for {at}");

    let switch = Switch::start(&dir, &[if kind == MachineKind::Riscv { "7000/udp" } else { "7000" }]);
    let args = ["run", &format!("{restored}/spec.toml"), "--net", &switch.net, "--console", "none"];
    let _copy = spawn(&dir, "copy", &[], &strings(&args));
    if kind == MachineKind::Native {
        return assert_eq!(CounterClient::connect(switch.published[0]).expected_count, count + 1);
    }
    let mut client = crate::common::Client::new(switch.published[0], 2);
    client.wait_ready();
    (client.expected_count, client.written) = (count, written);
    client.verify().expect("memory and disk are as they were at the instant");
}

#[test]
fn vm_is_restored_after_two_failovers() {
    restore_after_two_failovers(MachineKind::Riscv);
}

#[test]
#[cfg(target_arch = "x86_64")]
fn native_workload_is_restored_after_two_failovers() {
    restore_after_two_failovers(MachineKind::Native);
}
