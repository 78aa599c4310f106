//! Injects faults into real replica processes that run the embedded guest. After each fault there must be at most one
//! primary, and all responses must be consistent.
//!
//! `POLLUX_FAULT_ROUNDS` sets the number of rounds per fault, and `POLLUX_FAULT_SEED` the seed.

use crate::common::*;
use pollux_store::DirectoryStore;
use std::time::Duration;

fn seed(test_id: u64) -> Random {
    let base = std::env::var("POLLUX_FAULT_SEED").ok().and_then(|n| n.parse().ok()).unwrap_or(1u64);
    Random(base.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(test_id) | 1)
}

/// Injects `fault` into a working pair at a random moment, several times, and checks the client's responses.
fn check_fault(test_id: u64, fault: impl Fn(&mut Pair, &mut Random)) {
    check_fault_with(test_id, &[PairOptions::default()], rounds(4), fault);
}

/// Like [`check_fault`], cycling through `variants`.
fn check_fault_with(test_id: u64, variants: &[PairOptions], rounds: u64, fault: impl Fn(&mut Pair, &mut Random)) {
    let mut random = seed(test_id);
    for (round, options) in (0..rounds).zip(variants.iter().cycle()) {
        let mut pair = Pair::start(options);
        let mut client = pair.client();
        let before = ms(random.below(200));
        let mut result = client.run_load(before);
        fault(&mut pair, &mut random);
        result = result.and_then(|()| client.run_load(ms(100))).and_then(|()| client.verify());
        assert!(result.is_ok(), "round {round}: {result:?}");
        let is_primary = |status: Option<ReplicaStatus>| status.is_some_and(|status| status.role.is_primary());
        eventually("exactly one replica runs the VM", || {
            (is_primary(pair.primary_status()) != is_primary(pair.backup_status())).then_some(())
        });
    }
}

#[test]
fn backup_takes_over_from_a_killed_primary() {
    check_fault(1, |pair, _| {
        pair.primary.kill();
    });
}

/// Fills a pipe, so that the next write blocks until the pipe is read.
fn fill_pipe(pipe: &std::io::PipeWriter) {
    use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
    let flags = fcntl_getfl(pipe).expect("get the pipe's flags");
    fcntl_setfl(pipe, flags | OFlags::NONBLOCK).expect("make the pipe non-blocking");
    for len in [4096, 1] {
        while rustix::io::write(pipe, &vec![b'.'; len]).is_ok() {}
    }
    fcntl_setfl(pipe, flags).expect("restore the pipe's flags");
}

#[test]
fn blocked_stderr_does_not_block_a_failover() {
    for primary_dies in [true, false] {
        let (mut reader, writer) = std::io::pipe().expect("create a pipe");
        let pipe_writer = writer.try_clone().expect("duplicate the pipe descriptor");
        let [primary, backup] = [writer.try_clone().expect("duplicate the pipe descriptor"), writer]
            .map(|pipe| HostConfig { stderr: Some(pipe), ..HostConfig::default() });
        let mut pair = Pair::start(&PairOptions { primary, backup, ..PairOptions::default() });
        let mut client = pair.client();
        fill_pipe(&pipe_writer);
        let victim = if primary_dies { &mut pair.primary } else { &mut pair.backup };
        victim.kill();
        client.run_load(ms(200)).and_then(|()| client.verify()).expect("the survivor continues");
        drop(pipe_writer);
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
        let output = reader_thread.join().expect("join the thread");
        assert!(!output.contains("\u{1b}["), "the pipe has colour codes: {output}");
        let expected = if primary_dies { "took over" } else { "continuing without a backup" };
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "needs an x86-64 host")]
fn backup_with_another_engine_takes_over() {
    let options = MIXED_ENGINES.map(|[primary, backup]| {
        let mut options = PairOptions::default();
        options.primary_flags.extend(strings(&["--engine", primary]));
        options.backup_flags.extend(strings(&["--engine", backup]));
        options
    });
    check_fault_with(5, &options, rounds(4), |pair, _| {
        pair.primary.kill();
    });
}

#[test]
fn primary_continues_after_its_backup_is_killed() {
    check_fault(2, |pair, _| {
        pair.backup.kill();
    });
}

