//! `pollux snapshot create` of a running workload, and `pollux snapshot restore` to an instant of its history.

use crate::common::*;
use pollux_api::spec::SpecFile;
use pollux_replica::history::snapshot::SPEC_FILE;
use pollux_replica::machine::snapshot_file::MACHINE_FILE;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

/// Starts a VM from a snapshot directory, and directs `client` to its published port.
fn resume(pair: &Pair, snapshot: &str, client: &mut Client) -> Process {
    let path = Path::new(snapshot).join(SPEC_FILE);
    let spec = SpecFile::read(&path).and_then(|file| file.parse()).expect("load the specification");
    assert_eq!(spec.nets, [Default::default()], "the copy must not take the original's address");
    let port = PublishedPort::new("7000/udp");
    client.addresses = [port.address].into();
    let args = ["run", &path.display().to_string(), &port.flag, "--console", "none"];
    spawn(&pair.dir, "copy", &[], &strings(&args))
}

fn stop(pair: &mut Pair) {
    pair.primary.signal(Signal::INT);
    pair.primary.expect_exit(0);
    pair.backup.expect_exit(0);
}

fn read_block(client: &mut Client, block: usize) -> u64 {
    let value = client.call("CHK", &format!(" {block}"), TIMEOUT).expect("the copy responds");
    u64::from_str_radix(&value, 16).expect("the value is a number")
}

#[test]
fn snapshot_of_a_running_vm_has_all_acknowledged_writes() {
    let readonly_image = tempfile::NamedTempFile::new().expect("create a temporary file");
    fs::write(readonly_image.path(), vec![7; 1 << 20]).unwrap();
    let backup_image = tempfile::NamedTempFile::new().expect("create a temporary file");
    let readonly = |path: &Path| strings(&["--disk", &format!("{},readonly", path.display())]);
    fs::copy(readonly_image.path(), backup_image.path()).unwrap();
    let primary_flags = readonly(readonly_image.path());
    let backup_flags = readonly(backup_image.path());
    let mut pair = Pair::start(&PairOptions { primary_flags, backup_flags, ..PairOptions::default() });
    let mut client = pair.client();
    client.run_load(ms(200)).expect("responses are consistent");
    let count_before = client.expected_count;
    let written = client.written.clone();
    let copy = path_in(&pair.dir, "copy");
    std::thread::scope(|scope| {
        let snapshot = scope.spawn(|| run_ok(&pair.dir, &["snapshot", "create", "vm", &copy]));
        while !snapshot.is_finished() {
            client.run_load(ms(50)).expect("responses are consistent");
        }
    });
    client.verify().expect("no acknowledged write is lost");
    let status = wait_for(&pair.dir, "vm", "the snapshot has finished", |status| status.join.is_none());
    assert_eq!((status.role, status.join_error), (Role::Primary, None));
    assert_eq!(
        fs::metadata(&copy).expect("stat the snapshot directory").permissions().mode() & 0o77,
        0,
        "the snapshot holds secrets, so it is private"
    );
    assert!(fs::read(format!("{copy}/disk1.img")).expect("access the disk image") == vec![7; 1 << 20]);
    let (_, error) = run_expect_err(&pair.dir, &["snapshot", "create", "vm", &copy]);
    assert!(error.message.contains("cannot create the directory"), "{error}");

    stop(&mut pair);
    let _copy = resume(&pair, &copy, &mut client);
    let count: u64 =
        client.call("GET", "", TIMEOUT).expect("the copy responds").parse().expect("the value is a number");
    assert!(
        (count_before..=client.expected_count).contains(&count),
        "{count_before} <= {count} <= {}",
        client.expected_count
    );
    for (block, before) in written.into_iter().enumerate().filter(|(_, before)| *before > 0) {
        let value = read_block(&mut client, block);
        assert!((before..=client.written[block]).contains(&value), "block {block} holds {value}");
    }
}

