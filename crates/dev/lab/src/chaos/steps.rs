//! Runs the commands of a procedure as a user would, while a host loses power and returns.
//!
//! The user repeats a command that has failed, on any host that is on, and never accepts a loss of data.

use super::Chaos;
use super::round::Target;
use crate::process::Process;
use anyhow::{Context, Result, ensure};
use pollux_api::{ErrorCode, State};
use pollux_testbed::LocalCluster;
use std::fs::{self, File};
use std::process::Stdio;
use std::time::{Duration, Instant};

/// How long a command may take, with all its repetitions.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(180);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The longest times from the start of a command to the loss of power. Some commands take only the shorter one.
const MAX_OUTAGE_DELAYS_MS: [u64; 2] = [300, 2000];
/// The longest time without power. The other hosts notice it after three seconds.
const MAX_OUTAGE_MS: u64 = 12_000;

/// One command of a procedure.
pub struct Step {
    /// The first arguments, for the log.
    line: String,
    args: Vec<String>,
    /// Where it runs, if that matters.
    host: Option<usize>,
    /// The error of a repetition which shows that an earlier attempt has had its effect.
    done_code: Option<ErrorCode>,
    allows_recovery: bool,
}

impl Step {
    pub fn new(line: &str) -> Self {
        let args = line.split(' ').map(String::from).collect();
        Self { line: line.into(), args, host: None, done_code: None, allows_recovery: false }
    }

    pub fn with_args(mut self, args: &[String]) -> Self {
        self.args.extend_from_slice(args);
        self
    }

    pub fn on_host(self, host: usize) -> Self {
        Self { host: Some(host), ..self }
    }

    pub fn done_if(self, code: ErrorCode) -> Self {
        Self { done_code: Some(code), ..self }
    }

    /// The command starts the workload, so the user may do that with `pollux cluster recover` if it is down.
    pub fn with_recovery(self) -> Self {
        Self { allows_recovery: true, ..self }
    }

    /// The command without its arguments, such as `volume rm`.
    fn name(&self) -> String {
        let has_subcommand = matches!(self.args[0].as_str(), "volume" | "cluster");
        if has_subcommand { self.args[..2].join(" ") } else { self.args[0].clone() }
    }
}

/// The loss of power of the target's host.
#[derive(Clone, Copy)]
enum Outage {
    None,
    StartsAt(Instant),
    EndsAt(Instant),
    /// The host has power, and its daemon does not run yet.
    Booting,
}

