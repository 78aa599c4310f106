//! Tests the command line of `pollux-lab` with real processes.

use std::fs;
use std::process::Command;

const LAB_BINARY: &str = env!("CARGO_BIN_EXE_pollux-lab");

fn assert_rejected(pollux: &str, args: &[&str], expected: &[&str]) {
    let output = Command::new(LAB_BINARY)
        .args(args)
        .env("POLLUX", pollux)
        .current_dir(env!("CARGO_TARGET_TMPDIR"))
        .output()
        .expect("run pollux-lab");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(matches!(output.status.code(), Some(1 | 2)), "{args:?}: {output:?}");
    assert!(expected.iter().all(|text| stderr.contains(text)), "{args:?}: {stderr}");
}

#[test]
fn invalid_benchmark_is_rejected_early() {
    let check_rejected = |args: &[&str], expected: &[&str]| assert_rejected("/bin/sh", args, expected);
    check_rejected(&["bench", "vm", "--only", "quake"], &["quake", "integer", "redis"]);
    check_rejected(&["bench", "vm", "--engines", "bochs"], &["bochs", "protected"]);
    check_rejected(&["bench", "vm", "--rounds", "0"], &["--rounds", "1..=1000"]);
    check_rejected(&["bench", "vm", "--only", "redis", "--kernel", "x"], &["built-in workload", "integer"]);
}

#[test]
fn only_simulate_runs_without_pollux_binary() {
    assert_rejected("/missing/pollux", &["chaos"], &["/missing/pollux", "--pollux"]);
    let args = ["simulate", "--seeds", "1", "--machine", "model", "--pollux", "/missing/pollux"];
    let output = Command::new(LAB_BINARY).args(args).output().expect("run pollux-lab");
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "needs a Debian image and the pollux binary (cargo build)"]
fn soak_built_in_benchmark_writes_reports() {
    let image = pollux_demo::guest_files::DebianSource::default().build_with_redis().expect("build the Debian image");
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let out = directory.path().join("out");
    let args = ["bench", "vm", "--rounds", "1", "--repeats", "1", "--only", "calls,fork", "--json"];
    let output = Command::new(LAB_BINARY)
        .args(args)
        .args(["--engines", "pollux,protected", "--kernel"])
        .arg(&image.kernel)
        .arg("--out")
        .arg(&out)
        .output()
        .expect("run pollux-lab");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("parse the JSON report");
    for (row, name) in ["boot", "calls", "fork"].iter().enumerate() {
        assert_eq!(report["rows"][row]["name"], *name);
        for system in ["pollux", "protected"] {
            assert!(report["rows"][row]["median_s"][system].as_f64().is_some_and(|s| s > 0.0), "{report}");
        }
    }
    for name in ["bench.json", "bench.md", "bench.svg"] {
        assert!(fs::metadata(out.join(name)).is_ok_and(|meta| meta.len() > 0), "{name}");
    }
}
