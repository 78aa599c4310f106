//! Faults in real processes, on the embedded guest. After each: at most one live VM, and a history that is right.
//!
//! `POLLUX_FAULT_ROUNDS` sets how many rounds of each kind are run, `POLLUX_FAULT_SEED` the seed.

use crate::common::*;
use pollux_store::FileArbiter;
use std::time::Duration;

fn seed(kind: u64) -> Random {
    let base = std::env::var("POLLUX_FAULT_SEED").ok().and_then(|n| n.parse().ok()).unwrap_or(1u64);
    Random(base.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(kind) | 1)
}

/// Runs `fault` against a working pair, `rounds` times, at random moments; the history must be right afterwards.
fn under_fault(kind: u64, fault: impl Fn(&mut Pair, &mut Random)) {
    under_fault_with(kind, &[Options::default()], rounds(4), fault);
}

/// The same against pairs of several kinds in turn.
fn under_fault_with(kind: u64, of: &[Options], rounds: u64, fault: impl Fn(&mut Pair, &mut Random)) {
    let mut random = seed(kind);
    for (round, options) in (0..rounds).zip(of.iter().cycle()) {
        let mut pair = Pair::start(options);
        let mut client = pair.client();
        let before = ms(random.below(200));
        let mut work = client.work(before);
        fault(&mut pair, &mut random);
        work = work.and_then(|()| client.work(ms(100))).and_then(|()| client.check());
        assert!(work.is_ok(), "round {round}: {work:?}");
        let runs = |status: Option<ReplicaStatus>| status.is_some_and(|status| status.role.is_running());
        eventually("exactly one replica runs the VM", || {
            (runs(pair.primary_status()) != runs(pair.backup_status())).then_some(())
        });
    }
}

/// For tests in which a replica falls silent. The join must fit into the timeout, too.
fn short_timeout() -> Options {
    Options::tiny(&["--failure-timeout", "1s"])
}

#[test]
fn a_killed_primary_is_taken_over_from() {
    under_fault(1, |pair, _| {
        pair.primary.kill();
    });
}

/// Fills a pipe, so that the next write blocks until the pipe is read.
fn fill(pipe: &std::io::PipeWriter) {
    use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
    let flags = fcntl_getfl(pipe).expect("a pipe");
    fcntl_setfl(pipe, flags | OFlags::NONBLOCK).expect("a pipe");
    for piece in [4096, 1] {
        while rustix::io::write(pipe, &vec![b'.'; piece]).is_ok() {}
    }
    fcntl_setfl(pipe, flags).expect("a pipe");
}

