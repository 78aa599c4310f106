//! Disks of real processes: that hang, are slow, and what is on them when a pair ends.

mod common;

use common::*;
use rustix::process::Signal;
use std::path::Path;
use std::time::Duration;

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Put before a side's command: what its disks do is what the file says, from now on.
fn disk_does(file: &Path) -> Vec<String> {
    vec!["env".into(), format!("{}={}", pollux_host::disk_fault::VARIABLE, file.display())]
}

/// Clients that write for a while; some of what they ask is unanswered when they are done.
fn load(pair: &Pair, time: Duration) -> Vec<std::thread::JoinHandle<()>> {
    let service = pair.service;
    let client = move |id| {
        let mut client = Client::new(service, id);
        let begun = std::time::Instant::now();
        while begun.elapsed() < time {
            let seq = begun.elapsed().as_micros();
            let _ = client.call("PUT", &format!(" {} {seq:x}", seq % 97), ms(50));
        }
    };
    (1..=4).map(|id| std::thread::spawn(move || client(id))).collect()
}

#[test]
fn two_sides_that_end_together_under_load_leave_equal_images() {
    for round in 0..rounds(1) {
        let slow = tempfile::NamedTempFile::new().expect("a file");
        let mut pair = Pair::start(&Options { backup_wrapper: disk_does(slow.path()), ..Options::default() });
        pair.wait_paired();
        Client::new(pair.service, 9).wait_ready();
        let clients = load(&pair, ms(600));
        std::thread::sleep(ms(200));
        // The backup is behind with its disk when the VM is stopped.
        std::fs::write(slow.path(), "slow").expect("room");
        std::thread::sleep(ms(150));
        // SIGTERM would hand the VM over.
        pair.primary.signal(Signal::INT);
        for side in [&mut pair.primary, &mut pair.backup] {
            let status = side.wait(Duration::from_secs(30)).and_then(|status| status.code());
            assert_eq!(status, Some(0), "round {round}: {}", side.log());
        }
        clients.into_iter().for_each(|client| client.join().expect("no panic"));
        let [ours, theirs] = pair.disks.clone().map(|disk| std::fs::read(disk).expect("there"));
        assert!(ours == theirs, "round {round}: the images differ");
        assert!(ours.iter().any(|byte| *byte != 0), "round {round}: nothing was written");
    }
}

#[test]
fn a_backup_whose_disk_hangs_leaves_the_pair_and_the_vm_goes_on() {
    let hang = tempfile::NamedTempFile::new().expect("a file");
    let options = Options {
        backup_wrapper: disk_does(hang.path()),
        backup_args: strings(&["--disk-hang-ms", "500"]),
        ..Options::default()
    };
    let mut pair = Pair::start(&options);
    pair.wait_paired();
    let mut client = Client::new(pair.service, 1);
    client.wait_ready();
    client.work(ms(100)).expect("a right history");
    std::fs::write(hang.path(), "hang").expect("room");
    client.work(ms(1500)).and_then(|()| client.check()).expect("a right history");
    let status = pair.backup.wait(Duration::from_secs(10)).expect("the backup leaves");
    assert_eq!(status.code(), Some(72), "{}", pair.backup.log());
    assert!(pair.backup.log().contains("does not answer"), "{}", pair.backup.log());
    assert_eq!(pair.primary_status().expect("it runs").role, "solo");
}

/// What `pollux disk verify` says of the pair's disks.
fn verify(pair: &Pair) -> (Option<i32>, serde_json::Value) {
    let mut command = std::process::Command::new(POLLUX);
    command.args(["disk", "verify", "vm", "--json"]).env("POLLUX_RUN_DIR", &pair.folder);
    let output = command.output().expect("it runs");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let json = serde_json::from_str(&said)
        .unwrap_or_else(|_| panic!("{said}{}", String::from_utf8_lossy(&output.stderr)));
    (output.status.code(), json)
}

