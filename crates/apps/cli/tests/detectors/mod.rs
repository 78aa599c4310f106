//! The detectors on unprepared guests of both kinds, the actions of `watch`, and the views of a native workload.

mod native;
mod vm;

use crate::common::*;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

const LOADS: &str = include_str!("loads.sh");
/// Apart from the first, a slow host can cause the ignored findings.
const WATCH_TABLE: &str = "[watch]\ninterval = '500ms'\n\
    ignore = ['deadlock=itself', 'slow-responses', 'stale-view', 'performance', 'starved', 'hung-task']\n";
/// The kind of each finding that [`LOADS`] must cause, and a part of its message.
const EXPECTED: [(&str, &str); 15] = [
    ("restart-loop", "port 83"),
    ("service-gone", "port 81"),
    ("service-gone", "port 82"),
    ("deadlock", "2 threads of deadlock"),
    ("deadlock", "2 threads of rwlocks"),
    ("deadlock", "3 threads of readers"),
    ("deadlock", "with the process processes"),
    ("deadlock", "with the process robust"),
    ("injected-code", "shellcode"),
    ("program-fault", "crashed"),
    ("unanswered-requests", "port 84"),
    ("unanswered-requests", "port 85"),
    ("unread-requests", "port 86"),
    ("remote-shell", "reverse shell connected to 127.0.0.1:86"),
    ("deleted-program", "unlink"),
];

fn compile_faults(compiler: &str, flags: &[&str], to: &Path) {
    let status = Command::new(compiler)
        .args(flags)
        .args(["-w", "-pthread", &format!("{GUEST_SOURCES}/faults.c"), "-o"])
        .arg(to)
        .status();
    assert!(status.expect("run the compiler").success());
}

/// Starts `watch`, and waits for its first check.
fn start_watcher(dir: &Path, instance: &str, flags: &[&str]) -> Process {
    let watcher = spawn(
        dir,
        &format!("{instance}-watcher"),
        &[],
        &strings(&[&["observe", instance, "watch", "--json"], flags].concat()),
    );
    wait_for(dir, instance, "it is watched", |status| status.findings.is_some() && status.findings_age_ms.is_some());
    watcher
}

fn findings(watcher: &Process) -> Vec<Value> {
    watcher
        .log()
        .lines()
        .filter_map(|line| Some(serde_json::from_str::<Value>(line).ok()?.get("finding")?.clone()))
        .collect()
}

fn is_finding(finding: &Value, (kind, text): (&str, &str)) -> bool {
    finding["kind"] == kind && finding["message"].to_string().contains(text)
}

fn wait_for_finding(watcher: &Process, expected: (&str, &str)) -> Value {
    eventually(&format!("{expected:?} is found"), || findings(watcher).into_iter().find(|it| is_finding(it, expected)))
}

fn observe(dir: &Path, target: &str, view: &[&str]) -> Value {
    serde_json::from_str(&run_ok(dir, &[&["observe", "--json", target], view].concat())).expect("parse the JSON")
}

/// Runs `/loads` with `shell`, and checks that `instance` shows exactly the expected findings.
fn check_loads(dir: &Path, instance: &str, mut shell: impl FnMut(&str)) {
    let watcher = start_watcher(dir, instance, &[]);
    shell("/bin/sh /loads");
    // Four starts of one server take longer than the others need to count as services.
    wait_for_finding(&watcher, EXPECTED[0]);
    shell("for name in orphan wrapped; do read pid < /$name.pid; kill -9 $pid; done");
    for expected in EXPECTED {
        assert!(wait_for_finding(&watcher, expected)["age_ms"].is_u64());
    }
    let checked = observe(dir, instance, &["check"]);
    for finding in findings(&watcher).iter().chain(checked.as_array().expect("the findings are an array")) {
        assert!(EXPECTED.iter().any(|expected| is_finding(finding, *expected)), "a false alarm: {finding}");
    }
    let processes = run_ok(dir, &["observe", instance, "ps"]);
    for load in
        ["itself", "jit", "long-hold", "long-read", "timed-locks", "idle-pool", "prefork", "long-poll", "/script"]
    {
        assert!(processes.contains(load), "{load} does not run: {processes}");
    }
}
