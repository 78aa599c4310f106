//! The world: hosts, what lies between them, and the queue of what will happen. Virtual time jumps from one
//! happening to the next; what happens at one instant happens in the order in which it was scheduled.
//!
//! A host is known by its number, its peer by [`Host::peer`]: which hosts make a pair may change.
//!
//! Invariant: everything that is drawn is drawn from the plan's seed, and every collection is ordered, so a plan has
//! one course of events. There is no clock and no thread in here.

use crate::check::Broken;
use crate::check::asks::Turns;
use crate::check::digests::Digests;
use crate::check::endings::{End, Ending, Halt, HostEnd};
use crate::check::exclusive::Exclusive;
use crate::check::linear::History;
use crate::check::outputs::Outputs;
use crate::check::rules::{ENDS, PROTECTED, UNHELD};
use crate::client::Client;
use crate::deploy::{Recipe, idle_host};
use crate::desk::Desk;
use crate::fault::{HostId, NAMES, Since};
use crate::host::Host;
use crate::image::Image;
use crate::links::{Connection, Links};
use crate::net::Net;
use crate::pairing::{Question, Step};
use crate::plan::{MS, Plan};
use crate::random::Random;
use crate::storage::{Process, Storage};
use crate::timeline::Timeline;
use pollux_protocol::ending::{Ended, Part, to_spend};
use pollux_protocol::{Role, Verdict};
use pollux_replica::{DiskCompletion, Event, Next, Node, Outcome};
use pollux_types::Generation;
use std::collections::BTreeMap;

/// A run of so many happenings never ends.
const HAPPENINGS_MAX: u64 = 5_000_000;
/// How often a shared disk looks whether its node is back.
const LOOK_NS: u64 = 5 * MS;
/// What clients may take for their last round.
const ROUND_NS: u64 = 1_500 * MS;
/// How long a VM may take to have a backup again, once nothing is wrong.
const PROTECT_NS: u64 = 6_000 * MS;

/// Something that will happen.
#[derive(Debug)]
pub(crate) enum Happening {
    /// The host's node takes a turn, if that is still the turn it waits for.
    Turn(HostId, u64),
    /// Bytes arrive at the receiver's end of a link.
    LinkBytes(Connection, Vec<u8>),
    /// The receiver's end of a link hears that it is over.
    LinkEnd(Connection),
    /// A frame arrives at a host.
    ToGuest(HostId, Vec<u8>),
    /// A frame arrives at the clients.
    ToClient(Vec<u8>),
    /// A client asks, or asks the question of that number again.
    Client(usize, u64),
    /// Something for a host's node.
    Tell(HostId, Event),
    /// A host's disk looks for work.
    Disk(HostId),
    /// A host's disk has finished a request.
    DiskDone(HostId, DiskCompletion),
    /// A question of this process arrives at the arbiter.
    Ask(Process, Question),
    /// Two hosts talk that are no pair yet: that on this host, of this number, goes on.
    Pairing(HostId, u64, Box<Step>),
    /// A fault of the schedule begins.
    Fault(usize),
    Death(HostId),
    Restart(HostId),
    /// The operator looks after the VM.
    Operator,
}

impl Happening {
    /// Whether it is for the process that is on that host, and for none that comes after it.
    fn is_for_process_on(&self, host: HostId) -> bool {
        match self {
            Self::Tell(_, Event::Network { .. }) => false,
            Self::Turn(to, _)
            | Self::Pairing(to, ..)
            | Self::ToGuest(to, _)
            | Self::Tell(to, _)
            | Self::Disk(to)
            | Self::DiskDone(to, _)
            | Self::Death(to) => *to == host,
            _ => false,
        }
    }
}

/// What the checkers have seen.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    pub(crate) exclusive: Exclusive,
    pub(crate) outputs: Outputs,
    pub(crate) digests: Digests,
    pub(crate) history: History,
    pub(crate) turns: Turns,
}

/// What a run came to, in numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// How often each host went on alone or went live.
    pub takeovers: Vec<u64>,
    /// Turns that nodes took.
    pub turns: u64,
    /// Machine steps, all hosts together.
    pub steps: u64,
    /// Outputs released.
    pub outputs: u64,
    /// Outputs of an older generation that left after the first of a newer one, all of them repeated by the survivor.
    pub late: u64,
    /// Operations judged for linearizability.
    pub operations: u64,
    /// Registers whose history was too long a search.
    pub undecided: u64,
    /// Digests compared.
    pub digests: u64,
    /// Faults that began.
    pub faults: u64,
    /// Copies of disks for which only what had changed was sent.
    pub partial: u64,
    /// The longest that a client waited for an answer, in nanoseconds.
    pub longest_ns: u64,
}

