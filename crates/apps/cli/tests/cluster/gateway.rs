//! The cluster network: ports that every host publishes, and connections between workloads.

use crate::common::cluster::{Cluster, signal_process};
use crate::common::{ErrorCode, Signal, TIMEOUT, eventually, free_port, path_in};
use pollux_api::spec::MachineKind;
use pollux_api::{Endpoint, GatewayStatus, Request};
use pollux_daemon::HostDir;
use pollux_testbed::LocalCluster;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddrV4, TcpListener, TcpStream};
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// One connection to `service.c`.
pub struct Session {
    writer: Box<dyn Write>,
    lines: Receiver<String>,
    counts: [u64; 2],
}

impl Session {
    pub fn new(reader: impl Read + Send + 'static, writer: impl Write + 'static) -> Self {
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            BufReader::new(reader).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Self { writer: Box::new(writer), lines, counts: [0; 2] }
    }

    /// Waits until `host` accepts connections on the published `port`.
    pub fn open(host: usize, port: u16) -> Self {
        let stream = connect(host, port);
        Self::new(stream.try_clone().expect("duplicate the socket"), stream)
    }

    /// Returns the next line, or `None` if the connection has ended.
    pub fn receive(&self) -> Option<String> {
        let line = self.lines.recv_timeout(TIMEOUT);
        assert_ne!(line, Err(RecvTimeoutError::Timeout), "the connection hangs");
        line.ok()
    }

    pub fn request(&mut self, line: &str) -> Option<String> {
        self.writer.write_all(format!("{line}\n").as_bytes()).ok()?;
        self.receive()
    }

    /// Checks that this is still the same connection to the same process.
    #[track_caller]
    pub fn check(&mut self) {
        self.counts[0] += 1;
        assert_eq!(self.request("count"), Some(self.counts[0].to_string()));
    }

    /// Checks a transfer in both directions that is long enough for the offloads.
    #[track_caller]
    pub fn check_bulk(&mut self) {
        let line = String::from_iter((0..100_000).map(|number| number.to_string()));
        assert!(self.request(&format!("copy {}\n{line}", line.len() + 1)) == Some(line), "the data differs");
    }

    /// Like [`Session::check`], for the workload's own connection to `peer`.
    #[track_caller]
    pub fn check_call(&mut self, peer: &str) {
        self.counts[1] += 1;
        assert_eq!(self.request(&format!("call {peer}")), Some(self.counts[1].to_string()));
    }
}

fn connect(host: usize, port: u16) -> TcpStream {
    eventually("the port is open", || TcpStream::connect((LocalCluster::publish_address(host), port)).ok())
}

/// Compiles `service.c` unless that was done before, and returns the arguments of `pollux` that run it.
pub fn service_args(cluster: &Cluster, name: &str, flags: &str) -> Vec<String> {
    let program = path_in(cluster.directory(), "service");
    if !std::path::Path::new(&program).exists() {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/service.c");
        assert!(Command::new("cc").args(["-o", &program, source]).status().expect("run cc").success());
    }
    let timeout_flags = pollux_testbed::timeout_flags().join(" ");
    let args = format!("run -d --name {name} {timeout_flags} {flags} -- {program}");
    args.split_whitespace().map(String::from).collect()
}

#[track_caller]
pub fn run_service(cluster: &Cluster, host: usize, name: &str, flags: &str) {
    cluster.run_ok(host, &Vec::from_iter(service_args(cluster, name, flags).iter().map(String::as_str)));
}

/// Waits until `name` is protected, and returns the host of its primary.
pub fn primary_of(cluster: &Cluster, name: &str) -> usize {
    let info = cluster.wait_protected(name).expect("the workload becomes protected");
    cluster.host_index(info.primary.as_ref()).expect("the host is a cluster member")
}

fn gateway(cluster: &Cluster, host: usize) -> Option<GatewayStatus> {
    Endpoint::new(&cluster.host_dir(host).join("network/gateway.sock")).query(Request::GatewayStatus).ok()
}

