//! Faults in real processes, with the embedded guest. After each fault there is at most one primary, and all
//! responses are consistent.
//!
//! `POLLUX_FAULT_ROUNDS` sets the number of rounds per fault, and `POLLUX_FAULT_SEED` the seed.

use crate::common::*;
use pollux_store::DirectoryStore;
use std::time::Duration;

fn seed(kind: u64) -> Random {
    let base = std::env::var("POLLUX_FAULT_SEED").ok().and_then(|n| n.parse().ok()).unwrap_or(1u64);
    Random(base.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(kind) | 1)
}

/// Injects `fault` into a working pair at a random moment, several times, and checks the client's responses.
fn under_fault(kind: u64, fault: impl Fn(&mut Pair, &mut Random)) {
    under_fault_with(kind, &[Options::default()], rounds(4), fault);
}

/// Like [`under_fault`], cycling through `variants`.
fn under_fault_with(kind: u64, variants: &[Options], rounds: u64, fault: impl Fn(&mut Pair, &mut Random)) {
    let mut random = seed(kind);
    for (round, options) in (0..rounds).zip(variants.iter().cycle()) {
        let mut pair = Pair::start(options);
        let mut client = pair.client();
        let before = ms(random.below(200));
        let mut work = client.exercise(before);
        fault(&mut pair, &mut random);
        work = work.and_then(|()| client.exercise(ms(100))).and_then(|()| client.verify());
        assert!(work.is_ok(), "round {round}: {work:?}");
        let runs = |status: Option<ReplicaStatus>| status.is_some_and(|status| status.role.is_running());
        eventually("exactly one replica runs the VM", || {
            (runs(pair.primary_status()) != runs(pair.backup_status())).then_some(())
        });
    }
}

/// Options for tests in which a replica stops responding. The join must also fit into the timeout.
fn short_timeout() -> Options {
    Options::tiny(&["--failure-timeout", "1s"])
}

#[test]
fn backup_takes_over_from_a_killed_primary() {
    under_fault(1, |pair, _| {
        pair.primary.kill();
    });
}

/// Fills a pipe, so that the next write blocks until the pipe is read.
fn fill(pipe: &std::io::PipeWriter) {
    use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
    let flags = fcntl_getfl(pipe).expect("a pipe");
    fcntl_setfl(pipe, flags | OFlags::NONBLOCK).expect("a pipe");
    for len in [4096, 1] {
        while rustix::io::write(pipe, &vec![b'.'; len]).is_ok() {}
    }
    fcntl_setfl(pipe, flags).expect("a pipe");
}

#[test]
fn blocked_stderr_does_not_block_a_failover() {
    for primary_dies in [true, false] {
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        let full = writer.try_clone().expect("a descriptor");
        let [primary, backup] = [writer.try_clone().expect("a descriptor"), writer]
            .map(|pipe| Host { stderr: Some(pipe), ..Host::default() });
        let mut pair = Pair::start(&Options { primary, backup, ..Options::default() });
        let mut client = pair.client();
        fill(&full);
        let victim = if primary_dies { &mut pair.primary } else { &mut pair.backup };
        victim.kill();
        client.exercise(ms(200)).and_then(|()| client.verify()).expect("the survivor continues");
        drop(full);
        // A reader then gets all lines that were buffered.
        let mut output = String::new();
        let reader_thread = std::thread::spawn(move || {
            use std::io::Read;
            let mut bytes = Vec::new();
            let _ = reader.read_to_end(&mut bytes);
            output.push_str(&String::from_utf8_lossy(&bytes));
            output
        });
        let survivor = if primary_dies { &mut pair.backup } else { &mut pair.primary };
        survivor.signal(Signal::TERM);
        survivor.expect_exit(0);
        let output = reader_thread.join().expect("no panic");
        assert!(!output.contains("\u{1b}["), "the pipe has colour codes: {output}");
        let expected = if primary_dies { "took over" } else { "continuing without a backup" };
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "needs an x86-64 host")]
fn backup_with_another_engine_takes_over() {
    let options = MIXED_ENGINES.map(|[primary, backup]| {
        let mut options = Options::default();
        options.primary_flags.extend(strings(&["--engine", primary]));
        options.backup_flags.extend(strings(&["--engine", backup]));
        options
    });
    under_fault_with(5, &options, rounds(4), |pair, _| {
        pair.primary.kill();
    });
}