#[test]
fn the_disks_of_a_pair_are_compared_under_load_and_the_first_block_that_differs_is_named() {
    use std::os::unix::fs::FileExt;
    let mut pair = Pair::start(&Options { disk_bytes: 64 << 20, ..Options::default() });
    pair.wait_paired();
    Client::new(pair.service, 9).wait_ready();
    let clients = load(&pair, ms(1500));
    for _ in 0..3 {
        let (status, said) = verify(&pair);
        assert_eq!((status, &said["disks"][0]["differs_at"]), (Some(0), &serde_json::Value::Null), "{said}");
        assert_eq!(said["disks"][0]["bytes"], 64 << 20);
    }
    // Behind the back of the backup, where the guest does not write.
    let theirs = std::fs::File::options().write(true).open(&pair.disks[1]).expect("ours");
    theirs.write_all_at(&[1], (50 << 20) + 5000).expect("room");
    let (status, said) = verify(&pair);
    assert_eq!((status, &said["disks"][0]["differs_at"]), (Some(1), &((50 << 20) + 4096).into()), "{said}");
    clients.into_iter().for_each(|client| client.join().expect("no panic"));
}

#[test]
fn a_host_that_died_comes_back_with_its_old_disk_and_gets_less_than_twice_what_has_changed() {
    let mut pair = Pair::start(&Options { disk_bytes: 64 << 20, ..Options::default() });
    pair.wait_paired();
    let mut client = Client::new(pair.service, 1);
    client.work(ms(300)).expect("a right history");
    pair.primary.signal(Signal::KILL);
    client.work(ms(500)).and_then(|()| client.check()).expect("a right history");

    let blocks =
        |disk| std::fs::read(disk).expect("there").chunks(4096).map(<[u8]>::to_vec).collect::<Vec<_>>();
    let [old, new] = pair.disks.each_ref().map(blocks);
    let changed = 4096 * old.iter().zip(&new).filter(|(old, new)| old != new).count();
    let arbiter = pair.folder.join("arbiter").display().to_string();
    let mut args =
        strings(&["backup", "--listen", "127.0.0.1:0", "--instance", "again", "--arbiter", &arbiter]);
    args.extend(["--disk".into(), pair.disks[0].display().to_string()]);
    let mut again = spawn(&pair.folder, "again", &[], &args);
    let listen = eventually("it waits", || status(&pair.folder, "again").ok()?.listen);
    let mut protect = std::process::Command::new(POLLUX);
    protect.args(["protect", "backup", "--backup", &listen]).env("POLLUX_RUN_DIR", &pair.folder);
    let protected = protect.output().expect("it runs");
    assert!(protected.status.success(), "{}\n{}", pair.backup.log(), again.log());
    let said = pair.backup.log();
    let sent = said.split("sent_bytes=").nth(1).and_then(|rest| rest.split_whitespace().next());
    let sent: usize = sent.and_then(|sent| sent.parse().ok()).unwrap_or_else(|| panic!("{said}"));
    assert!(changed > 0 && sent < 2 * changed, "{sent} bytes for {changed} that had changed");

    client.work(ms(300)).and_then(|()| client.check()).expect("a right history");
    pair.backup.signal(Signal::INT);
    for side in [&mut pair.backup, &mut again] {
        let status = side.wait(Duration::from_secs(30)).and_then(|status| status.code());
        assert_eq!(status, Some(0), "{}", side.log());
    }
    let [ours, theirs] = pair.disks.each_ref().map(blocks);
    assert!(ours == theirs, "the images differ");
}

