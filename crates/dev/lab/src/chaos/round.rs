//! One round: clients work, the plan is carried out, and everything is judged. The pair is one of its own ([`play`]), or the
//! VM lives on after it (`life`).

use super::bounds::allowed_ms;
use super::clients::{Clients, Desk, wait_ready};
use super::hosts::{BACKUP, Hosts, PARTS, PRIMARY, ROLES, Setup, VM};
use super::judge::judge;
use super::plan::{Blow, Phase, Plan, Trouble};
use super::stalls::{Of, Stalls};
use super::store::{Kind, Way};
use super::watch::Watch;
use super::wire::{Cut, Weather};
use anyhow::{Context, Result};
use pollux_api::describe;
use pollux_arbiter::Arbiter;
use pollux_io::clock;
use pollux_types::Generation;
use pollux_vmm::exit;
use rustix::process::Signal;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long the service may be away before it counts as gone.
const SERVICE_PATIENCE: Duration = Duration::from_secs(25);
/// How a report of that begins.
const GONE: &str = "the service did not come back";
/// How long the sides may take until it is clear who runs.
const SETTLE_PATIENCE: Duration = Duration::from_secs(8);
/// Replies to each client that are waited for after the last fault.
const REPLIES_AFTER: u64 = 60;

/// How a round ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ending {
    /// The backup runs the VM.
    Failover,
    /// The primary runs it alone.
    Alone,
    /// They are still a pair.
    Whole,
    /// The side that had just won was then killed: two faults, and nobody may run.
    Double,
    /// Something else: a violation.
    Wrong,
}

/// What is counted in a round, and added up over all of them.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub struct Counts {
    /// Guest instructions of the surviving VM.
    pub instructions: u64,
    /// State digests of both sides found equal.
    pub digests: u64,
    /// Outputs (replies) that clients saw and that were checked.
    pub checked: u64,
    /// Acknowledged writes that are gone.
    pub lost: u64,
    /// Answers that contradict others.
    pub contradicted: u64,
    /// Signs that two ran at once.
    pub two_at_once: u64,
    /// Objects whose search for an order was given up.
    pub undecided: u64,
}

impl Counts {
    /// Adds a round's.
    pub fn add(&mut self, round: &Self) {
        self.instructions += round.instructions;
        self.digests += round.digests;
        self.checked += round.checked;
        self.lost += round.lost;
        self.contradicted += round.contradicted;
        self.two_at_once += round.two_at_once;
        self.undecided += round.undecided;
    }
}

/// What a round came to.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Outcome {
    /// What was done.
    pub plan: Plan,
    /// Faults that were injected, by name.
    pub injected: Vec<&'static str>,
    /// How it ended.
    pub ending: Ending,
    /// From the blow until the backup was live, milliseconds; 0 if it never was.
    pub takeover_ms: f64,
    /// The longest that a client waited for a reply once faults began, milliseconds.
    pub gap_ms: f64,
    /// The longest that one may wait after these faults, milliseconds.
    pub allowed_ms: f64,
    /// When that wait began, milliseconds behind the blow.
    pub gap_at_ms: f64,
    /// The longest wait before faults began, milliseconds: what the machine does to a pair by itself.
    pub quiet_ms: f64,
    /// How long this machine's processors, and its disk, answered nobody during the longest wait, milliseconds.
    pub stalled_ms: [f64; 2],
    /// From the blow until the VM had a new backup, milliseconds, if it lives on.
    pub protected_ms: Option<f64>,
    /// The longest that the guest stood still at one time while it was copied for that, milliseconds.
    pub pause_ms: Option<f64>,
    /// What was counted in it.
    #[serde(flatten)]
    pub counts: Counts,
    /// Everything that is wrong, in words.
    pub faults: Vec<String>,
}

/// A round in progress.
pub struct Round<'a, 'b> {
    pub(super) plan: &'a Plan,
    pub(super) hosts: &'a mut Hosts<'b>,
    watch: &'a Watch,
    pub(super) clients: Clients,
    pub(super) outcome: Outcome,
    arbiter: Kind,
    /// The longest that a client has waited before faults in rounds before this one, milliseconds.
    quiet_ms: f64,
    stalls: &'a Stalls,
    /// The VM's generation when the round began.
    generation: Generation,
    /// Instructions that the guest had behind it by then, and digests that its backup had compared.
    icount_before: u64,
    digests_before: u64,
    /// When faults began, and when the blow fell.
    pub(super) begun_ns: u64,
    pub(super) blow_ns: u64,
    /// Parts that were killed.
    killed: BTreeSet<usize>,
}

