//! A VM that lives on: among three hosts it is given a new backup by itself after each blow, and is hit again, while its
//! clients keep their connections.
//!
//! Not here: what a round does, and how it is judged (`round`).

use super::clients::{Desk, wait_ready};
use super::hosts::{BACKUP, Hosts, PRIMARY, Setup};
use super::plan::{JoinFault, Plan};
use super::round::{Ending, Outcome, Round, Rules, sleep_ms};
use super::watch::Watch;
use super::wire::Cut;
use anyhow::{Context, Result, ensure};
use pollux_host::why;
use rustix::process::Signal;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long a VM may take to be protected again: the disk of the new backup may have to be compared as a whole.
const PROTECTED_PATIENCE: Duration = Duration::from_secs(60);
/// How long a join may be waited for that is to be hit.
const JOIN_PATIENCE: Duration = Duration::from_secs(1);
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
    /// Boots the VM in `folder`.
    pub fn begin(setup: &Setup<'a>, folder: &Path, boot_patience: Duration) -> Result<Self> {
        if let Some(cable) = setup.cable {
            cable.clear();
            (0..setup.hosts).try_for_each(|host| cable.plug_service(host, true))?;
        }
        let mut hosts = Hosts::start(setup, folder)?;
        wait_ready(hosts.service(), boot_patience, || hosts.check()).context("the guest does not come up")?;
        let begun = Instant::now();
        while hosts.find_seats(0).is_none() {
            ensure!(begun.elapsed() < PROTECTED_PATIENCE, "the VM has no backup");
            sleep_ms(LOOK_EVERY_MS);
        }
        let watch = Watch::start(folder, hosts.stats())?;
        let desk = Some(Desk::open(hosts.service())?);
        Ok(Self { hosts, watch, desk })
    }

    /// One more round. After one that was wrong there is no other.
    pub fn play(&mut self, plan: &Plan, rules: Rules<'_>) -> Result<Outcome> {
        let desk = self.desk.take().context("a client has lost its connection")?;
        let mut round = Round::begin(plan, rules, &mut self.hosts, &self.watch, desk)?;
        round.strike()?;
        if let Err(error) = round.mend() {
            round.outcome.faults.push(format!("a host did not come back: {}", why(&error)));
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
            Ending::Failover => {
                self.hit_joiner(self.hosts.seat(BACKUP))?;
                self.begun_ns
            }
            Ending::Alone => {
                self.hit_joiner(self.hosts.seat(PRIMARY))?;
                self.begun_ns
            }
            Ending::Whole => 0,
            Ending::Double | Ending::Wrong => return Ok(()),
        };
        self.hosts.revive()?;
        let begun = Instant::now();
        while !self.clients.have_ended() {
            if let Some(live) = self.hosts.find_seats(since_ns) {
                if since_ns > 0 {
                    let ms = |ns: u64| ns as f64 / 1e6;
                    self.outcome.protected_ms =
                        Some(ms(live.timeline.joined_ns.saturating_sub(self.blow_ns)));
                    self.outcome.pause_ms = Some(ms(live.copy_pause_ns));
                }
                return Ok(());
            }
            if begun.elapsed() > PROTECTED_PATIENCE {
                let why = format!("the VM was not protected again within {PROTECTED_PATIENCE:?}");
                self.outcome.faults.push(why);
                return Ok(());
            }
            sleep_ms(LOOK_EVERY_MS);
        }
        Ok(())
    }

    /// Hits whoever is about to be the backup of the host that runs the VM alone, if the plan says so and it is not one yet.
    fn hit_joiner(&mut self, live: usize) -> Result<()> {
        let Some(fault) = self.plan.join_fault else { return Ok(()) };
        let begun = Instant::now();
        let joiner = loop {
            match self.hosts.joiner(live) {
                Some(joiner) => break joiner,
                None if begun.elapsed() > JOIN_PATIENCE => return Ok(()),
                None => sleep_ms(1),
            }
        };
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
