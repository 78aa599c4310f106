//! Restarts, health checks, shutdowns, changes of the specification, secrets, and the reports of problems.

use super::gateway::{Session, run_service};
use super::recovery::{Counter, power_off};
use crate::common::cluster::{Cluster, signal_process};
use crate::common::free_port;
use crate::common::{Signal, TINY_VM, eventually, path_in};
use pollux_api::{DesiredState, Health, State, WorkloadInfo};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

fn exit_status(cluster: &Cluster, host: usize, args: &[&str]) -> (Option<i32>, String) {
    let output = cluster.command(host).args(args).output().expect("run the command");
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

fn wait_for_restarts(cluster: &Cluster, restarts: u64) {
    eventually("the workload has been restarted", || (cluster.info(0).restarts == restarts).then_some(()));
    cluster.wait_for_primary_and_backup();
}

/// The test's listener stands for a killed daemon of which one thread still waits for the disk.
#[test]
fn start_replaces_a_daemon_that_listens_while_it_exits() {
    let cluster = Cluster::start(1);
    cluster.run_ok(0, &["serve", "daemon", "--stop"]);
    let socket = pollux_api::paths::daemon_socket(&cluster.host_dir(0));
    _ = std::fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).expect("listen on the daemon's socket");
    let mut start = cluster.command(0).args(["serve", "daemon", "--detach"]).spawn().expect("run the command");
    listener.accept().expect("the command connects");
    drop(listener);
    assert!(start.wait().expect("wait for the command").success());
    cluster.run_ok(0, &["cluster", "hosts"]);
}

#[test]
fn shutdown_ends_a_suspended_gateway() {
    let cluster = Cluster::start(1);
    let _counter = Counter::start(&cluster, "--no-protect");
    // A running workload would delay the shutdown until the daemon has replaced the gateway.
    cluster.run_ok(0, &["stop", "vm"]);
    // When the gateway's parent exits, the kernel continues the orphaned process group. See setpgid(2).
    cluster.run_ok(0, &["serve", "daemon", "--stop"]);
    cluster.restart(0);
    let pid = std::fs::read_to_string(cluster.host_dir(0).join("network/pid")).expect("read the gateway's process ID");
    let pid = pid.parse().expect("parse the process ID");
    signal_process(pid, Signal::STOP);
    cluster.run_ok(0, &["serve", "daemon", "--shutdown"]);
    assert!(!cluster.processes(0).contains(&pid.cast_signed()), "the gateway has exited");
}

#[test]
fn restart_policy_decides_after_a_crash_and_an_exit() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "");
    cluster.run_ok(0, &["migrate", "vm", "--to", "host3"]);
    counter.check(0);
    assert_eq!(counter.session(0).request("crash"), None);
    wait_for_restarts(&cluster, 1);
    counter.check(0);
    for host in 0..3 {
        assert!(cluster.run_ok(host, &["logs", "--previous", "vm"]).starts_with("started\ncrashing\n"));
        assert_eq!(cluster.info(host).runs[0].exit.map(|exit| exit.status), Some(139));
    }

    assert_eq!(counter.session(0).request("exit"), None);
    counter.wait_for(0, State::Stopped, "");
    assert_eq!(exit_status(&cluster, 0, &["status", "vm"]).0, Some(0));
    cluster.run_ok(0, &["apply", "--name", "vm", "--restart", "always"]);
    cluster.run_ok(0, &["start", "vm"]);
    assert_eq!(counter.session(0).request("exit"), None);
    wait_for_restarts(&cluster, 2);

    cluster.run_ok(0, &["apply", "--name", "vm", "--restart", "no"]);
    counter.check(0);
    assert_eq!(counter.session(0).request("crash"), None);
    counter.wait_for(2, State::Stopped, "139");
    assert_eq!(exit_status(&cluster, 2, &["status", "vm"]).0, Some(3));
}

#[test]
fn stop_fails_if_another_command_starts_the_workload_again() {
    let cluster = Cluster::start(1);
    // The service ignores this signal, so `stop` waits.
    run_service(&cluster, 0, "vm", "--stop-signal WINCH");
    std::thread::scope(|scope| {
        let stop = scope.spawn(|| cluster.run_expect_err(0, &["stop", "--timeout", "2m", "vm"]));
        eventually("the stop is requested", || (cluster.info(0).desired == DesiredState::Stopped).then_some(()));
        cluster.run_ok(0, &["start", "--no-wait", "vm"]);
        assert!(stop.join().expect("join the thread").message.contains("started it again"));
    });
}