#[test]
fn connections_survive_the_loss_of_every_host_but_their_own() {
    let cluster = Cluster::start(3);
    let web_port = free_port();
    let mut vm = cluster.run_workload(MachineKind::Riscv);
    run_service(&cluster, 1, "db", "");
    run_service(&cluster, 0, "web", &format!("-p {web_port}:7000"));
    let mut sessions = [0, 1, 2].map(|host| Session::open(host, web_port));
    for lost in [0, 1] {
        for session in &mut sessions {
            session.check();
            session.check_call("db");
        }
        cluster.signal(lost, Signal::KILL);
        assert_eq!(sessions[lost].request("count"), None);
        for survivor in [1 - lost, 2] {
            sessions[survivor].check();
            sessions[survivor].check_call("db");
        }
        vm.check();
        assert!(["vm", "db", "web"].iter().all(|name| primary_of(&cluster, name) != lost));
        cluster.restart(lost);
        sessions[lost] = Session::open(lost, web_port);
    }
    for session in sessions.iter_mut() {
        session.check_call("db.pollux.internal");
    }
    assert_eq!(Session::open(0, web_port).request("call nothing.pollux.internal").as_deref(), Some("lost"));
}

#[test]
fn ports_belong_to_their_workloads_after_a_power_loss() {
    let cluster = Cluster::start(2);
    let ports = [("apples", free_port()), ("pears", free_port())];
    for (host, (name, port)) in ports.into_iter().enumerate() {
        run_service(&cluster, host, name, &format!("--no-protect -p {port}:7000"));
    }
    for order in [[0, 1], [1, 0]] {
        for host in order {
            cluster.signal(host, Signal::KILL);
        }
        for host in order {
            cluster.restart(host);
        }
        for (host, (name, port)) in order.into_iter().flat_map(|host| ports.map(|port| (host, port))) {
            assert_eq!(Session::open(host, port).request("name").as_deref(), Some(name));
        }
    }
}

#[test]
fn gateway_outlives_its_daemon_and_is_restarted() {
    let cluster = Cluster::start(2);
    let port = free_port();
    // This guest serves one connection at a time, so a connection of the old gateway would block it for good.
    let program = crate::common::compile_guest_program(cluster.directory(), "counter").display().to_string();
    let publish = format!("{port}:7000");
    cluster.run_detached(0, &["--name", "vm", "-p", &publish, "--", &program, "7000"]).expect("start the workload");
    let mut count = 0;
    for host in 0..2 {
        let mut session = Session::open(host, port);
        let mut check = |session: &mut Session| {
            count += 1;
            assert_eq!(session.request("more"), Some(count.to_string()));
        };
        check(&mut session);
        let pid = gateway(&cluster, host).expect("the gateway responds").pid;
        cluster.run_ok(host, &["serve", "daemon", "--stop"]);
        check(&mut session);
        eventually("the daemon starts", || cluster.restart_host(host).ok());
        check(&mut session);
        signal_process(pid, Signal::KILL);
        assert_eq!(session.receive(), None);
        eventually("a new gateway runs", || gateway(&cluster, host).filter(|status| status.pid != pid));
        let stream = connect(host, port);
        check(&mut Session::new(stream.try_clone().unwrap(), stream.try_clone().unwrap()));
        stream.shutdown(std::net::Shutdown::Both).unwrap();
    }
    // Without a daemon, the gateway stays down.
    let [_, backup] = cluster.wait_for_primary_and_backup();
    cluster.run_ok(backup, &["serve", "daemon", "--stop"]);
    signal_process(gateway(&cluster, backup).expect("the gateway responds").pid, Signal::KILL);
    eventually("the backup reports its network", || (cluster.status(backup).devices.nets_down == [1]).then_some(()));
    eventually("the daemon starts", || cluster.restart_host(backup).ok());
    eventually("the network is up", || cluster.status(backup).devices.nets_down.is_empty().then_some(()));
}

