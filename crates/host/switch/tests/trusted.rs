//! Ports over TCP from other hosts: who plugs in has proven to be a host that the switch knows.

use crate::common;
use crate::common::{port, start};
use pollux_switch::{PortClient, SwitchAddr};
use pollux_trust::{Invitation, Policy, Role, Trust};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

struct Host {
    trust: Trust,
    policy: Policy,
    _folder: tempfile::TempDir,
}

/// Somebody who has named a trust folder: nothing is plain then.
fn host() -> Host {
    let folder = tempfile::tempdir().unwrap();
    let trust = Trust::at(folder.path().join("trust"));
    let policy = Policy::new(Some(trust.folder().into()), false);
    Host { trust, policy, _folder: folder }
}

/// A switch that listens over TCP, and its address.
fn switch(owner: &Host) -> (common::Running, String) {
    let switch = start(|config| {
        config.listen = SwitchAddr::Tcp("127.0.0.1:0".into());
        config.policy = owner.policy.clone();
    });
    let SwitchAddr::Tcp(address) = switch.bound.listen.clone() else { panic!("TCP") };
    (switch, address)
}

fn join(caller: &Host, owner: &Host, address: &str) {
    let (addresses, valid) = (vec![address.to_owned()], Invitation::VALID);
    let invitation = Invitation { name: None, joiner: Role::Host, own: Role::Switch, addresses, valid };
    let token = owner.trust.invite(&invitation).unwrap();
    caller.trust.join(&token, &[], PATIENCE).unwrap();
}

/// A broadcast of so many bytes that says where it stands.
fn frame(number: u64, length: usize) -> Vec<u8> {
    let mut frame = [&[0xff; 6][..], &[2, 0, 0, 0, 0, 1], &[0x88, 0xb5], &number.to_le_bytes()].concat();
    frame.resize(length, number as u8);
    frame
}

#[test]
fn known_hosts_plug_in_and_their_frames_cross_the_switch_whole_and_in_order() {
    let [owner, a, b] = [(); 3].map(|()| host());
    let (switch, address) = switch(&owner);
    let mut ports = [&a, &b].map(|host| {
        join(host, &owner, &address);
        port(PortClient::connect_under(&switch.bound.listen, &host.policy, PATIENCE).unwrap())
    });
    let [from, to] = &mut ports;
    // More than a turn's worth at a time, so that some is left in the session when the switch turns to others.
    for burst in 0..20 {
        for number in 0..32 {
            from.sender.send(&frame(burst * 32 + number, 60_000 - number as usize)).unwrap();
        }
        from.sender.flush().unwrap();
        for number in 0..32 {
            let heard = to.frames.recv_timeout(PATIENCE).expect("each arrives, though nothing follows it");
            assert!(heard == frame(burst * 32 + number, 60_000 - number as usize), "{burst} {number}");
        }
    }
}

#[test]
fn strangers_and_those_who_stall_are_no_ports_and_disturb_none() {
    let [owner, a, stranger] = [(); 3].map(|()| host());
    let (switch, address) = switch(&owner);
    join(&a, &owner, &address);
    // Silent ones, as many as are listened to from one host, and more.
    let stalling: Vec<_> = (0..4).map(|_| TcpStream::connect(&address).unwrap()).collect();
    let known = || PortClient::connect_under(&switch.bound.listen, &a.policy, PATIENCE);
    let port = known().expect("let in beside them");
    let error = PortClient::connect_under(&switch.bound.listen, &stranger.policy, PATIENCE).unwrap_err();
    assert!(error.to_string().contains("does not know"), "{error}");
    // The port protocol without a key: what any user of a network could say.
    let mut plain = TcpStream::connect(&address).unwrap();
    plain.set_read_timeout(Some(PATIENCE)).unwrap();
    plain.write_all(b"PLXP\x03\0\0\0").unwrap();
    let mut heard = Vec::new();
    let _ = plain.read_to_end(&mut heard);
    assert!(!heard.windows(4).any(|part| part == b"PLXP") && heard.len() < 32, "{heard:?}");
    let name = owner.trust.known().unwrap().peers()[0].name.clone();
    owner.trust.forget(&name).unwrap().expect("known");
    known().expect_err("removed");
    drop((port, stalling));
}
