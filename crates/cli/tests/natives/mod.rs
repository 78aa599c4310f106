//! Debian's own programs on the native machine, each unmodified and loaded from outside: in a pair whose primary is killed,
//! recorded and replayed, and beside the host's kernel. The tables of `docs/native.md` are what this prints.
//!
//! The packages are many megabytes, so the tests are ignored by default. CI takes three programs through a failover;
//! `cargo xtask soak` runs the rest.
//!
//! Map: `services` the programs; `load`, `beside` and `line` their clients; `strace` the comparison with the kernel.

mod beside;
mod line;
mod load;
mod services;
mod strace;

use crate::common::{Host, Process, Switch, spawn, strings, wait_paired};
use load::{TIMEOUT, load};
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
    dir: &'a Path,
}

impl Trial<'_> {
    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    /// A switch, and where it leads to the program.
    fn switch(&self) -> (Switch, SocketAddr) {
        let switch =
            Switch::listening(self.dir, &format!("unix:{}", self.path("switch")), &[], &[PORT.to_string()]);
        let at = switch.published[0];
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

    /// The flags of `pollux run` for the instance `name`.
    fn flags(&self, name: &str, bytes: u64) -> Vec<String> {
        let root = self.root.display().to_string();
        let more = ["--name", "vm", "--memory", "2G", "--user", self.service.user, "--rootfs", &root, "--"];
        [self.plugs(name), strings(&more), self.command("0.0.0.0", PORT, bytes)].concat()
    }

    /// Starts the program in a machine, by a command that begins with `first`.
    fn start(&self, wrapper: &[String], first: &[&str], bytes: u64) -> Process {
        spawn(self.dir, "vm", wrapper, &[strings(first), self.flags("vm", bytes)].concat())
    }
}

/// Tests each program whose name `wanted` accepts, and prints a table's row for it. One that fails leaves its logs.
fn try_each(wanted: impl Fn(&str) -> bool, test: fn(&Trial<'_>) -> String) {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let services: Vec<_> = SERVICES.iter().filter(|service| wanted(service.name)).collect();
    assert!(!services.is_empty(), "no program is selected");
    if wanted("postgres") {
        pollux_testing::require!("pgbench");
    }
    let mut failed = Vec::new();
    for service in services {
        let packages = service.packages.split(',').map(str::to_owned).collect();
        let built = pollux_image::build_root(&BuildOptions { packages, ..BuildOptions::default() }, &mut ());
        let root = built.unwrap_or_else(|error| panic!("cannot build the root of {}: {error}", service.name));
        let dir = tempfile::Builder::new().prefix(service.name).tempdir().expect("a directory");
        let trial = Trial { service, root, dir: dir.path() };
        match std::panic::catch_unwind(|| test(&trial)) {
            Ok(row) => println!("| {} | {row} |", service.title),
            Err(_) => failed.push(dir.keep()),
        }
    }
    assert!(failed.is_empty(), "logs and consoles are in {failed:?}");
}

/// The programs that CI takes through a failover.
const IN_CI: [&str; 3] = ["postgres", "redis", "nginx"];

#[test]
#[ignore = "needs Debian packages and pgbench"]
fn postgresql_redis_and_nginx_keep_every_connection_and_response_through_a_failover() {
    try_each(|name| IN_CI.contains(&name), fail_over);
}

#[test]
#[ignore = "needs Debian packages"]
fn soak_other_programs_keep_every_connection_and_response_through_a_failover() {
    try_each(|name| !IN_CI.contains(&name), fail_over);
}

/// Kills the primary under load, and returns the row of the table.
fn fail_over(trial: &Trial<'_>) -> String {
    let (_switch, at) = trial.switch();
    let (_backup, listen) = Host::default().backup(trial.dir, "backup", &trial.flags("backup", LARGE_BYTES));
    let mut primary = Host::default().primary(trial.dir, &listen, &trial.flags("vm", LARGE_BYTES));
    wait_paired(trial.dir);
    let seen = load(trial.service, at, &mut primary, |primary| primary.signal(Signal::KILL));
    let [before, after] = seen.answers;
    format!("{before} + {after} | {:.2} s | {}", seen.gap.as_secs_f64(), seen.beside)
}

/// What binds a command to the first core that this process may use, and to the last.
fn cores() -> [Vec<String>; 2] {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).expect("Linux");
    let cores: Vec<_> = list.trim().split([',', '-']).collect();
    [cores[0], cores[cores.len() - 1]].map(|core| strings(&["taskset", "-c", core]))
}

#[test]
#[ignore = "needs Debian packages and pgbench"]
fn soak_debians_programs_are_replayed_on_another_core_under_load_with_equal_digests() {
    try_each(
        |_| true,
        |trial| {
            let ((_switch, at), [one, other], log) = (trial.switch(), cores(), trial.path("recording"));
            let words = ["debug", "record", "--log", &log, "--digest-steps", &DIGEST_STEPS.to_string()];
            let mut recorder = trial.start(&one, &words, SMALL_BYTES);
            load(trial.service, at, &mut recorder, |_| ());
            recorder.signal(Signal::TERM);
            recorder.wait(TIMEOUT).expect("it ends");
            let spins = Command::new(&other[0])
                .args(&other[1..])
                .args(["nice", "-n", "5", "md5sum", "/dev/zero"])
                .spawn();
            let _load = Process { child: spins.expect("it starts"), log: PathBuf::new() };
            let mut replay =
                spawn(trial.dir, "replay", &other, &strings(&["debug", "replay", "--quiet", "--json", &log]));
            assert!(replay.wait(TIMEOUT).is_some_and(|status| status.success()), "{}", replay.log());
            let [steps, inputs, digests] = ["\"icount\"", "\"inputs\"", "\"digests_equal\""]
                .map(|key| line::number_behind(replay.log().as_bytes(), key).expect("a number"));
            assert!(digests >= steps / DIGEST_STEPS, "{}", replay.log());
            format!("{steps} | {inputs} | {digests}")
        },
    );
}

#[test]
#[ignore = "needs Debian packages, pgbench, strace and root"]
fn soak_debians_programs_are_told_what_strace_sees_this_hosts_kernel_tell_them() {
    pollux_testing::require!(root, "strace");
    try_each(|_| true, strace::compare);
}
