//! Tests for the individual rules of the pairing handshake. The model checker in `crates/dev/sim` tests both sides
//! together, with faults at every step.
//!
//! A primary *claims* a generation (failover number) in the shared store before it starts, and *retires* it (marks it
//! as ended) if the start fails.

use pollux_protocol::pairing::{
    AUTH_TIMEOUT, BackupAction, BackupInput, BackupPairing, BackupRequirements, CONNECT_TIMEOUT, ClaimLookup,
    HANDSHAKE_TIMEOUT, HandshakeMessage, LocalDisk, OfferedDisk, PairingFailure, PeerIdentity, PeerRole, PrimaryAction,
    PrimaryInput, PrimaryPairing, WorkloadOffer,
};
use pollux_protocol::{ClaimResult, HostTime};
use pollux_types::{Digest, Generation};
use std::time::Duration;

const T0: HostTime = HostTime(1_000);

fn identity() -> PeerIdentity {
    let vm = "vm".into();
    let holder = "a".into();
    let generation = Generation(3);
    PeerIdentity { vm, generation, arbiter: [1; 16], holder, nonce: [0; 32] }
}

fn offer() -> WorkloadOffer {
    WorkloadOffer {
        vm: "vm".into(),
        generation: Generation(3),
        ram_bytes: 4096,
        disks: vec![OfferedDisk { slot: 0, shared: false, bytes: 8, content_hash: Some(5) }],
        heartbeat_ns: 1,
        failure_ns: 2,
        snapshot_bytes: 10,
        running: false,
    }
}

fn disk() -> LocalDisk {
    LocalDisk { slot: 0, shared: false, read_only: false, bytes: 8, content_hash: Some(5) }
}

fn lookup() -> ClaimLookup {
    ClaimLookup { arbiter: [1; 16], holder: Some("a".into()), is_superseded: false }
}

/// Feeds `inputs` to a primary that pairs with a backup, and returns it with its actions.
fn run_primary(inputs: &[PrimaryInput]) -> (PrimaryPairing, Vec<PrimaryAction>) {
    let mut pairing = PrimaryPairing::new(identity(), Some(offer()), T0);
    let mut actions: Vec<_> = std::iter::from_fn(|| pairing.poll_action()).collect();
    for input in inputs {
        pairing.handle(T0, input.clone());
        actions.extend(std::iter::from_fn(|| pairing.poll_action()));
    }
    (pairing, actions)
}

/// Returns the inputs of a successful handshake on the primary.
fn primary_inputs() -> Vec<PrimaryInput> {
    vec![
        PrimaryInput::Connected,
        PrimaryInput::Claimed(ClaimResult::Won),
        PrimaryInput::DisksLabeled,
        PrimaryInput::Nonce([2; 32]),
        PrimaryInput::Received(HandshakeMessage::Challenge { nonce: [3; 32], proof: [4; 32] }),
        PrimaryInput::ProofVerified(Some([5; 32])),
        PrimaryInput::Received(HandshakeMessage::Welcome),
        PrimaryInput::Sent,
        PrimaryInput::Received(HandshakeMessage::Ready(Digest::default())),
        PrimaryInput::DigestsCompared(None),
        PrimaryInput::Attached,
    ]
}

/// Returns the inputs of a successful handshake on the backup.
fn backup_inputs() -> Vec<BackupInput> {
    vec![
        BackupInput::Received(HandshakeMessage::Greet(identity())),
        BackupInput::ClaimLookedUp(Ok(lookup())),
        BackupInput::ProofComputed { nonce: [3; 32], proof: [4; 32] },
        BackupInput::Received(HandshakeMessage::Proof([5; 32])),
        BackupInput::ProofVerified(true),
        BackupInput::Received(HandshakeMessage::Hello(offer())),
        BackupInput::Admitted,
        BackupInput::DisksOpened(vec![disk()]),
        BackupInput::CapacityChecked(Ok(())),
        BackupInput::Received(HandshakeMessage::State { offset: 0, bytes: 6 }),
        BackupInput::Received(HandshakeMessage::State { offset: 6, bytes: 4 }),
        BackupInput::Received(HandshakeMessage::StateEnd(10)),
        BackupInput::Built { ram_bytes: 4096, read_only: vec![(0, false)] },
        BackupInput::DevicesAttached,
        BackupInput::DigestComputed(Digest::default()),
        BackupInput::Sent,
    ]
}

