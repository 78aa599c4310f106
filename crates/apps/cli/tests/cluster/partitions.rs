//! A network that loses the frames between two hosts, or the announcements of an address. The clients are in the hub.

use super::containment::open_from;
use super::gateway::run_service;
use crate::common::cluster::{Cluster, HUB, bridged_network, host_network};
use crate::common::{Signal, eventually};
use pollux_api::State;
use pollux_testbed::HostNetwork;

fn wait_until_degraded(cluster: &Cluster, cause: &str) {
    let diagnosis = eventually("the workload is degraded", || {
        Some(cluster.info(0).diagnosis)
            .filter(|diagnosis| diagnosis.state == State::Degraded && diagnosis.cause.contains(cause))
    });
    assert!(diagnosis.hint.is_some(), "{diagnosis:?}");
}

#[test]
#[ignore = "needs root and iproute2"]
fn gateway_goes_through_another_host_or_the_workload_is_degraded() {
    pollux_testing::require!(root, "ip");
    let network = host_network("relay");
    let cluster = Cluster::in_namespaces(&network, &[]);
    run_service(&cluster, 0, "vm", "-p 80:7000");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let other = 3 - primary - backup;
    let change_routes = |verb: &str, peer: usize| {
        for (from, to) in [(other, peer), (peer, other)] {
            network.ip(from, &format!("route {verb} blackhole {}", HostNetwork::cluster_ip(to))).expect("run ip");
        }
    };
    let address = cluster.published(other, 80).to_string();
    let mut session = open_from(&network, HUB, &address);
    session.check();
    // On this connection the workload sends while its gateway has no route to the client's.
    let mut ticks = open_from(&network, HUB, &address);
    assert_eq!(ticks.request("tick").as_deref(), Some("tick"));

    change_routes("add", primary);
    session.check();
    session.check_bulk();
    open_from(&network, HUB, &address).check();
    assert_eq!(cluster.wait_for_primary_and_backup(), [primary, backup]);

    change_routes("add", backup);
    wait_until_degraded(&cluster, "cannot reach its primary");
    change_routes("del", backup);
    session.check();
    change_routes("del", primary);
    assert_eq!(cluster.wait_for_primary_and_backup(), [primary, backup]);
    session.check();
    let mut line = ticks.request("end");
    while line.as_deref() == Some("tick") {
        line = ticks.receive();
    }
    assert_eq!(line.as_deref(), Some("end"));
}

#[test]
#[ignore = "needs root and iproute2"]
fn floating_address_is_announced_until_it_works() {
    pollux_testing::require!(root, "ip");
    let network = bridged_network("announce");
    let cluster = Cluster::in_namespaces(&network, &["--bridge", "br0"]);
    // Without a router, only the other hosts can confirm an announcement.
    run_service(&cluster, 0, "vm", "--ip 10.79.0.50/24 --on-net-loss stay");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let mut session = open_from(&network, HUB, "10.79.0.50:7000");
    session.check();
    // The hub keeps sending to the old host, as a switch does that damps the moves of a MAC address.
    let set_learning = |state: &str| {
        network.ip(HUB, &format!("link set eth1-{backup} type bridge_slave learning {state}")).expect("run ip");
    };
    set_learning("off");
    cluster.signal_replica(primary, Signal::KILL);
    wait_until_degraded(&cluster, "floating address");
    set_learning("on");
    // No client has sent a frame yet, so only an announcement can have repaired the path.
    assert_eq!(cluster.wait_for_primary_and_backup()[0], backup);
    session.check();
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn primary_whose_ip_packets_are_dropped_hands_over() {
    pollux_testing::require!(root, "ip", "nft");
    let network = bridged_network("filter");
    let cluster = Cluster::in_namespaces(&network, &["--bridge", "br0"]);
    run_service(&cluster, 0, "vm", "--ip 10.79.0.50/24 --gateway 10.79.0.4");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let mut session = open_from(&network, HUB, "10.79.0.50:7000");
    session.check();
    // The switch passes ARP, as one does that admits only some IP addresses at a port.
    let rules = format!(
        "table bridge switch {{ chain ports {{ type filter hook prerouting priority 0; \
         iifname eth1-{primary} ip saddr 10.79.0.50 drop; }}; }}"
    );
    let mut nft = std::process::Command::new("ip");
    nft.args(&network.exec_prefix(HUB)[1..]).args(["nft", &rules]);
    assert!(nft.status().expect("run nft").success());
    session.check();
    let sound_hosts = [backup, 3 - primary - backup];
    eventually("the old primary is replaced", || (cluster.wait_for_primary_and_backup() == sound_hosts).then_some(()));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn hosts_need_only_the_port_of_their_daemons() {
    pollux_testing::require!(root, "ip", "nft");
    let network = host_network("firewall");
    let rules = "table inet firewall { chain input { type filter hook input priority 0; \
        iifname eth0 ct state new tcp dport != 7878 drop; iifname eth0 meta l4proto != tcp drop; }; }";
    for host in 0..HUB {
        let mut nft = std::process::Command::new("ip");
        nft.args(&network.exec_prefix(host)[1..]).args(["nft", rules]);
        assert!(nft.status().expect("run nft").success());
    }
    let cluster = Cluster::in_namespaces(&network, &[]);
    run_service(&cluster, 0, "vm", "-p 80:7000");
    let mut sessions = [0, 1, 2].map(|host| open_from(&network, HUB, &cluster.published(host, 80).to_string()));
    cluster.run_ok(0, &["test-failover", "vm"]);
    for session in &mut sessions {
        session.check();
    }
}