#[test]
fn a_vm_is_copied_while_it_runs_and_the_copy_goes_on_with_all_that_it_had_been_told() {
    let fixed = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(fixed.path(), vec![7; 1 << 20]).expect("room");
    // Both sides may read one file.
    let more = strings(&["--disk", &format!("{},readonly", fixed.path().display())]);
    let primary_args = [Options::default().primary_args, more.clone()].concat();
    let backup_args = [Options::default().backup_args, more].concat();
    let mut pair =
        Pair::start(&Options { disk_bytes: 16 << 20, primary_args, backup_args, ..Options::default() });
    pair.wait_paired();
    let mut client = Client::new(pair.service, 1);
    while client.written.iter().all(|round| *round == 0) {
        client.work(ms(300)).expect("a right history");
    }
    let (counted, written) = (client.counted, client.written.clone());
    let works = std::thread::spawn(move || client.work(ms(1500)).map(|()| client));
    let copy = pair.folder.join("copy").display().to_string();
    let (code, said) = pollux(&pair.folder, &["snapshot", "vm", &copy, "--json"]);
    assert_eq!(code, Some(0), "{said}\n{}", pair.primary.log());
    // It has lost nothing by that, nor its backup.
    let mut client = works.join().expect("no panic").expect("a right history");
    client.check().expect("a right history");
    assert_eq!(pair.primary_status().expect("it runs").role, "primary");
    assert_eq!(pair.primary_status().and_then(|status| status.join_failed), None, "nothing has failed");
    let secrets = std::fs::metadata(&copy).expect("a folder").permissions();
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&secrets) & 0o77, 0, "nobody else's");
    assert!(std::fs::read(format!("{copy}/disk1.img")).expect("a disk") == vec![7; 1 << 20]);
    let (code, again) = pollux(&pair.folder, &["snapshot", "vm", &copy]);
    assert!(code == Some(1) && again.contains("cannot make the new folder"), "{again}");

    pair.primary.signal(Signal::INT);
    for side in [&mut pair.primary, &mut pair.backup] {
        side.wait(Duration::from_secs(30)).expect("it ends");
    }
    let json = said.lines().find(|line| line.starts_with('{')).expect("an answer");
    let json: serde_json::Value = serde_json::from_str(json).expect("JSON");
    let mut copy = go_on(&pair.folder, &json);
    let counts = client.call("GET", "", PATIENCE).expect("the copy answers");
    let counts: u64 = counts.parse().expect("a number");
    assert!((counted..=client.counted).contains(&counts), "{counted} <= {counts} <= {}", client.counted);
    assert!(written.iter().any(|round| *round > 0), "something had been written");
    for (block, before) in written.into_iter().enumerate().filter(|(_, before)| *before > 0) {
        let held = client.call("CHK", &format!(" {block}"), PATIENCE).expect("the copy answers");
        let round = u64::from_str_radix(&held, 16).expect("a number");
        assert!((before..=client.written[block]).contains(&round), "block {block} holds {held}");
    }
    assert!(copy.is_running());
}

#[test]
fn a_vm_that_nobody_could_back_up_is_copied_while_it_runs_all_the_same() {
    let folder = tempfile::tempdir().expect("a folder");
    let disk = folder.path().join("disk.img");
    std::fs::write(&disk, vec![7; 1 << 20]).expect("room");
    let mut args =
        strings(&["run", "--name", "vm", "--kernel", TINY, "--memory", "16M", "--console", "none"]);
    args.extend(strings(&["--disk", &disk.display().to_string()]));
    let vm = spawn(folder.path(), "vm", &[], &args);
    eventually("it runs", || {
        status(folder.path(), "vm").ok().filter(|status| status.role == "solo" && status.icount > 0)
    });
    let copy = folder.path().join("copy").display().to_string();
    let (code, said) = pollux(folder.path(), &["snapshot", "vm", &copy, "--json"]);
    assert_eq!(code, Some(0), "{said}\n{}", vm.log());
    assert!(Path::new(&copy).join("machine.snapshot").exists(), "{said}");
    eventually("the copy is over", || status(folder.path(), "vm").ok().filter(|s| s.join.is_none()));
    // Nobody but who wants a copy is spoken to.
    let (code, said) = pollux(folder.path(), &["protect", "vm", "--backup", "127.0.0.1:1"]);
    assert!(code == Some(1) && said.contains("without an arbiter"), "{said}");
    let json: serde_json::Value =
        serde_json::from_str(said_json(&pollux(folder.path(), &["status", "--json"]).1)).expect("JSON");
    assert_eq!(json["role"], "solo");
}

/// The line that is JSON.
fn said_json(said: &str) -> &str {
    said.lines().find(|line| line.starts_with('{')).expect("an answer")
}

/// The primary's status at an instant well behind the last answer, and well before the next request.
fn quiet_instant(pair: &Pair) -> pollux_host::status::Status {
    let after = |ns: u64| {
        eventually("its time goes on", || pair.primary_status().filter(|s| s.virtual_ns > ns + 20_000_000))
    };
    // A status may be older than the last answer, and the next one right behind it.
    let status = after(after(after(0).virtual_ns).virtual_ns);
    after(status.virtual_ns);
    status
}

