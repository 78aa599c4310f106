//! The native machine under programs that try its edges, or mean harm (`guest.c`): the node and the host are not hurt, and an
//! end is named.

use crate::common::{Process, eventually, pollux, spawn, strings};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// A directory with the program.
struct Guest(TempDir);

impl Guest {
    fn new() -> Self {
        let guest = Self(tempfile::tempdir().expect("a directory"));
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/native_machine/guest.c");
        let built =
            Command::new("cc").args(["-g", "-static", "-w", source, "-o", &guest.path("guest")]).status();
        assert!(built.expect("there is a C compiler").success());
        guest
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn start(&self, deed: &str, words: &[&str]) -> Process {
        let memory = if deed.starts_with("large") { "--memory=256M" } else { "--memory=64M" };
        let rest = ["--name=vm", memory, "--", &self.path("guest"), deed];
        spawn(self.0.path(), deed, &[], &strings(&[words, &rest].concat()))
    }

    /// Its status, and all that was said.
    fn run(&self, deed: &str, words: &[&str]) -> (i32, String) {
        let mut vm = self.start(deed, words);
        let status = vm.wait(Duration::from_secs(120)).and_then(|status| status.code());
        (status.unwrap_or_else(|| panic!("{deed}: the node hangs, or was killed: {}", vm.log())), vm.log())
    }

    /// Records a deed that ends with `status`, and replays it: what was said each time.
    fn twice(&self, deed: &str, status: i32, more: &[&str]) -> [String; 2] {
        let log = self.path(&format!("{deed}.rec"));
        let (ended, said) = self.run(deed, &[&["debug", "record", "--log", &log], more].concat());
        assert_eq!(ended, status, "{deed}: {said}");
        let (ended, again) = pollux(self.0.path(), &["debug", "replay", &log]);
        assert_eq!(ended, Some(0), "{deed}: {again}");
        [said, again]
    }
}

#[test]
fn what_would_not_hurt_linux_does_not_hurt_the_machine_and_is_replayed() {
    let guest = Guest::new();
    for deed in
        ["null_call", "odd_places", "own_seccomp", "signal_storm", "map_bomb", "flags", "spin", "files"]
    {
        guest.twice(deed, 0, &[]);
    }
}

#[test]
fn a_thread_that_spins_is_stopped_however_much_memory_it_has() {
    Guest::new().twice("large_spin", 0, &[]);
}

#[test]
fn processes_that_share_pages_see_nothing_of_each_others_writes() {
    let guest = Guest::new();
    for deed in ["forks", "cut_code", "moved_code"] {
        guest.twice(deed, 0, &[]);
    }
}

#[test]
fn programs_that_use_up_the_memory_end_their_machine_and_are_told_why() {
    let guest = Guest::new();
    for deed in ["memory_bomb", "fork_bomb"] {
        let [said, _] = guest.twice(deed, 137, &[]);
        assert!(said.contains("use more than 64 MiB"), "{deed}: {said}");
    }
}

#[test]
fn a_program_that_attacks_the_library_os_ends_no_more_than_its_own_machine() {
    let guest = Guest::new();
    for deed in ["wild_stores", "into_stubs", "escape"] {
        let (status, said) = guest.run(deed, &["run"]);
        let is_named = status == 1 && said.contains("the guest's process is gone");
        assert!(is_named || deed == "into_stubs" && status == 0, "{deed}: {status}: {said}");
        assert!(deed != "escape" || said.contains("signal 31 "), "the filter has not ended it: {said}");
    }
    assert!(!std::path::Path::new("escaped").exists());
}

#[test]
fn the_cpu_is_the_models_and_its_random_numbers_are_the_machines() {
    let [said, again] = Guest::new().twice("cpu", 0, &["--cpu=x86-64-v2"]);
    let line = said.lines().find(|line| line.starts_with("sse4.2 1, avx 0, xcr0 3, drawn"));
    assert!(line.is_some_and(|line| again.contains(line)), "{said}\n{again}");
}

#[test]
#[ignore = "needs gdb and permission to use ptrace"]
fn gdb_shows_where_a_program_waits() {
    pollux_testing::require!("gdb");
    let guest = Guest::new();
    let vm = guest.start("sleeper", &["run"]);
    eventually("it sleeps", || vm.log().contains("asleep").then_some(()));
    eventually("it has a status", || {
        crate::common::status(guest.0.path(), "vm").ok().filter(|status| status.role.is_running())
    });
    eventually("gdb finds it asleep", || {
        let (_, said) = pollux(guest.0.path(), &["debug", "gdb", "vm", "--", "-nx", "-batch", "-ex", "bt"]);
        assert!(!said.contains("ptrace: "), "gdb cannot attach: {said}");
        println!("{said}");
        (said.contains("in sleeper ()") && said.contains("in main (")).then_some(())
    });
}