#[test]
fn connection_at_another_host_survives_restarts_of_the_primarys_gateway() {
    let cluster = Cluster::start(2);
    let port = free_port();
    run_service(&cluster, 0, "vm", &format!("--no-protect -p {port}:7000"));
    let mut session = Session::open(1, port);
    session.check();
    let pid = gateway(&cluster, 0).expect("the gateway responds").pid;
    let peer = gateway(&cluster, 1).expect("the gateway responds").pid;
    assert_eq!(session.request("tick").as_deref(), Some("tick"));

    // The new gateway gets no link while the other one is stopped, and the workload sends meanwhile.
    cluster.run_ok(1, &["serve", "daemon", "--stop"]);
    signal_process(peer, Signal::STOP);
    signal_process(pid, Signal::KILL);
    eventually("a new gateway runs", || gateway(&cluster, 0).filter(|status| status.pid != pid));
    eventually("the network is up", || cluster.status(0).devices.nets_down.is_empty().then_some(()));
    std::thread::sleep(Duration::from_millis(300));
    signal_process(peer, Signal::CONT);
    eventually("the daemon starts", || cluster.restart_host(1).ok());

    let mut line = session.request("end");
    while line.as_deref() == Some("tick") {
        line = session.receive();
    }
    assert_eq!(line.as_deref(), Some("end"));
}

#[test]
fn start_fails_while_another_host_cannot_publish_a_port() {
    let cluster = Cluster::start(2);
    let port = free_port();
    let occupant = TcpListener::bind((LocalCluster::publish_address(1), port)).expect("bind the port");
    let args = service_args(&cluster, "vm", &format!("-p {port}:7000"));
    // The first start may end before the other host has reported the port.
    _ = cluster.run(0, &Vec::from_iter(args.iter().map(String::as_str)));
    eventually("the gateway reports the port", || gateway(&cluster, 1)?.unpublished.pop());
    eventually("the workload is degraded", || cluster.info(0).diagnosis.cause.contains("cannot listen").then_some(()));
    let error = cluster.run_expect_err(0, &["start", "vm"]);
    assert!(error.code == ErrorCode::StateNotReached && error.message.contains("host2 cannot listen"), "{error:?}");
    drop(occupant);
    Session::open(1, port).check();
    cluster.run_ok(0, &["start", "vm"]);
}

#[test]
fn status_names_the_published_ports_without_a_listener() {
    let cluster = Cluster::start(1);
    let port = free_port();
    run_service(&cluster, 0, "vm", &format!("-p {port}:7000 -p 7100 -p 7101"));
    Session::open(0, port).check();
    let status = eventually("the status has a warning", || {
        cluster.run(0, &["status", "vm"]).ok().filter(|status| status.contains("listens"))
    });
    assert!(status.contains("nothing in the workload listens on ports 7100-7101;"), "{status}");
    assert_eq!(status.matches("listens").count(), 1, "{status}");
}

#[test]
fn ports_come_and_go_without_disturbing_others() {
    let cluster = Cluster::start(1);
    let [port, other] = [(); 2].map(|()| free_port());
    run_service(&cluster, 0, "vm", &format!("-p {port}:7000"));
    let mut session = Session::open(0, port);
    session.check();
    for flags in [format!("-p 127.0.0.1:{port}:1"), "--net cluster,ip=10.0.2.15/23".into()] {
        let args = service_args(&cluster, "second", &flags);
        assert_eq!(
            cluster.run_expect_err(0, &Vec::from_iter(args.iter().map(String::as_str))).code,
            ErrorCode::AlreadyExists
        );
    }

    let flags = format!("-p {other}:7000/proxy-v1 -p 7000");
    let occupy = || eventually("the port is free", || TcpListener::bind(("127.0.0.1", other)).ok());
    let expect_refusal = |args: &[String]| {
        let error = cluster.run_expect_err(0, &Vec::from_iter(args.iter().map(String::as_str)));
        assert!(error.code == ErrorCode::NetworkError && error.message.contains("cannot listen"), "{error:?}");
    };
    let occupant = occupy();
    expect_refusal(&service_args(&cluster, "second", &flags));
    drop(occupant);
    run_service(&cluster, 0, "second", &flags);
    // The gateway still listens at the next start, which is no conflict.
    drop(connect(0, other));
    for args in [&["stop", "--force", "second"][..], &["start", "second"], &["stop", "--force", "second"]] {
        cluster.run_ok(0, args);
    }
    let occupant = occupy();
    expect_refusal(&["start".into(), "second".into()]);
    drop(occupant);
    cluster.run_ok(0, &["start", "second"]);
    let stream = connect(0, other);
    let header = format!("PROXY TCP4 127.0.0.1 127.0.0.1 {} {other}", stream.local_addr().unwrap().port());
    let proxied = Session::new(stream.try_clone().unwrap(), stream);
    assert_eq!(proxied.receive(), Some(header));
    let second = cluster.client(0).workload("second").and_then(|workload| workload.info()).expect("query the workload");
    assert_eq!(Session::open(0, second.spec.ports[1].host.port()).request("name").as_deref(), Some("second"));

    let dir = HostDir(cluster.host_dir(0));
    let address = second.address.expect("the workload has an address");
    let dial = |port| pollux_daemon::network::dial_gateway(&dir, SocketAddrV4::new(address, port), TIMEOUT);
    assert_eq!(dial(1).err().map(|error| error.kind()), Some(ErrorKind::ConnectionRefused));
    let mut local = dial(7000).expect("connect through the gateway");
    let mut name = [0; 7];
    local.write_all(b"name\n").and_then(|()| local.read_exact(&mut name)).expect("exchange a line");
    assert_eq!(&name, b"second\n");

    cluster.run_ok(0, &["rm", "--force", "second"]);
    assert_eq!(proxied.receive(), None);
    eventually("the port is free", || std::net::TcpListener::bind(("127.0.0.1", other)).ok());
    session.check();
    cluster.run_ok(0, &["rm", "--force", "vm"]);
    eventually("only the daemon is left", || (cluster.processes(0).len() == 1).then_some(()));
}

