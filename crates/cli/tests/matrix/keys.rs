//! The rows for the keys of the specification.
//!
//! Some keys exclude each other, so two workloads are started for each kind and history. Each has all keys of its group.

use super::{Check, History, KINDS, Subject, commands, host};
use crate::common::cluster::{Cluster, Service, signal_process};
use crate::common::{ErrorCode, Signal, TIMEOUT, eventually, ms};
use pollux_api::State;
use pollux_api::spec::{MachineKind, Spec, StrategyKind};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::OnceLock;

#[derive(Clone, Copy)]
enum Cell {
    /// The key has this JSON value, and the function checks its effect.
    Effect(&'static str, Check),
    /// The key has this value, and both replicas must use it. Other tests check its effect.
    Kept(&'static str),
    /// The workload of [`Cluster::prepare`] has the key, and its client depends on it.
    Base,
    /// `pollux run -d` fails with [`ErrorCode::InvalidSpec`] for this value, for this reason.
    Refused(&'static str, &'static str),
    /// The workloads here cannot have the key; this test of `crates/cli/tests` has it.
    Elsewhere(&'static str),
    /// The key is in the table of the other kind.
    Absent,
}
use Cell::{Absent, Base, Effect, Elsewhere, Kept, Refused};

const VM_ONLY: &str = "VMs only";
const SEED: &str = r#""0101010101010101010101010101010101010101010101010101010101010101""#;

/// The key, its group, and its cells in the order of [`KINDS`]. The last row of a group may stop the workload.
const ROWS: &[(&str, u8, [Cell; 2])] = &[
    ("version", 0, [Refused("2", "other than 1"); 2]),
    ("name", 0, [Kept(r#""vm""#), Effect(r#""vm""#, |s| reads(s, "/proc/sys/kernel/hostname", "vm"))]),
    ("memory", 0, [Kept(r#""48M""#), Effect(r#""48M""#, |s| reads(s, "/proc/meminfo", "MemTotal: 49152 kB"))]),
    ("ports", 0, [Refused(r#"["8000:7000"]"#, "with `net` or protection"); 2]),
    ("console", 0, [Refused(r#""stdio""#, "other than `attach` or `none` under a daemon"); 2]),
    ("clock", 0, [Refused(r#""virtual""#, "`virtual` with `net` under a daemon"); 2]),
    ("boot-time", 0, [Kept("1000000000"), Effect("1000000000", boot_time)]),
    ("rng-seed", 0, [Kept(SEED), Effect(SEED, same_random_bytes)]),
    ("net.switch", 0, [Base; 2]),
    ("net.tap", 0, [Refused(r#""tap0""#, "together with `net.switch`"); 2]),
    ("net.mac", 0, [Kept(r#""02:00:00:00:00:77""#); 2]),
    ("machine.native.rootfs", 0, [Absent, Base]),
    (
        "machine.native.entrypoint",
        0,
        [Absent, Effect(r#"["/bin/sh", "-c", "echo entered; exec \"$@\"", "sh"]"#, entrypoint)],
    ),
    ("machine.native.command", 0, [Absent, Base]),
    ("machine.native.env", 0, [Absent, Effect(r#"["KEY=a b"]"#, |s| assert_eq!(s.shell("echo \"$KEY\""), "a b"))]),
    ("machine.native.user", 0, [Absent, Effect(r#""1234:99""#, user)]),
    ("machine.native.workdir", 0, [Absent, Effect(r#""/data""#, |s| assert_eq!(s.shell("pwd"), "/data"))]),
    ("machine.native.cpu", 0, [Absent, Kept(r#""x86-64-v2""#)]),
    ("machine.native.trace", 1, [Absent, Effect("true", trace)]),
    ("machine.native.volume.source", 0, [Absent, Base]),
    ("machine.native.volume.target", 0, [Absent, Base]),
    ("machine.native.volume.size", 0, [Absent, Effect(r#""20M""#, volume_size)]),
    ("machine.riscv.kernel", 0, [Base, Absent]),
    ("machine.riscv.initrd", 0, [Elsewhere("debian.rs"), Absent]),
    ("machine.riscv.append", 0, [Kept(r#""quiet""#), Absent]),
    ("machine.riscv.bios", 0, [Elsewhere("debian.rs"), Absent]),
    ("machine.riscv.snapshot", 0, [Elsewhere("snapshots.rs"), Absent]),
    ("machine.riscv.cpus", 1, [Kept("2"), Absent]),
    ("machine.riscv.rng", 1, [Effect("false", |s| assert_eq!(request(s, "RND", ""), "bad")), Absent]),
    ("machine.riscv.orbit", 1, [Kept("true"), Absent]),
    ("machine.riscv.engine", 1, [Kept(r#""interpreter""#), Absent]),
    ("machine.riscv.on-reset", 1, [Kept(r#""stop""#), Absent]),
    ("machine.riscv.on-panic", 0, [Effect(r#""restart""#, restarts_after_panic), Absent]),
    ("machine.riscv.disk.path", 0, [Base, Absent]),
    ("machine.riscv.disk.mode", 0, [Kept(r#""replicated""#), Absent]),
    ("machine.riscv.disk.readonly", 0, [Elsewhere("disks.rs"), Absent]),
    ("machine.riscv.disk.serial", 0, [Kept(r#""serial""#), Absent]),
    ("history.dir", 1, [Effect(r#""history""#, history), Refused(r#""history""#, VM_ONLY)]),
    ("history.keep", 1, [Kept(r#""1G""#), Refused(r#""1G""#, VM_ONLY)]),
    ("history.interval", 1, [Kept(r#""1s""#), Refused(r#""1s""#, VM_ONLY)]),
    ("watch.interval", 0, [Kept(r#""2s""#), Refused(r#""2s""#, VM_ONLY)]),
    ("watch.hung", 0, [Kept(r#""9s""#), Refused(r#""9s""#, VM_ONLY)]),
    ("watch.pressure", 0, [Kept("50"), Refused("50", VM_ONLY)]),
    ("watch.on", 0, [Kept(r#"["any=stop"]"#), Refused(r#"["any=stop"]"#, VM_ONLY)]),
    ("protection.enabled", 0, [Kept("true"); 2]),
    (
        "protection.strategy",
        0,
        [Effect(r#""checkpoint""#, checkpoints), Refused(r#""checkpoint""#, "`auto`, `checkpoint` and `journal`")],
    ),
    ("protection.checkpoint-interval", 0, [Kept(r#""100ms""#), Refused(r#""100ms""#, VM_ONLY)]),
    ("protection.warm", 0, [Kept("true"), Refused("true", VM_ONLY)]),
    (
        "protection.strategy",
        1,
        [Effect(r#""epoch""#, |s| assert_eq!(s.status().strategy.kind, StrategyKind::Epoch)); 2],
    ),
    (
        "protection.epoch-length",
        1,
        [Effect("50000", |s| assert_eq!(s.status().strategy.epoch_length, Some(50_000))); 2],
    ),
    ("protection.failure-timeout", 0, [Effect(r#""20s""#, tolerates_a_pause); 2]),
    ("protection.heartbeat-interval", 0, [Kept(r#""40ms""#); 2]),
    ("protection.stall-timeout", 0, [Kept(r#""30s""#); 2]),
    ("protection.disk-timeout", 0, [Kept(r#""9s""#); 2]),
    ("protection.digest-interval", 0, [Effect(r#""0s""#, |s| assert_eq!(s.status().log.digests_agreed, 0)); 2]),
    ("protection.on-net-loss", 0, [Kept(r#""stay""#); 2]),
    ("protection.clone-bandwidth", 0, [Kept(r#""900M""#); 2]),
    ("protection.prefer", 0, [Effect(r#"["host3", "host2"]"#, prefers_hosts); 2]),
    ("protection.on-term", 0, [Effect(r#""handover""#, hands_over); 2]),
    ("protection.on-term", 1, [Effect(r#""stop""#, stops_on_sigterm); 2]),
];

/// The value of a dotted key, which is created if it is missing. An array of tables stands for its first entry.
fn entry<'a>(spec: &'a mut Value, key: &str) -> &'a mut Value {
    key.split('.').fold(spec, |value, part| if value.is_array() { &mut value[0][part] } else { &mut value[part] })
}

fn parse(value: &str) -> Value {
    serde_json::from_str(value).expect("JSON")
}

pub fn check(cluster: &Cluster, kind: MachineKind, history: History) {
    for group in 0..2 {
        let rows = ROWS.iter().filter(|row| row.1 == group);
        let rows: Vec<_> = rows.map(|(key, _, cells)| (*key, cells[usize::from(kind == KINDS[1])])).collect();
        let (dir, address) = cluster.prepare(kind, &format!("keys{group}"));
        let write = |name, spec: &Value| std::fs::write(dir.join(name), toml::to_string(spec).expect("TOML")).unwrap();
        let base: Value = toml::from_str(&std::fs::read_to_string(dir.join("vm.toml")).expect("a file")).expect("TOML");
        let mut spec = base.clone();
        for (key, cell) in &rows {
            match cell {
                Effect(value, _) | Kept(value) => *entry(&mut spec, key) = parse(value),
                Refused(value, _) => {
                    let mut refused = base.clone();
                    *entry(&mut refused, key) = parse(value);
                    write("refused.toml", &refused);
                    let error = cluster.fail(0, &["run", "-d", &crate::common::path_in(&dir, "refused.toml")]);
                    assert!(
                        error.code == ErrorCode::InvalidSpec && error.message.contains("refused.toml:"),
                        "{key}: {error:?}"
                    );
                }
                Base | Elsewhere(_) | Absent => {}
            }
        }
        write("vm.toml", &spec);
        let mut subject = Subject::start(cluster, kind, history, dir, address);
        for host in &subject.hosts[..2] {
            let mut used = json!(cluster.replica(*host, "vm").spec().expect("a specification"));
            for (key, cell) in rows.iter().filter(|(key, _)| *key != "history.dir") {
                if let Effect(value, _) | Kept(value) = cell {
                    assert_eq!(*entry(&mut used, key), parse(value), "{key} on host {host}");
                }
            }
        }
        for (key, cell) in rows {
            if let Effect(_, check) = cell {
                eprintln!("{kind}, {history:?}: {key}");
                check(&mut subject);
            }
        }
        commands::remove(&mut subject);
    }
}

/// Checks the first line of a file in a native workload.
fn reads(s: &Subject<'_>, path: &str, expected: &str) {
    assert_eq!(s.shell(&format!("read line < {path}; echo $line")), expected);
}

fn entrypoint(s: &mut Subject<'_>) {
    let text = s.cluster.succeed(s.hosts[2], &["logs", "vm"]);
    assert!(text.contains("entered"), "{text}");
}

fn boot_time(s: &mut Subject<'_>) {
    assert_eq!(s.shell("while read key value; do [ $key != btime ] || echo $value; done < /proc/stat"), "1000000000");
}

fn user(s: &mut Subject<'_>) {
    let ids = s.shell("while read key id rest; do case $key in [UG]id:) echo $id;; esac; done < /proc/1/status");
    assert_eq!(ids, "1234\n99");
}

fn trace(s: &mut Subject<'_>) {
    let log = s.cluster.host_dir(s.hosts[0]).join("vms/vm/log");
    let count = || std::fs::read_to_string(&log).expect("a log").matches("fdatasync").count();
    let before = count();
    s.service.check();
    eventually("the primary logs syscalls", || (count() > before).then_some(()));
}

fn volume_size(s: &mut Subject<'_>) {
    // An image has five times the capacity of its volume.
    assert_eq!(s.json("volume verify vm")["disks"][0]["bytes"], 5 * (20 << 20));
}

fn request(s: &mut Subject<'_>, verb: &str, args: &str) -> String {
    let Service::Riscv(client) = &mut s.service else { panic!("only a VM has this request") };
    client.call(verb, args, TIMEOUT).expect("a response")
}

fn same_random_bytes(s: &mut Subject<'_>) {
    static FIRST: OnceLock<String> = OnceLock::new();
    let bytes = s.shell("read id < /proc/sys/kernel/random/boot_id; echo $id");
    assert_eq!(&bytes, FIRST.get_or_init(|| bytes.clone()), "the bytes differ between histories");
}

fn restarts_after_panic(s: &mut Subject<'_>) {
    request(s, "DIE", " 1");
    eventually("the guest reboots", || (s.status().machine.reboots > 0).then_some(()));
    s.service.check_restarted();
}

fn history(s: &mut Subject<'_>) {
    let recording = eventually("a recording is complete", || {
        let entries = std::fs::read_dir(s.dir.join("history").join(host(s.hosts[1]))).ok()?;
        let all: BTreeSet<_> = entries.flatten().map(|entry| entry.path()).collect();
        all.into_iter().rev().nth(2)
    });
    assert!(s.json(&format!("debug replay --quiet {}", recording.display()))["icount"].is_u64());
}

fn checkpoints(s: &mut Subject<'_>) {
    let before = s.status().checkpoints.count;
    eventually("the primary sends checkpoints", || (s.status().checkpoints.count > before).then_some(()));
}

/// Stops each replica for longer than the default failure timeout.
fn tolerates_a_pause(s: &mut Subject<'_>) {
    let pids = |s: &Subject<'_>| [0, 1].map(|side| s.cluster.status(s.hosts[side]).pid);
    let before = pids(s);
    for pid in before {
        signal_process(pid, Signal::STOP);
        std::thread::sleep(ms(600));
        signal_process(pid, Signal::CONT);
    }
    s.wait_and_check();
    assert_eq!(pids(s), before);
}

fn prefers_hosts(s: &mut Subject<'_>) {
    s.json("unprotect vm");
    s.json("protect vm");
    let [primary, backup, _] = s.wait_and_check();
    assert_eq!(backup, if primary == 2 { 1 } else { 2 });
    s.apply_history();
}

fn hands_over(s: &mut Subject<'_>) {
    let [primary, backup, _] = s.hosts;
    s.cluster.protected_after(|| s.cluster.signal_replica(primary, Signal::TERM));
    assert_eq!(s.wait_and_check()[0], backup);
}

fn stops_on_sigterm(s: &mut Subject<'_>) {
    s.cluster.signal_replica(s.hosts[0], Signal::TERM);
    eventually("the workload stops", || (s.cluster.info(s.hosts[2]).diagnosis.state == State::Stopped).then_some(()));
}

pub fn table() -> String {
    let text = |cell| match cell {
        Effect(..) | Base => "yes".into(),
        Kept(_) => "kept".into(),
        Refused(_, reason) => format!("refused: {reason}"),
        Elsewhere(file) => format!("yes (`{file}`)"),
        Absent => "-".to_owned(),
    };
    let row =
        |(key, _, [vm, native]): &(&str, u8, [Cell; 2])| format!("| `{key}` | {} | {} |\n", text(*vm), text(*native));
    let mut seen = BTreeSet::new();
    let rows: String = ROWS.iter().filter(|row| seen.insert(row.0)).map(row).collect();
    format!(
        "\"yes\": the matrix checks the effect, or the named test does. \"kept\": supported; the matrix checks that both\n\
        replicas use the value.\n\n| Key | RISC-V VM | Native |\n|---|---|---|\n{rows}"
    )
}

/// The dotted keys of `value`.
fn keys_of(prefix: &str, value: &Value) -> Vec<String> {
    match value.get(0).unwrap_or(value).as_object() {
        Some(table) => table.iter().flat_map(|(key, value)| keys_of(&format!("{prefix}.{key}"), value)).collect(),
        None => vec![prefix.trim_start_matches('.').into()],
    }
}

#[test]
fn every_key_has_a_row() {
    let machines = [
        json!({ "riscv": { "disk": [{ "path": "" }] } }),
        json!({ "native": { "volume": [{ "source": "", "target": "" }] } }),
    ];
    let keys = machines.into_iter().flat_map(|machine| {
        let spec = json!({ "machine": machine, "net": [{}], "history": { "dir": "" }, "watch": {} });
        keys_of("", &json!(serde_json::from_value::<Spec>(spec).expect("a specification")))
    });
    assert_eq!(keys.collect::<BTreeSet<_>>(), ROWS.iter().map(|row| row.0.to_owned()).collect());
}
