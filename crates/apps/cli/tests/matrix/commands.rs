//! The rows of the support matrix for `pollux` commands.

use super::{Check, KINDS, Scenario, TestWorkload, host_name};
use crate::common::cluster::Cluster;
use crate::common::{ErrorCode, POLLUX, Process, Role, TIMEOUT, eventually, ms};
use pollux_api::State;
use pollux_api::spec::{MachineKind, StrategyKind};
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Command, Stdio};

#[derive(Clone, Copy)]
enum Cell {
    /// The command is supported, and leaves the replicas in place. The function checks its effect.
    KeepsPair(Check),
    /// The command is supported, and replaces or moves a replica. The function checks its effect, and the scenario is
    /// then applied again.
    ChangesPair(Check),
    /// These arguments fail with [`ErrorCode::Unsupported`].
    Refused(&'static str),
    /// The command needs Linux in the guest, which the embedded guest is not. These arguments must reach its replica,
    /// and fail with this text.
    NeedsLinux(&'static str, &'static str),
}
use Cell::{ChangesPair, KeepsPair, NeedsLinux, Refused};

/// The commands that do not act on a running workload, and so need no row. A command group includes all its
/// subcommands.
const EXEMPT_COMMANDS: &[&str] = &[
    "image",
    "images",
    "pull",
    "rmi",
    "volume rm",
    "volume prune",
    // The row of the key `history.snapshot-interval` tests these two.
    "snapshot ls",
    "snapshot restore",
    "cluster init",
    "cluster token",
    "cluster join",
    "cluster leave",
    "cluster remove",
    "cluster trust",
    "cluster store init",
    "cluster store forget",
    "debug replay",
    "debug last-write",
    "debug last-call",
    "debug last-exec",
    "debug last-exit",
    "runner ls",
    "runner import",
    "runner rm",
    "serve",
    "demo",
    "completion",
    // These act on the daemon, or through the commands that have rows. The modules `api` and `images` test them.
    "api",
    "dashboard",
    "webhook",
    "compose",
];

const NO_KERNEL: &str = "paging enabled";

/// The command, and its cells in the order of [`KINDS`]. The last row removes the workload.
const ROWS: &[(&str, [Cell; 2])] = &[
    ("run", [KeepsPair(second_run_is_rejected); 2]),
    ("ls", [KeepsPair(|s| assert_eq!(s.json("ls")["primary"], host_name(s.hosts[0]))); 2]),
    ("ps", [KeepsPair(|s| assert_eq!(s.json("ps")["Host"], host_name(s.hosts[0]))); 2]),
    ("status", [KeepsPair(status); 2]),
    ("inspect", [KeepsPair(inspect); 2]),
    ("stats", [KeepsPair(stats); 2]),
    (
        "port",
        [KeepsPair(|s| assert!(s.json("port vm")["port"].as_str().is_some_and(|port| port.starts_with("7000/")))); 2],
    ),
    ("console", [KeepsPair(console); 2]),
    ("logs", [KeepsPair(logs); 2]),
    ("exec", [Refused("exec vm true"), KeepsPair(exec)]),
    ("cp", [NeedsLinux("cp --port 1 vm:/a b", "ssh"), KeepsPair(copy)]),
    ("top", [NeedsLinux("top vm", NO_KERNEL), KeepsPair(top)]),
    ("vm ssh", [NeedsLinux("vm ssh --port 1 vm", "ssh"), Refused("vm ssh vm")]),
    ("pause", [KeepsPair(pause); 2]),
    ("unpause", [KeepsPair(resume); 2]),
    ("volume ls", [Refused("volume ls @vm"), KeepsPair(|s| assert_eq!(s.json("volume ls @vm:/data/n")["size"], 8))]),
    ("volume inspect", [KeepsPair(inspect_volumes); 2]),
    ("volume cp", [Refused("volume cp @vm:/a b"), KeepsPair(|s| copies_volume(s, "cp @vm:/data/n", 8))]),
    ("volume export", [Refused("volume export @vm"), KeepsPair(|s| copies_volume(s, "export @vm:/data/n -o", 2048))]),
    ("volume resize", [Refused("volume resize @vm 1G"), KeepsPair(resize_volume)]),
    ("volume verify", [KeepsPair(verify); 2]),
    ("snapshot create", [KeepsPair(snapshot), KeepsPair(native_snapshot)]),
    ("observe", [NeedsLinux("observe vm ps", NO_KERNEL), KeepsPair(observe)]),
    ("debug gdb", [KeepsPair(gdb); 2]),
    ("runner upgrade", [Refused("runner upgrade vm"), KeepsPair(upgrade_runner)]),
    ("cluster hosts", [KeepsPair(hosts); 2]),
    ("cluster set", [KeepsPair(change_host_settings); 2]),
    ("events", [KeepsPair(events); 2]),
    ("cluster jobs", [KeepsPair(|s| _ = start_again(s)); 2]),
    ("cluster cancel", [KeepsPair(ended_job_cannot_be_cancelled); 2]),
    ("cluster store move", [KeepsPair(move_store); 2]),
    ("cluster store show", [KeepsPair(store_show); 2]),
    ("protect", [KeepsPair(change_strategy); 2]),
    ("unprotect", [ChangesPair(unprotect); 2]),
    ("switchover", [ChangesPair(|s| moves_primary(s, "switchover vm", s.hosts[1])); 2]),
    ("test-failover", [ChangesPair(test_failover); 2]),
    (
        "migrate",
        [ChangesPair(|s| moves_primary(s, &format!("migrate vm --to {}", host_name(s.hosts[2])), s.hosts[2])); 2],
    ),
    ("cluster drain", [ChangesPair(drain); 2]),
    ("doctor", [KeepsPair(doctor); 2]),
    ("apply", [ChangesPair(|s| restarts(s, "apply --name vm --memory 40M --min-healthy-time 0s")); 2]),
    ("rollback", [KeepsPair(roll_back); 2]),
    ("cluster recover", [ChangesPair(recover); 2]),
    ("stop", [KeepsPair(stop); 2]),
    ("wait", [KeepsPair(|s| assert!(s.json("wait vm")["exit_status"].is_u64())); 2]),
    ("volume create", [Refused("volume create @vm:/a"), KeepsPair(export_and_empty_volume)]),
    // The next row checks the data.
    (
        "volume import",
        [
            Refused("volume import @vm:/a b"),
            KeepsPair(|s| _ = s.json(&format!("volume import -y @vm:/data {}", s.path("data.tar")))),
        ],
    ),
    ("start", [ChangesPair(|s| restarts(s, "start vm")); 2]),
    ("restart", [ChangesPair(|s| restarts(s, "restart --timeout 1s vm")); 2]),
    ("kill", [KeepsPair(kill); 2]),
    ("rm", [KeepsPair(remove); 2]),
];

pub fn check(cluster: &Cluster, kind: MachineKind, scenario: Scenario, flags: &[&str]) {
    let (dir, address) = cluster.prepare_workload(kind, "commands");
    let mut workload = TestWorkload::start(cluster, kind, scenario, dir, address, flags);
    let strategy = workload.status().strategy.kind;
    for (name, cells) in ROWS {
        eprintln!("{kind}, {scenario:?}: {name}");
        match cells[usize::from(kind == KINDS[1])] {
            KeepsPair(check) => check(&mut workload),
            ChangesPair(check) => {
                check(&mut workload);
                workload.apply_scenario();
                assert_eq!(workload.status().strategy.kind, strategy);
            }
            Refused(args) => {
                let error = cluster.run_expect_err(workload.hosts[2], &args.split(' ').collect::<Vec<_>>());
                assert_eq!(error.code, ErrorCode::Unsupported, "{args}: {error:?}");
            }
            NeedsLinux(args, text) => {
                let output =
                    cluster.command(workload.hosts[2]).args(args.split(' ')).output().expect("run the command");
                let has_message = String::from_utf8_lossy(&output.stderr).contains(text);
                assert!(!output.status.success() && has_message, "{args}: {output:?}");
            }
        }
    }
}

fn second_run_is_rejected(s: &mut TestWorkload<'_>) {
    assert_eq!(s.cluster.run_expect_err(s.hosts[2], &["run", "-d", &s.path("vm.toml")]).code, ErrorCode::AlreadyExists);
    s.service.check();
}

fn status(s: &mut TestWorkload<'_>) {
    for (args, host) in [("status vm", s.hosts[0]), ("status vm --backup", s.hosts[1])] {
        assert_eq!(s.json(args)["replica"]["pid"], s.cluster.status(host).pid);
    }
    if s.kind == MachineKind::Native {
        let text = s.cluster.run_ok(s.hosts[2], &["status", "vm"]);
        assert!(text.contains(if s.is_parallel() { "run in parallel" } else { "share one CPU" }), "{text}");
    }
}

fn inspect(s: &mut TestWorkload<'_>) {
    let object = s.json("inspect vm");
    assert!(object["memory"] == "32M" && object["State"]["Pid"] == s.status().pid, "{object}");
}

fn stats(s: &mut TestWorkload<'_>) {
    s.service.check();
    let usage = s.json("stats --no-stream vm")["Usage"].take();
    for counter in ["cpu_ns", "memory_bytes", "received_bytes", "sent_bytes"] {
        assert!(usage[counter].as_u64() > Some(0), "{counter}: {usage}");
    }
}

fn kill(s: &mut TestWorkload<'_>) {
    assert_eq!(s.json("kill vm")["state"], "stopped");
    assert_eq!(s.json("wait vm")["exit_status"], 137);
}

fn logs(s: &mut TestWorkload<'_>) {
    let text = s.cluster.run_ok(s.hosts[2], &["logs", "vm"]);
    assert!(text.contains("marker"), "{text:?}");
}

/// Starts a command on `host` that runs until it is killed, and returns it with the first line of its standard error.
fn attach(s: &TestWorkload<'_>, host: usize, args: &str) -> (Process, String) {
    let mut command = s.cluster.command(host);
    command.args(args.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = Process { child: command.spawn().expect("spawn the process"), log: Default::default() };
    let stderr = BufReader::new(process.child.stderr.as_mut().expect("the stream is piped"));
    let line = stderr.lines().next().expect("the output has a line").expect("read standard error");
    (process, line)
}

/// The embedded guest echoes its input.
fn console(s: &mut TestWorkload<'_>) {
    let (mut process, line) = attach(s, s.hosts[2], "console vm");
    assert!(line.starts_with("attached to vm"), "{line}");
    if s.kind == MachineKind::Riscv {
        process
            .child
            .stdin
            .as_mut()
            .expect("the stream is piped")
            .write_all(b"marker\r")
            .expect("write to the console");
    } else {
        s.shell("echo marker > /proc/1/fd/1");
    }
    let output = BufReader::new(process.child.stdout.as_mut().expect("the stream is piped"));
    assert!(output.lines().map_while(Result::ok).any(|line| line.contains("marker")));
}

fn copy(s: &mut TestWorkload<'_>) {
    let [tree, file, back] = ["tree", "tree/file", "back"].map(|name| s.path(name));
    let text = "line\n".repeat(3000);
    std::fs::create_dir(&tree).and_then(|()| std::fs::write(&file, &text)).unwrap();
    for args in [
        format!("{tree} vm:/data"),
        format!("{file} vm:/data/tree/new"),
        format!("-r vm:/data/tree {back}"),
        format!("vm:/data/tree/new {tree}"),
    ] {
        s.json(&format!("cp {args}"));
    }
    for name in ["back/file", "back/new", "tree/new"] {
        assert!(std::fs::read_to_string(s.path(name)).expect(name) == text, "{name}");
    }
    let error = s.cluster.run_expect_err(s.hosts[2], &["cp", "vm:/absent", &back]);
    assert!(error.message.contains("No such file"), "{error:?}");
}

fn observe(s: &mut TestWorkload<'_>) {
    for side in ["", " --backup"] {
        assert_eq!(s.json(&format!("observe vm ps{side}"))[0]["comm"], "counter");
    }
    assert_eq!(s.json("observe vm read counter counter:4")["values"][0]["value"], "7f454c46");
    s.cluster.run_ok(s.hosts[2], &["observe", "vm", "--backup", "watch", "--count", "1"]);
    assert!(s.cluster.status(s.hosts[1]).findings.is_some());
}

fn top(s: &mut TestWorkload<'_>) {
    let text = s.cluster.run_ok(s.hosts[2], &["top", "vm", "--backup"]);
    assert!(text.contains("/counter"), "{text}");
}

fn gdb(s: &mut TestWorkload<'_>) {
    let (_, line) = attach(s, s.hosts[2], "debug gdb vm --listen 127.0.0.1:0");
    assert!(line.contains("target remote"), "{line}");
    s.service.check();
}

/// The boot time plus the uptime, which is cut to 10 ms, is within 50 ms of the host's clock.
fn check_wall_clock(s: &TestWorkload<'_>) {
    let host_clock = || std::time::UNIX_EPOCH.elapsed().expect("the year is after 1970").as_secs_f64();
    let script = "read up _ < /proc/uptime; while read k v; do case $k in btime) echo $v $up; esac; done < /proc/stat";
    let before = host_clock();
    let text = s.shell(script);
    let after = host_clock();
    let guest: f64 = text.split(' ').map(|field| field.parse::<f64>().expect("the field is a number")).sum();
    assert!((before - 0.06..after + 0.05).contains(&guest), "{guest} is not in {before}..{after}");
}

fn exec(s: &mut TestWorkload<'_>) {
    s.shell("echo kept > /data/note");
    let mut command = s.cluster.command(s.hosts[1]);
    command.args(["exec", "vm", "/bin/sh", "-c", "read text < /data/note; echo $text; exit 3"]);
    let mut process =
        Process { child: command.stdout(Stdio::piped()).spawn().expect("spawn the process"), log: Default::default() };
    let mut text = String::new();
    process.child.stdout.take().expect("the stream is piped").read_to_string(&mut text).expect("read standard output");
    assert_eq!((text.as_str(), process.wait(TIMEOUT).and_then(|status| status.code())), ("kept\n", Some(3)));
    check_wall_clock(s);
    // One write is larger than the pipe to the exec agent.
    assert_eq!(s.shell("text=$(printf %0300000d 0); echo $text").len(), 300_000);
    // A process that exceeds the memory limit is killed on both replicas, which remain a pair.
    let hosts = s.hosts;
    let pid = s.cluster.status(s.hosts[1]).pid;
    assert!(
        s.shell("(text=a; while :; do text=$text$text; done) 2> /dev/null; echo status $?").ends_with("status 137")
    );
    assert_eq!((s.wait_and_check(), s.cluster.status(hosts[1]).pid), (hosts, pid));
}

fn pause(s: &mut TestWorkload<'_>) {
    s.json("pause vm");
    let icount =
        eventually("the status shows the pause", || Some(s.status()).filter(|status| status.paused)).machine.icount;
    std::thread::sleep(ms(300));
    assert_eq!((s.status().machine.icount, s.status().role), (icount, Role::Primary));
}

fn resume(s: &mut TestWorkload<'_>) {
    s.json("unpause vm");
    s.service.check();
}

fn copies_volume(s: &mut TestWorkload<'_>, command: &str, bytes: u64) {
    s.json(&format!("volume {command} {}", s.path("out")));
    assert_eq!(s.dir.join("out").metadata().expect("the copy exists").len(), bytes);
    std::fs::remove_file(s.dir.join("out")).expect("remove the copy");
    let before = s.hosts;
    assert_eq!(s.wait_and_check(), before);
}

fn export_and_empty_volume(s: &mut TestWorkload<'_>) {
    s.json(&format!("volume export @vm -o {}", s.path("data.tar")));
    s.json("volume create --yes @vm:/data");
    assert_eq!(s.cluster.run_expect_err(s.hosts[2], &["volume", "ls", "@vm:/data/n"]).code, ErrorCode::NotFound);
    assert_eq!(s.json("volume ls")["usage"]["capacity"], 40 << 20);
}

fn resize_volume(s: &mut TestWorkload<'_>) {
    s.json("volume resize @vm:/data 40M");
    assert_eq!(s.json("volume ls")["usage"]["capacity"], 40 << 20);
    s.service.check();
}

fn verify(s: &mut TestWorkload<'_>) {
    let report = s.json("volume verify @vm");
    assert!(report["disks"][0]["bytes"].is_u64() && report["disks"][0]["differs_at"].is_null(), "{report}");
}

fn snapshot(s: &mut TestWorkload<'_>) {
    let spec = s.json(&format!("snapshot create vm {}", s.path("copy")))["spec"].take();
    s.cluster.run_ok(s.hosts[2], &["run", "--dry-run", spec.as_str().expect("the value is a path")]);
    let original = s.cluster.volume_file(s.hosts[0], "vm").expect("the host has a copy");
    let [copy, original] =
        [s.dir.join("copy/disk0.img"), original].map(|path| std::fs::read(path).expect("access the disk image"));
    assert!(copy == original && copy.iter().any(|byte| *byte != 0));
    let before = s.hosts;
    assert_eq!(s.wait_and_check(), before);
}

/// The copy's volume has the file that the workload syncs.
fn native_snapshot(s: &mut TestWorkload<'_>) {
    let spec = s.json(&format!("snapshot create vm {}", s.path("copy")))["spec"].take();
    s.cluster.run_ok(s.hosts[2], &["run", "--dry-run", spec.as_str().expect("the value is a path")]);
    let files = s.cluster.run_ok(s.hosts[2], &["volume", "ls", &s.path("copy/disk0.img")]);
    assert!(files.lines().any(|line| line.ends_with('n')), "{files}");
    let before = s.hosts;
    assert_eq!(s.wait_and_check(), before);
}

fn hosts(s: &mut TestWorkload<'_>) {
    let hosts = s.cluster.run_ok(s.hosts[2], &["--json", "cluster", "hosts"]);
    assert_eq!(hosts.matches(r#""workloads":["vm"]"#).count(), 2, "{hosts}");
}

/// The change restarts the daemon of the primary's host.
fn change_host_settings(s: &mut TestWorkload<'_>) {
    let before = s.hosts;
    let pid = s.status().pid;
    s.cluster.run_ok(before[0], &["cluster", "set", "--memory", "3G"]);
    eventually("the other hosts know the memory", || {
        let hosts = s.cluster.client(before[2]).daemon().hosts().ok()?.hosts;
        hosts[before[0]].memory_bytes.filter(|bytes| *bytes == 3 << 30)
    });
    assert_eq!(s.wait_and_check(), before);
    assert_eq!(s.status().pid, pid);
}

fn events(s: &mut TestWorkload<'_>) {
    assert_eq!(s.json("events --until 0s -f event=create")["subject"], "vm");
    let kind = match s.scenario {
        Scenario::Fresh => "started",
        Scenario::Failover => "failed-over",
        Scenario::Switchover => "switched-over",
        Scenario::NewBackup => "backup-lost",
    };
    let events = || s.cluster.run_ok(s.hosts[2], &["--json", "events", "--until=0s"]);
    eventually(kind, || events().contains(&format!("\"{kind}\"")).then_some(()));
}

/// Starts the workload, which runs already, and returns the ID of that job.
fn start_again(s: &TestWorkload<'_>) -> String {
    s.json("start vm");
    let job = s.json("cluster jobs");
    assert!(job["action"] == "start" && job["state"] == "succeeded", "{job}");
    job["id"].to_string()
}

fn ended_job_cannot_be_cancelled(s: &mut TestWorkload<'_>) {
    assert_eq!(
        s.cluster.run_expect_err(s.hosts[2], &["cluster", "cancel", &start_again(s)]).code,
        ErrorCode::WrongState
    );
    s.service.check();
}

/// Moves the store to the host without a replica, and back.
fn move_store(s: &mut TestWorkload<'_>) {
    let url = s.json("cluster store move")["store"].to_string();
    assert!(url.contains(&format!("host:{}@", host_name(s.hosts[2]))), "{url}");
    s.wait_and_check();
    s.json(&format!("cluster store move {}", s.cluster.store().url()));
}

fn store_show(s: &mut TestWorkload<'_>) {
    assert_eq!(s.json("cluster store show vm")["generation"], s.status().generation);
}

fn change_strategy(s: &mut TestWorkload<'_>) {
    if s.is_parallel() {
        let error = s.cluster.run_expect_err(s.hosts[2], &["protect", "vm", "--strategy", "epoch"]);
        return assert_eq!(error.code, ErrorCode::InvalidSpec);
    }
    for kind in [StrategyKind::Epoch, s.status().strategy.kind] {
        s.json(&format!("protect vm --strategy {kind:?}").to_lowercase());
        s.service.check();
        assert_eq!(s.status().strategy.kind, kind);
    }
}

/// The workload then returns to its first runner, which the remaining hosts have.
fn upgrade_runner(s: &mut TestWorkload<'_>) {
    let first = s.status().runner.expect("the status names the runner");
    let mut bytes = std::fs::read(s.cluster.host_dir(s.hosts[0]).join("images/runners").join(&first)).unwrap();
    bytes.extend_from_slice(b"another digest");
    let file = s.path("runner");
    std::fs::write(&file, bytes).expect("write the runner");
    let mut other = String::new();
    for host in &s.hosts[..2] {
        other = s.cluster.run_ok(*host, &["runner", "import", &file]).trim().replace("imported runner ", "");
    }
    let upgrade = || s.cluster.run(s.hosts[2], &["runner", "upgrade", "vm", "--to", &other[..12]]).ok();
    eventually("both hosts have reported the runner", upgrade);
    s.service.check();
    assert_eq!(s.json("runner upgrade vm")["from"], other);
    s.service.check();
    assert_eq!(s.status().runner, Some(first));
}

fn unprotect(s: &mut TestWorkload<'_>) {
    s.json("unprotect vm");
    eventually("the backup exits", || s.cluster.replica(s.hosts[1], "vm").status().err());
    assert_eq!(s.status().role, Role::Unprotected);
    s.service.check();
    s.json("protect vm");
    assert_eq!(s.status().role, Role::Primary);
}

fn moves_primary(s: &mut TestWorkload<'_>, args: &str, to: usize) {
    assert_eq!(s.json(args)["primary"], host_name(to));
    assert_eq!(s.wait_and_check()[0], to);
}

fn test_failover(s: &mut TestWorkload<'_>) {
    let backup = s.hosts[1];
    let result = s.json("test-failover vm");
    assert_eq!(result["primary"], host_name(backup));
    assert!(result["takeover"]["claim_ns"].as_u64() > Some(0), "{result}");
    assert_eq!(s.wait_and_check()[0], backup);
}

fn drain(s: &mut TestWorkload<'_>) {
    let drained = s.hosts[0];
    s.json(&format!("cluster drain {}", host_name(drained)));
    assert_eq!(s.wait_and_check()[2], drained);
    s.json(&format!("cluster drain --undo {}", host_name(drained)));
}

fn stop(s: &mut TestWorkload<'_>) {
    s.json("stop --timeout 1s vm");
    assert_eq!(s.cluster.info(s.hosts[2]).diagnosis.state, State::Stopped);
    assert!((0..3).all(|host| s.cluster.replica(host, "vm").status().is_err()));
}

fn doctor(s: &mut TestWorkload<'_>) {
    let report = s.cluster.run_ok(s.hosts[2], &["doctor"]);
    assert_eq!(report.matches("stops no workload, but clients that dial vm there get no reply").count(), 3, "{report}");
}

/// Continues from the copy of the last primary, which loses nothing and so needs no confirmation.
fn recover(s: &mut TestWorkload<'_>) {
    stop(s);
    restarts(s, &format!("cluster recover vm --from {}", host_name(s.hosts[0])));
}

fn restarts(s: &mut TestWorkload<'_>, args: &str) {
    assert_eq!(s.json(args)["state"], "protected");
    s.service.check_restarted();
}

fn inspect_volumes(s: &mut TestWorkload<'_>) {
    let names = s.cluster.run_ok(0, &["volume", "ls", "-q"]);
    assert_eq!(names.lines().count(), s.cluster.info(0).spec.machine.disks().len());
    for name in names.lines() {
        assert_eq!(s.json(&format!("volume inspect {name}"))["workload"], "vm");
    }
}

fn roll_back(s: &mut TestWorkload<'_>) {
    s.json("apply --name vm --label step=second");
    assert!(s.json("rollback vm")["spec"]["labels"]["step"].is_null());
}

pub fn remove(s: &mut TestWorkload<'_>) {
    s.json("rm --force --volumes --yes vm");
    assert!((0..3).all(|host| !s.cluster.host_dir(host).join("workloads/vm").exists()));
}

pub fn table() -> String {
    let text = |cell| match cell {
        KeepsPair(_) | ChangesPair(_) => "yes",
        Refused(_) => "refused",
        NeedsLinux(..) => "with Linux in the guest",
    };
    let row = |(name, [vm, native]): &(&str, [Cell; 2])| {
        format!("| `{name}` | {} | {} | {} |\n", text(*vm), text(*native), super::kvm::command_cell(name))
    };
    let rows: String = ROWS.iter().map(row).collect();
    format!(
        "Each works on every host. A native workload with two CPUs passes the same rows after a failover, except that it\n\
        refuses every strategy but `remus`.\n\n\
        | Command | RISC-V VM | Native | VM on KVM |\n|---|---|---|---|\n{rows}"
    )
}

/// Fails unless `command`, or each of its subcommands, has a row or is in [`EXEMPT_COMMANDS`].
fn require_row(command: &str) {
    if EXEMPT_COMMANDS.contains(&command) || ROWS.iter().any(|(name, _)| *name == command) {
        return;
    }
    let help = Command::new(POLLUX).args(command.split_whitespace()).arg("-h").output().expect("run the command");
    let help = String::from_utf8_lossy(&help.stdout).into_owned();
    let groups = help.split("\n\n").filter(|group| {
        !group.contains("ptions:\n") && !group.starts_with("Arguments:") && !group.starts_with("Example")
    });
    let names = groups.flat_map(str::lines).filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names: Vec<_> = names.filter(|name| !["", "help"].contains(name)).collect();
    assert!(help.contains("<COMMAND>") && !names.is_empty(), "`pollux {command}` has no row in the matrix");
    for name in names.iter() {
        require_row(format!("{command} {name}").trim());
    }
}

#[test]
fn every_command_has_a_row() {
    require_row("");
}