/// Everything.
pub(crate) struct World {
    pub(crate) now: u64,
    queue: BTreeMap<(u64, u64), Happening>,
    scheduled: u64,
    pub(crate) plan: Plan,
    pub(crate) recipe: Recipe,
    pub(crate) hosts: Vec<Host>,
    pub(crate) links: Links,
    pub(crate) net: Net,
    pub(crate) storage: Storage,
    /// One each host, or one for all.
    pub(crate) images: Vec<Image>,
    pub(crate) clients: Vec<Client>,
    pub(crate) checks: Checks,
    pub(crate) timeline: Timeline,
    pub(crate) stats: Stats,
    /// Pairs that were started.
    pub(crate) pairs: u64,
    /// Backups that a running VM was given.
    pub(crate) joins: u64,
    /// When the VM ran for the first time: then clients come, and the schedule begins.
    pub(crate) began_ns: Option<u64>,
    /// The VM has been started, and has not ended since.
    pub(crate) runs: bool,
    /// Who was the last to be live: what its disk holds is the VM's.
    pub(crate) last_live: HostId,
    /// The host that was tried last as a backup of a VM that runs, and since when one joins.
    pub(crate) tried: HostId,
    pub(crate) joins_since_ns: u64,
    /// Talks between hosts that were no pair yet.
    pub(crate) talks: u64,
}

impl Checks {
    /// Generations are given out anew from here on.
    pub(crate) fn forget_generations(&mut self) {
        self.exclusive.forget_generations();
        self.turns = Turns::default();
    }
}

impl World {
    pub(crate) fn new(plan: Plan, recipe: Recipe, timeline: Timeline) -> Self {
        let (seed, hosts) = (plan.seed, plan.hosts());
        let stream = |name: &str| Random::new(seed, name);
        let copies = if plan.shared_disk { 1 } else { hosts };
        let clients =
            (0..plan.clients).map(|id| Client::new(id + 1, stream(&format!("client {id}")))).collect();
        let mut world = Self {
            now: 0,
            queue: BTreeMap::new(),
            scheduled: 0,
            hosts: (0..hosts).map(|host| idle_host(&plan, host)).collect(),
            links: Links::new(seed, hosts, plan.link_ns),
            net: Net::new(hosts, stream("net")),
            storage: Storage::new(hosts, stream("storage")),
            images: vec![Image::new(recipe.image.clone()); copies],
            clients,
            checks: Checks {
                digests: Digests::new(!recipe.protocol().strategy.executes()),
                ..Checks::default()
            },
            timeline,
            pairs: 0,
            joins: 0,
            began_ns: None,
            runs: false,
            last_live: plan.pair.primary,
            tried: 0,
            joins_since_ns: 0,
            talks: 0,
            stats: Stats { takeovers: vec![0; hosts], ..Stats::default() },
            recipe,
            plan,
        };
        // First: a fault at the beginning is there before anybody does anything.
        world.schedule_faults(Since::Start);
        world.schedule(0, Happening::Operator);
        world
    }

    /// The instants from which these faults are counted has come.
    pub(crate) fn schedule_faults(&mut self, since: Since) {
        for index in 0..self.plan.faults.len() {
            let fault = &self.plan.faults[index];
            if fault.since == since {
                self.schedule(self.now + fault.at_ns, Happening::Fault(index));
            }
        }
    }

    /// Puts something into the queue.
    pub(crate) fn schedule(&mut self, at_ns: u64, happening: Happening) {
        self.scheduled += 1;
        self.queue.insert((at_ns.max(self.now), self.scheduled), happening);
    }

    /// What is on its way to a process on that host is for nobody.
    pub(crate) fn unschedule_for(&mut self, host: HostId) {
        self.queue.retain(|_, happening| !happening.is_for_process_on(host));
    }

    /// No frame that is on its way to a host arrives.
    pub(crate) fn unschedule_frames(&mut self) {
        self.queue.retain(|_, happening| !matches!(happening, Happening::ToGuest(..)));
    }

    /// When clients begin their last round: the faults are over, and the protocol has had its timeouts.
    pub(crate) fn last_round_ns(&self) -> u64 {
        let patience_ns = 2 * self.plan.failure_ns + 2 * self.plan.retry_max_ns + 300 * MS;
        self.began_ns.map_or(u64::MAX, |began_ns| began_ns + self.plan.healed_ns + patience_ns)
    }