#[test]
fn primary_continues_after_its_backup_is_killed() {
    under_fault(2, |pair, _| {
        pair.backup.kill();
    });
}

#[test]
fn stopped_primary_resumes_without_contradiction() {
    under_fault_with(3, &[short_timeout()], rounds(3), |pair, random| {
        pair.primary.signal(Signal::STOP);
        std::thread::sleep(ms(500 + random.below(1200)));
        pair.primary.signal(Signal::CONT);
    });
}

#[test]
fn stopped_backup_resumes_without_contradiction() {
    under_fault_with(4, &[short_timeout()], rounds(3), |pair, random| {
        pair.backup.signal(Signal::STOP);
        std::thread::sleep(ms(500 + random.below(1200)));
        pair.backup.signal(Signal::CONT);
    });
}

#[test]
fn stopped_primary_exits_when_resumed_after_a_takeover() {
    let mut pair = Pair::start(&Options::tiny(&["--failure-timeout", "3s"]));
    let mut client = pair.client();
    client.exercise(ms(50)).expect("a right history");
    pair.primary.signal(Signal::STOP);
    wait_for_role(&pair.dir, "backup", Role::Solo);
    client.exercise(ms(100)).expect("the backup continues");
    pair.primary.signal(Signal::CONT);
    pair.primary.expect_exit(70);
    client.exercise(ms(100)).and_then(|()| client.verify()).expect("a right history");
}

#[test]
fn takeover_waits_for_an_unreachable_arbiter() {
    let mut pair = Pair::start(&Options::default());
    let mut client = pair.client();
    client.exercise(ms(50)).expect("a right history");
    // A process keeps the directory open even if it is moved, so the test hides the marker file instead.
    let (arbiter, away) = (pair.dir.join("store/pollux-arbiter"), pair.dir.join("store/away"));
    std::fs::rename(&arbiter, &away).expect("moved");
    pair.primary.kill();
    wait_for_role(&pair.dir, "backup", Role::Claiming);
    assert_eq!(client.call("GET", "", ms(700)), None, "no replica may respond");
    assert_eq!(pair.backup_status().expect("it waits").role, Role::Claiming);
    std::fs::rename(&away, &arbiter).expect("moved back");
    client.exercise(ms(100)).and_then(|()| client.verify()).expect("a right history");
}

/// Returns a wrapper under which writes beyond 1 MiB of any file fail.
fn failing_disk() -> Vec<String> {
    strings(&["sh", "-c", "trap '' XFSZ; ulimit -f 2048; exec \"$0\" \"$@\""])
}

#[test]
fn backup_with_a_full_disk_exits_and_the_vm_continues() {
    let mut pair = Pair::joining(&Options { backup: Host::wrapped(failing_disk()), ..Options::default() });
    let mut client = pair.client();
    pair.backup.expect_exit(72);
    assert!(pair.backup.log().contains("disk 0"), "{}", pair.backup.log());
    client.exercise(ms(200)).and_then(|()| client.verify()).expect("a right history");
    assert_eq!(pair.primary_status().expect("it runs").role, Role::Solo);
}

#[test]
fn primary_with_a_full_disk_hands_over() {
    let mut pair = Pair::joining(&Options { primary: Host::wrapped(failing_disk()), ..Options::default() });
    let mut client = pair.client();
    pair.primary.expect_exit(0);
    let good = client.call("PUT", " 400 1", TIMEOUT);
    assert_eq!(good.as_deref(), Some("ok"), "the backup's disk accepts the write");
    client.exercise(ms(200)).and_then(|()| client.verify()).expect("a right history");
}

