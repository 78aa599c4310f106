//! Tests for a primary with two backups. A *claim* is a replica's attempt to become primary for the next generation
//! (failover number).

use pollux_protocol::*;
use pollux_types::*;
use std::time::Duration;

const PRIMARY: PeerId = PeerId(9);
const A: PeerId = PeerId(0);
const B: PeerId = PeerId(1);
const C: PeerId = PeerId(2);
const MS: u64 = 1_000_000;

fn drain<T>(poll: impl FnMut() -> Option<T>) -> Vec<T> {
    std::iter::from_fn(poll).collect()
}

/// A primary and its backups, which are indexed by their peer IDs.
struct Replicas {
    primary: Primary,
    backups: Vec<Backup>,
    /// The messages that each backup has not received yet.
    in_flight: [Vec<Message>; 3],
    now: HostTime,
}

impl Replicas {
    fn with_backups(count: usize) -> Self {
        let primary = Primary::new_unprotected(ProtocolConfig::default(), Generation(1), HostTime(0), Lsn(1));
        let mut replicas = Self { primary, backups: Vec::new(), in_flight: Default::default(), now: HostTime(0) };
        for id in [A, B].into_iter().take(count) {
            replicas.join(id);
            replicas.exchange(&[A, B][..=usize::from(id.0)]);
            replicas.backup(id).poll_command().expect("the backup has joined");
        }
        while replicas.primary.poll_command().is_some() {}
        replicas
    }

    fn backup(&mut self, id: PeerId) -> &mut Backup {
        &mut self.backups[usize::from(id.0)]
    }

    fn join(&mut self, id: PeerId) {
        let lsn = self.primary.begin_join(self.now).expect("a backup can join");
        self.backups.push(Backup::new_joining(ProtocolConfig::default(), Generation(1), self.now, PRIMARY, lsn));
        self.primary.handle_joining_backup_ready(self.now, id);
        self.flush();
    }

    fn flush(&mut self) {
        self.primary.flush(self.now, Icount(0), VirtTime(0));
    }

    fn produce_output(&mut self) {
        self.primary.hold_output(self.now, Icount(0), Output::Reset);
        self.flush();
    }

    fn released(&mut self) -> usize {
        drain(|| self.primary.poll_release(self.now)).len()
    }

    /// Lets the `reachable` backups receive their messages, execute the log and respond.
    fn exchange(&mut self, reachable: &[PeerId]) {
        for (to, message) in drain(|| self.primary.poll_message()) {
            self.in_flight[usize::from(to.0)].push(message);
        }
        for id in reachable {
            let index = usize::from(id.0);
            let now = self.now;
            let backup = &mut self.backups[index];
            for message in self.in_flight[index].drain(..) {
                backup.handle_message(now, PRIMARY, message);
            }
            while backup.pop_record().is_some() {}
            backup.handle_tick(now);
            for (_, message) in drain(|| backup.poll_message()) {
                self.primary.handle_message(now, *id, message);
            }
        }
    }

    fn pass_time(&mut self, ms: u64, reachable: &[PeerId]) {
        for _ in 0..ms / 10 {
            self.now = self.now.after(Duration::from_millis(10));
            self.primary.handle_tick(self.now);
            self.exchange(reachable);
        }
    }

    /// Drops A, and continues until the primary has sent its claim.
    fn claiming_without_a() -> Self {
        let mut replicas = Self::with_backups(2);
        replicas.primary.handle_link_lost(replicas.now, A);
        replicas.exchange(&[B]);
        assert_eq!(replicas.commands(), [PrimaryCommand::BackupLost, PrimaryCommand::Claim(Generation(2))]);
        replicas
    }

    fn commands(&mut self) -> Vec<PrimaryCommand> {
        drain(|| self.primary.poll_command())
    }

    fn backup_commands(&mut self, id: PeerId) -> Vec<BackupCommand> {
        drain(|| self.backup(id).poll_command())
    }

    fn win(&mut self, generation: u64) {
        self.primary.handle_claim_result(self.now, Generation(generation), ClaimResult::Won);
    }
}