fn run_backup(inputs: &[BackupInput]) -> (BackupPairing, Vec<BackupAction>) {
    let mut pairing = BackupPairing::new(BackupRequirements::default(), T0);
    let mut actions = Vec::new();
    for input in inputs {
        pairing.handle(T0, input.clone());
        actions.extend(std::iter::from_fn(|| pairing.poll_action()));
    }
    (pairing, actions)
}

/// Feeds the first `steps` successful inputs and then `last` to a backup, and returns its actions.
fn run_backup_until(steps: usize, last: BackupInput) -> Vec<BackupAction> {
    let mut inputs = backup_inputs();
    inputs.truncate(steps);
    inputs.push(last);
    run_backup(&inputs).1
}

fn abort_reason(actions: &[BackupAction]) -> &PairingFailure {
    match actions.last() {
        Some(BackupAction::Abort(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

fn sent_names(actions: &[BackupAction]) -> Vec<&'static str> {
    let name_of = |action: &BackupAction| match action {
        BackupAction::Send(message) => Some(message.name()),
        _ => None,
    };
    actions.iter().filter_map(name_of).collect()
}

#[test]
fn compatible_hosts_pair() {
    let (pairing, actions) = run_primary(&primary_inputs());
    assert_eq!(actions.last(), Some(&PrimaryAction::Run));
    assert!(pairing.is_finished());
    let (pairing, actions) = run_backup(&backup_inputs());
    assert_eq!(actions.last(), Some(&BackupAction::StartBackup));
    assert!(pairing.is_finished());
    assert_eq!(sent_names(&actions), ["Challenge", "Welcome", "Ready"]);
    let mut unprotected = PrimaryPairing::new(identity(), None, T0);
    unprotected.handle(T0, PrimaryInput::Claimed(ClaimResult::Won));
    unprotected.handle(T0, PrimaryInput::DisksLabeled);
    let actions: Vec<_> = std::iter::from_fn(|| unprotected.poll_action()).collect();
    assert_eq!(actions, [PrimaryAction::Claim(Generation(3)), PrimaryAction::LabelDisks, PrimaryAction::Run]);
}

#[test]
fn primary_sends_nothing_before_winning() {
    for result in [ClaimResult::Lost, ClaimResult::Unreachable] {
        let (_, actions) = run_primary(&[PrimaryInput::Connected, PrimaryInput::Claimed(result)]);
        assert!(!actions.iter().any(|action| matches!(action, PrimaryAction::Send(_))), "{actions:?}");
    }
    let (_, actions) = run_primary(&primary_inputs());
    let position_of =
        |predicate: fn(&PrimaryAction) -> bool| actions.iter().position(predicate).expect("the action was requested");
    assert!(
        position_of(|a| matches!(a, PrimaryAction::Claim(_))) < position_of(|a| matches!(a, PrimaryAction::Send(_)))
    );
}

#[test]
fn failed_start_retires_only_its_own_generation() {
    let retire = PrimaryAction::Retire(Generation(3));
    for steps in 0..primary_inputs().len() {
        for fault in [PrimaryInput::Failed, PrimaryInput::Stop] {
            let mut inputs = primary_inputs();
            inputs.truncate(steps);
            inputs.extend([fault, PrimaryInput::Retired]);
            let (_, actions) = run_primary(&inputs);
            let claimed = actions.iter().any(|action| matches!(action, PrimaryAction::Claim(_)));
            assert_eq!(actions.contains(&retire), claimed, "after {steps} steps: {actions:?}");
            assert!(matches!(actions.last(), Some(PrimaryAction::Abort(_))), "{actions:?}");
            assert!(!actions.contains(&PrimaryAction::Run));
        }
    }
    let (_, actions) = run_primary(&[PrimaryInput::Connected, PrimaryInput::Claimed(ClaimResult::Lost)]);
    assert!(!actions.contains(&retire), "another replica has won the generation");
    let (_, actions) = run_primary(&[PrimaryInput::Connected, PrimaryInput::Claimed(ClaimResult::Unreachable)]);
    assert_eq!(actions.last(), Some(&retire), "the claim may have won with its response lost");
}

#[test]
fn connect_is_retried_until_timeout() {
    let mut pairing = PrimaryPairing::new(identity(), Some(offer()), T0);
    let mut now = T0;
    let mut attempts = 0;
    let last = loop {
        match pairing.poll_action() {
            Some(PrimaryAction::Connect) => {
                attempts += 1;
                pairing.handle(now, PrimaryInput::NotConnected);
            }
            Some(other) => break other,
            None => {
                now = pairing.deadline().expect("a retry is scheduled");
                pairing.handle(now, PrimaryInput::Tick);
            }
        }
    };
    assert_eq!(last, PrimaryAction::Abort(PairingFailure::Unreachable), "nothing was claimed");
    assert!(now.since(T0) >= CONNECT_TIMEOUT && now.since(T0) < 2 * CONNECT_TIMEOUT);
    assert!(attempts > 100, "{attempts}");
}

#[test]
fn unauthenticated_peer_receives_only_challenge() {
    let bad_lookups = [
        Err("unreachable".into()),
        Ok(ClaimLookup { arbiter: [9; 16], ..lookup() }),
        Ok(ClaimLookup { holder: None, ..lookup() }),
        Ok(ClaimLookup { holder: Some("b".into()), ..lookup() }),
        Ok(ClaimLookup { is_superseded: true, ..lookup() }),
    ];
    for lookup in bad_lookups {
        let greet = BackupInput::Received(HandshakeMessage::Greet(identity()));
        let proof_computed = BackupInput::ProofComputed { nonce: [3; 32], proof: [4; 32] };
        let proof = BackupInput::Received(HandshakeMessage::Proof([5; 32]));
        let (_, actions) = run_backup(&[greet, BackupInput::ClaimLookedUp(lookup), proof_computed, proof]);
        assert!(
            matches!(actions[1], BackupAction::ComputeProof { use_claim_secret: false, .. }),
            "a random secret is used: {actions:?}"
        );
        assert_eq!(sent_names(&actions), ["Challenge"]);
        assert!(
            matches!(abort_reason(&actions), PairingFailure::Unauthenticated(PeerRole::Primary, Some(_))),
            "{actions:?}"
        );
    }
    let actions = run_backup_until(4, BackupInput::ProofVerified(false));
    assert_eq!(sent_names(&actions), ["Challenge"]);
    assert_eq!(abort_reason(&actions), &PairingFailure::Unauthenticated(PeerRole::Primary, None));
    for steps in 0..5 {
        for fault in [BackupInput::Rejected("a disk".into()), BackupInput::Stop, BackupInput::Failed] {
            let actions = run_backup_until(steps, fault);
            assert!(!sent_names(&actions).contains(&"Refuse"), "after {steps} steps: {actions:?}");
        }
    }
    let other = HandshakeMessage::Hello(WorkloadOffer { vm: "other".into(), ..offer() });
    assert_eq!(
        sent_names(&run_backup_until(5, BackupInput::Received(other))),
        ["Challenge"],
        "the peer authenticated for another workload"
    );
}

#[test]
fn primary_sends_no_offer_before_authentication() {
    let mut inputs = primary_inputs();
    inputs.truncate(5);
    inputs.push(PrimaryInput::ProofVerified(None));
    let (_, actions) = run_primary(&inputs);
    let sent_count = actions.iter().filter(|action| matches!(action, PrimaryAction::Send(_))).count();
    assert_eq!(sent_count, 1, "only Greet is sent: {actions:?}");
    let (mut pairing, _) = run_primary(&inputs);
    pairing.handle(T0, PrimaryInput::Retired);
    assert_eq!(
        pairing.poll_action(),
        Some(PrimaryAction::Abort(PairingFailure::Unauthenticated(PeerRole::Backup, None)))
    );
}

#[test]
fn every_wait_for_peer_times_out() {
    for steps in 0..primary_inputs().len() {
        let (mut pairing, _) = run_primary(&primary_inputs()[..steps]);
        if !matches!(primary_inputs()[steps], PrimaryInput::Received(_) | PrimaryInput::Sent) {
            continue;
        }
        let deadline = pairing.deadline().expect("waiting for the peer has a deadline");
        assert!(deadline.since(T0) <= HANDSHAKE_TIMEOUT);
        pairing.handle(HostTime(deadline.0 - 1), PrimaryInput::Tick);
        assert_eq!(pairing.poll_action(), None, "no timeout before the deadline");
        pairing.handle(deadline, PrimaryInput::Tick);
        assert_eq!(pairing.poll_action(), Some(PrimaryAction::Retire(Generation(3))));
        pairing.handle(deadline, PrimaryInput::Retired);
        assert_eq!(pairing.poll_action(), Some(PrimaryAction::Abort(PairingFailure::Timeout)));
    }
    for steps in 0..backup_inputs().len() {
        let (mut pairing, _) = run_backup(&backup_inputs()[..steps]);
        if !matches!(backup_inputs()[steps], BackupInput::Received(_) | BackupInput::Sent) {
            continue;
        }
        let deadline = pairing.deadline().expect("waiting for the peer has a deadline");
        let limit = if steps < 5 { AUTH_TIMEOUT } else { HANDSHAKE_TIMEOUT };
        assert!(deadline.since(T0) <= limit, "after {steps} steps");
        pairing.handle(deadline, BackupInput::Tick);
        assert_eq!(pairing.poll_action(), Some(BackupAction::Abort(PairingFailure::Timeout)), "after {steps} steps");
    }
}

#[test]
fn disk_size_does_not_extend_deadline_of_running_workload() {
    let disk = OfferedDisk { slot: 0, shared: false, bytes: 1 << 50, content_hash: None };
    let offer = WorkloadOffer { running: true, disks: vec![disk], ..offer() };
    let mut pairing = PrimaryPairing::new(identity(), Some(offer), T0);
    pairing.handle(T0, PrimaryInput::Connected);
    for input in &primary_inputs()[3..6] {
        pairing.handle(T0, input.clone());
    }
    assert_eq!(pairing.deadline(), Some(T0.after(HANDSHAKE_TIMEOUT)));
}

#[test]
fn local_processing_does_not_count_against_peer() {
    let mut inputs = backup_inputs();
    inputs.truncate(9);
    inputs.insert(5, BackupInput::Received(HandshakeMessage::Running));
    inputs.push(BackupInput::Received(HandshakeMessage::Disks));
    let (mut pairing, actions) = run_backup(&inputs);
    assert_eq!(actions.last(), Some(&BackupAction::ApplyResync));
    let late = T0.after(3 * HANDSHAKE_TIMEOUT);
    pairing.handle(late, BackupInput::Stored);
    assert_eq!(pairing.deadline(), Some(late.after(HANDSHAKE_TIMEOUT)));
    pairing.handle(late, BackupInput::Tick);
    assert_eq!(pairing.poll_action(), None, "a slow local disk does not time out the peer");
}

#[test]
fn unauthenticated_peer_cannot_extend_deadline() {
    let mut pairing = BackupPairing::new(BackupRequirements::default(), T0);
    let deadline = pairing.deadline();
    let later = T0.after(AUTH_TIMEOUT - Duration::from_nanos(1));
    for input in &backup_inputs()[..4] {
        pairing.handle(later, input.clone());
        assert_eq!(pairing.deadline(), deadline, "{input:?}");
    }
}

#[test]
fn backup_failure_before_ready_sends_refusal() {
    for steps in 6..15 {
        let actions = run_backup_until(steps, BackupInput::Rejected("no NIC".into()));
        assert_eq!(sent_names(&actions).last(), Some(&"Refuse"), "after {steps} steps: {actions:?}");
        assert_eq!(abort_reason(&actions), &PairingFailure::Rejected("no NIC".into()));
    }
    let (_, actions) = run_backup(&backup_inputs());
    let position_of =
        |predicate: fn(&BackupAction) -> bool| actions.iter().position(predicate).expect("the action was requested");
    let ready = position_of(|a| matches!(a, BackupAction::Send(HandshakeMessage::Ready(_))));
    assert!(position_of(|a| matches!(a, BackupAction::AttachDevices)) < ready, "Ready follows all steps that can fail");
    let (_, before_sent) = run_backup(&backup_inputs()[..15]);
    assert!(!before_sent.contains(&BackupAction::StartBackup), "the backup does not start before Ready is sent");
}

#[test]
fn primary_aborts_on_digest_mismatch_or_refusal() {
    let mut inputs = primary_inputs();
    inputs.truncate(9);
    inputs.extend([PrimaryInput::DigestsCompared(Some("page 7".into())), PrimaryInput::Retired]);
    let (_, actions) = run_primary(&inputs);
    assert_eq!(actions.last(), Some(&PrimaryAction::Abort(PairingFailure::DigestMismatch("page 7".into()))));
    let refusal = PrimaryInput::Received(HandshakeMessage::Refuse("not today".into()));
    for steps in [4, 6, 8] {
        let mut inputs = primary_inputs();
        inputs.truncate(steps);
        inputs.extend([refusal.clone(), PrimaryInput::Retired]);
        let (_, actions) = run_primary(&inputs);
        assert_eq!(actions.last(), Some(&PrimaryAction::Abort(PairingFailure::Refused("not today".into()))));
    }
}

#[test]
fn incompatible_offer_is_refused_before_transfer() {
    let refusal_reason = |offer: WorkloadOffer, requirements: BackupRequirements, disks: Vec<LocalDisk>| {
        let mut pairing = BackupPairing::new(requirements, T0);
        let mut inputs = backup_inputs();
        inputs.truncate(7);
        inputs[5] = BackupInput::Received(HandshakeMessage::Hello(offer));
        inputs.push(BackupInput::DisksOpened(disks));
        for input in inputs {
            pairing.handle(T0, input);
        }
        let actions: Vec<_> = std::iter::from_fn(|| pairing.poll_action()).collect();
        assert!(!sent_names(&actions).contains(&"Welcome"), "{actions:?}");
        abort_reason(&actions).to_string()
    };
    let wrong_ram = BackupRequirements { ram: Some((512, "512".into())) };
    assert!(refusal_reason(offer(), wrong_ram, vec![disk()]).contains("--memory 512"));
    let bad_timeouts = WorkloadOffer { heartbeat_ns: 2, failure_ns: 3, ..offer() };
    assert!(refusal_reason(bad_timeouts, BackupRequirements::default(), vec![disk()]).contains("invalid timeouts"));
    assert!(refusal_reason(offer(), BackupRequirements::default(), vec![]).contains("no --disk"));
    let actions = run_backup_until(8, BackupInput::CapacityChecked(Err("no room".into())));
    assert_eq!(sent_names(&actions), ["Challenge", "Refuse"]);
}

#[test]
fn invalid_snapshot_is_refused() {
    for (steps, input) in [
        (9, BackupInput::Received(HandshakeMessage::State { offset: 1, bytes: 6 })),
        (9, BackupInput::Received(HandshakeMessage::State { offset: 0, bytes: 11 })),
        (10, BackupInput::Received(HandshakeMessage::State { offset: 6, bytes: 5 })),
        (10, BackupInput::Received(HandshakeMessage::StateEnd(10))),
        (11, BackupInput::Received(HandshakeMessage::StateEnd(11))),
        (12, BackupInput::Built { ram_bytes: 8192, read_only: vec![(0, false)] }),
        (12, BackupInput::Built { ram_bytes: 4096, read_only: vec![(0, true)] }),
    ] {
        let actions = run_backup_until(steps, input.clone());
        assert_eq!(sent_names(&actions), ["Challenge", "Welcome", "Refuse"], "{input:?}");
        assert!(!actions.contains(&BackupAction::AttachDevices), "{input:?}");
    }
}

#[test]
fn unexpected_message_aborts_handshake() {
    for steps in [0, 3, 5, 9] {
        let actions = run_backup_until(steps, BackupInput::Received(HandshakeMessage::Other("Records")));
        assert!(
            matches!(abort_reason(&actions), PairingFailure::UnexpectedMessage { got: "Records", .. }),
            "{actions:?}"
        );
    }
    let mut inputs = primary_inputs();
    inputs.truncate(6);
    inputs.push(PrimaryInput::Received(HandshakeMessage::Ready(Digest::default())));
    let (mut pairing, _) = run_primary(&inputs);
    pairing.handle(T0, PrimaryInput::Retired);
    let expected = PairingFailure::UnexpectedMessage { expected: "Welcome", got: "Ready" };
    assert_eq!(pairing.poll_action(), Some(PrimaryAction::Abort(expected)));
}