#[test]
fn foreground_vm_allows_snapshots_but_no_backup() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let args = ["run", "--name", "vm", "--console", "none", "--disk", &disk_with_data(dir, "disk.img", 1 << 20)];
    let _vm = spawn(dir, "vm", &[], &strings(&[&args[..], &TINY_VM].concat()));
    wait_for(dir, "vm", "the guest is running", |status| status.role == Role::Unprotected && status.machine.icount > 0);
    run_ok(dir, &["snapshot", "create", "vm", &path_in(dir, "copy")]);
    assert!(dir.join("copy").join(MACHINE_FILE).exists());
    assert_eq!(
        wait_for(dir, "vm", "the snapshot has finished", |status| status.join.is_none()).role,
        Role::Unprotected
    );
    let address = "127.0.0.1:1".into();
    assert_eq!(
        request_error(dir, "vm", ReplicaRequest::AddBackup { address, has_boot_files: false }),
        ErrorCode::NotInCluster
    );
}

#[test]
#[cfg(target_arch = "x86_64")]
fn copies_of_a_native_workload_have_their_own_entropy() {
    // At every turn, appends a line to a volume, and prints the boot ID and a random number.
    const SCRIPT: &str = "n=0; until [ -e /data/stop ]; do n=$((n + 1)); [ $((n % 2000)) = 0 ] || continue
        read b < /proc/sys/kernel/random/boot_id; read u < /proc/sys/kernel/random/uuid
        echo $n >> /data/turns; echo turn $n $b $u; done";
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let turns = |process: &Process| {
        let turn = |line: &str| line.strip_prefix("turn ").map(|rest| rest.split(' ').map(str::to_owned).collect());
        let all = || Some(process.log().lines().filter_map(turn).collect::<Vec<Vec<String>>>());
        eventually("the program has made three turns", || all().filter(|turns| turns.len() > 3))
    };
    let volume = format!("{}:/data,size=16M", path_in(dir, "data.img"));
    let original = spawn(dir, "vm", &[], &strings(&["run", "--name=vm", "-v", &volume, "--", "/bin/sh", "-c", SCRIPT]));
    let first = turns(&original);
    run_ok(dir, &["snapshot", "create", "vm", &path_in(dir, "a")]);
    for name in ["b", "c"] {
        let copy = std::process::Command::new("cp").args(["-a", "a", name]).current_dir(dir).status();
        assert!(copy.expect("run cp").success());
    }
    let [a, b] = ["a", "b"].map(|name| {
        let spec = path_in(dir, &format!("{name}/{SPEC_FILE}"));
        // The first turn may have begun before the snapshot.
        turns(&spawn(dir, name, &[], &strings(&["run", &spec, "--name", name]))).swap_remove(2)
    });
    assert!(a[0] == b[0] && a[0] != first[2][0], "both copies continue from the snapshot: {a:?} {b:?}");
    assert!(a[1] != b[1] && a[1] != first[0][1] && a[2] != b[2], "{a:?} {b:?}");
    let assert_rejected = |flag: &str, cause: &str| {
        let (_, error) = run_expect_err(dir, &["run", &path_in(dir, "c/spec.toml"), "--name=c", flag]);
        assert!(error.message.contains(cause), "{flag}: {error}");
    };
    assert_rejected("--memory=98M", "its memory in bytes is");
    assert_rejected("--user=1", "continues the program that it holds");
    let disk = fs::File::options().write(true).open(dir.join("c/disk0.img")).expect("open the volume");
    std::os::unix::fs::FileExt::write_all_at(&disk, b"changed", 1 << 20).expect("write to the volume");
    assert_rejected("--console=none", "has changed since the snapshot");
    fs::remove_file(dir.join("c/disk0.img")).expect("remove the volume");
    assert_rejected("--console=none", "is missing");
}

/// The primary's status at an instant well after the last response, and well before the next request.
fn status_while_idle(pair: &Pair) -> ReplicaStatus {
    let after = |ns: u64| wait_for(&pair.dir, "vm", "guest time advances", |s| s.machine.time_ns > ns + 20_000_000);
    // A status may predate the last response, and the next status may be only just after it, so wait three times.
    let status = after(after(after(0).machine.time_ns).machine.time_ns);
    after(status.machine.time_ns);
    status
}

