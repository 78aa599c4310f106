//! What the real ports let through, and when.

use super::*;
use pollux_storage::disk::Image;
use pollux_types::DiskOp;

fn with_shared_disk() -> (HostPorts, tempfile::NamedTempFile) {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    file.as_file().set_len(4096).expect("room");
    let mut ports = HostPorts::default();
    let image = Image::open(file.path(), false, false).expect("fine");
    ports.add_disk(0, image.serve(0, ports.sender()).expect("a thread"));
    (ports, file)
}

fn write() -> DiskRequest {
    DiskRequest { slot: 0, request: 1, op: DiskOp::Write { offset: 0, data: vec![9; 512] } }
}

#[test]
fn from_its_claim_on_a_side_writes_to_shared_disks_only_once_it_has_won() {
    let (mut ports, file) = with_shared_disk();
    ports.hold_fences();
    ports.claim(Generation(1));
    ports.submit_disk(write());
    drop(ports);
    assert_eq!(std::fs::read(file.path()).expect("there")[..512], [0; 512], "it never won");

    let (mut ports, file) = with_shared_disk();
    ports.hold_fences();
    ports.claim(Generation(1));
    ports.submit_disk(write());
    // What people are told opens nothing.
    ports.notice(Notice::WentSolo(Generation(1)));
    ports.wait(HostTime(clock::now().0 + 20_000_000));
    while let Some(event) = ports.poll_event() {
        assert!(!matches!(event, Event::DiskDone(_)), "it has not won yet");
    }
    ports.open_fences(Generation(1));
    while !matches!(ports.poll_event(), Some(Event::DiskDone(_))) {
        ports.wait(HostTime(clock::now().0 + 1_000_000_000));
    }
    assert_eq!(std::fs::read(file.path()).expect("there")[..512], [9; 512], "it has won");
}
