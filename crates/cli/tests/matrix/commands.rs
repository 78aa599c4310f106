//! The rows for commands.

use super::{Check, History, KINDS, Subject, host};
use crate::common::cluster::Cluster;
use crate::common::{ErrorCode, POLLUX, Process, Role, TIMEOUT, eventually, ms};
use pollux_api::State;
use pollux_api::spec::{MachineKind, StrategyKind};
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Command, Stdio};

#[derive(Clone, Copy)]
enum Cell {
    /// Checks the effect, which leaves the pair of replicas as it is.
    Reads(Check),
    /// Checks the effect. The history is applied again afterwards.
    Changes(Check),
    /// These arguments fail with [`ErrorCode::Unsupported`].
    Refused(&'static str),
    /// Needs Linux in the guest. These arguments must reach the embedded guest's replica, and fail with this text.
    Linux(&'static str, &'static str),
}
use Cell::{Changes, Linux, Reads, Refused};

/// The commands that do not act on a running workload. A group stands for all its commands.
const OTHERS: [&str; 23] = [
    "image",
    "volume create",
    "volume ls",
    "volume cp",
    "snapshot restore",
    "cluster init",
    "cluster token",
    "cluster join",
    "cluster leave",
    "cluster remove",
    "cluster trust",
    "cluster store init",
    "cluster store forget",
    "debug record",
    "debug replay",
    "debug last-write",
    "debug last-call",
    "debug last-exec",
    "debug last-exit",
    "debug timeline",
    "debug profile",
    "serve",
    "demo",
];

const NO_KERNEL: &str = "paging enabled";

/// The command, and its cells in the order of [`KINDS`]. The last row removes the workload.
const ROWS: &[(&str, [Cell; 2])] = &[
    ("run", [Reads(run_again); 2]),
    ("ls", [Reads(|s| assert_eq!(s.json("ls")["primary"], host(s.hosts[0]))); 2]),
    ("status", [Reads(status); 2]),
    ("inspect", [Reads(|s| assert_eq!(s.json("inspect vm")["memory"], "32M")); 2]),
    ("console", [Reads(console); 2]),
    ("logs", [Reads(logs); 2]),
    ("exec", [Refused("exec vm true"), Reads(exec)]),
    ("cp", [Linux("cp --port 1 vm:/a b", "ssh"), Refused("cp vm:/a b")]),
    ("top", [Linux("top vm", "terminal"), Refused("top vm")]),
    ("vm ssh", [Linux("vm ssh --port 1 vm", "ssh"), Refused("vm ssh vm")]),
    ("vm pause", [Reads(pause); 2]),
    ("vm resume", [Reads(resume); 2]),
    ("volume verify", [Reads(verify); 2]),
    ("snapshot create", [Reads(snapshot), Refused("snapshot create vm /nonexistent")]),
    ("observe", [Linux("observe vm ps", NO_KERNEL), Refused("observe vm ps")]),
    ("debug gdb", [Reads(gdb), Reads(gdb_needs_no_backup)]),
    ("debug what-if", [Linux("debug what-if vm --type true", NO_KERNEL), Refused("debug what-if vm --type true")]),
    ("cluster hosts", [Reads(hosts); 2]),
    ("cluster events", [Reads(events); 2]),
    ("cluster store show", [Reads(claim); 2]),
    ("protect", [Reads(change_strategy); 2]),
    ("unprotect", [Changes(unprotect); 2]),
    ("switchover", [Changes(|s| moves_primary(s, "switchover vm", s.hosts[1])); 2]),
    ("test-failover", [Changes(|s| moves_primary(s, "test-failover vm", s.hosts[1])); 2]),
    ("migrate", [Changes(|s| moves_primary(s, &format!("migrate vm --to {}", host(s.hosts[2])), s.hosts[2])); 2]),
    ("cluster drain", [Changes(drain); 2]),
    ("stop", [Reads(stop); 2]),
    ("start", [Changes(|s| restarts(s, "start vm")); 2]),
    ("restart", [Changes(|s| restarts(s, "restart --timeout 1s vm")); 2]),
    ("rm", [Reads(remove); 2]),
];

pub fn check(cluster: &Cluster, kind: MachineKind, history: History) {
    let (dir, address) = cluster.prepare(kind, "commands");
    let mut subject = Subject::start(cluster, kind, history, dir, address);
    for (name, cells) in ROWS {
        eprintln!("{kind}, {history:?}: {name}");
        match cells[usize::from(kind == KINDS[1])] {
            Reads(check) => check(&mut subject),
            Changes(check) => {
                check(&mut subject);
                subject.apply_history();
            }
            Refused(args) => {
                let error = cluster.fail(subject.hosts[2], &args.split(' ').collect::<Vec<_>>());
                assert_eq!(error.code, ErrorCode::Unsupported, "{args}: {error:?}");
            }
            Linux(args, text) => {
                let output = cluster.command(subject.hosts[2]).args(args.split(' ')).output().expect("it runs");
                let is_named = String::from_utf8_lossy(&output.stderr).contains(text);
                assert!(!output.status.success() && is_named, "{args}: {output:?}");
            }
        }
    }
}

fn run_again(s: &mut Subject<'_>) {
    assert_eq!(s.cluster.fail(s.hosts[2], &["run", "-d", &s.path("vm.toml")]).code, ErrorCode::AlreadyExists);
    s.service.check();
}

fn status(s: &mut Subject<'_>) {
    for (args, host) in [("status vm", s.hosts[0]), ("status vm --backup", s.hosts[1])] {
        assert_eq!(s.json(args)["replica"]["pid"], s.cluster.status(host).pid);
    }
    assert!(s.cluster.succeed(s.hosts[2], &["status", "vm", "--prometheus"]).contains("pollux_up{name=\"vm\"} 1"));
}

fn logs(s: &mut Subject<'_>) {
    let text = s.cluster.succeed(s.hosts[2], &["logs", "vm"]);
    assert!(text.contains("marker"), "{text:?}");
}

/// Starts a command on `host` that runs until it is killed, and returns it with the first line of its standard error.
fn attach(s: &Subject<'_>, host: usize, args: &str) -> (Process, String) {
    let mut command = s.cluster.command(host);
    command.args(args.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = Process { child: command.spawn().expect("it starts"), log: Default::default() };
    let stderr = BufReader::new(process.child.stderr.as_mut().expect("a pipe"));
    let line = stderr.lines().next().expect("a line").expect("text");
    (process, line)
}

/// The embedded guest echoes its input.
fn console(s: &mut Subject<'_>) {
    let (mut process, line) = attach(s, s.hosts[2], "console vm");
    assert!(line.starts_with("attached to vm"), "{line}");
    if s.kind == MachineKind::Riscv {
        process.child.stdin.as_mut().expect("a pipe").write_all(b"marker\r").expect("writable");
    } else {
        s.shell("echo marker > /proc/1/fd/1");
    }
    let output = BufReader::new(process.child.stdout.as_mut().expect("a pipe"));
    assert!(output.lines().map_while(Result::ok).any(|line| line.contains("marker")));
}

fn gdb(s: &mut Subject<'_>) {
    let (_, line) = attach(s, s.hosts[2], "debug gdb vm --listen 127.0.0.1:0");
    assert!(line.contains("target remote"), "{line}");
    s.service.check();
}

fn gdb_needs_no_backup(s: &mut Subject<'_>) {
    let codes = [0, 2].map(|index| s.cluster.fail(s.hosts[index], &["debug", "gdb", "vm"]).code);
    assert_eq!(codes, [ErrorCode::WrongState, ErrorCode::Unsupported]);
}

fn exec(s: &mut Subject<'_>) {
    s.shell("echo kept > /data/note");
    let mut command = s.cluster.command(s.hosts[1]);
    command.args(["exec", "vm", "/bin/sh", "-c", "read text < /data/note; echo $text; exit 3"]);
    let mut process =
        Process { child: command.stdout(Stdio::piped()).spawn().expect("it starts"), log: Default::default() };
    let mut text = String::new();
    process.child.stdout.take().expect("a pipe").read_to_string(&mut text).expect("text");
    assert_eq!((text.as_str(), process.wait(TIMEOUT).and_then(|status| status.code())), ("kept\n", Some(3)));
}

fn pause(s: &mut Subject<'_>) {
    s.json("vm pause vm");
    let icount = eventually("the status shows it", || Some(s.status()).filter(|status| status.paused)).machine.icount;
    std::thread::sleep(ms(300));
    assert_eq!((s.status().machine.icount, s.status().role), (icount, Role::Primary));
}

fn resume(s: &mut Subject<'_>) {
    s.json("vm resume vm");
    s.service.check();
}

fn verify(s: &mut Subject<'_>) {
    let report = s.json("volume verify vm");
    assert!(report["disks"][0]["bytes"].is_u64() && report["disks"][0]["differs_at"].is_null(), "{report}");
}

fn snapshot(s: &mut Subject<'_>) {
    let spec = s.json(&format!("snapshot create vm {}", s.path("copy")))["spec"].take();
    s.cluster.succeed(s.hosts[2], &["run", "--dry-run", spec.as_str().expect("a path")]);
    let original = s.cluster.host_dir(s.hosts[0]).join("vms/vm/disk0.img");
    let [copy, original] = [s.dir.join("copy/disk0.img"), original].map(|path| std::fs::read(path).expect("a disk"));
    assert!(copy == original && copy.iter().any(|byte| *byte != 0));
    let before = s.hosts;
    assert_eq!(s.wait_and_check(), before);
}

fn hosts(s: &mut Subject<'_>) {
    let hosts = s.cluster.succeed(s.hosts[2], &["--json", "cluster", "hosts"]);
    assert_eq!(hosts.matches(r#""workloads":["vm"]"#).count(), 2, "{hosts}");
}

fn events(s: &mut Subject<'_>) {
    let kind = match s.history {
        History::Fresh => "started",
        History::Failover | History::Switchover => "moved",
        History::Reprotection => "backup-lost",
    };
    let events = || s.cluster.succeed(s.hosts[2], &["--json", "cluster", "events"]);
    eventually(kind, || events().contains(&format!("\"{kind}\"")).then_some(()));
}

fn claim(s: &mut Subject<'_>) {
    assert_eq!(s.json("cluster store show vm")["generation"], s.status().generation);
}

fn change_strategy(s: &mut Subject<'_>) {
    for (name, kind) in [("epoch", StrategyKind::Epoch), ("lockstep", StrategyKind::Lockstep)] {
        s.json(&format!("protect vm --strategy {name}"));
        s.service.check();
        assert_eq!(s.status().strategy.kind, kind);
    }
}

fn unprotect(s: &mut Subject<'_>) {
    s.json("unprotect vm");
    eventually("the backup exits", || s.cluster.replica(s.hosts[1], "vm").status().err());
    assert_eq!(s.status().role, Role::Solo);
    s.service.check();
    s.json("protect vm");
    assert_eq!(s.status().role, Role::Primary);
}

fn moves_primary(s: &mut Subject<'_>, args: &str, to: usize) {
    assert_eq!(s.json(args)["primary"], host(to));
    assert_eq!(s.wait_and_check()[0], to);
}

fn drain(s: &mut Subject<'_>) {
    let drained = s.hosts[0];
    s.json(&format!("cluster drain {}", host(drained)));
    assert_eq!(s.wait_and_check()[2], drained);
    s.json(&format!("cluster drain --undo {}", host(drained)));
}

fn stop(s: &mut Subject<'_>) {
    s.json("stop --timeout 1s vm");
    assert_eq!(s.cluster.info(s.hosts[2]).diagnosis.state, State::Stopped);
    assert!((0..3).all(|host| s.cluster.replica(host, "vm").status().is_err()));
}

fn restarts(s: &mut Subject<'_>, args: &str) {
    assert_eq!(s.json(args)["state"], "protected");
    s.service.check_restarted();
}

pub fn remove(s: &mut Subject<'_>) {
    s.json("rm --force --volumes vm");
    assert!((0..3).all(|host| !s.cluster.host_dir(host).join("vms/vm").exists()));
}

pub fn table() -> String {
    let text = |cell| match cell {
        Reads(_) | Changes(_) => "yes",
        Refused(_) => "refused",
        Linux(..) => "with Linux in the guest",
    };
    let row = |(name, [vm, native]): &(&str, [Cell; 2])| format!("| `{name}` | {} | {} |\n", text(*vm), text(*native));
    let rows: String = ROWS.iter().map(row).collect();
    format!(
        "Each works on every host. The exception is `debug gdb` of a native workload: it needs the primary's host, and\n\
        is refused while the workload has a backup.\n\n\
        | Command | RISC-V VM | Native |\n|---|---|---|\n{rows}"
    )
}

/// Fails unless `command`, or each of its subcommands, has a row or is one of [`OTHERS`].
fn require_row(command: &str) {
    if OTHERS.contains(&command) || ROWS.iter().any(|(name, _)| *name == command) {
        return;
    }
    let help = Command::new(POLLUX).args(command.split_whitespace()).arg("-h").output().expect("it runs");
    let help = String::from_utf8_lossy(&help.stdout).into_owned();
    let groups = help.split("\n\n").filter(|group| {
        !group.contains("ptions:\n") && !group.starts_with("Arguments:") && !group.starts_with("Example")
    });
    let names = groups.flat_map(str::lines).filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names: Vec<_> = names.filter(|name| !["", "help"].contains(name)).collect();
    assert!(help.contains("<COMMAND>") && !names.is_empty(), "`pollux {command}` has no row in the matrix");
    names.iter().for_each(|name| require_row(format!("{command} {name}").trim()));
}

#[test]
fn every_command_has_a_row() {
    require_row("");
}
