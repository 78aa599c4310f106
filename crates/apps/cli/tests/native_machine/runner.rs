//! Which runners a host executes, and what the launcher gives them.

use super::Guest;
use crate::common::{eventually, pollux, run_ok, spawn, strings};
use pollux_native::runner::INTERFACE_VERSION;
use std::fs;
use std::process::Command;

fn compile_hostile_runner(guest: &Guest, version: u32) -> String {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/native_machine/hostile_runner.c");
    let path = guest.path("runner");
    let define = format!("-DVERSION={version}");
    let args = ["-static-pie", "-fPIE", "-nostdlib", "-fno-stack-protector", &define, source, "-o", &path];
    assert!(Command::new("cc").args(args).status().expect("run cc").success());
    path
}

#[track_caller]
fn assert_refused(guest: &Guest, args: &[&str], text: &str) {
    let (status, output) = pollux(guest.0.path(), args);
    assert!(status == Some(1) && output.contains(text), "{status:?}: {output}");
}

/// Imports the runner of `file`, and returns its digest and its path in the store.
fn import(guest: &Guest, file: &str) -> (String, String) {
    let digest = run_ok(guest.0.path(), &["runner", "import", file]).trim().replace("imported runner ", "");
    (digest.clone(), guest.path(&format!("host/images/runners/{digest}")))
}

#[test]
fn runner_is_confined_before_its_first_instruction() {
    let guest = Guest::new();
    let runner = compile_hostile_runner(&guest, INTERFACE_VERSION);
    let wrapper = strings(&["sh", "-c", r#"POLLUX_RUNNER=$0 exec "$@" 9< /dev/null"#, &runner]);
    let mut process = guest.start_with(&wrapper, "flags", &["run"]);
    process.expect_exit(1);
    assert!(process.log().contains("confined\n"), "{}", process.log());
}

#[test]
fn invalid_runner_is_refused() {
    let guest = Guest::new();
    let runner = compile_hostile_runner(&guest, 999);
    assert_refused(&guest, &["runner", "import", &runner], "it has interface version 999");
    assert_refused(&guest, &["runner", "import", &guest.path("guest")], "no static, position-independent");
    let mut bytes = fs::read(&runner).expect("read the runner");
    fs::write(&runner, &bytes[..bytes.len() / 2]).expect("truncate the runner");
    assert_refused(&guest, &["runner", "import", &runner], "no intact ELF file");
    for (at, mask) in (0..bytes.len()).flat_map(|at| [(at, 0x10), (at, 0xff)]) {
        bytes[at] ^= mask;
        pollux_native::fuzz_runner(&bytes);
        bytes[at] ^= mask;
    }
}

#[test]
fn unknown_runner_needs_an_import_and_a_damaged_one_is_refused() {
    let guest = Guest::new();
    let dir = guest.0.path();
    let other = guest.path("other");
    let log = guest.path("other.rec");
    guest.record_and_replay("null_call", 0, &[]);
    let (current, path) = import(&guest, &guest.path("null_call.rec"));
    let bytes = fs::read(path).expect("read the runner");
    fs::write(&other, [&bytes[..], b"another digest"].concat()).expect("write the runner");
    let wrapper = strings(&["env", &format!("POLLUX_RUNNER={other}")]);
    guest.start_with(&wrapper, "null_call", &["run", "--record", &log]).expect_exit(0);

    let replay = ["debug", "replay", &log];
    assert_refused(&guest, &replay, "pollux runner import");
    let (digest, path) = import(&guest, &log);
    run_ok(dir, &replay);
    fs::write(&path, bytes).expect("damage the stored runner");
    assert_refused(&guest, &replay, &format!("{path}: the file is damaged"));
    assert_eq!(import(&guest, &other).0, digest);
    run_ok(dir, &replay);
    assert_refused(&guest, &["runner", "rm", &current], "it is the current one");
    run_ok(dir, &["runner", "rm", &digest[..12]]);
    assert_refused(&guest, &replay, &format!("{digest}: it is not installed"));
}

#[test]
fn workers_share_the_library_os_without_the_personality_syscall() {
    let guest = Guest::new();
    let wrapper = strings(&[guest.path("guest").as_str(), "without_personality"]);
    let process = guest.start_with(&wrapper, "move_to_another_worker", &["run"]);
    eventually("a second worker runs", || process.log().contains("in another worker").then_some(()));
}

/// With a huge stack limit, as with many random bits, the host's kernel places libraries at the guest's addresses.
#[test]
fn launcher_moves_away_from_the_addresses_of_the_guest() {
    let guest = Guest::new();
    let raise_limit = strings(&["/bin/sh", "-c", r#"ulimit -s "$(ulimit -H -s)" && exec "$0" "$@""#]);
    for restriction in [Vec::new(), strings(&[guest.path("guest").as_str(), "without_personality"])] {
        let process =
            guest.start_with(&[raise_limit.clone(), restriction].concat(), "move_to_another_worker", &["run"]);
        eventually("a second worker runs", || process.log().contains("in another worker").then_some(()));
    }
}

#[test]
fn stored_image_is_mapped_and_no_workload_can_change_it() {
    let guest = Guest::new();
    let dir = guest.0.path();
    let program = guest.path("guest");
    let archive = pollux_image::rootfs::pack_program(program.as_ref()).expect("pack the program");
    fs::create_dir(dir.join("host")).and_then(|()| fs::write(dir.join("secret"), "text")).expect("write the files");
    for (name, file, is_mapped) in [("stored", "host/root.tar", true), ("own", "root.tar", false)] {
        let root = guest.path(file);
        let secret = guest.path("secret");
        fs::write(&root, &archive).expect("write the image");
        let args = ["run", "--name", name, "--rootfs", &root, "--secret", &secret, "--", &program, "overwrite_image"];
        let process = spawn(dir, name, &[], &strings(&args));
        eventually("the program has written to its image", || process.log().contains("overwritten").then_some(()));
        let worker = pollux_native::find_guest_process(process.child.id().into()).expect("find the worker");
        let maps = fs::read_to_string(format!("/proc/{worker}/maps")).expect("read the worker's mappings");
        assert_eq!(maps.contains(file), is_mapped, "{maps}");
        assert!(fs::read(&root).expect("read the image") == archive);
    }
}