#[test]
fn each_kind_of_health_check_restarts_the_workload() {
    let cluster = Cluster::start(2);
    let mut counter = Counter::start(&cluster, "");
    let base = cluster.run_ok(0, &["inspect", "vm"]);
    let path = path_in(cluster.directory(), "vm.toml");
    let command = format!("command = ['{}', 'check']", path_in(cluster.directory(), "service"));
    for (restarts, check) in (1..).zip([&command, "tcp = 7001", "http = '7000/up'"]) {
        std::fs::write(&path, format!("{base}\n[update]\nmin-healthy-time = '0s'\n[health]\n{check}\ninterval = '200ms'\nstart-period = '1m'\n")).unwrap();
        cluster.run_ok(1, &["apply", &path]);
        // The check must follow the primary.
        cluster.run_ok(0, &["switchover", "vm"]);
        eventually("the check passes", || (cluster.info(0).health == Some(Health::Healthy)).then_some(()));
        assert_eq!(counter.session(0).request("fail").as_deref(), Some("failing"));
        wait_for_restarts(&cluster, restarts);
        assert!(cluster.info(0).runs.last().is_some_and(|run| run.cause.contains("health check")), "{check}");
        counter.check(0);
    }
}

#[test]
fn host_shutdown_hands_over_and_cluster_shutdown_stops_cleanly() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "--stop-signal INT --restart no");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let mut session = counter.session(backup);
    session.check();
    cluster.run_ok(primary, &["serve", "daemon", "--shutdown"]);
    assert!(cluster.replica(primary, "vm").status().is_err());
    assert!(!cluster.status(backup).backups.is_empty(), "the shutdown has waited for the new backup");
    session.check();
    cluster.restart(primary);

    let by_command = |host| _ = cluster.run_ok(host, &["serve", "daemon", "--shutdown"]);
    let by_signal = |host| cluster.signal(host, Signal::TERM);
    let mut signals = String::new();
    for shut_down in [&by_command as &(dyn Fn(usize) + Sync), &by_signal] {
        cluster.wait_for_primary_and_backup();
        counter.check(0);
        std::thread::scope(|scope| {
            for host in 0..3 {
                _ = scope.spawn(move || shut_down(host));
            }
        });
        for host in 0..3 {
            cluster.restart(host);
        }
        counter.check(0);
        signals += "2 ";
        assert_eq!(counter.session(0).request("cat /data/stop").as_ref(), Some(&signals));
    }
}

#[test]
fn backup_leaves_a_host_whose_disk_probe_fails() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let probe = cluster.host_dir(backup).join("probe");
    let block_probe = || std::fs::remove_file(&probe).and_then(|()| std::fs::create_dir(&probe));
    eventually("the probe cannot write", || block_probe().ok());
    let hosts = || cluster.run_ok(primary, &["cluster", "hosts"]);
    eventually("the host is faulty", || hosts().contains("faulty").then_some(()));
    assert!(cluster.run(primary, &["doctor"]).is_err());
    eventually("the backup moves", || (cluster.wait_for_primary_and_backup()[1] != backup).then_some(()));
    counter.check(primary);

    // Without the probe, nothing is known against the disk.
    cluster.run_ok(backup, &["cluster", "set", "--disk-probe-interval", "0s"]);
    eventually("the host is sound", || (!hosts().contains("faulty") && !hosts().contains("down")).then_some(()));
    cluster.run_ok(backup, &["serve", "daemon", "--stop"]);
}

