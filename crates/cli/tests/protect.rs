//! A VM that is protected for good: backups are added while it runs, and it outlives one host after another.

mod common;

use common::{Client, POLLUX, Process, TINY, arbiter, eventually, free, full_disk, spawn, status, strings};
use pollux_host::mark::{self, Mark};
use pollux_types::Generation;
use rustix::process::Signal;
use std::cell::Cell;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

/// A switch, and where the guest's service is reached through it.
fn switch(folder: &Path) -> (Process, String, std::net::SocketAddr) {
    let address = format!("unix:{}", folder.join("switch.sock").display());
    let bound = folder.join("bound");
    let forward = "udp:127.0.0.1:0-:7000";
    let mut args = strings(&["switch", "--listen", &address, "--forward", forward, "--bound"]);
    args.push(bound.display().to_string());
    let switch = spawn(folder, "switch", &[], &args);
    let service = eventually("the switch is bound", || {
        std::fs::read_to_string(&bound).ok()?.lines().next()?.parse().ok()
    });
    (switch, format!("switch={address}"), service)
}

/// A host that waits for a VM, and where.
fn backup(folder: &Path, name: &str, arbiter: &str, net: &str, more: &[&str]) -> (Process, String) {
    let mut args = strings(&["backup", "--listen", "127.0.0.1:0", "--instance", name]);
    args.extend(strings(&["--arbiter", arbiter, "--net", net]));
    args.extend(strings(more));
    let process = spawn(folder, name, &[], &args);
    let listen = eventually("the backup listens", || status(folder, name).ok()?.listen);
    (process, listen)
}

fn run(folder: &Path, arbiter: &str, net: &str, more: &[&str]) -> Process {
    let mut args =
        strings(&["run", "--name", "vm", "--kernel", TINY, "--memory", "16M", "--console", "none"]);
    args.extend(strings(&["--arbiter", arbiter, "--net", net]));
    args.extend(strings(more));
    spawn(folder, "vm", &[], &args)
}

/// One image that every host reaches.
fn shared_disk(folder: &Path) -> String {
    let path = folder.join("shared.img");
    File::create(&path).and_then(|file| file.set_len(8 << 20)).expect("a disk");
    format!("{},mode=shared", path.display())
}

/// An image of this host alone, blank if it is new.
fn disk(folder: &Path, name: &str, bytes: u64) -> String {
    let path = folder.join(format!("{name}.img"));
    let image = File::options().create(true).append(true).open(&path);
    image.and_then(|file| file.set_len(bytes)).expect("a disk");
    path.display().to_string()
}

fn pollux(folder: &Path, words: &[&str]) -> Output {
    Command::new(POLLUX).args(words).env("POLLUX_RUN_DIR", folder).output().expect("it starts")
}

fn said(output: &Output) -> String {
    [&output.stdout[..], &output.stderr].concat().iter().map(|byte| *byte as char).collect()
}

fn wait_for_role(folder: &Path, name: &str, role: &str) {
    eventually(&format!("{name} is {role}"), || status(folder, name).ok().filter(|s| s.role == role));
}

#[test]
fn a_vm_that_runs_alone_is_given_a_backup_and_outlives_one_host_after_another() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let (_switch, net, service) = switch(folder);
    let arbiter = arbiter(folder);
    let disk = shared_disk(folder);
    let mut live = run(folder, &arbiter, &net, &["--disk", &disk]);
    let mut name = "vm".to_owned();
    let mut client = Client::new(service, 1);
    client.wait_ready();
    for round in 1..=4 {
        client.work(Duration::from_millis(100)).expect("every answer is right");
        let next = format!("host{round}");
        let (process, listen) = backup(folder, &next, &arbiter, &net, &["--disk", &disk]);
        let protected = pollux(folder, &["protect", &name, "--backup", &listen]);
        assert!(protected.status.success(), "{}\n{}\n{}", said(&protected), live.log(), process.log());
        wait_for_role(folder, &next, "backup");
        client.work(Duration::from_millis(100)).expect("every answer is right");
        drop(std::mem::replace(&mut live, process));
        wait_for_role(folder, &next, "solo");
        client.check().expect("nothing is lost");
        name = next;
    }
}

