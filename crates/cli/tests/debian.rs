//! The real thing: unmodified Debian, its kernel and its redis-server. Needs apt and a few minutes, so the tests
//! are ignored by default; CI runs them.

use crate::common::guest::*;
use crate::common::*;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

fn boots_and_powers_off(extra: &[&str]) {
    let image = image();
    let dir = tempfile::tempdir().expect("a directory");
    let disk = fresh_disk(image, dir.path().join("disk.img"));
    let mut args = kernel_args(image, &disk);
    args.extend(strings(extra));
    let mut vm = Vm::start(dir.path(), &["run"], &args);
    vm.wait_for("root@pollux");
    vm.type_line("nproc; redis-cli ping");
    vm.wait_for("PONG");
    vm.type_line("poweroff");
    vm.process.expect_exit(0);
}

#[test]
#[ignore = "needs a Debian image"]
fn debian_shuts_down_in_good_order_when_its_power_button_is_pressed() {
    let image = image();
    let dir = tempfile::tempdir().expect("a directory");
    let disk = fresh_disk(image, dir.path().join("disk.img"));
    let mut vm = Vm::start(dir.path(), &["run"], &kernel_args(image, &disk));
    vm.wait_for("root@pollux");
    // Its last word is the kernel's, behind init's and redis's.
    succeed(dir.path(), &["stop", "vm", "--timeout", "120s"]);
    vm.wait_for("Power down");
    vm.process.expect_exit(0);
}

/// Lets the guest count its lives on its disk, twice, with a reboot between them.
fn live_twice(vm: &mut Vm) {
    for life in 1..=2 {
        vm.wait_for("root@pollux");
        vm.type_line("echo >> /lives; sync; echo life $(wc -l < /lives)");
        vm.wait_for(&format!("life {life}\r\n"));
        if life == 1 {
            vm.type_line("reboot");
            // The shell that is about to end prompts once more; what is typed at it is lost.
            vm.wait_for("Restarting system");
        }
    }
}

#[test]
#[ignore = "needs a Debian image"]
fn debian_reboots() {
    let image = image();
    let dir = tempfile::tempdir().expect("a directory");
    let disk = fresh_disk(image, dir.path().join("disk.img"));
    let mut vm = Vm::start(dir.path(), &["run"], &kernel_args(image, &disk));
    live_twice(&mut vm);
    vm.type_line("poweroff");
    vm.process.expect_exit(0);
}

#[test]
#[ignore = "needs a Debian image"]
fn debian_reboots_in_a_pair_which_stays_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let (mut vm, mut backup) = debian_pair(f, &[], &[]);
    live_twice(&mut vm);
    for (name, role) in [("vm", Role::Primary), ("backup", Role::Backup)] {
        assert_eq!(status(f, name).map(|status| status.role), Ok(role), "{name}");
    }
    assert_eq!(status(f, "vm").expect("it answers").machine.reboots, 1);
    vm.process.signal(Signal::KILL);
    eventually("the backup is live", || status(f, "backup").ok().filter(|s| s.role == Role::Solo));
    assert!(backup.is_running() && !backup.log().contains("differ"), "{}", backup.log());
}

#[test]
#[ignore = "needs a Debian image"]
fn a_debian_that_panics_ends_its_vm_or_begins_again_as_on_panic_says() {
    let image = image();
    for on_panic in ["stop", "restart"] {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = fresh_disk(image, dir.path().join("disk.img"));
        let mut args = kernel_args(image, &disk);
        args.extend(strings(&["--on-panic", on_panic]));
        let mut vm = Vm::start(dir.path(), &["run"], &args);
        vm.wait_for("root@pollux");
        vm.type_line("echo c > /proc/sysrq-trigger");
        vm.wait_for("Kernel panic");
        if on_panic == "stop" {
            vm.process.expect_exit(1);
        } else {
            vm.wait_for("root@pollux");
            assert_eq!(status(dir.path(), "vm").expect("it answers").machine.reboots, 1);
        }
    }
}

#[test]
#[ignore = "needs a Debian image"]
fn debian_boots_to_a_shell_and_powers_off_with_one_hart() {
    boots_and_powers_off(&[]);
}

#[test]
#[ignore = "needs a Debian image"]
fn debian_boots_to_a_shell_and_powers_off_with_four_harts() {
    boots_and_powers_off(&["--cpus", "4"]);
}

#[test]
#[ignore = "needs a Debian image and OpenSBI"]
fn unmodified_opensbi_boots_debian() {
    const FIRMWARE: &str = "/usr/lib/riscv64-linux-gnu/opensbi/generic/fw_dynamic.bin";
    pollux_testing::require!(FIRMWARE);
    boots_and_powers_off(&["--bios", FIRMWARE]);
}

