//! Runs a service under the same clients twice: on this host's kernel, in a `chroot` under `strace`, and as a
//! native workload with `--trace`. Needs root.
//!
//! The order and the number of syscalls depend on timing, so the test compares *kinds*: a syscall, its
//! selector (such as an `ioctl` command or a socket option), and its outcome, which is `ok` or the errno. It
//! also compares the outcome for each path that both runs have opened. A kind that occurs in only one run
//! must be listed in `strace.known`, with a reason.

use super::load::{run_load_test, wait_for};
use super::{SMALL_BYTES, ServiceTest, taskset_prefixes};
use crate::common::Process;
use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::time::Duration;

const KNOWN: &str = include_str!("strace.known");

/// Runs in its own namespaces, so its mounts and processes are cleaned up. Arguments: the root image, the
/// user and the command.
const ON_HOST: &str = r#"
mkdir root; mount -t tmpfs -o mode=755 none root; tar -C root -xf "$0"; user=$1; shift
mkdir -p root/proc root/sys root/dev root/tmp; chmod 1777 root/tmp; hostname vm; echo 127.0.1.1 vm >> root/etc/hosts
mount -t proc none root/proc; mount --rbind /sys root/sys; mount --rbind /dev root/dev; mount -t tmpfs none root/dev/shm
exec strace -f -qq -e signal=none -e 'raw=!openat' -o strace.log chroot --userspec "$user" root \
    /usr/bin/env -i PATH=/usr/sbin:/usr/bin TERM=xterm "$@"
"#;
/// The `execve` calls of `chroot`, `env` and the command itself.
const SETUP_EXECS: usize = 3;
/// A trace is complete when it has got no new kind for this long. Its length never settles, because services have timers.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// A summary of a syscall trace.
#[derive(Default)]
struct Trace {
    syscalls: u64,
    kinds: BTreeSet<String>,
    /// The outcomes of `openat`, by path.
    opened: BTreeMap<String, BTreeSet<String>>,
}

impl Trace {
    /// Adds a line of the form `name(arguments) = result`. `--trace` appends the path after that.
    fn add(&mut self, line: &str) -> Option<()> {
        let (call, result) = line.rsplit_once(" = ")?;
        let (name, args) = call.trim_end().strip_suffix(')')?.split_once('(')?;
        let outcome = match result.split(' ').collect::<Vec<_>>()[..] {
            // These syscalls do not return a result.
            _ if matches!(name, "exit" | "exit_group" | "rt_sigreturn") => "ok",
            ["?", ..] => return None,
            // A signal has interrupted the syscall, and the program never sees this code. `strace` prints it as an error
            // when it does not decode the syscall. See include/linux/errno.h.
            ["-1", error, ..] if error.starts_with("ERESTART") => return None,
            ["-1", error, ..] => error,
            _ => "ok",
        };
        let selector_args: &[usize] = match name {
            "prctl" | "arch_prctl" | "socket" => &[0],
            "ioctl" | "fcntl" => &[1],
            "madvise" => &[2],
            "getsockopt" | "setsockopt" => &[1, 2],
            _ => &[],
        };
        let mut kind = name.to_owned();
        for &i in selector_args {
            let word = args.split(',').nth(i)?.trim().trim_start_matches("0x");
            kind += &format!(":{:x}", u64::from_str_radix(word, 16).ok()? as u32);
        }
        self.syscalls += 1;
        self.kinds.insert(format!("{kind} {outcome}"));
        if name == "openat" {
            let path = args.split('"').nth(1).or_else(|| Some(result.split_once("  ")?.1))?;
            self.opened.entry(path.into()).or_default().insert(outcome.into());
        }
        Some(())
    }

    /// Parses a trace whose lines start with a thread ID, skipping everything up to the `execs`-th `execve`.
    fn read(path: &str, mut execs: usize) -> Self {
        let text = String::from_utf8_lossy(&std::fs::read(path).expect("read the trace")).into_owned();
        let mut trace = Self::default();
        let mut unfinished = BTreeMap::new();
        let lines = text.lines().filter_map(|line| line.split_once(' '));
        for (thread, line) in lines.filter(|(thread, _)| thread.parse::<u32>().is_ok()) {
            let line = line.trim_start();
            if execs > 0 {
                execs -= usize::from(line.starts_with("execve("));
            } else if let Some(first) = line.strip_suffix(" <unfinished ...>") {
                unfinished.insert(thread, first);
            } else if let Some((_, rest)) = line.split_once(" resumed>") {
                trace.add(&format!("{}{rest}", unfinished.remove(thread).unwrap_or_default()));
            } else {
                trace.add(line);
            }
        }
        trace
    }