impl Chaos<'_> {
    /// Runs each step until it succeeds. With `loses_host`, the target's host loses power after the start of a random
    /// one, and has power again when this returns.
    pub(super) fn run_steps(&mut self, steps: &[Step], target: &Target, loses_host: bool) -> Result<()> {
        let interrupted = self.choose(steps.len());
        let mut outage = Outage::None;
        for (index, step) in steps.iter().enumerate() {
            if loses_host && index == interrupted {
                let max_delay_ms = self.random.pick(&MAX_OUTAGE_DELAYS_MS);
                outage = Outage::StartsAt(Instant::now() + Duration::from_millis(self.random.below(max_delay_ms)));
            }
            self.run_step(step, target, &mut outage).with_context(|| format!("cannot run `pollux {}`", step.line))?;
            self.statistics.count_command(&step.name());
        }
        while !matches!(outage, Outage::None | Outage::Booting) {
            self.advance_outage(&mut outage, target.host)?;
        }
        Ok(())
    }

    fn run_step(&mut self, step: &Step, target: &Target, outage: &mut Outage) -> Result<()> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        let mut is_repeated = false;
        while let Some(error) = self.attempt(step, target, outage, deadline)? {
            tracing::info!("    {}", error.replace('\n', "; "));
            if is_repeated && step.done_code.is_some_and(|code| error.contains(&format!("error[{code}]"))) {
                break;
            }
            if step.allows_recovery {
                self.recover_without_loss(target);
            }
            let retry_at = Instant::now() + RETRY_DELAY;
            ensure!(retry_at < deadline, "{error}");
            while Instant::now() < retry_at {
                self.advance_outage(outage, target.host)?;
            }
            is_repeated = true;
            self.statistics.repeated_commands += 1;
        }
        Ok(())
    }

    /// Runs a command once, and returns its error output if it has failed.
    fn attempt(
        &mut self,
        step: &Step,
        target: &Target,
        outage: &mut Outage,
        deadline: Instant,
    ) -> Result<Option<String>> {
        let testbed = &self.deployment.testbed;
        let host = step.host.unwrap_or_else(|| self.choose_running_host());
        tracing::info!("  {}: pollux {}", LocalCluster::host_name(host), step.line);
        let log = testbed.directory().join("command.log");
        let mut command = testbed.command(host);
        command.args(&step.args).stdout(Stdio::null()).stderr(File::create(&log)?);
        let mut process = Process::spawn(&mut command)?;
        while process.is_running() {
            ensure!(Instant::now() < deadline, "it has not ended within {STEP_TIMEOUT:?}");
            self.advance_outage(outage, target.host)?;
        }
        let status = process.0.wait()?;
        if status.success() {
            return Ok(None);
        }
        let output = fs::read_to_string(&log)?;
        ensure!(!output.contains("panicked at"), "{output}");
        Ok(Some(format!("{} ({status})", output.trim())))
    }

    fn choose_running_host(&mut self) -> usize {
        let testbed = &self.deployment.testbed;
        let hosts: Vec<_> = self.deployment.replica_hosts().filter(|host| testbed.is_on(*host)).collect();
        self.random.pick(&hosts)
    }

    /// Makes the change that is due, or else sleeps briefly.
    fn advance_outage(&mut self, outage: &mut Outage, host: usize) -> Result<()> {
        let testbed = &self.deployment.testbed;
        match *outage {
            Outage::StartsAt(at) if at <= Instant::now() => {
                let duration = Duration::from_millis(self.random.below(MAX_OUTAGE_MS));
                tracing::info!("  {} loses power for {duration:.1?}", LocalCluster::host_name(host));
                testbed.power_off(&[host])?;
                self.statistics.interrupted_procedures += 1;
                *outage = Outage::EndsAt(Instant::now() + duration);
            }
            Outage::EndsAt(at) if at <= Instant::now() => {
                testbed.power_on(host)?;
                *outage = Outage::Booting;
            }
            Outage::Booting => match testbed.start_daemon(host) {
                Ok(()) => *outage = Outage::None,
                Err(error) => tracing::debug!("the daemon is started again: {error}"),
            },
            _ => std::thread::sleep(POLL_INTERVAL),
        }
        Ok(())
    }

    /// Follows the hint of a workload that is down, if a copy is listed as losing nothing. The clients check that claim.
    fn recover_without_loss(&mut self, target: &Target) {
        let testbed = &self.deployment.testbed;
        let name = &self.deployment.clients[target.workload].name;
        let host = self.choose_running_host();
        let daemon = testbed.client(host).daemon();
        // The caller tries again if the daemon does not respond.
        let Ok(info) = daemon.workload(name) else { return };
        let has_hint = info.diagnosis.hint.is_some_and(|hint| hint.contains("cluster recover"));
        if info.diagnosis.state != State::Down || !has_hint {
            return;
        }
        let mut copies = daemon.copies(name).unwrap_or_default();
        copies.retain(|copy| copy.unusable.is_none() && copy.losses.is_empty());
        let Some(copy) = copies.first() else { return };
        tracing::warn!("  manual recovery from {}: {}", copy.host, info.diagnosis.cause);
        match testbed.run(host, &["cluster", "recover", name, "--no-wait", "--from", &copy.host.0]) {
            Ok(_) => self.statistics.manual_recoveries += 1,
            Err(error) => tracing::warn!("  {error}"),
        }
    }
}
