//! Hung and slow disks, and the contents of the images after a pair has exited.

use crate::common::*;
use pollux_api::DiskReport;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

/// Returns a command prefix that injects into a replica's disks the fault that `file` currently names.
fn disk_fault_wrapper(file: &Path) -> Vec<String> {
    vec!["env".into(), format!("{}={}", pollux_storage::fault::ENV_VAR, file.display())]
}

/// Runs `test` while four clients write. `test` gets a function that waits for a given number of further acknowledged
/// writes.
fn under_load(service: std::net::SocketAddr, test: impl FnOnce(&dyn Fn(u64))) {
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, SeqCst);
        }
    }
    let is_done = &AtomicBool::new(false);
    let writes = &AtomicU64::new(0);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(is_done);
        for id in 1..=4 {
            scope.spawn(move || {
                let mut client = Client::new(service, id);
                for value in (1u64..).take_while(|_| !is_done.load(SeqCst)) {
                    let response = client.call("PUT", &format!(" {} {value:x}", value * id % 97), ms(500));
                    writes.fetch_add(response.is_some().into(), SeqCst);
                }
            });
        }
        test(&|count| {
            let expected = writes.load(SeqCst) + count;
            eventually("the clients write", || (writes.load(SeqCst) >= expected).then_some(()));
        });
    });
}

#[test]
fn replicas_that_exit_under_load_leave_equal_images() {
    for round in 0..rounds(1) {
        let fault = tempfile::NamedTempFile::new().expect("create a temporary file");
        let mut pair = Pair::start(&PairOptions {
            backup: HostConfig::with_wrapper(disk_fault_wrapper(fault.path())),
            ..PairOptions::default()
        });
        under_load(pair.service, |wait_for_writes| {
            wait_for_writes(20);
            // The backup's disk is behind when the VM stops.
            fs::write(fault.path(), "slow").unwrap();
            wait_for_writes(20);
            // SIGTERM would hand the VM over.
            pair.primary.signal(Signal::INT);
            pair.primary.expect_exit(0);
            pair.backup.expect_exit(0);
        });
        let [primary_image, backup_image] =
            pair.disks.clone().map(|disk| fs::read(disk).expect("access the disk image"));
        assert!(primary_image == backup_image, "round {round}: the images differ");
        assert!(primary_image.iter().any(|byte| *byte != 0), "round {round}: nothing was written");
    }
}

#[test]
fn backup_with_a_hung_disk_exits_and_the_vm_continues() {
    let fault = tempfile::NamedTempFile::new().expect("create a temporary file");
    let backup = HostConfig::with_wrapper(disk_fault_wrapper(fault.path()));
    let mut pair = Pair::start(&PairOptions { backup, ..PairOptions::tiny(&["--disk-timeout", "3s"]) });
    let mut client = pair.client();
    client.run_load(ms(100)).expect("responses are consistent");
    fs::write(fault.path(), "hang").unwrap();
    client.run_load(ms(200)).expect("responses are consistent");
    pair.backup.expect_exit(72);
    assert!(pair.backup.log().contains("disk-timeout"), "{}", pair.backup.log());
    wait_for_role(&pair.dir, "vm", Role::Unprotected);
    client.run_load(ms(100)).and_then(|()| client.verify()).expect("no acknowledged write is lost");
}

#[test]
fn verify_reports_the_first_differing_block_under_load() {
    let pair = Pair::start(&PairOptions { disk_bytes: 64 << 20, ..PairOptions::default() });
    let verify = || replica(&pair.dir, "vm").query(ReplicaRequest::VerifyDisks).expect("compare the disks");
    let report = |differs_at: Option<u64>| {
        let differs_on = differs_at.and(pair.backup_status().and_then(|status| status.listen));
        [DiskReport {
            damaged_files: Vec::new(),
            slot: 0,
            image: pair.disks[0].clone(),
            bytes: 64 << 20,
            differs_at,
            differs_on,
        }]
    };
    under_load(pair.service, |wait_for_writes| {
        for _ in 0..2 {
            wait_for_writes(10);
            assert_eq!(verify(), report(None));
        }
        run_ok(&pair.dir, &["volume", "verify", "@vm"]);
        // The guest does not write there.
        let backup_image = fs::File::options().write(true).open(&pair.disks[1]).expect("access the disk image");
        backup_image.write_all_at(&[1], (50 << 20) + 5000).unwrap();
        assert_eq!(verify(), report(Some((50 << 20) + 4096)));
        let (code, output) = pollux(&pair.dir, &["volume", "verify", "@vm"]);
        assert!(code == Some(1) && output.contains(&((50 << 20) + 4096).to_string()), "{output}");
    });
}