#[test]
fn a_vm_with_a_disk_of_its_own_is_protected_by_itself_by_one_waiting_host_after_another() {
    let is_told = Cell::new(false);
    outlive_hosts(&[], |folder, live| {
        if !is_told.replace(true) {
            let told = pollux(folder, &["strategy", live, "auto"]);
            assert!(told.status.success(), "{}", said(&told));
        }
        let chosen = || status(folder, live).ok().filter(|status| status.strategy.starts_with("auto: "));
        eventually("whoever has the VM goes on choosing its strategy", chosen);
    });
}

#[test]
fn a_vm_whose_backups_execute_nothing_outlives_one_host_after_another() {
    let told = ["--strategy", "checkpoint", "--checkpoint-ms", "5"];
    outlive_hosts(&told, |folder, live| {
        let made =
            eventually("three checkpoints", || status(folder, live).ok().filter(|s| s.checkpoints >= 3));
        assert_eq!(made.strategy, "a checkpoint every 5 ms");
        // It may be told anything while it runs, and its backup goes along.
        for way in ["lockstep", "checkpoint"] {
            let told = pollux(folder, &["strategy", live, way]);
            assert!(told.status.success(), "{}", said(&told));
        }
        let told = pollux(folder, &["strategy", live, "checkpoint", "--checkpoint-ms", "5"]);
        assert!(told.status.success(), "{}", said(&told));
    });
}

/// A VM with a disk of its own and four hosts that wait for it, each of which dies when the next is its backup. `look`: at
/// the live side, whenever the VM is protected.
fn outlive_hosts(told: &[&str], look: impl Fn(&Path, &str)) {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let (_switch, net, service) = switch(folder);
    let arbiter = arbiter(folder);
    let disk = |name: &str| disk(folder, name, 8 << 20);
    // Each of them knows all that come after it.
    let mut hosts = Vec::new();
    let mut later = String::new();
    for name in ["host4", "host3", "host2", "host1"] {
        let more = ["--disk", &disk(name), "--backup", &later];
        let (process, listen) = backup(folder, name, &arbiter, &net, &more);
        later = if later.is_empty() { listen } else { format!("{listen},{later}") };
        hosts.push((name, process));
    }
    let disk = disk("vm");
    let args = [&["--disk", &disk, "--backup", &later], told].concat();
    let mut live = Some(run(folder, &arbiter, &net, &args));
    let mut lives = "vm";
    let mut client = Client::new(service, 1);
    client.wait_ready();
    while let Some((name, process)) = hosts.pop() {
        client.work(Duration::from_millis(200)).expect("every answer is right");
        wait_for_role(folder, name, "backup");
        client.work(Duration::from_millis(200)).expect("every answer is right");
        look(folder, lives);
        for (later, waiting) in &hosts {
            assert!(!waiting.log().contains("not paired"), "{later} was asked although {name} is the backup");
        }
        drop(live.replace(process));
        client.check().expect("nothing is lost");
        lives = name;
    }
}

#[test]
fn a_new_backup_that_hangs_while_it_is_copied_to_is_given_up_at_once_when_that_is_ordered() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let arbiter = arbiter(folder);
    let noise: Vec<u8> = (0..64u32 << 20).map(|i| (i.wrapping_mul(0x9e37_79b9) >> 13) as u8).collect();
    std::fs::write(folder.join("vm.img"), noise).expect("room");
    let _live = run(folder, &arbiter, "none", &["--disk", &disk(folder, "vm", 64 << 20)]);
    wait_for_role(folder, "vm", "solo");
    let (stuck, listen) =
        backup(folder, "stuck", &arbiter, "none", &["--disk", &disk(folder, "stuck", 64 << 20)]);
    let ordered = pollux(folder, &["protect", "vm", "--backup", &listen, "--no-wait", "--bandwidth", "32M"]);
    assert!(ordered.status.success(), "{}", said(&ordered));
    let sent = || status(folder, "vm").ok()?.join.filter(|join| join.disk_sent_bytes > 1 << 20);
    eventually("it is copied to", sent);
    stuck.signal(Signal::STOP);
    // What both kernels hold is full by then, and the next word waits.
    std::thread::sleep(Duration::from_millis(500));
    assert!(
        status(folder, "vm").expect("it answers").join.is_some(),
        "it has not been given up by itself yet"
    );
    assert!(pollux(folder, &["protect", "vm", "--cancel"]).status.success());
    let why = eventually("it is given up", || {
        status(folder, "vm").ok().filter(|status| status.join.is_none())?.join_failed
    });
    assert!(why.ends_with("cancelled"), "{why}");
    let (_next, listen) =
        backup(folder, "next", &arbiter, "none", &["--disk", &disk(folder, "next", 64 << 20)]);
    let protected = pollux(folder, &["protect", "vm", "--backup", &listen]);
    assert!(protected.status.success(), "{}", said(&protected));
}

