//! Checks that neither replica suspects a failure while one large record takes longer than the failure
//! timeout to cross a slow link.

use pollux_io::link::{self, LinkSender};
use pollux_io::poller::{Poller, Received};
use pollux_protocol::{Backup, HostTime, Message, Primary, ProtocolConfig, Role};
use pollux_replication::{Event, PeerId};
use pollux_types::{DiskStatus, Generation, Icount, Input, Lsn, RecordBody, VirtTime};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

/// Bandwidth from the primary to the backup.
const BYTES_PER_S: usize = 1 << 20;
/// Size and transfer time of one forwarded chunk.
const CHUNK_BYTES: usize = 16 << 10;
const CHUNK_DURATION: Duration = Duration::from_micros((CHUNK_BYTES as u64 * 1_000_000) / BYTES_PER_S as u64);
/// The transfer of the record takes five failure timeouts.
const RECORD_BYTES: usize = BYTES_PER_S * 3 / 2;
const GENERATION: Generation = Generation(1);

fn forward(mut from: TcpStream, mut to: TcpStream, pause: Duration) {
    let mut buffer = [0; CHUNK_BYTES];
    while let Ok(n @ 1..) = from.read(&mut buffer) {
        thread::sleep(pause * n as u32 / CHUNK_BYTES as u32);
        if to.write_all(&buffer[..n]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

/// Returns the two ends of a link that is throttled from the first to the second.
fn slow_link() -> [TcpStream; 2] {
    let [outer, inner] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("bind a port"));
    let primary_end =
        TcpStream::connect(outer.local_addr().expect("get the local address")).expect("connect to the listener");
    let a = outer.accept().expect("accept the connection").0;
    let b = TcpStream::connect(inner.local_addr().expect("get the local address")).expect("connect to the listener");
    let backup_end = inner.accept().expect("accept the connection").0;
    let a2 = a.try_clone().expect("clone the socket");
    let b2 = b.try_clone().expect("clone the socket");
    thread::spawn(move || forward(a, b, CHUNK_DURATION));
    thread::spawn(move || forward(b2, a2, Duration::ZERO));
    [primary_end, backup_end]
}

fn endpoint(stream: TcpStream) -> (LinkSender, Poller) {
    let (sender, reader) = link::split(stream).expect("split the link");
    let (_, mut inbox) = Poller::new().expect("create the poller");
    inbox.add_link(PeerId(0), reader).expect("poll the link");
    (sender, inbox)
}

fn send(link: &mut LinkSender, message: Message) {
    link.send(&pollux_codec::message::WireMessage::Protocol(message));
}

#[test]
fn slow_transfer_does_not_trigger_failure_detection() {
    let [(mut primary_end, mut primary_inbox), (mut backup_end, mut backup_inbox)] = slow_link().map(endpoint);
    let started = Instant::now();
    let now = || HostTime(started.elapsed().as_nanos() as u64);
    let settings = ProtocolConfig::default();
    let mut primary = Primary::new_protected(settings.clone(), GENERATION, now(), PeerId(0));
    let mut backup = Backup::new(settings.clone(), GENERATION, now(), PeerId(0));
    let data = (0..RECORD_BYTES as u64 / 8).flat_map(|i| i.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
    let disk_completion = Input::DiskDone { slot: 0, request: 1, status: DiskStatus::Ok, data: data.collect() };
    primary.append_record(Icount(1), RecordBody::Input(disk_completion));
    primary.flush(now(), Icount(1), VirtTime(0));
    let mut transfer_time = None;
    while transfer_time.is_none() && started.elapsed() < Duration::from_secs(8) {
        primary.handle_tick(now());
        while let Some(Received::Event(event)) = primary_inbox.try_next() {
            match event {
                Event::Message(from, message) => primary.handle_message(now(), from, message),
                Event::SignOfLife(from) => primary.handle_sign_of_life(now(), from),
                other => panic!("{other:?}"),
            }
        }
        while let Some((_, message)) = primary.poll_message() {
            send(&mut primary_end, message);
        }
        primary_end.flush_backlog();
        backup.handle_tick(now());
        while let Some(Received::Event(event)) = backup_inbox.try_next() {
            match event {
                Event::Message(from, message) => backup.handle_message(now(), from, message),
                Event::SignOfLife(from) => backup.handle_sign_of_life(now(), from),
                other => panic!("{other:?}"),
            }
        }
        while let Some((_, message)) = backup.poll_message() {
            send(&mut backup_end, message);
        }
        transfer_time = (backup.status().lsn >= Lsn(1)).then(|| started.elapsed());
        let commands = (primary.poll_command(), backup.poll_command());
        assert_eq!(commands, (None, None), "after {:?}", started.elapsed());
        thread::sleep(Duration::from_millis(5));
    }
    let transfer_time = transfer_time.expect("the backup must receive the record");
    assert!(transfer_time > 3 * settings.failure_timeout, "the transfer took only {transfer_time:?}");
    assert_eq!((primary.status().role, backup.status().role), (Role::Primary, Role::Backup));
}
