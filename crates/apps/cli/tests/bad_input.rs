//! Invalid input produces a clear error. It never causes a panic or the loss of a file.

use crate::common::*;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

/// Asserts that `pollux ARGS` fails without a panic, and that its output contains each of `expected`.
fn assert_rejected(dir: &Path, args: &[&str], expected: &[&str]) {
    let (code, output) = pollux(dir, args);
    assert!(matches!(code, Some(1 | 2)), "{args:?} ended with {code:?}: {output}");
    assert!(!output.contains("panicked"), "{output}");
    for text in expected {
        assert!(output.contains(text), "{args:?} should mention {text:?}: {output}");
    }
}

#[test]
fn invalid_inputs_are_rejected_with_a_cause() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let write_file = |name: &str, bytes: &[u8]| {
        fs::write(dir_path.join(name), bytes).unwrap();
        dir_path.join(name).display().to_string()
    };
    let tiny = fs::read(TINY).expect("read the guest kernel");
    let truncated = write_file("cut.elf", &tiny[..tiny.len() / 2]);
    let x86_elf = write_file("x86.elf", b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\x3e\0\x01\0\0\0");
    let empty = write_file("empty", b"");
    let gzip = write_file("vmlinuz.gz", &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0]);
    let unaligned_image = write_file("odd.img", &[0; 1000]);
    let qcow = write_file("q.img", &[b"QFI\xfb", &[0u8; 508][..]].concat());
    let toml = write_file("vm.toml", b"name = 'x'\nmemroy = '1G'\n");
    assert_rejected(dir_path, &["run"], &["nothing to run", "--kernel"]);
    assert_rejected(dir_path, &["run", "--kernel", "/nowhere"], &["kernel", "/nowhere"]);
    assert_rejected(dir_path, &["run", "--kernel", "/dev/zero"], &["kernel", "not a regular file"]);
    assert_rejected(dir_path, &["run", "/dev/zero"], &["specification", "not a regular file"]);
    assert_rejected(
        dir_path,
        &["run", "--kernel", TINY, "--snapshot", "/dev/zero"],
        &["snapshot", "not a regular file"],
    );
    assert_rejected(dir_path, &["run", "--kernel", &truncated], &["kernel", "truncated"]);
    assert_rejected(dir_path, &["run", "--kernel", &x86_elf], &["RISC-V"]);
    assert_rejected(dir_path, &["run", "--kernel", &empty], &["empty"]);
    assert_rejected(dir_path, &["run", "--kernel", &gzip], &["gzip", "decompress"]);
    assert_rejected(dir_path, &["run", "--kernel", TINY, "--disk", &unaligned_image], &["1000 bytes", "raw image"]);
    assert_rejected(dir_path, &["run", "--kernel", TINY, "--disk", &qcow], &["qcow2", "qemu-img"]);
    assert_rejected(dir_path, &["run", "--kernel", TINY, "--disk", "/nowhere"], &["/nowhere"]);
    assert_rejected(dir_path, &["run", "--kernel", TINY, "--memory", "17M"], &["memory"]);
    assert_rejected(dir_path, &["run", "--kernel", TINY, "--cpus", "99"], &["cpus"]);
    assert_rejected(dir_path, &["run", "--kernel", TINY, "--append", &"x".repeat(3000)], &["command line", "3000"]);
    assert_rejected(dir_path, &["run", &toml], &["memroy", "vm.toml:2"]);
    assert_rejected(dir_path, &["run", "--kernel", TINY, "--net", "cluster"], &["net.cluster", "add -d"]);
    assert_rejected(dir_path, &["run", "--kernel", TINY, "--snapshot", &empty], &["snapshot"]);
    assert_rejected(dir_path, &["run", "--kernel", TINY, "--snapshot", &unaligned_image], &["snapshot"]);
    assert_rejected(dir_path, &["debug", "replay", &empty], &[]);
    assert_rejected(dir_path, &["debug", "replay", &unaligned_image], &["log"]);
    assert_eq!(run_expect_err(dir_path, &["stop", "missing"]).1.code, ErrorCode::NotFound);
    assert_eq!(run_expect_err(dir_path, &["observe", "missing", "ps"]).1.code, ErrorCode::NotFound);
    assert_eq!(run_expect_err(dir_path, &["run", "--kernel", TINY, "--protect"]).1.code, ErrorCode::InvalidSpec);
}