#[test]
fn responses_stay_consistent_when_the_primary_is_suspended() {
    check_fault_with(3, &[PairOptions::default()], rounds(3), |pair, random| {
        pair.primary.signal(Signal::STOP);
        std::thread::sleep(ms(150 + random.below(600)));
        pair.primary.signal(Signal::CONT);
    });
}

#[test]
fn responses_stay_consistent_when_the_backup_is_suspended() {
    check_fault_with(4, &[PairOptions::default()], rounds(3), |pair, random| {
        pair.backup.signal(Signal::STOP);
        std::thread::sleep(ms(150 + random.below(600)));
        pair.backup.signal(Signal::CONT);
    });
}

#[test]
fn stopped_primary_exits_when_resumed_after_a_takeover() {
    let mut pair = Pair::start(&PairOptions::default());
    let mut client = pair.client();
    client.run_load(ms(50)).expect("responses are consistent");
    pair.primary.signal(Signal::STOP);
    wait_for_role(&pair.dir, "backup", Role::Unprotected);
    client.run_load(ms(100)).expect("the backup continues");
    pair.primary.signal(Signal::CONT);
    pair.primary.expect_exit(70);
    client.run_load(ms(100)).and_then(|()| client.verify()).expect("responses are consistent");
}

#[test]
fn takeover_waits_while_the_store_is_unreachable() {
    let mut pair = Pair::start(&PairOptions::default());
    let mut client = pair.client();
    client.run_load(ms(50)).expect("responses are consistent");
    // A process keeps the directory open even if it is moved, so the test hides the marker file instead.
    let store = pair.dir.join("store/pollux-arbiter");
    let hidden_path = pair.dir.join("store/away");
    std::fs::rename(&store, &hidden_path).expect("hide the store's marker file");
    pair.primary.kill();
    wait_for_role(&pair.dir, "backup", Role::Claiming);
    assert_eq!(client.call("GET", "", ms(700)), None, "no replica may respond");
    assert_eq!(pair.backup_status().expect("query the backup's status").role, Role::Claiming);
    std::fs::rename(&hidden_path, &store).expect("restore the store's marker file");
    client.run_load(ms(100)).and_then(|()| client.verify()).expect("responses are consistent");
}

/// Returns a command prefix under which writes beyond 1 MiB of any file fail.
fn file_size_limit_wrapper() -> Vec<String> {
    strings(&["sh", "-c", "trap '' XFSZ; ulimit -f 2048; exec \"$0\" \"$@\""])
}

#[test]
fn backup_with_a_full_disk_exits_and_the_vm_continues() {
    let mut pair = Pair::start_unsynced(&PairOptions {
        backup: HostConfig::with_wrapper(file_size_limit_wrapper()),
        ..PairOptions::default()
    });
    let mut client = pair.client();
    pair.backup.expect_exit(72);
    assert!(pair.backup.log().contains("disk 0"), "{}", pair.backup.log());
    client.run_load(ms(200)).and_then(|()| client.verify()).expect("responses are consistent");
    assert_eq!(pair.primary_status().expect("query the status").role, Role::Unprotected);
}

#[test]
fn primary_with_a_full_disk_hands_over() {
    let mut pair = Pair::start_unsynced(&PairOptions {
        primary: HostConfig::with_wrapper(file_size_limit_wrapper()),
        ..PairOptions::default()
    });
    let mut client = pair.client();
    pair.primary.expect_exit(0);
    let response = client.call("PUT", " 400 1", TIMEOUT);
    assert_eq!(response.as_deref(), Some("ok"), "the backup's disk accepts the write");
    client.run_load(ms(200)).and_then(|()| client.verify()).expect("responses are consistent");
}

#[test]
fn guest_exit_ends_both_replicas_and_retires_the_generation() {
    let mut pair = Pair::start(&PairOptions::default());
    let mut client = pair.client();
    eventually("the primary exits", || {
        let _ = client.call("DIE", " 5", ms(100));
        (!pair.primary.is_running()).then_some(())
    });
    pair.primary.expect_exit(5);
    pair.backup.expect_exit(0);
    let store = DirectoryStore::open(&pair.dir.join("store")).expect("open the store");
    let newest = store.newest("vm").expect("read the newest claim");
    assert!(newest.as_ref().is_some_and(pollux_arbiter::Claim::is_tombstone), "{newest:?}");
    let next = pollux_arbiter::first_generation(newest.as_ref()).expect("the VM may be started again");
    assert_eq!(next.0, 3, "the generation that a suspended backup would claim is skipped");
}

