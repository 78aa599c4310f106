//! The default timeouts with many workloads, and with a pause of all hosts.

use super::gateway::{Session, primary_of, run_service};
use super::recovery::{Counter, power_off};
use crate::common::cluster::Cluster;
use crate::common::{Signal, eventually, free_port};
use std::time::Duration;

#[test]
#[ignore = "too slow for CI"]
fn soak_twenty_workloads_keep_their_connections_when_a_host_fails() {
    let cluster = Cluster::start(3);
    let names = Vec::from_iter((0..20).map(|index| format!("small{index}")));
    let mut sessions = Vec::new();
    for (index, name) in names.iter().enumerate() {
        let port = free_port();
        run_service(&cluster, index % 3, name, &format!("--memory 32M -p {port}:7000"));
        sessions.push(eventually("the service responds", || {
            let mut session = Session::open(0, port);
            session.request("hello").map(|_| session)
        }));
    }
    for (name, session) in names.iter().zip(&mut sessions) {
        primary_of(&cluster, name);
        session.check();
    }
    power_off(&cluster, &[2]);
    for session in &mut sessions {
        session.check();
    }
    for name in &names {
        eventually("the other two hosts protect it", || {
            let hosts = cluster.placement(&cluster.wait_protected(name).ok()?).ok()?;
            (!hosts.contains(&2)).then_some(())
        });
    }
}

#[test]
fn pause_of_all_hosts_causes_no_failover() {
    let cluster = Cluster::start(2);
    let counter = Counter::start(&cluster, "");
    let hosts = cluster.wait_for_primary_and_backup();
    let mut session = counter.session(0);
    let pids = hosts.map(|host| cluster.status(host).pid);
    cluster.signal_all(&hosts, Signal::STOP);
    // The pause is the fault. It is several times the failure timeout.
    std::thread::sleep(Duration::from_secs(1));
    cluster.signal_all(&hosts, Signal::CONT);
    session.check();
    assert_eq!(cluster.wait_for_primary_and_backup(), hosts);
    assert_eq!(hosts.map(|host| cluster.status(host).pid), pids);
}
