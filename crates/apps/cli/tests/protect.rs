//! Adding, replacing and removing the backup of a running VM. A *join* copies the VM's
//! memory and disks to a new backup.

use crate::common::*;
use pollux_api::spec::{Strategy, StrategyKind};
use pollux_api::{Interval, JoinStage, ProtectionState};
use pollux_storage::label::{self, DiskLabel};
use pollux_types::Generation;
use std::path::Path;
use std::time::Instant;

/// The flags of the embedded guest.
fn flags(net: &str, disk: &str, extra_flags: &[&str]) -> Vec<String> {
    strings(&[&TINY_VM[..], &["--net", net, "--disk", disk], extra_flags].concat())
}

fn set_strategy(dir: &Path, instance: &str, strategy: Strategy) {
    request(dir, instance, ReplicaRequest::SetStrategy { strategy });
    wait_for(dir, instance, "the strategy is applied", |status| status.strategy == strategy.with_defaults());
}

/// Kills `rounds` primaries in turn, each after it got a new backup. `check` is called with the primary whenever
/// the VM is protected.
fn check_repeated_failovers(rounds: u32, shared: bool, extra_flags: &[&str], check: impl Fn(&Path, &str)) {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let switch = Switch::start(dir, &["7000/udp"]);
    let first_image = blank_disk(dir, "vm.img", 8 << 20);
    // Each backup creates its own image file.
    let disk = |name: &str| match shared {
        true => format!("{first_image},mode=shared"),
        false => path_in(dir, &format!("{name}.img")),
    };
    let mut name = "vm".to_owned();
    let mut primary =
        HostConfig::default().start_unprotected_primary(dir, &name, &flags("cluster", &disk(&name), extra_flags));
    let mut client = Client::new(switch.published[0], 1);
    for round in 1..=rounds {
        client.run_load(ms(100)).expect("responses are consistent");
        let next = format!("host{round}");
        // No extra flags: a backup takes the settings from its primary.
        let backup = start_synced_backup(dir, &name, &next, &flags("cluster", &disk(&next), &[]));
        client.run_load(ms(100)).expect("responses are consistent");
        check(dir, &name);
        primary.kill();
        primary = backup;
        name = next;
        wait_for_role(dir, &name, Role::Unprotected);
        client.verify().expect("no acknowledged write is lost");
    }
}

#[test]
fn vm_on_a_shared_disk_survives_repeated_failovers() {
    check_repeated_failovers(4, true, &[], |_, _| {});
}

#[test]
fn checkpoint_strategy_survives_repeated_failovers() {
    check_repeated_failovers(
        4,
        false,
        &["--strategy", "checkpoint", "--checkpoint-interval", "5ms"],
        |dir, primary| {
            let strategy =
                wait_for(dir, primary, "three checkpoints have been sent", |status| status.checkpoints.count >= 3)
                    .strategy;
            assert_eq!(strategy.checkpoint_interval, Some(Interval::millis(5)));
            for kind in [StrategyKind::Lockstep, StrategyKind::Checkpoint] {
                set_strategy(dir, primary, Strategy { kind, ..Strategy::default() });
            }
            set_strategy(dir, primary, strategy);
        },
    );
}

#[test]
fn remus_survives_repeated_failovers_and_changes_of_the_strategy() {
    use StrategyKind::{Checkpoint, Epoch, Lockstep, Remus};
    check_repeated_failovers(3, false, &["--strategy", "remus", "--digest-interval", "20ms"], |dir, primary| {
        for kind in [Lockstep, Remus, Checkpoint, Remus, Epoch, Remus] {
            set_strategy(dir, primary, Strategy { kind, ..Strategy::default() });
        }
    });
    check_repeated_failovers(2, true, &["--strategy", "remus"], |_, _| {});
}

#[test]
fn join_of_a_hung_backup_can_be_cancelled() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let disk = disk_with_data(dir, "vm.img", 48 << 20);
    let _primary =
        HostConfig::default().start_unprotected_primary(dir, "vm", &flags("none", &disk, &["--join-bandwidth", "32M"]));
    let (hung_backup, listen) =
        HostConfig::default().start_backup(dir, "stuck", &flags("none", &path_in(dir, "stuck.img"), &[]));
    start_join(dir, "vm", &listen);
    wait_for(dir, "vm", "the disk copy has started", |s| {
        s.join.as_ref().is_some_and(|join| join.disk_sent_bytes > 1 << 20)
    });
    hung_backup.signal(Signal::STOP);
    // The socket buffers fill meanwhile, so that the primary blocks in a write.
    std::thread::sleep(ms(500));
    assert!(status(dir, "vm").expect("query the status").join.is_some(), "the join is still in progress");
    request(dir, "vm", ReplicaRequest::CancelJoin);
    let cause = wait_for_join(dir, "vm").expect_err("the join is cancelled");
    assert!(cause.ends_with("cancelled"), "{cause}");
    start_synced_backup(dir, "vm", "next", &flags("none", &path_in(dir, "next.img"), &[]));
}

