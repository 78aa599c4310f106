//! One end-to-end test of each guarantee in `docs/explanation/guarantees.md`, in a cluster with default settings.
#![cfg(target_arch = "x86_64")]

#[allow(dead_code, unused_imports, unreachable_pub, reason = "`end_to_end` uses the rest")]
mod common;

use common::cluster::{Cluster, ServiceClient};
use common::{Role, Signal, eventually};
use pollux_api::spec::MachineKind;

/// A protected counter with a volume, and one TCP connection to it at a host without a replica.
struct Service {
    cluster: Cluster,
    client: ServiceClient,
    primary: usize,
    backup: usize,
}

fn start() -> Service {
    let mut layout = pollux_testbed::Layout::loopback(common::release_binary().as_ref(), 3);
    layout.hosts[2].runs_replicas = false;
    let cluster = Cluster::start_with(layout);
    let mut client = cluster.run_workload(MachineKind::Native);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    client.check();
    Service { cluster, client, primary, backup }
}

#[test]
fn no_acknowledged_write_is_lost() {
    let Service { cluster, mut client, primary, backup } = start();
    cluster.signal(primary, Signal::KILL);
    client.check();
    // After a restart, only the volume of the former backup has the count.
    cluster.restart(primary);
    cluster.wait_for_primary_and_backup();
    cluster.run_ok(backup, &["restart", "vm"]);
    client.check_restarted();
}

#[test]
fn state_does_not_roll_back_when_a_host_fails_during_requests() {
    let Service { cluster, mut client, primary, .. } = start();
    std::thread::scope(|scope| {
        let failure = scope.spawn(|| cluster.signal(primary, Signal::KILL));
        while !failure.is_finished() {
            client.check();
        }
    });
    client.check();
}

#[test]
fn connection_stays_open_while_each_host_fails_in_turn() {
    let Service { cluster, mut client, primary, backup } = start();
    cluster.signal(primary, Signal::KILL);
    client.check();
    cluster.restart(primary);
    assert_eq!(cluster.wait_for_primary_and_backup(), [backup, primary]);
    cluster.signal(backup, Signal::KILL);
    client.check();
}

#[test]
fn frozen_primary_does_not_continue_beside_its_successor() {
    let Service { cluster, mut client, primary, backup } = start();
    cluster.signal(primary, Signal::STOP);
    client.check();
    cluster.signal(primary, Signal::CONT);
    eventually("the host of the former primary has a backup", || {
        client.check();
        cluster.replica(primary, "vm").status().ok().filter(|status| status.role == Role::Backup)
    });
    assert_eq!(cluster.wait_for_primary_and_backup(), [backup, primary]);
    client.check();
}
