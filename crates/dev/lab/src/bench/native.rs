//! Runs the built-in workloads directly on the host, compiled from the same source.

use super::Plan;
use super::console::BootResult;
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

/// Source of the workloads. Supports Linux on x86-64, aarch64 and RISC-V.
pub const SOURCE: &str = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/workloads/workloads.c"));
/// The flags of `guests/workloads/build.sh`, without the RISC-V specific ones.
const CFLAGS: [&str; 9] = [
    "-O2",
    "-ffreestanding",
    "-nostdlib",
    "-static",
    "-fno-builtin",
    "-fno-stack-protector",
    "-fno-tree-loop-distribute-patterns",
    "-ffp-contract=off",
    "-fno-math-errno",
];

/// Returns whether the host has a C compiler and a supported architecture.
pub fn is_supported() -> bool {
    cfg!(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))
        && Command::new("cc").arg("--version").output().is_ok_and(|output| output.status.success())
}

/// Builds and runs the built-in workloads.
pub fn measure(plan: &Plan) -> Result<BootResult> {
    let directory = tempfile::tempdir().context("cannot create a working directory")?;
    let program = directory.path().join("workloads");
    build(directory.path(), &program)?;
    let mut boot_result = BootResult::default();
    for workload in plan.workloads.iter().filter(|w| w.is_built_in()) {
        for iteration in 0..=plan.repeats {
            let started = Instant::now();
            let output = Command::new(&program).arg(workload.name).output()?;
            let seconds = started.elapsed().as_secs_f64();
            let result = String::from_utf8_lossy(&output.stdout).trim().to_owned();
            boot_result.record_run(workload.name, iteration, u32::from(!output.status.success()), result, seconds);
        }
    }
    Ok(boot_result)
}

pub fn build(directory: &Path, program: &Path) -> Result<()> {
    let source = directory.join("workloads.c");
    std::fs::write(&source, SOURCE)?;
    let output = Command::new("cc").args(CFLAGS).arg(&source).args(["-lgcc", "-o"]).arg(program).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot compile the workloads for this host:\n{stderr}");
    Ok(())
}
