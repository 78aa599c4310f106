//! Tests that each replica accepts messages only from its own peer, and addresses its messages correctly.

use pollux_protocol::*;
use pollux_types::*;

const GENERATION_1: Generation = Generation(1);
const GENERATION_2: Generation = Generation(2);
const BACKUP: PeerId = PeerId(4);
const PRIMARY: PeerId = PeerId(9);
const OTHER_PEER: PeerId = PeerId(5);
const MS: u64 = 1_000_000;

fn at(ms: u64) -> HostTime {
    HostTime(ms * MS)
}

fn ack(received: u64) -> Message {
    let received = Lsn(received);
    let icount = Icount(0);
    let time = VirtTime(0);
    Message::Ack { generation: GENERATION_1, received, executed: Lsn(0), icount, time, buffered_bytes: 0 }
}

/// Returns a primary with one output that is waiting for an acknowledgement.
fn primary() -> Primary {
    let mut p = Primary::new_protected(ProtocolConfig::default(), GENERATION_1, at(0), BACKUP);
    p.hold_output(at(1), Icount(100), Output::Reset);
    p.flush(at(1), Icount(100), VirtTime(0));
    p
}

#[test]
fn primary_ignores_ack_and_goodbye_from_other_peer() {
    let mut p = primary();
    p.handle_message(at(2), OTHER_PEER, ack(1));
    p.handle_message(at(2), OTHER_PEER, Message::Goodbye { generation: GENERATION_1, reason: GoodbyeReason::Leaving });
    p.handle_link_lost(at(2), OTHER_PEER);
    assert_eq!((p.poll_release(at(2)), p.status().role), (None, Role::Primary));
    p.handle_message(at(3), BACKUP, ack(1));
    assert_eq!(p.poll_release(at(3)), Some(Output::Reset));
    p.handle_link_lost(at(4), BACKUP);
    assert_eq!(p.status().role, Role::Claiming);
}

#[test]
fn other_traffic_does_not_delay_backup_timeout() {
    let mut p = primary();
    for ms in (0..=300).step_by(50) {
        p.handle_tick(at(ms));
        p.handle_message(at(ms), OTHER_PEER, Message::Heartbeat { generation: GENERATION_1 });
        p.handle_sign_of_life(at(ms), OTHER_PEER);
        while p.poll_message().is_some() {}
    }
    assert_eq!(p.status().role, Role::Claiming);
}

#[test]
fn backup_accepts_records_only_from_its_primary() {
    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PRIMARY);
    let record = Record { lsn: Lsn(1), icount: Icount(5), body: RecordBody::OutputBarrier };
    let records = Message::Records { generation: GENERATION_1, released: Lsn(0), records: vec![record] };
    b.handle_message(at(1), OTHER_PEER, records.clone());
    b.handle_link_lost(at(1), OTHER_PEER);
    assert_eq!((b.poll_message(), b.status().lsn), (None, Lsn(0)));
    b.handle_message(at(2), PRIMARY, records);
    let Some((to, Message::Ack { received, .. })) = b.poll_message() else { panic!("an ack is due") };
    assert_eq!((to, received), (PRIMARY, Lsn(1)));
    b.handle_message(at(3), OTHER_PEER, Message::Heartbeat { generation: GENERATION_2 });
    assert_eq!(b.status().role, Role::Claiming, "a newer generation from any peer starts a primary election");
}

#[test]
fn stale_primary_is_told_current_generation() {
    let mut primary = Primary::new_unprotected(ProtocolConfig::default(), GENERATION_2, at(0), Lsn(3));
    primary.handle_message(
        at(1),
        OTHER_PEER,
        Message::Records { generation: GENERATION_1, released: Lsn(0), records: vec![] },
    );
    assert_eq!(primary.poll_message(), Some((OTHER_PEER, Message::Heartbeat { generation: GENERATION_2 })));
    assert_eq!(primary.poll_message(), None);
}