#[test]
fn wrong_host_directory_does_not_look_like_an_empty_cluster() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let compose_file = path_in(dir.path(), "compose.yaml");
    fs::write(&compose_file, "name: shop\nservices:\n  web:\n    image: web\n").expect("write the Compose file");
    let host_dir = path_in(dir.path(), "misspelt");
    let compose_ps = ["compose", "--file", &compose_file, "ps"];
    let compose_down = ["compose", "--file", &compose_file, "down"];
    for args in [&["ls"][..], &["ps"], &compose_ps, &compose_down] {
        let (code, output) = pollux(dir.path(), &[&["--host-dir", &host_dir], args].concat());
        assert_eq!(code, Some(0), "{args:?}: {output}");
        assert!(output.contains(&format!("{host_dir} has no configuration")), "{args:?}: {output}");
    }
    let addition = format!("add --host-dir {host_dir}");
    assert_rejected(dir.path(), &["--host-dir", &host_dir, "cluster", "hosts"], &["`pollux cluster init`", &addition]);
}

#[test]
#[ignore = "needs e2fsprogs"]
fn disk_image_that_exhausts_the_ext4_reader_is_rejected() {
    pollux_testing::require!("mke2fs", "debugfs");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let run_script = |script: &str| {
        let script = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
        let output = std::process::Command::new("sh").args(["-ec", &script]).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let path = |name: &str| dir.path().join(name).display().to_string();
    fs::create_dir_all(path("tree/boot")).unwrap();
    fs::write(path("tree/boot/vmlinuz-6"), [&[7; 0x202][..], b"HdrS"].concat()).unwrap();
    fs::write(path("tree/boot/initrd.img-6"), "two\nlines").unwrap();
    run_script("ln -s boot tree/etc; mke2fs -q -t ext4 -b 4096 -O ^metadata_csum -d tree good.raw 16M");
    let (code, output) = pollux(dir.path(), &["image", "import", &path("good.raw")]);
    assert_eq!(code, Some(0), "{output}");
    assert_eq!(fs::read(path("good/kernel")).unwrap(), fs::read(path("tree/boot/vmlinuz-6")).unwrap());
    assert_eq!(fs::read(path("good/initrd")).unwrap(), b"two\nlines");

    // A link of 8 TiB, and blocks of 2 GiB.
    for change in ["sif /etc size 0x80000000000", "ssv log_block_size 21"] {
        run_script(&format!("cp good.raw bad.raw; debugfs -w -R '{change}' bad.raw"));
        assert_rejected(dir.path(), &["image", "import", &path("bad.raw")], &["bad.raw", "is damaged"]);
        assert!(!Path::new(&path("bad")).exists() && !Path::new(&path("bad.new")).exists());
    }
    fs::write(path("blank.raw"), [0; 4096]).unwrap();
    assert_rejected(dir.path(), &["image", "import", &path("blank.raw")], &["no ext4 file system", "blank.raw"]);
}

#[test]
fn host_with_a_busy_port_does_not_become_a_member() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listen on a free port");
    let address = listener.local_addr().expect("get the listener's address").to_string();
    let store = dir.path().join("store").display().to_string();
    let init = ["cluster", "init", "--store", &store, "--address", &address];
    // A member would get `AlreadyExists` the second time.
    for _ in 0..2 {
        assert_eq!(run_expect_err(dir.path(), &init).1.code, ErrorCode::InvalidArgument);
    }
}

#[test]
fn oversized_kernel_reports_the_memory_it_needs() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let big = dir.path().join("big");
    fs::File::create(&big).and_then(|write_file| write_file.set_len(64 << 20)).expect("create a sparse file");
    let path = big.display().to_string();
    assert_rejected(dir.path(), &["run", "--kernel", &path, "--memory", "32M"], &["kernel", "--memory"]);
}

