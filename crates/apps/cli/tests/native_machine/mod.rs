//! Runs unusual and hostile programs (`guest.c`) as native workloads. They must not harm the `pollux` process, which
//! must report why a workload has ended.

mod debugger;
mod host_syscalls;
mod instructions;
mod runner;

use crate::common::{Process, pollux, spawn, strings};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// A directory with the compiled test program.
struct Guest(TempDir);

impl Guest {
    fn new() -> Self {
        let guest = Self(tempfile::tempdir().expect("create a temporary directory"));
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/native_machine/guest.c");
        let status = Command::new("cc").args(["-g", "-static", "-w", source, "-o", &guest.path("guest")]).status();
        assert!(status.expect("run cc").success());
        guest
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn start(&self, scenario: &str, args: &[&str]) -> Process {
        self.start_with(&[], scenario, args)
    }

    fn start_with(&self, wrapper: &[String], scenario: &str, args: &[&str]) -> Process {
        let memory = if scenario.starts_with("large") { "--memory=256M" } else { "--memory=64M" };
        let rest = ["--name=vm", memory, "--", &self.path("guest"), scenario];
        spawn(self.0.path(), scenario, wrapper, &strings(&[args, &rest].concat()))
    }

    /// Runs a scenario. Returns the exit status and the output.
    fn run(&self, scenario: &str, args: &[&str]) -> (i32, String) {
        let mut vm = self.start(scenario, args);
        let status = vm.wait(Duration::from_secs(120)).and_then(|status| status.code());
        (status.unwrap_or_else(|| panic!("{scenario}: pollux hangs, or was killed: {}", vm.log())), vm.log())
    }

    /// Records a scenario that must exit with `status`, and replays it. Returns both outputs.
    fn record_and_replay(&self, scenario: &str, status: i32, extra_flags: &[&str]) -> [String; 2] {
        let log = self.path(&format!("{scenario}.rec"));
        let (exit_status, output) = self.run(scenario, &[&["run", "--record", &log], extra_flags].concat());
        assert_eq!(exit_status, status, "{scenario}: {output}");
        let (exit_status, replay_output) = pollux(self.0.path(), &["debug", "replay", &log]);
        assert_eq!(exit_status, Some(0), "{scenario}: {replay_output}");
        [output, replay_output]
    }
}

#[test]
fn edge_cases_run_and_replay() {
    let guest = Guest::new();
    for scenario in ["null_call", "odd_places", "own_seccomp", "signal_storm", "map_bomb", "flags", "spin", "files"] {
        guest.record_and_replay(scenario, 0, &[]);
    }
}

#[test]
fn spinning_thread_is_preempted_with_large_memory() {
    Guest::new().record_and_replay("large_spin", 0, &[]);
}

#[test]
fn address_space_may_need_more_mappings_than_the_host_allows() {
    Guest::new().record_and_replay("large_map_count", 0, &[]);
}

#[test]
fn forked_processes_have_private_pages() {
    let guest = Guest::new();
    for scenario in ["forks", "cut_code", "moved_code"] {
        guest.record_and_replay(scenario, 0, &[]);
    }
}

#[test]
fn recording_replays_with_any_number_of_workers() {
    let guest = Guest::new();
    let workers = |count: u32| strings(&["env", &format!("POLLUX_WORKERS={count}")]);
    let succeeds = |mut process: Process| {
        let status = process.wait(Duration::from_secs(120));
        assert!(status.is_some_and(|status| status.success()), "{}", process.log());
    };
    for (recorded, replayed) in [(1, [2, 64]), (64, [1, 2])] {
        let log = guest.path(&format!("{recorded}.rec"));
        succeeds(guest.start_with(&workers(recorded), "forks", &["run", "--record", &log, "--digest-steps", "50"]));
        for count in replayed {
            succeeds(spawn(guest.0.path(), "replay", &workers(count), &strings(&["debug", "replay", &log])));
        }
    }
    let mut refused = guest.start_with(&workers(4097), "forks", &["run"]);
    assert!(refused.wait(Duration::from_secs(120)).is_some_and(|status| !status.success()));
    assert!(refused.log().contains("POLLUX_WORKERS must be a number from 1 to 4096"), "{}", refused.log());
}

#[test]
fn out_of_memory_ends_the_workload_with_a_message() {
    let guest = Guest::new();
    for scenario in ["memory_bomb", "fork_bomb"] {
        let [output, _] = guest.record_and_replay(scenario, 137, &[]);
        assert!(output.contains("out of memory: killing"), "{scenario}: {output}");
    }
}

#[test]
fn large_transfer_is_complete_and_no_syscall_allocates_without_limit() {
    let guest = Guest::new();
    guest.record_and_replay("large_transfers", 0, &[]);
    let (status, output) = guest.run("syscall_bomb", &["run"]);
    assert!(status != 0 && output.contains("out of memory"), "{status}: {output}");
}

#[test]
fn attack_on_the_library_os_is_contained() {
    let guest = Guest::new();
    for scenario in [
        "wild_stores",
        "into_stubs",
        "escape",
        "escape_by_prctl",
        "escape_by_madvise",
        "escape_by_futex",
        "escape_by_mmap",
        "escape_by_mprotect",
        "escape_by_mremap",
        "escape_by_fallocate",
        "escape_from_child",
        "forge_mailbox",
        "exit_worker",
    ] {
        let (status, output) = guest.run(scenario, &["run"]);
        let is_reported = status == 1 && output.contains("the guest process failed");
        assert!(is_reported || (scenario == "into_stubs" && status == 0), "{scenario}: {status}: {output}");
        assert!(
            !scenario.starts_with("escape") || output.contains("signal 31 "),
            "the seccomp filter has not killed it: {output}"
        );
        if let Some(syscall) = scenario.strip_prefix("escape_by_") {
            assert!(output.contains(&format!("the sandbox has refused the syscall {syscall})")), "{output}");
        }
        let is_in_child = ["escape_from_child", "exit_worker"].contains(&scenario);
        assert_eq!(output.contains("in another worker"), is_in_child, "{scenario}: {output}");
    }
    assert!(!std::path::Path::new("escaped").exists());
}

#[test]
fn cpu_model_and_rdrand_are_deterministic() {
    let [output, replay_output] = Guest::new().record_and_replay("cpu", 0, &["--cpu=x86-64-v2"]);
    let line = output.lines().find(|line| line.starts_with("sse4.2 1, avx 0, xcr0 3, drawn"));
    assert!(line.is_some_and(|line| replay_output.contains(line)), "{output}\n{replay_output}");
}

#[test]
fn processes_share_a_program_that_is_large_beside_the_memory() {
    const SOURCE: &str = r#"
        #include <stdio.h>
        #include <string.h>
        #include <sys/wait.h>
        #include <unistd.h>
        static const char table[24 << 20] = {1};
        // Each process reads the table, and waits for the next, which executes the program again.
        int main(int argc, char **argv) {
            long sum = 0;
            for (long at = 0; at < sizeof table; at += 4096) sum += *(volatile const char *)&table[at];
            char depth[16] = "x";
            int status = 0;
            if (argc > 1) strcat(depth, argv[1]);
            if (strlen(depth) < 8 && !fork()) return execl("/proc/self/exe", "large", depth, NULL);
            usleep(20000);
            wait(&status);
            return sum != 1 || status || (argc == 1 && puts("shared") < 0);
        }"#;
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let program = crate::programs::compile_with_libc(temp.path(), "large", SOURCE).display().to_string();
    let (status, output) = pollux(temp.path(), &["run", "--memory=32M", "--", &program]);
    assert!(status == Some(0) && output.contains("shared"), "{status:?}: {output}");
}

#[test]
fn clean_pages_of_the_image_may_exceed_the_memory() {
    const SOURCE: &str = r#"
        #include <stdio.h>
        #include <sys/mman.h>
        #define BYTES (80 << 20)
        static _Alignas(4096) const char table[BYTES] = {[BYTES - 4096] = 1};
        static long sum_of(const volatile char *bytes) {
            long sum = 0;
            for (long at = 0; at < BYTES; at += 4096) sum += bytes[at];
            return sum;
        }
        // Reads its table three times. A page that it has changed must keep the change.
        int main(void) {
            char *volatile page = (char *)table + BYTES / 2;
            if (sum_of(table) != 1 || mprotect(page, 4096, PROT_READ | PROT_WRITE)) return 1;
            *page = 7;
            return mprotect(page, 4096, PROT_READ) || sum_of(table) + sum_of(table) != 16 || puts("evicted") < 0;
        }"#;
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let program = crate::programs::compile_with_libc(temp.path(), "large", SOURCE).display().to_string();
    let (status, output) = pollux(temp.path(), &["run", "--memory=32M", "--", &program]);
    assert!(status == Some(0) && output.contains("evicted"), "{status:?}: {output}");
}

#[test]
fn each_busy_process_gets_a_worker_until_memory_is_short() {
    let guest = Guest::new();
    let mut vm = guest.start("large_pool", &["run"]);
    let children = format!("/proc/{0}/task", vm.child.id());
    let count_workers = || {
        let threads = std::fs::read_dir(&children).expect("list the threads").flatten();
        let lists = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok());
        lists.map(|list| list.split_whitespace().count()).sum::<usize>()
    };
    crate::common::eventually("each process has a worker", || (count_workers() > 150).then_some(()));
    vm.signal(crate::common::Signal::TERM);
    assert_eq!(vm.wait(Duration::from_secs(120)).and_then(|status| status.code()), Some(0), "{}", vm.log());
}
