//! Hosts that know each other's keys form a pair; a peer without a known key gets nothing.

use crate::common::*;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;

/// A switch, a backup and a primary, with the trust directories `c`, `b` and `a`.
struct Hosts {
    switch: Switch,
    backup: Process,
    primary: Process,
    listen: String,
}

fn host(dir: &Path, name: &str) -> Host {
    Host::with_args(&["--trust", &path_in(dir, name)])
}

/// Runs `pollux cluster trust` on a host.
#[track_caller]
fn trust(dir: &Path, name: &str, args: &[&str]) -> String {
    succeed(dir, &[&["cluster", "trust", "--trust", &path_in(dir, name)], args].concat())
}

/// Returns the address and the name of the host's known peer that has `role`.
fn known_peer(dir: &Path, name: &str, role: &str) -> Option<(String, String)> {
    let peers = fs::read_to_string(dir.join(name).join("known")).expect("known peers");
    let line = peers.lines().find(|line| !line.starts_with('#') && line.contains(&format!(" {role} ")))?;
    Some((line.split(' ').next_back()?.into(), line.split(' ').next()?.into()))
}

fn flags(dir: &Path, name: &str) -> Vec<String> {
    let net = format!("switch=tcp:{}", known_peer(dir, name, "switch").expect("the switch is known").0);
    strings(&[&TINY_VM[..], &["--net", &net, "--disk", &path_in(dir, &format!("{name}.img"))]].concat())
}

impl Hosts {
    fn start(dir: &Path) -> Self {
        let tokens = path_in(dir, "tokens");
        let more = ["--trust", &path_in(dir, "c"), "--token-file", &tokens];
        let switch = Switch::listening(dir, "tcp:127.0.0.1:0", &more, &["7000/udp"]);
        let tokens = eventually("the switch writes two tokens", || {
            fs::read_to_string(&tokens).ok().filter(|tokens| tokens.matches('\n').count() == 2)
        });
        for (name, token) in ["a", "b"].into_iter().zip(tokens.lines()) {
            trust(dir, name, &["name", name]);
            trust(dir, name, &["join", token]);
        }
        let (backup, listen) = host(dir, "b").backup(dir, "backup", &flags(dir, "b"));
        trust(dir, "a", &["join", trust(dir, "b", &["token", &listen]).trim()]);
        blank_disk(dir, "a.img", 8 << 20);
        let primary = host(dir, "a").primary(dir, &listen, &flags(dir, "a"));
        wait_paired(dir);
        Self { switch, backup, primary, listen }
    }
}

#[test]
fn hosts_pair_after_token_exchange_and_key_rotation() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path();
    let mut hosts = Hosts::start(dir);
    let mut client = Client::new(hosts.switch.published[0], 1);
    client.exercise(ms(200)).expect("every response is right");
    assert!(trust(dir, "a", &["rotate"]).contains("new: ed25519:"));
    client.exercise(ms(100)).expect("the rotation interrupts nothing");
    hosts.backup.kill();
    wait_for_role(dir, "vm", Role::Solo);
    let (_again, listen) = Host { listen: Some(hosts.listen), ..host(dir, "b") }.backup(dir, "again", &flags(dir, "b"));
    add_backup(dir, "vm", &listen).expect("the new key is accepted");
    wait_for_role(dir, "again", Role::Backup);
    hosts.primary.kill();
    client.exercise(ms(200)).and_then(|()| client.verify()).expect("nothing is lost");
}

#[test]
fn switch_token_admits_a_workload_and_is_not_logged() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path();
    let tokens = path_in(dir, "tokens");
    let more = ["--trust", &path_in(dir, "c"), "--token-file", &tokens];
    let switch = Switch::listening(dir, "tcp:127.0.0.1:0", &more, &["7000/udp"]);
    let token = eventually("a token", || Some(fs::read_to_string(&tokens).ok()?.split_once('\n')?.0.to_owned()));
    let args = ["run", "--name", "vm", "--trust", &path_in(dir, "a"), "--net", &format!("switch={token}")];
    let vm = spawn(dir, "vm", &[], &strings(&[&args[..], &TINY_VM].concat()));
    Client::new(switch.published[0], 1).wait_ready();
    let shown = vm.log() + &succeed(dir, &["status", "vm", "--json"]);
    assert!(token.starts_with("pollux1-") && !shown.contains("pollux1-"), "{shown}");
}

/// Sends `bytes` to `address`, and returns the response.
fn response(address: &str, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
    let mut received = Vec::new();
    let _ = stream.read_to_end(&mut received);
    received
}

#[test]
fn unknown_peer_is_rejected_without_disturbing_the_pair() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path();
    let hosts = Hosts::start(dir);
    let mut client = Client::new(hosts.switch.published[0], 1);
    client.wait_ready();
    let heartbeat = pollux_codec::message::WireMessage::Heartbeat { generation: pollux_types::Generation(1) };
    let received = response(&hosts.listen, &heartbeat.encode());
    assert!(received.len() < 32, "at most a TLS alert: {received:?}");
    let attack = |attacker: Host, expected: &str| {
        let own = tempfile::tempdir().expect("a directory");
        let _primary = attacker.primary(own.path(), &hosts.listen, &TINY_VM);
        let cause = finish_join(own.path(), "vm").expect_err("it is refused");
        assert!(cause.contains(expected), "{cause}");
    };
    attack(Host::default(), "--trust");
    attack(host(dir, "unknown"), "does not know");
    trust(dir, "b", &["forget", &known_peer(dir, "b", "host").expect("the primary's host is known").1]);
    assert_eq!(known_peer(dir, "b", "host"), None);
    attack(host(dir, "a"), "rejected this host");
    eventually("the log has the cause", || hosts.backup.log().contains("unknown client key").then_some(()));
    client.exercise(ms(200)).and_then(|()| client.verify()).expect("nothing is lost");
    assert_eq!(status(dir, "vm").expect("it runs").role, Role::Primary);
}
