//! Unmodified Debian services as native workloads, under load from external clients. They are taken through a
//! failover, recorded and replayed, and compared with the host's kernel.
//!
//! The packages are large, so the tests are ignored by default. CI takes three services through a failover,
//! and `cargo xtask soak` runs the rest.
//!
//! Modules: `services` and `runtimes` define the services; `load`, `background` and `connection` are their clients;
//! `installed` has services with Debian's own configuration; `packaged` tests the builder, and starts services from their units;
//! `strace` compares syscalls with the kernel; `patches` compares patched code with `objdump`.

mod background;
mod connection;
mod installed;
mod load;
mod packaged;
mod patches;
mod runtimes;
mod services;
mod strace;

use crate::common::{
    HostConfig, Process, PublishedPort, Switch, add_backup, build_root, rounds, spawn, strings, wait_for_role,
    wait_paired,
};
use load::{TIMEOUT, run_load_test};
use pollux_api::Role;
use runtimes::RUNTIMES;
use rustix::process::Signal;
use services::{SERVICES, Service};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The port on which every service listens.
const PORT: u16 = 8000;
/// The size of the download in the failover test, and in the tests that trace every syscall.
const LARGE_BYTES: u64 = 500_000_000;
const SMALL_BYTES: u64 = 5_000_000;
/// The number of steps (the unit of a native workload's progress) between two state digests in a recording.
const DIGEST_STEPS: u64 = 100;

/// One service in one test.
struct ServiceTest<'a> {
    service: &'a Service,
    root: PathBuf,
    /// See [`Service::build_files`].
    files: Option<PathBuf>,
    dir: &'a Path,
}

impl ServiceTest<'_> {
    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    /// Starts a switch. Also returns the service's published address.
    fn start_switch(&self) -> (Switch, SocketAddr) {
        let switch = Switch::start(self.dir, &[PORT.to_string()]);
        let address = switch.published[0];
        (switch, address)
    }

    /// Returns the service's command line.
    fn command(&self, address: &str, port: u16, bytes: u64) -> Vec<String> {
        let setup = format!("cd /tmp; export HOME=/tmp ADDRESS={address} PORT={port} BYTES={bytes}");
        strings(&["/usr/bin/bash", "-ec", &format!("{setup}\n{}", self.service.script)])
    }

    /// The flags of `pollux run` for the instance `name`, without its network.
    fn service_flags(&self, name: &str, bytes: u64) -> Vec<String> {
        let root = self.root.display().to_string();
        let console = format!("file={}.console", self.path(name));
        let run_flags = ["--name", "vm", "--memory", "2G", "--user", self.service.user, "--rootfs", &root, "--"];
        let mounts = Vec::from_iter(self.files.iter().map(|files| format!("--volume={}:/files:ro", files.display())));
        [mounts, strings(&["--console", &console]), strings(&run_flags), self.command("0.0.0.0", PORT, bytes)].concat()
    }

    /// The flags for a replica on the switch.
    fn flags(&self, name: &str, bytes: u64) -> Vec<String> {
        [strings(&["--net", "cluster"]), self.service_flags(name, bytes)].concat()
    }

    /// Starts the service in the foreground with the given `pollux` subcommand. Also returns its published address.
    fn start(&self, wrapper: &[String], subcommand: &[&str], bytes: u64) -> (Process, SocketAddr) {
        let port = PublishedPort::new(&PORT.to_string());
        let args = [strings(subcommand), vec![port.flag], self.service_flags("vm", bytes)].concat();
        (spawn(self.dir, "vm", wrapper, &args), port.address)
    }
}

fn release_host() -> HostConfig {
    HostConfig { runs_release_binary: true, ..HostConfig::default() }
}