#[test]
fn apply_restarts_only_if_it_must_and_keeps_the_data() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "-e COLOR=red --min-healthy-time 0s");
    let port = free_port();
    let apply = |flags: &str| cluster.run_ok(2, &Vec::from_iter(format!("apply --name vm {flags}").split_whitespace()));
    let mut session = counter.session(0);
    counter.check(0);
    assert_eq!(apply(""), "vm: unchanged\n");
    assert!(apply("--dry-run -m 1G").contains("memory: \"2G\" -> \"1G\" (restart)"));
    assert!(!apply(&format!("-p {}:7000 -p {port}:7000 --backups 2", counter.port)).contains("restart"));
    assert_eq!(cluster.info(0).backups.len(), 2);
    Session::open(1, port).check();
    session.check();

    let difference = apply("-m 1G -e COLOR=green");
    assert!(difference.contains("env.COLOR") && !difference.contains("green"), "{difference}");
    assert_eq!(counter.session(0).request("env COLOR").as_deref(), Some("green"));
    assert!(counter.session(0).request("cat /proc/meminfo").is_some_and(|line| line.ends_with(" 1048576 kB")));
    counter.check(0);

    let root = cluster.directory().join("root");
    let program = path_in(cluster.directory(), "service");
    let script = r#"mkdir "$0" && cp --parents -L "$1" $(ldd "$1" | grep -o '/[^ ]*') "$0" && echo 2 > "$0/version""#;
    assert!(std::process::Command::new("sh").args(["-c", script]).arg(&root).arg(program).status().unwrap().success());
    apply(&format!("--backups 1 --rootfs {}", root.display()));
    std::fs::remove_dir_all(root).unwrap();
    cluster.signal(2, Signal::KILL);
    cluster.wait_for_primary_and_backup();
    cluster.run_ok(0, &["switchover", "vm"]);
    cluster.run_ok(0, &["restart", "vm"]);
    assert_eq!(counter.session(0).request("cat /version").as_deref(), Some("2"));
    counter.check(0);
}

/// All regular files below `directory`.
fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_file() { vec![path] } else { files(&path) }).collect()
}

#[test]
fn secrets_reach_every_replica_and_no_other_reader() {
    let cluster = Cluster::start(3);
    let [env, token] = ["env", "token"].map(|name| path_in(cluster.directory(), name));
    std::fs::write(&env, "PASSWORD=first-secret\n").and_then(|()| std::fs::write(&token, "second-secret\n")).unwrap();
    let mut counter = Counter::start(&cluster, &format!("--env-file {env} --secret {token} --min-healthy-time 0s"));
    for file in [env, token].iter() {
        std::fs::remove_file(file).unwrap();
    }
    cluster.run_ok(0, &["migrate", "vm", "--to", "host3"]);
    cluster.run_ok(0, &["restart", "vm"]);
    counter.check(0);
    assert_eq!(counter.session(0).request("env PASSWORD").as_deref(), Some("first-secret"));
    assert_eq!(counter.session(0).request("cat /run/secrets/token").as_deref(), Some("second-secret"));
    assert!(
        !(cluster.run_ok(0, &["--json", "ls"]) + &cluster.run_ok(0, &["--json", "start", "vm"])).contains("-secret")
    );
    for file in files(&cluster.directory().join("store")) {
        assert!(!String::from_utf8_lossy(&std::fs::read(&file).unwrap_or_default()).contains("-secret"), "{file:?}");
    }
    let is_readable = |file: &PathBuf| file.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o077 != 0);
    let workload_files = (0..3).flat_map(|host| files(&cluster.host_dir(host).join("workloads")));
    let volume_files = (0..3).flat_map(|host| files(&cluster.host_dir(host).join("volumes")));
    let all = workload_files
        .chain(volume_files)
        .chain([cluster.directory().join("data.img"), cluster.host_dir(1).join("record.key")]);
    assert_eq!(Vec::from_iter(all.filter(is_readable)), [] as [PathBuf; 0]);

    // The name of a changed secret shows nothing of its digest, and the same change restores a file that was lost.
    let token = path_in(cluster.directory(), "token");
    let secrets = || {
        let all = (0..3).flat_map(|host| files(&cluster.host_dir(host).join("workloads")));
        Vec::from_iter(all.filter(|file| file.to_string_lossy().contains("secret0.")))
    };
    std::fs::write(&token, "swordfish").unwrap();
    let apply = |host| cluster.run_ok(host, &["apply", "--name", "vm", "--secret", &token]);
    apply(0);
    let [primary, _] = cluster.wait_for_primary_and_backup();
    assert!(!cluster.run_ok(0, &["--json", "ls"]).contains("b9f195c5cc7ef6af"));
    cluster.run_ok(0, &["stop", "vm"]);
    eventually("all hosts have the secret", || (secrets().len() == 3).then_some(()));
    for file in secrets().iter() {
        std::fs::remove_file(file).unwrap();
    }
    apply(primary);
    cluster.run_ok(primary, &["start", "vm"]);
    assert_eq!(counter.session(0).request("cat /run/secrets/token").as_deref(), Some("swordfish"));
}

