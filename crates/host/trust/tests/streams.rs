//! Socket semantics of an authenticated stream under concurrent reads and writes.

mod common;

use common::{connected, host, join, listener};
use pollux_trust::Stream;
use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::time::Duration;

/// Returns both ends of a stream, and the hosts that own the trust directories.
fn pair() -> (Vec<common::Host>, [Stream; 2]) {
    let (a, b) = (host("a"), host("b"));
    let (listener, _) = listener();
    join(&a.trust, &b.trust, &listener);
    let streams = connected(&a.trust, &b.trust, &listener).expect("connect");
    (vec![a, b], streams)
}

/// Returns position-dependent test data.
fn bytes(seed: u64, count: u64) -> Vec<u8> {
    (0..count / 8).flat_map(|i| (i.wrapping_mul(seed)).wrapping_pow(5).to_le_bytes()).collect()
}

#[test]
fn full_duplex_transfer_does_not_deadlock() {
    let (_hosts, [near, far]) = pair();
    let count = 24 << 20;
    // Both ends write more than the socket buffers hold.
    std::thread::scope(|scope| {
        for (seed, mut from, mut to) in [(3, &near, &far), (5, &far, &near)] {
            scope.spawn(move || {
                from.write_all(&bytes(seed, count)).expect("write");
                from.flush().expect("flush");
            });
            scope.spawn(move || {
                let mut received = vec![0; count as usize];
                to.read_exact(&mut received).expect("read");
                assert!(received == bytes(seed, count), "the data must arrive complete and in order");
            });
        }
    });
}

#[test]
fn reads_and_writes_time_out() {
    let (_hosts, [near, far]) = pair();
    near.set_read_timeout(Some(Duration::from_millis(30))).expect("set the timeout");
    let is_timeout = |kind| matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut);
    assert!(is_timeout((&near).read(&mut [0; 8]).expect_err("no data was sent").kind()));
    let (mut written, long) = (0, bytes(7, 1 << 20));
    let error = loop {
        match near.write_with_timeout(&long, Duration::from_millis(30)) {
            Ok(n) => written += n,
            Err(error) => break error,
        }
        assert!(written < 1 << 30, "the write never blocked");
    };
    assert!(is_timeout(error.kind()), "{error}");
    // All accepted bytes arrive, followed by EOF.
    let reading = std::thread::spawn(move || {
        let mut received = vec![0; written];
        (&far).read_exact(&mut received).expect("read");
        (received, (&far).read(&mut [0; 8]).expect("read EOF"))
    });
    (&near).flush().expect("flush");
    near.shutdown(Shutdown::Write).expect("shut down");
    let (received, end) = reading.join().expect("join the thread");
    assert_eq!((received.len(), end), (written, 0));
}

#[test]
fn nonblocking_stream_returns_buffered_data() {
    let (_hosts, [near, far]) = pair();
    far.set_nonblocking(true).expect("set non-blocking mode");
    assert_eq!((&far).read(&mut [0; 8]).expect_err("no data was sent").kind(), ErrorKind::WouldBlock);
    (&near).write_all(&bytes(9, 32 << 10)).expect("write");
    let mut received = Vec::new();
    let mut chunk = [0; 1000];
    while received.len() < 32 << 10 {
        match (&far).read(&mut chunk) {
            Ok(n) => received.extend_from_slice(&chunk[..n]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => continue,
            Err(error) => panic!("{error}"),
        }
        // The socket may be empty while the stream still has buffered data.
        while let Ok(n) = far.read_buffered(&mut chunk) {
            received.extend_from_slice(&chunk[..n]);
        }
    }
    assert!(received == bytes(9, 32 << 10));
}

#[test]
fn shutdown_wakes_blocked_reader() {
    let (_hosts, [near, _far]) = pair();
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| (&near).read(&mut [0; 8]));
        std::thread::sleep(Duration::from_millis(20));
        near.shutdown(Shutdown::Both).expect("shut down");
        assert_eq!(waiting.join().expect("join the thread").expect("read EOF"), 0);
    });
}
