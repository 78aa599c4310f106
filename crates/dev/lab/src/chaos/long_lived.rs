//! Runs one VM through many rounds on three hosts. The VM gets a new backup after each fault, and its clients keep
//! their connections.
//!
//! The [`super::round`] module injects the faults and checks the results.

use super::clients::{ClientConnections, wait_ready};
use super::hosts::{Hosts, Setup};
use super::plan::{JoinFault, Plan};
use super::round::{Outcome, Round, RoundEnd, RunContext, sleep_ms};
use super::split_brain::SplitBrainMonitor;
use super::wire::Cut;
use anyhow::{Context, Result};
use pollux_api::describe;
use rustix::process::Signal;
use std::path::Path;
use std::time::{Duration, Instant};

/// Time allowed for adding a new backup, which may need a full disk comparison.
const REPROTECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time from the start of a new backup's initial sync (join) to the fault injected into it.
const JOIN_FAULT_DELAY_MS: u64 = 200;
const POLL_INTERVAL_MS: u64 = 10;

/// The VM, its hosts and its clients.
pub struct LongLivedVm<'a> {
    hosts: Hosts<'a>,
    split_brain_monitor: SplitBrainMonitor,
    /// `None` after a connection has broken.
    connections: Option<ClientConnections>,
}

impl<'a> LongLivedVm<'a> {
    /// Boots the VM in `directory`.
    pub fn boot(setup: &Setup<'a>, directory: &Path, boot_timeout: Duration) -> Result<Self> {
        if let Some(network) = setup.network {
            network.clear_link_faults();
            (0..setup.hosts).try_for_each(|host| network.set_client_link(host, true))?;
        }
        let hosts = Hosts::start(setup, directory)?;
        wait_ready(hosts.service_address(), boot_timeout, || hosts.ensure_running())
            .context("the guest did not start")?;
        let split_brain_monitor = SplitBrainMonitor::start(directory, hosts.stats())?;
        let connections = Some(ClientConnections::open(hosts.service_address())?);
        Ok(Self { hosts, split_brain_monitor, connections })
    }

    /// Runs one round. Must not be called after a failed round.
    pub fn run_round(&mut self, plan: &Plan, run_context: RunContext<'_>) -> Result<Outcome> {
        let connections = self.connections.take().context("a client has lost its connection")?;
        let mut round = Round::start(plan, run_context, &mut self.hosts, &self.split_brain_monitor, connections)?;
        round.inject_faults()?;
        if let Err(error) = round.reprotect() {
            round.outcome.failures.push(format!("cannot restart a host: {}", describe(&error)));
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
            RoundEnd::Failover | RoundEnd::PrimaryUnprotected => {
                self.inject_join_fault()?;
                self.started_ns
            }
            RoundEnd::PairIntact => 0,
            RoundEnd::DoubleFault | RoundEnd::Invalid => return Ok(()),
        };
        self.hosts.recover_all()?;
        let started = Instant::now();
        while !self.clients.any_exited() {
            if let Some(primary) = self.hosts.find_pair(since_ns) {
                if since_ns > 0 {
                    let ms = |ns: u64| ns as f64 / 1e6;
                    self.outcome.reprotect_ms = Some(ms(primary.timeline.joined_ns.saturating_sub(self.fault_ns)));
                    self.outcome.pause_ms = Some(ms(primary.copy.pause.max_ns));
                }
                return Ok(());
            }
            if started.elapsed() > REPROTECT_TIMEOUT {
                let reason = format!("the VM was not protected again within {REPROTECT_TIMEOUT:?}");
                self.outcome.failures.push(reason);
                return Ok(());
            }
            self.hosts.restart_exited()?;
            self.hosts.start_join();
            sleep_ms(POLL_INTERVAL_MS);
        }
        Ok(())
    }

    /// Starts the initial sync of a new backup and injects a fault into that backup, if the plan has such a fault.
    fn inject_join_fault(&mut self) -> Result<()> {
        let Some(fault) = self.plan.join_fault else { return Ok(()) };
        let Some(new_backup) = self.hosts.start_join() else { return Ok(()) };
        // The delay varies between rounds, so that the fault hits different stages of the sync, but it is reproducible.
        sleep_ms(self.plan.warm_up_ms % JOIN_FAULT_DELAY_MS);
        match fault {
            JoinFault::Kill => self.hosts.signal_host(new_backup, Signal::KILL)?,
            JoinFault::Stop { ms } => {
                self.hosts.signal_host(new_backup, Signal::STOP)?;
                sleep_ms(ms);
                self.hosts.signal_host(new_backup, Signal::CONT)?;
            }
            JoinFault::Cut { ms } => {
                let Some(network) = self.hosts.network() else { return Ok(()) };
                network.set_conditions(new_backup, |conditions| conditions.cut = Cut::BOTH);
                sleep_ms(ms);
                network.set_conditions(new_backup, |conditions| conditions.cut = Cut::NONE);
            }
        }
        self.outcome.injected.push(fault.name());
        Ok(())
    }
}
