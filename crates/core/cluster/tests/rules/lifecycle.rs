//! The rules for restarts, shutdowns and the state `degraded`.

use super::*;

fn exit(cluster: &mut SimCluster, status: u8) {
    let primary = cluster.primary_host("vm").expect("find the primary");
    cluster.exit_guest(&primary, &workload_name("vm"), status, ExitReason::Guest);
}

fn runs_again(cluster: &mut SimCluster) -> bool {
    cluster.run_until(Duration::from_secs(70), |cluster| cluster.primary_host("vm").is_some())
}

#[test]
fn restart_policy_decides_after_each_kind_of_end() {
    let ends: [fn(&mut SimCluster); 4] = [
        |cluster| exit(cluster, 0),
        |cluster| exit(cluster, 139),
        |cluster| {
            for host in cluster.hosts.values_mut() {
                host.processes.clear();
            }
        },
        |cluster| {
            for name in ["a", "b", "c"].iter() {
                cluster.shut_down_host(name);
            }
        },
    ];
    for (policy, expected) in [
        (RestartPolicy::No, [false, false, false, true]),
        (RestartPolicy::OnFailure, [false, true, true, true]),
        (RestartPolicy::Always, [true; 4]),
    ] {
        let restarts = ends.map(|end| {
            let mut cluster = protected_cluster();
            cluster.workload_mut("vm").requirements.restart = policy;
            end(&mut cluster);
            for _ in 0..3 {
                cluster.step();
            }
            for name in ["a", "b", "c"].iter() {
                cluster.start_host(name);
            }
            let restarts = runs_again(&mut cluster);
            assert_eq!(cluster.workload("vm").runs.len(), 1, "{}", cluster.describe());
            restarts
        });
        assert_eq!(restarts, expected, "{policy:?}");
    }
}

#[test]
fn back_off_doubles_until_a_run_lasts() {
    let mut cluster = protected_cluster();
    let crash = |cluster: &mut SimCluster| {
        exit(cluster, 1);
        let crashed_at = cluster.tick;
        assert!(runs_again(cluster));
        (cluster.tick - crashed_at) / 10
    };
    let seconds: Vec<_> = (0..10).map(|_| crash(&mut cluster)).collect();
    assert!(seconds[0] < 3 && (16..20).contains(&seconds[6]) && (60..64).contains(&seconds[9]), "{seconds:?}");
    assert_eq!((cluster.workload("vm").restarts, cluster.workload("vm").runs.len()), (10, MAX_RUNS));
    cluster.run_for(12);
    assert!(crash(&mut cluster) < 3);
}

#[test]
fn unhealthy_workload_is_restarted_unless_its_policy_forbids_it() {
    for (policy, restarts, state) in
        [(RestartPolicy::OnFailure, 1, State::Protected), (RestartPolicy::No, 0, State::Degraded)]
    {
        let mut cluster = protected_cluster();
        cluster.workload_mut("vm").requirements.restart = policy;
        cluster.process_mut(&host("a"), &workload_name("vm")).is_unhealthy = true;
        cluster.run_for(10);
        assert_eq!((cluster.workload("vm").restarts, cluster.diagnose("vm").state), (restarts, state));
    }
}

#[test]
fn restart_waits_for_new_boot_files_also_across_a_failover() {
    let mut cluster = protected_cluster();
    for name in ["a", "b", "c"].iter() {
        cluster.directory_mut(name, "vm").lacks_boot_files = true;
    }
    cluster.change("vm", WorkloadState::request_start);
    cluster.kill_host("b");
    assert!(converges_to(&mut cluster, "a", "c"));
    cluster.kill_host("a");
    cluster.run_for(10);
    assert_eq!(cluster.histories["vm"].cold_starts, 1);
    cluster.directory_mut("c", "vm").lacks_boot_files = false;
    cluster.run_for(5);
    assert_eq!(cluster.histories["vm"].cold_starts, 2);
}