    /// Runs to the end, and judges.
    pub(crate) fn run(&mut self) -> Result<(), Broken> {
        while let Some(((at, _), happening)) = self.queue.pop_first() {
            self.now = at;
            self.happen(happening)?;
            if self.scheduled > HAPPENINGS_MAX {
                return Err(Broken("time goes on", format!("more than {HAPPENINGS_MAX} happenings")));
            }
            if at > self.last_round_ns() && self.is_over() {
                break;
            }
        }
        self.judge()
    }

    /// Whether nothing is to be seen any more.
    fn is_over(&self) -> bool {
        let (since_ns, is_done) =
            (self.now - self.last_round_ns(), self.clients.iter().all(|client| client.done));
        if self.plan.is_kept_up() {
            since_ns > PROTECT_NS || is_done && self.is_protected()
        } else {
            since_ns > ROUND_NS || (is_done || !self.serves()) && !self.is_parting()
        }
    }

    /// Whether a pair is coming apart. A thin link's backlog may do that after the last fault has ended.
    fn is_parting(&self) -> bool {
        let has = |role| self.hosts.iter().any(|host| host.end == End::Runs(role));
        has(Role::Claiming) || has(Role::Solo) && has(Role::Backup)
    }

    /// Whether the VM has a backup.
    fn is_protected(&self) -> bool {
        let runs = |host: &&Host| host.end == End::Runs(Role::Primary);
        let peer = self.hosts.iter().find(runs).and_then(|host| host.peer);
        peer.is_some_and(|peer| self.hosts[peer].end == End::Runs(Role::Backup))
    }

    /// Whether a VM runs, and clients may expect to be served.
    fn serves(&self) -> bool {
        self.hosts.iter().any(|host| matches!(host.end, End::Runs(Role::Solo | Role::Primary)))
    }

    fn judge(&mut self) -> Result<(), Broken> {
        for client in &self.clients {
            client.finish(&mut self.checks.history);
            self.stats.longest_ns = self.stats.longest_ns.max(client.longest_ns);
        }
        self.stats.operations = self.checks.history.operations;
        self.stats.digests = self.checks.digests.compared as u64;
        self.stats.late = self.checks.exclusive.late;
        self.stats.outputs = self.checks.outputs.count();
        self.stats.steps = self.hosts.iter().map(Host::steps).sum();
        self.checks.outputs.judge()?;
        let judged = self.checks.history.judge();
        self.stats.undecided = self.checks.history.undecided;
        judged?;
        if !self.plan.is_kept_up() {
            self.judge_endings()?;
        } else if !self.is_protected() {
            let ends: Vec<_> = self.hosts.iter().map(|host| &host.end).collect();
            return Err(Broken(PROTECTED, format!("{ends:?}")));
        }
        let waits = self.clients.iter().find(|client| !client.done);
        match waits {
            Some(client) if self.serves() => {
                let what = format!("client {} waits for an answer to {:?}", client.id, client.op());
                Err(Broken("the VM serves again once nothing is wrong", what))
            }
            _ => Ok(()),
        }
    }

    /// Judges what those processes do that are left.
    fn judge_endings(&self) -> Result<(), Broken> {
        let hosts = self.hosts.iter().map(|at| HostEnd { end: &at.end, peer: at.peer }).collect();
        // Another process of its host knows nothing of what that one held.
        let holder = self.storage.newest_holder().filter(|holder| self.is_there(*holder));
        Ending { hosts, holder: holder.map(|holder| holder.host) }.judge()
    }

    /// Whether that is the newest process of its host.
    fn is_there(&self, process: Process) -> bool {
        self.hosts[process.host].process(process.host) == process
    }

    fn happen(&mut self, happening: Happening) -> Result<(), Broken> {
        match happening {
            Happening::Turn(host, number) if self.hosts[host].next_turn == (self.now, number) => {
                self.take_turn(host)?;
            }
            Happening::Turn(..) => {}
            Happening::LinkBytes(connection, bytes) => self.link_bytes(connection, &bytes),
            Happening::LinkEnd(connection) => self.connection_ends(connection),
            Happening::ToGuest(host, frame) => {
                self.tell(host, Event::Packet { slot: crate::machines::NET, frame });
            }
            Happening::ToClient(frame) => self.clients_hear(&frame)?,
            Happening::Client(index, seq) => self.client_acts(index, seq),
            Happening::Tell(host, event) => self.tell(host, event),
            Happening::Disk(host) => self.disk_looks(host)?,
            Happening::DiskDone(host, done) => {
                if self.hosts[host].node.is_some() {
                    self.hosts[host].disk.finish();
                    self.tell(host, Event::DiskDone(done));
                    self.disk_looks(host)?;
                }
            }
            Happening::Ask(process, question) => self.arbiter_hears(process, question)?,
            Happening::Pairing(host, talk, step) => self.pairing_goes_on(host, talk, *step)?,
            Happening::Fault(index) => {
                self.stats.faults += 1;
                let fault = self.plan.faults[index].clone();
                self.inject(&fault);
            }
            Happening::Death(host) => self.die(host),
            Happening::Restart(host) => self.restart(host)?,
            Happening::Operator => self.look_after()?,
        }
        Ok(())
    }