#[test]
fn a_log_that_stands_still_stops_no_failover() {
    for primary_dies in [true, false] {
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        let full = writer.try_clone().expect("a descriptor");
        let [primary, backup] = [writer.try_clone().expect("a descriptor"), writer]
            .map(|pipe| Host { stderr: Some(pipe), ..Host::default() });
        let mut pair = Pair::start(&Options { primary, backup, ..Options::default() });
        let mut client = pair.client();
        fill(&full);
        let dies = if primary_dies { &mut pair.primary } else { &mut pair.backup };
        dies.kill();
        client.work(ms(200)).and_then(|()| client.check()).expect("the survivor goes on");
        drop(full);
        // A reader then gets all lines that were buffered.
        let mut said = String::new();
        let reading = std::thread::spawn(move || {
            use std::io::Read;
            let mut bytes = Vec::new();
            let _ = reader.read_to_end(&mut bytes);
            said.push_str(&String::from_utf8_lossy(&bytes));
            said
        });
        let survivor = if primary_dies { &mut pair.backup } else { &mut pair.primary };
        survivor.signal(Signal::TERM);
        survivor.expect_exit(0);
        let said = reading.join().expect("no panic");
        assert!(!said.contains("\u{1b}["), "colours in a pipe: {said}");
        let wanted = if primary_dies { "this side is live" } else { "running on without a backup" };
        assert!(said.contains(wanted), "{said}");
    }
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "needs an x86-64 host")]
fn a_killed_primary_is_taken_over_from_by_a_backup_with_another_engine() {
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
fn a_killed_backup_is_done_without() {
    under_fault(2, |pair, _| {
        pair.backup.kill();
    });
}

#[test]
fn a_paused_primary_that_returns_contradicts_no_response() {
    under_fault_with(3, &[short_timeout()], rounds(3), |pair, random| {
        pair.primary.signal(Signal::STOP);
        std::thread::sleep(ms(500 + random.below(1200)));
        pair.primary.signal(Signal::CONT);
    });
}

#[test]
fn a_paused_backup_that_returns_contradicts_no_response() {
    under_fault_with(4, &[short_timeout()], rounds(3), |pair, random| {
        pair.backup.signal(Signal::STOP);
        std::thread::sleep(ms(500 + random.below(1200)));
        pair.backup.signal(Signal::CONT);
    });
}

#[test]
fn a_paused_primary_halts_when_it_returns_after_the_takeover() {
    let mut pair = Pair::start(&Options::tiny(&["--failure-timeout", "3s"]));
    let mut client = pair.client();
    client.work(ms(50)).expect("a right history");
    pair.primary.signal(Signal::STOP);
    wait_for_role(&pair.dir, "backup", Role::Solo);
    client.work(ms(100)).expect("the backup goes on");
    pair.primary.signal(Signal::CONT);
    pair.primary.expect_exit(70);
    client.work(ms(100)).and_then(|()| client.check()).expect("a right history");
}

#[test]
fn an_unreachable_arbiter_lets_no_replica_run_until_it_is_back() {
    let mut pair = Pair::start(&Options::default());
    let mut client = pair.client();
    client.work(ms(50)).expect("a right history");
    // The directory itself may be moved: who has it open still has it. Without its marker it is not the arbiter.
    let (arbiter, away) = (pair.dir.join("store/pollux-arbiter"), pair.dir.join("store/away"));
    std::fs::rename(&arbiter, &away).expect("moved");
    pair.primary.kill();
    wait_for_role(&pair.dir, "backup", Role::Claiming);
    assert_eq!(client.call("GET", "", ms(700)), None, "no replica may respond");
    assert_eq!(pair.backup_status().expect("it waits").role, Role::Claiming);
    std::fs::rename(&away, &arbiter).expect("moved back");
    client.work(ms(100)).and_then(|()| client.check()).expect("a right history");
}

/// Files of a process wrapped like this cannot grow, nor be written, beyond 1 MiB: its disk fails behind that.
fn failing_disk() -> Vec<String> {
    strings(&["sh", "-c", "trap '' XFSZ; ulimit -f 2048; exec \"$0\" \"$@\""])
}

#[test]
fn a_backup_whose_disk_is_full_leaves_the_pair_and_the_vm_goes_on() {
    let mut pair = Pair::joining(&Options { backup: Host::wrapped(failing_disk()), ..Options::default() });
    let mut client = pair.client();
    pair.backup.expect_exit(72);
    assert!(pair.backup.log().contains("disk 0"), "{}", pair.backup.log());
    client.work(ms(200)).and_then(|()| client.check()).expect("a right history");
    assert_eq!(pair.primary_status().expect("it runs").role, Role::Solo);
}

#[test]
fn a_primary_whose_disk_is_full_hands_over_and_its_guest_never_knows() {
    let mut pair = Pair::joining(&Options { primary: Host::wrapped(failing_disk()), ..Options::default() });
    let mut client = pair.client();
    pair.primary.expect_exit(0);
    let good = client.call("PUT", " 400 1", TIMEOUT);
    assert_eq!(good.as_deref(), Some("ok"), "the other disk has room behind 1 MiB");
    client.work(ms(200)).and_then(|()| client.check()).expect("a right history");
}

#[test]
fn a_guest_that_ends_ends_both_sides_and_its_generations_are_spent() {
    let mut pair = Pair::start(&Options::default());
    let mut client = pair.client();
    eventually("the primary exits", || {
        let _ = client.call("DIE", " 5", ms(100));
        (!pair.primary.is_running()).then_some(())
    });
    pair.primary.expect_exit(5);
    pair.backup.expect_exit(0);
    let arbiter = FileArbiter::open(&pair.dir.join("store")).expect("a store");
    let newest = arbiter.newest("vm").expect("readable");
    assert!(newest.as_ref().is_some_and(pollux_arbiter::Claim::is_end), "{newest:?}");
    let next = pollux_arbiter::first_generation(newest.as_ref()).expect("the VM may be started again");
    assert_eq!(next.0, 3, "behind what a copy that slept would claim");
}

#[test]
fn stop_ends_both_sides() {
    let mut pair = Pair::start(&Options::default());
    succeed(&pair.dir, &["stop", "vm"]);
    pair.primary.expect_exit(0);
    pair.backup.expect_exit(0);
}

#[test]
fn a_primary_that_is_told_to_end_hands_the_vm_over_and_its_clients_notice_nothing_wrong() {
    for signal in [Signal::TERM, Signal::HUP] {
        let mut pair = Pair::start(&Options::default());
        let mut client = pair.client();
        client.work(ms(100)).expect("a right history");
        pair.primary.signal(signal);
        client.work(ms(400)).and_then(|()| client.check()).expect("nothing is lost");
        pair.primary.expect_exit(0);
        assert!(pair.primary.log().contains("handed over"), "it says so: {}", pair.primary.log());
        let solo = eventually("the backup is live", || pair.backup_status().filter(|s| s.role == Role::Solo));
        assert_eq!(solo.generation, 2);
        pair.backup.signal(Signal::TERM);
        pair.backup.expect_exit(0);
    }
}

#[test]
fn a_second_start_of_a_vm_that_runs_is_refused() {
    let pair = Pair::start(&Options::default());
    let (spec, socket) = (spec_file(&pair.dir, "second", &TINY_VM), path_in(&pair.dir, "second.sock"));
    let args =
        ["replica", "--role", "primary", "--spec", &spec, "--store", &store(&pair.dir), "--socket", &socket];
    let (status, error) = fail(&pair.dir, &args);
    assert_eq!((status, error.code), (Some(70), ErrorCode::HeldElsewhere), "{error}");
}

mod cut {
    use super::*;
    use std::process::Command;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Instant;

    /// Names the cable to the part of a test that runs at its end.
    const INSIDE: &str = "POLLUX_TEST_CABLE";

    fn set(end: &str, state: &str) {
        let status = Command::new("ip").args(["-n", end, "link", "set", end, state]).status();
        assert!(status.is_ok_and(|status| status.success()), "{end} is set {state}");
    }

    /// Two network namespaces with a link between them that can be cut.
    struct Cable(String);

    impl Cable {
        fn lay() -> Self {
            pollux_testing::require!(root, "ip");
            static LAID: AtomicU32 = AtomicU32::new(0);
            let name = format!("px{}x{}", std::process::id(), LAID.fetch_add(1, Ordering::Relaxed));
            let (a, b) = (format!("{name}a"), format!("{name}b"));
            let ip = |args: &str| {
                Command::new("ip").args(args.split(' ')).output().is_ok_and(|o| o.status.success())
            };
            let laid = ip(&format!("netns add {a}"))
                && ip(&format!("netns add {b}"))
                && ip(&format!("link add {a} netns {a} type veth peer name {b} netns {b}"))
                && ip(&format!("-n {a} addr add 10.77.0.1/24 dev {a}"))
                && ip(&format!("-n {b} addr add 10.77.0.2/24 dev {b}"))
                && ip(&format!("-n {a} link set {a} up"))
                && ip(&format!("-n {b} link set {b} up"))
                && ip(&format!("-n {b} link set lo up"));
            let cable = Self(name);
            assert!(laid, "cannot create two network namespaces and a veth pair");
            cable
        }
        fn inside(&self, end: &str) -> Vec<String> {
            strings(&["ip", "netns", "exec", &format!("{}{end}", self.0)])
        }
        /// The hosts of a primary and of a backup.
        fn hosts(&self) -> [Host; 2] {
            let listen = Some("10.77.0.2:7878".to_owned());
            ["a", "b"].map(|end| Host {
                wrapper: self.inside(end),
                listen: listen.clone(),
                ..Host::with_args(&["--insecure"])
            })
        }
        fn cut(&self) {
            set(&format!("{}a", self.0), "down");
        }
    }

    impl Drop for Cable {
        fn drop(&mut self) {
            for end in ["a", "b"] {
                let _ = Command::new("ip").args(["netns", "del", &format!("{}{end}", self.0)]).output();
            }
        }
    }

    #[test]
    #[ignore = "needs root and iproute2"]
    fn a_backup_whose_primary_loses_power_during_the_join_soon_waits_again() {
        let cable = Cable::lay();
        let keep = tempfile::tempdir().expect("a directory");
        let dir = keep.path();
        let flags =
            |disk: &str| strings(&[&TINY_VM[..], &["--disk", disk, "--clone-bandwidth", "1M"]].concat());
        let [a, b] = cable.hosts();
        let (backup, listen) = b.backup(dir, "backup", &flags(&path_in(dir, "b.img")));
        let vm = a.solo(dir, "vm", &flags(&full_disk(dir, "a.img", 8 << 20)));
        start_join(dir, "vm", &listen);
        eventually("the machine is on its way", || {
            status(dir, "vm").ok()?.join.filter(|join| join.sent_bytes + join.disk_sent_bytes > 1 << 19)
        });
        cable.cut();
        vm.signal(Signal::KILL);
        let cut = Instant::now();
        while !backup.log().contains("not paired") {
            assert!(cut.elapsed() < Duration::from_secs(25), "{}", backup.log());
            std::thread::sleep(ms(50));
        }
    }

    #[test]
    #[ignore = "needs root and iproute2"]
    fn a_cut_link_between_the_hosts_lets_exactly_one_side_run() {
        for round in 0..rounds(3).min(10) {
            let cable = Cable::lay();
            let [primary, backup] = cable.hosts();
            let mut pair =
                Pair::start(&Options { primary, backup, ..Options::tiny(&["--failure-timeout", "2s"]) });
            let mut client = pair.client();
            client.work(ms(100)).expect("a right history");
            cable.cut();
            client.work(ms(200)).and_then(|()| client.check()).expect("a right history");
            let primary = eventually("exactly one replica exits", || {
                let primary = pair.primary.is_running();
                (primary != pair.backup.is_running()).then_some(primary)
            });
            if primary { &mut pair.backup } else { &mut pair.primary }.expect_exit(70);
            client
                .work(ms(100))
                .and_then(|()| client.check())
                .unwrap_or_else(|error| panic!("round {round}: {error}"));
        }
    }

    /// `POLLUX_CUT_S=60 cargo test -p pollux --test all a_client_waits_hardly -- --ignored --nocapture` measures another cut.
    #[test]
    #[ignore = "needs root and iproute2"]
    fn a_client_waits_hardly_longer_than_a_cut_between_the_vm_and_its_switch() {
        if let Ok(cable) = std::env::var(INSIDE) {
            return measure_cuts(&cable);
        }
        let cable = Cable::lay();
        // Switch and client are at one end, the VM is at the other.
        let words = cable.inside("b");
        let mut inside = Command::new(&words[0]);
        inside.args(&words[1..]).arg(std::env::current_exe().expect("it runs")).env(INSIDE, &cable.0);
        let test = "faults::cut::a_client_waits_hardly_longer_than_a_cut_between_the_vm_and_its_switch";
        assert!(
            inside.args(["--exact", test, "--ignored", "--nocapture"]).status().expect("it runs").success()
        );
    }

    fn measure_cuts(cable: &str) {
        let keep = tempfile::tempdir().expect("a directory");
        let dir = keep.path();
        let switch = Switch::listening(dir, "10.77.0.2:7879", &["--insecure"], &["7000/udp"]);
        let (service, net) = (switch.published[0], &switch.net);
        let words =
            ["run", "--insecure", "--kernel", TINY, "--memory", "16M", "--console", "none", "--net", net];
        let vm = spawn(dir, "vm", &strings(&["ip", "netns", "exec", &format!("{cable}a")]), &strings(&words));
        let mut client = Client::new(service, 1);
        let asked = std::env::var("POLLUX_CUT_S").map(|text| text.parse().expect("seconds"));
        for cut_s in asked.map_or(vec![1.0, 5.0], |cut_s| vec![cut_s]) {
            client.wait_ready();
            let end = format!("{cable}b");
            set(&end, "down");
            let cut = Instant::now();
            let repair = std::thread::spawn(move || {
                std::thread::sleep(Duration::from_secs_f64(cut_s));
                set(&end, "up");
            });
            client
                .call("GET", "", Duration::from_secs_f64(cut_s + 60.0))
                .unwrap_or_else(|| panic!("{}", vm.log()));
            let felt = cut.elapsed().as_secs_f64();
            repair.join().expect("no panic");
            println!("a cut of {cut_s} s: the client waited for {felt:.2} s");
            // docs/operations-network.md, and three seconds for a busy machine.
            let promised = if cut_s < 3.0 { 2.0 * cut_s + 0.2 } else { cut_s + 1.2 };
            assert!(felt < promised + 3.0, "{felt} s for a cut of {cut_s} s:\n{}", vm.log());
        }
    }
}

mod mount {
    use super::*;
    use std::path::Path;
    use std::process::{Command, Output};

    /// Does something where `process` does it: its mounts are its own, as those of a host.
    fn on_host_of(process: &Process, words: &[&str]) -> Output {
        let pid = process.child.id().to_string();
        Command::new("nsenter").args(["-t", &pid, "-m"]).args(words).output().expect("util-linux")
    }

    /// A wrapper for a process for which `storage` is mounted at `place`.
    fn mounting(storage: &str, place: &str) -> Vec<String> {
        let mount = format!("mount --bind {storage} {place} && exec \"$0\" \"$@\"");
        strings(&["unshare", "-m", "sh", "-c", &mount])
    }

    #[test]
    #[ignore = "needs root and util-linux"]
    fn a_lost_mount_of_the_arbiter_lets_no_vm_run_twice_and_all_goes_on_when_it_is_back() {
        pollux_testing::require!(root, "unshare", "nsenter");
        let keep = tempfile::tempdir().expect("a directory");
        let (storage, place) = (store(keep.path()), keep.path().join("mounted"));
        std::fs::create_dir(&place).expect("room");
        let at = place.display().to_string();
        let host = || Host { store: Some(at.clone()), ..Host::wrapped(mounting(&storage, &at)) };
        let options =
            Options { primary: host(), backup: host(), ..Options::tiny(&["--failure-timeout", "3s"]) };
        let mut pair = Pair::start(&options);
        let mut client = pair.client();
        for side in [&pair.primary, &pair.backup] {
            assert!(on_host_of(side, &["umount", "-l", &at]).status.success());
        }
        client.work(ms(100)).expect("a whole pair needs no arbiter");

        pair.primary.signal(Signal::STOP);
        client.work(ms(1000)).expect("the backup has the directory open, and goes on");
        pair.primary.signal(Signal::CONT);
        pair.primary.expect_exit(70);

        let (spec, socket) = (spec_file(keep.path(), "anew", &TINY_VM), path_in(keep.path(), "anew.sock"));
        let anew = || {
            let args = [
                "timeout", "60", POLLUX, "replica", "--role", "primary", "--spec", &spec, "--socket", &socket,
            ];
            let output = on_host_of(&pair.backup, &[&args[..], &["--store", &at]].concat());
            (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
        };
        let (status, said) = anew();
        assert!(status == Some(1) && said.contains("is no arbiter"), "{status:?}: {said}");
        let is_empty = |place: &Path| std::fs::read_dir(place).expect("there").next().is_none();
        assert!(is_empty(&place), "no store is created at the bare mount point");

        assert!(on_host_of(&pair.backup, &["mount", "--bind", &storage, &at]).status.success());
        let (status, said) = anew();
        assert!(status == Some(70) && said.contains("is held by"), "{status:?}: {said}");
        let (_again, listen) = host().backup(&pair.dir, "again", &pair.first_host_flags());
        add_backup(&pair.dir, "backup", &listen).expect("it joins");
        wait_for_role(&pair.dir, "again", Role::Backup);
        pair.backup.signal(Signal::KILL);
        client.work(ms(200)).and_then(|()| client.check()).expect("a right history");
    }
}