/// What all rounds of a run have in common.
#[derive(Clone, Copy)]
pub struct Rules<'a> {
    /// Where chance started.
    pub seed: u64,
    /// What decides between the hosts.
    pub arbiter: Kind,
    /// The longest that a client has waited before faults so far, milliseconds.
    pub quiet_ms: f64,
    /// What the machine itself does to everybody.
    pub stalls: &'a Stalls,
}

/// Plays a round with a pair of its own, in `folder`. An error means that it could not begin.
pub fn play(
    setup: &Setup<'_>,
    plan: &Plan,
    rules: Rules<'_>,
    folder: &Path,
    boot_patience: Duration,
) -> Result<Outcome> {
    if let Some(cable) = setup.cable {
        cable.clear();
        cable.plug_service(PRIMARY, true)?;
    }
    let mut hosts = Hosts::start(setup, folder)?;
    wait_ready(hosts.service(), boot_patience, || hosts.check()).context("the guest does not come up")?;
    let watch = Watch::start(folder, hosts.stats())?;
    let desk = Desk::open(hosts.service())?;
    let mut round = Round::begin(plan, rules, &mut hosts, &watch, desk)?;
    if setup.base.is_none() {
        // The whole boot is this round's; what a snapshot had behind it was counted by nobody.
        round.icount_before = 0;
    }
    round.strike()?;
    Ok(round.finish().0)
}

pub(super) fn sleep_ms(ms: u64) {
    std::thread::sleep(Duration::from_millis(ms));
}

impl<'a, 'b> Round<'a, 'b> {
    /// Lets the clients work.
    pub fn begin(
        plan: &'a Plan,
        rules: Rules<'a>,
        hosts: &'a mut Hosts<'b>,
        watch: &'a Watch,
        desk: Desk,
    ) -> Result<Self> {
        let Rules { seed, arbiter, quiet_ms, stalls } = rules;
        let clients = Clients::start(desk, seed, plan.round)?;
        let outcome = Outcome {
            plan: plan.clone(),
            injected: Vec::new(),
            ending: Ending::Wrong,
            takeover_ms: 0.0,
            gap_ms: 0.0,
            allowed_ms: 0.0,
            gap_at_ms: 0.0,
            quiet_ms: 0.0,
            stalled_ms: [0.0; 2],
            protected_ms: None,
            pause_ms: None,
            counts: Counts::default(),
            faults: Vec::new(),
        };
        let status = hosts.status(PRIMARY).unwrap_or_default();
        let digests_before = hosts.status(BACKUP).map_or(0, |status| status.log.digests_agreed);
        Ok(Self {
            plan,
            hosts,
            watch,
            clients,
            outcome,
            arbiter,
            quiet_ms,
            stalls,
            generation: Generation(status.generation),
            icount_before: status.machine.icount,
            digests_before,
            begun_ns: 0,
            blow_ns: 0,
            killed: BTreeSet::new(),
        })
    }

    /// All that the plan says, until it is clear who runs.
    pub fn strike(&mut self) -> Result<()> {
        self.hosts.order_strategy(self.plan.strategy)?;
        sleep_ms(self.plan.before_ms);
        self.begun_ns = clock::now().0;
        self.trouble()?;
        self.blow_ns = self.blow()?;
        self.settle();
        self.account();
        Ok(())
    }

    /// Between the primary and everybody else.
    fn weather(&self, change: impl FnOnce(&mut Weather)) {
        if let Some(cable) = self.hosts.cable() {
            cable.change(self.hosts.host_of(PRIMARY), change);
        }
    }

    /// Stops a side for a while.
    fn stop_for(&self, side: usize, ms: u64) -> Result<()> {
        self.hosts.signal(side, Signal::STOP)?;
        sleep_ms(ms);
        self.hosts.signal(side, Signal::CONT)
    }

    fn disk_does(&self, side: usize, fault: &str, ms: u64) -> Result<()> {
        self.hosts.set_disk_fault(side, fault)?;
        sleep_ms(ms);
        self.hosts.set_disk_fault(side, "")
    }

