//! One fault in one copy of the guest, with an observer that looks once a second; and copies to which nothing happens but work.

use super::faults::{Besides, Fault, ORDINARY};
use super::guest::{Base, Root, SECOND_NS, STEPS_PER_S, engine};
use anyhow::{Result, ensure};
use pollux_machine::Freeze;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::detect::{Finding, Thresholds};
use pollux_observer::{Facts, Frozen};
use pollux_replay::trial::{Ended, STEP_NS, Saved, Trial};
use pollux_sim::Random;
use std::time::{Duration, Instant};

/// Looks before the fault: what a guest that is well looks like.
const CALM_S: u64 = 12;
/// Lines of a guest that are shown.
const WORDS: usize = 14;
/// Looks behind what has named the fault, for what is named besides.
const AFTER_S: u64 = 2;
/// The longest that an ordinary work may take.
const WORK_S_MAX: u32 = 1800;
/// A load that is there in every fourth round.
const WORK: &str = "redis-benchmark -l -q -c 4 -t set,get > /dev/null 2>&1 &\n";

/// What came of one round.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Seconds of the guest's time until the fault was named.
    pub named_s: Option<f64>,
    /// What was named that is not so.
    pub wrong: Vec<String>,
    /// What looks cost.
    pub looks: u32,
    pub looked: Duration,
    /// Seconds of ordinary work in which the guest was not idle.
    pub busy_s: u64,
}

/// A copy and who looks at it.
struct Watched {
    trial: Trial<Root>,
    watch: Watch,
    outcome: Outcome,
}

impl Watched {
    fn new(base: &Base) -> Result<Self> {
        let mut trial = base.saved.go_on(engine()?)?;
        let machine = trial.machine();
        machine.freeze();
        let facts = base.known.as_ref().and_then(|known| Facts::remember(known, &Frozen::new(&*machine)));
        machine.thaw();
        Ok(Self { trial, watch: Watch::new(Thresholds::default(), facts), outcome: Outcome::default() })
    }

    /// A second passes, and then it is looked at.
    fn second(&mut self) -> (Ended, Vec<Finding>) {
        let ended = self.trial.pass(SECOND_NS, STEPS_PER_S);
        let begun = Instant::now();
        let machine = self.trial.machine();
        machine.freeze();
        // A guest that has no kernel now has none to be looked at.
        let changes = self.watch.look(&Frozen::new(&*machine)).unwrap_or_default();
        machine.thaw();
        self.outcome.looks += 1;
        self.outcome.looked += begun.elapsed();
        let found = changes.into_iter().filter_map(|change| match change {
            Change::Found(finding) => Some(finding),
            Change::Over(_) => None,
        });
        (ended, found.collect())
    }

    fn wrong(&mut self, when: &str, findings: &[Finding], right: &[&[&str]]) {
        let is_right = |finding: &&Finding| right.iter().any(|kinds| kinds.contains(&finding.kind));
        let wrong = findings.iter().filter(|finding| !is_right(finding));
        let words = |f: &Finding| format!("{when}: {}: {} ({})", f.kind, f.what, f.evidence.join("; "));
        self.outcome.wrong.extend(wrong.map(words));
    }
}

/// A guest that is well, and an observer that has seen it so: all faults of a round go on from there.
pub struct Calm {
    pub round: u32,
    saved: Saved<Root>,
    watch: Watch,
    /// The first fault that follows answers for it.
    outcome: Outcome,
}

impl Calm {
    pub fn new(base: &Base, round: u32) -> Result<Self> {
        let mut watched = Watched::new(base)?;
        if round % 4 == 1 {
            watched.trial.say(WORK.as_bytes());
        }
        watched.trial.pass(Random::new(round.into(), "calm").between(1, 3000) * 1_000_000, STEPS_PER_S);
        for _ in 0..CALM_S {
            let (_, found) = watched.second();
            watched.wrong("before", &found, &[]);
        }
        Ok(Self { round, saved: watched.trial.save(), watch: watched.watch, outcome: watched.outcome })
    }
}