#[test]
fn output_waits_for_every_backup() {
    for (first, second) in [(A, B), (B, A)] {
        let mut replicas = Replicas::with_backups(2);
        replicas.produce_output();
        replicas.exchange(&[first]);
        assert_eq!(replicas.released(), 0);
        replicas.exchange(&[second]);
        assert_eq!(replicas.released(), 1);
    }
}

#[test]
fn lease_needs_every_backup() {
    let mut replicas = Replicas::with_backups(2);
    replicas.pass_time(200, &[B]);
    assert_eq!(replicas.primary.lease_expiry(), HostTime(300 * MS));
    replicas.pass_time(10, &[A, B]);
    assert!(replicas.primary.lease_expiry() >= HostTime(450 * MS));
}

#[test]
fn second_join_releases_no_held_output() {
    let mut replicas = Replicas::with_backups(1);
    let lsn = replicas.primary.begin_join(replicas.now).expect("a backup can join");
    replicas.produce_output();
    replicas.backups.push(Backup::new_joining(ProtocolConfig::default(), Generation(1), replicas.now, PRIMARY, lsn));
    replicas.primary.handle_joining_backup_ready(replicas.now, B);
    for _ in 0..3 {
        replicas.flush();
        replicas.pass_time(10, &[B]);
    }
    assert_eq!((replicas.commands(), replicas.released()), (vec![PrimaryCommand::Joined(B)], 0));
    replicas.exchange(&[A]);
    assert_eq!(replicas.released(), 1);
}

#[test]
fn third_backup_joins_before_the_one_that_it_replaces_leaves() {
    let mut replicas = Replicas::with_backups(2);
    replicas.pass_time(10, &[A, B]);
    replicas.join(C);
    replicas.exchange(&[A, B, C]);
    assert_eq!(replicas.primary.backups().collect::<Vec<_>>(), [A, B, C]);
    replicas.primary.dismiss_backup(replicas.now, A);
    replicas.exchange(&[A, B, C]);
    assert_eq!(replicas.backup_commands(A), [BackupCommand::Halt(HaltReason::Dismissed)]);
    replicas.win(2);
    assert_eq!(replicas.primary.backups().collect::<Vec<_>>(), [B, C]);
}

#[test]
fn fourth_backup_is_refused() {
    let mut replicas = Replicas::with_backups(2);
    replicas.pass_time(10, &[A, B]);
    replicas.join(C);
    assert_eq!(replicas.commands(), [PrimaryCommand::Joined(C)]);
    replicas.join(PeerId(3));
    assert_eq!(replicas.commands(), [PrimaryCommand::JoinFailed(JoinFailure::TooManyBackups)]);
}

#[test]
fn join_abandons_checkpoint_in_flight() {
    let mut replicas = Replicas::with_backups(1);
    let strategy = Strategy::Checkpoint(CheckpointConfig { every_ms: std::num::NonZeroU32::MIN, cold: false });
    replicas.primary.append_record(Icount(0), RecordBody::Control(strategy.control_record()));
    replicas.primary.set_strategy(strategy);
    replicas.flush();
    replicas.pass_time(10, &[A]);
    assert!(replicas.primary.is_checkpointing());
    replicas.join(B);
    assert_eq!(replicas.commands(), [PrimaryCommand::Joined(B)]);
    assert!(!replicas.primary.is_checkpointing(), "checkpoints resume when the strategy is logged again");
}

#[test]
fn claim_waits_until_remaining_backup_is_retained() {
    let mut replicas = Replicas::with_backups(2);
    replicas.primary.handle_link_lost(replicas.now, A);
    replicas.pass_time(100, &[]);
    assert_eq!(replicas.commands(), [PrimaryCommand::BackupLost]);
    replicas.exchange(&[B]);
    assert_eq!(replicas.commands(), [PrimaryCommand::Claim(Generation(2))]);
}

