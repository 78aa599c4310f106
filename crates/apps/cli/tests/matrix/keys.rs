//! The rows of the support matrix for specification keys.
//!
//! Some keys exclude each other, so the keys form two groups. The timeouts are a third, so that all other keys are
//! checked with the default timeouts. For each machine kind and scenario, one workload is started per group, with all
//! keys of that group.

use super::{Check, KINDS, Scenario, TestWorkload, commands, host_name};
use crate::common::cluster::{Cluster, ServiceClient, signal_process};
use crate::common::{ErrorCode, Signal, TIMEOUT, eventually, ms};
use pollux_api::spec::{MachineKind, Spec, StrategyKind};
use pollux_api::{Health, State};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::OnceLock;

#[derive(Clone, Copy)]
enum Cell {
    /// The key has this JSON value, and the function checks its effect.
    Effect(&'static str, Check),
    /// The key has this value, and both replicas must use it. Other tests check its effect.
    Accepted(&'static str),
    /// The base specification from [`Cluster::prepare_workload`] sets the key, and the client depends on it.
    InBaseSpec,
    /// `pollux run -d` fails with [`ErrorCode::InvalidSpec`] for this value, for this reason.
    Refused(&'static str, &'static str),
    /// The matrix cannot set the key; the named file in `crates/apps/cli/tests` tests it.
    TestedIn(&'static str),
    /// The key belongs to the other machine kind.
    NotApplicable,
}
use Cell::{Accepted, Effect, InBaseSpec, NotApplicable, Refused, TestedIn};

pub const SEED: &str = r#""0101010101010101010101010101010101010101010101010101010101010101""#;

/// The key, its group, and its cells in the order of [`KINDS`]. The last row of a group may stop the workload.
const ROWS: &[(&str, u8, [Cell; 2])] = &[
    ("version", 0, [Refused("2", "other than 1"); 2]),
    ("name", 0, [Accepted(r#""vm""#), Effect(r#""vm""#, |s| assert_first_line(s, "/proc/sys/kernel/hostname", "vm"))]),
    (
        "memory",
        0,
        [Accepted(r#""48M""#), Effect(r#""48M""#, |s| assert_first_line(s, "/proc/meminfo", "MemTotal: 49152 kB"))],
    ),
    ("labels.NAME", 0, [Accepted(r#""value""#); 2]),
    ("ports", 0, [InBaseSpec; 2]),
    ("aliases", 0, [TestedIn("images/compose.rs"); 2]),
    ("internal", 0, [TestedIn("cluster/containment.rs"); 2]),
    ("isolate", 0, [Accepted("true"), TestedIn("cluster/containment.rs")]),
    ("allow-egress", 0, [Accepted(r#"["host:5432"]"#), TestedIn("cluster/containment.rs")]),
    ("console", 0, [Refused(r#""stdio""#, "other than `attach` or `none` under a daemon"); 2]),
    ("clock", 0, [Refused(r#""virtual""#, "`virtual` with `net` under a daemon"); 2]),
    ("boot-time", 0, [Accepted("1000000000"), Effect("1000000000", boot_time)]),
    ("rng-seed", 0, [Accepted(SEED), Effect(SEED, same_random_bytes)]),
    ("restart", 0, [Accepted(r#""always""#); 2]),
    ("stop-signal", 0, [Refused(r#""SIGINT""#, "a VM has a power button"), Accepted(r#""SIGINT""#)]),
    ("stop-timeout", 0, [InBaseSpec; 2]),
    (
        "health.command",
        0,
        [Refused(r#"["true"]"#, "native workloads only"), Effect(r#"["/bin/sh", "-c", ":"]"#, is_healthy)],
    ),
    ("health.tcp", 0, [TestedIn("cluster/lifecycle.rs"); 2]),
    ("health.http", 0, [TestedIn("cluster/lifecycle.rs"); 2]),
    ("health.headers", 0, [Refused(r#"["A: b"]"#, "without `http`"); 2]),
    ("health.tls", 0, [Refused("true", "without `http`"); 2]),
    ("health.interval", 0, [TestedIn("cluster/lifecycle.rs"), Accepted(r#""1s""#)]),
    ("health.timeout", 0, [TestedIn("cluster/lifecycle.rs"), Accepted(r#""1m""#)]),
    ("health.retries", 0, [TestedIn("cluster/lifecycle.rs"), Accepted("5")]),
    ("health.start-period", 0, [TestedIn("cluster/lifecycle.rs"), Accepted(r#""1m""#)]),
    ("health.disable", 0, [Accepted("true"), TestedIn("images/cluster.rs")]),
    ("update.min-healthy-time", 0, [Accepted(r#""1s""#), TestedIn("cluster/changes.rs")]),
    ("update.healthy-deadline", 0, [Accepted(r#""1m""#), TestedIn("cluster/changes.rs")]),
    ("update.auto-revert", 0, [Accepted("false"), TestedIn("cluster/changes.rs")]),
    ("net.cluster", 0, [InBaseSpec; 2]),
    ("net.ip", 0, [TestedIn("cluster/floating.rs"); 2]),
    ("net.gateway", 0, [Refused(r#""10.0.2.2""#, "without `net.ip`"); 2]),
    ("net.dns", 0, [Refused(r#"["10.0.2.3"]"#, "without `net.ip`"); 2]),
    ("net.tap", 0, [Refused(r#""tap0""#, "together with `net.cluster`"); 2]),
    ("net.mac", 0, [Accepted(r#""02:00:00:00:00:77""#); 2]),
    ("machine.native.image", 0, [NotApplicable, TestedIn("images/cluster.rs")]),
    ("machine.native.rootfs", 0, [NotApplicable, InBaseSpec]),
    (
        "machine.native.overlay",
        1,
        [NotApplicable, Effect(r#""root/bin""#, |s| assert_eq!(s.shell("/sh -c 'echo laid over'"), "laid over"))],
    ),
    (
        "machine.native.hostname",
        1,
        [NotApplicable, Effect(r#""other""#, |s| assert_first_line(s, "/proc/sys/kernel/hostname", "other"))],
    ),
    (
        "machine.native.entrypoint",
        0,
        [NotApplicable, Effect(r#"["/bin/sh", "-c", "echo entered; exec \"$@\"", "sh"]"#, entrypoint)],
    ),
    ("machine.native.command", 0, [NotApplicable, InBaseSpec]),
    (
        "machine.native.env",
        0,
        [NotApplicable, Effect(r#"["KEY=a b"]"#, |s| assert_eq!(s.shell("echo \"$KEY\""), "a b"))],
    ),
    ("machine.native.secret.name", 0, [NotApplicable, TestedIn("cluster/lifecycle.rs")]),
    ("machine.native.secret.source", 0, [NotApplicable, TestedIn("cluster/lifecycle.rs")]),
    ("machine.native.user", 0, [NotApplicable, Effect(r#""1234:99""#, user)]),
    ("machine.native.workdir", 0, [NotApplicable, Effect(r#""/data""#, |s| assert_eq!(s.shell("pwd"), "/data"))]),
    ("machine.native.snapshot", 0, [NotApplicable, TestedIn("snapshots.rs")]),
    ("machine.native.cpus", 0, [NotApplicable, Accepted("1.5")]),
    ("machine.native.parallel-threads", 0, [NotApplicable, TestedIn("cluster/cpus.rs")]),
    ("machine.native.no-code-patches", 0, [NotApplicable, TestedIn("cluster/computations.rs")]),
    ("machine.native.cpu", 0, [NotApplicable, Accepted(r#""x86-64-v2""#)]),
    (
        "machine.native.orbit",
        1,
        [NotApplicable, Effect("true", |s| _ = s.shell("echo open > /dev/virtio-ports/org.pollux.orbit.0"))],
    ),
    ("machine.native.log-size", 0, [NotApplicable, TestedIn("cluster/sessions.rs")]),
    ("machine.native.trace", 1, [NotApplicable, Effect("true", trace)]),
    ("machine.native.volume.name", 0, [NotApplicable, TestedIn("images/mounts.rs")]),
    ("machine.native.volume.host.machine", 0, [NotApplicable, TestedIn("images/mounts.rs")]),
    ("machine.native.bind.host.machine", 0, [NotApplicable, TestedIn("images/mounts.rs")]),
    ("machine.native.volume.source", 0, [NotApplicable, InBaseSpec]),
    ("machine.native.volume.target", 0, [NotApplicable, InBaseSpec]),
    ("machine.native.volume.size", 0, [NotApplicable, Effect(r#""20M""#, volume_size)]),
    ("machine.native.volume.ephemeral", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.volume.host.path", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.volume.host.archive", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.volume.mount.target", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.volume.mount.subpath", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.volume.mount.read-only", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.volume.mount.no-copy", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.volume.mount.container", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.bind.target", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.bind.host.path", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.bind.host.archive", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.tmpfs.target", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.tmpfs.size", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.tmpfs.mode", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.tmpfs.uid", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.tmpfs.gid", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.tmpfs.exec", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.tmpfs.read-only", 0, [NotApplicable, TestedIn("containers/mounts.rs")]),
    ("machine.native.runtime.init", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.runtime.tty", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.runtime.stdin-open", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.runtime.read-only", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.runtime.cap-add", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.runtime.cap-drop", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.runtime.no-new-privileges", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.runtime.group-add", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.runtime.pids-limit", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.runtime.ulimits.NAME.soft", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.runtime.ulimits.NAME.hard", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.sysctls.NAME", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.resolver.hosts", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.resolver.servers", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.resolver.search", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.resolver.options", 0, [NotApplicable, TestedIn("containers/runtime.rs")]),
    ("machine.native.container.name", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.rootfs", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.command", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.env", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.user", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.workdir", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.restart", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.stop-signal", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.post-start.command", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.post-start.sleep", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.pre-stop.command", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.pre-stop.sleep", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.depends-on.NAME", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.tmpfs", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.image", 0, [NotApplicable, TestedIn("images/compose.rs")]),
    ("machine.native.container.overlay", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.entrypoint", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.health", 0, [NotApplicable, TestedIn("containers/cluster.rs")]),
    ("machine.native.container.bind", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.native.container.secret", 0, [NotApplicable, TestedIn("containers/pods.rs")]),
    ("machine.riscv.kernel", 0, [InBaseSpec, NotApplicable]),
    ("machine.riscv.initrd", 0, [TestedIn("debian.rs"), NotApplicable]),
    ("machine.riscv.append", 0, [Accepted(r#""quiet""#), NotApplicable]),
    ("machine.riscv.bios", 0, [TestedIn("debian.rs"), NotApplicable]),
    ("machine.riscv.snapshot", 0, [TestedIn("snapshots.rs"), NotApplicable]),
    ("machine.riscv.cpus", 1, [Accepted("2"), NotApplicable]),
    ("machine.riscv.rng", 1, [Effect("false", |s| assert_eq!(request(s, "RND", ""), "bad")), NotApplicable]),
    ("machine.riscv.orbit", 1, [Accepted("true"), NotApplicable]),
    ("machine.riscv.engine", 1, [Accepted(r#""interpreter""#), NotApplicable]),
    ("machine.riscv.on-reset", 1, [Accepted(r#""stop""#), NotApplicable]),
    ("machine.riscv.on-panic", 0, [Effect(r#""restart""#, restarts_after_panic), NotApplicable]),
    ("machine.riscv.disk.path", 0, [InBaseSpec, NotApplicable]),
    ("machine.riscv.disk.mode", 0, [Accepted(r#""replicated""#), NotApplicable]),
    ("machine.riscv.disk.readonly", 0, [TestedIn("disks.rs"), NotApplicable]),
    ("machine.riscv.disk.serial", 0, [Accepted(r#""serial""#), NotApplicable]),
    ("history.dir", 1, [Effect(r#""history""#, history), Effect(r#""history""#, history)]),
    ("history.keep", 1, [Accepted(r#""1G""#), Accepted(r#""1G""#)]),
    ("history.snapshot-interval", 1, [Effect(r#""1h""#, scheduled_snapshot), Effect(r#""1h""#, scheduled_snapshot)]),
    ("history.keep-snapshots", 1, [Accepted("1"), Accepted("1")]),
    ("history.interval", 1, [Accepted(r#""1s""#), Accepted(r#""1s""#)]),
    ("watch.interval", 0, [Accepted(r#""2s""#); 2]),
    ("watch.hung", 0, [Accepted(r#""9s""#); 2]),
    ("watch.pressure", 0, [Accepted("50"), Refused("50", "a guest kernel measures it")]),
    ("watch.on", 0, [TestedIn("cluster/observers.rs"); 2]),
    ("watch.programs", 0, [Accepted(r#"["true"]"#), TestedIn("cluster/observers.rs")]),
    ("watch.ignore", 0, [Accepted(r#"["deadlock=java"]"#); 2]),
    ("protection.enabled", 0, [Accepted("true"); 2]),
    ("protection.backups", 0, [TestedIn("cluster/lifecycle.rs"); 2]),
    ("protection.strategy", 0, [Effect(r#""checkpoint""#, checkpoints); 2]),
    ("protection.checkpoint-interval", 0, [Accepted(r#""100ms""#), Accepted(r#""10ms""#)]),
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
    ("protection.failure-timeout", 2, [Effect(r#""20s""#, tolerates_a_pause); 2]),
    ("protection.heartbeat-interval", 2, [Accepted(r#""40ms""#); 2]),
    ("protection.stall-timeout", 2, [Accepted(r#""30s""#); 2]),
    ("protection.disk-timeout", 2, [Accepted(r#""9s""#); 2]),
    ("protection.digest-interval", 0, [Effect(r#""0s""#, |s| assert_eq!(s.status().log.digests_agreed, 0)); 2]),
    ("protection.on-net-loss", 0, [Accepted(r#""stay""#); 2]),
    ("protection.join-bandwidth", 0, [Accepted(r#""900M""#); 2]),
    ("protection.prefer", 0, [Effect(r#"["host3", "host2"]"#, prefers_hosts); 2]),
    ("protection.on-term", 0, [Effect(r#""handover""#, hands_over); 2]),
    ("protection.on-term", 1, [Effect(r#""stop""#, stops_on_sigterm); 2]),
];

/// Returns the value at a dotted key, and creates it if it is missing. For an array of tables, the first entry is used.
pub fn entry<'a>(spec: &'a mut Value, key: &str) -> &'a mut Value {
    key.split('.').fold(spec, |value, part| if value.is_array() { &mut value[0][part] } else { &mut value[part] })
}

pub fn parse(value: &str) -> Value {
    serde_json::from_str(value).expect("parse the JSON")
}

pub fn check(cluster: &Cluster, kind: MachineKind, scenario: Scenario) {
    for group in 0..3 {
        let rows = ROWS.iter().filter(|row| row.1 == group);
        let rows: Vec<_> = rows.map(|(key, _, cells)| (*key, cells[usize::from(kind == KINDS[1])])).collect();
        let (dir, address) = cluster.prepare_workload(kind, &format!("keys{group}"));
        let write = |name, spec: &Value| {
            std::fs::write(dir.join(name), toml::to_string(spec).expect("convert between TOML and JSON values"))
                .unwrap()
        };
        let mut base: Value = toml::from_str(&std::fs::read_to_string(dir.join("vm.toml")).expect("read vm.toml"))
            .expect("convert between TOML and JSON values");
        // The rows of `net` need the interface that a daemon would add.
        base["net"] = json!([{ "cluster": true }]);
        let mut spec = base.clone();
        for (key, cell) in &rows {
            match cell {
                Effect(value, _) | Accepted(value) => *entry(&mut spec, key) = parse(value),
                Refused(value, _) => {
                    let mut refused = base.clone();
                    *entry(&mut refused, key) = parse(value);
                    write("refused.toml", &refused);
                    let error =
                        cluster.run_expect_err(0, &["run", "-d", &crate::common::path_in(&dir, "refused.toml")]);
                    assert!(
                        error.code == ErrorCode::InvalidSpec && error.message.contains("refused.toml:"),
                        "{key}: {error:?}"
                    );
                }
                InBaseSpec | TestedIn(_) | NotApplicable => {}
            }
        }
        write("vm.toml", &spec);
        let mut workload = TestWorkload::start(cluster, kind, scenario, dir, address, &[]);
        for host in &workload.hosts[..2] {
            // A new backup learns the strategy from the log, which it replays a moment after it has joined.
            let strategy = cluster.info(workload.hosts[2]).spec.protection.strategy().with_defaults();
            eventually("the replica has the strategy", || (cluster.status(*host).strategy == strategy).then_some(()));
            let mut replica_spec = json!(cluster.replica(*host, "vm").spec().expect("load the specification"));
            // The daemon replaces these paths by its own.
            for (key, cell) in rows.iter().filter(|(key, _)| !["history.dir", "machine.native.overlay"].contains(key)) {
                if let Effect(value, _) | Accepted(value) = cell {
                    assert_eq!(*entry(&mut replica_spec, key), parse(value), "{key} on host {host}");
                }
            }
        }
        for (key, cell) in rows {
            if let Effect(_, check) = cell {
                eprintln!("{kind}, {scenario:?}: {key}");
                check(&mut workload);
            }
        }
        commands::remove(&mut workload);
    }
}

/// Checks the first line of a file in a native workload.
fn assert_first_line(s: &TestWorkload<'_>, path: &str, expected: &str) {
    assert_eq!(s.shell(&format!("read line < {path}; echo $line")), expected);
}

fn is_healthy(s: &mut TestWorkload<'_>) {
    eventually("the check passes", || (s.cluster.info(s.hosts[2]).health == Some(Health::Healthy)).then_some(()));
}

fn entrypoint(s: &mut TestWorkload<'_>) {
    let text = s.cluster.run_ok(s.hosts[2], &["logs", "vm"]);
    assert!(text.contains("entered"), "{text}");
}

fn boot_time(s: &mut TestWorkload<'_>) {
    assert_eq!(s.shell("while read key value; do [ $key != btime ] || echo $value; done < /proc/stat"), "1000000000");
}

fn user(s: &mut TestWorkload<'_>) {
    let ids = s.shell("while read key id rest; do case $key in [UG]id:) echo $id;; esac; done < /proc/1/status");
    assert_eq!(ids, "1234\n99");
}

fn trace(s: &mut TestWorkload<'_>) {
    let log = s.cluster.host_dir(s.hosts[0]).join("workloads/vm/log");
    let count = || std::fs::read_to_string(&log).expect("read the replica's log").matches("fdatasync").count();
    let before = count();
    s.service.check();
    eventually("the primary logs syscalls", || (count() > before).then_some(()));
}

fn volume_size(s: &mut TestWorkload<'_>) {
    assert_eq!(s.json("volume ls")["usage"]["capacity"], 20 << 20);
}

fn request(s: &mut TestWorkload<'_>, verb: &str, args: &str) -> String {
    let ServiceClient::Riscv(client) = &mut s.service else { panic!("only a VM has this request") };
    client.call(verb, args, TIMEOUT).expect("receive a response")
}

fn same_random_bytes(s: &mut TestWorkload<'_>) {
    static FIRST: OnceLock<String> = OnceLock::new();
    let bytes = s.shell("read id < /proc/sys/kernel/random/boot_id; echo $id");
    assert_eq!(&bytes, FIRST.get_or_init(|| bytes.clone()), "the bytes differ between scenarios");
}

fn restarts_after_panic(s: &mut TestWorkload<'_>) {
    request(s, "DIE", " 1");
    eventually("the guest reboots", || (s.status().machine.reboots > 0).then_some(()));
    s.service.check_restarted();
}

fn history(s: &mut TestWorkload<'_>) {
    let recording = eventually("a recording is complete", || {
        // An idle native workload starts no new recording.
        s.service.check();
        let entries = std::fs::read_dir(s.dir.join("history").join(host_name(s.hosts[1]))).ok()?;
        let all: BTreeSet<_> = entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file()).collect();
        // A replica that was killed may have left an incomplete recording. Names differ between replicas before the icount.
        let replica = |path: &std::path::Path| path.with_extension("").with_extension("");
        let latest = replica(all.last()?);
        all.into_iter().rev().nth(2).filter(|path| replica(path) == latest)
    });
    assert!(s.json(&format!("debug replay --quiet {}", recording.display()))["icount"].is_u64());
}

fn scheduled_snapshot(s: &mut TestWorkload<'_>) {
    let directory = s.dir.join("history").join(host_name(s.hosts[0]));
    eventually("the primary has a snapshot that its history continues", || {
        s.service.check();
        pollux_replica::history::restore::spans::list(std::slice::from_ref(&directory), None).ok()?.pop()?.until_icount
    });
    let span = eventually("the history continues the newest snapshot", || {
        s.service.check();
        Some(s.json("snapshot ls --workload vm")).filter(|span| span["until_icount"].is_u64())
    });
    let from = format!("--workload vm --snapshot {}", span["snapshot"].as_str().expect("the value is a path"));
    let restored = s.json(&format!("snapshot restore {} {from} --at {}", s.path("restored"), span["until_icount"]));
    assert_eq!(restored["icount"], span["until_icount"]);
}

fn checkpoints(s: &mut TestWorkload<'_>) {
    let before = s.status().checkpoints.count;
    eventually("the primary sends checkpoints", || {
        // Only execution makes a checkpoint due.
        s.service.check();
        (s.status().checkpoints.count > before).then_some(())
    });
}

/// Stops each replica for longer than the default failure timeout.
fn tolerates_a_pause(s: &mut TestWorkload<'_>) {
    let pids = |s: &TestWorkload<'_>| [0, 1].map(|side| s.cluster.status(s.hosts[side]).pid);
    let before = pids(s);
    for pid in before {
        signal_process(pid, Signal::STOP);
        std::thread::sleep(ms(600));
        signal_process(pid, Signal::CONT);
    }
    s.wait_and_check();
    assert_eq!(pids(s), before);
}

fn prefers_hosts(s: &mut TestWorkload<'_>) {
    s.json("unprotect vm");
    s.json("protect vm");
    let [primary, backup, _] = s.wait_and_check();
    assert_eq!(backup, if primary == 2 { 1 } else { 2 });
    s.apply_scenario();
}

fn hands_over(s: &mut TestWorkload<'_>) {
    let [primary, backup, _] = s.hosts;
    s.cluster.wait_for_new_pair_after(|| s.cluster.signal_replica(primary, Signal::TERM));
    assert_eq!(s.wait_and_check()[0], backup);
}

fn stops_on_sigterm(s: &mut TestWorkload<'_>) {
    s.cluster.signal_replica(s.hosts[0], Signal::TERM);
    eventually("the workload stops", || (s.cluster.info(s.hosts[2]).diagnosis.state == State::Stopped).then_some(()));
}

pub fn table() -> String {
    let text = |cell| match cell {
        Effect(..) | InBaseSpec => "yes".into(),
        Accepted(_) => "kept".into(),
        Refused(_, reason) => format!("refused: {reason}"),
        TestedIn(file) => format!("yes (`{file}`)"),
        NotApplicable => "-".to_owned(),
    };
    let row = |(key, _, [vm, native]): &(&str, u8, [Cell; 2])| {
        format!("| `{key}` | {} | {} | {} |\n", text(*vm), text(*native), super::kvm::key_cell(key))
    };
    let mut listed_keys = BTreeSet::new();
    let rows: String = ROWS.iter().filter(|row| listed_keys.insert(row.0)).map(row).collect();
    format!(
        "\"yes\": the matrix checks the effect, or the named test does. \"kept\": supported; the matrix checks that both\n\
        replicas use the value.\n\n| Key | RISC-V VM | Native | VM on KVM |\n|---|---|---|---|\n{rows}"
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
    let hook = json!({ "command": [""], "sleep": "1s" });
    let health = json!({ "headers": [""], "tls": true });
    let watch = json!({ "programs": [""] });
    let machines = [
        json!({ "riscv": { "disk": [{ "path": "" }] } }),
        json!({ "native": {
            "volume": [{ "source": "a", "target": "/a", "ephemeral": true, "host": { "path": "" }, "mount": [{}] }],
            "secret": [{ "name": "", "source": "" }],
            "bind": [{ "target": "", "host": { "path": "" } }],
            "tmpfs": [{}],
            "parallel-threads": 1,
            "no-code-patches": true,
            "runtime": { "stdin-open": true, "ulimits": { "NAME": { "soft": 0, "hard": 0 } } },
            "sysctls": { "NAME": "" },
            "resolver": { "search": [""] },
            "container": [{ "depends-on": { "NAME": "started" }, "post-start": hook, "pre-stop": hook }],
        } }),
    ];
    let keys = machines.into_iter().flat_map(|machine| {
        let spec = json!({ "machine": machine, "labels": { "NAME": "" }, "net": [{}], "history": { "dir": "" }, "watch": watch, "health": health, "update": {} });
        keys_of("", &json!(serde_json::from_value::<Spec>(spec).expect("load the specification")))
    });
    assert_eq!(keys.collect::<BTreeSet<_>>(), ROWS.iter().map(|row| row.0.to_owned()).collect());
}
