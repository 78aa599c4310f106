//! A native workload's TCP/IP stack against Linux's, over a TAP device.
//!
//! The guest runs `server.c`. Its host is also the router to a remote host, on a link with an MTU of 1,420 bytes. The
//! checks are the functions of `client.py`.

mod published;

use crate::common::cluster::host_network;
use crate::common::{Process, path_in, spawn, strings};
use pollux_testbed::HostNetwork;
use std::process::Command;
use std::sync::Arc;

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tcp_ip");
const ROUTER: usize = 0;
const REMOTE: usize = 1;

const ROUTER_SETUP: &str = "tuntap add tap0 mode tap
    link set tap0 addrgenmode none
    link set tap0 up
    address add 10.80.0.1/24 dev tap0
    address add fe80::1/64 dev tap0 nodad
    address add fd80::1/64 dev tap0 nodad
    address add fd79::1/64 dev eth1 nodad
    route replace 10.79.0.0/24 dev eth1 mtu lock 1420
    route add fd79::2 dev eth1 mtu lock 1420";
const REMOTE_SETUP: &str = "address add fd79::2/64 dev eth1 nodad
    route add 10.80.0.0/24 via 10.79.0.1
    route add fd80::/64 via fd79::1";

struct RoutedGuest {
    _guest: Process,
    network: Arc<HostNetwork>,
    _dir: tempfile::TempDir,
}

impl RoutedGuest {
    fn start(name: &str) -> Self {
        pollux_testing::require!(root, "ip", "nft", "ping", "python3");
        let network = host_network(name);
        let dir = tempfile::tempdir().expect("create a temporary directory");
        network.ip(ROUTER, ROUTER_SETUP).expect("run ip");
        network.ip(REMOTE, REMOTE_SETUP).expect("run ip");
        let forward = "cd /proc/sys/net; echo 1 > ipv4/ip_forward; echo 1 > ipv6/conf/all/forwarding";
        run(&[network.exec_prefix(ROUTER), strings(&["sh", "-ec", forward])].concat());
        let server = path_in(dir.path(), "server");
        run(&strings(&["cc", "-O2", "-pthread", "-o", &server, &format!("{SOURCES}/server.c")]));
        let net = "tap=tap0,mac=02:00:00:00:00:02";
        let args = strings(&[
            "run",
            "--memory",
            "512M",
            "--net",
            net,
            "--ip",
            "10.80.0.2/24",
            "--gateway",
            "10.80.0.1",
            "--",
            &server,
        ]);
        Self { _guest: spawn(dir.path(), "guest", &network.exec_prefix(ROUTER), &args), network, _dir: dir }
    }

    fn check(&self, host: usize, case: &str) -> &Self {
        run(&[self.network.exec_prefix(host), strings(&["python3", &format!("{SOURCES}/client.py"), case])].concat());
        self
    }
}

fn run(args: &[String]) {
    let output = Command::new(&args[0]).args(&args[1..]).output().expect("run the command");
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "needs root"]
fn closed_and_loopback_ports_are_refused_in_both_directions() {
    RoutedGuest::start("refused").check(ROUTER, "closed_ports");
}

#[test]
#[ignore = "needs root"]
fn dead_neighbor_is_unreachable_and_blocks_no_other() {
    RoutedGuest::start("neighbor").check(ROUTER, "dead_neighbor");
}

#[test]
#[ignore = "needs root"]
fn transfers_pass_a_smaller_path_mtu() {
    RoutedGuest::start("mtu").check(ROUTER, "advertise_router").check(REMOTE, "path_mtu");
}

#[test]
#[ignore = "needs root"]
fn transfers_pass_an_mtu_black_hole() {
    RoutedGuest::start("hole").check(ROUTER, "filter_icmp_errors").check(REMOTE, "black_hole");
}

#[test]
#[ignore = "needs root"]
fn transfers_survive_packet_loss() {
    RoutedGuest::start("loss").check(ROUTER, "loss");
}

#[test]
#[ignore = "needs root"]
fn keep_alive_finds_only_the_vanished_client() {
    RoutedGuest::start("keepalive").check(ROUTER, "keep_alive");
}

#[test]
#[ignore = "needs root"]
fn burst_of_clients_beyond_the_backlog_is_served() {
    RoutedGuest::start("burst").check(ROUTER, "burst");
}

#[test]
#[ignore = "needs root"]
fn both_ip_versions_carry_client_addresses_streams_and_large_datagrams() {
    RoutedGuest::start("versions").check(ROUTER, "addresses_and_datagrams");
}
