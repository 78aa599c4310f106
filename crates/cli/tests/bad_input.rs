//! Bad input gets a clear error that says what, where and what to do; never a panic, and nothing is lost.

use crate::common::*;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

/// Runs `pollux` with these words; its status and what it said.
fn refused(dir: &Path, words: &[&str], wanted: &[&str]) {
    let (code, said) = pollux(dir, words);
    assert!(matches!(code, Some(1 | 2)), "{words:?} ended with {code:?}: {said}");
    assert!(!said.contains("panicked"), "{said}");
    for want in wanted {
        assert!(said.contains(want), "{words:?} should mention {want:?}: {said}");
    }
}

#[test]
fn what_cannot_be_started_is_refused_with_its_name_and_what_to_do() {
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let file = |name: &str, bytes: &[u8]| {
        fs::write(f.join(name), bytes).expect("room");
        f.join(name).display().to_string()
    };
    let tiny = fs::read(TINY).expect("the guest");
    let cut = file("cut.elf", &tiny[..tiny.len() / 2]);
    let other = file("x86.elf", b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\x3e\0\x01\0\0\0");
    let empty = file("empty", b"");
    let gzip = file("vmlinuz.gz", &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0]);
    let odd = file("odd.img", &[0; 1000]);
    let qcow = file("q.img", &[b"QFI\xfb", &[0u8; 508][..]].concat());
    let toml = file("vm.toml", b"name = 'x'\nmemroy = '1G'\n");
    refused(f, &["run"], &["nothing to run", "--kernel"]);
    refused(f, &["run", "--kernel", "/nowhere"], &["kernel", "/nowhere"]);
    refused(f, &["run", "--kernel", "/dev/zero"], &["kernel", "no regular file"]);
    refused(f, &["run", "/dev/zero"], &["specification", "not a regular file"]);
    refused(f, &["run", "--kernel", TINY, "--snapshot", "/dev/zero"], &["snapshot", "no regular file"]);
    refused(f, &["run", "--kernel", &cut], &["kernel", "cut off"]);
    refused(f, &["run", "--kernel", &other], &["RISC-V"]);
    refused(f, &["run", "--kernel", &empty], &["empty"]);
    refused(f, &["run", "--kernel", &gzip], &["gzip", "unpack"]);
    refused(f, &["run", "--kernel", TINY, "--disk", &odd], &["1000 bytes", "raw image"]);
    refused(f, &["run", "--kernel", TINY, "--disk", &qcow], &["qcow2", "qemu-img"]);
    refused(f, &["run", "--kernel", TINY, "--disk", "/nowhere"], &["/nowhere"]);
    refused(f, &["run", "--kernel", TINY, "--memory", "17M"], &["memory"]);
    refused(f, &["run", "--kernel", TINY, "--cpus", "99"], &["cpus"]);
    refused(f, &["run", "--kernel", TINY, "--append", &"x".repeat(3000)], &["command line", "3000"]);
    refused(f, &["run", &toml], &["memroy", "vm.toml:2"]);
    refused(
        f,
        &["run", "--kernel", TINY, "--net", "switch=unix:/nowhere/s"],
        &["switch", "pollux serve switch"],
    );
    refused(f, &["run", "--kernel", TINY, "--snapshot", &empty], &["snapshot"]);
    refused(f, &["run", "--kernel", TINY, "--snapshot", &odd], &["snapshot"]);
    refused(f, &["debug", "replay", &empty], &[]);
    refused(f, &["debug", "replay", &odd], &["log"]);
    assert_eq!(fail(f, &["stop", "missing"]).1.code, ErrorCode::NotFound);
    assert_eq!(fail(f, &["observe", "missing", "ps"]).1.code, ErrorCode::NotFound);
    assert_eq!(fail(f, &["run", "--kernel", TINY, "--protect"]).1.code, ErrorCode::InvalidSpec);
}

#[test]
fn an_oversized_kernel_names_the_memory_it_needs() {
    let dir = tempfile::tempdir().expect("a directory");
    let big = dir.path().join("big");
    fs::File::create(&big).and_then(|file| file.set_len(64 << 20)).expect("a hole");
    let path = big.display().to_string();
    refused(dir.path(), &["run", "--kernel", &path, "--memory", "32M"], &["kernel", "--memory"]);
}