#[test]
fn guest_exit_ends_both_replicas_and_retires_the_generation() {
    let mut pair = Pair::start(&Options::default());
    let mut client = pair.client();
    eventually("the primary exits", || {
        let _ = client.call("DIE", " 5", ms(100));
        (!pair.primary.is_running()).then_some(())
    });
    pair.primary.expect_exit(5);
    pair.backup.expect_exit(0);
    let arbiter = DirectoryStore::open(&pair.dir.join("store")).expect("a store");
    let newest = arbiter.newest("vm").expect("readable");
    assert!(newest.as_ref().is_some_and(pollux_arbiter::Claim::is_tombstone), "{newest:?}");
    let next = pollux_arbiter::first_generation(newest.as_ref()).expect("the VM may be started again");
    assert_eq!(next.0, 3, "the generation that a suspended backup would claim is skipped");
}

#[test]
fn stop_ends_both_replicas() {
    let mut pair = Pair::start(&Options::default());
    succeed(&pair.dir, &["stop", "vm"]);
    pair.primary.expect_exit(0);
    pair.backup.expect_exit(0);
}

#[test]
fn sigterm_and_sighup_hand_over() {
    for signal in [Signal::TERM, Signal::HUP] {
        let mut pair = Pair::start(&Options::default());
        let mut client = pair.client();
        client.exercise(ms(100)).expect("a right history");
        pair.primary.signal(signal);
        client.exercise(ms(400)).and_then(|()| client.verify()).expect("nothing is lost");
        pair.primary.expect_exit(0);
        assert!(pair.primary.log().contains("handed over"), "the log reports the handover: {}", pair.primary.log());
        let solo = eventually("the backup has taken over", || pair.backup_status().filter(|s| s.role == Role::Solo));
        assert_eq!(solo.generation, 2);
        pair.backup.signal(Signal::TERM);
        pair.backup.expect_exit(0);
    }
}

#[test]
fn second_start_of_a_running_vm_is_rejected() {
    let pair = Pair::start(&Options::default());
    let (spec, socket) = (spec_file(&pair.dir, "second", &TINY_VM), path_in(&pair.dir, "second.sock"));
    let args = ["replica", "--role", "primary", "--spec", &spec, "--store", &store(&pair.dir), "--socket", &socket];
    let (status, error) = fail(&pair.dir, &args);
    assert_eq!((status, error.code), (Some(70), ErrorCode::HeldElsewhere), "{error}");
}

mod partition {
    use super::*;
    use std::process::Command;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Instant;

    /// Passes the link's name to the part of a test that runs inside a namespace.
    const LINK_VARIABLE: &str = "POLLUX_TEST_LINK";

    fn set(end: &str, state: &str) {
        let status = Command::new("ip").args(["-n", end, "link", "set", end, state]).status();
        assert!(status.is_ok_and(|status| status.success()), "{end} is set {state}");
    }

    /// Two network namespaces, connected by a veth pair.
    struct VethPair(String);

    impl VethPair {
        fn create() -> Self {
            pollux_testing::require!(root, "ip");
            static NEXT_ID: AtomicU32 = AtomicU32::new(0);
            let name = format!("px{}x{}", std::process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
            let (a, b) = (format!("{name}a"), format!("{name}b"));
            let ip = |args: &str| Command::new("ip").args(args.split(' ')).output().is_ok_and(|o| o.status.success());
            let created = ip(&format!("netns add {a}"))
                && ip(&format!("netns add {b}"))
                && ip(&format!("link add {a} netns {a} type veth peer name {b} netns {b}"))
                && ip(&format!("-n {a} addr add 10.77.0.1/24 dev {a}"))
                && ip(&format!("-n {b} addr add 10.77.0.2/24 dev {b}"))
                && ip(&format!("-n {a} link set {a} up"))
                && ip(&format!("-n {b} link set {b} up"))
                && ip(&format!("-n {b} link set lo up"));
            let link = Self(name);
            assert!(created, "cannot create two network namespaces and a veth pair");
            link
        }
        fn exec_prefix(&self, end: &str) -> Vec<String> {
            strings(&["ip", "netns", "exec", &format!("{}{end}", self.0)])
        }
        /// The hosts of a primary and of a backup.
        fn hosts(&self) -> [Host; 2] {
            let listen = Some("10.77.0.2:7878".to_owned());
            ["a", "b"].map(|end| Host {
                wrapper: self.exec_prefix(end),
                listen: listen.clone(),
                ..Host::with_args(&["--insecure"])
            })
        }
        fn disconnect(&self) {
            set(&format!("{}a", self.0), "down");
        }
    }

