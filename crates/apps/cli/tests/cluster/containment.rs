//! What a workload may reach on the network, and how much space it may take.

use super::gateway::{Session, run_service, service_args};
use crate::common::cluster::{Cluster, HUB, bridged_network};
use crate::common::{ErrorCode, TIMEOUT, eventually, free_port, path_in, release_binary, spawn, strings};
use pollux_api::State;
use pollux_testbed::{HostNetwork, Layout, StoreKind};
use std::net::{TcpListener, TcpStream, UdpSocket};

/// Connects from a namespace to `service.c` at `address`, once that responds.
pub fn open_from(network: &HostNetwork, from: usize, address: &str) -> Session {
    eventually("the service responds", || {
        let stream = network.run_in(from, || Ok(TcpStream::connect(address)?)).ok()?;
        let mut session = Session::new(stream.try_clone().expect("duplicate the socket"), stream);
        session.request("hello").map(|_| session)
    })
}

fn reaches(session: &mut Session, target: &str) -> bool {
    session.request(&format!("dial {}", target.replace(':', " "))).expect("the service responds") == "ok"
}

#[test]
#[ignore = "needs root and iproute2"]
fn address_that_a_host_gets_later_is_closed_too() {
    pollux_testing::require!(root, "ip");
    let network = bridged_network("lateaddr");
    let listen = |host| network.run_in(host, || Ok(TcpListener::bind("0.0.0.0:9000")?)).expect("listen");
    let _listeners = [0, 1, HUB].map(listen);
    network.ip(HUB, "route add local 198.51.100.0/24 dev lo").expect("run ip");
    network.ip(0, "route add 198.51.100.0/24 via 10.79.0.4").expect("run ip");
    let cluster = Cluster::in_namespaces(&network, &[]);
    run_service(&cluster, 0, "vm", "--no-protect -p 80:7000");
    let mut session = open_from(&network, 1, "10.79.0.1:80");
    // The gateway notices the changes of its own host, and another host's daemon reports them.
    for (host, change, target) in [
        (0, "address add 198.51.100.1/32 dev lo", "198.51.100.1:9000"),
        (0, "route add local 198.51.100.128/25 dev lo", "198.51.100.200:9000"),
        (1, "address add 198.51.100.2/32 dev lo", "198.51.100.2:9000"),
    ] {
        eventually(&format!("{target} is allowed"), || reaches(&mut session, target).then_some(()));
        network.ip(host, change).expect("run ip");
        eventually(&format!("{target} is closed"), || (!reaches(&mut session, target)).then_some(()));
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn workload_reaches_no_store_no_host_and_no_metadata_service_by_default() {
    pollux_testing::require!(root, "ip");
    let network = bridged_network("egress");
    let listen = |host| network.run_in(host, || Ok(TcpListener::bind("0.0.0.0:9000")?)).expect("listen");
    let _listeners = [0, 1, HUB].map(listen);
    let datagrams = network.run_in(1, || Ok(UdpSocket::bind("0.0.0.0:9000")?)).expect("bind the port");
    datagrams.set_read_timeout(Some(TIMEOUT)).unwrap();
    network.ip(HUB, "address add 169.254.169.254/32 dev lo").expect("run ip");
    network.ip(0, "route add 169.254.169.254 via 10.79.0.4").expect("run ip");
    // Both networks are local on their hosts, and the address of no interface.
    network.ip(0, "route add local 198.51.100.0/24 dev lo").expect("run ip");
    network.ip(1, "route add local 203.0.113.0/24 dev lo").expect("run ip");
    network.ip(0, "route add 203.0.113.0/24 via 10.79.0.2").expect("run ip");
    let layout = Layout::namespaces(release_binary().as_ref(), network.clone());
    let cluster =
        Cluster::start_with(Layout { store: StoreKind::Witness, flags: strings(&["--bridge=br0"]), ..layout });
    let config = pollux_daemon::HostDir(cluster.host_dir(0)).read_config().unwrap().expect("the host has joined");
    let store = config.store.strip_prefix("witness:").expect("the store is a witness");
    // The last one is no address of the cluster's own traffic, on another host.
    let restricted = [store, "169.254.169.254:9000", "10.78.0.1:9000", "10.79.0.1:9000", "10.79.0.2:9000"];
    let allow = format!("--allow-egress host:9000 --allow-egress 169.254.0.0/16 --allow-egress {store}");
    for (name, flags) in [
        ("closed", "-p 80:7000".to_owned()),
        ("open", format!("-p 81:7000 {allow}")),
        ("closed-ip", "--ip 10.79.0.50/24 --gateway 10.79.0.4".into()),
        ("open-ip", format!("--ip 10.79.0.51/24 --gateway 10.79.0.4 {allow}")),
    ] {
        run_service(&cluster, 0, name, &format!("--no-protect {flags}"));
    }
    let spec = cluster.directory().join("internal.toml");
    std::fs::write(&spec, "internal = true\n").unwrap();
    run_service(&cluster, 0, "internal", &format!("{} --no-protect -p 83:7000", spec.display()));
    let args = strings(&["run", "-p", "82:7000", "--", &path_in(cluster.directory(), "service")]);
    let _foreground = spawn(cluster.directory(), "foreground", &network.exec_prefix(0), &args);

    // These clients are on a host, so the responses go to a restricted address.
    let connect = |address| open_from(&network, 1, address);
    assert!(!reaches(&mut connect("10.79.0.1:83"), "10.79.0.4:9000"));
    for (closed, open, name) in
        [("10.79.0.1:80", "10.79.0.1:81", "open"), ("10.79.0.50:7000", "10.79.0.51:7000", "open-ip")]
    {
        let [mut closed, mut open] = [closed, open].map(connect);
        for target in ["10.79.0.4:9000", "10.79.0.2:81"] {
            eventually(&format!("{target} is allowed"), || reaches(&mut closed, target).then_some(()));
        }
        // The hub does not route a floating address to a host's other segment.
        for target in restricted.iter().filter(|target| name == "open" || **target != "10.78.0.1:9000") {
            eventually(&format!("{name} reaches {target}"), || reaches(&mut open, target).then_some(()));
            assert!(!reaches(&mut closed, target), "the counterpart of {name} reaches {target}");
        }
        for session in [&mut closed, &mut open] {
            assert_eq!(session.request("send 10.79.0.2 9000").as_deref(), Some("sent"));
        }
        let mut sender = [0; 64];
        let length = datagrams.recv(&mut sender).expect("receive a datagram");
        assert_eq!(&sender[..length], name.as_bytes());
    }

    for target in ["198.51.100.5:9000", "203.0.113.5:9000"] {
        eventually(&format!("open reaches {target}"), || reaches(&mut connect("10.79.0.1:81"), target).then_some(()));
        assert!(!reaches(&mut connect("10.79.0.1:80"), target), "closed reaches {target}");
    }

    // Publishing the port of a host's service does not open that service.
    // The third host has the port free. The command fails if the others report their conflicts in time.
    let args = service_args(&cluster, "intruder", "--no-protect -p 9000:7000");
    _ = cluster.run(2, &Vec::from_iter(args.iter().map(String::as_str)));
    eventually("the port is reported", || {
        let info = cluster.client(0).workload("intruder").and_then(|workload| workload.info()).ok()?;
        (info.diagnosis.state == State::Degraded).then_some(())
    });
    let mut closed = connect("10.79.0.1:80");
    eventually("the port is restricted", || (!reaches(&mut closed, "10.79.0.2:9000")).then_some(()));
    let args = service_args(&cluster, "duplicate", "--ip 10.79.0.2/24");
    let error = cluster.run_expect_err(0, &Vec::from_iter(args.iter().map(String::as_str)));
    assert!(error.message.contains("is an address of host2"), "{error}");

    let mut foreground = connect("10.79.0.1:82");
    eventually("the hub is allowed", || reaches(&mut foreground, "10.79.0.4:9000").then_some(()));
    assert!(!restricted[1..4].iter().any(|target| reaches(&mut foreground, target)));
}

#[test]
fn isolated_workloads_reach_only_their_groups() {
    let cluster = Cluster::start(2);
    let workloads = [
        ("a-web", "--isolate --network-alias web.a"),
        ("a-db", "--isolate --network-alias db.a"),
        ("b-db", "--isolate --network-alias db.b"),
        ("plain", ""),
    ];
    let ports = workloads.map(|_| free_port());
    for (index, (name, flags)) in workloads.iter().enumerate() {
        run_service(&cluster, index % 2, name, &format!("--no-protect -p {}:7000 {flags}", ports[index]));
    }
    let address = |name: &str| cluster.client(0).daemon().workload(name).unwrap().address.unwrap().to_string();
    let call = |from: usize, to: &str| Session::open(from % 2, ports[from]).request(&format!("call {to}")).unwrap();
    for port in ports {
        Session::open(0, port).check();
    }
    for to in ["db", "a-db.pollux.internal", &address("a-db")] {
        assert_eq!(call(0, to), "1", "{to}");
    }
    for (from, to) in [(0, "b-db"), (2, "a-web"), (2, "a-db"), (0, "plain"), (3, "a-db")] {
        assert_eq!([call(from, &address(to)), call(from, &format!("{to}.pollux.internal"))], ["lost"; 2], "{to}");
    }
}

#[test]
fn volume_cannot_take_the_space_that_another_was_promised() {
    let cluster = Cluster::start(2);
    let space = rustix::fs::statvfs(cluster.directory()).expect("query the file system");
    // Each host accounts for itself. One such volume is promised two thirds of the free space.
    let size = format!("{}M", (space.f_bavail * space.f_frsize / 2) >> 20);
    let large = format!("-v /data,size={size}");
    run_service(&cluster, 1, "large", &format!("--no-protect {large}"));
    let args = service_args(&cluster, "second", &format!("--no-protect {large}"));
    let error = cluster.run_expect_err(1, &Vec::from_iter(args.iter().map(String::as_str)));
    assert!(error.code == ErrorCode::NoSpace && error.message.contains("promised"), "{error:?}");

    // Only the backup's host lacks the space.
    run_service(&cluster, 0, "small", "-v /data,size=16M");
    cluster.run_ok(0, &["volume", "resize", "@small", "32M"]);
    for host in 0..2 {
        assert_eq!(cluster.run_expect_err(host, &["volume", "resize", "@small", &size]).code, ErrorCode::NoSpace);
    }
    run_service(&cluster, 0, "vm", &format!("--no-protect {large}"));
    cluster.run_ok(0, &["protect", "--no-wait", "vm"]);
    eventually("the backup is refused", || {
        Some(cluster.info(0).diagnosis)
            .filter(|diagnosis| diagnosis.state == State::Unprotected && diagnosis.cause.contains("promised"))
    });

    // The image keeps its length, and the promise follows the capacity.
    cluster.run_ok(1, &["volume", "resize", "@large", "16M"]);
    run_service(&cluster, 1, "third", &format!("--no-protect {large}"));
}
