//! An authenticated stream behaves like a socket, whoever reads and writes at once.

mod common;

use common::{connected, host, join, listener};
use pollux_trust::Stream;
use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::time::Duration;

/// Both ends of a stream, and the hosts, whose folders go with them.
fn pair() -> (Vec<common::Host>, [Stream; 2]) {
    let (a, b) = (host("a"), host("b"));
    let (listener, _) = listener();
    join(&a.trust, &b.trust, &listener);
    let streams = connected(&a.trust, &b.trust, &listener).expect("known to each other");
    (vec![a, b], streams)
}

/// Bytes that say where they stand.
fn bytes(seed: u64, count: u64) -> Vec<u8> {
    (0..count / 8).flat_map(|i| (i.wrapping_mul(seed)).wrapping_pow(5).to_le_bytes()).collect()
}

#[test]
fn both_directions_are_full_at_once_and_neither_waits_for_the_other_for_ever() {
    let (_hosts, [near, far]) = pair();
    let count = 24 << 20;
    // Each end writes all of it before the other end's bytes could all be read by one thread alone.
    std::thread::scope(|scope| {
        for (seed, mut from, mut to) in [(3, &near, &far), (5, &far, &near)] {
            scope.spawn(move || {
                from.write_all(&bytes(seed, count)).expect("open");
                from.flush().expect("open");
            });
            scope.spawn(move || {
                let mut heard = vec![0; count as usize];
                to.read_exact(&mut heard).expect("open");
                assert!(heard == bytes(seed, count), "whole and in order");
            });
        }
    });
}

#[test]
fn a_read_ends_when_its_time_is_over_and_a_write_when_nobody_reads() {
    let (_hosts, [near, far]) = pair();
    near.set_read_timeout(Some(Duration::from_millis(30))).expect("a socket");
    let pause = |kind| matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut);
    assert!(pause((&near).read(&mut [0; 8]).expect_err("nothing is said").kind()));
    let (mut taken, long) = (0, bytes(7, 1 << 20));
    let error = loop {
        match near.write_within(&long, Duration::from_millis(30)) {
            Ok(n) => taken += n,
            Err(error) => break error,
        }
        assert!(taken < 1 << 30, "no kernel holds so much");
    };
    assert!(pause(error.kind()), "{error}");
    // What was taken arrives, once somebody reads, and then the end.
    let reading = std::thread::spawn(move || {
        let mut heard = vec![0; taken];
        (&far).read_exact(&mut heard).expect("open");
        (heard, (&far).read(&mut [0; 8]).expect("an end"))
    });
    (&near).flush().expect("open");
    near.shutdown(Shutdown::Write).expect("open");
    let (heard, end) = reading.join().expect("no panic");
    assert_eq!((heard.len(), end), (taken, 0));
}

#[test]
fn a_stream_that_does_not_wait_says_what_it_holds_to_whoever_is_told_by_a_poller() {
    let (_hosts, [near, far]) = pair();
    far.set_nonblocking(true).expect("a socket");
    assert_eq!((&far).read(&mut [0; 8]).expect_err("nothing is there").kind(), ErrorKind::WouldBlock);
    (&near).write_all(&bytes(9, 32 << 10)).expect("room");
    let mut heard = Vec::new();
    let mut piece = [0; 1000];
    while heard.len() < 32 << 10 {
        match (&far).read(&mut piece) {
            Ok(n) => heard.extend_from_slice(&piece[..n]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => continue,
            Err(error) => panic!("{error}"),
        }
        // The socket may be dry by now; the rest is held here, and comes without asking it.
        while let Ok(n) = far.read_held(&mut piece) {
            heard.extend_from_slice(&piece[..n]);
        }
    }
    assert!(heard == bytes(9, 32 << 10));
}

#[test]
fn a_thread_that_waits_for_words_hears_when_the_stream_is_shut_down() {
    let (_hosts, [near, _far]) = pair();
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| (&near).read(&mut [0; 8]));
        std::thread::sleep(Duration::from_millis(20));
        near.shutdown(Shutdown::Both).expect("open");
        assert_eq!(waiting.join().expect("no panic").expect("an end"), 0);
    });
}