    impl Drop for VethPair {
        fn drop(&mut self) {
            for end in ["a", "b"] {
                let _ = Command::new("ip").args(["netns", "del", &format!("{}{end}", self.0)]).output();
            }
        }
    }

    #[test]
    #[ignore = "needs root and iproute2"]
    fn backup_waits_again_after_losing_the_primary_during_a_join() {
        let link = VethPair::create();
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        let flags = |disk: &str| strings(&[&TINY_VM[..], &["--disk", disk, "--clone-bandwidth", "1M"]].concat());
        let [a, b] = link.hosts();
        let (backup, listen) = b.backup(dir, "backup", &flags(&path_in(dir, "b.img")));
        let vm = a.unprotected_primary(dir, "vm", &flags(&full_disk(dir, "a.img", 8 << 20)));
        start_join(dir, "vm", &listen);
        eventually("the clone is in progress", || {
            status(dir, "vm").ok()?.join.filter(|join| join.sent_bytes + join.disk_sent_bytes > 1 << 19)
        });
        link.disconnect();
        vm.signal(Signal::KILL);
        let partition = Instant::now();
        while !backup.log().contains("pairing failed") {
            assert!(partition.elapsed() < Duration::from_secs(25), "{}", backup.log());
            std::thread::sleep(ms(50));
        }
    }

    #[test]
    #[ignore = "needs root and iproute2"]
    fn partition_leaves_exactly_one_primary() {
        for round in 0..rounds(3).min(10) {
            let link = VethPair::create();
            let [primary, backup] = link.hosts();
            let mut pair = Pair::start(&Options { primary, backup, ..Options::tiny(&["--failure-timeout", "2s"]) });
            let mut client = pair.client();
            client.exercise(ms(100)).expect("a right history");
            link.disconnect();
            client.exercise(ms(200)).and_then(|()| client.verify()).expect("a right history");
            let primary = eventually("exactly one replica exits", || {
                let primary = pair.primary.is_running();
                (primary != pair.backup.is_running()).then_some(primary)
            });
            if primary { &mut pair.backup } else { &mut pair.primary }.expect_exit(70);
            client
                .exercise(ms(100))
                .and_then(|()| client.verify())
                .unwrap_or_else(|error| panic!("round {round}: {error}"));
        }
    }

    /// With `POLLUX_CUT_S=60` and `--ignored --nocapture`, this measures an outage of that many seconds.
    #[test]
    #[ignore = "needs root and iproute2"]
    fn service_recovers_soon_after_a_switch_outage() {
        if let Ok(link) = std::env::var(LINK_VARIABLE) {
            return measure_cuts(&link);
        }
        let link = VethPair::create();
        // The switch and the client are in one namespace, and the VM is in the other.
        let args = link.exec_prefix("b");
        let mut inside = Command::new(&args[0]);
        inside.args(&args[1..]).arg(std::env::current_exe().expect("it runs")).env(LINK_VARIABLE, &link.0);
        let test = "faults::partition::service_recovers_soon_after_a_switch_outage";
        assert!(inside.args(["--exact", test, "--ignored", "--nocapture"]).status().expect("it runs").success());
    }