    // ---- hosts ----

    /// The arbiter has answered a replica, which hears that then.
    pub(crate) fn handle_verdict(
        &mut self,
        claimant: Process,
        at_ns: u64,
        own: Generation,
        verdict: Verdict,
    ) {
        if self.is_there(claimant) {
            if verdict == Verdict::Won {
                self.hosts[claimant.host].known.insert(own.0, claimant.name());
            }
            self.schedule(at_ns, Happening::Tell(claimant.host, Event::Verdict(own, verdict)));
        }
    }

    /// Something for a host's node; it takes a turn soon.
    pub(crate) fn tell(&mut self, host: HostId, event: Event) {
        if !self.hosts[host].hears() {
            return;
        }
        if let Event::Verdict(generation, verdict @ (Verdict::Won | Verdict::Lost)) = &event {
            let line = format_args!("is told that generation {generation} is {verdict:?}");
            self.timeline.say(self.now, NAMES[host], line);
            let order = self.hosts[host].stop_after_win_ns.filter(|_| *verdict == Verdict::Won);
            if let Some(after_ns) = order {
                self.schedule(self.now + after_ns, Happening::Tell(host, Event::Stop));
            }
        }
        let past = &mut self.hosts[host].past;
        past.ordered |= matches!(event, Event::Stop);
        past.told |= matches!(event, Event::HandOver(_) | Event::Network { reached: false });
        self.hosts[host].inbox.push_back(event);
        let latency = self.hosts[host].random.between(1_000, 20_000);
        self.wake(host, self.now + latency);
    }

    /// A host's node takes a turn at that instant, if not before.
    pub(crate) fn wake(&mut self, host: HostId, at_ns: u64) {
        let state = &mut self.hosts[host];
        let at = at_ns.max(state.busy_until_ns).max(self.now);
        if at < state.next_turn.0 && state.node.is_some() {
            let number = state.next_turn.1 + 1;
            state.next_turn = (at, number);
            self.schedule(at, Happening::Turn(host, number));
        }
    }

    fn take_turn(&mut self, me: HostId) -> Result<(), Broken> {
        self.hosts[me].next_turn.0 = u64::MAX;
        if self.hosts[me].paused_until_ns > self.now {
            self.wake(me, self.hosts[me].paused_until_ns);
            return Ok(());
        }
        let Some(mut node) = self.hosts[me].node.take() else { return Ok(()) };
        self.stats.turns += 1;
        let mut desk = Desk::new(self, me);
        let next = node.step(&mut desk);
        if !desk.killed && !matches!(next, Next::Finished(_)) {
            desk.copy(&mut node);
        }
        let (ended, released, killed, broken) =
            (desk.at_ns(), desk.released, desk.killed, desk.broken.take());
        let (report, lease) = (node.report(), desk.lease);
        let process = self.hosts[me].process(me);
        let host = &mut self.hosts[me];
        // Who has just gone live has what it repeats, and lets it go in its next turn.
        let was_live = !std::mem::replace(&mut host.is_backup, matches!(node, Node::Standby(_)));
        host.generation = report.generation.0;
        host.node = Some(node);
        if !host.is_backup && !killed {
            host.asks.handle_lease(me, lease)?;
        }
        host.busy_until_ns = ended;
        host.end = End::Runs(report.state);
        if let Some(broken) = broken {
            return Err(broken);
        }
        let generation = report.generation.0;
        let holder = self.storage.holder(generation).filter(|holder| *holder == process);
        let holder = holder.map(|holder| holder.host);
        self.checks.exclusive.handle_turn(me, report.state, generation, released, holder)?;
        if killed {
            self.die(me);
            return Ok(());
        }
        if report.state == Role::Solo && was_live && report.held > 0 {
            let what = format!("{} runs alone, and holds {} outputs", NAMES[me], report.held);
            return Err(Broken(UNHELD, what));
        }
        match next {
            Next::Again => self.wake(me, ended + 200),
            Next::WaitUntil(until) => {
                let soon = if self.hosts[me].inbox.is_empty() && !self.copies(me) {
                    u64::MAX
                } else {
                    ended + 1_000
                };
                let at = self.hosts[me].clock.when(until).min(soon);
                self.wake(me, at);
            }
            Next::Finished(outcome) => self.finish(me, outcome, report.generation)?,
        }
        Ok(())
    }

