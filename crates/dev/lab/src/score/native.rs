//! Runs one fault or harmless load in a new native workload, in real time, under `pollux observe watch`.

use super::faults::{Fault, SHELL_FUNCTIONS};
use super::guest::{FAULTS_SOURCE, SCRIPT_PACKAGES};
use super::round::{BASELINE_S, Outcome, SCAN_AFTER_DETECTION_S};
use anyhow::{Context, Result, ensure};
use pollux_demo::guest_files::DebianSource;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const INIT: &str = "redis-server --save '' & echo $! > /redis.pid; sleep inf & wait";
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The root file system, and an overlay with the fault programs.
pub struct NativeImage(PathBuf, TempDir);

pub fn prepare(debian: &DebianSource) -> Result<NativeImage> {
    let root = debian.build_rootfs(&[&SCRIPT_PACKAGES[..], &["dash"]].concat(), &[])?;
    let overlay = tempfile::tempdir()?;
    fs::write(overlay.path().join("faults.c"), FAULTS_SOURCE)?;
    let status =
        Command::new("cc").args(["-O1", "-pthread", "faults.c", "-o", "faults"]).current_dir(&overlay).status();
    ensure!(status.context("cannot run cc")?.success(), "cannot build the fault programs");
    Ok(NativeImage(root, overlay))
}

/// A workload and its observer, which are killed on drop.
struct Watched {
    directory: TempDir,
    processes: Vec<Child>,
}

impl Drop for Watched {
    fn drop(&mut self) {
        for process in self.processes.iter_mut() {
            _ = process.kill().and_then(|()| process.wait());
        }
    }
}

impl Watched {
    fn command(&self, args: &[&str]) -> Result<Command> {
        let mut command = Command::new(pollux_demo::processes::binary()?);
        let directory = self.directory.path();
        command
            .args(args)
            .env("POLLUX_RUN_DIR", directory)
            .env("POLLUX_HOST_DIR", directory.join("host"))
            .stdin(Stdio::null());
        Ok(command)
    }

    fn start(NativeImage(root, overlay): &NativeImage) -> Result<Self> {
        let mut this = Self { directory: tempfile::tempdir()?, processes: Vec::new() };
        let started = Instant::now();
        let mut run = this.command(&["run", "--name=vm", "--memory=512M", "--console=none", "--rootfs"])?;
        this.processes
            .push(run.args([root, Path::new("--overlay"), overlay.path()]).args(["--", "bash", "-c", INIT]).spawn()?);
        while let Err(error) = this.shell("redis-cli ping") {
            ensure!(started.elapsed() < START_TIMEOUT, error);
            std::thread::sleep(POLL_INTERVAL);
        }
        let output = fs::File::create(this.directory.path().join("findings"))?;
        this.processes.push(this.command(&["observe", "vm", "watch", "--json"])?.stdout(output).spawn()?);
        std::thread::sleep(Duration::from_secs(BASELINE_S));
        Ok(this)
    }

    fn shell(&self, script: &str) -> Result<()> {
        let line = format!("F=; R=$(< /redis.pid); {SHELL_FUNCTIONS}; ({script}) &> /log || {{ cat /log; exit 1; }}");
        let output = self.command(&["exec", "vm", "bash", "-c", &line])?.output()?;
        ensure!(output.status.success(), "`{script}` failed in the guest: {output:?}");
        Ok(())
    }

    /// Returns the findings so far whose kind `is_wanted`.
    fn findings(&mut self, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<String>> {
        let is_running = self.processes.iter_mut().all(|process| matches!(process.try_wait(), Ok(None)));
        ensure!(is_running, "the workload or its observer has exited");
        let text = fs::read_to_string(self.directory.path().join("findings"))?;
        let events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let wanted =
            events.filter(|it| it["event"] == "found" && it["finding"]["kind"].as_str().is_some_and(&is_wanted));
        Ok(wanted.map(|event| event["finding"].to_string()).collect())
    }
}

/// Injects a fault and waits until it is detected.
pub fn run(image: &NativeImage, fault: &Fault, timeout_s: u64) -> Result<Outcome> {
    let mut guest = Watched::start(image)?;
    let mut false_findings = guest.findings(|_| true)?;
    let mut detected_s = None;
    let started = Instant::now();
    guest.shell(&format!("({}) &", fault.script))?;
    while detected_s.is_none() && started.elapsed().as_secs() < timeout_s {
        std::thread::sleep(POLL_INTERVAL);
        detected_s =
            guest.findings(|kind| fault.expected.contains(&kind))?.first().map(|_| started.elapsed().as_secs_f64());
    }
    std::thread::sleep(Duration::from_secs(SCAN_AFTER_DETECTION_S));
    false_findings.extend(guest.findings(|kind| !fault.expected.contains(&kind) && !fault.tolerated.contains(&kind))?);
    Ok(Outcome { detected_s, false_findings, ..Outcome::default() })
}

/// Runs a harmless load. Every finding is a false alarm.
pub fn run_harmless(image: &NativeImage, script: &str) -> Result<Outcome> {
    let mut guest = Watched::start(image)?;
    guest.shell(script)?;
    Ok(Outcome { false_findings: guest.findings(|_| true)?, ..Outcome::default() })
}
