//! Runs the syscall generator, `guests/linux/calls.c`, under Pollux and on the host's kernel, and compares the results.
//!
//! `POLLUX_CALLS` sets the number of syscalls, and `POLLUX_CALL_SEED` the first seed. `POLLUX_CALL_FEATURES` replaces
//! the features that the host has (see `guests/linux/calls/steps.h`).

use crate::common::{command, compile_guest_program, env_number};
use pollux_libos::{SYSCALLS, Support};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use tempfile::TempDir;

const CALLS_PER_SEED: u64 = 5000;
const MAX_REPORTED_DIFFERENCES: usize = 10;
/// Every feature that a host can have.
const ALL_FEATURES: u64 = 511;
/// Without privileges, the generator's calls of these always fail.
const PRIVILEGED: &str = "chroot setgroups sethostname setdomainname clock_settime settimeofday";
/// These succeed only when they are interrupted or cancel something, and then return an error too.
const WITHOUT_SUCCESS: &str = "pause rt_sigsuspend restart_syscall io_cancel";
/// These have no invalid arguments, or do not report them.
const WITHOUT_FAILURE: &str = "alarm brk eventfd exit exit_group fork getegid geteuid getgid getpgrp getpid getppid \
    gettid getuid inotify_init munlockall personality rt_sigreturn sched_yield set_tid_address setfsgid setfsuid sync \
    umask vfork";

/// Compiling it takes longer than most tests.
static PROGRAM: LazyLock<PathBuf> =
    LazyLock::new(|| compile_guest_program(env!("CARGO_TARGET_TMPDIR").as_ref(), "calls"));

/// The compiled generator, in a root directory of its own.
struct Generator {
    /// On tmpfs, which the library OS's file system imitates.
    temp: TempDir,
}

impl Generator {
    fn install() -> Self {
        let temp = tempfile::tempdir_in("/dev/shm").expect("create a temporary directory in /dev/shm");
        std::fs::create_dir(temp.path().join("root")).expect("create the root directory");
        // If this process wrote the file, the child of another thread could keep it open, and cause ETXTBSY.
        let status = Command::new("cp").arg(&*PROGRAM).arg(temp.path().join("root")).status().expect("run cp");
        assert!(status.success(), "cannot copy the generator");
        Self { temp }
    }

    fn run_on_host(&self, args: &[String]) -> String {
        let dir = tempfile::tempdir_in(self.temp.path()).expect("create a temporary directory");
        let mut generator = Command::new(self.temp.path().join("root/calls"));
        output_of(generator.args(args).current_dir(dir.path()).stdin(Stdio::null()))
    }

    fn run_in_pollux(&self, args: &[String]) -> String {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let mut pollux = command(dir.path());
        output_of(pollux.args(["run", "--rootfs"]).arg(self.temp.path().join("root")).args(["--", "/calls"]).args(args))
    }
}

/// Returns the standard output, and after a failure also the exit status and the standard error.
fn output_of(command: &mut Command) -> String {
    let output = command.output().expect("run the generator");
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    if output.status.success() { stdout.into_owned() } else { format!("{stdout}\n{}: {stderr}", output.status) }
}

fn arguments(seed: u64, features: u64) -> Vec<String> {
    [seed, CALLS_PER_SEED, 0, features].iter().map(u64::to_string).collect()
}

/// Returns the name and the result of each syscall in the generator's output.
fn calls_in(output: &str) -> impl Iterator<Item = (&str, i64)> {
    output.lines().filter(|line| !line.starts_with(' ')).filter_map(|line| {
        let (name, result) = compared_part(line).split_once(" = ")?;
        Some((name, result.trim().parse().ok()?))
    })
}

fn compared_part(line: &str) -> &str {
    line.split('#').next().unwrap_or_default()
}