#[test]
fn a_vm_is_put_back_to_an_instant_between_a_snapshot_and_its_end() {
    let journal = tempfile::tempdir().expect("a folder");
    let folder = journal.path().display().to_string();
    const RTC_S: u64 = 1_700_000_000;
    let keeps = strings(&["--journal", &folder, "--journal-every", "1", "--rtc", &RTC_S.to_string()]);
    let primary_args = [Options::default().primary_args, keeps].concat();
    let mut pair = Pair::start(&Options { disk_bytes: 16 << 20, primary_args, ..Options::default() });
    pair.wait_paired();
    let mut client = Client::new(pair.service, 1);
    client.work(ms(300)).expect("a right history");
    let [copy, undone] = ["copy", "undone"].map(|name| pair.folder.join(name).display().to_string());
    let (code, said) = pollux(&pair.folder, &["snapshot", "vm", &copy]);
    assert_eq!(code, Some(0), "{said}\n{}", pair.primary.log());
    client.work(ms(2500)).expect("a right history");
    let (counted, written) = (client.counted, client.written.clone());
    let status = quiet_instant(&pair);
    let (at, clock) = (status.icount.to_string(), RTC_S as f64 + status.virtual_ns as f64 / 1e9);
    client.work(ms(300)).expect("a right history");
    pair.primary.signal(Signal::INT);
    for side in [&mut pair.primary, &mut pair.backup] {
        side.wait(Duration::from_secs(30)).expect("it ends");
    }

    let restore = |at: &str, journal: &str| {
        let to = ["restore", &undone, "--snapshot", &copy, "--journal", journal, "--at", at, "--json"];
        pollux(&pair.folder, &to)
    };
    for (at, journal, why) in [
        ("5", &folder, "before the snapshot"),
        (&at, &copy, "no recording"),
        ("9999999999999", &folder, "ends before"),
    ] {
        let (code, said) = restore(at, journal);
        assert!(code == Some(1) && said.contains(why), "{at}: {said}");
        assert!(!Path::new(&undone).exists(), "nothing is left of a try that failed");
    }
    // Somebody goes on from the snapshot itself: its disk is no longer the snapshot's.
    let disk = Path::new(&copy).join("disk0.img");
    let untouched = std::fs::read(&disk).expect("a disk");
    std::fs::write(&disk, [&[1; 512], &untouched[512..]].concat()).expect("room");
    let (code, said) = restore(&at, &folder);
    assert!(code == Some(1) && said.contains("has been written to"), "{said}");
    std::fs::write(&disk, untouched).expect("room");
    // A later process of the VM has begun a journal and died: it leads nowhere, and hides nothing.
    let first = std::fs::read_dir(&folder).expect("it is there").flatten().map(|entry| entry.path()).min();
    let first = first.expect("a recording");
    let vm = first.file_name().and_then(|name| name.to_str()?.split('.').next()).expect("its VM");
    let start = std::fs::read(&first).expect("it is there")[..5000].to_vec();
    let later = format!("{folder}/{vm}.9999999999.00000000000000000001.rec");
    std::fs::write(later, start).expect("room");
    for instant in [&at, &format!("@{clock:.3}")] {
        let (code, said) = restore(instant, &folder);
        assert_eq!(code, Some(0), "{said}");
        let json = said.lines().find(|line| line.starts_with('{')).expect("an answer");
        let json: serde_json::Value = serde_json::from_str(json).expect("JSON");
        assert!(*instant != at || json["icount"].as_u64() == at.parse().ok(), "{json}");
        let mut copy = go_on(&pair.folder, &json);
        let counts = client.call("GET", "", PATIENCE).expect("it answers");
        assert_eq!(counts, counted.to_string(), "{instant}: what came later is undone");
        for (block, round) in written.iter().enumerate().filter(|(_, round)| **round > 0) {
            let held = client.call("CHK", &format!(" {block}"), PATIENCE).expect("it answers");
            assert_eq!(u64::from_str_radix(&held, 16), Ok(*round), "{instant}: block {block}");
        }
        assert!(copy.is_running());
        drop(copy);
        std::fs::remove_dir_all(&undone).expect("it was made");
    }
}

