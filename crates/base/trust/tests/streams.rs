//! Socket semantics of an authenticated stream under concurrent reads and writes.

mod common;

use common::{connect_pair, host, join, listener};
use pollux_trust::Stream;
use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::time::Duration;

/// Returns both ends of a stream, and the hosts that own the trust directories.
fn pair() -> (Vec<common::Host>, [Stream; 2]) {
    let a = host("a");
    let b = host("b");
    let (listener, _) = listener();
    join(&a.trust, &b.trust, &listener);
    let streams = connect_pair(&a.trust, &b.trust, &listener).expect("connect the hosts");
    (vec![a, b], streams)
}

/// Returns position-dependent test data.
fn test_data(seed: u64, count: u64) -> Vec<u8> {
    (0..count / 8).flat_map(|i| (i.wrapping_mul(seed)).wrapping_pow(5).to_le_bytes()).collect()
}

#[test]
fn full_duplex_transfer_does_not_deadlock() {
    let (_hosts, [client_end, server_end]) = pair();
    let count = 24 << 20;
    // Both ends write more than the socket buffers hold.
    std::thread::scope(|scope| {
        for (seed, mut from, mut to) in [(3, &client_end, &server_end), (5, &server_end, &client_end)] {
            scope.spawn(move || {
                from.write_all(&test_data(seed, count)).expect("write to the stream");
                from.flush().expect("flush the stream");
            });
            scope.spawn(move || {
                let mut received = vec![0; count as usize];
                to.read_exact(&mut received).expect("read from the stream");
                assert!(received == test_data(seed, count), "the data must arrive complete and in order");
            });
        }
    });
}

#[test]
fn reads_and_writes_time_out() {
    let (_hosts, [client_end, server_end]) = pair();
    client_end.set_read_timeout(Some(Duration::from_millis(30))).expect("set the timeout");
    let is_timeout = |kind| matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut);
    assert!(is_timeout((&client_end).read(&mut [0; 8]).expect_err("no data was sent").kind()));
    let mut written = 0;
    let large_buffer = test_data(7, 1 << 20);
    let error = loop {
        match client_end.write_with_timeout(&large_buffer, Duration::from_millis(30)) {
            Ok(n) => written += n,
            Err(error) => break error,
        }
        assert!(written < 1 << 30, "the write never blocked");
    };
    assert!(is_timeout(error.kind()), "{error}");
    // All accepted bytes arrive, followed by EOF.
    let reader_thread = std::thread::spawn(move || {
        let mut received = vec![0; written];
        (&server_end).read_exact(&mut received).expect("read from the stream");
        (received, (&server_end).read(&mut [0; 8]).expect("read EOF"))
    });
    (&client_end).flush().expect("flush the stream");
    client_end.shutdown(Shutdown::Write).expect("shut down the stream");
    let (received, eof_read_len) = reader_thread.join().expect("join the thread");
    assert_eq!((received.len(), eof_read_len), (written, 0));
}

#[test]
fn nonblocking_stream_returns_buffered_data() {
    let (_hosts, [client_end, server_end]) = pair();
    server_end.set_nonblocking(true).expect("set non-blocking mode");
    assert_eq!((&server_end).read(&mut [0; 8]).expect_err("no data was sent").kind(), ErrorKind::WouldBlock);
    (&client_end).write_all(&test_data(9, 32 << 10)).expect("write to the stream");
    let mut received = Vec::new();
    let mut chunk = [0; 1000];
    while received.len() < 32 << 10 {
        match (&server_end).read(&mut chunk) {
            Ok(n) => received.extend_from_slice(&chunk[..n]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => continue,
            Err(error) => panic!("{error}"),
        }
        // The socket may be empty while the stream still has buffered data.
        while let Ok(n) = server_end.read_buffered(&mut chunk) {
            received.extend_from_slice(&chunk[..n]);
        }
    }
    assert!(received == test_data(9, 32 << 10));
}

#[test]
fn shutdown_wakes_blocked_reader() {
    let (_hosts, [client_end, _far]) = pair();
    std::thread::scope(|scope| {
        let reader_thread = scope.spawn(|| (&client_end).read(&mut [0; 8]));
        std::thread::sleep(Duration::from_millis(20));
        client_end.shutdown(Shutdown::Both).expect("shut down the stream");
        assert_eq!(reader_thread.join().expect("join the thread").expect("read EOF"), 0);
    });
}