#[test]
fn status_and_doctor_report_a_store_that_could_decide_no_failover() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "");
    run_service(&cluster, 1, "alone", "--no-protect");
    let (status, report) = exit_status(&cluster, 0, &["doctor"]);
    assert!(status == Some(0) && report.contains("the loss of host2 stops alone"), "{report}");
    assert_eq!(exit_status(&cluster, 0, &["status", "alone"]).0, Some(0));

    cluster.store().set_available(false).unwrap();
    counter.wait_for(0, State::Degraded, "store");
    assert_eq!(exit_status(&cluster, 0, &["status", "vm"]).0, Some(3));
    let (status, report) = exit_status(&cluster, 0, &["doctor"]);
    assert!(status == Some(3) && report.contains("no failover can be decided"), "{report}");
    counter.check(0);
    cluster.store().set_available(true).unwrap();
    cluster.wait_for_primary_and_backup();
}

#[test]
fn two_backups_survive_the_loss_of_two_hosts_at_once() {
    let cluster = Cluster::start(4);
    let mut counter = Counter::start(&cluster, "--backups 2");
    let info = cluster.wait_protected("vm").expect("the workload becomes protected");
    let index = |host| cluster.host_index(host).expect("the host is a cluster member");
    let [primary, first, second] = [info.primary.as_ref(), info.backups.first(), info.backups.get(1)].map(index);
    let mut session = counter.session(second);
    session.check();
    counter.check(second);
    power_off(&cluster, &[primary, first]);
    session.check();
    counter.check(second);
    counter.wait_for(second, State::Degraded, "1 of 2 backups");
    cluster.restart(primary);
    assert_eq!(cluster.wait_for_primary_and_backup()[0], second);
    session.check();
}

#[test]
fn vm_with_two_backups_is_restarted_when_its_health_check_fails() {
    let cluster = Cluster::start(3);
    // The embedded guest has no TCP, so both checks fail.
    let flags = "--backups 2 --stop-timeout 0s --auto-revert false --health-tcp 80 --health-interval 100ms \
        --health-timeout 100ms --health-retries 2 --health-start-period 1h";
    let run = ["run", "-d", "--name", "vm"].into_iter().chain(flags.split_whitespace()).chain(TINY_VM);
    cluster.run_ok(0, &Vec::from_iter(run));
    let is_not_ready = |info: &WorkloadInfo| info.diagnosis.cause.contains("has not passed yet");
    let info = eventually("the failure is reported", || Some(cluster.info(0)).filter(is_not_ready));
    assert_eq!((info.backups.len(), info.diagnosis.state, info.restarts), (2, State::Degraded, 0));
    cluster.run_ok(1, &["apply", "--no-wait", "--name", "vm", "--health-http", "80", "--health-start-period", "0s"]);
    let run = eventually("the workload has been restarted", || cluster.info(2).runs.pop());
    assert!(run.cause.contains("port 80"), "{run:?}");
}

#[test]
fn workload_without_data_starts_and_restarts_while_its_last_host_is_down() {
    let cluster = Cluster::start(3);
    let port = free_port();
    run_service(&cluster, 0, "vm", &format!("-p {port}:7000"));
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    cluster.run_ok(0, &["pause", "vm"]);
    eventually("the pause is reported", || (cluster.info(0).diagnosis.state == State::Degraded).then_some(()));
    cluster.run_ok(0, &["stop", "vm"]);
    cluster.signal(primary, Signal::KILL);
    cluster.run_ok(backup, &["start", "--no-wait", "vm"]);
    let [survivor, last] = cluster.wait_for_primary_and_backup();
    cluster.signal(last, Signal::KILL);
    eventually("it has no backup", || (cluster.info(survivor).diagnosis.state == State::Unprotected).then_some(()));
    cluster.run_ok(survivor, &["restart", "--no-wait", "vm"]);
    eventually("it runs again", || {
        Some(cluster.info(survivor)).filter(|info| info.runs.len() == 2 && info.diagnosis.state == State::Unprotected)
    });
}