#[test]
fn stop_ends_both_replicas() {
    let mut pair = Pair::start(&PairOptions::default());
    run_ok(&pair.dir, &["stop", "vm"]);
    pair.primary.expect_exit(0);
    pair.backup.expect_exit(0);
}

#[test]
fn sigterm_and_sighup_hand_over() {
    for signal in [Signal::TERM, Signal::HUP] {
        let mut pair = Pair::start(&PairOptions::default());
        let mut client = pair.client();
        client.run_load(ms(100)).expect("responses are consistent");
        pair.primary.signal(signal);
        client.run_load(ms(400)).and_then(|()| client.verify()).expect("no acknowledged write is lost");
        pair.primary.expect_exit(0);
        assert!(pair.primary.log().contains("handed over"), "the log reports the handover: {}", pair.primary.log());
        let survivor =
            eventually("the backup has taken over", || pair.backup_status().filter(|s| s.role == Role::Unprotected));
        assert_eq!(survivor.generation, 2);
        pair.backup.signal(Signal::TERM);
        pair.backup.expect_exit(0);
    }
}

#[test]
fn second_start_of_a_running_vm_is_rejected() {
    let pair = Pair::start(&PairOptions::default());
    let launch = HostConfig::default().write_launch(&pair.dir, "second", PRIMARY, &TINY_VM);
    let (status, error) = run_expect_err(&pair.dir, &["replica", &launch]);
    assert_eq!((status, error.code), (Some(70), ErrorCode::HeldElsewhere), "{error}");
}

mod partition {
    use super::*;
    use std::process::Command;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Instant;

    fn set_link_state(end: &str, state: &str) {
        let status = Command::new("ip").args(["-n", end, "link", "set", end, state]).status();
        assert!(status.is_ok_and(|status| status.success()), "{end} is set {state}");
    }

    /// Two network namespaces, connected by a veth pair.
    struct VethPair(String, tempfile::TempDir);

