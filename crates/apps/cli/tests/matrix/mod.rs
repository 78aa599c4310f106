//! The support matrix: tests each command and each specification key, for VMs and native workloads, in each
//! [`Scenario`].
//!
//! `commands` and `keys` hold the rows. `docs/reference/support.md` is generated from them; `POLLUX_BLESS=1` rewrites
//! it. A command or a key without a row fails the test. Commands run on the host that has no replica, so the daemons
//! must forward them. The client reaches the workload through a port that the gateways publish.
//!
//! CI checks every row after a failover. The soak step `cluster` checks the other scenarios too.

mod commands;
mod keys;
mod kvm;

use crate::common::cluster::{Cluster, ServiceAddress, ServiceClient};
use crate::common::{ReplicaStatus, Signal};
use pollux_api::spec::MachineKind;
use serde_json::Value;
use std::path::PathBuf;

const KINDS: [MachineKind; 2] = [MachineKind::Riscv, MachineKind::Native];

/// What happens to a workload just before a cell of the matrix is checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Scenario {
    Fresh,
    Failover,
    Switchover,
    NewBackup,
}

/// A workload under test, in a cluster of three hosts.
struct TestWorkload<'a> {
    cluster: &'a Cluster,
    kind: MachineKind,
    scenario: Scenario,
    /// The directory of its specification.
    dir: PathBuf,
    service: ServiceClient,
    /// The primary's host, the backup's host, and the host without a replica.
    hosts: [usize; 3],
}

impl<'a> TestWorkload<'a> {
    /// Starts the workload of `dir/vm.toml`, and applies the scenario.
    fn start(
        cluster: &'a Cluster,
        kind: MachineKind,
        scenario: Scenario,
        dir: PathBuf,
        address: ServiceAddress,
        flags: &[&str],
    ) -> Self {
        cluster.run_ok(0, &[&["run", "-d", &crate::common::path_in(&dir, "vm.toml")], flags].concat());
        let service = ServiceClient::connect(kind, address);
        let mut workload = Self { cluster, kind, scenario, dir, service, hosts: [0; 3] };
        if scenario != Scenario::Fresh {
            workload.apply_scenario();
        }
        workload.wait_and_check();
        workload
    }

    fn apply_scenario(&mut self) {
        self.wait_and_check();
        let cluster = self.cluster;
        let [primary, backup, _] = self.hosts;
        match self.scenario {
            Scenario::Fresh => {
                self.json("restart --force vm");
                self.service.check_restarted();
            }
            Scenario::Failover => _ = cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL)),
            Scenario::Switchover => _ = self.json("switchover vm"),
            Scenario::NewBackup => _ = cluster.wait_for_new_pair_after(|| cluster.signal_replica(backup, Signal::KILL)),
        }
        self.wait_and_check();
    }

    /// Waits for protection, and checks that nothing was lost.
    fn wait_and_check(&mut self) -> [usize; 3] {
        let [primary, backup] = self.cluster.wait_for_primary_and_backup();
        self.hosts = [primary, backup, 3 - primary - backup];
        self.service.check();
        self.hosts
    }

    /// Runs a command with `--json` on the host without a replica. `args` are separated by spaces.
    #[track_caller]
    fn json(&self, args: &str) -> Value {
        self.cluster.run_json(self.hosts[2], &args.split(' ').collect::<Vec<_>>())
    }

    fn status(&self) -> ReplicaStatus {
        self.cluster.status(self.hosts[0])
    }

    /// Whether it is a native workload with several CPUs.
    fn is_parallel(&self) -> bool {
        !self.cluster.info(self.hosts[2]).spec.machine.can_replay()
    }

    /// The output of a shell script inside a native workload.
    fn shell(&self, script: &str) -> String {
        self.cluster.run_ok(self.hosts[2], &["exec", "vm", "/bin/sh", "-c", script]).trim().to_owned()
    }

    fn path(&self, name: &str) -> String {
        crate::common::path_in(&self.dir, name)
    }
}

type Check = fn(&mut TestWorkload<'_>);

/// The name of a host.
fn host_name(index: usize) -> String {
    format!("host{}", index + 1)
}

const ALL_SCENARIOS: [Scenario; 4] = [Scenario::Fresh, Scenario::Failover, Scenario::Switchover, Scenario::NewBackup];

/// Runs all rows for one machine kind. The scenarios run in parallel.
fn run(kind: MachineKind, scenarios: &[Scenario]) {
    std::thread::scope(|scope| {
        for &scenario in scenarios {
            let thread = std::thread::Builder::new().name(format!("{kind}, {scenario:?}"));
            let rows = move || {
                let cluster = Cluster::start(3);
                commands::check(&cluster, kind, scenario, &[]);
                keys::check(&cluster, kind, scenario);
            };
            thread.spawn_scoped(scope, rows).expect("spawn the thread");
        }
    });
}

#[test]
fn vm_passes_all_rows_after_failovers() {
    run(MachineKind::Riscv, &[Scenario::Failover]);
}

#[test]
fn native_passes_all_rows_after_failovers() {
    run(MachineKind::Native, &[Scenario::Failover]);
}

#[test]
#[ignore = "takes minutes"]
fn soak_vm_passes_all_rows_in_every_scenario() {
    run(MachineKind::Riscv, &ALL_SCENARIOS);
}

#[test]
#[ignore = "takes minutes"]
fn soak_vm_with_remus_passes_all_commands_after_failovers() {
    commands::check(&Cluster::start(3), MachineKind::Riscv, Scenario::Failover, &["--strategy", "remus"]);
}

#[test]
#[ignore = "takes minutes"]
fn soak_native_passes_all_rows_in_every_scenario() {
    run(MachineKind::Native, &ALL_SCENARIOS);
}

#[test]
#[ignore = "takes minutes"]
fn soak_native_with_two_cpus_passes_all_commands_after_failovers() {
    commands::check(&Cluster::start(3), MachineKind::Native, Scenario::Failover, &["--parallel-threads", "2"]);
}

#[test]
fn support_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/support.md");
    let text = format!(
        "<!-- Generated by `POLLUX_BLESS=1 cargo test --test end_to_end reference`. -->\n\n# Support table\n\n\
        The matrix test checks each cell on a cluster of three hosts: on a fresh workload, after a failover, after a\n\
        switchover and after a join. CI runs the second of these, and the soak tier all. The column for KVM shows\n\
        only what `pollux-lab kvm-check` and the tests of refusals cover. For that column, read `machine.riscv` as\n\
        `machine.kvm`.\n\n## Commands\n\n{}\n## Keys of the specification\n\n{}",
        commands::table(),
        keys::table()
    );
    if std::env::var_os("POLLUX_BLESS").is_some() {
        std::fs::write(path, &text).expect("write support.md");
    }
    assert_eq!(std::fs::read_to_string(path).unwrap_or_default(), text);
}
