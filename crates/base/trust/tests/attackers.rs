//! Network attacks: missing, removed or foreign keys, replay, injection and slow handshakes.

mod common;
#[path = "../../../../tests/proxy.rs"]
mod proxy;

use common::{TIMEOUT, accept_during, connect_pair, host, join, listener};
use pollux_trust::{AcceptError, ConnectError, Service};
use proxy::record;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// Sends `bytes` to `server` and returns the server's error and the bytes it sent back.
fn send_raw(server: &common::Host, listener: &TcpListener, bytes: &[u8]) -> (AcceptError, Vec<u8>) {
    let run_client = || {
        let mut socket =
            TcpStream::connect(listener.local_addr().expect("get the address")).expect("connect to the server");
        socket.set_read_timeout(Some(TIMEOUT)).expect("set the timeout");
        let _ = socket.write_all(bytes);
        let _ = socket.shutdown(Shutdown::Write);
        let mut received = Vec::new();
        let _ = socket.read_to_end(&mut received);
        received
    };
    let (accepted, received) = accept_during(&server.trust, listener, Service::Replication, run_client);
    (accepted.expect_err("the client is unauthenticated"), received)
}

/// Returns whether `bytes` consist only of TLS records.
fn is_tls_only(mut bytes: &[u8]) -> bool {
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
fn client_without_key_learns_nothing() {
    let b = host("b");
    let (listener, _) = listener();
    for bytes in [&b""[..], b"GET / HTTP/1.1\r\n\r\n", b"PLXP\x04\0\0\0", &[0xff; 4096], &[0x16, 3, 1, 0xff, 0xff]] {
        let (error, received) = send_raw(&b, &listener, bytes);
        assert!(matches!(error, AcceptError::Handshake(_)), "{error}");
        assert!(is_tls_only(&received) && received.len() < 64, "at most an alert: {received:?}");
    }
}

#[test]
fn slow_handshake_times_out() {
    let b = host("b");
    let (listener, address) = listener();
    let (stop_sender, stop) = channel();
    let slow_client = std::thread::spawn(move || {
        let mut socket = TcpStream::connect(address).expect("connect to the server");
        // Announce a long record, then send it one byte at a time.
        let _ = socket.write_all(&[0x16, 3, 1, 0x3f, 0xff]);
        while stop.recv_timeout(Duration::from_millis(20)).is_err() {
            let _ = socket.write_all(&[1]);
        }
    });
    let (socket, _) = listener.accept().expect("accept the connection");
    let timeout = Duration::from_millis(300);
    let started = Instant::now();
    let error = b.trust.accept(socket, Service::Replication, timeout).expect_err("the handshake never completes");
    assert!(started.elapsed() >= timeout, "failed before the timeout: {error}");
    assert!(error.to_string().contains("timed out"), "{error}");
    stop_sender.send(()).expect("stop the client");
    slow_client.join().expect("join the thread");
}

#[test]
fn foreign_and_removed_keys_are_rejected() {
    let [a, b, attacker_host, attacker_peer] = ["a", "b", "outsider", "accomplice"].map(host);
    let (listener, address) = listener();
    join(&a.trust, &b.trust, &listener);
    // The attacker has a key and peers of its own, but `b` knows none of them.
    join(&attacker_host.trust, &attacker_peer.trust, &listener);
    attacker_host
        .trust
        .update_known(|known| {
            known.add(pollux_trust::Peer {
                name: "victim".into(),
                roles: vec![pollux_trust::Role::Host],
                key: b.trust.key().expect("read the key"),
                addresses: Vec::new(),
            })
        })
        .expect("add the victim");
    attacker_host.trust.forget("accomplice").expect("remove the peer");
    b.trust.forget("a").expect("remove the peer").expect("the peer was known");
    for attacker in [&attacker_host, &a] {
        let connect = || attacker.trust.connect(address, Service::Replication, TIMEOUT);
        let (result, error) = accept_during(&b.trust, &listener, Service::Replication, connect);
        assert!(matches!(result, Err(AcceptError::Unknown(_))), "{result:?}");
        assert!(matches!(error, Err(ConnectError::Rejected { .. })), "{error:?}");
    }
    assert!(b.trust.known_peers().expect("read the peers").peers().is_empty(), "no peer was added");
}

#[test]
fn replayed_handshake_fails() {
    let [a, b] = ["a", "b"].map(host);
    let (target, target_address) = listener();
    join(&a.trust, &b.trust, &target);
    let (proxy_listener, address) = listener();
    let recording = std::thread::spawn(move || record(&proxy_listener, target_address));
    let run_client = || {
        let stream = a.trust.connect(address, Service::Replication, TIMEOUT).expect("connect through the proxy");
        assert_eq!(stream.try_write(b"secret words").expect("write to the stream"), 12);
        stream.shutdown(Shutdown::Both).expect("shut down the stream");
    };
    let (accepted, ()) = accept_during(&b.trust, &target, Service::Replication, run_client);
    drop(accepted.expect("accept a known host"));
    let recorded = recording.join().expect("join the thread");
    assert!(
        is_tls_only(&recorded) && !recorded.windows(6).any(|part| part == b"secret"),
        "the proxy must see only ciphertext"
    );
    let (error, received) = send_raw(&b, &target, &recorded);
    assert!(matches!(error, AcceptError::Handshake(_)), "{error}");
    assert!(is_tls_only(&received), "the response must be encrypted");
    connect_pair(&a.trust, &b.trust, &target).expect("connect after the replay");
}

#[test]
fn injected_record_fails_the_stream() {
    let [a, b] = ["a", "b"].map(host);
    let (listener, _) = listener();
    join(&a.trust, &b.trust, &listener);
    let [client_end, server_end] = connect_pair(&a.trust, &b.trust, &listener).expect("connect the hosts");
    // Inject a record that is not encrypted with the session key.
    let socket = std::os::fd::AsFd::as_fd(&client_end).try_clone_to_owned().expect("duplicate the descriptor");
    TcpStream::from(socket).write_all(&[&[0x17, 3, 3, 0, 32][..], &[7; 32]].concat()).expect("inject the record");
    let mut received = [0; 32];
    let error = (&server_end).read(&mut received).expect_err("the record is forged");
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    assert_eq!(received, [0; 32]);
}
