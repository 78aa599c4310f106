//! Successful work logs no warning, and a foreground run adds nothing to the program's output.

use crate::common::cluster::Cluster;
use crate::common::{Process, Signal, TINY_VM, command, path_in, run_ok, wait_for};
use pollux_api::spec::MachineKind;
use std::fs::{self, File};
use std::path::Path;

/// The lines at level WARN or ERROR in all log files below `dir`, each with its file.
fn warnings_below(dir: &Path, logs_read: &mut usize) -> Vec<String> {
    let mut warnings = Vec::new();
    for path in fs::read_dir(dir).expect("list the directory").flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            warnings.extend(warnings_below(&path, logs_read));
        } else if path.to_string_lossy().ends_with("log") {
            *logs_read += 1;
            let text = String::from_utf8_lossy(&fs::read(&path).expect("read the log")).into_owned();
            let lines = text.lines().filter(|line| line.contains(" WARN ") || line.contains(" ERROR "));
            warnings.extend(lines.map(|line| format!("{}: {line}", path.display())));
        }
    }
    warnings
}

fn routine_operations_log_no_warning(kind: MachineKind) {
    let cluster = Cluster::start(3);
    let mut service = cluster.run_workload(kind);
    let mut warnings = std::collections::BTreeSet::new();
    for args in ["switchover vm", "protect vm --strategy epoch", "unprotect vm", "protect vm", "stop --timeout 1s vm"] {
        service.check();
        let output = cluster.command(0).args(args.split(' ')).output().expect("run pollux");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && !stderr.contains("WARN"), "{args}: {output:?}");
        // A replica's log is removed with the replica, so the logs are read after every operation.
        let mut logs_read = 0;
        warnings.extend(warnings_below(cluster.directory(), &mut logs_read));
        assert!(logs_read > 4, "expected the logs of three daemons, a gateway and a replica");
    }
    assert!(warnings.is_empty(), "{warnings:#?}");
}

#[test]
fn routine_operations_on_a_vm_log_no_warning() {
    routine_operations_log_no_warning(MachineKind::Riscv);
}

#[test]
#[cfg(target_arch = "x86_64")]
fn routine_operations_on_a_native_workload_log_no_warning() {
    routine_operations_log_no_warning(MachineKind::Native);
}

#[test]
#[cfg(target_arch = "x86_64")]
fn foreground_program_prints_only_its_own_output() {
    let dir = tempfile::tempdir().expect("create a directory");
    let args = ["run", "--", "/bin/sh", "-c", "echo hello"];
    let output = command(dir.path()).env_remove("POLLUX_LOG").args(args).output().expect("run pollux");
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim_end(), "hello");
}

#[test]
fn foreground_vm_prints_no_log_line() {
    let dir = tempfile::tempdir().expect("create a directory");
    let log = path_in(dir.path(), "stderr");
    let dir = dir.path();
    let mut run = command(dir);
    run.env_remove("POLLUX_LOG").args(["run", "--name", "vm", "--console", "none"]).args(TINY_VM);
    let child = run.stderr(File::create(&log).expect("create the log")).spawn().expect("start pollux");
    let mut process = Process { child, log: log.into() };
    wait_for(dir, "vm", "the VM runs", |status| status.machine.icount > 0);
    run_ok(dir, &["status", "vm"]);
    process.signal(Signal::TERM);
    process.expect_exit(0);
    assert_eq!(process.log(), "");
}
