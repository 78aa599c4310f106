//! Unmodified Debian in a VM, with its kernel and its redis-server. The tests need apt and a few minutes, so
//! they are ignored by default. CI runs three of them, and the soak tier all.

use crate::common::guest::*;
use crate::common::*;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

fn check_boot_and_power_off(extra_flags: &[&str]) {
    let image = image();
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let disk = fresh_disk(image, dir.path().join("disk.img"));
    let mut args = kernel_args(image, &disk);
    args.extend(strings(extra_flags));
    let mut vm = Vm::start(dir.path(), &args);
    vm.wait_for("root@pollux");
    vm.type_line("nproc; redis-cli ping");
    vm.wait_for("PONG");
    vm.type_line("poweroff");
    vm.process.expect_exit(0);
}

#[test]
#[ignore = "needs a Debian image"]
fn debian_shuts_down_cleanly_on_the_power_button() {
    let image = image();
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let disk = fresh_disk(image, dir.path().join("disk.img"));
    let mut vm = Vm::start(dir.path(), &kernel_args(image, &disk));
    vm.wait_for("root@pollux");
    // The kernel prints this after init has stopped all services.
    run_ok(dir.path(), &["stop", "vm", "--timeout", "120s"]);
    vm.wait_for("Power down");
    vm.process.expect_exit(0);
}

#[test]
#[ignore = "needs a Debian image"]
fn soak_copies_of_a_vm_have_their_own_entropy_and_the_current_time() {
    const IDLE: Duration = Duration::from_secs(3);
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let args = kernel_args(image(), &fresh_disk(image(), dir.join("disk.img")));
    let mut vm = Vm::start(dir, &args);
    vm.wait_for_shell();
    let read_ids =
        |vm: &mut Vm| vm.run_command("cd /proc/sys/kernel/random; cat boot_id uuid; dmesg | grep -c 'machine fork'");
    let original = read_ids(&mut vm);
    run_ok(dir, &["snapshot", "create", "vm", &path_in(dir, "a")]);
    drop(vm);
    assert!(Command::new("cp").args(["-a", "a", "b"]).current_dir(dir).status().expect("run cp").success());
    std::thread::sleep(IDLE);
    let [a, b] = ["a", "b"].map(|name| {
        let started = std::time::UNIX_EPOCH.elapsed().expect("the year is after 1970").as_secs();
        let mut copy = Vm::start(dir, &[path_in(dir, &format!("{name}/spec.toml"))]);
        let time: u64 = copy.run_command("date +%s")[0].parse().expect("the time is a number");
        assert!(time + 1 >= started, "the clock is {} s behind", started - time);
        read_ids(&mut copy)
    });
    assert!(a[0] != b[0] && a[0] != original[0] && a[1] != b[1], "{original:?} {a:?} {b:?}");
    assert_eq!([&original[2], &a[2], &b[2]], ["0", "1", "1"], "the kernel reseeds once in each copy");
}

/// Boots the guest twice, with a reboot in between. The guest counts its boots on its disk.
fn boot_twice(vm: &mut Vm) {
    for boot in 1..=2 {
        vm.wait_for("root@pollux");
        vm.type_line("echo >> /lives; sync; echo life $(wc -l < /lives)");
        vm.wait_for(&format!("life {boot}\r\n"));
        if boot == 1 {
            vm.type_line("reboot");
            // The old shell prompts once more before it exits, and input to it would be lost.
            vm.wait_for("Restarting system");
        }
    }
}

#[test]
#[ignore = "needs a Debian image"]
fn soak_debian_reboots() {
    let image = image();
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let disk = fresh_disk(image, dir.path().join("disk.img"));
    let mut vm = Vm::start(dir.path(), &kernel_args(image, &disk));
    boot_twice(&mut vm);
    vm.type_line("poweroff");
    vm.process.expect_exit(0);
}