#[test]
fn peers_that_send_garbage_are_turned_away_and_the_backup_waits_on() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut process, listen) = Host::default().backup(dir.path(), "b", &TINY_VM);
    let mut random = Random(7);
    for _ in 0..20 {
        let mut peer = TcpStream::connect(&listen).expect("it listens");
        let bytes: Vec<u8> = (0..random.below(4000)).map(|_| random.below(256) as u8).collect();
        let _ = peer.write_all(&bytes);
        let _ = peer.shutdown(std::net::Shutdown::Write);
        let _ = peer.set_read_timeout(Some(Duration::from_secs(5)));
        let _ = peer.read(&mut [0; 64]);
    }
    // A frame of another version, right in everything else that a peer can know.
    let mut frame = pollux_codec::message::Wire::Welcome.encode();
    frame[3] = 77;
    let mut peer = TcpStream::connect(&listen).expect("it listens");
    peer.write_all(&frame).expect("sent");
    eventually("the version is named", || process.log().contains("version").then_some(()));
    assert!(
        process.is_running() && status(dir.path(), "b").is_ok_and(|s| s.role == Role::Waiting),
        "{}",
        process.log()
    );
}

#[test]
fn replicas_that_do_not_fit_report_the_cause_on_both_hosts() {
    let keep = tempfile::tempdir().expect("a directory");
    let dir = keep.path();
    let _primary = Host::default().solo(dir, "vm", &TINY_VM);
    let (disk, program) = (blank_disk(dir, "b.img", 1 << 20), ["--", "/bin/true"]);
    let cases = [
        ("name", [&TINY_VM[..], &["--name", "other"]].concat(), "this backup is for other"),
        ("disks", [&TINY_VM[..], &["--disk", &disk]].concat(), "disk"),
        ("kind", program.to_vec(), "native"),
    ];
    for (instance, flags, wanted) in cases {
        let (backup, listen) = Host::default().backup(dir, instance, &flags);
        let cause = add_backup(dir, "vm", &listen).expect_err("they do not fit");
        assert!(cause.contains(wanted), "{cause}");
        eventually("the backup logs the cause", || backup.log().split("not paired").nth(1)?.find(wanted));
    }
    let cause = add_backup(dir, "vm", "not a host").expect_err("it is no address");
    assert!(cause.contains("not a host"), "{cause}");
}

#[test]
fn a_recording_that_was_cut_or_damaged_says_where() {
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let path = record_tiny(f, &["--digest-interval", "20ms"], |status| {
        status.log.lsn > 30 && status.machine.time_ns > 500_000_000
    });
    let (code, said) = pollux(f, &["debug", "replay", "--quiet", &path]);
    assert!(code == Some(0) && said.contains("digests equal") && !said.contains("cut off"), "{said}");
    let bytes = fs::read(&path).expect("there");
    let cut = f.join("cut.log").display().to_string();
    fs::write(&cut, &bytes[..bytes.len() - 50]).expect("room");
    let (code, said) = pollux(f, &["debug", "replay", "--quiet", &cut]);
    assert!(code == Some(0) && said.contains("cut off"), "{said}");
    let mut damaged = bytes.clone();
    let at = bytes.len() - 100;
    damaged[at] ^= 1;
    let bad = f.join("bad.log").display().to_string();
    fs::write(&bad, &damaged).expect("room");
    let (code, said) = pollux(f, &["debug", "replay", "--quiet", &bad]);
    assert!(code == Some(1) && said.contains("corrupt"), "{said}");
    let flip = "1000:0x80280000";
    let (code, said) = pollux(f, &["debug", "replay", "--quiet", "--flip", flip, &path]);
    assert!(code == Some(71) && said.contains("page 0x80280") && said.contains("icount"), "{said}");
    let (code, said) = pollux(f, &["debug", "replay", "--quiet", "--cold", "1", "--json", &path]);
    assert_eq!(code, Some(0), "{said}");
}