#[test]
fn idle_client_is_reset_when_its_guest_restarts_or_stops() {
    let cluster = Cluster::start(2);
    let port = free_port();
    run_service(&cluster, 0, "vm", &format!("--no-protect -p {port}:7000"));
    for is_killed in [true, false] {
        let mut sessions = [0, 1].map(|host| {
            eventually("the guest responds", || {
                let mut session = Session::open(host, port);
                session.request("name").map(|_| session)
            })
        });
        for session in sessions.iter_mut() {
            session.check();
        }
        match is_killed {
            true => cluster.signal_replica(cluster.host_index(cluster.info(0).primary.as_ref()).unwrap(), Signal::KILL),
            false => _ = cluster.run_ok(0, &["stop", "--force", "vm"]),
        }
        assert_eq!(sessions.map(|session| session.receive()), [None, None]);
    }
}

/// Returns the CPU time of a process's main thread.
fn cpu_time(pid: u32) -> Duration {
    let text = std::fs::read_to_string(format!("/proc/{pid}/schedstat")).expect("read the scheduler's statistics");
    Duration::from_nanos(text.split(' ').next().and_then(|ns| ns.parse().ok()).expect("parse the CPU time"))
}

/// Prints the gateway's cost for a request, up to as many idle connections as the limit of open files allows.
#[test]
#[ignore = "a measurement"]
fn soak_gateway_serves_requests_next_to_idle_connections() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    const REQUESTS: u32 = 5000;
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("raise the limit of open files");
    let cluster = Cluster::start(1);
    let [port, idle_port] = [(); 2].map(|()| free_port());
    run_service(&cluster, 0, "vm", &format!("-m 8G -p {port}:7000 -p {idle_port}:7001"));
    let mut session = Session::open(0, port);
    let mut idle = Vec::new();
    let GatewayStatus { pid, max_connections, .. } = gateway(&cluster, 0).expect("the gateway responds");
    // One guest does not get all connections.
    let most = (max_connections * 9 / 10).min(25_000);
    for count in [0, 4000.min(most), most] {
        while idle.len() < count {
            idle.extend((idle.len()..count).take(200).map(|_| connect(0, idle_port)));
            session.check();
        }
        eventually("all are connected", || gateway(&cluster, 0).filter(|status| status.connections == count + 1));
        let started = Instant::now();
        let before = cpu_time(pid);
        for _ in 0..REQUESTS {
            session.check();
        }
        let cpu = (cpu_time(pid) - before) / REQUESTS;
        let latency = started.elapsed() / REQUESTS;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("read the gateway's status");
        let memory = status.lines().find(|line| line.starts_with("VmRSS")).unwrap_or_default();
        println!("{count} idle connections: {cpu:.1?} of gateway CPU and {latency:.1?} for a request; {memory}");
    }
}