#[test]
fn a_vm_that_runs_is_not_copied_over_the_disk_of_another_vm_unless_that_is_named() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let arbiter = arbiter(folder);
    let _live = run(folder, &arbiter, "none", &["--disk", &disk(folder, "vm", 8 << 20)]);
    wait_for_role(folder, "vm", "solo");
    let theirs = disk(folder, "theirs", 8 << 20);
    let place = arbiter.parse().expect("a place");
    let mark = Mark::new("other", Generation(7), "a1", &place);
    mark::write(Path::new(&theirs), &mark).expect("room");
    let (_host, listen) = backup(folder, "first", &arbiter, "none", &["--disk", &theirs]);
    let refused = pollux(folder, &["protect", "vm", "--backup", &listen]);
    assert!(!refused.status.success() && said(&refused).contains("other@7"), "{}", said(&refused));
    assert_eq!(mark::read(Path::new(&theirs)).expect("whole"), Some(mark));
    let more = ["--disk", &theirs, "--ignore-mark", "other@7"];
    drop(_host);
    let (_host, listen) = backup(folder, "second", &arbiter, "none", &more);
    let protected = pollux(folder, &["protect", "vm", "--backup", &listen]);
    assert!(protected.status.success(), "{}", said(&protected));
}

#[test]
fn a_backup_that_joins_slowly_says_how_far_it_is_and_can_be_given_up_at_any_point() {
    const DISK_BYTES: usize = 16 << 20;
    const BYTES_PER_S: u64 = 2 << 20;
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let (_switch, net, service) = switch(folder);
    let arbiter = arbiter(folder);
    let disk = full_disk(folder, "vm.img", DISK_BYTES);
    let _live = run(folder, &arbiter, &net, &["--disk", &disk]);
    let mut client = Client::new(service, 1);
    client.wait_ready();
    let empty = folder.join("backup.img");
    File::create(&empty).and_then(|file| file.set_len(DISK_BYTES as u64)).expect("a disk");
    let empty = empty.display().to_string();
    let (_backup, listen) = backup(folder, "backup", &arbiter, &net, &["--disk", &empty]);
    let protect = |more: &[&str]| {
        let ordered = pollux(folder, &[&["protect", "vm", "--backup", &listen], more].concat());
        assert!(ordered.status.success(), "{}", said(&ordered));
    };
    for cancel_at in [0, 1 << 20, 5 << 20] {
        let begun = Instant::now();
        protect(&["--bandwidth", "2M", "--no-wait"]);
        let join = eventually("so much has been sent", || {
            status(folder, "vm").ok()?.join.filter(|join| join.disk_sent_bytes >= cancel_at)
        });
        let allowed = BYTES_PER_S as f64 * (begun.elapsed().as_secs_f64() + 0.5);
        assert!((join.disk_sent_bytes as f64) < allowed, "{join:?} after {:?}", begun.elapsed());
        assert!(["preflight", "disks"].contains(&join.stage.as_str()), "{join:?}");
        if cancel_at > 4 << 20 {
            // At least 11 MiB are left, at 2 MiB a second at most.
            let left_s = join.left_s.expect("it has a speed, and knows what there is to do");
            assert!(left_s >= 5, "{join:?}");
        }
        assert!(pollux(folder, &["protect", "vm", "--cancel"]).status.success());
        let alone = eventually("it is given up", || {
            status(folder, "vm").ok().filter(|vm| vm.join.is_none() && vm.join_failed.is_some())
        });
        assert_eq!((alone.role.as_str(), alone.protected), ("solo", false));
        client.work(Duration::from_millis(100)).expect("nobody has noticed");
        wait_for_role(folder, "backup", "waiting");
    }
    protect(&[]);
    wait_for_role(folder, "backup", "backup");
    client.check().expect("nothing is lost");
}