    fn trouble(&mut self) -> Result<()> {
        for trouble in &self.plan.troubles {
            if !self.is_whole() {
                break;
            }
            self.outcome.injected.push(trouble.name());
            match *trouble {
                Trouble::Delay { ms, jitter_ms } => self.weather(|weather| {
                    weather.delay = Duration::from_millis(ms);
                    weather.jitter = Duration::from_millis(jitter_ms);
                }),
                Trouble::Loss { permille } => self.weather(|weather| weather.loss_permille = permille),
                Trouble::ShortCut { ms } => {
                    self.weather(|weather| weather.cut = Cut::BOTH);
                    sleep_ms(ms);
                    self.weather(|weather| weather.cut = Cut::NONE);
                }
                Trouble::ShortStopPrimary { ms } => self.stop_for(PRIMARY, ms)?,
                Trouble::ShortStopBackup { ms } => self.stop_for(BACKUP, ms)?,
                Trouble::HangPrimaryDisk { ms } => self.disk_does(PRIMARY, "hang", ms)?,
                Trouble::HangBackupDisk { ms } => self.disk_does(BACKUP, "hang", ms)?,
                Trouble::SlowBackupDisk { ms } => self.disk_does(BACKUP, "slow", ms)?,
                Trouble::StalledLog { side } => self.hosts.stall_log(side)?,
                Trouble::SlowLink { kib_per_s } => {
                    self.weather(|weather| weather.bytes_per_s = kib_per_s << 10);
                }
            }
            // Long enough for what was missed to be noticed, and for traffic to go on.
            sleep_ms(120);
        }
        Ok(())
    }

    /// Both work, by what they say themselves.
    fn is_whole(&self) -> bool {
        let role = |side| self.hosts.status(side).is_ok_and(|s| s.role == ROLES[side]);
        self.hosts.check().is_ok() && (0..PARTS.len()).all(role)
    }

    /// Waits for the moment that the plan wants.
    fn await_phase(&self) {
        match self.plan.phase {
            Phase::Idle => self.clients.pause(),
            Phase::Writes | Phase::GoLive => {}
            Phase::Digest => {
                let digests = || self.hosts.status(BACKUP).map_or(0, |status| status.log.digests_agreed);
                let (begun, before) = (Instant::now(), digests());
                while digests() == before && begun.elapsed() < Duration::from_secs(2) {
                    sleep_ms(2);
                }
                // A digest has just been compared; the next one is due after the interval.
                sleep_ms(self.plan.digest_ms.saturating_sub(5));
            }
        }
    }

    /// Takes a member of the etcd that decides away, if the plan has that.
    fn lose_member(&mut self) {
        let Some(way) = self.plan.member.filter(|_| self.arbiter == Kind::Etcd) else { return };
        // A majority stays: of a host that is cut off it is the member there.
        let is_cut_off = matches!(self.plan.blow, Blow::CrashPrimary | Blow::CutService);
        self.hosts.store().lose_member(is_cut_off.then(|| self.hosts.host_of(PRIMARY)), way);
        let (killed, stopped) = ("SIGKILL of an etcd's member", "SIGSTOP of an etcd's member");
        self.outcome.injected.push(if way == Way::Killed { killed } else { stopped });
    }

    /// The blow, what comes back, and the second blow. Returns when it fell.
    fn blow(&mut self) -> Result<u64> {
        let plan = self.plan;
        let begun_ns = clock::now().0;
        if self.is_whole() {
            self.await_phase();
        }
        if !self.is_whole() {
            // The troubles were too much already. A blow at the side that has just won would be a second fault.
            self.clients.resume();
            self.wait_for_service();
            return Ok(begun_ns);
        }
        let arbiter_back = match plan.arbiter_loss {
            Some(loss) => {
                self.outcome.injected.push(loss.name());
                Some(self.hosts.lose_arbiter(loss)?)
            }
            None => None,
        };
        self.lose_member();
        let blow_ns = clock::now().0;
        let begun = Instant::now();
        if plan.blow != Blow::Switchover || self.hosts.order_switchover().is_ok() {
            self.outcome.injected.push(plan.blow.name());
        }
        if let Some((side, fault)) = plan.blow.at_disk() {
            self.hosts.set_disk_fault(side, fault)?;
        }
        if let Some(cable) = self.hosts.cable().filter(|_| plan.blow == Blow::CutService) {
            cable.plug_service(self.hosts.host_of(PRIMARY), false)?;
        }
        let cut = match plan.blow {
            Blow::CrashPrimary | Blow::CutBoth => Cut::BOTH,
            Blow::CutToBackup => Cut { forth: true, back: false },
            Blow::CutToPrimary => Cut { forth: false, back: true },
            _ => Cut::NONE,
        };
        self.weather(|weather| weather.cut = cut);
        let (struck, signal) = match plan.blow {
            Blow::KillPrimary | Blow::CrashPrimary => (PRIMARY, Some(Signal::KILL)),
            Blow::StopPrimary => (PRIMARY, Some(Signal::STOP)),
            Blow::KillBackup => (BACKUP, Some(Signal::KILL)),
            Blow::StopBackup => (BACKUP, Some(Signal::STOP)),
            _ => (PRIMARY, None),
        };
        if let Some(signal) = signal {
            self.hosts.signal(struck, signal)?;
            self.killed.extend((signal == Signal::KILL).then_some(struck));
        }
        self.clients.resume();
        if let Some((at_ms, for_ms)) = plan.second {
            sleep_ms(at_ms);
            self.outcome.injected.push("SIGSTOP of the backup at the takeover");
            self.stop_for(BACKUP, for_ms)?;
        }
        let returns = signal == Some(Signal::STOP) || plan.blow != Blow::CrashPrimary && cut != Cut::NONE;
        if returns {
            std::thread::sleep(Duration::from_millis(plan.back_ms).saturating_sub(begun.elapsed()));
            if signal.is_some() {
                self.hosts.signal(struck, Signal::CONT)?;
            }
            self.weather(|weather| weather.cut = Cut::NONE);
        }
        if let Some(back) = arbiter_back {
            let _ = back.join();
        }
        self.wait_for_service();
        Ok(blow_ns)
    }

