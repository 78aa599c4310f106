//! Somebody on the network who does not belong: without a key, with a removed host's or another cluster's, with recorded
//! bytes, or with much time. It gets nothing, and breaks nothing.

#[path = "../../../../tests/between.rs"]
mod between;
mod common;

use between::record;
use common::{PATIENCE, connected, host, join, listener, meet};
use pollux_trust::{AcceptError, ConnectError, Service};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// What `called` makes of a caller that says `bytes` and then no more; and what the caller hears.
fn says(called: &common::Host, listener: &TcpListener, bytes: &[u8]) -> (AcceptError, Vec<u8>) {
    let call = || {
        let mut socket = TcpStream::connect(listener.local_addr().expect("bound")).expect("listening");
        socket.set_read_timeout(Some(PATIENCE)).expect("a socket");
        let _ = socket.write_all(bytes);
        let _ = socket.shutdown(Shutdown::Write);
        let mut heard = Vec::new();
        let _ = socket.read_to_end(&mut heard);
        heard
    };
    let (accepted, heard) = meet(&called.trust, listener, Service::Link, call);
    (accepted.expect_err("a stranger"), heard)
}

/// Whether `bytes` hold nothing that could be read: TLS records of the handshake's public part, or encrypted ones.
fn is_closed_book(mut bytes: &[u8]) -> bool {
    while let Some((head, rest)) = bytes.split_first_chunk::<5>() {
        let length = usize::from(u16::from_be_bytes([head[3], head[4]]));
        if !(20..=23).contains(&head[0]) || rest.len() < length {
            return false;
        }
        bytes = &rest[length..];
    }
    bytes.is_empty()
}

#[test]
fn who_has_no_key_hears_nothing_whatever_it_says() {
    let b = host("b");
    let (listener, _) = listener();
    for bytes in
        [&b""[..], b"GET / HTTP/1.1\r\n\r\n", b"PLXP\x03\0\0\0", &[0xff; 4096], &[0x16, 3, 1, 0xff, 0xff]]
    {
        let (error, heard) = says(&b, &listener, bytes);
        assert!(matches!(error, AcceptError::Handshake(_)), "{error}");
        assert!(is_closed_book(&heard) && heard.len() < 64, "at most an alert: {heard:?}");
    }
}

#[test]
fn who_stalls_or_drips_in_the_handshake_is_left_when_its_time_is_over() {
    let b = host("b");
    let (listener, address) = listener();
    let (tell, stop) = channel();
    let dripping = std::thread::spawn(move || {
        let mut socket = TcpStream::connect(address).expect("listening");
        // The head of a long record, which comes a byte at a time and never ends.
        let _ = socket.write_all(&[0x16, 3, 1, 0x3f, 0xff]);
        while stop.recv_timeout(Duration::from_millis(20)).is_err() {
            let _ = socket.write_all(&[1]);
        }
    });
    let (socket, _) = listener.accept().expect("a caller");
    let (patience, begun) = (Duration::from_millis(300), Instant::now());
    let error = b.trust.accept(socket, Service::Link, patience).expect_err("it never says who it is");
    assert!(begun.elapsed() >= patience, "and not before: {error}");
    assert!(error.to_string().contains("too long"), "{error}");
    tell.send(()).expect("it drips");
    dripping.join().expect("no panic");
}

#[test]
fn keys_of_another_cluster_and_of_a_removed_host_open_nothing() {
    let [a, b, stranger, accomplice] = ["a", "b", "stranger", "accomplice"].map(host);
    let (listener, address) = listener();
    join(&a.trust, &b.trust, &listener);
    // The stranger has a key, a cluster and friends; none of them is known here.
    join(&stranger.trust, &accomplice.trust, &listener);
    stranger
        .trust
        .change(|known| {
            known.add(pollux_trust::Peer {
                name: "victim".into(),
                roles: vec![pollux_trust::Role::Host],
                key: b.trust.key().expect("there"),
                addresses: Vec::new(),
            })
        })
        .expect("it knows whom it calls");
    stranger.trust.forget("accomplice").expect("readable");
    b.trust.forget("a").expect("readable").expect("removed");
    for attacker in [&stranger, &a] {
        let connect = || attacker.trust.connect(address, Service::Link, PATIENCE);
        let (said, error) = meet(&b.trust, &listener, Service::Link, connect);
        assert!(matches!(said, Err(AcceptError::Unknown(_))), "{said:?}");
        assert!(matches!(error, Err(ConnectError::NotLetIn { .. })), "{error:?}");
    }
    assert!(b.trust.known().expect("readable").peers().is_empty(), "and nobody was let in by that");
}

#[test]
fn recorded_bytes_are_worth_nothing_in_another_connection() {
    let [a, b] = ["a", "b"].map(host);
    let (target, target_address) = listener();
    join(&a.trust, &b.trust, &target);
    let (between, address) = listener();
    let recording = std::thread::spawn(move || record(&between, target_address));
    let call = || {
        let stream = a.trust.connect(address, Service::Link, PATIENCE).expect("known, whoever carries it");
        assert_eq!(stream.offer(b"secret words").expect("open"), 12);
        stream.shutdown(Shutdown::Both).expect("open");
    };
    let (accepted, ()) = meet(&b.trust, &target, Service::Link, call);
    drop(accepted.expect("a host that is known"));
    let said = recording.join().expect("no panic");
    assert!(
        is_closed_book(&said) && !said.windows(6).any(|part| part == b"secret"),
        "nobody between can read it"
    );
    let (error, heard) = says(&b, &target, &said);
    assert!(matches!(error, AcceptError::Handshake(_)), "{error}");
    assert!(is_closed_book(&heard), "what comes back is for a key that the recorder has not");
    connected(&a.trust, &b.trust, &target).expect("and nothing is broken by it");
}

#[test]
fn who_stands_between_and_changes_a_byte_ends_the_stream_and_changes_nothing() {
    let [a, b] = ["a", "b"].map(host);
    let (listener, _) = listener();
    join(&a.trust, &b.trust, &listener);
    let [near, far] = connected(&a.trust, &b.trust, &listener).expect("known to each other");
    // What a forger puts into the connection: a record that nobody has encrypted with the session's key.
    let socket = std::os::fd::AsFd::as_fd(&near).try_clone_to_owned().expect("a descriptor");
    TcpStream::from(socket).write_all(&[&[0x17, 3, 3, 0, 32][..], &[7; 32]].concat()).expect("open");
    let mut heard = [0; 32];
    let error = (&far).read(&mut heard).expect_err("not from this peer");
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    assert_eq!(heard, [0; 32]);
}
