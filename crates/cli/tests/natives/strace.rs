//! A program under the same clients twice: on this host's kernel, in a `chroot` of its root image and under `strace`; and in
//! a machine, with `--trace`. Needs root.
//!
//! Order and number of calls depend on time. So *kinds* are compared: a call, what it is asked for (the command of an `ioctl`,
//! the option of a socket), and its outcome, which is `ok` or the error. So is the outcome for each path that both have
//! opened. A kind that only one side has must stand in `strace.known`, with the reason.

use super::load::load;
use super::{SMALL_BYTES, Trial, cores};
use crate::common::Process;
use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};

const KNOWN: &str = include_str!("strace.known");

/// Runs in namespaces of its own, which take mounts and processes with them. Words: root image, user, the command.
const ON_HOST: &str = r#"
mkdir root; mount -t tmpfs -o mode=755 none root; tar -C root -xf "$0"; user=$1; shift
mkdir -p root/proc root/sys root/dev root/tmp; chmod 1777 root/tmp; hostname vm; echo 127.0.1.1 vm >> root/etc/hosts
mount -t proc none root/proc; mount --rbind /sys root/sys; mount --rbind /dev root/dev; mount -t tmpfs none root/dev/shm
exec strace -f -qq -e signal=none -e 'raw=!openat' -o strace.log chroot --userspec "$user" root \
    /usr/bin/env -i PATH=/usr/sbin:/usr/bin LANG=C.UTF-8 TERM=xterm JAVA_TOOL_OPTIONS=-Xbatch "$@"
"#;
/// `chroot`, `env` and the command itself.
const EXECS_BEFORE: usize = 3;

/// What a program was told.
#[derive(Default)]
struct Told {
    calls: u64,
    kinds: BTreeSet<String>,
    /// Outcomes, by path.
    opened: BTreeMap<String, BTreeSet<String>>,
}

impl Told {
    /// Takes in `name(arguments) = result`; behind that `--trace` has the path.
    fn add(&mut self, line: &str) -> Option<()> {
        let (call, result) = line.rsplit_once(" = ")?;
        let (name, args) = call.trim_end().strip_suffix(')')?.split_once('(')?;
        let outcome = match result.split(' ').collect::<Vec<_>>()[..] {
            // These have no result of their own.
            _ if matches!(name, "exit" | "exit_group" | "rt_sigreturn") => "ok",
            ["?", ..] => return None,
            ["-1", error, ..] => error,
            _ => "ok",
        };
        let asked: &[usize] = match name {
            "prctl" | "arch_prctl" | "socket" => &[0],
            "ioctl" | "fcntl" => &[1],
            "madvise" => &[2],
            "getsockopt" | "setsockopt" => &[1, 2],
            _ => &[],
        };
        let mut kind = name.to_owned();
        for &i in asked {
            let word = args.split(',').nth(i)?.trim().trim_start_matches("0x");
            kind += &format!(":{:x}", u64::from_str_radix(word, 16).ok()? as u32);
        }
        self.calls += 1;
        self.kinds.insert(format!("{kind} {outcome}"));
        if name == "openat" {
            let path = args.split('"').nth(1).or_else(|| Some(result.split_once("  ")?.1))?;
            self.opened.entry(path.into()).or_default().insert(outcome.into());
        }
        Some(())
    }

    /// Of a trace, each line of which begins with its thread, from behind so many `execve`.
    fn read(path: &str, mut execs: usize) -> Self {
        let text = String::from_utf8_lossy(&std::fs::read(path).expect("a trace")).into_owned();
        let (mut told, mut begun) = (Self::default(), BTreeMap::new());
        let lines = text.lines().filter_map(|line| line.split_once(' '));
        for (thread, line) in lines.filter(|(thread, _)| thread.parse::<u32>().is_ok()) {
            let line = line.trim_start();
            if execs > 0 {
                execs -= usize::from(line.starts_with("execve("));
            } else if let Some(first) = line.strip_suffix(" <unfinished ...>") {
                begun.insert(thread, first);
            } else if let Some((_, rest)) = line.split_once(" resumed>") {
                told.add(&format!("{}{rest}", begun.remove(thread).unwrap_or_default()));
            } else {
                told.add(line);
            }
        }
        told
    }

    /// What only this one has.
    fn beyond(&self, other: &Self) -> Vec<String> {
        let mut only: Vec<String> = self.kinds.difference(&other.kinds).cloned().collect();
        for (path, outcomes) in &self.opened {
            let errors = outcomes.difference(other.opened.get(path).unwrap_or(outcomes));
            only.extend(errors.filter(|outcome| *outcome != "ok").map(|error| format!("{path} {error}")));
        }
        only
    }
}

/// Whether a line of `strace.known` covers a difference: a program, a side, a call or a path, an outcome.
fn is_known(difference: &str) -> bool {
    let fits = |(choices, word): (&str, &str)| {
        choices
            .split(',')
            .any(|one| one.strip_suffix('*').map_or(one == word, |first| word.starts_with(first)))
    };
    let mut lines = KNOWN.lines().filter(|line| !line.starts_with('#') && line.split(' ').count() == 4);
    lines.any(|line| line.split(' ').zip(difference.split(' ')).all(fits))
}

fn on_host(trial: &Trial<'_>) -> Told {
    let at = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let log = trial.dir.join("host.console");
    let console = std::fs::File::create(&log).expect("a file");
    let mut command = Command::new("unshare");
    // One core, as in the machine: programs start threads by the number of them.
    command.args(["--mount", "--pid", "--ipc", "--uts", "--kill-child"]).args(&cores()[0]);
    command.args(["sh", "-ec", ON_HOST]).arg(&trial.root).arg(trial.service.user);
    command.args(trial.command("127.0.0.1", at.port(), SMALL_BYTES)).current_dir(trial.dir);
    command.stdin(Stdio::null()).stdout(console.try_clone().expect("a file")).stderr(console);
    let mut process = Process { child: command.spawn().expect("this host has unshare"), log };
    load(trial.service, at, &mut process, |_| ());
    Told::read(&trial.path("strace.log"), EXECS_BEFORE)
}

fn in_machine(trial: &Trial<'_>) -> Told {
    let (_switch, at) = trial.switch();
    let mut machine = trial.start(&[], &["run", "--trace"], SMALL_BYTES);
    load(trial.service, at, &mut machine, |_| ());
    Told::read(&trial.path("vm.log"), 0)
}

/// A row: calls in the machine, kinds that both have, paths that both open, known differences.
pub fn compare(trial: &Trial<'_>) -> String {
    let (host, machine) = (on_host(trial), in_machine(trial));
    let mut differences = Vec::new();
    for (side, only) in [("host", host.beyond(&machine)), ("machine", machine.beyond(&host))] {
        differences.extend(only.iter().map(|kind| format!("{} {side} {kind}", trial.service.name)));
    }
    let unknown: Vec<_> = differences.iter().filter(|one| !is_known(one)).cloned().collect();
    assert!(unknown.is_empty(), "not in strace.known:\n{}", unknown.join("\n"));
    let paths = host.opened.keys().filter(|path| machine.opened.contains_key(*path)).count();
    let kinds = host.kinds.intersection(&machine.kinds).count();
    format!("{} | {kinds} | {paths} | {}", machine.calls, differences.len())
}