    /// Like [`Self::read`], once the service has finished what follows its last client, such as the exit of a thread.
    fn read_complete(path: &str, execs: usize) -> Self {
        let mut earlier = Self::read(path, execs).kinds;
        wait_for("the trace gets no new kind", || {
            std::thread::sleep(QUIET_TIME);
            let trace = Self::read(path, execs);
            if trace.kinds == earlier {
                return Some(trace);
            }
            earlier = trace.kinds;
            None
        })
    }

    /// Returns the kinds and the failed paths that `other` does not have.
    fn difference(&self, other: &Self) -> Vec<String> {
        let mut unmatched: Vec<String> = self.kinds.difference(&other.kinds).cloned().collect();
        for (path, outcomes) in &self.opened {
            let errors = outcomes.difference(other.opened.get(path).unwrap_or(outcomes));
            unmatched.extend(errors.filter(|outcome| *outcome != "ok").map(|error| format!("{path} {error}")));
        }
        unmatched
    }
}

/// Returns whether a line of `strace.known` matches a difference. The fields are the service, the side, the
/// syscall or path, and the outcome.
fn is_known(difference: &str) -> bool {
    let matches = |(choices, word): (&str, &str)| {
        choices.split(',').any(|one| one.strip_suffix('*').map_or(one == word, |first| word.starts_with(first)))
    };
    let mut lines = KNOWN.lines().filter(|line| !line.starts_with('#') && line.split(' ').count() == 4);
    lines.any(|line| line.split(' ').zip(difference.split(' ')).all(matches))
}

fn trace_on_host(test_case: &ServiceTest<'_>) -> Trace {
    let address = std::net::SocketAddr::from(([127, 0, 0, 1], crate::common::free_port()));
    let log = test_case.dir.join("host.console");
    let console = std::fs::File::create(&log).expect("create the console file");
    let mut command = Command::new("unshare");
    // Use one CPU, as a native workload has, because programs size their thread pools by it.
    command.args(["--mount", "--pid", "--ipc", "--uts", "--kill-child"]).args(&taskset_prefixes()[0]);
    command.args(["sh", "-ec", ON_HOST]).arg(&test_case.root).arg(test_case.service.user);
    command.args(test_case.command("127.0.0.1", address.port(), SMALL_BYTES)).current_dir(test_case.dir);
    command.stdin(Stdio::null()).stdout(console.try_clone().expect("duplicate the console descriptor")).stderr(console);
    let mut process = Process { child: command.spawn().expect("run unshare"), log };
    run_load_test(test_case.service, address, &mut process, |_| ());
    Trace::read_complete(&test_case.path("strace.log"), SETUP_EXECS)
}

fn trace_in_pollux(test_case: &ServiceTest<'_>) -> Trace {
    let (mut machine, address) = test_case.start(&[], &["run", "--trace"], SMALL_BYTES);
    run_load_test(test_case.service, address, &mut machine, |_| ());
    Trace::read_complete(&test_case.path("vm.log"), 0)
}

/// Returns a table row: syscalls under Pollux, common kinds, common paths, and known differences.
pub fn compare(test_case: &ServiceTest<'_>) -> String {
    let host = trace_on_host(test_case);
    let machine = trace_in_pollux(test_case);
    let mut differences = Vec::new();
    for (side, unmatched) in [("host", host.difference(&machine)), ("machine", machine.difference(&host))] {
        differences.extend(unmatched.iter().map(|kind| format!("{} {side} {kind}", test_case.service.name)));
    }
    let unknown: Vec<_> = differences.iter().filter(|one| !is_known(one)).cloned().collect();
    assert!(unknown.is_empty(), "not in strace.known:\n{}", unknown.join("\n"));
    let paths = host.opened.keys().filter(|path| machine.opened.contains_key(*path)).count();
    let kinds = host.kinds.intersection(&machine.kinds).count();
    format!("{} | {kinds} | {paths} | {}", machine.syscalls, differences.len())
}

#[test]
fn syscall_that_a_signal_interrupts_adds_no_kind() {
    let mut trace = Trace::default();
    trace.add("pselect6(0x6, 0, 0, 0, 0, 0) = -1 ERESTARTNOHAND (Unknown error 514)");
    trace.add("wait4(0x11, 0, 0, 0) = -1 ERESTARTSYS (Unknown error 512)");
    trace.add("clock_nanosleep(0, 0, 0x10, 0) = -1 ERESTART_RESTARTBLOCK (Unknown error 516)");
    trace.add("openat(AT_FDCWD, \"/fifo\", O_RDONLY) = ? ERESTARTSYS (To be restarted if SA_RESTART is set)");
    trace.add("wait4(0x11, 0, 0, 0) = -1 ECHILD (No child processes)");
    assert_eq!(Vec::from_iter(trace.kinds), ["wait4 ECHILD"]);
}