/// Injects it, and waits until it is named.
pub fn run(calm: &mut Calm, fault: &Fault, patience_s: u64) -> Result<Outcome> {
    let (trial, outcome) = (calm.saved.go_on(engine()?)?, std::mem::take(&mut calm.outcome));
    let mut watched = Watched { trial, watch: calm.watch.clone(), outcome };
    if let Besides::SlowDisks(ms) = fault.besides {
        watched.trial.slow_disks(ms * 1_000_000);
    }
    let begun = watched.trial.time();
    watched.trial.say(format!("{}\n", fault.script).as_bytes());
    let mut left = patience_s;
    while left > 0 {
        left -= 1;
        let (ended, found) = watched.second();
        watched.wrong("after", &found, &[fault.named, fault.follows]);
        let is_named = found.iter().any(|finding| fault.named.contains(&finding.kind));
        if is_named && watched.outcome.named_s.is_none() {
            let seconds = (watched.trial.time().0 - begun.0) as f64 / SECOND_NS as f64;
            watched.outcome.named_s = Some(seconds);
            left = left.min(AFTER_S);
        }
        // Behind a panic there is nothing but waiting.
        if ended == Ended::Halted || found.iter().any(|finding| finding.kind == "panic") {
            break;
        }
    }
    if watched.outcome.named_s.is_none() {
        // What it is like there, for who wants to know why.
        watched.trial.say(b"cat /proc/pressure/*; free -m; uptime\n");
        watched.trial.pass(3 * SECOND_NS, STEPS_PER_S);
        let said = String::from_utf8_lossy(&watched.trial.take_said()).into_owned();
        let last = said.lines().rev().take(WORDS).collect::<Vec<_>>().join(" | ");
        watched.outcome.wrong.push(format!("it was not named; the guest said: {last}"));
    }
    Ok(watched.outcome)
}

impl Watched {
    /// A second in which nothing is wrong.
    fn well(&mut self, doing: &str) -> Result<()> {
        let (ended, found) = self.second();
        self.wrong(doing, &found, &[]);
        ensure!(ended != Ended::Halted, "the guest has ended: {doing}");
        Ok(())
    }

    /// Types a line, and watches until the guest says `end`.
    fn until(&mut self, line: &str, end: &str) -> Result<String> {
        self.trial.take_said();
        self.trial.say(format!("{line}\n").as_bytes());
        let (mut said, begun) = (String::new(), self.outcome.looks);
        while !said.contains(end) {
            ensure!(self.outcome.looks - begun < WORK_S_MAX, "`{line}` does not end: {said}");
            self.well(line)?;
            said += &String::from_utf8_lossy(&self.trial.take_said());
        }
        Ok(said)
    }

    /// Work that fails would raise no alarm either.
    fn work(&mut self, work: &str) -> Result<()> {
        // The answer is made where it is given, so that the question is not taken for it.
        let said = self.until(
            &format!("({work}) > /run/log 2>&1 || {{ tail /run/log; echo FAI''LED; }}; echo DO''NE"),
            "DONE",
        )?;
        ensure!(!said.contains("FAILED"), "`{work}` has failed in the guest: {said}");
        Ok(())
    }
}

/// The guest does each ordinary work once, with pauses, and reboots; that takes so long, or longer. Whatever is found then is
/// a false alarm.
pub fn ordinary(base: &Base, seed: u64, seconds: u64) -> Result<Outcome> {
    let (mut watched, mut random) = (Watched::new(base)?, Random::new(seed, "ordinary"));
    let mut works = ORDINARY;
    works.sort_by_cached_key(|_| random.between(0, 1 << 32));
    for work in ["/papers/database"].into_iter().chain(works) {
        (0..random.between(0, 1 + seconds / 20)).try_for_each(|_| watched.well("in a pause"))?;
        watched.work(work)?;
    }
    watched.until("reboot", "root@pollux")?;
    while u64::from(watched.outcome.looks) < seconds {
        watched.well("after the reboot")?;
    }
    Ok(Outcome { busy_s: watched.trial.steps() * STEP_NS / SECOND_NS, ..watched.outcome })
}