#[test]
fn rollout_continues_after_a_failover_and_ends_with_its_first_result() {
    use pollux_cluster::RolloutState::{Failed, Pending, Reverted, Succeeded};
    let events: [fn(&mut SimCluster); 4] = [
        |_| {},
        |cluster| exit(cluster, 0),
        |cluster| exit(cluster, 1),
        |cluster| cluster.change("vm", WorkloadState::request_stop),
    ];
    for (event, expected) in events.into_iter().zip([Succeeded, Reverted, Reverted, Failed]) {
        let mut cluster = protected_cluster();
        cluster.change("vm", |workload| {
            workload.requirements.min_healthy_time = Duration::from_secs(30);
            workload.requirements.healthy_deadline = Duration::from_secs(60);
            workload.start_rollout(true, false);
        });
        let state = |cluster: &SimCluster| cluster.workload("vm").rollout.as_ref().map(|rollout| rollout.state);
        cluster.kill_host("a");
        assert!(converges_to(&mut cluster, "b", "c"));
        assert_eq!(state(&cluster), Some(Pending));
        cluster.start_host("a");
        let changed_ms = cluster.workload("vm").requested.changed_ms;
        event(&mut cluster);
        cluster.run_for(35);
        assert!(
            cluster.workload("vm").requested.changed_ms > changed_ms,
            "the hosts' copies of the record have the result"
        );
        assert_eq!((state(&cluster), cluster.primary_host("vm").is_some()), (Some(expected), expected != Failed));
    }
}

#[test]
fn crash_loop_lasts_until_a_long_run() {
    let mut cluster = protected_cluster();
    for expected in [State::Protected, State::CrashLoop] {
        exit(&mut cluster, 1);
        cluster.run_for(30);
        assert_eq!(cluster.diagnose("vm").state, expected);
    }
    cluster.run_for(40);
    assert_eq!(cluster.diagnose("vm").state, State::Protected);
}

#[test]
fn crash_loop_names_the_delay_of_a_pending_restart() {
    let mut cluster = protected_cluster();
    for _ in 0..4 {
        exit(&mut cluster, 1);
        assert!(runs_again(&mut cluster));
    }
    exit(&mut cluster, 1);
    cluster.run_for(2);
    let diagnosis = cluster.diagnose("vm");
    assert_eq!(diagnosis.state, State::CrashLoop);
    assert!(diagnosis.cause.ends_with("it starts again after 4s"), "{}", diagnosis.cause);
    assert!(runs_again(&mut cluster));
    cluster.run_for(2);
    assert!(!cluster.diagnose("vm").cause.contains("starts again"));
}

#[test]
fn each_fault_makes_the_workload_degraded() {
    type Fault = fn(&mut SimCluster);
    let faults: [(Fault, &str); 7] = [
        (|cluster| cluster.host_mut("b").is_network_down = true, "network of its backup"),
        (
            |cluster| {
                for name in ["a", "b"].iter() {
                    cluster.host_mut(name).is_network_down = true;
                }
            },
            "network of its primary",
        ),
        (|cluster| cluster.host_mut("b").is_disk_full = true, "is full"),
        (|cluster| cluster.host_mut("b").reconciler = None, "sends no heartbeats"),
        (|cluster| cluster.is_store_full = true, "cannot decide"),
        (|cluster| cluster.store_hosts = vec![host("b")], "fail together with b"),
        (|cluster| cluster.store.arbiter = Default::default(), "does not list its primary"),
    ];
    for (fault, text) in faults {
        let mut cluster = protected_cluster();
        cluster.member_mut("c").draining = true;
        fault(&mut cluster);
        cluster.run_for(5);
        let diagnosis = cluster.diagnose("vm");
        assert!(
            diagnosis.state == State::Degraded && diagnosis.cause.contains(text) && diagnosis.hint.is_some(),
            "{diagnosis:?}"
        );
    }
}

#[test]
fn takeover_is_not_reported_as_protected() {
    let mut cluster = protected_cluster();
    cluster.kill_process(&host("a"), &workload_name("vm"));
    cluster.daemon_period = 1;
    cluster.step();
    let diagnosis = cluster.diagnose("vm");
    assert!(diagnosis.state == State::Starting && diagnosis.cause.contains("on b takes over"), "{diagnosis:?}");
    cluster.run_for(5);
    assert_eq!(cluster.workload("vm").failovers, 1);
}
