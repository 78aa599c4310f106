//! Self-checking C programs for the syscall interface. Each must pass under Pollux and on the host's kernel.
//!
//! Every `*.c` file in this directory is one program; `test.h` explains how to write a test. `POLLUX_ABI=NAME` runs only
//! the files whose names start with NAME.

use crate::common::{HostConfig, command, strings};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Compiles each program, and fails with the output of those that fail. `run` returns success and the output.
fn for_each_program(run: impl Fn(&Path, &Path) -> (bool, String)) {
    let prefix = std::env::var("POLLUX_ABI").unwrap_or_default();
    let entries = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/abi")).expect("list the programs");
    let is_selected = |name: &str| name.starts_with(&prefix) && name.ends_with(".c");
    let entries = entries.flatten().filter(|entry| is_selected(&entry.file_name().to_string_lossy()));
    let sources: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    assert!(!sources.is_empty(), "no program starts with {prefix:?}");
    let mut failures = String::new();
    for source in sources {
        let dir = tempfile::tempdir().expect("create a directory");
        let program = dir.path().join("test");
        let mut cc = Command::new("cc");
        let compiled = cc.args(["-O1", "-pthread", "-o"]).arg(&program).arg(&source).output().expect("run cc");
        assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
        let (has_succeeded, text) = run(dir.path(), &program);
        if !has_succeeded || !text.contains("all passed") {
            failures += &format!("{}: {text}\n", source.display());
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

/// Runs the command that `runner` builds for each program.
fn run_all(runner: impl Fn(&Path, &Path) -> Command) {
    for_each_program(|dir, program| {
        let output = runner(dir, program).output().expect("run the program");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.success(), format!("{}\n{text}", output.status))
    });
}

#[test]
fn programs_pass_under_pollux() {
    run_all(|dir, program| {
        let mut pollux = command(dir);
        pollux.args(["run", "--memory", "512M", "--"]).arg(program);
        pollux
    });
}

/// The backup exits with the program's status only if it has replayed the whole log and produced the same outputs.
#[test]
fn programs_pass_with_a_backup() {
    for_each_program(|dir, program| {
        let flags = |console: &str| {
            let console = format!("file={}", dir.join(console).display());
            strings(&["--memory=512M", "--console", &console, "--", &program.display().to_string()])
        };
        let (mut backup, listen) = HostConfig::default().start_backup(dir, "backup", &flags("backup.console"));
        let mut primary = HostConfig::default().start_primary(dir, &listen, &flags("console"));
        let statuses = [&mut primary, &mut backup].map(|process| process.wait(Duration::from_secs(600)));
        let has_succeeded = statuses.iter().all(|status| status.is_some_and(|status| status.success()));
        let output = std::fs::read_to_string(dir.join("console")).unwrap_or_default();
        (has_succeeded, format!("{statuses:?}\n{output}\n{}\n{}", primary.log(), backup.log()))
    });
}

/// Shows that the programs expect what Linux does.
#[test]
#[ignore = "needs root"]
fn programs_pass_on_the_host_kernel() {
    pollux_testing::require!(root);
    run_all(|_, program| {
        // The namespaces keep the host's files, ports, IPC objects and host name apart from the test's.
        let script = r#"exec 3< "$0"; ip link set lo up; mount -t tmpfs test /tmp; cp /proc/self/fd/3 /tmp/test
            mount -t sysfs test /sys; ip -6 route add local ff00::/8 dev lo
            echo 0 2147483647 > /proc/sys/net/ipv4/ping_group_range
            chmod 755 /tmp/test; exec /tmp/test 3<&-"#;
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--net", "--ipc", "--uts", "sh", "-ec", script]).arg(program);
        unshare.stdin(std::process::Stdio::null());
        unshare
    });
}
