//! A VM that lives on: among three hosts the harness gives it a new backup after each fault, and is hit again, while its
//! clients keep their connections.
//!
//! Not here: what a round does, and how it is judged (`round`).

use super::clients::{Desk, wait_ready};
use super::hosts::{Hosts, Setup};
use super::plan::{JoinFault, Plan};
use super::round::{Ending, Outcome, Round, Rules, sleep_ms};
use super::watch::Watch;
use super::wire::Cut;
use anyhow::{Context, Result};
use pollux_api::describe;
use rustix::process::Signal;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long a VM may take to be protected again: the disk of the new backup may have to be compared as a whole.
const PROTECTED_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time from the start of a join to its fault.
const JOIN_FAULT_DELAY_MS: u64 = 200;
/// How often to look.
const LOOK_EVERY_MS: u64 = 10;

/// The VM, its hosts and its clients.
pub struct Life<'a> {
    hosts: Hosts<'a>,
    watch: Watch,
    /// `None`: a connection has broken.
    desk: Option<Desk>,
}

impl<'a> Life<'a> {
    /// Boots the VM in `directory`.
    pub fn begin(setup: &Setup<'a>, directory: &Path, boot_timeout: Duration) -> Result<Self> {
        if let Some(cable) = setup.cable {
            cable.clear();
            (0..setup.hosts).try_for_each(|host| cable.plug_service(host, true))?;
        }
        let hosts = Hosts::start(setup, directory)?;
        wait_ready(hosts.service(), boot_timeout, || hosts.check()).context("the guest does not come up")?;
        let watch = Watch::start(directory, hosts.stats())?;
        let desk = Some(Desk::open(hosts.service())?);
        Ok(Self { hosts, watch, desk })
    }

    /// One more round. After one that was wrong there is no other.
    pub fn play(&mut self, plan: &Plan, rules: Rules<'_>) -> Result<Outcome> {
        let desk = self.desk.take().context("a client has lost its connection")?;
        let mut round = Round::begin(plan, rules, &mut self.hosts, &self.watch, desk)?;
        round.strike()?;
        if let Err(error) = round.mend() {
            round.outcome.faults.push(format!("a host did not come back: {}", describe(&error)));
        }
        let (outcome, desk) = round.finish();
        self.desk = desk;
        Ok(outcome)
    }
}

impl Round<'_, '_> {
    /// Lets everything come back, and waits until the VM has a backup again.
    fn mend(&mut self) -> Result<()> {
        let since_ns = match self.outcome.ending {
            Ending::Failover | Ending::Alone => {
                self.hit_joiner()?;
                self.begun_ns
            }
            Ending::Whole => 0,
            Ending::Double | Ending::Wrong => return Ok(()),
        };
        self.hosts.revive()?;
        let begun = Instant::now();
        while !self.clients.have_ended() {
            if let Some(live) = self.hosts.find_pair(since_ns) {
                if since_ns > 0 {
                    let ms = |ns: u64| ns as f64 / 1e6;
                    self.outcome.protected_ms =
                        Some(ms(live.timeline.joined_ns.saturating_sub(self.blow_ns)));
                    self.outcome.pause_ms = Some(ms(live.copy.pause.max_ns));
                }
                return Ok(());
            }
            if begun.elapsed() > PROTECTED_TIMEOUT {
                let why = format!("the VM was not protected again within {PROTECTED_TIMEOUT:?}");
                self.outcome.faults.push(why);
                return Ok(());
            }
            self.hosts.restart_exited()?;
            self.hosts.start_join();
            sleep_ms(LOOK_EVERY_MS);
        }
        Ok(())
    }

    /// Starts a join and injects the plan's fault into the new backup, if the plan has one.
    fn hit_joiner(&mut self) -> Result<()> {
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
                let Some(cable) = self.hosts.cable() else { return Ok(()) };
                cable.change(joiner, |weather| weather.cut = Cut::BOTH);
                sleep_ms(ms);
                cable.change(joiner, |weather| weather.cut = Cut::NONE);
            }
        }
        self.outcome.injected.push(fault.name());
        Ok(())
    }
}