    fn wait_for_service(&mut self) {
        self.clients.mark();
        let mut may_be_cut_off = self.plan.blow == Blow::CutService;
        let begun = Instant::now();
        while self.clients.replies() < REPLIES_AFTER && !self.clients.have_ended() {
            if begun.elapsed() > SERVICE_PATIENCE {
                self.outcome
                    .faults
                    .push(format!("the service did not come back within {SERVICE_PATIENCE:?}"));
                return;
            }
            may_be_cut_off = may_be_cut_off && !self.reach_who_is_alone();
            sleep_ms(5);
        }
    }

    /// Two faults at once: on a link so bad that both sides have given each other up, the one that no client reaches may have
    /// won, before it knew. Then nothing helps but its network.
    /// Returns whether that was so.
    fn reach_who_is_alone(&self) -> bool {
        let is_alone = self.hosts.ended(PRIMARY).is_none() && self.hosts.ended(BACKUP).is_some();
        let cable = self.hosts.cable().filter(|_| is_alone);
        cable.is_some_and(|cable| cable.plug_service(self.hosts.host_of(PRIMARY), true).is_ok())
    }

    /// Waits until it is clear who runs.
    fn settle(&mut self) {
        if let Some(cable) = self.hosts.cable() {
            cable.clear();
            if self.arbiter != Kind::Directory {
                // Who does not reach the arbiter, which is in that network, cannot hear that it has lost, and waits.
                let _ = cable.plug_service(self.hosts.host_of(PRIMARY), true);
            }
        }
        let begun = Instant::now();
        loop {
            let ended: Vec<_> = (0..PARTS.len()).map(|side| self.hosts.ended(side)).collect();
            let ask = |side: usize| if ended[side].is_none() { self.hosts.status(side).ok() } else { None };
            let status: Vec<_> = (0..PARTS.len()).map(ask).collect();
            let left: Vec<_> = (0..PARTS.len()).filter(|side| ended[*side].is_none()).collect();
            let role = |side: usize| status[side].as_ref().map(|s| s.role);
            let running = |side: usize| role(side).is_some_and(pollux_api::Role::is_running);
            let has_its_part = |side: &usize| role(*side) == Some(ROLES[*side]);
            self.outcome.ending = match left.as_slice() {
                [] if self.winner_was_killed() => Ending::Double,
                [PRIMARY] if running(PRIMARY) => Ending::Alone,
                [other] if *other != PRIMARY && running(*other) => Ending::Failover,
                all if all.len() == PARTS.len() && all.iter().all(has_its_part) && !self.must_part() => {
                    Ending::Whole
                }
                _ => Ending::Wrong,
            };
            if self.outcome.ending != Ending::Wrong {
                return;
            }
            if begun.elapsed() > SETTLE_PATIENCE {
                let roles: Vec<_> =
                    (0..PARTS.len()).map(|side| format!("{:?} {:?}", role(side), ended[side])).collect();
                self.outcome.faults.push(format!("it is not clear who runs: {}", roles.join("; ")));
                return;
            }
            sleep_ms(10);
        }
    }

    /// Whether the blow has hit a disk or the service network for good: no pair bears that.
    fn must_part(&self) -> bool {
        let blow = self.plan.blow;
        (blow.at_disk().is_some() || blow.is_handed_over()) && self.outcome.injected.contains(&blow.name())
    }

