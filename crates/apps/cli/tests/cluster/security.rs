//! Attacks on the port of a daemon.

#[path = "../../../../../tests/proxy.rs"]
mod proxy;

use crate::common::cluster::Cluster;
use crate::common::{TIMEOUT, eventually};
use pollux_api::spec::MachineKind;
use pollux_api::{DiskVersion, Request, wire};
use pollux_daemon::HostDir;
use pollux_trust::{ConnectError, Service, Trust};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::{BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

#[test]
fn daemon_rejects_unauthenticated_peers() {
    let cluster = Cluster::start(3);
    let mut service = cluster.run_workload(MachineKind::Riscv);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let dir = |host| HostDir(cluster.host_dir(host));
    let address =
        dir(primary).read_config().expect("read the host configuration").expect("the host is a cluster member").address;
    let is_rejected = |trust: &Trust| {
        let connected = trust.connect(address.parse().expect("parse the address"), Service::Daemon, TIMEOUT);
        matches!(connected, Err(ConnectError::Rejected { .. }))
    };
    // Record a member's request with a proxy.
    let proxy = TcpListener::bind("127.0.0.1:0").expect("find a free port");
    let proxy_address = proxy.local_addr().expect("get the proxy's address").to_string();
    let recorded = std::thread::scope(|scope| {
        let recorder = scope.spawn(|| proxy::record(&proxy, address.clone()));
        pollux_daemon::fetch_membership(&dir(backup), &[proxy_address]).expect("the daemon responds to a member");
        recorder.join().expect("join the thread")
    });
    // Without a key: two plain-text requests, and a replay of the recorded one.
    for bytes in [&b"\"membership\"\n"[..], b"GET / HTTP/1.1\r\n\r\n", &recorded] {
        let mut socket = TcpStream::connect(&address).expect("connect to the daemon");
        socket.set_read_timeout(Some(TIMEOUT)).expect("set up the socket");
        let _ = socket.write_all(bytes);
        let _ = socket.shutdown(Shutdown::Write);
        let mut response = Vec::new();
        let _ = socket.read_to_end(&mut response);
        let response = String::from_utf8_lossy(&response);
        assert!(!response.contains("store") && !response.contains("host"), "{response}");
    }
    // With the key of another cluster.
    let other = Cluster::start(1);
    let foreign = HostDir(other.host_dir(0)).trust();
    let known = dir(backup).trust().known_peers().expect("read the known peers");
    foreign.update_known(|peers| known.peers().iter().try_for_each(|peer| peers.add(peer.clone()))).unwrap();
    assert!(is_rejected(&foreign));
    // With the key of a removed host.
    let removed = 3 - primary - backup;
    eventually("the member is admitted", || (!is_rejected(&dir(removed).trust())).then_some(()));
    cluster.run_ok(primary, &["cluster", "remove", &format!("host{}", removed + 1)]);
    eventually("the removed host is rejected", || is_rejected(&dir(removed).trust()).then_some(()));

    // It leaves with a new key, which only a token makes valid.
    let revoked = dir(removed).trust().key().expect("read the key");
    cluster.run_ok(removed, &["cluster", "leave"]);
    assert_ne!(dir(removed).trust().key().expect("read the key"), revoked);
    assert!(is_rejected(&dir(removed).trust()));
    cluster.join(removed, primary).expect("join again");
    eventually("the new member is admitted", || (!is_rejected(&dir(removed).trust())).then_some(()));
    service.check();
    assert_eq!(cluster.wait_for_primary_and_backup(), [primary, backup]);
}

#[test]
fn daemon_does_not_start_with_an_unusable_key() {
    let cluster = Cluster::start(1);
    cluster.signal(0, crate::common::Signal::KILL);
    let key = cluster.host_dir(0).join("trust/key.pem");
    std::fs::set_permissions(key, std::os::unix::fs::PermissionsExt::from_mode(0o660)).expect("change the key's mode");
    let error = cluster.restart_host(0).expect_err("the daemon exits");
    assert!(format!("{error:#}").contains("chmod 600"), "{error:#}");
}

/// Replaces each connection that the server has closed.
fn renew_idle_connections(connections: &mut Vec<TcpStream>, address: &str, header: &[u8]) {
    connections.retain(|socket| socket.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock));
    while connections.len() < 140 {
        let mut socket = TcpStream::connect(address).expect("connect to the daemon");
        // The daemon may have closed this one too.
        let _ = socket.write_all(header);
        socket.set_nonblocking(true).expect("set up the socket");
        connections.push(socket);
    }
}

#[test]
fn idle_connections_do_not_prevent_a_new_backup() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("raise the limit of open files");
    let cluster = Cluster::start(3);
    let mut service = cluster.run_workload(MachineKind::Riscv);
    let [primary, _] = cluster.wait_for_primary_and_backup();
    let mut floods = Vec::new();
    for host in 0..3 {
        let config = HostDir(cluster.host_dir(host)).read_config().unwrap().expect("the host is a cluster member");
        // Some send nothing, and the others stop within the header.
        floods.extend([&b""[..], b"PLXS"].map(|header| (Vec::new(), config.address.clone(), header)));
    }
    let mut renew_all = move || {
        for (connections, address, header) in &mut floods {
            renew_idle_connections(connections, address, header);
        }
    };
    renew_all();
    let (_running, stopped) = channel::<()>();
    std::thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
            renew_all();
        }
    });
    cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, crate::common::Signal::KILL));
    service.check();
}

/// A host labels a fetched copy with the version that it has requested, so other data would get a wrong label.
#[test]
fn volume_is_not_sent_as_another_version() {
    let cluster = Cluster::start(2);
    cluster.run_ok(0, &["volume", "create", "data"]);
    let config = HostDir(cluster.host_dir(0)).read_config().expect("read the host configuration");
    let address = config.expect("the host is a cluster member").address.parse().expect("parse the address");
    let trust = HostDir(cluster.host_dir(1)).trust();
    let stream = eventually("the member is admitted", || trust.connect(address, Service::Daemon, TIMEOUT).ok());
    let version = DiskVersion { commit: Some(99), ..DiskVersion::default() };
    wire::send(&stream, &Request::VolumeContent { name: "data".into(), version }, &[]).expect("send the request");
    let response = wire::receive_response::<()>(&mut BufReader::new(&stream)).expect("receive the response");
    let error = response.expect_err("the volume has another version");
    assert!(error.message.contains("changed meanwhile"), "{error}");
}