#[test]
fn remaining_backup_follows_primary_across_slow_claim() {
    let mut replicas = Replicas::claiming_without_a();
    replicas.produce_output();
    replicas.pass_time(900, &[B]);
    assert_eq!((replicas.released(), replicas.backup_commands(B)), (0, vec![]));
    replicas.win(2);
    assert_eq!(
        (replicas.commands(), replicas.released()),
        (vec![PrimaryCommand::KeptBackups { generation: Generation(2) }], 1)
    );
    replicas.exchange(&[B]);
    assert_eq!(replicas.backup_commands(B), [BackupCommand::Retained(Generation(2))]);
    replicas.backup(B).handle_link_lost(HostTime(900 * MS), PRIMARY);
    assert_eq!(replicas.backup_commands(B), [BackupCommand::Claim(Generation(3))]);
}

#[test]
fn loss_of_retained_backup_needs_second_claim() {
    let mut replicas = Replicas::claiming_without_a();
    replicas.produce_output();
    replicas.primary.handle_link_lost(replicas.now, B);
    replicas.win(2);
    assert_eq!(replicas.commands(), [PrimaryCommand::BackupLost, PrimaryCommand::Claim(Generation(3))]);
    assert_eq!(replicas.released(), 0);
    replicas.win(3);
    assert_eq!((replicas.primary.status().role, replicas.released()), (Role::Unprotected, 1));
}

#[test]
fn only_retained_backup_claims_again_after_losing_to_its_primary() {
    let halt = BackupCommand::Halt(HaltReason::LostClaim(Generation(2)));
    for (id, result, expected) in [
        (B, ClaimResult::LostToPrimary, BackupCommand::Claim(Generation(3))),
        (B, ClaimResult::Lost, halt.clone()),
        (A, ClaimResult::LostToPrimary, halt),
    ] {
        let mut replicas = Replicas::claiming_without_a();
        replicas.backup(id).handle_link_lost(HostTime(0), PRIMARY);
        assert_eq!(replicas.backup_commands(id), [BackupCommand::Claim(Generation(2))]);
        replicas.backup(id).handle_claim_result(HostTime(0), Generation(2), result);
        assert_eq!(replicas.backup_commands(id), [expected]);
    }
}

#[test]
fn handover_goes_to_one_backup() {
    for (to, isolated, chosen, other) in [(Some(A), A, A, B), (None, A, B, A), (None, B, A, B)] {
        let mut replicas = Replicas::with_backups(2);
        replicas.backup(isolated).handle_network(HostTime(0), false);
        replicas.exchange(&[A, B]);
        assert!(!replicas.primary.hand_over(replicas.now, Icount(0), VirtTime(0), Some(C)));
        assert!(replicas.primary.hand_over(replicas.now, Icount(0), VirtTime(0), to));
        replicas.pass_time(900, &[A, B]);
        assert_eq!(replicas.backup_commands(chosen), [BackupCommand::Claim(Generation(2))]);
        assert_eq!(replicas.backup(other).status().role, Role::Backup, "the other backup does not compete");
        replicas.primary.handle_message(replicas.now, chosen, Message::Heartbeat { generation: Generation(2) });
        replicas.exchange(&[other]);
        replicas.primary.handle_claim_result(replicas.now, Generation(2), ClaimResult::Lost);
        replicas.exchange(&[other]);
        assert_eq!(replicas.backup_commands(other), [BackupCommand::Halt(HaltReason::Dismissed)]);
    }
}

#[test]
fn checkpoint_part_of_previous_generation_is_accepted() {
    let mut replicas = Replicas::claiming_without_a();
    replicas.win(2);
    replicas.exchange(&[B]);
    let part = CheckpointPart::Machine(vec![1]);
    let backup = replicas.backup(B);
    backup.handle_message(
        HostTime(0),
        PRIMARY,
        Message::Checkpoint { generation: Generation(1), lsn: Lsn(1), number: 1, part },
    );
    assert_eq!(backup.poll_message(), Some((PRIMARY, Message::CheckpointAck { generation: Generation(2), parts: 1 })));
}