    /// Whether a side may have ended with this status.
    fn may_end_with(&self, side: usize, code: i32) -> bool {
        let blow = self.plan.blow;
        match u8::try_from(code) {
            Ok(exit::HALTED) => true,
            Ok(0) => side == PRIMARY && self.must_part() && blow.is_handed_over(),
            Ok(exit::DISK) => {
                side == BACKUP && self.must_part() && matches!(blow.at_disk(), Some((BACKUP, _)))
            }
            _ => false,
        }
    }

    /// Whether the holder of the next generation is a side that was killed after it had won.
    fn winner_was_killed(&self) -> bool {
        let Ok(mut arbiter) = self.hosts.store().open() else { return false };
        let mut holder = |generation| arbiter.standing(VM, generation).ok().flatten();
        let (first, second) = (holder(self.generation), holder(self.generation.next()));
        let (Some(first), Some(second)) = (first, second) else { return false };
        self.killed.contains(&if first.holder == second.holder { PRIMARY } else { BACKUP })
    }

    /// How the sides have ended, and what the survivor says of it.
    fn account(&mut self) {
        for (side, part) in PARTS.iter().enumerate() {
            let code = self.hosts.ended(side).and_then(|status| status.code());
            if let Some(code) = code.filter(|code| !self.may_end_with(side, *code)) {
                self.outcome.faults.push(format!("the {part} ended with status {code}"));
            }
        }
        let is_failover = self.outcome.ending == Ending::Failover;
        if let Ok(status) = self.hosts.status(if is_failover { BACKUP } else { PRIMARY }) {
            self.outcome.counts.instructions = status.machine.icount.saturating_sub(self.icount_before);
            if is_failover {
                self.outcome.takeover_ms = status.timeline.live_ns.saturating_sub(self.blow_ns) as f64 / 1e6;
            }
        }
        let digests = self.watch.digests(self.hosts.host_of(BACKUP));
        self.outcome.counts.digests = digests.saturating_sub(self.digests_before);
    }

    /// Judges everything. The clients' connections are there for another round unless one of them has broken.
    pub fn finish(mut self) -> (Outcome, Option<Desk>) {
        let (begun_ns, blow_ns) = (self.begun_ns, self.blow_ns);
        let (result, mut desk) = (self.clients.finish(), None);
        let outcome = &mut self.outcome;
        let two = self.watch.faults();
        outcome.counts.two_at_once = two.len() as u64;
        outcome.faults.extend(two);
        match result {
            // Nobody runs, as nobody should: that the service is gone is no fault, nor can anything be read back.
            _ if outcome.ending == Ending::Double => {
                outcome.faults.retain(|fault| !fault.starts_with(GONE));
            }
            Err(error) => outcome.faults.push(describe(&error)),
            Ok((seen, back, connected)) => {
                desk = Some(connected);
                let waits =
                    || seen.iter().flat_map(|client| &client.times).map(|(from, to)| (to - from, *from));
                let ms = |ns: u64| ns as f64 / 1e6;
                if let Some((wait, from)) = waits().filter(|(wait, from)| from + wait >= begun_ns).max() {
                    outcome.gap_ms = ms(wait);
                    outcome.gap_at_ms = (from as f64 - blow_ns as f64) / 1e6;
                    outcome.stalled_ms =
                        [Of::Processors, Of::Disk].map(|of| self.stalls.within(of, from, from + wait));
                }
                let quiet = waits().filter(|(wait, from)| from + wait < begun_ns).max();
                outcome.quiet_ms = quiet.map_or(0.0, |(wait, _)| ms(wait));
                let quiet_ms = outcome.quiet_ms.max(self.quiet_ms);
                outcome.allowed_ms = allowed_ms(self.plan, self.arbiter, quiet_ms) + outcome.stalled_ms[0];
                if outcome.gap_ms > outcome.allowed_ms {
                    let (gap, allowed) = (outcome.gap_ms, outcome.allowed_ms);
                    outcome
                        .faults
                        .push(format!("the VM stood still for {gap:.0} ms, {allowed:.0} are allowed"));
                }
                let judgement = judge(&seen, &back);
                outcome.counts.checked = judgement.checked;
                outcome.counts.lost = judgement.lost;
                outcome.counts.contradicted = judgement.contradicted;
                outcome.counts.undecided = judgement.undecided;
                outcome.faults.extend(judgement.faults);
            }
        }
        (self.outcome, desk)
    }
}
