//! Failovers of a workload that runs beside its replica. A hook opens the pipeline, which otherwise needs a heavy load.

use crate::common::cluster::Cluster;
use crate::common::{POLLUX, Signal, eventually};
use pollux_api::spec::MachineKind;
use pollux_testbed::Layout;

fn survives_a_switchover_and_a_failure_during_requests(strategy: &str) {
    let mut layout = Layout::loopback(POLLUX.as_ref(), 3);
    layout.hosts[2].runs_replicas = false;
    for host in &mut layout.hosts {
        host.wrapper = vec!["env".into(), "POLLUX_PIPELINE_FAULT=1".into()];
    }
    let cluster = Cluster::start_with(layout);
    let mut client = cluster.run_workload(MachineKind::Native);
    cluster.run_ok(0, &["protect", "vm", "--strategy", strategy]);
    let mut check_during = |action: &(dyn Fn() + Sync)| {
        std::thread::scope(|scope| {
            let action = scope.spawn(action);
            while !action.is_finished() {
                client.check();
            }
        });
        client.check();
    };
    check_during(&|| _ = cluster.run_ok(0, &["switchover", "vm"]));
    let [primary, _] = cluster.wait_for_primary_and_backup();
    check_during(&|| {
        let path = cluster.host_dir(primary).join("workloads/vm/log");
        let has_pipeline = |log: &String| log.contains("pipeline has had several runs");
        eventually("the primary uses a pipeline", || std::fs::read_to_string(&path).ok().filter(has_pipeline));
    });
    check_during(&|| cluster.signal(primary, Signal::KILL));
    check_during(&|| {
        cluster.restart(primary);
        cluster.wait_for_primary_and_backup();
    });
    cluster.run_ok(primary, &["restart", "vm"]);
    client.check_restarted();
}

#[test]
fn lockstep_loses_nothing_with_a_pipeline() {
    survives_a_switchover_and_a_failure_during_requests("lockstep");
}

#[test]
fn journal_loses_nothing_with_a_pipeline() {
    survives_a_switchover_and_a_failure_during_requests("journal");
}