#[test]
fn waiting_backup_survives_garbage_from_peers() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let (mut process, listen) = HostConfig::default().start_backup(dir.path(), "b", &TINY_VM);
    let mut random = Random(7);
    for _ in 0..20 {
        let mut peer = TcpStream::connect(&listen).expect("connect to the backup");
        let bytes: Vec<u8> = (0..random.below(4000)).map(|_| random.below(256) as u8).collect();
        let _ = peer.write_all(&bytes);
        let _ = peer.shutdown(std::net::Shutdown::Write);
        let _ = peer.set_read_timeout(Some(Duration::from_secs(5)));
        let _ = peer.read(&mut [0; 64]);
    }
    // A frame that is valid except for its version.
    let mut frame = pollux_codec::message::WireMessage::Welcome.encode();
    frame[3] = 77;
    let mut peer = TcpStream::connect(&listen).expect("connect to the backup");
    peer.write_all(&frame).expect("send the message");
    eventually("the log reports the version mismatch", || process.log().contains("version").then_some(()));
    assert!(
        process.is_running() && status(dir.path(), "b").is_ok_and(|s| s.role == Role::Waiting),
        "{}",
        process.log()
    );
}

#[test]
fn mismatched_replicas_report_the_cause_on_both_hosts() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let _primary = HostConfig::default().start_unprotected_primary(dir, "vm", &TINY_VM);
    let disk = blank_disk(dir, "b.img", 1 << 20);
    let program = ["--", "/bin/true"];
    let cases = [("disks", [&TINY_VM[..], &["--disk", &disk]].concat(), "disk"), ("kind", program.to_vec(), "native")];
    for (instance, flags, expected) in cases {
        let (backup, listen) = HostConfig::default().start_backup(dir, instance, &flags);
        let cause = add_backup(dir, "vm", &listen).expect_err("the replicas do not match");
        assert!(cause.contains(expected), "{cause}");
        eventually("the backup logs the cause", || backup.log().split("pairing failed").nth(1)?.find(expected));
    }
    // The backup of another workload cannot read this one's claim, so it cannot authenticate.
    let (backup, listen) =
        HostConfig::default().start_backup(dir, "name", &[&TINY_VM[..], &["--name", "other"]].concat());
    assert!(add_backup(dir, "vm", &listen).expect_err("the names differ").contains("could not prove"));
    eventually("the backup logs the cause", || backup.log().find("a replica of other has no access"));
    let cause = add_backup(dir, "vm", "not a host").expect_err("the address is invalid");
    assert!(cause.contains("not a host"), "{cause}");
}

#[test]
fn truncated_or_corrupt_recording_is_reported() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let path = record_tiny(dir_path, &["--digest-interval", "20ms"], |status| {
        status.log.lsn > 30 && status.machine.time_ns > 500_000_000
    });
    let (code, output) = pollux(dir_path, &["debug", "replay", "--quiet", &path]);
    assert!(code == Some(0) && output.contains("digests equal") && !output.contains("truncated"), "{output}");
    let bytes = fs::read(&path).unwrap();
    let truncated = dir_path.join("cut.log").display().to_string();
    fs::write(&truncated, &bytes[..bytes.len() - 50]).unwrap();
    let (code, output) = pollux(dir_path, &["debug", "replay", "--quiet", &truncated]);
    assert!(code == Some(0) && output.contains("truncated"), "{output}");
    let mut corrupt_bytes = bytes.clone();
    let at = bytes.len() - 100;
    corrupt_bytes[at] ^= 1;
    let corrupt_path = dir_path.join("bad.log").display().to_string();
    fs::write(&corrupt_path, &corrupt_bytes).unwrap();
    let (code, output) = pollux(dir_path, &["debug", "replay", "--quiet", &corrupt_path]);
    assert!(code == Some(1) && output.contains("corrupt"), "{output}");
    let flip = "1000:0x80280000";
    let (code, output) = pollux(dir_path, &["debug", "replay", "--quiet", "--flip", flip, &path]);
    assert!(code == Some(71) && output.contains("page 0x80280") && output.contains("icount"), "{output}");
    let (code, output) = pollux(dir_path, &["debug", "replay", "--quiet", "--cold", "1", "--json", &path]);
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn wrong_path_argument_overwrites_no_file() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let path_of = |name: &str| dir_path.join(name).display().to_string();
    fs::copy(TINY, dir_path.join("kernel")).unwrap();
    fs::write(dir_path.join("disk"), vec![b'd'; 4096]).unwrap();
    fs::write(dir_path.join("vm.toml"), "memory = '16M'\n[machine.riscv]\n").unwrap();
    fs::write(dir_path.join("notes"), "precious\n").unwrap();
    let names = ["kernel", "disk", "vm.toml", "notes"];
    let before = names.map(|name| fs::read(dir_path.join(name)).unwrap());
    let kernel = path_of("kernel");
    let disk = path_of("disk");
    let toml = path_of("vm.toml");
    let notes = path_of("notes");
    let vm = ["--kernel", &kernel, "--disk", &disk];
    for write_file in [&kernel, &disk, &toml] {
        let console = format!("file={write_file}");
        assert_rejected(
            dir_path,
            &[&["run", &toml, "--console", &console][..], &vm].concat(),
            &[write_file, "cannot overwrite"],
        );
    }
    for write_file in [&kernel, &disk, &toml, &notes] {
        let console = format!("socket={write_file}");
        assert_rejected(
            dir_path,
            &[&["run", &toml, "--console", &console][..], &vm].concat(),
            &[write_file, "error[already-exists]"],
        );
        let log = ["run", &toml, "--record", write_file, "--console", "none"];
        assert_rejected(dir_path, &[&log[..], &vm].concat(), &[write_file, "cannot overwrite"]);
    }
    let console = format!("file={disk}");
    let role = pollux_api::LaunchRole::Backup { listen: "127.0.0.1:0".into() };
    let launch =
        HostConfig::default().write_launch(dir_path, "backup", role, &[&vm[..], &["--console", &console]].concat());
    assert_rejected(dir_path, &["replica", &launch], &[&disk, "cannot overwrite"]);
    assert_rejected(dir_path, &["replica", &notes], &[&notes, "error[invalid-file]"]);
    for (name, bytes) in names.iter().zip(before) {
        assert!(fs::read(dir_path.join(name)).unwrap() == bytes, "{name} has changed");
    }
}