#[test]
#[ignore = "needs a Debian image"]
fn debian_stays_protected_through_a_reboot() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let (mut vm, mut backup) = start_debian_pair(dir_path, &[], &[]);
    boot_twice(&mut vm);
    for (name, role) in [("vm", Role::Primary), ("backup", Role::Backup)] {
        assert_eq!(status(dir_path, name).map(|status| status.role), Ok(role), "{name}");
    }
    assert_eq!(status(dir_path, "vm").expect("query the status").machine.reboots, 1);
    vm.process.signal(Signal::KILL);
    eventually("the backup has taken over", || status(dir_path, "backup").ok().filter(|s| s.role == Role::Unprotected));
    assert!(backup.is_running() && !backup.log().contains("differ"), "{}", backup.log());
}

#[test]
#[ignore = "needs a Debian image"]
fn soak_kernel_panic_follows_the_on_panic_setting() {
    let image = image();
    for on_panic in ["stop", "restart"] {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let disk = fresh_disk(image, dir.path().join("disk.img"));
        let mut args = kernel_args(image, &disk);
        args.extend(strings(&["--on-panic", on_panic]));
        let mut vm = Vm::start(dir.path(), &args);
        vm.wait_for("root@pollux");
        vm.type_line("echo c > /proc/sysrq-trigger");
        vm.wait_for("Kernel panic");
        if on_panic == "stop" {
            vm.process.expect_exit(1);
        } else {
            vm.wait_for("root@pollux");
            assert_eq!(status(dir.path(), "vm").expect("query the status").machine.reboots, 1);
        }
    }
}

#[test]
#[ignore = "needs a Debian image"]
fn soak_debian_boots_with_one_hart() {
    check_boot_and_power_off(&[]);
}

#[test]
#[ignore = "needs a Debian image"]
fn soak_debian_boots_with_four_harts() {
    check_boot_and_power_off(&["--cpus", "4"]);
}

#[test]
#[ignore = "needs a Debian image and OpenSBI"]
fn soak_unmodified_opensbi_boots_debian() {
    const FIRMWARE: &str = "/usr/lib/riscv64-linux-gnu/opensbi/generic/fw_dynamic.bin";
    pollux_testing::require!(FIRMWARE);
    check_boot_and_power_off(&["--bios", FIRMWARE]);
}

/// Sends an inline command to redis, and returns the reply.
pub fn redis(stream: &mut BufReader<TcpStream>, command: &str) -> std::io::Result<String> {
    writeln!(stream.get_mut(), "{command}\r")?;
    let mut line = String::new();
    stream.read_line(&mut line)?;
    if line.starts_with('$') && !line.starts_with("$-1") {
        line.clear();
        stream.read_line(&mut line)?;
    }
    Ok(line.trim().to_owned())
}

