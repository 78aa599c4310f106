//! Clients of a protected native workload (`published.c`) behind a published port.

use crate::common::{HostConfig, Process, Switch, TIMEOUT, eventually, strings, wait_for_role, wait_paired};
use crate::programs::compile_with_libc;
use pollux_api::Role;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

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

    /// Opens a connection, and sends `request`.
    fn send(&self, request: &[u8]) -> TcpStream {
        let mut stream = TcpStream::connect(self.switch.published[0]).expect("connect");
        stream.set_read_timeout(Some(TIMEOUT)).and_then(|()| stream.write_all(request)).expect("send the request");
        stream
    }

    fn fail_over(&mut self) {
        self.primary.kill();
        wait_for_role(self.dir.path(), "backup", Role::Unprotected);
    }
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
#[ignore = "needs IPv6 on the loopback device, and a hard limit of 16,384 open files"]
fn soak_10000_ipv6_clients_survive_a_failover() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("raise the limit of open files");
    let mut service = Service::start("[::1]", 128);
    let clients = Vec::from_iter((0..10_000).map(|_| service.send(b"x")).inspect(|stream| expect_byte(stream, 'x')));
    service.fail_over();
    for mut stream in &clients {
        stream.write_all(b"y").expect("send the request");
        expect_byte(stream, 'y');
    }
}
