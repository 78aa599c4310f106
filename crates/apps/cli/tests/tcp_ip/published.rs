//! Clients of a protected native workload (`published.c`) behind a published port.

use crate::common::cluster::Cluster;
use crate::common::{
    HostConfig, Process, Signal, Switch, TIMEOUT, eventually, free_port, strings, wait_for_role, wait_paired,
};
use crate::programs::compile_with_libc;
use pollux_api::Role;
use pollux_testbed::LocalCluster;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

struct Service {
    primary: Process,
    _backup: Process,
    switch: Switch,
    dir: tempfile::TempDir,
}

impl Service {
    fn start(host_ip: &str, backlog: u32) -> Self {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let port = format!("{host_ip}:0:7000").parse().expect("parse the port");
        let switch = Switch::start_with(dir.path(), &[port], |config| config.host_loopback = true);
        let program = compile_with_libc(dir.path(), "server", include_str!("published.c"));
        let flags = strings(&["--net", "cluster", "--", &program.display().to_string(), &backlog.to_string()]);
        let (_backup, listen) = HostConfig::default().start_backup(dir.path(), "backup", &flags);
        let primary = HostConfig::default().start_primary(dir.path(), &listen, &flags);
        wait_paired(dir.path());
        eventually("the port is open", || TcpStream::connect(switch.published[0]).ok());
        Self { primary, _backup, switch, dir }
    }

    fn send(&self, request: &[u8]) -> TcpStream {
        send(self.switch.published[0], request)
    }

    fn fail_over(&mut self) {
        self.primary.kill();
        wait_for_role(self.dir.path(), "backup", Role::Unprotected);
    }
}

/// Opens a connection, and sends `request`.
fn send(address: SocketAddr, request: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("connect");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set the timeout");
    stream.write_all(request).expect("send the request");
    stream
}

#[track_caller]
fn expect_byte(mut stream: &TcpStream, expected: char) {
    let mut byte = [0];
    stream.read_exact(&mut byte).expect("read the response");
    assert_eq!(char::from(byte[0]), expected);
}

#[test]
fn full_backlog_and_half_close_survive_a_pause_and_a_failover() {
    let mut service = Service::start("127.0.0.1", 16);
    let first = service.send(b"P");
    expect_byte(&first, 'P');
    first.shutdown(Shutdown::Write).expect("close one direction");
    let waiting = [(); 60].map(|()| service.send(b"x"));
    service.fail_over();
    expect_byte(&first, 'E');
    for stream in waiting.iter() {
        expect_byte(stream, 'x');
    }
}

#[test]
fn workload_connects_outside_before_and_after_a_failover() {
    let mut service = Service::start("127.0.0.1", 16);
    let server = TcpListener::bind("127.0.0.1:0").expect("listen");
    let [high, low] = server.local_addr().expect("get the port").port().to_be_bytes();
    expect_byte(&service.send(&[b'C', high, low]), 'C');
    service.fail_over();
    expect_byte(&service.send(b"T"), 'T');
    expect_byte(&service.send(&[b'C', high, low]), 'C');
}

#[test]
#[ignore = "needs IPv6 on the loopback device"]
fn soak_ipv6_client_survives_a_failover() {
    let mut service = Service::start("[::1]", 16);
    let mut stream = service.send(b"x");
    expect_byte(&stream, 'x');
    service.fail_over();
    stream.write_all(b"y").expect("send the request");
    expect_byte(&stream, 'y');
}

/// This uses a cluster's gateway, because a switch in the test's process would double its number of descriptors.
#[test]
#[ignore = "needs a hard limit of 16,384 open files"]
fn soak_10000_clients_survive_a_failover() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("raise the limit of open files");
    let cluster = Cluster::start(2);
    let program = compile_with_libc(cluster.directory(), "server", include_str!("published.c"));
    let port = free_port();
    let publish = format!("--publish={port}:7000");
    let args = ["--name=vm", &publish, "--", &program.to_string_lossy(), "128"];
    cluster.run_detached(0, &args).expect("start the workload");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let address = SocketAddr::from((LocalCluster::publish_address(backup), port));
    eventually("the port is open", || TcpStream::connect(address).ok());
    let mut clients = Vec::new();
    for _ in 0..10_000 {
        let stream = send(address, b"x");
        expect_byte(&stream, 'x');
        clients.push(stream);
    }
    assert_eq!(cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL))[0], backup);
    for mut stream in &clients {
        stream.write_all(b"y").expect("send the request");
        expect_byte(stream, 'y');
    }
}