#[test]
fn a_wrong_word_destroys_no_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let named = |name: &str| f.join(name).display().to_string();
    fs::copy(TINY, f.join("kernel")).expect("room");
    fs::write(f.join("disk"), vec![b'd'; 4096]).expect("room");
    fs::write(f.join("vm.toml"), "memory = '16M'\n[machine.riscv]\n").expect("room");
    fs::write(f.join("notes"), "precious\n").expect("room");
    let all = ["kernel", "disk", "vm.toml", "notes"];
    let before = all.map(|name| fs::read(f.join(name)).expect("there"));
    let (kernel, disk, toml, notes) = (named("kernel"), named("disk"), named("vm.toml"), named("notes"));
    let vm = ["--kernel", &kernel, "--disk", &disk];
    for file in [&kernel, &disk, &toml] {
        let console = format!("file={file}");
        refused(f, &[&["run", &toml, "--console", &console][..], &vm].concat(), &[file, "left as it is"]);
    }
    for file in [&kernel, &disk, &toml, &notes] {
        let console = format!("socket={file}");
        refused(f, &[&["run", &toml, "--console", &console][..], &vm].concat(), &[file, "left as it is"]);
        let log = ["debug", "record", &toml, "--log", file, "--console", "none"];
        refused(f, &[&log[..], &vm].concat(), &[file, "left as it is"]);
        refused(f, &["serve", "switch", "--listen", &format!("unix:{file}")], &[file]);
    }
    let spec = spec_file(f, "backup", &[&vm[..], &["--console", &format!("file={disk}")]].concat());
    let backup =
        ["replica", "--spec", &spec, "--role", "backup", "--listen", "127.0.0.1:0", "--store", &store(f)];
    refused(f, &backup, &[&disk, "left as it is"]);
    for (name, bytes) in all.iter().zip(before) {
        assert!(fs::read(f.join(name)).expect("there") == bytes, "{name} has changed");
    }
}

#[test]
fn a_recording_that_is_refused_leaves_the_running_one_whole() {
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let log = f.join("r.log").display().to_string();
    let args = |name| {
        let vm = ["--kernel", TINY, "--memory", "16M", "--console", "none", "--name", name];
        [&["debug", "record", "--log", &log][..], &vm].concat()
    };
    let mut running = spawn(f, "recorder", &[], &strings(&args("one")));
    eventually("it runs", || status(f, "one").ok().filter(|s| s.machine.icount > 0));
    refused(f, &args("one"), &["one", "--name"]);
    refused(f, &args("two"), &["r.log", "in use"]);
    running.signal(Signal::TERM);
    running.expect_exit(0);
    let (code, said) = pollux(f, &["debug", "replay", "--quiet", &log]);
    assert!(code == Some(0) && !said.contains("cut off"), "{said}");
}

#[test]
fn an_instance_that_hangs_is_listed_and_holds_up_no_other() {
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let start = |name: &str| {
        let args = ["run", "--kernel", TINY, "--memory", "16M", "--console", "none", "--name", name];
        let process = spawn(f, name, &[], &strings(&args));
        eventually("it runs", || status(f, name).ok().filter(|s| s.role == Role::Solo));
        process
    };
    let (hung, other) = (start("hung"), start("other"));
    assert!(!other.log().contains('\u{1b}'), "colours in a file: {}", other.log());
    hung.signal(Signal::STOP);
    let begun = std::time::Instant::now();
    let (code, said) = pollux(f, &["status", "--json"]);
    assert!(begun.elapsed() < Duration::from_secs(20), "{:?}", begun.elapsed());
    let lines: Vec<serde_json::Value> =
        said.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!((code, lines.len()), (Some(0), 2), "{said}");
    assert_eq!((&lines[0]["instance"], lines[0]["replica"].is_null()), (&"hung".into(), true));
    let other: ReplicaStatus = serde_json::from_value(lines[1]["replica"].clone()).expect("a status");
    assert_eq!((other.name.as_str(), other.protection), ("other", pollux_api::ProtectionState::Unprotected));
    assert_eq!(other.version, env!("CARGO_PKG_VERSION"));
    // After 2020.
    assert!(other.clock_origin_ms + other.timeline.started_ns / 1_000_000 > 1_577_836_800_000, "{other:?}");
    let text = succeed(f, &["status"]);
    assert!(text.contains("hung") && text.contains("other"), "{text}");
    hung.signal(Signal::CONT);
}
