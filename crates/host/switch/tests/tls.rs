//! Tests switch ports that connect over TCP with mutual TLS authentication.

use crate::common;
use crate::common::{port, start_switch};
use pollux_switch::{PortClient, SwitchAddr};
use pollux_trust::{Invitation, Policy, Role, Trust};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

struct Host {
    trust: Trust,
    policy: Policy,
    _directory: tempfile::TempDir,
}

/// Creates a host with an explicit trust directory, which forces TLS on loopback.
fn host() -> Host {
    let directory = tempfile::tempdir().unwrap();
    let trust = Trust::at(directory.path().join("trust"));
    let policy = Policy::new(Some(trust.directory().into()), false);
    Host { trust, policy, _directory: directory }
}

/// Starts a TCP switch and returns it with its address.
fn start_tls_switch(switch_host: &Host) -> (common::RunningSwitch, String) {
    let switch = start_switch(|config| {
        config.listen = SwitchAddr::Tcp("127.0.0.1:0".into());
        config.policy = switch_host.policy.clone();
    });
    let SwitchAddr::Tcp(address) = switch.bound.listen.clone() else { panic!("expected a TCP address") };
    (switch, address)
}

fn join(client: &Host, switch_host: &Host, address: &str) {
    let (addresses, valid) = (vec![address.to_owned()], Invitation::DEFAULT_VALIDITY);
    let invitation =
        Invitation { name: None, joiner_role: Role::Host, issuer_role: Role::Switch, addresses, validity: valid };
    let token = switch_host.trust.invite(&invitation).unwrap();
    client.trust.join(&token, &[], TIMEOUT).unwrap();
}

/// Builds a numbered broadcast frame of `length` bytes.
fn frame(number: u64, length: usize) -> Vec<u8> {
    let mut frame = [&[0xff; 6][..], &[2, 0, 0, 0, 0, 1], &[0x88, 0xb5], &number.to_le_bytes()].concat();
    frame.resize(length, number as u8);
    frame
}

#[test]
fn authenticated_ports_deliver_frames_in_order() {
    let [switch_host, a, b] = [(); 3].map(|()| host());
    let (switch, address) = start_tls_switch(&switch_host);
    let mut ports = [&a, &b].map(|host| {
        join(host, &switch_host, &address);
        port(PortClient::connect_with_policy(&switch.bound.listen, &host.policy, TIMEOUT).unwrap())
    });
    let [from, to] = &mut ports;
    // Each burst exceeds the read budget, so that data remains in the TLS session.
    for burst in 0..20 {
        for number in 0..32 {
            from.sender.send(&frame(burst * 32 + number, 60_000 - number as usize)).unwrap();
        }
        from.sender.flush().unwrap();
        for number in 0..32 {
            let received = to.frames.recv_timeout(TIMEOUT).expect("receive a frame without further traffic");
            assert!(received == frame(burst * 32 + number, 60_000 - number as usize), "{burst} {number}");
        }
    }
}

#[test]
fn unauthenticated_and_stalled_clients_get_no_port() {
    let [switch_host, a, unknown_host] = [(); 3].map(|()| host());
    let (switch, address) = start_tls_switch(&switch_host);
    join(&a, &switch_host, &address);
    // These clients never start the handshake.
    let stalled_clients: Vec<_> = (0..4).map(|_| TcpStream::connect(&address).unwrap()).collect();
    let connect_known_host = || PortClient::connect_with_policy(&switch.bound.listen, &a.policy, TIMEOUT);
    let port = connect_known_host().expect("connect despite stalled clients");
    let error = PortClient::connect_with_policy(&switch.bound.listen, &unknown_host.policy, TIMEOUT).unwrap_err();
    assert!(error.to_string().contains("does not know"), "{error}");
    // Try the port protocol without TLS.
    let mut plain = TcpStream::connect(&address).unwrap();
    plain.set_read_timeout(Some(TIMEOUT)).unwrap();
    plain.write_all(b"PLXP\x04\0\0\0").unwrap();
    let mut received = Vec::new();
    let _ = plain.read_to_end(&mut received);
    assert!(!received.windows(4).any(|part| part == b"PLXP") && received.len() < 32, "{received:?}");
    let name = switch_host.trust.known_peers().unwrap().peers()[0].name.clone();
    switch_host.trust.forget(&name).unwrap().expect("the peer was known");
    connect_known_host().expect_err("the host was removed");
    drop((port, stalled_clients));
}