    fn finish(&mut self, me: HostId, outcome: Outcome, generation: Generation) -> Result<(), Broken> {
        self.timeline.say(self.now, NAMES[me], format_args!("has finished: {outcome:?}"));
        let process = self.hosts[me].process(me);
        let holds = self.storage.newest_holder() == Some(process);
        let part = if self.hosts[me].is_backup { Part::Standby } else { Part::Live };
        let ended = outcome.ended();
        if let Outcome::Halted(cause) = &outcome {
            let at = &self.hosts[me];
            let disk_failed = self.hosts.iter().any(|host| host.disk.failed);
            let (hangs, has_gap, has_ended) = (at.disk.hangs(), self.links.has_gap_to(me), !self.runs);
            // A turn judges the time before it takes in what has come.
            let [heard, counts] = [at.past.heard_in, at.past.counts_in]
                .map(|turn| turn.is_some_and(|turn| turn < self.stats.turns));
            Halt {
                host: me,
                cause,
                past: &at.past,
                heard,
                counts,
                holds,
                hangs,
                has_gap,
                has_ended,
                disk_failed,
            }
            .judge()?;
        }
        let is_heard = match to_spend(part, ended, generation) {
            Some(own) => self.storage.end(self.now, process, own)?,
            None => true,
        };
        if (part, ended) == (Part::Live, Ended::InGoodOrder) {
            self.runs = false;
            // Rule: nobody else's is spent; one's own is.
            if is_heard && self.storage.newest_holder() == Some(process) {
                return Err(Broken(ENDS, format!("it has ended on {}, which still holds it", NAMES[me])));
            }
        }
        self.bury(me, End::Finished(outcome), false);
        self.links_close(me, false);
        Ok(())
    }

    /// There is no process on the host any more.
    pub(crate) fn bury(&mut self, host: HostId, end: End, power: bool) {
        let image = self.image_of(host);
        let state = &mut self.hosts[host];
        (state.node, state.meeting, state.door) = (None, None, None);
        state.end = end;
        state.inbox.clear();
        state.disk.end(power, &mut self.images[image].bytes);
        if power {
            self.images[image].forget_changes();
        }
        self.net.forget(host);
        self.checks.exclusive.handle_gone(host);
    }

    // ---- disks ----

    /// Which image a host's disk is.
    fn image_of(&self, host: HostId) -> usize {
        if self.plan.shared_disk { 0 } else { host }
    }

    /// What a host's disk holds.
    pub(crate) fn image(&self, host: HostId) -> &[u8] {
        &self.images[self.image_of(host)].bytes
    }

    fn disk_looks(&mut self, host: HostId) -> Result<(), Broken> {
        if self.hosts[host].disk.take_instant() {
            self.disk_is_copied(host);
        }
        let (shared, image) = (self.plan.shared_disk, self.image_of(host));
        let state = &mut self.hosts[host];
        if state.node.is_none() || state.disk.busy {
            return Ok(());
        }
        let shows = state.clock.show(self.now);
        // What a turn found out is known when it ends.
        let in_turn = self.now < state.busy_until_ns;
        if !state.disk.may_begin(shows, in_turn, shared) {
            if shared && state.disk.is_behind_fence(shows) {
                self.schedule(self.now + LOOK_NS, Happening::Disk(host));
            }
            return Ok(());
        }
        if shared && !in_turn {
            state.asks.handle_begin(host, shows)?;
            // A lease is worth what the clocks are: one that jumps while a link is cut ends it too late.
            if !self.plan.has_clock_jumps() {
                self.checks.turns.handle_begin(host, state.generation)?;
            }
        }
        let (least, most) = self.plan.disk_ns;
        let takes = state.random.between(least, most) + state.disk.extra_ns(self.now);
        if let Some(bytes) = state.disk.next_written() {
            self.images[image].mark(&bytes);
        }
        if let Some(done) = state.disk.begin(self.now, &mut self.images[image].bytes) {
            if done.status != pollux_types::DiskStatus::Ok {
                let line = format_args!("its disk fails request {}", done.request);
                self.timeline.say(self.now, NAMES[host], line);
            }
            self.schedule(self.now + takes, Happening::DiskDone(host, done));
        }
        Ok(())
    }
}