/// Tests each service that `is_selected` accepts.
fn for_each_service(is_selected: impl Fn(&str) -> bool, test: fn(&ServiceTest<'_>) -> String) {
    if is_selected("postgres") {
        pollux_testing::require!("pgbench");
    }
    run_services(SERVICES.iter().filter(|service| is_selected(service.name)), "", test);
}

/// Runs `test` for each service in a root that also has `extra_packages`, and prints a table row for it. The logs of a
/// failed service are kept. `POLLUX_SERVICE=NAME` skips the other services.
fn run_services<'a>(
    services: impl Iterator<Item = &'a Service>,
    extra_packages: &str,
    test: fn(&ServiceTest<'_>) -> String,
) {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _guard = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let only = std::env::var("POLLUX_SERVICE").ok();
    let mut failed = Vec::new();
    for service in services.filter(|service| only.as_ref().is_none_or(|name| name == service.name)) {
        let root = build_root(&format!("{},{extra_packages}", service.packages), &[]);
        let dir = tempfile::Builder::new().prefix(service.name).tempdir().expect("create a temporary directory");
        let files = service.build_files.map(|build| build(dir.path()));
        let test_case = ServiceTest { service, root, files, dir: dir.path() };
        match std::panic::catch_unwind(|| test(&test_case)) {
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
fn soak_postgresql_redis_and_nginx_survive_a_failover() {
    for_each_service(|name| IN_CI.contains(&name), check_failover);
}

#[test]
#[ignore = "needs Debian packages"]
fn soak_other_services_survive_a_failover() {
    for_each_service(|name| !IN_CI.contains(&name), check_failover);
}

/// Kills the primary under load, and returns the table row.
fn check_failover(test_case: &ServiceTest<'_>) -> String {
    let (_switch, address) = test_case.start_switch();
    let host = release_host();
    let (_backup, listen) = host.start_backup(test_case.dir, "backup", &test_case.flags("backup", LARGE_BYTES));
    let mut primary = host.start_primary(test_case.dir, &listen, &test_case.flags("vm", LARGE_BYTES));
    wait_paired(test_case.dir);
    let result = run_load_test(test_case.service, address, &mut primary, |primary| primary.signal(Signal::KILL));
    let [before, after] = result.responses;
    format!("{before} + {after} | {:.2} s | {}", result.longest_wait.as_secs_f64(), result.background)
}

#[test]
#[ignore = "needs Debian packages and pgbench"]
fn soak_postgresql_and_redis_survive_many_failovers() {
    for_each_service(
        |name| ["postgres", "redis"].contains(&name),
        |test_case| check_many_failovers(test_case, rounds(20)),
    );
}

#[test]
#[ignore = "needs Debian packages and the .NET SDK"]
fn soak_runtimes_survive_many_failovers() {
    run_services(RUNTIMES.iter(), "", |test_case| check_many_failovers(test_case, rounds(4)));
}

/// Adds a backup under load and kills the primary at a varying moment, `count` times. Returns the table row.
fn check_many_failovers(test_case: &ServiceTest<'_>, count: u64) -> String {
    let (_switch, address) = test_case.start_switch();
    let dir = test_case.dir;
    let host = release_host();
    let mut first = host.start_unprotected_primary(dir, "vm", &test_case.flags("vm", LARGE_BYTES));
    let mut survivor: Option<Process> = None;
    let fail_repeatedly = |first: &Process| {
        let mut primary = "vm".to_owned();
        for round in 0..count {
            let name = format!("backup{round}");
            let (backup, listen) = host.start_backup(dir, &name, &test_case.flags(&name, LARGE_BYTES));
            add_backup(dir, &primary, &listen).expect("the join succeeds");
            wait_for_role(dir, &name, Role::Backup);
            std::thread::sleep(Duration::from_micros(round * 7919 % 200_000));
            survivor.as_ref().unwrap_or(first).signal(Signal::KILL);
            wait_for_role(dir, &name, Role::Unprotected);
            primary = name;
            survivor = Some(backup);
        }
    };
    let result = run_load_test(test_case.service, address, &mut first, fail_repeatedly);
    format!(
        "{count} failovers | {} | {:.2} s | {}",
        result.responses[1],
        result.longest_wait.as_secs_f64(),
        result.background
    )
}

/// Returns `taskset` prefixes for the first and the last CPU that this process may use.
fn taskset_prefixes() -> [Vec<String>; 2] {
    let status = std::fs::read_to_string("/proc/self/status").expect("read the allowed CPUs");
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).expect("read the allowed CPUs");
    let cores: Vec<_> = list.trim().split([',', '-']).collect();
    [cores[0], cores[cores.len() - 1]].map(|core| strings(&["taskset", "-c", core]))
}

#[test]
#[ignore = "needs Debian packages, pgbench and the .NET SDK"]
fn soak_services_replay_on_another_core_with_more_workers() {
    pollux_testing::require!("pgbench");
    run_services(SERVICES.iter().chain(RUNTIMES), "", |test_case| {
        let [first_cpu, last_cpu] = taskset_prefixes();
        let log = test_case.path("recording");
        let args = ["run", "--record", &log, "--digest-steps", &DIGEST_STEPS.to_string()];
        let (mut recorder, address) =
            test_case.start(&[strings(&["env", "POLLUX_WORKERS=3"]), first_cpu].concat(), &args, SMALL_BYTES);
        run_load_test(test_case.service, address, &mut recorder, |_| ());
        recorder.signal(Signal::TERM);
        recorder.wait(TIMEOUT).expect("the process exits");
        let busy_loop =
            Command::new(&last_cpu[0]).args(&last_cpu[1..]).args(["nice", "-n", "5", "md5sum", "/dev/zero"]).spawn();
        let _load = Process { child: busy_loop.expect("spawn the process"), log: PathBuf::new() };
        let mut replay =
            spawn(test_case.dir, "replay", &last_cpu, &strings(&["debug", "replay", "--quiet", "--json", &log]));
        assert!(replay.wait(TIMEOUT).is_some_and(|status| status.success()), "{}", replay.log());
        let [steps, inputs, digests, hashes] =
            ["\"icount\"", "\"inputs\"", "\"digests_equal\"", "\"output_hashes_equal\""]
                .map(|key| connection::number_after(replay.log().as_bytes(), key).expect("the value is a number"));
        assert!(digests >= steps / DIGEST_STEPS && hashes > 0, "{}", replay.log());
        format!("{steps} | {inputs} | {digests} | {hashes}")
    });
}

#[test]
#[ignore = "needs Debian packages, pgbench, strace and root"]
fn soak_syscall_results_match_the_host_kernel() {
    pollux_testing::require!(root, "strace");
    for_each_service(|_| true, strace::compare);
}
