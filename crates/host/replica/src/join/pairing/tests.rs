//! Tests pairing (the primary-backup handshake) with real links, authentication and machines.
//! `protocol/tests/pairing.rs` tests the state machines alone.

use super::transport::{send_refusal, to_identity};
use super::*;
use crate::join::auth::{Side, prove};
use crate::memory::check_snapshot;
use pollux_arbiter::Secret;
use pollux_codec::message::{DiskInfo, Greet, Hello, WireMessage, machine_name};
use pollux_io::events::{EventSender, inbox};
use pollux_io::link::{self, Deadline, LinkReader, LinkSender, memory};
use pollux_machine::{CowSnapshot, HeapMemory, MachineLayout, Restore, SnapshotChunks};
use pollux_protocol::ClaimResult;
use pollux_protocol::pairing::disks::check_disks;
use pollux_protocol::pairing::{AUTH_TIMEOUT, HANDSHAKE_TIMEOUT, OfferedDisk};
use pollux_replication::Event;
use pollux_riscv::{Boot, Config, DeviceConfig, RiscvMachine};
use pollux_types::{Generation, SlotId};
use std::net::{TcpListener, TcpStream};
use std::slice::from_ref;
use std::time::{Duration, Instant};

const SECRET: Secret = Secret([9; 32]);

fn greet() -> Greet {
    let vm = "vm".into();
    let holder = "a".into();
    Greet { vm, generation: Generation(1), arbiter: [0; 16], holder, nonce: [0; 32] }
}

fn hello(ram_bytes: u64, snapshot_bytes: u64) -> Hello {
    Hello {
        software: String::new(),
        vm: "vm".into(),
        generation: Generation(1),
        harts: 1,
        ram_bytes,
        disks: Vec::new(),
        heartbeat_ns: 1,
        failure_ns: 2,
        snapshot_bytes,
        machine: machine_name(RiscvMachine::KIND),
        spec: Vec::new(),
    }
}

fn valid_claim_lookup() -> ClaimLookup {
    ClaimLookup { arbiter: [0; 16], holder: Some("a".into()), is_superseded: false }
}

type Endpoint = (LinkSender, LinkReader);

fn connected_pair() -> [Endpoint; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let primary_end =
        TcpStream::connect(listener.local_addr().expect("get the local address")).expect("connect to the listener");
    let (backup_end, _) = listener.accept().expect("accept the connection");
    [primary_end, backup_end].map(|stream| link::split(stream).expect("split the link"))
}

fn config(read_only: bool) -> Config {
    let disk = DeviceConfig::Block { bytes: 4096, read_only, serial: "d".into() };
    Config { ram_bytes: 16 << 20, harts: 1, devices: vec![disk], rtc_base_ns: 0, ..Config::default() }
}