pub fn connect(service: SocketAddr, timeout: Duration) -> BufReader<TcpStream> {
    let start = Instant::now();
    loop {
        if let Ok(stream) = TcpStream::connect(service) {
            let _ = stream.set_read_timeout(Some(Duration::from_secs(20)));
            let _ = stream.set_nodelay(true);
            let mut reader = BufReader::new(stream);
            if redis(&mut reader, "PING").is_ok_and(|response| response == "+PONG") {
                return reader;
            }
        }
        assert!(start.elapsed() < timeout, "redis does not respond");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// A recording of a boot with network and disk traffic. The directory also has the disk's final state.
struct BootRecording {
    dir: tempfile::TempDir,
    log: String,
}

fn record_boot(image: &pollux_image::Image, extra_flags: &[&str]) -> BootRecording {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let disk = fresh_disk(image, dir_path.join("disk.img"));
    let port = PublishedPort::new("6379");
    let log = dir_path.join("boot.log").display().to_string();
    let mut args = strings(&["--record", &log, &port.flag]);
    args.extend(strings(extra_flags));
    args.extend(kernel_args(image, &disk));
    let mut vm = Vm::start(dir_path, &args);
    let mut client = connect(port.address, BOOT_TIMEOUT);
    for i in 0..200 {
        assert_eq!(redis(&mut client, &format!("SET recorded:{i} {i}")).expect("receive a response"), "+OK");
    }
    vm.type_line("echo typed; sync");
    vm.wait_for("typed");
    std::thread::sleep(Duration::from_millis(300));
    // Forced, so that the recording ends with a guest that still serves.
    run_ok(dir_path, &["stop", "--force", "vm"]);
    vm.process.expect_exit(0);
    BootRecording { dir, log }
}

fn replay(args: &[&str]) -> (Option<i32>, serde_json::Value, String) {
    let output = Command::new(POLLUX)
        .args(["debug", "replay", "--quiet", "--json"])
        .args(args)
        .output()
        .expect("run the command");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or_default(), stderr)
}

#[test]
#[ignore = "needs a Debian image"]
fn soak_recorded_boot_replays_and_then_fails_over() {
    let image = image();
    let recorded = record_boot(image, &["--digest-interval", "50ms"]);
    let dir_path = recorded.dir.path();
    let end = dir_path.join("end.snapshot").display().to_string();
    // The recording was made with the JIT, if the host has one.
    let (code, full_replay, output) = replay(&[&recorded.log, "--snapshot", &end, "--engine", "interpreter"]);
    assert_eq!(code, Some(0), "{output}");
    assert!(full_replay["digests_equal"].as_u64() >= Some(20), "{full_replay}");
    let half = (full_replay["icount"].as_u64().expect("the value is a number") / 2).to_string();
    let middle = dir_path.join("middle.snapshot").display().to_string();
    let (code, _, output) = replay(&[&recorded.log, "--until", &half, "--snapshot", &middle]);
    assert_eq!(code, Some(0), "{output}");
    let (code, resumed_replay, output) = replay(&[&recorded.log, "--from", &middle, "--cold", "20"]);
    assert_eq!(code, Some(0), "{output}");
    assert_eq!(
        resumed_replay["state"], full_replay["state"],
        "a replay from a snapshot, in another process with cold caches, reaches the same state"
    );
    assert_eq!(resumed_replay["icount"], full_replay["icount"]);
    let (code, diverged, output) = replay(&[&recorded.log, "--flip", &format!("{half}:0x80400000")]);
    assert_eq!(code, Some(71), "a flipped bit is detected: {output}");
    assert!(diverged["what"].as_str().is_some_and(|what| what.contains("page 0x80400")), "{diverged}");
    check_failovers(image, dir_path, &end, false);
    check_failovers(image, dir_path, &end, true);
}

#[cfg(target_arch = "x86_64")]
#[test]
#[ignore = "needs a Debian image"]
fn recorded_boot_replays_identically_with_both_engines() {
    let image = image();
    let recorded = record_boot(image, &["--digest-interval", "50ms", "--engine", "interpreter"]);
    let digest_chain = |engine| {
        let (code, result, output) = replay(&[&recorded.log, "--engine", engine, "--chain", "20000"]);
        assert_eq!(code, Some(0), "{output}");
        assert!(result["digests_equal"].as_u64() >= Some(20), "{result}");
        // Idle time advances the step count without digests.
        assert!(result["chained"].as_u64() >= Some(10_000), "{result}");
        result["chain"].clone()
    };
    assert_eq!(
        digest_chain("jit"),
        digest_chain("interpreter"),
        "both engines give the same digests every 20,000 steps"
    );
}

/// Repeatedly kills the primary under a write load. Every acknowledged write must be on the survivor's disk,
/// and its file system must be clean after journal replay. In two of three rounds the replicas use different
/// engines.
fn check_failovers(image: &pollux_image::Image, recorded: &Path, snapshot: &str, shared: bool) {
    let mut random = Random(if shared { 11 } else { 5 });
    for round in 0..rounds(3).min(10) {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let disks = ["p.img", "b.img"].map(|name| {
            let disk = dir.path().join(name);
            pollux_image::copy_disk_image(&recorded.join("disk.img"), &disk).expect("copy the disk image");
            disk
        });
        let flags = strings(&["--snapshot", snapshot, "--memory", "512M", "--append", &image.command_line]);
        let mut primary_flags = vec![];
        let mut backup_flags = vec![];
        let engines = (round % 3).checked_sub(1).map(|index| MIXED_ENGINES[index as usize]);
        if let Some([primary, backup]) = engines
            && cfg!(target_arch = "x86_64")
        {
            primary_flags.extend(strings(&["--engine", primary]));
            backup_flags.extend(strings(&["--engine", backup]));
        }
        let options = PairOptions {
            disks: Some(disks),
            shared,
            port: "6379",
            flags,
            primary_flags,
            backup_flags,
            ..PairOptions::default()
        };
        let mut pair = Pair::start(&options);
        let mut client = connect(pair.service, Duration::from_secs(60));
        let written = write_during_failover(&mut pair, &mut client, Duration::from_millis(200 + random.below(800)));
        for i in 0..written {
            let response = redis(&mut client, &format!("GET failover:{i}")).expect("the same connection still works");
            assert_eq!(response, format!("value-{i}"), "round {round}: an acknowledged write is lost");
        }
        drop(client);
        // Kill the survivor too, so that only its disk is checked.
        pair.backup.kill();
        let disk = &pair.disks[usize::from(!shared)];
        check_disk(disk, written, round);
        println!("round {round}, {}: {written} writes", if shared { "shared" } else { "replicated" });
    }
}

/// Writes keys, and kills the primary once `kill_after` has passed. Continues for at least 500 ms and ten more writes.
/// Returns the number of acknowledged writes.
fn write_during_failover(pair: &mut Pair, client: &mut BufReader<TcpStream>, kill_after: Duration) -> usize {
    const WRITES_AFTER_KILL: usize = 10;
    let start = Instant::now();
    let mut written = 0;
    let mut killed_at = None;
    while start.elapsed() < kill_after + Duration::from_millis(500)
        || killed_at.is_none_or(|at| written < at + WRITES_AFTER_KILL)
    {
        assert!(start.elapsed() < Duration::from_secs(120), "{written} writes, killed at {killed_at:?}");
        if killed_at.is_none() && start.elapsed() >= kill_after && written > 0 {
            pair.primary.kill();
            killed_at = Some(written);
        }
        let response = redis(client, &format!("SET failover:{written} value-{written}"));
        assert_eq!(response.expect("the connection survives"), "+OK", "{}", pair.backup.log());
        written += 1;
    }
    wait_for_role(&pair.dir, "backup", Role::Unprotected);
    written
}

fn check_disk(disk: &Path, written: usize, round: u64) {
    let run = |program: &str, args: &[&str]| {
        let path = std::env::var("PATH").unwrap_or_default();
        let output = Command::new(program).args(args).arg(disk).env("PATH", format!("{path}:/usr/sbin:/sbin")).output();
        output.unwrap_or_else(|e| panic!("{program}: {e}"))
    };
    let repair = run("e2fsck", &["-p"]);
    assert!(matches!(repair.status.code(), Some(0 | 1)), "round {round}: {repair:?}");
    let check = run("e2fsck", &["-fn"]);
    assert_eq!(check.status.code(), Some(0), "round {round}: {}", String::from_utf8_lossy(&check.stdout));
    let dir = "/var/lib/redis/appendonlydir";
    let list = run("debugfs", &["-R", &format!("ls -p {dir}")]);
    let names = String::from_utf8_lossy(&list.stdout).into_owned();
    let mut log = String::new();
    for name in names.lines().filter_map(|line| line.split('/').nth(5)).filter(|name| name.ends_with(".aof")) {
        let content = run("debugfs", &["-R", &format!("cat {dir}/{name}")]);
        log.push_str(&String::from_utf8_lossy(&content.stdout));
    }
    for i in 0..written {
        assert!(log.contains(&format!("value-{i}\r\n")), "round {round}: write {i} of {written} is not on the disk");
    }
}

/// Creates a disk with the layout of Debian's cloud images: an EFI partition, and a root partition with the
/// kernel, the initrd and GRUB's configuration in `/boot`.
fn cloud_disk(image: &pollux_image::Image, dir: &Path) -> PathBuf {
    const MIB: u64 = 1 << 20;
    const START: u64 = 16 * MIB;
    let root = fresh_disk(image, dir.join("root.img"));
    // Point the init script at the second partition. A later cpio archive in an initrd overrides files of an
    // earlier one.
    let init = include_str!("../../../host/image/src/guest/init").replace("/dev/vda", "/dev/vda2");
    let entry = |name: &str, mode: u32, content: &[u8]| {
        let fields = [1, mode, 0, 0, 1, 0, content.len() as u32, 0, 0, 0, 0, name.len() as u32 + 1, 0];
        let mut bytes = b"070701".to_vec();
        for field in fields.iter() {
            bytes.extend(format!("{field:08x}").bytes());
        }
        bytes.extend([name.as_bytes(), &[0]].concat());
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes.extend(content);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    };
    let mut initrd = fs::read(&image.initrd).unwrap();
    initrd.resize(initrd.len().next_multiple_of(4), 0);
    initrd.extend(entry("init", 0o100_755, init.as_bytes()));
    initrd.extend(entry("TRAILER!!!", 0, b""));
    let grub = "menuentry 'Debian GNU/Linux' {\n linux /boot/vmlinux-6-riscv64 root=/dev/vda2 ro\n \
        initrd /boot/initrd.img-6-riscv64\n}\n";
    fs::write(dir.join("initrd"), initrd).unwrap();
    fs::write(dir.join("grub.cfg"), grub).unwrap();
    let commands = format!(
        "mkdir /boot\nmkdir /boot/grub\nwrite {} /boot/vmlinux-6-riscv64\nwrite {} /boot/initrd.img-6-riscv64\n\
            write {} /boot/grub/grub.cfg\n",
        image.kernel.display(),
        dir.join("initrd").display(),
        dir.join("grub.cfg").display()
    );
    fs::write(dir.join("commands"), commands).unwrap();
    let debugfs = Command::new("debugfs")
        .args(["-w", "-f"])
        .arg(dir.join("commands"))
        .arg(&root)
        .env("PATH", format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default()))
        .output();
    assert!(debugfs.expect("run debugfs").status.success());
    let bytes = fs::metadata(&root).unwrap().len();
    let disk = dir.join("cloud.raw");
    let file = fs::File::options().read(true).write(true).create_new(true).open(&disk).unwrap();
    let total = START + bytes + 2 * MIB;
    file.set_len(total).unwrap();
    let mut boot = [0; 512];
    boot[510..].copy_from_slice(&[0x55, 0xaa]);
    // The type, first sector and length of each partition. The first is the EFI partition.
    for (index, [kind, first, sectors]) in
        [[0xef, 2048, 2048], [0x83, START / 512, bytes / 512]].into_iter().enumerate()
    {
        let at = 446 + 16 * index;
        boot[at + 4] = kind as u8;
        boot[at + 8..at + 12].copy_from_slice(&(first as u32).to_le_bytes());
        boot[at + 12..at + 16].copy_from_slice(&(sectors as u32).to_le_bytes());
    }
    file.write_all_at(&boot, 0).unwrap();
    let mut from = fs::File::open(&root).unwrap();
    let mut buffer = vec![0; MIB as usize];
    let mut at = START;
    while let Ok(n @ 1..) = from.read(&mut buffer) {
        // Keep the image sparse.
        if buffer[..n].iter().any(|byte| *byte != 0) {
            file.write_all_at(&buffer[..n], at).unwrap();
        }
        at += n as u64;
    }
    disk
}

#[test]
#[ignore = "needs a Debian image"]
fn soak_cloud_disk_is_imported_and_boots() {
    let image = image();
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let disk = cloud_disk(image, dir_path);
    let output = Command::new(POLLUX).args(["image", "import"]).arg(&disk).output().expect("run the command");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    fs::write(dir_path.join("cloud.toml"), output.stdout).unwrap();
    let mut vm = Vm::start(dir_path, &strings(&["--name", "vm", &dir_path.join("cloud.toml").display().to_string()]));
    vm.wait_for("root@pollux");
    vm.type_line("cat /proc/cmdline");
    vm.wait_for("root=/dev/vda2");
    vm.type_line("poweroff");
    vm.process.expect_exit(0);
}
