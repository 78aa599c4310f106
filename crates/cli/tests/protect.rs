//! Adding, replacing and removing the backup of a running VM.

use crate::common::*;
use pollux_api::spec::{Strategy, StrategyKind};
use pollux_api::{Interval, JoinStage, ProtectionState};
use pollux_storage::label::{self, DiskLabel};
use pollux_types::Generation;
use std::path::Path;
use std::time::Instant;

/// The flags of the embedded guest.
fn flags(net: &str, disk: &str, more: &[&str]) -> Vec<String> {
    strings(&[&TINY_VM[..], &["--net", net, "--disk", disk], more].concat())
}

fn set_strategy(dir: &Path, instance: &str, strategy: Strategy) {
    request(dir, instance, ReplicaRequest::SetStrategy { strategy });
    wait_for(dir, instance, "it has the strategy", |status| status.strategy == strategy.with_defaults());
}

/// Kills four primaries in turn, each after it got a new backup. `check` is called with the primary whenever
/// the VM is protected.
fn check_repeated_failovers(shared: bool, more: &[&str], check: impl Fn(&Path, &str)) {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path();
    let switch = Switch::start(dir, &["7000/udp"]);
    let first = blank_disk(dir, "vm.img", 8 << 20);
    // A backup creates its image.
    let disk = |name: &str| match shared {
        true => format!("{first},mode=shared"),
        false => path_in(dir, &format!("{name}.img")),
    };
    let mut name = "vm".to_owned();
    let mut primary = Host::default().unprotected_primary(dir, &name, &flags(&switch.net, &disk(&name), more));
    let mut client = Client::new(switch.published[0], 1);
    for round in 1..=4 {
        client.exercise(ms(100)).expect("every response is right");
        let next = format!("host{round}");
        // Without `more`: a backup takes the settings from its primary.
        let backup = protect(dir, &name, &next, &flags(&switch.net, &disk(&next), &[]));
        client.exercise(ms(100)).expect("every response is right");
        check(dir, &name);
        primary.kill();
        (primary, name) = (backup, next);
        wait_for_role(dir, &name, Role::Solo);
        client.verify().expect("nothing is lost");
    }
}

#[test]
fn vm_on_a_shared_disk_survives_repeated_failovers() {
    check_repeated_failovers(true, &SHARED_DISK_TIMEOUT, |_, _| {});
}

#[test]
fn checkpoint_strategy_survives_repeated_failovers() {
    check_repeated_failovers(false, &["--strategy", "checkpoint", "--checkpoint-interval", "5ms"], |dir, primary| {
        let strategy = wait_for(dir, primary, "three checkpoints", |status| status.checkpoints.count >= 3).strategy;
        assert_eq!(strategy.checkpoint_interval, Some(Interval::millis(5)));
        for kind in [StrategyKind::Lockstep, StrategyKind::Checkpoint] {
            set_strategy(dir, primary, Strategy { kind, ..Strategy::default() });
        }
        set_strategy(dir, primary, strategy);
    });
}

#[test]
fn join_to_a_hung_backup_can_be_cancelled() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path();
    let disk = full_disk(dir, "vm.img", 48 << 20);
    let _primary = Host::default().unprotected_primary(dir, "vm", &flags("none", &disk, &["--clone-bandwidth", "32M"]));
    let (stuck, listen) = Host::default().backup(dir, "stuck", &flags("none", &path_in(dir, "stuck.img"), &[]));
    start_join(dir, "vm", &listen);
    wait_for(dir, "vm", "it copies", |s| s.join.as_ref().is_some_and(|join| join.disk_sent_bytes > 1 << 20));
    stuck.signal(Signal::STOP);
    // The socket buffers fill meanwhile, so that the primary blocks in a write.
    std::thread::sleep(ms(500));
    assert!(status(dir, "vm").expect("it responds").join.is_some(), "the join has not failed by itself");
    request(dir, "vm", ReplicaRequest::CancelJoin);
    let cause = finish_join(dir, "vm").expect_err("it was cancelled");
    assert!(cause.ends_with("cancelled"), "{cause}");
    protect(dir, "vm", "next", &flags("none", &path_in(dir, "next.img"), &[]));
}