/// Starts a VM with the words that `pollux snapshot` has printed, on the pair's switch.
fn go_on(folder: &Path, said: &serde_json::Value) -> Process {
    let words = said["run"].as_array().expect("a command").iter();
    let mut words: Vec<_> = words.map(|word| word.as_str().expect("a word").to_owned()).collect();
    let net = words.iter().position(|word| word == "none").expect("its card is unplugged");
    words[net] = format!("switch=unix:{}", folder.join("switch.sock").display());
    words.extend(strings(&["--name", "copy", "--console", "none"]));
    spawn(folder, "copy", &[], &words)
}

/// A primary for the backup that waits there.
fn primary(folder: &Path, listen: &str, disk: &Path) -> Process {
    let arbiter = folder.join("arbiter").display().to_string();
    let mut args =
        strings(&["run", "--name", "vm", "--kernel", TINY, "--memory", "16M", "--console", "none"]);
    args.extend(strings(&["--backup", listen, "--arbiter", &arbiter, "--disk", &disk.display().to_string()]));
    spawn(folder, "vm", &[], &args)
}

#[test]
fn a_disk_that_is_copied_anew_while_its_backup_waits_makes_a_pair_and_one_that_differs_does_not() {
    // Over the old file, and beside it and then in its place.
    for replaces in [false, true] {
        let folder = tempfile::tempdir().expect("a folder");
        let [ours, theirs] = ["primary.img", "backup.img"].map(|name| folder.path().join(name));
        std::fs::write(&ours, vec![7; 1 << 20]).expect("room");
        std::fs::write(&theirs, vec![8; 1 << 20]).expect("room");
        let arbiter = arbiter(folder.path());
        let mut args = strings(&["backup", "--listen", "127.0.0.1:0", "--instance", "backup"]);
        args.extend(strings(&["--arbiter", &arbiter, "--disk", &theirs.display().to_string()]));
        let mut backup = spawn(folder.path(), "backup", &[], &args);
        let listen = eventually("the backup listens", || status(folder.path(), "backup").ok()?.listen);

        let mut refused = primary(folder.path(), &listen, &ours);
        let ended = refused.wait(Duration::from_secs(20)).expect("it does not run without its backup");
        assert_eq!(ended.code(), Some(1), "{}", refused.log());
        for side in [&refused, &backup] {
            let words =
                "disk 0 differs in content from the primary's; replicated disks start as equal copies";
            assert!(side.log().contains(words), "replaces {replaces}: {}", side.log());
        }
        assert!(backup.is_running(), "it waits for another: {}", backup.log());

        if replaces {
            let copy = folder.path().join("copy.img");
            std::fs::copy(&ours, &copy).and_then(|_| std::fs::rename(&copy, &theirs)).expect("room");
        } else {
            std::fs::copy(&ours, &theirs).expect("room");
        }
        let mut paired = primary(folder.path(), &listen, &ours);
        eventually("they are a pair", || {
            assert!(paired.is_running(), "replaces {replaces}: {}", paired.log());
            status(folder.path(), "backup").ok().filter(|status| status.role == "backup" && status.icount > 0)
        });
    }
}

#[test]
fn a_hung_disk_is_shown_and_does_not_keep_a_vm_that_runs_alone_from_being_stopped() {
    let folder = tempfile::tempdir().expect("a folder");
    let (disk, hang) = (folder.path().join("disk.img"), folder.path().join("hang"));
    std::fs::File::create(&disk).and_then(|file| file.set_len(8 << 20)).expect("a disk");
    std::fs::write(&hang, "hang").expect("room");
    let mut args =
        strings(&["run", "--name", "vm", "--kernel", TINY, "--memory", "16M", "--console", "none"]);
    args.extend(strings(&["--disk-hang-ms", "300", "--disk", &disk.display().to_string()]));
    let mut vm = spawn(folder.path(), "vm", &disk_does(&hang), &args);
    eventually("the disk is known to hang", || {
        status(folder.path(), "vm").ok().filter(|status| status.disks_hung == [0])
    });
    vm.signal(Signal::TERM);
    let ended = vm.wait(Duration::from_secs(5)).expect("it is not waited for");
    assert_eq!(ended.code(), Some(0), "{}", vm.log());
}