/// A primary host that wins every election and connects at once. It records its calls to the store.
struct FakePrimary(Option<Endpoint>, Vec<&'static str>);

impl PrimaryHost for FakePrimary {
    type Error = &'static str;

    fn connect(&mut self) -> Result<Option<Endpoint>, Self::Error> {
        Ok(self.0.take())
    }

    fn claim(&mut self, _: Generation) -> Result<ClaimResult, Self::Error> {
        self.1.push("claim");
        Ok(ClaimResult::Won)
    }

    fn write_labels(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    fn attach_link(&mut self, _: LinkSender, _: LinkReader) -> Result<(), Self::Error> {
        Ok(())
    }

    fn retire(&mut self, _: Generation) {
        self.1.push("retire");
    }
}

/// A backup host with the given disks.
struct FakeBackup(Vec<LocalDisk>);

fn machine_builder() -> (<RiscvMachine as Restore>::Builder, &'static str, fn(&RiscvMachine) -> MachineLayout) {
    (RiscvMachine::builder(Box::new(HeapMemory)), RiscvMachine::KIND, RiscvMachine::layout)
}

/// Sends the snapshot of a machine that is not running.
impl<M: CowSnapshot> StateSource for SnapshotChunks<'_, M> {
    fn send(&mut self, link: &mut LinkSender, _: &mut LinkReader, deadline: &Deadline) -> Result<(), LinkError> {
        let mut offset = 0;
        self.by_ref().try_for_each(|bytes| {
            let len = bytes.len() as u64;
            let sent = link.send_within(&WireMessage::State { offset, bytes }, deadline);
            offset += len;
            sent
        })?;
        link.send_within(&WireMessage::StateEnd { total: offset }, deadline)
    }

    fn compare(&mut self, remote: &pollux_types::Digest) -> Option<String> {
        let local = self.machine().digest();
        pollux_replication::divergence::compare(&local, remote).map(|difference| difference.to_string())
    }
}

impl BackupHost for FakeBackup {
    fn handle_resync_frame(&mut self, _: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        Err("this backup does not support resync".into())
    }

    fn open_disks(&mut self) -> Result<Vec<LocalDisk>, String> {
        Ok(self.0.clone())
    }

    fn check_offer(&mut self, _: &Greet, _: &Hello) -> Result<(), String> {
        Ok(())
    }
}

fn authenticate_with((link, reader): Endpoint, secret: Option<Secret>) -> Result<PairingSession, PairingError> {
    authenticate(link, reader, BackupRequirements::default(), |_| Ok((valid_claim_lookup(), secret)))
}

/// Runs a primary over `primary_end`. Returns the result, and the host with its recorded store calls.
fn run_primary(
    primary_end: Endpoint,
    disk: OfferedDisk,
    read_only: bool,
    stop: &EventSender,
) -> (Result<(), PairingError>, FakePrimary) {
    let image = 0x0000_006fu32.to_le_bytes();
    let boot = Boot::Firmware { image: &image, kernel: None, initrd: None, command_line: "" };
    let mut machine = RiscvMachine::new(&config(read_only), boot).expect("create the machine");
    let mut snapshot = SnapshotChunks::new(&mut machine);
    let OfferedDisk { slot, shared, bytes, content_hash } = disk;
    let disks = vec![DiskInfo { slot, shared, bytes, content_hash }];
    let hello = Hello { disks, ..hello(16 << 20, snapshot.bytes()) };
    let offer = Offer { hello, is_running: false, source: &mut snapshot };
    let mut host = FakePrimary(Some(primary_end), Vec::new());
    let start_result = start((&greet(), SECRET), Some(offer), &mut host, stop);
    (start_result.map_err(|(reason, _)| reason), host)
}

/// Pairs a primary with a backup and returns both results. `setup_result` is the outcome of the backup's
/// device setup.
fn run_pairing(
    [primary_end, backup_end]: [Endpoint; 2],
    read_only: bool,
    local_disk: &LocalDisk,
    setup_result: Result<(), String>,
) -> [Result<(), PairingError>; 2] {
    let (stop, _inbox) = inbox();
    let (remote, _) = disk_pair(0, 4096, 7);
    std::thread::scope(|scope| {
        let backup = scope.spawn(|| {
            let mut session = authenticate_with(backup_end, Some(SECRET))?;
            let mut machine: RiscvMachine =
                session.receive_machine(&mut FakeBackup(vec![local_disk.clone()]), machine_builder(), &stop)?;
            session.ready(&mut machine, setup_result, &stop).map(|_| ())
        });
        let (start_result, host) = run_primary(primary_end, remote, read_only, &stop);
        let retired = host.1.contains(&"retire");
        assert_eq!(
            retired,
            start_result.is_err(),
            "a start must retire its generation if and only if it fails: {:?}",
            host.1
        );
        [start_result, backup.join().expect("join the thread")]
    })
}

#[test]
fn backup_setup_failure_aborts_primary_start() {
    let (_, local_disk) = disk_pair(0, 4096, 7);
    let [primary, _] = run_pairing(connected_pair(), false, &local_disk, Err("no network card".into()));
    assert!(matches!(primary, Err(PairingError::Refused(reason)) if reason == "no network card"));
    let in_memory = memory::pair().map(|end| link::split(end).expect("split the link"));
    for ends in [connected_pair(), in_memory] {
        let [primary, backup] = run_pairing(ends, false, &local_disk, Ok(()));
        assert!(primary.is_ok() && backup.is_ok(), "{primary:?}, {backup:?}");
    }
}

#[test]
fn read_only_mismatch_is_rejected() {
    let (_, local_disk) = disk_pair(0, 4096, 7);
    for (primary_read_only, backup_read_only) in [(true, false), (false, true)] {
        let local_disk = LocalDisk { read_only: backup_read_only, ..local_disk.clone() };
        let [primary, backup] = run_pairing(connected_pair(), primary_read_only, &local_disk, Ok(()));
        let primary = primary.expect_err("pairing must fail");
        let backup = backup.expect_err("pairing must fail");
        assert!(primary.to_string().contains("read-only"), "{primary}");
        assert!(backup.to_string().contains("disk 0 is"), "{backup}");
    }
}

/// Sends the messages of a primary that knows the secret, up to `hello`.
fn send_handshake(link: &mut LinkSender, reader: &mut LinkReader, hello: Hello) {
    let deadline = Deadline::new(AUTH_TIMEOUT, None);
    link.send_within(&WireMessage::Greet(greet()), &deadline).expect("send the message");
    let challenge = reader.receive_within(&deadline).expect("receive the message");
    let WireMessage::Challenge { nonce, .. } = challenge else { panic!("{}", challenge.name()) };
    let proof = prove(&SECRET, Side::Primary, &greet(), &nonce);
    link.send_within(&WireMessage::Proof { proof }, &deadline).expect("send the message");
    link.send_within(&WireMessage::Hello(hello), &deadline).expect("send the message");
}

/// Sends `hello` to a backup without disks, which must refuse it, and returns the response.
fn refusal_for(hello: Hello) -> WireMessage {
    let [(mut primary_end, mut primary_reader), backup_end] = connected_pair();
    let (stop, _inbox) = inbox();
    let stop = &stop;
    std::thread::scope(|scope| {
        let backup = scope.spawn(move || {
            let receive = |mut session: PairingSession| {
                session.receive_machine(&mut FakeBackup(Vec::new()), machine_builder(), stop)
            };
            authenticate_with(backup_end, Some(SECRET)).and_then(receive).map(|_| ())
        });
        send_handshake(&mut primary_end, &mut primary_reader, hello);
        assert!(matches!(backup.join().expect("join the thread"), Err(PairingError::Incompatible(_))));
    });
    primary_reader.receive_within(&Deadline::new(AUTH_TIMEOUT, None)).expect("receive the message")
}

#[test]
fn oversized_snapshot_is_rejected_before_transfer() {
    assert_eq!(refusal_for(hello(16 << 20, 6 << 30)).name(), "Refuse", "the refusal must come before any Welcome");
    assert!(check_snapshot(&hello(16 << 20, 17 << 20), false, Some(1 << 30)).is_ok());
    assert!(check_snapshot(&hello(16 << 20, 17 << 20), false, None).is_ok());
    assert!(
        check_snapshot(&hello(8 << 30, 4 << 30), false, Some(6 << 30)).is_ok(),
        "the snapshot must be counted only once"
    );
    let error = check_snapshot(&hello(8 << 30, 4 << 30), false, Some(3 << 30))
        .expect_err("a snapshot larger than the available memory must be rejected");
    assert!(error.contains("available"), "{error}");
    assert!(check_snapshot(&hello(u64::MAX, u64::MAX), false, Some(6 << 30)).is_err());
}

#[test]
fn different_machine_kind_or_version_is_rejected() {
    let local = machine_name(RiscvMachine::KIND);
    for remote in ["pico-x86-64.2", "riscv-virt.1", "riscv-virt"] {
        let response = refusal_for(Hello { machine: remote.into(), ..hello(16 << 20, 17 << 20) });
        let WireMessage::Refuse { reason } = response else { panic!("{}", response.name()) };
        assert!(reason.contains(&format!("{remote:?}")) && reason.contains(&local), "{reason}");
    }
}

#[test]
fn idle_peer_times_out() {
    let [(_primary_end, _), (_, mut reader)] = connected_pair();
    let error = reader.receive_within(&Deadline::new(Duration::from_millis(1), None));
    assert!(matches!(error, Err(LinkError::TimedOut)), "{error:?}");
}

/// A running VM whose state transfer times out.
struct StalledSource;

impl StateSource for StalledSource {
    fn send(&mut self, _: &mut LinkSender, _: &mut LinkReader, _: &Deadline) -> Result<(), LinkError> {
        Err(LinkError::TimedOut)
    }

    fn compare(&mut self, _: &pollux_types::Digest) -> Option<String> {
        None
    }
}

#[test]
fn running_vm_drops_stalled_backup() {
    let [primary_end, backup_end] = connected_pair();
    let (stop, _inbox) = inbox();
    let stop = &stop;
    std::thread::scope(|scope| {
        let backup = scope.spawn(move || {
            let mut session = authenticate_with(backup_end, Some(SECRET))?;
            session.receive_machine(&mut FakeBackup(Vec::new()), machine_builder(), stop).map(|_| ())
        });
        let offer = Offer { hello: hello(16 << 20, 17 << 20), is_running: true, source: &mut StalledSource };
        let mut host = FakePrimary(Some(primary_end), Vec::new());
        let (reason, _) =
            start((&greet(), SECRET), Some(offer), &mut host, stop).expect_err("a stalled transfer must fail");
        assert!(matches!(reason, PairingError::Link(LinkError::TimedOut)), "{reason}");
        assert!(host.1.is_empty(), "a running VM must not claim or retire a generation: {:?}", host.1);
        drop(host);
        assert!(backup.join().expect("join the thread").is_err());
    });
}

#[test]
fn trickling_peer_cannot_extend_deadline() {
    use std::io::Write;
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let mut primary_end =
        TcpStream::connect(listener.local_addr().expect("get the local address")).expect("connect to the listener");
    let (_, mut reader) = link::split(listener.accept().expect("accept the connection").0).expect("split the link");
    let started = Instant::now();
    let slow_sender = std::thread::spawn(move || {
        for byte in WireMessage::Greet(greet()).encode() {
            if primary_end.write_all(&[byte]).is_err() {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    let result = reader.receive_within(&Deadline::new(Duration::from_millis(300), None));
    assert!(matches!(result, Err(LinkError::TimedOut)), "{result:?}");
    assert!(started.elapsed() < Duration::from_secs(2), "the deadline must cover the entire message");
    drop(reader);
    slow_sender.join().expect("join the thread");
}

#[test]
fn stop_request_interrupts_blocked_send() {
    let [(mut primary_end, _primary_reader), _backup_end] = connected_pair();
    let bytes: Vec<u8> =
        (0..(1 << 20) / 8).flat_map(|i: u64| i.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes()).collect();
    let chunk = WireMessage::State { offset: 0, bytes };
    // The size of the kernel's socket buffer is unknown, so send until it is full.
    let mut send_with_short_deadline =
        || primary_end.send_within(&chunk, &Deadline::new(Duration::from_millis(500), None));
    let sent = (0..4096).try_for_each(|_| send_with_short_deadline());
    assert!(matches!(sent, Err(LinkError::TimedOut)), "{sent:?}");
    let (stop, _inbox) = inbox();
    let stop_sender = stop.clone();
    let stop_thread = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(100));
        stop_sender.send(Event::Stop).expect("send the message");
    });
    let sent = primary_end.send_within(&chunk, &Deadline::new(HANDSHAKE_TIMEOUT, Some(&stop)));
    assert!(matches!(sent, Err(LinkError::Stopped)), "{sent:?}");
    stop_thread.join().expect("join the thread");
}

#[test]
fn unauthenticated_primary_is_rejected_without_details() {
    for (remote, local) in [(Secret([1; 32]), Some(SECRET)), (Secret::default(), None)] {
        let [(mut primary_end, mut primary_reader), backup_end] = connected_pair();
        let backup = std::thread::spawn(move || authenticate_with(backup_end, local));
        primary_end
            .send_within(&WireMessage::Greet(greet()), &Deadline::new(AUTH_TIMEOUT, None))
            .expect("send the message");
        let deadline = Deadline::new(AUTH_TIMEOUT, None);
        let response = primary_reader.receive_within(&deadline).expect("receive the message");
        let WireMessage::Challenge { nonce, .. } = response else { panic!("{}", response.name()) };
        let proof = prove(&remote, Side::Primary, &greet(), &nonce);
        primary_end.send_within(&WireMessage::Proof { proof }, &deadline).expect("send the message");
        let result = backup.join().expect("join the thread");
        assert!(matches!(result, Err(PairingError::Unauthenticated(_))), "{result:?}");
        assert!(primary_reader.receive_within(&deadline).is_err(), "the backup must not send a reason");
    }
}

#[test]
fn unauthenticated_backup_receives_no_offer() {
    let [primary_end, backup_end] = connected_pair();
    let (stop, _inbox) = inbox();
    let backup = std::thread::spawn(move || {
        let (mut link, mut reader) = backup_end;
        let deadline = Deadline::new(AUTH_TIMEOUT, None);
        let greet = reader.receive_within(&deadline).expect("receive the message");
        let WireMessage::Greet(greet) = greet else { panic!("{}", greet.name()) };
        assert_eq!(to_identity(&greet).vm, "vm");
        let proof = prove(&Secret([1; 32]), Side::Backup, &greet, &[0; 32]);
        link.send_within(&WireMessage::Challenge { nonce: [0; 32], proof }, &deadline).expect("send the message");
        reader.receive_within(&deadline).map(|wire| wire.name())
    });
    let (result, _) = run_primary(primary_end, disk_pair(0, 4096, 7).0, false, &stop);
    let error = result.expect_err("an unauthenticated backup must be rejected");
    assert!(error.to_line().contains("the same store"), "{error}");
    let next_message = backup.join().expect("join the thread");
    assert!(next_message.is_err(), "{next_message:?}");
}

#[test]
fn busy_backup_sends_refusal() {
    let [(mut primary_end, mut primary_reader), backup_end] = connected_pair();
    let backup =
        std::thread::spawn(move || authenticate_with(backup_end, Some(SECRET)).map(PairingSession::reject_busy));
    send_handshake(&mut primary_end, &mut primary_reader, hello(1, 1));
    let deadline = Deadline::new(AUTH_TIMEOUT, None);
    let response = primary_reader.receive_within(&deadline).expect("receive the message");
    assert!(matches!(&response, WireMessage::Refuse { reason } if reason.contains("busy")), "{response:?}");
    drop((primary_end, primary_reader));
    backup.join().expect("join the thread").expect("authenticate the peer");
    let [(mut primary_end, _), (_, mut reader)] = connected_pair();
    send_refusal(&mut primary_end, "not today");
    assert_eq!(reader.receive_within(&deadline).expect("receive the message").name(), "Refuse");
}

#[test]
fn primary_cannot_skip_disk_comparison() {
    let (remote, local) = disk_pair(0, 4096, 7);
    let unhashed = OfferedDisk { content_hash: None, ..remote };
    let reason = check_disks(from_ref(&unhashed), from_ref(&local)).expect_err("a missing hash must be rejected");
    assert!(reason.contains("no checksums"), "{reason}");
    let unchecked = LocalDisk { content_hash: None, ..local };
    assert_eq!(check_disks(&[unhashed], &[unchecked]), Ok(()), "the backup's operator may disable the comparison");
}

fn disk_pair(slot: SlotId, bytes: u64, hash: u64) -> (OfferedDisk, LocalDisk) {
    let content_hash = Some(hash);
    (
        OfferedDisk { slot, shared: false, bytes, content_hash },
        LocalDisk { slot, shared: false, read_only: false, bytes, content_hash },
    )
}

#[test]
fn disk_mismatches_are_reported() {
    let (remote, local) = disk_pair(0, 4096, 7);
    assert_eq!(check_disks(from_ref(&remote), from_ref(&local)), Ok(()));
    let missing = check_disks(from_ref(&remote), &[]).expect_err("a missing disk must be rejected");
    assert!(missing.contains("no --disk"), "{missing}");
    let extra = check_disks(&[], from_ref(&local)).expect_err("an extra disk must be rejected");
    assert!(extra.contains("does not have"), "{extra}");
    let size = check_disks(from_ref(&remote), &[LocalDisk { bytes: 512, ..local.clone() }])
        .expect_err("a different size must be rejected");
    assert!(size.contains("512 here"), "{size}");
    let content = check_disks(from_ref(&remote), &[LocalDisk { content_hash: Some(8), ..local.clone() }]);
    assert!(content.expect_err("different content must be rejected").contains("content"));
    let mode =
        check_disks(&[remote], &[LocalDisk { shared: true, ..local }]).expect_err("a different mode must be rejected");
    assert!(mode.contains("shared here"), "{mode}");
}
