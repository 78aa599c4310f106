//! The matrix: each kind of machine, after each history, with each command and each key of the specification.
//!
//! `commands` and `keys` hold the rows. `docs/support.md` is generated from them; `POLLUX_BLESS=1` rewrites it. A command
//! or a key without a row fails the test. Commands run on the host that has no replica, so the daemons must forward them.

mod commands;
mod keys;

use crate::common::cluster::{Cluster, Service};
use crate::common::{ReplicaStatus, Signal};
use pollux_api::spec::MachineKind;
use serde_json::Value;
use std::path::PathBuf;

const KINDS: [MachineKind; 2] = [MachineKind::Riscv, MachineKind::Native];

/// What has last happened to a workload before a cell is checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum History {
    Fresh,
    Failover,
    Switchover,
    Reprotection,
}

/// A workload that has its history, in a cluster of three hosts.
struct Subject<'a> {
    cluster: &'a Cluster,
    kind: MachineKind,
    history: History,
    /// The directory of its specification.
    dir: PathBuf,
    service: Service,
    /// The hosts of the primary, of the backup, and without a replica.
    hosts: [usize; 3],
}

impl<'a> Subject<'a> {
    /// Starts the workload of `dir/vm.toml`, and applies the history.
    fn start(
        cluster: &'a Cluster,
        kind: MachineKind,
        history: History,
        dir: PathBuf,
        address: std::net::SocketAddr,
    ) -> Self {
        cluster.succeed(0, &["run", "-d", &crate::common::path_in(&dir, "vm.toml")]);
        let service = Service::connect(kind, address);
        let mut subject = Self { cluster, kind, history, dir, service, hosts: [0; 3] };
        if history != History::Fresh {
            subject.apply_history();
        }
        subject.settle();
        subject
    }

    fn apply_history(&mut self) {
        self.settle();
        let (cluster, [primary, backup, _]) = (self.cluster, self.hosts);
        match self.history {
            History::Fresh => {
                self.json("restart --force vm");
                self.service.check_restarted();
            }
            History::Failover => {
                _ = cluster.protected_after(|| cluster.signal_replica(primary, Signal::KILL))
            }
            History::Switchover => _ = self.json("switchover vm"),
            History::Reprotection => {
                _ = cluster.protected_after(|| cluster.signal_replica(backup, Signal::KILL))
            }
        }
        self.settle();
    }

    /// Waits for protection, and checks that nothing was lost.
    fn settle(&mut self) -> [usize; 3] {
        let [primary, backup] = self.cluster.protected();
        self.hosts = [primary, backup, 3 - primary - backup];
        self.service.check();
        self.hosts
    }

    /// Runs a command with `--json` on the host without a replica. `args` are separated by spaces.
    #[track_caller]
    fn json(&self, args: &str) -> Value {
        self.cluster.json(self.hosts[2], &args.split(' ').collect::<Vec<_>>())
    }

    fn status(&self) -> ReplicaStatus {
        self.cluster.status(self.hosts[0])
    }

    /// The output of a shell script inside a native workload.
    fn shell(&self, script: &str) -> String {
        self.cluster.succeed(self.hosts[2], &["exec", "vm", "/bin/sh", "-c", script]).trim().to_owned()
    }

    fn path(&self, name: &str) -> String {
        crate::common::path_in(&self.dir, name)
    }
}

type Check = fn(&mut Subject<'_>);

/// The name of a host.
fn host(index: usize) -> String {
    format!("host{}", index + 1)
}

/// Runs all rows for one kind. The histories run in parallel, because they mostly wait.
fn run(kind: MachineKind) {
    std::thread::scope(|scope| {
        for history in [History::Fresh, History::Failover, History::Switchover, History::Reprotection] {
            let thread = std::thread::Builder::new().name(format!("{kind}, {history:?}"));
            let rows = move || {
                let cluster = Cluster::start(3);
                commands::check(&cluster, kind, history);
                keys::check(&cluster, kind, history);
            };
            thread.spawn_scoped(scope, rows).expect("a thread");
        }
    });
}

#[test]
fn every_command_and_key_works_on_a_vm_after_every_history() {
    run(MachineKind::Riscv);
}

#[test]
fn every_command_and_key_works_on_a_native_workload_after_every_history() {
    run(MachineKind::Native);
}

#[test]
fn the_support_table_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/support.md");
    let text = format!(
        "# What each kind of workload supports\n\n\
        Generated from `crates/cli/tests/matrix`; `POLLUX_BLESS=1 cargo test -p pollux support_table` rewrites it.\n\
        The test checks each cell on a cluster of three hosts: on a fresh workload, after a failover, after a\n\
        switchover and after re-protection.\n\n## Commands\n\n{}\n## Keys of the specification\n\n{}",
        commands::table(),
        keys::table()
    );
    if std::env::var_os("POLLUX_BLESS").is_some() {
        std::fs::write(path, &text).expect("writable");
    }
    assert_eq!(std::fs::read_to_string(path).unwrap_or_default(), text);
}