/// Describes the first line that differs, after the earlier lines of its step. A run that fails always differs.
fn first_difference(in_pollux: &str, on_host: &str) -> Option<String> {
    let [ours, theirs] = [in_pollux, on_host].map(|output| output.lines().collect::<Vec<_>>());
    let at = ours.iter().zip(&theirs).take_while(|(ours, theirs)| compared_part(ours) == compared_part(theirs)).count();
    if at == ours.len() && at == theirs.len() && ours.last().is_some_and(|line| line.starts_with("all ")) {
        return None;
    }
    let step = theirs[..at].iter().rposition(|line| *line == "# step").unwrap_or(0);
    let [our_rest, their_rest] = [&ours, &theirs].map(|lines| lines[at..lines.len().min(at + 3)].join(" | "));
    Some(format!("line {}\n{}\nPollux: {our_rest}\nkernel: {their_rest}", at + 1, theirs[step..at].join("\n")))
}

fn compare_with_host(default_calls: u64) {
    let generator = Generator::install();
    let probed = generator.run_on_host(&["features".into()]).parse().expect("the generator prints a number");
    let features = env_number("POLLUX_CALL_FEATURES", probed);
    let first_seed = env_number("POLLUX_CALL_SEED", 1);
    let mut equal = 0;
    let mut differences = Vec::new();
    for seed in (first_seed..).take(env_number("POLLUX_CALLS", default_calls).div_ceil(CALLS_PER_SEED) as usize) {
        let args = arguments(seed, features);
        let in_pollux = generator.run_in_pollux(&args);
        let on_host = generator.run_on_host(&args);
        match first_difference(&in_pollux, &on_host) {
            None => equal += calls_in(&on_host).count(),
            Some(difference) => differences.push(format!("POLLUX_CALL_SEED={seed}: {difference}")),
        }
        if differences.len() == MAX_REPORTED_DIFFERENCES {
            break;
        }
    }
    println!("{equal} syscalls have equal results, with features {features}");
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

#[test]
fn random_syscalls_match_the_host_kernel() {
    compare_with_host(30_000);
}

#[test]
#[ignore = "takes minutes"]
fn soak_a_million_random_syscalls_match_the_host_kernel() {
    compare_with_host(1_000_000);
}

/// The generator makes every implemented syscall, with arguments that succeed and with arguments that fail.
#[test]
fn generator_covers_every_implemented_syscall() {
    const MAX_SEEDS: u64 = 100;
    let is_listed = |list: &str, name: &str| list.split_whitespace().any(|listed| listed == name);
    let mut missing = BTreeSet::new();
    for name in SYSCALLS.iter().filter(|row| !matches!(row.support, Support::Refused(..))).map(|row| row.name()) {
        if !is_listed(PRIVILEGED, name) && !is_listed(WITHOUT_SUCCESS, name) {
            missing.insert((name, "success"));
        }
        if !is_listed(WITHOUT_FAILURE, name) {
            missing.insert((name, "failure"));
        }
    }
    let generator = Generator::install();
    for seed in 1..=MAX_SEEDS {
        let output = generator.run_in_pollux(&arguments(seed, ALL_FEATURES));
        let outcome = |(name, result)| (name, if result < 0 { "failure" } else { "success" });
        let seen: BTreeSet<_> = calls_in(&output).map(outcome).collect();
        missing.retain(|expected| !seen.contains(expected));
        if missing.is_empty() {
            return println!("{seed} seeds cover the table");
        }
    }
    panic!("add steps to guests/linux/calls/ for {missing:?}");
}

/// These never run on the host, where they could change it.
#[test]
fn refused_syscalls_fail_as_the_table_says() {
    let refused = SYSCALLS.iter().filter_map(|row| match row.support {
        Support::Refused(errno, _) => Some((row, errno)),
        _ => None,
    });
    let args = ["refused".to_owned()].into_iter().chain(refused.clone().map(|(row, _)| row.number.to_string()));
    let output = Generator::install().run_in_pollux(&args.collect::<Vec<_>>());
    let mut results = output.lines();
    for (row, errno) in refused {
        assert_eq!(results.next(), Some(format!("-{}", errno.0).as_str()), "{}", row.name());
    }
}