#[test]
fn resync_sends_less_than_twice_the_changed_data() {
    let mut pair = Pair::start(&PairOptions { disk_bytes: 64 << 20, ..PairOptions::default() });
    let mut client = pair.client();
    client.run_load(ms(300)).expect("responses are consistent");
    pair.primary.kill();
    for _ in 0..BLOCKS {
        client.run_load(ms(20)).expect("responses are consistent");
    }
    let blocks =
        |disk| fs::read(disk).expect("access the disk image").chunks(4096).map(<[u8]>::to_vec).collect::<Vec<_>>();
    let [old, new] = pair.disks.each_ref().map(blocks);
    let changed = 4096 * old.iter().zip(&new).filter(|(old, new)| old != new).count();
    let mut new_backup = start_synced_backup(&pair.dir, "backup", "again", &pair.flags_reusing_primary_disk());
    let sent: usize = eventually("the log reports the bytes sent", || {
        pair.backup.log().split("sent_bytes=").nth(1)?.split_whitespace().next()?.parse().ok()
    });
    assert!(changed > 0 && sent < 2 * changed, "{sent} bytes for {changed} that had changed");

    client.run_load(ms(200)).and_then(|()| client.verify()).expect("no acknowledged write is lost");
    pair.backup.signal(Signal::INT);
    pair.backup.expect_exit(0);
    new_backup.expect_exit(0);
    let [primary_image, backup_image] = pair.disks.each_ref().map(blocks);
    assert!(primary_image == backup_image, "the images differ");
}

#[test]
fn waiting_backup_opens_its_image_at_pairing() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let [primary_image, backup_image] = [disk_with_data(dir, "a.img", 2 << 20), disk_with_data(dir, "b.img", 1 << 20)];
    let flags = |disk: &str| strings(&[&TINY_VM[..], &["--disk", disk]].concat());
    let (mut backup, listen) = HostConfig::default().start_backup(dir, "backup", &flags(&backup_image));
    let mut primary = HostConfig::default().start_primary(dir, &listen, &flags(&primary_image));
    let cause = wait_for_join(dir, "vm").expect_err("an image with data is never resized");
    assert!(cause.contains("bytes on the primary"), "{cause}");
    eventually("the backup logs the cause", || backup.log().contains("bytes on the primary").then_some(()));
    fs::rename(blank_disk(dir, "new.img", 2 << 20), &backup_image).expect("replace the backup's image");
    add_backup(dir, "vm", &listen).expect("the join succeeds with the new image");
    primary.signal(Signal::INT);
    primary.expect_exit(0);
    backup.expect_exit(0);
    assert!(
        fs::read(primary_image).expect("access the disk image")
            == fs::read(backup_image).expect("access the disk image"),
        "the images differ"
    );
}

#[test]
fn hung_disk_is_reported_and_does_not_block_stop() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    fs::write(dir.join("fault"), "hang").unwrap();
    let disk = blank_disk(dir, "disk.img", 8 << 20);
    let args = ["run", "--name", "vm", "--console", "none", "--disk-timeout", "300ms", "--disk", &disk];
    let mut vm = spawn(dir, "vm", &disk_fault_wrapper(&dir.join("fault")), &strings(&[&args[..], &TINY_VM].concat()));
    wait_for(dir, "vm", "the status reports the hung disk", |status| status.devices.disks_hung == [0]);
    vm.signal(Signal::TERM);
    vm.expect_exit(0);
}