/// A line to redis and the line that it answers.
fn redis(stream: &mut BufReader<TcpStream>, command: &str) -> std::io::Result<String> {
    writeln!(stream.get_mut(), "{command}\r")?;
    let mut line = String::new();
    stream.read_line(&mut line)?;
    if line.starts_with('$') && !line.starts_with("$-1") {
        line.clear();
        stream.read_line(&mut line)?;
    }
    Ok(line.trim().to_owned())
}

fn connect(service: SocketAddr, timeout: Duration) -> BufReader<TcpStream> {
    let begun = Instant::now();
    loop {
        if let Ok(stream) = TcpStream::connect(service) {
            let _ = stream.set_read_timeout(Some(Duration::from_secs(20)));
            let _ = stream.set_nodelay(true);
            let mut reader = BufReader::new(stream);
            if redis(&mut reader, "PING").is_ok_and(|answer| answer == "+PONG") {
                return reader;
            }
        }
        assert!(begun.elapsed() < timeout, "redis does not answer");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// A recorded boot with network and disk traffic, and what is left of it: the recording, and the disk at its end.
struct Recorded {
    dir: tempfile::TempDir,
    log: String,
}

fn record_a_boot(image: &pollux_image::Image, extra: &[&str]) -> Recorded {
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let disk = fresh_disk(image, f.join("disk.img"));
    let switch = Switch::start(f, &["6379"]);
    let log = f.join("boot.log").display().to_string();
    let mut args = strings(&["--log", &log, "--net", &switch.net]);
    args.extend(strings(extra));
    args.extend(kernel_args(image, &disk));
    let mut vm = Vm::start(f, &["debug", "record"], &args);
    let mut client = connect(switch.published[0], BOOT_TIMEOUT);
    for i in 0..200 {
        assert_eq!(redis(&mut client, &format!("SET recorded:{i} {i}")).expect("an answer"), "+OK");
    }
    vm.type_line("echo typed; sync");
    vm.wait_for("typed");
    std::thread::sleep(Duration::from_millis(300));
    // Forced, so that the recording ends with a guest that still serves.
    succeed(f, &["stop", "--force", "vm"]);
    vm.process.expect_exit(0);
    Recorded { dir, log }
}

fn replay(words: &[&str]) -> (Option<i32>, serde_json::Value, String) {
    let output = Command::new(POLLUX)
        .args(["debug", "replay", "--quiet", "--json"])
        .args(words)
        .output()
        .expect("it runs");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or_default(), said)
}

#[test]
#[ignore = "needs a Debian image"]
fn a_recorded_boot_replays_to_the_same_digests_warm_cold_from_the_middle_and_then_fails_over() {
    let image = image();
    let recorded = record_a_boot(image, &["--digest-interval", "50ms"]);
    let f = recorded.dir.path();
    let end = f.join("end.snapshot").display().to_string();
    // Recorded with the JIT, where there is one.
    let (code, warm, said) = replay(&[&recorded.log, "--snapshot", &end, "--engine", "interpreter"]);
    assert_eq!(code, Some(0), "{said}");
    assert!(warm["digests_equal"].as_u64() >= Some(20), "{warm}");
    let half = (warm["icount"].as_u64().expect("a count") / 2).to_string();
    let middle = f.join("middle.snapshot").display().to_string();
    let (code, _, said) = replay(&[&recorded.log, "--until", &half, "--snapshot", &middle]);
    assert_eq!(code, Some(0), "{said}");
    let (code, second, said) = replay(&[&recorded.log, "--from", &middle, "--cold", "20"]);
    assert_eq!(code, Some(0), "{said}");
    assert_eq!(second["state"], warm["state"], "from the middle, in another process, with cold caches");
    assert_eq!(second["icount"], warm["icount"]);
    let (code, diverged, said) = replay(&[&recorded.log, "--flip", &format!("{half}:0x80400000")]);
    assert_eq!(code, Some(71), "a flipped bit is found: {said}");
    assert!(diverged["what"].as_str().is_some_and(|what| what.contains("page 0x80400")), "{diverged}");
    fail_over(image, f, &end, false);
    fail_over(image, f, &end, true);
}

#[cfg(target_arch = "x86_64")]
#[test]
#[ignore = "needs a Debian image"]
fn a_boot_recorded_with_the_interpreter_replays_with_both_engines_to_the_same_digests() {
    let image = image();
    let recorded = record_a_boot(image, &["--digest-interval", "50ms", "--engine", "interpreter"]);
    let chained = |engine| {
        let (code, result, said) = replay(&[&recorded.log, "--engine", engine, "--chain", "20000"]);
        assert_eq!(code, Some(0), "{said}");
        assert!(result["digests_equal"].as_u64() >= Some(20), "{result}");
        // Idle time has steps, and no digests.
        assert!(result["chained"].as_u64() >= Some(10_000), "{result}");
        result["chain"].clone()
    };
    assert_eq!(
        chained("jit"),
        chained("interpreter"),
        "a digest every 20,000 steps, each hashed with all before"
    );
}

/// Kills the primary during a write load, again and again; every acknowledged write must be on the survivor's disk,
/// and its file system clean once its journal has been replayed. The sides have different engines, if there are two,
/// in all rounds but the first of three.
fn fail_over(image: &pollux_image::Image, recorded: &Path, snapshot: &str, shared: bool) {
    let mut random = Random(if shared { 11 } else { 5 });
    for round in 0..rounds(3).min(10) {
        let dir = tempfile::tempdir().expect("a directory");
        let disks = ["p.img", "b.img"].map(|name| {
            let disk = dir.path().join(name);
            pollux_image::fresh_disk_copy(&recorded.join("disk.img"), &disk).expect("a copy");
            disk
        });
        let flags = strings(&["--snapshot", snapshot, "--memory", "512M", "--append", &image.command_line]);
        let (mut primary_flags, mut backup_flags) = (vec![], vec![]);
        let engines = (round % 3).checked_sub(1).map(|index| MIXED_ENGINES[index as usize]);
        if let Some([primary, backup]) = engines.filter(|_| cfg!(target_arch = "x86_64")) {
            primary_flags.extend(strings(&["--engine", primary]));
            backup_flags.extend(strings(&["--engine", backup]));
        }
        let options = Options {
            disks: Some(disks),
            shared,
            port: "6379",
            flags,
            primary_flags,
            backup_flags,
            ..Options::default()
        };
        let mut pair = Pair::start(&options);
        let mut client = connect(pair.service, Duration::from_secs(60));
        let written =
            write_through_a_kill(&mut pair, &mut client, Duration::from_millis(200 + random.below(800)));
        for i in 0..written {
            let answer =
                redis(&mut client, &format!("GET failover:{i}")).expect("the same connection answers");
            assert_eq!(answer, format!("value-{i}"), "round {round}: an acknowledged write is lost");
        }
        drop(client);
        // Pull the plug on the survivor: only what is on its disk counts.
        pair.backup.kill();
        let disk = &pair.disks[usize::from(!shared)];
        check_disk(disk, written, round);
        println!("round {round}, {}: {written} writes", if shared { "shared" } else { "replicated" });
    }
}

/// Writes key after key; kills the primary after `before`; goes on for half a second and for ten writes, however slow
/// the host. Returns how many were acknowledged.
fn write_through_a_kill(pair: &mut Pair, client: &mut BufReader<TcpStream>, before: Duration) -> usize {
    const AFTERWARDS: usize = 10;
    let begun = Instant::now();
    let (mut written, mut killed_at) = (0, None);
    while begun.elapsed() < before + Duration::from_millis(500)
        || killed_at.is_none_or(|at| written < at + AFTERWARDS)
    {
        assert!(begun.elapsed() < Duration::from_secs(120), "{written} writes, killed at {killed_at:?}");
        if killed_at.is_none() && begun.elapsed() >= before && written > 0 {
            pair.primary.kill();
            killed_at = Some(written);
        }
        let answer = redis(client, &format!("SET failover:{written} value-{written}"));
        assert_eq!(answer.expect("the connection lives"), "+OK", "{}", pair.backup.log());
        written += 1;
    }
    wait_for_role(&pair.dir, "backup", Role::Solo);
    written
}

fn check_disk(disk: &Path, written: usize, round: u64) {
    let run = |program: &str, args: &[&str]| {
        let path = std::env::var("PATH").unwrap_or_default();
        let output = Command::new(program)
            .args(args)
            .arg(disk)
            .env("PATH", format!("{path}:/usr/sbin:/sbin"))
            .output();
        output.unwrap_or_else(|e| panic!("{program}: {e}"))
    };
    let preen = run("e2fsck", &["-p"]);
    assert!(matches!(preen.status.code(), Some(0 | 1)), "round {round}: {preen:?}");
    let check = run("e2fsck", &["-fn"]);
    assert_eq!(check.status.code(), Some(0), "round {round}: {}", String::from_utf8_lossy(&check.stdout));
    let dir = "/var/lib/redis/appendonlydir";
    let list = run("debugfs", &["-R", &format!("ls -p {dir}")]);
    let names = String::from_utf8_lossy(&list.stdout).into_owned();
    let mut log = String::new();
    for name in names.lines().filter_map(|line| line.split('/').nth(5)).filter(|name| name.ends_with(".aof"))
    {
        let content = run("debugfs", &["-R", &format!("cat {dir}/{name}")]);
        log.push_str(&String::from_utf8_lossy(&content.stdout));
    }
    for i in 0..written {
        assert!(
            log.contains(&format!("value-{i}\r\n")),
            "round {round}: write {i} of {written} is not on the disk"
        );
    }
}

/// Makes a disk that is laid out as Debian's cloud images are: the firmware's partition, and the system in another, with
/// kernel, initial RAM disk and GRUB's configuration in `/boot`.
fn cloud_disk(image: &pollux_image::Image, dir: &Path) -> PathBuf {
    const MIB: u64 = 1 << 20;
    const START: u64 = 16 * MIB;
    let root = fresh_disk(image, dir.join("root.img"));
    // Of the machine's own, what names the root disk; what comes later in an initial RAM disk replaces what was there.
    let init = include_str!("../../host/image/src/guest/init").replace("/dev/vda", "/dev/vda2");
    let entry = |name: &str, mode: u32, content: &[u8]| {
        let fields = [1, mode, 0, 0, 1, 0, content.len() as u32, 0, 0, 0, 0, name.len() as u32 + 1, 0];
        let mut bytes = b"070701".to_vec();
        fields.iter().for_each(|field| bytes.extend(format!("{field:08x}").bytes()));
        bytes.extend([name.as_bytes(), &[0]].concat());
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes.extend(content);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    };
    let mut initrd = fs::read(&image.initrd).expect("there");
    initrd.resize(initrd.len().next_multiple_of(4), 0);
    initrd.extend(entry("init", 0o100_755, init.as_bytes()));
    initrd.extend(entry("TRAILER!!!", 0, b""));
    let grub = "menuentry 'Debian GNU/Linux' {\n linux /boot/vmlinux-6-riscv64 root=/dev/vda2 ro\n \
        initrd /boot/initrd.img-6-riscv64\n}\n";
    fs::write(dir.join("initrd"), initrd).expect("room");
    fs::write(dir.join("grub.cfg"), grub).expect("room");
    let commands = format!(
        "mkdir /boot\nmkdir /boot/grub\nwrite {} /boot/vmlinux-6-riscv64\nwrite {} /boot/initrd.img-6-riscv64\n\
            write {} /boot/grub/grub.cfg\n",
        image.kernel.display(),
        dir.join("initrd").display(),
        dir.join("grub.cfg").display()
    );
    fs::write(dir.join("commands"), commands).expect("room");
    let debugfs = Command::new("debugfs")
        .args(["-w", "-f"])
        .arg(dir.join("commands"))
        .arg(&root)
        .env("PATH", format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default()))
        .output();
    assert!(debugfs.expect("debugfs runs").status.success());
    let bytes = fs::metadata(&root).expect("there").len();
    let disk = dir.join("cloud.raw");
    let file = fs::File::options().read(true).write(true).create_new(true).open(&disk).expect("room");
    let total = START + bytes + 2 * MIB;
    file.set_len(total).expect("room");
    let mut boot = [0; 512];
    boot[510..].copy_from_slice(&[0x55, 0xaa]);
    // Type, first sector and length of each partition; the first one is the firmware's.
    for (index, [kind, first, sectors]) in
        [[0xef, 2048, 2048], [0x83, START / 512, bytes / 512]].into_iter().enumerate()
    {
        let at = 446 + 16 * index;
        boot[at + 4] = kind as u8;
        boot[at + 8..at + 12].copy_from_slice(&(first as u32).to_le_bytes());
        boot[at + 12..at + 16].copy_from_slice(&(sectors as u32).to_le_bytes());
    }
    file.write_all_at(&boot, 0).expect("room");
    let (mut from, mut buffer, mut at) =
        (fs::File::open(&root).expect("there"), vec![0; MIB as usize], START);
    while let Ok(n @ 1..) = from.read(&mut buffer) {
        // Holes stay holes.
        if buffer[..n].iter().any(|byte| *byte != 0) {
            file.write_all_at(&buffer[..n], at).expect("room");
        }
        at += n as u64;
    }
    disk
}

#[test]
#[ignore = "needs a Debian image"]
fn a_disk_that_boots_by_itself_elsewhere_is_imported_and_boots() {
    let image = image();
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let disk = cloud_disk(image, f);
    let said = Command::new(POLLUX).args(["image", "import"]).arg(&disk).output().expect("it runs");
    assert!(said.status.success(), "{}", String::from_utf8_lossy(&said.stderr));
    fs::write(f.join("cloud.toml"), said.stdout).expect("room");
    let mut vm =
        Vm::start(f, &["run"], &strings(&["--name", "vm", &f.join("cloud.toml").display().to_string()]));
    vm.wait_for("root@pollux");
    vm.type_line("cat /proc/cmdline");
    vm.wait_for("root=/dev/vda2");
    vm.type_line("poweroff");
    vm.process.expect_exit(0);
}