#[test]
fn clone_does_not_overwrite_a_foreign_disk() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path();
    let _primary =
        Host::default().unprotected_primary(dir, "vm", &flags("none", &blank_disk(dir, "vm.img", 8 << 20), &[]));
    let backup_image = blank_disk(dir, "theirs.img", 8 << 20);
    let foreign = DiskLabel::new("other", Generation(7), "a1", &store(dir).parse().expect("a URL"));
    label::write(Path::new(&backup_image), &foreign).unwrap();
    let (first, listen) = Host::default().backup(dir, "first", &flags("none", &backup_image, &[]));
    let cause = add_backup(dir, "vm", &listen).expect_err("the disk is another VM's");
    assert!(cause.contains("other@7"), "{cause}");
    assert_eq!(label::read(Path::new(&backup_image)).unwrap(), Some(foreign));
    drop(first);
    let host = Host::with_args(&["--allow-stale-disk", "other@7"]);
    let (_second, listen) = host.backup(dir, "second", &flags("none", &backup_image, &[]));
    add_backup(dir, "vm", &listen).expect("it is allowed");
}

#[test]
fn slow_join_reports_progress_and_can_be_cancelled() {
    const BYTES_PER_S: f64 = (4 << 20) as f64;
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path();
    let switch = Switch::start(dir, &["7000/udp"]);
    let disk = full_disk(dir, "vm.img", 16 << 20);
    let _primary =
        Host::default().unprotected_primary(dir, "vm", &flags(&switch.net, &disk, &["--clone-bandwidth", "4M"]));
    let mut client = Client::new(switch.published[0], 1);
    client.wait_ready();
    let (_backup, listen) = Host::default().backup(dir, "backup", &flags(&switch.net, &path_in(dir, "b.img"), &[]));
    for cancel_at in [0, 1 << 20, 5 << 20] {
        let started = Instant::now();
        start_join(dir, "vm", &listen);
        let join = eventually("enough has been sent", || {
            status(dir, "vm").ok()?.join.filter(|join| join.disk_sent_bytes >= cancel_at)
        });
        request(dir, "vm", ReplicaRequest::CancelJoin);
        let allowed = BYTES_PER_S * (started.elapsed().as_secs_f64() + 0.5);
        assert!((join.disk_sent_bytes as f64) < allowed, "{join:?} after {:?}", started.elapsed());
        assert!([JoinStage::Preflight, JoinStage::Disks].contains(&join.stage), "{join:?}");
        // At least 16 MiB of memory are left.
        assert!(cancel_at < 4 << 20 || join.left_s >= Some(3), "{join:?}");
        finish_join(dir, "vm").expect_err("it was cancelled");
        let after_cancel = status(dir, "vm").expect("it responds");
        assert_eq!((after_cancel.role, after_cancel.protection), (Role::Solo, ProtectionState::Unprotected));
        client.exercise(ms(100)).expect("the client notices nothing");
        wait_for_role(dir, "backup", Role::Waiting);
    }
    add_backup(dir, "vm", &listen).expect("it joins");
    client.verify().expect("nothing is lost");
}

#[test]
fn guest_awaiting_a_backup_runs_after_unprotect() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path();
    let _primary = Host::default().primary(dir, "127.0.0.1:1", &TINY_VM);
    let cause = finish_join(dir, "vm").expect_err("no backup listens there");
    assert!(cause.contains("127.0.0.1:1"), "{cause}");
    let waiting = status(dir, "vm").expect("it responds");
    assert_eq!((waiting.protection, waiting.machine.icount), (ProtectionState::AwaitingBackup, 0));
    request(dir, "vm", ReplicaRequest::Unprotect);
    wait_for(dir, "vm", "the guest runs", |status| status.machine.icount > 0);
}
