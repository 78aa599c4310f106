//! Authentication between hosts: hosts that know each other's keys can form a pair, and a peer with an unknown key is
//! rejected.

use crate::common::*;
use pollux_trust::{Invitation, Service, Trust};
use pollux_types::Message;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;

/// A switch, and a backup and a primary with the trust directories `b` and `a`.
struct Hosts {
    switch: Switch,
    backup: Process,
    primary: Process,
    listen: String,
}

fn host(dir: &Path, name: &str) -> HostConfig {
    HostConfig { trust_dir: Some(dir.join(name)), ..HostConfig::default() }
}

/// Runs `pollux cluster trust` on a host.
#[track_caller]
fn trust(dir: &Path, name: &str, args: &[&str]) -> String {
    run_ok(dir, &[&["cluster", "trust", "--trust", &path_in(dir, name)], args].concat())
}

/// Returns the address and the name of the host's known peer that has `role`.
fn known_peer(dir: &Path, name: &str, role: &str) -> Option<(String, String)> {
    let peers = fs::read_to_string(dir.join(name).join("known")).expect("read the known peers");
    let line = peers.lines().find(|line| !line.starts_with('#') && line.contains(&format!(" {role} ")))?;
    Some((line.split(' ').next_back()?.into(), line.split(' ').next()?.into()))
}

fn replica_flags(dir: &Path, name: &str) -> Vec<String> {
    strings(&[&TINY_VM[..], &["--net", "cluster", "--disk", &path_in(dir, &format!("{name}.img"))]].concat())
}

/// Lets host `a` redeem a token of host `b`.
fn exchange_keys(dir: &Path) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let invitation = Invitation {
        name: None,
        joiner_role: pollux_trust::Role::Host,
        issuer_role: pollux_trust::Role::Host,
        addresses: vec![listener.local_addr().expect("get the address").to_string()],
        validity: Invitation::DEFAULT_VALIDITY,
    };
    let issuer = Trust::at(dir.join("b"));
    let token = issuer.invite(&invitation).expect("issue a token");
    std::thread::spawn(move || issuer.accept(listener.accept().expect("accept").0, Service::Daemon, TIMEOUT).is_ok());
    Trust::at(dir.join("a")).join(&token, &[], pollux_trust::HANDSHAKE_TIMEOUT).expect("redeem the token");
}

impl Hosts {
    fn start(dir: &Path) -> Self {
        let switch = Switch::start(dir, &["7000/udp"]);
        for name in ["a", "b"] {
            trust(dir, name, &["name", name]);
        }
        let (backup, listen) = host(dir, "b").start_backup(dir, "backup", &replica_flags(dir, "b"));
        exchange_keys(dir);
        blank_disk(dir, "a.img", 8 << 20);
        let primary = host(dir, "a").start_primary(dir, &listen, &replica_flags(dir, "a"));
        wait_paired(dir);
        Self { switch, backup, primary, listen }
    }
}

#[test]
fn hosts_pair_after_token_exchange_and_key_rotation() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let mut hosts = Hosts::start(dir);
    let mut client = Client::new(hosts.switch.published[0], 1);
    client.run_load(ms(200)).expect("responses are consistent");
    assert!(trust(dir, "a", &["rotate"]).contains("new: ed25519:"));
    client.run_load(ms(100)).expect("the rotation interrupts nothing");
    hosts.backup.kill();
    wait_for_role(dir, "vm", Role::Unprotected);
    let (_new_backup, listen) = HostConfig { listen: Some(hosts.listen), ..host(dir, "b") }.start_backup(
        dir,
        "again",
        &replica_flags(dir, "b"),
    );
    add_backup(dir, "vm", &listen).expect("the new key is accepted");
    wait_for_role(dir, "again", Role::Backup);
    hosts.primary.kill();
    client.run_load(ms(200)).and_then(|()| client.verify()).expect("no acknowledged write is lost");
}

#[test]
fn trust_token_admits_a_peer_to_a_witness() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let text = trust(temp.path(), "witness", &["token", "192.0.2.1:7879"]);
    let token: pollux_trust::Token = text.trim().parse().expect("parse the token");
    assert_eq!(token.role, pollux_trust::Role::Witness);
}

/// Sends `bytes` to `address`, and returns the response.
fn send_raw(address: &str, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).expect("connect to the backup");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set up the socket");
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
    let mut received = Vec::new();
    let _ = stream.read_to_end(&mut received);
    received
}

#[test]
fn unknown_peer_is_rejected_without_disturbing_the_pair() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let hosts = Hosts::start(dir);
    let mut client = Client::new(hosts.switch.published[0], 1);
    client.wait_ready();
    let heartbeat =
        pollux_codec::message::WireMessage::Protocol(Message::Heartbeat { generation: pollux_types::Generation(1) });
    let received = send_raw(&hosts.listen, &heartbeat.encode());
    assert!(received.len() < 32, "at most a TLS alert: {received:?}");
    let attack = |attacker: HostConfig, expected: &str| {
        let attacker_dir = tempfile::tempdir().expect("create a temporary directory");
        let _primary = attacker.start_primary(attacker_dir.path(), &hosts.listen, &TINY_VM);
        let cause = wait_for_join(attacker_dir.path(), "vm").expect_err("the backup rejects the attacker");
        assert!(cause.contains(expected), "{cause}");
    };
    attack(HostConfig::default(), "--trust");
    attack(host(dir, "unknown"), "does not know");
    trust(dir, "b", &["forget", &known_peer(dir, "b", "host").expect("the primary's host is known").1]);
    assert_eq!(known_peer(dir, "b", "host"), None);
    attack(host(dir, "a"), "rejected this host");
    eventually("the log has the cause", || hosts.backup.log().contains("unknown client key").then_some(()));
    client.run_load(ms(200)).and_then(|()| client.verify()).expect("no acknowledged write is lost");
    assert_eq!(status(dir, "vm").expect("query the status").role, Role::Primary);
}
