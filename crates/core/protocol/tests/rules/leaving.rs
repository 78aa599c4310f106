//! The rules for a replica that stops on request.

use super::*;

#[test]
fn clean_exit_prevents_takeover() {
    let mut p = primary();
    p.queue_goodbye();
    let goodbye = primary_messages(&mut p).pop().expect("the primary sends a goodbye");
    let mut b = backup();
    b.handle_message(at(1), PEER, goodbye);
    b.handle_link_lost(at(2), PEER);
    assert_eq!(backup_commands(&mut b), [BackupCommand::Halt(HaltReason::WorkloadExited)]);
}

#[test]
fn primary_claims_immediately_when_backup_leaves() {
    let mut b = backup();
    b.leave();
    let goodbye = expect_to_peer(b.poll_message()).expect("the backup sends a goodbye");
    let mut p = primary();
    p.handle_message(at(1), PEER, goodbye);
    assert_eq!(primary_commands(&mut p), [PrimaryCommand::BackupLost, PrimaryCommand::Claim(GENERATION_2)]);
}

#[test]
fn winning_backup_ignores_leave_request() {
    let mut b = backup();
    b.handle_message(at(1), PEER, records(1..=1));
    b.handle_link_lost(at(10), PEER);
    b.handle_claim_result(at(11), GENERATION_2, ClaimResult::Won);
    b.leave();
    assert_eq!(backup_commands(&mut b), [BackupCommand::Claim(GENERATION_2)], "the winner must not halt");
    b.pop_record();
    assert_eq!(backup_commands(&mut b), [BackupCommand::TakeOver { generation: GENERATION_2, next_lsn: Lsn(2) }]);
}

#[test]
fn leaving_during_claim_reports_unknown_outcome() {
    let mut b = backup();
    b.handle_link_lost(at(10), PEER);
    b.leave();
    let commands = backup_commands(&mut b);
    assert_eq!(
        commands,
        [BackupCommand::Claim(GENERATION_2), BackupCommand::Halt(HaltReason::LeftDuringClaim(GENERATION_2))]
    );
    b.handle_claim_result(at(11), GENERATION_2, ClaimResult::Won);
    assert_eq!(backup_commands(&mut b), []);
}

#[test]
fn host_shutdown_does_not_abandon_a_claim() {
    let mut b = backup();
    b.handle_link_lost(at(10), PEER);
    b.leave_unless_claiming();
    assert_eq!(backup_commands(&mut b), [BackupCommand::Claim(GENERATION_2)]);
}