#[test]
fn rejected_recorder_leaves_the_running_one_intact() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let log = dir_path.join("r.log").display().to_string();
    let args = |name| {
        let vm = ["--kernel", TINY, "--memory", "16M", "--console", "none", "--name", name];
        [&["run", "--record", &log][..], &vm].concat()
    };
    let mut running = spawn(dir_path, "recorder", &[], &strings(&args("one")));
    eventually("the recorder is running", || status(dir_path, "one").ok().filter(|s| s.machine.icount > 0));
    assert_rejected(dir_path, &args("one"), &["one", "--name"]);
    assert_rejected(dir_path, &args("two"), &["r.log", "in use"]);
    running.signal(Signal::TERM);
    running.expect_exit(0);
    let (code, output) = pollux(dir_path, &["debug", "replay", "--quiet", &log]);
    assert!(code == Some(0) && !output.contains("truncated"), "{output}");
}

#[test]
fn status_lists_a_hung_replica_without_blocking() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let start = |name: &str| {
        let args = ["run", "--kernel", TINY, "--memory", "16M", "--console", "none", "--name", name];
        let process = spawn(dir_path, name, &[], &strings(&args));
        eventually("the VM is running", || status(dir_path, name).ok().filter(|s| s.role == Role::Unprotected));
        process
    };
    let hung = start("hung");
    let other = start("other");
    assert!(!other.log().contains('\u{1b}'), "the log file has colour codes: {}", other.log());
    hung.signal(Signal::STOP);
    let start = std::time::Instant::now();
    let (code, output) = pollux(dir_path, &["status", "--json"]);
    assert!(start.elapsed() < Duration::from_secs(20), "{:?}", start.elapsed());
    let lines: Vec<serde_json::Value> =
        output.lines().map(|line| serde_json::from_str(line).expect("parse the JSON")).collect();
    assert_eq!((code, lines.len()), (Some(0), 2), "{output}");
    assert_eq!((&lines[0]["instance"], lines[0]["replica"].is_null()), (&"hung".into(), true));
    let other: ReplicaStatus = serde_json::from_value(lines[1]["replica"].clone()).expect("parse the replica status");
    assert_eq!((other.name.as_str(), other.protection), ("other", pollux_api::ProtectionState::Unprotected));
    assert_eq!(other.version, env!("CARGO_PKG_VERSION"));
    // The start time is after 2020.
    assert!(other.clock_origin_ms + other.timeline.started_ns / 1_000_000 > 1_577_836_800_000, "{other:?}");
    let text = run_ok(dir_path, &["status"]);
    assert!(text.contains("hung") && text.contains("other"), "{text}");
    hung.signal(Signal::CONT);
}