#[test]
fn join_does_not_overwrite_a_foreign_disk() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let _primary = HostConfig::default().start_unprotected_primary(
        dir,
        "vm",
        &flags("none", &blank_disk(dir, "vm.img", 8 << 20), &[]),
    );
    let backup_image = blank_disk(dir, "theirs.img", 8 << 20);
    let foreign = DiskLabel::new("other", Generation(7), "a1", &store(dir).parse().expect("parse the store URL"));
    label::write(Path::new(&backup_image), &foreign).unwrap();
    let (first, listen) = HostConfig::default().start_backup(dir, "first", &flags("none", &backup_image, &[]));
    let cause = add_backup(dir, "vm", &listen).expect_err("the disk belongs to another VM");
    assert!(cause.contains("other@7"), "{cause}");
    assert_eq!(label::read(Path::new(&backup_image)).unwrap(), Some(foreign));
    drop(first);
    let host = HostConfig { allow_stale_disks: vec!["other@7".parse().unwrap()], ..HostConfig::default() };
    let (_second, listen) = host.start_backup(dir, "second", &flags("none", &backup_image, &[]));
    add_backup(dir, "vm", &listen).expect("the flag allows overwriting the disk");
}

#[test]
fn slow_join_reports_progress_and_can_be_cancelled() {
    const BYTES_PER_S: f64 = (4 << 20) as f64;
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let switch = Switch::start(dir, &["7000/udp"]);
    let disk = disk_with_data(dir, "vm.img", 16 << 20);
    let _primary = HostConfig::default().start_unprotected_primary(
        dir,
        "vm",
        &flags("cluster", &disk, &["--join-bandwidth", "4M"]),
    );
    let mut client = Client::new(switch.published[0], 1);
    client.wait_ready();
    let (_backup, listen) =
        HostConfig::default().start_backup(dir, "backup", &flags("cluster", &path_in(dir, "b.img"), &[]));
    // The backup refuses a primary until it has noticed the last cancellation.
    let is_busy = |error: &String| error.contains("the backup is busy");
    for cancel_at in [0, 1 << 20, 5 << 20] {
        let started = Instant::now();
        start_join(dir, "vm", &listen);
        let join = eventually("enough of the disk has been sent", || {
            let status = status(dir, "vm").ok()?;
            if status.join.is_none() && status.join_error.as_ref().is_some_and(is_busy) {
                start_join(dir, "vm", &listen);
            }
            status.join.filter(|join| join.disk_sent_bytes >= cancel_at)
        });
        request(dir, "vm", ReplicaRequest::CancelJoin);
        let max_bytes = BYTES_PER_S * (started.elapsed().as_secs_f64() + 0.5);
        assert!((join.disk_sent_bytes as f64) < max_bytes, "{join:?} after {:?}", started.elapsed());
        assert!([JoinStage::Preflight, JoinStage::Disks].contains(&join.stage), "{join:?}");
        // The estimated time left must cover the 16 MiB of memory that are still to be sent.
        assert!(cancel_at < 4 << 20 || join.left_s >= Some(3), "{join:?}");
        wait_for_join(dir, "vm").expect_err("the join is cancelled");
        let after_cancel = status(dir, "vm").expect("query the status");
        assert_eq!((after_cancel.role, after_cancel.protection), (Role::Unprotected, ProtectionState::Unprotected));
        client.run_load(ms(100)).expect("the cancellation does not affect the client");
        wait_for_role(dir, "backup", Role::Waiting);
    }
    let result = eventually("the backup is no longer busy", || match add_backup(dir, "vm", &listen) {
        Err(error) if is_busy(&error) => None,
        result => Some(result),
    });
    result.expect("the join succeeds");
    client.verify().expect("no acknowledged write is lost");
}

#[test]
fn guest_awaiting_a_backup_runs_after_unprotect() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let _primary = HostConfig::default().start_primary(dir, "127.0.0.1:1", &TINY_VM);
    let cause = wait_for_join(dir, "vm").expect_err("no backup listens there");
    assert!(cause.contains("127.0.0.1:1"), "{cause}");
    let waiting = status(dir, "vm").expect("query the status");
    assert_eq!((waiting.protection, waiting.machine.icount), (ProtectionState::AwaitingBackup, 0));
    request(dir, "vm", ReplicaRequest::Unprotect);
    wait_for(dir, "vm", "the guest runs", |status| status.machine.icount > 0);
}