    impl VethPair {
        fn create() -> Self {
            pollux_testing::require!(root, "ip");
            static NEXT_ID: AtomicU32 = AtomicU32::new(0);
            let name = format!("px{}x{}", std::process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
            let a = format!("{name}a");
            let b = format!("{name}b");
            let ip = |args: &str| Command::new("ip").args(args.split(' ')).output().is_ok_and(|o| o.status.success());
            let created = ip(&format!("netns add {a}"))
                && ip(&format!("netns add {b}"))
                && ip(&format!("link add {a} netns {a} type veth peer name {b} netns {b}"))
                && ip(&format!("-n {a} addr add 10.77.0.1/24 dev {a}"))
                && ip(&format!("-n {b} addr add 10.77.0.2/24 dev {b}"))
                && ip(&format!("-n {a} link set {a} up"))
                && ip(&format!("-n {b} link set {b} up"))
                && ip(&format!("-n {b} link set lo up"));
            let link = Self(name, tempfile::tempdir().expect("create a temporary directory"));
            assert!(created, "cannot create two network namespaces and a veth pair");
            link
        }
        fn exec_prefix(&self, end: &str) -> Vec<String> {
            strings(&["ip", "netns", "exec", &format!("{}{end}", self.0)])
        }
        /// The hosts of a primary and of a backup.
        fn hosts(&self) -> [HostConfig; 2] {
            exchange_keys(&self.1.path().join("a"), &self.1.path().join("b"));
            let listen = Some("10.77.0.2:7878".to_owned());
            ["a", "b"].map(|end| HostConfig {
                wrapper: self.exec_prefix(end),
                listen: listen.clone(),
                trust_dir: Some(self.1.path().join(end)),
                ..HostConfig::default()
            })
        }
        fn disconnect(&self) {
            set_link_state(&format!("{}a", self.0), "down");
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
    fn backup_recovers_from_losing_the_primary_during_join() {
        let link = VethPair::create();
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let dir = temp.path();
        let flags = |disk: &str| strings(&[&TINY_VM[..], &["--disk", disk, "--join-bandwidth", "1M"]].concat());
        let [a, b] = link.hosts();
        let (backup, listen) = b.start_backup(dir, "backup", &flags(&path_in(dir, "b.img")));
        let vm = a.start_unprotected_primary(dir, "vm", &flags(&disk_with_data(dir, "a.img", 8 << 20)));
        start_join(dir, "vm", &listen);
        eventually("the join is in progress", || {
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
            let mut pair = Pair::start(&PairOptions { primary, backup, ..PairOptions::default() });
            let mut client = pair.client();
            client.run_load(ms(100)).expect("responses are consistent");
            link.disconnect();
            client.run_load(ms(200)).and_then(|()| client.verify()).expect("responses are consistent");
            let primary = eventually("exactly one replica exits", || {
                let primary = pair.primary.is_running();
                (primary != pair.backup.is_running()).then_some(primary)
            });
            if primary { &mut pair.backup } else { &mut pair.primary }.expect_exit(70);
            client
                .run_load(ms(100))
                .and_then(|()| client.verify())
                .unwrap_or_else(|error| panic!("round {round}: {error}"));
        }
    }
}

mod mount {
    use super::*;
    use std::path::Path;
    use std::process::{Command, Output};

    /// Runs a command in the mount namespace of `process`.
    fn run_in_mount_namespace(process: &Process, args: &[&str]) -> Output {
        let pid = process.child.id().to_string();
        Command::new("nsenter").args(["-t", &pid, "-m"]).args(args).output().expect("run nsenter")
    }

    /// Returns a command prefix that bind-mounts `storage` at `mount_point` in a new mount namespace.
    fn with_bind_mount(storage: &str, mount_point: &str) -> Vec<String> {
        let mount = format!("mount --bind {storage} {mount_point} && exec \"$0\" \"$@\"");
        strings(&["unshare", "-m", "sh", "-c", &mount])
    }

    #[test]
    #[ignore = "needs root and util-linux"]
    fn unmounted_store_causes_no_split_brain() {
        pollux_testing::require!(root, "unshare", "nsenter");
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let storage = store(temp.path());
        let mount_point = temp.path().join("mounted");
        std::fs::create_dir(&mount_point).unwrap();
        let at = mount_point.display().to_string();
        let host =
            || HostConfig { store: Some(at.clone()), ..HostConfig::with_wrapper(with_bind_mount(&storage, &at)) };
        let options = PairOptions { primary: host(), backup: host(), ..PairOptions::default() };
        let mut pair = Pair::start(&options);
        let mut client = pair.client();
        for side in [&pair.primary, &pair.backup] {
            assert!(run_in_mount_namespace(side, &["umount", "-l", &at]).status.success());
        }
        client.run_load(ms(100)).expect("a healthy pair does not need the store");

        pair.primary.signal(Signal::STOP);
        client.run_load(ms(1000)).expect("the backup has the directory open, and takes over");
        pair.primary.signal(Signal::CONT);
        pair.primary.expect_exit(70);

        let launch = host().write_launch(temp.path(), "anew", PRIMARY, &TINY_VM);
        let start_second_primary = || {
            let output = run_in_mount_namespace(&pair.backup, &["timeout", "60", POLLUX, "replica", &launch]);
            (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
        };
        let (status, output) = start_second_primary();
        assert!(status == Some(1) && output.contains("is not initialized"), "{status:?}: {output}");
        let is_empty = |mount_point: &Path| std::fs::read_dir(mount_point).unwrap().next().is_none();
        assert!(is_empty(&mount_point), "no store is created at the bare mount point");

        assert!(run_in_mount_namespace(&pair.backup, &["mount", "--bind", &storage, &at]).status.success());
        let (status, output) = start_second_primary();
        assert!(status == Some(70) && output.contains("is held by"), "{status:?}: {output}");
        let (_new_backup, listen) = host().start_backup(&pair.dir, "again", &pair.flags_reusing_primary_disk());
        add_backup(&pair.dir, "backup", &listen).expect("the join succeeds");
        wait_for_role(&pair.dir, "again", Role::Backup);
        pair.backup.signal(Signal::KILL);
        client.run_load(ms(200)).and_then(|()| client.verify()).expect("responses are consistent");
    }
}
