//! Tests fencing in the host I/O: a write to a shared disk waits until this replica has won its claim to become
//! primary.

use super::*;
use pollux_api::ProtectionState;
use pollux_storage::disk::DiskImage;
use pollux_types::DiskOp;

fn with_shared_disk() -> (SystemIo, tempfile::NamedTempFile) {
    let file = tempfile::NamedTempFile::new().expect("create a temporary file");
    file.as_file().set_len(4096).expect("set the file size");
    let mut io = SystemIo::new().expect("create the poller");
    let image = DiskImage::open(file.path(), false, false).expect("open the image");
    io.add_disk(0, image.serve(0, io.sender()).expect("start the disk thread"));
    (io, file)
}

fn write_request() -> DiskRequest {
    DiskRequest { slot: 0, request: 1, op: DiskOp::Write { offset: 0, data: vec![9; 512] } }
}

#[test]
fn shared_disk_writes_wait_for_won_claim() {
    let (mut io, file) = with_shared_disk();
    io.hold_fences();
    io.claim(Generation(1));
    io.submit_disk(write_request());
    drop(io);
    assert_eq!(
        std::fs::read(file.path()).expect("read the file")[..512],
        [0; 512],
        "a write must be dropped if the claim is never won"
    );

    let (mut io, file) = with_shared_disk();
    io.hold_fences();
    io.claim(Generation(1));
    io.submit_disk(write_request());
    // An informational event must not open the fences.
    io.report_event(ReplicaEvent::BecameUnprotected(Generation(1)));
    io.wait(HostTime(clock::now().0 + 20_000_000));
    while let Some(event) = io.poll_event() {
        assert!(!matches!(event, Event::DiskDone(_)), "the write must wait for the claim");
    }
    io.open_fences(Generation(1));
    while !matches!(io.poll_event(), Some(Event::DiskDone(_))) {
        io.wait(HostTime(clock::now().0 + 1_000_000_000));
    }
    assert_eq!(
        std::fs::read(file.path()).expect("read the file")[..512],
        [9; 512],
        "the write must complete after the claim is won"
    );
}

/// A client may read the status between any two calls of the replication loop.
#[test]
fn role_changes_together_with_the_rest_of_the_status() {
    let mut io = SystemIo::new().expect("create the poller");
    let summary = |io: &SystemIo| {
        let status = io.status.report();
        (status.role, status.protection, status.generation, status.backups.len())
    };
    io.status.lock().role = Role::Joining;
    io.label_disks(Generation(1));
    assert_eq!(summary(&io), (Role::Joining, ProtectionState::Unprotected, 1, 0));
    io.report_event(ReplicaEvent::Joined);
    io.open_fences(Generation(2));
    assert_eq!(summary(&io), (Role::Backup, ProtectionState::Protected, 1, 0));
    io.report_event(ReplicaEvent::TookOver(Generation(2)));
    io.set_backups(&[PeerId(1), PeerId(2)]);
    assert_eq!(summary(&io), (Role::Unprotected, ProtectionState::TookOver, 2, 0));
    io.finish_join(Ok(()));
    io.set_backups(&[PeerId(2)]);
    io.open_fences(Generation(3));
    assert_eq!(summary(&io), (Role::Primary, ProtectionState::Protected, 2, 2));
    io.report_event(ReplicaEvent::KeptBackups(Generation(3)));
    io.set_backups(&[]);
    io.open_fences(Generation(4));
    assert_eq!(summary(&io), (Role::Primary, ProtectionState::Protected, 3, 1));
    io.report_event(ReplicaEvent::BecameUnprotected(Generation(4)));
    assert_eq!(summary(&io), (Role::Unprotected, ProtectionState::BackupLost, 4, 0));
}

#[test]
fn machine_replies_arrive_in_order_and_are_bounded() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (mut backup, _reader) =
        pollux_io::link::split(std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap()).unwrap();
    let mut io = SystemIo::new().unwrap();
    let (_sender, reader) = pollux_io::link::split(listener.accept().unwrap().0).unwrap();
    io.add_link_reader(PeerId(1), reader).unwrap();
    let replies = || (0..).map(|number: u16| number.to_be_bytes().to_vec());
    for bytes in replies().take(MAX_MACHINE_REPLIES + 1) {
        backup.send(&WireMessage::MachineReply { bytes });
    }
    backup.send(&WireMessage::Protocol(Message::Heartbeat { generation: Generation(1) }));
    while !matches!(io.poll_event(), Some(Event::Message(..))) {
        backup.flush_backlog();
    }
    assert!(std::iter::from_fn(|| io.take_machine_reply()).eq(replies().take(MAX_MACHINE_REPLIES)));
}
