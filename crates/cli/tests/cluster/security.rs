//! Attacks on the port of a daemon.

#[path = "../../../../tests/proxy.rs"]
mod proxy;

use crate::common::cluster::Cluster;
use crate::common::{TIMEOUT, eventually};
use pollux_api::spec::MachineKind;
use pollux_daemon::HostDir;
use pollux_trust::{ConnectError, Service, Trust};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

#[test]
fn daemon_rejects_unauthenticated_peers() {
    let cluster = Cluster::start(3);
    let mut service = cluster.run_workload(MachineKind::Riscv);
    let [primary, backup] = cluster.protected();
    let dir = |host| HostDir(cluster.host_dir(host));
    let address = dir(primary).config().expect("readable").expect("a member").address;
    let is_rejected = |trust: &Trust| {
        let connected = trust.connect(address.parse().expect("an address"), Service::Daemon, TIMEOUT);
        matches!(connected, Err(ConnectError::Rejected { .. }))
    };
    // A member's request, through a proxy that records it.
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a port");
    let proxy_address = proxy.local_addr().expect("bound").to_string();
    let recorded = std::thread::scope(|scope| {
        let recorder = scope.spawn(|| proxy::record(&proxy, address.clone()));
        pollux_daemon::membership(&dir(backup), &[proxy_address]).expect("a response to a member");
        recorder.join().expect("no panic")
    });
    // Without a key: plain text, and a replay.
    for bytes in [&b"\"membership\"\n"[..], b"GET / HTTP/1.1\r\n\r\n", &recorded] {
        let mut socket = TcpStream::connect(&address).expect("listening");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        let (_, _) = (socket.write_all(bytes), socket.shutdown(Shutdown::Write));
        let mut response = Vec::new();
        let _ = socket.read_to_end(&mut response);
        let response = String::from_utf8_lossy(&response);
        assert!(!response.contains("store") && !response.contains("host"), "{response}");
    }
    // With the key of another cluster.
    let other = Cluster::start(1);
    let (foreign, known) = (HostDir(other.host_dir(0)).trust(), dir(backup).trust().known().expect("readable"));
    foreign.update_known(|own| known.peers().iter().try_for_each(|peer| own.add(peer.clone()))).unwrap();
    assert!(is_rejected(&foreign));
    // With the key of a removed host.
    let removed = 3 - primary - backup;
    eventually("the member is admitted", || (!is_rejected(&dir(removed).trust())).then_some(()));
    cluster.succeed(primary, &["cluster", "remove", &format!("host{}", removed + 1)]);
    eventually("the removed host is rejected", || is_rejected(&dir(removed).trust()).then_some(()));
    service.check();
    assert_eq!(cluster.protected(), [primary, backup]);
}