    fn measure_cuts(link: &str) {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        let switch = Switch::listening(dir, "10.77.0.2:7879", &["--insecure"], &["7000/udp"]);
        let (service, net) = (switch.published[0], &switch.net);
        let args = ["run", "--insecure", "--kernel", TINY, "--memory", "16M", "--console", "none", "--net", net];
        let vm = spawn(dir, "vm", &strings(&["ip", "netns", "exec", &format!("{link}a")]), &strings(&args));
        let mut client = Client::new(service, 1);
        let requested = std::env::var("POLLUX_CUT_S").map(|text| text.parse().expect("seconds"));
        for cut_s in requested.map_or(vec![1.0, 5.0], |cut_s| vec![cut_s]) {
            client.wait_ready();
            let end = format!("{link}b");
            set(&end, "down");
            let partition = Instant::now();
            let repair = std::thread::spawn(move || {
                std::thread::sleep(Duration::from_secs_f64(cut_s));
                set(&end, "up");
            });
            client.call("GET", "", Duration::from_secs_f64(cut_s + 60.0)).unwrap_or_else(|| panic!("{}", vm.log()));
            let waited_s = partition.elapsed().as_secs_f64();
            repair.join().expect("no panic");
            println!("outage of {cut_s} s: the client waited for {waited_s:.2} s");
            // The bound that follows from the reconnection back-off. The assertion adds three seconds for a
            // busy machine.
            let limit_s = if cut_s < 3.0 { 2.0 * cut_s + 0.2 } else { cut_s + 1.2 };
            assert!(waited_s < limit_s + 3.0, "{waited_s} s for an outage of {cut_s} s:\n{}", vm.log());
        }
    }
}

mod mount {
    use super::*;
    use std::path::Path;
    use std::process::{Command, Output};

    /// Runs a command in the mount namespace of `process`.
    fn on_host_of(process: &Process, args: &[&str]) -> Output {
        let pid = process.child.id().to_string();
        Command::new("nsenter").args(["-t", &pid, "-m"]).args(args).output().expect("util-linux")
    }

    /// Returns a wrapper that bind-mounts `storage` at `mount_point` in a new mount namespace.
    fn with_bind_mount(storage: &str, mount_point: &str) -> Vec<String> {
        let mount = format!("mount --bind {storage} {mount_point} && exec \"$0\" \"$@\"");
        strings(&["unshare", "-m", "sh", "-c", &mount])
    }

    #[test]
    #[ignore = "needs root and util-linux"]
    fn unmounted_store_causes_no_split_brain() {
        pollux_testing::require!(root, "unshare", "nsenter");
        let temp = tempfile::tempdir().expect("a directory");
        let (storage, mount_point) = (store(temp.path()), temp.path().join("mounted"));
        std::fs::create_dir(&mount_point).unwrap();
        let at = mount_point.display().to_string();
        let host = || Host { store: Some(at.clone()), ..Host::wrapped(with_bind_mount(&storage, &at)) };
        let options = Options { primary: host(), backup: host(), ..Options::tiny(&["--failure-timeout", "3s"]) };
        let mut pair = Pair::start(&options);
        let mut client = pair.client();
        for side in [&pair.primary, &pair.backup] {
            assert!(on_host_of(side, &["umount", "-l", &at]).status.success());
        }
        client.exercise(ms(100)).expect("a healthy pair needs no arbiter");

        pair.primary.signal(Signal::STOP);
        client.exercise(ms(1000)).expect("the backup has the directory open, and takes over");
        pair.primary.signal(Signal::CONT);
        pair.primary.expect_exit(70);

        let (spec, socket) = (spec_file(temp.path(), "anew", &TINY_VM), path_in(temp.path(), "anew.sock"));
        let start_second_primary = || {
            let args = ["timeout", "60", POLLUX, "replica", "--role", "primary", "--spec", &spec, "--socket", &socket];
            let output = on_host_of(&pair.backup, &[&args[..], &["--store", &at]].concat());
            (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
        };
        let (status, output) = start_second_primary();
        assert!(status == Some(1) && output.contains("is not initialized"), "{status:?}: {output}");
        let is_empty = |mount_point: &Path| std::fs::read_dir(mount_point).unwrap().next().is_none();
        assert!(is_empty(&mount_point), "no store is created at the bare mount point");

        assert!(on_host_of(&pair.backup, &["mount", "--bind", &storage, &at]).status.success());
        let (status, output) = start_second_primary();
        assert!(status == Some(70) && output.contains("is held by"), "{status:?}: {output}");
        let (_again, listen) = host().backup(&pair.dir, "again", &pair.first_host_flags());
        add_backup(&pair.dir, "backup", &listen).expect("it joins");
        wait_for_role(&pair.dir, "again", Role::Backup);
        pair.backup.signal(Signal::KILL);
        client.exercise(ms(200)).and_then(|()| client.verify()).expect("a right history");
    }
}
