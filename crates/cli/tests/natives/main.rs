//! Debian's own programs on the native machine, each unmodified and loaded from outside: in a pair whose primary is killed,
//! recorded and replayed, and beside the host's kernel. The tables of `docs/native.md` are what this prints.
//!
//! The packages are many megabytes, so it runs where `POLLUX_TEST_PROGRAMS=1` is set (`POLLUX_TEST_PROGRAMS=redis,nginx`
//! for some of them); elsewhere it says that it was skipped.
//!
//! Map: `services` the programs; `load`, `beside` and `line` their clients; `strace` the comparison with the kernel.

#![allow(unreachable_pub, reason = "nothing of a test can be reached")]

mod beside;
#[path = "../common/mod.rs"]
mod common;
mod line;
mod load;
mod services;
mod strace;

use common::{Process, arbiter, eventually, spawn, status, strings};
use load::{PATIENCE, load};
use pollux_image::BuildOptions;
use rustix::process::Signal;
use services::{SERVICES, Service};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

/// Where a program listens in its machine.
const PORT: u16 = 8000;
/// A large file: where the primary is killed, and where every call is looked at.
const LARGE_BYTES: u64 = 500_000_000;
const SMALL_BYTES: u64 = 5_000_000;
/// Steps between two digests of a recording.
const DIGEST_STEPS: u64 = 100;

/// One program in one test.
struct Trial<'a> {
    service: &'a Service,
    root: PathBuf,
    folder: &'a Path,
}

impl Trial<'_> {
    fn path(&self, name: &str) -> String {
        self.folder.join(name).display().to_string()
    }

    /// A switch, and where it leads to the program.
    fn switch(&self) -> (Process, SocketAddr) {
        let (listen, forward) = (format!("unix:{}", self.path("switch")), format!("tcp:127.0.0.1:0-:{PORT}"));
        let words = ["switch", "--listen", &listen, "--forward", &forward, "--bound", &self.path("bound")];
        let switch = spawn(self.folder, "switch", &[], &strings(&words));
        let at = eventually("the switch is bound", || {
            std::fs::read_to_string(self.path("bound")).ok()?.lines().next()?.parse().ok()
        });
        (switch, at)
    }

    /// What plugs an instance into the switch, and keeps its console.
    fn plugs(&self, name: &str) -> Vec<String> {
        let (net, console) = (self.path("switch"), self.path(name));
        strings(&["--net", &format!("switch=unix:{net}"), "--console", &format!("file={console}.console")])
    }

    /// The program's command.
    fn command(&self, address: &str, port: u16, bytes: u64) -> Vec<String> {
        let first = format!("cd /tmp; export HOME=/tmp ADDRESS={address} PORT={port} BYTES={bytes}");
        strings(&["/usr/bin/bash", "-ec", &format!("{first}\n{}", self.service.script)])
    }

    /// Starts the program in a machine, by a command that begins with `first`.
    fn start(&self, wrapper: &[String], first: &[&str], bytes: u64) -> Process {
        let root = self.root.display().to_string();
        let more = [
            "--native",
            "--name",
            "vm",
            "--memory",
            "2G",
            "--user",
            self.service.user,
            "--root",
            &root,
            "--",
        ];
        let words = [strings(first), self.plugs("vm"), strings(&more), self.command("0.0.0.0", PORT, bytes)];
        spawn(self.folder, "vm", wrapper, &words.concat())
    }
}

/// Tries each program that is asked for, and prints a table's row for it. One that fails leaves its logs.
fn try_each(test: fn(&Trial<'_>) -> String) {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let Ok(asked) = std::env::var("POLLUX_TEST_PROGRAMS") else {
        return println!(
            "skipped: set POLLUX_TEST_PROGRAMS=1 to try Debian's programs on the native machine"
        );
    };
    let _alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let named =
        |name| SERVICES.iter().find(|service| service.name == name).expect("a program of services.rs");
    let services: Vec<_> =
        if asked == "1" { SERVICES.iter().collect() } else { asked.split(',').map(named).collect() };
    let mut failed = Vec::new();
    for service in services {
        let packages = service.packages.split(',').map(str::to_owned).collect();
        let built = pollux_image::build_root(&BuildOptions { packages, ..BuildOptions::default() }, &mut ());
        let Ok(root) = built.inspect_err(|error| println!("SKIPPED: {error}")) else { continue };
        let folder = tempfile::Builder::new().prefix(service.name).tempdir().expect("a folder");
        let trial = Trial { service, root, folder: folder.path() };
        match std::panic::catch_unwind(|| test(&trial)) {
            Ok(row) => println!("| {} | {row} |", service.title),
            Err(_) => failed.push(folder.keep()),
        }
    }
    assert!(failed.is_empty(), "logs and consoles are in {failed:?}");
}

#[test]
fn debians_programs_outlive_their_host_with_every_connection_and_every_answer() {
    try_each(|trial| {
        let ((_switch, at), arbiter) = (trial.switch(), arbiter(trial.folder));
        let words =
            strings(&["backup", "--listen", "127.0.0.1:0", "--instance", "backup", "--arbiter", &arbiter]);
        let _backup = spawn(trial.folder, "backup", &[], &[words, trial.plugs("backup")].concat());
        let listen = eventually("the backup listens", || status(trial.folder, "backup").ok()?.listen);
        let words = [
            "run",
            "--arbiter",
            &arbiter,
            "--backup",
            &listen,
            "--failure-ms",
            "10000",
            "--stall-ms",
            "60000",
        ];
        let mut primary = trial.start(&[], &words, LARGE_BYTES);
        let seen = load(trial.service, at, &mut primary, |primary| primary.signal(Signal::KILL));
        let [before, after] = seen.answers;
        format!("{before} + {after} | {:.2} s | {}", seen.gap.as_secs_f64(), seen.beside)
    });
}

/// What binds a command to the first core that this process may use, and to the last.
fn cores() -> [Vec<String>; 2] {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).expect("Linux");
    let cores: Vec<_> = list.trim().split([',', '-']).collect();
    [cores[0], cores[cores.len() - 1]].map(|core| strings(&["taskset", "-c", core]))
}

#[test]
fn debians_programs_are_replayed_on_another_core_under_load_with_equal_digests() {
    try_each(|trial| {
        let ((_switch, at), [one, other], log) = (trial.switch(), cores(), trial.path("recording"));
        let words = ["record", "--log", &log, "--digest-steps", &DIGEST_STEPS.to_string()];
        let mut recorder = trial.start(&one, &words, SMALL_BYTES);
        load(trial.service, at, &mut recorder, |_| ());
        recorder.signal(Signal::TERM);
        recorder.wait(PATIENCE).expect("it ends");
        let spins = Command::new(&other[0])
            .args(&other[1..])
            .args(["nice", "-n", "5", "md5sum", "/dev/zero"])
            .spawn();
        let _load = Process { child: spins.expect("it starts"), log: PathBuf::new() };
        let mut replay =
            spawn(trial.folder, "replay", &other, &strings(&["replay", "--quiet", "--json", &log]));
        assert!(replay.wait(PATIENCE).is_some_and(|status| status.success()), "{}", replay.log());
        let [steps, inputs, digests] = ["\"icount\"", "\"inputs\"", "\"digests_equal\""]
            .map(|key| line::number_behind(replay.log().as_bytes(), key).expect("a number"));
        assert!(digests >= steps / DIGEST_STEPS, "{}", replay.log());
        format!("{steps} | {inputs} | {digests}")
    });
}

#[test]
fn debians_programs_are_told_what_strace_sees_this_hosts_kernel_tell_them() {
    try_each(strace::compare);
}