#[test]
fn a_vm_is_left_alone_protected_again_and_handed_over_and_its_hosts_change_places() {
    // What a program reads; progress is not for it.
    const DONE: &str = "{\"ok\":true}\n";
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let (_switch, net, service) = switch(folder);
    let arbiter = arbiter(folder);
    let (disk, other) = (full_disk(folder, "vm.img", 4 << 20), full_disk(folder, "other.img", 4 << 20));
    let (_other, listen) = backup(folder, "other", &arbiter, &net, &["--disk", &other, "--stay"]);
    let own = free();
    let _live = run(folder, &arbiter, &net, &["--disk", &disk, "--backup", &listen, "--stay", &own]);
    let mut client = Client::new(service, 1);
    client.wait_ready();
    let order = |words: &[&str]| {
        let done = pollux(folder, words);
        assert!(done.status.success(), "{words:?}: {}", said(&done));
        said(&done)
    };
    assert!(order(&["unprotect", "vm", "--json"]).starts_with(DONE));
    wait_for_role(folder, "other", "waiting");
    client.work(Duration::from_millis(100)).expect("it runs alone");
    assert_eq!(status(folder, "vm").expect("it answers").role, "solo", "nobody is added against the order");
    assert!(order(&["protect", "vm", "--backup", &listen, "--json"]).starts_with(DONE));
    client.work(Duration::from_millis(100)).expect("protected");
    assert!(order(&["switchover", "vm", "--json"]).starts_with(DONE));
    wait_for_role(folder, "other", "solo");
    wait_for_role(folder, "vm", "waiting");
    client.work(Duration::from_millis(100)).expect("it runs on over there");
    order(&["protect", "other", "--backup", &own]);
    client.work(Duration::from_millis(100)).expect("protected");
    order(&["switchover", "other"]);
    // This host was told of the other one, which waits again.
    wait_for_role(folder, "vm", "primary");
    client.work(Duration::from_millis(100)).expect("where it was at first");
    client.check().expect("nothing is lost");
}

#[test]
fn another_backup_takes_the_place_of_the_one_that_a_vm_has_and_has_all_that_was_acknowledged() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let (_switch, net, service) = switch(folder);
    let arbiter = arbiter(folder);
    let disk = |name: &str| disk(folder, name, 8 << 20);
    let live = run(folder, &arbiter, &net, &["--disk", &disk("vm")]);
    let mut client = Client::new(service, 1);
    client.wait_ready();
    let mut old: Option<(String, Process)> = None;
    for round in 1..=3 {
        client.work(Duration::from_millis(200)).expect("every answer is right");
        let next = format!("host{round}");
        let (process, listen) = backup(folder, &next, &arbiter, &net, &["--disk", &disk(&next)]);
        let protected = pollux(folder, &["protect", "vm", "--backup", &listen]);
        assert!(protected.status.success(), "{}\\n{}\\n{}", said(&protected), live.log(), process.log());
        wait_for_role(folder, &next, "backup");
        if let Some((name, mut process)) = old.replace((next, process)) {
            let ended = process.wait(Duration::from_secs(20));
            assert!(ended.is_some_and(|status| status.success()), "{name}: {}", process.log());
        }
        client.work(Duration::from_millis(200)).expect("every answer is right");
    }
    let (name, process) = old.expect("three rounds");
    drop(live);
    wait_for_role(folder, &name, "solo");
    client.work(Duration::from_millis(200)).expect("it runs on over there");
    client.check().unwrap_or_else(|lost| panic!("{lost}\\n{}", process.log()));
}
