//! A VM that survives many rounds on three hosts. It gets a new backup after each fault, and its clients keep
//! their connections.
//!
//! `round` injects the faults and checks the results.

use super::clients::{ClientConnections, wait_ready};
use super::hosts::{Hosts, Setup};
use super::plan::{JoinFault, Plan};
use super::round::{Ending, Outcome, Round, RunContext, sleep_ms};
use super::watch::SplitBrainMonitor;
use super::wire::Cut;
use anyhow::{Context, Result};
use pollux_api::describe;
use rustix::process::Signal;
use std::path::Path;
use std::time::{Duration, Instant};

/// Time allowed for reprotection, which may need a full disk comparison.
const PROTECTED_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time from the start of a join to its fault.
const JOIN_FAULT_DELAY_MS: u64 = 200;
const POLL_INTERVAL_MS: u64 = 10;

/// The VM, its hosts and its clients.
pub struct LongLivedVm<'a> {
    hosts: Hosts<'a>,
    watch: SplitBrainMonitor,
    /// `None` after a connection has broken.
    connections: Option<ClientConnections>,
}

impl<'a> LongLivedVm<'a> {
    /// Boots the VM in `directory`.
    pub fn boot(setup: &Setup<'a>, directory: &Path, boot_timeout: Duration) -> Result<Self> {
        if let Some(network) = setup.network {
            network.clear();
            (0..setup.hosts).try_for_each(|host| network.set_service_link(host, true))?;
        }
        let hosts = Hosts::start(setup, directory)?;
        wait_ready(hosts.service(), boot_timeout, || hosts.ensure_running()).context("the guest did not start")?;
        let watch = SplitBrainMonitor::start(directory, hosts.stats())?;
        let connections = Some(ClientConnections::open(hosts.service())?);
        Ok(Self { hosts, watch, connections })
    }

    /// Runs one round. Must not be called after a failed round.
    pub fn run_round(&mut self, plan: &Plan, rules: RunContext<'_>) -> Result<Outcome> {
        let connections = self.connections.take().context("a client has lost its connection")?;
        let mut round = Round::start(plan, rules, &mut self.hosts, &self.watch, connections)?;
        round.inject_faults()?;
        if let Err(error) = round.reprotect() {
            round.outcome.faults.push(format!("cannot restart a host: {}", describe(&error)));
        }
        let (outcome, connections) = round.finish();
        self.connections = connections;
        Ok(outcome)
    }
}

impl Round<'_, '_> {
    /// Clears all faults and waits until the VM has a backup again.
    fn reprotect(&mut self) -> Result<()> {
        let since_ns = match self.outcome.ending {
            Ending::Failover | Ending::Alone => {
                self.inject_join_fault()?;
                self.started_ns
            }
            Ending::Whole => 0,
            Ending::Double | Ending::Wrong => return Ok(()),
        };
        self.hosts.recover_all()?;
        let started = Instant::now();
        while !self.clients.any_exited() {
            if let Some(primary) = self.hosts.find_pair(since_ns) {
                if since_ns > 0 {
                    let ms = |ns: u64| ns as f64 / 1e6;
                    self.outcome.protected_ms = Some(ms(primary.timeline.joined_ns.saturating_sub(self.fault_ns)));
                    self.outcome.pause_ms = Some(ms(primary.copy.pause.max_ns));
                }
                return Ok(());
            }
            if started.elapsed() > PROTECTED_TIMEOUT {
                let reason = format!("the VM was not protected again within {PROTECTED_TIMEOUT:?}");
                self.outcome.faults.push(reason);
                return Ok(());
            }
            self.hosts.restart_exited()?;
            self.hosts.start_join();
            sleep_ms(POLL_INTERVAL_MS);
        }
        Ok(())
    }

    /// Starts a join and injects the plan's fault into the new backup, if the plan has one.
    fn inject_join_fault(&mut self) -> Result<()> {
        let Some(fault) = self.plan.join_fault else { return Ok(()) };
        let Some(joiner) = self.hosts.start_join() else { return Ok(()) };
        // The fault hits at different stages of the copy, and at the same one when a round is repeated.
        sleep_ms(self.plan.before_ms % JOIN_FAULT_DELAY_MS);
        match fault {
            JoinFault::Kill => self.hosts.signal_host(joiner, Signal::KILL)?,
            JoinFault::Stop { ms } => {
                self.hosts.signal_host(joiner, Signal::STOP)?;
                sleep_ms(ms);
                self.hosts.signal_host(joiner, Signal::CONT)?;
            }
            JoinFault::Cut { ms } => {
                let Some(network) = self.hosts.network() else { return Ok(()) };
                network.set_conditions(joiner, |conditions| conditions.cut = Cut::BOTH);
                sleep_ms(ms);
                network.set_conditions(joiner, |conditions| conditions.cut = Cut::NONE);
            }
        }
        self.outcome.injected.push(fault.name());
        Ok(())
    }
}