#[test]
fn restore_reaches_an_instant_after_the_snapshot() {
    const BOOT_TIME: u64 = 1_700_000_000;
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let history = temp.path().display().to_string();
    let primary_flags =
        strings(&["--history-dir", &history, "--history-interval", "1s", "--boot-time", &BOOT_TIME.to_string()]);
    let mut pair = Pair::start(&PairOptions { primary_flags, ..PairOptions::default() });
    let mut client = pair.client();
    let recordings = || pollux_replica::history::recordings(temp.path(), "vm");
    let mut run_load_until = |count: usize| {
        eventually("new recordings start", || {
            client.run_load(ms(100)).expect("responses are consistent");
            (recordings().len() >= count).then_some(())
        });
    };
    run_load_until(1);
    let [copy, restored] = ["copy", "undone"].map(|name| path_in(&pair.dir, name));
    let created = run_ok(&pair.dir, &["snapshot", "create", "vm", &copy, "--json"]);
    let created: serde_json::Value = serde_json::from_str(&created).expect("parse the JSON");
    run_load_until(recordings().len() + 2);
    let count_before = client.expected_count;
    let written = client.written.clone();
    let machine = status_while_idle(&pair).machine;
    // The guest's own clock is years behind.
    let at = machine.icount.to_string();
    let clock = UNIX_EPOCH.elapsed().expect("read the clock").as_secs_f64();
    client.run_load(ms(200)).expect("responses are consistent");
    stop(&mut pair);

    let restore = |at: &str, history: &str| {
        strings(&["snapshot", "restore", &restored, "--snapshot", &copy, "--history", history, "--at", at])
    };
    let assert_rejected = |at: &str, history: &str, cause: &str| {
        let (_, error) = run_expect_err(&pair.dir, &restore(at, history));
        assert!(error.message.contains(cause), "{at}: {error}");
        assert!(!Path::new(&restored).exists(), "a failure leaves nothing behind");
    };
    assert_rejected("5", &history, "before the snapshot");
    assert_rejected(&format!("@{}", BOOT_TIME + 3600), &history, "before the snapshot");
    assert_rejected(&at, &copy, "no recording");
    let own_icount = created["icount"].to_string();
    assert!(run_ok(&pair.dir, &restore(&own_icount, &copy)).contains(&format!("at icount {own_icount};")));
    let resumed = resume(&pair, &restored, &mut client);
    let count = client.call("GET", "", TIMEOUT).expect("the copy responds");
    assert!(count.parse::<u64>().expect("the value is a number") < count_before);
    drop(resumed);
    fs::remove_dir_all(&restored).expect("delete the restored directory");
    assert_rejected("9999999999999", &history, "ends before");
    // Simulate a VM that was run directly from the snapshot.
    let disk = Path::new(&copy).join("disk0.img");
    let original = fs::read(&disk).expect("access the disk image");
    fs::write(&disk, [&[1; 512], &original[512..]].concat()).unwrap();
    assert_rejected(&at, &history, "has been written to");
    fs::write(&disk, original).unwrap();
    // Simulate a later process that started a recording and died. Its file must not hide the earlier recordings.
    let start = &fs::read(temp.path().join(&recordings()[0])).expect("read the recording")[..5000];
    fs::write(temp.path().join("vm.9999999999-0.00000000000000000001.rec"), start).unwrap();
    for instant in [&at, &format!("@{clock}")] {
        let json = run_ok(&pair.dir, &[restore(instant, &history), strings(&["--json"])].concat());
        let json: serde_json::Value = serde_json::from_str(&json).expect("parse the JSON");
        assert!(*instant != at || json["icount"] == machine.icount, "{json}");
        let copy = resume(&pair, &restored, &mut client);
        assert_eq!(client.call("GET", "", TIMEOUT), Some(count_before.to_string()), "{instant}: later work is undone");
        for (block, round) in written.iter().enumerate().filter(|(_, round)| **round > 0) {
            assert_eq!(read_block(&mut client, block), *round, "{instant}: block {block}");
        }
        drop(copy);
        fs::remove_dir_all(&restored).expect("delete the restored directory");
    }
}
