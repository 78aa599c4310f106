//! A backup that waits, and its talk with each visitor, driven. Mirrored by `primary`.

use super::{Line, Question, Side, Step, point, prove};
use crate::check::Broken;
use crate::check::rules::{EQUAL, READY, STRANGERS, WAITS};
use crate::fault::{HostId, NAMES, STRANGER, Way, peer_of};
use crate::machines::{DISK, Observed, Tally};
use crate::world::World;
use pollux_arbiter::Secret;
use pollux_codec::message::Wire;
use pollux_codec::mirror::Mirror;
use pollux_machine::Replayable;
use pollux_protocol::pairing::backup::BUSY;
use pollux_protocol::pairing::{BackupAction, BackupInput, BackupStart, Greeting, Own, OwnDisk, Word};
use pollux_replica::Event;
use pollux_replica::words::{to_wire, to_word};
use pollux_types::{ClockRate, Input, VirtTime};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use xxhash_rust::xxh3::xxh3_64;

/// What it takes a host to open its disks and read them.
const DISKS_NS: u64 = 500_000;

/// Where primaries knock.
#[derive(Default)]
pub(crate) struct Door {
    visits: BTreeMap<HostId, Visit>,
}

/// A talk with a visitor.
pub(crate) struct Visit {
    start: BackupStart,
    begun_ns: u64,
    line: Line,
    greeting: Option<Greeting>,
    /// Of the claim that was looked up, or another one.
    secret: Option<Secret>,
    nonce: [u8; 32],
    /// What was said last that is more than a word.
    piece: Vec<u8>,
    snapshot: Vec<u8>,
    machine: Option<Observed>,
    tally: Rc<RefCell<Tally>>,
    /// What the machine had done by the instant that it is copied at, and the digests that had been taken.
    past: (Tally, usize),
    /// The sum of the disk as it was then.
    disk: Option<u64>,
    /// It has proven that it reads the same arbiter.
    is_known: bool,
    has_place: bool,
    is_plugged_in: bool,
}

impl Door {
    /// Whether what a visitor says is for the replica that this process is about to be.
    pub(crate) fn is_plugged_in(&self) -> bool {
        self.visits.values().any(|visit| visit.is_plugged_in)
    }

    /// The talk with a visitor that is not this process's primary yet.
    pub(super) fn line(&mut self, visitor: HostId) -> Option<&mut Line> {
        let visit = self.visits.get_mut(&visitor).filter(|visit| !visit.is_plugged_in)?;
        Some(&mut visit.line)
    }

    fn is_taken(&self) -> bool {
        self.visits.values().any(|visit| visit.has_place)
    }

    /// Whether it has been busy with one visitor since then, or longer.
    pub(crate) fn is_taken_since(&self, ns: u64) -> bool {
        self.visits.values().any(|visit| visit.has_place && visit.begun_ns <= ns)
    }
}

impl Visit {
    pub(super) fn handle_secret(&mut self, secret: Option<Secret>) {
        self.secret = secret;
    }

    /// Without the claim's secret nothing is proved, whatever the peer says.
    fn prove(&mut self, greeting: &Greeting, known: bool, random: u64) -> BackupInput {
        let drawn = Secret([random as u8; 32]);
        let secret = self.secret.filter(|_| known).unwrap_or(drawn);
        self.secret = Some(secret);
        self.nonce[..8].copy_from_slice(&random.to_le_bytes());
        let nonce = self.nonce;
        BackupInput::Proved { nonce, proof: prove(&secret, Side::Backup, greeting, &nonce) }
    }

    fn check(&mut self, theirs: &[u8; 32]) -> BackupInput {
        let claimed = self.secret.zip(self.greeting.as_ref());
        let ours = claimed.map(|(secret, greeting)| prove(&secret, Side::Primary, greeting, &self.nonce));
        self.is_known = ours.as_ref() == Some(theirs);
        BackupInput::Checked(self.is_known)
    }

    fn knock(&mut self, is_taken: bool) -> Result<BackupInput, &'static str> {
        if !self.is_known {
            return Err("takes a machine from somebody who has proven nothing");
        }
        self.has_place = !is_taken;
        Ok(if is_taken { BackupInput::Busy } else { BackupInput::Taken })
    }

    fn receive(&mut self, wire: Wire) -> Word {
        let word = to_word(&wire);
        if let Wire::State { bytes, .. } | Wire::Disks { frame: bytes } = wire {
            self.piece = bytes;
        }
        word
    }
}

impl World {
    pub(super) fn visit(&mut self, host: HostId, visitor: HostId, talk: u64) -> Option<&mut Visit> {
        let visit = self.hosts[host].door.as_mut()?.visits.get_mut(&visitor)?;
        (visit.line.talk == talk).then_some(visit)
    }

    /// What the machine that this visitor sends had done by the instant that it was copied at.
    pub(super) fn set_past(&mut self, host: HostId, visitor: HostId, past: (Tally, usize)) {
        let visits = self.hosts[host].door.as_mut().map(|door| &mut door.visits);
        if let Some(visit) = visits.and_then(|visits| visits.get_mut(&visitor)) {
            visit.past = past;
        }
    }

    /// What the disk was at that instant that this visitor sends, as a sum.
    pub(super) fn set_copied(&mut self, host: HostId, visitor: HostId, sum: u64) {
        let visits = self.hosts[host].door.as_mut().map(|door| &mut door.visits);
        if let Some(visit) = visits.and_then(|visits| visits.get_mut(&visitor)) {
            visit.disk = Some(sum);
        }
    }

    /// A primary tries to reach the backup that waits on a host. False: nobody answers there.
    pub(super) fn reach(&mut self, from: HostId, to: HostId) -> bool {
        let way = Way { from, to };
        let is_cut = [way, way.back()].iter().any(|way| self.links[*way].cut_until_ns > self.now);
        if is_cut || self.hosts[to].door.as_ref().is_none_or(Door::is_plugged_in) {
            return false;
        }
        self.links.connect(way);
        self.receive(to, from, Vec::new());
        true
    }

    /// Somebody is at the door, and has said this.
    pub(crate) fn receive(&mut self, host: HostId, visitor: HostId, said: Vec<Wire>) {
        let now = self.hosts[host].clock.show(self.now);
        let line = Line { heard: said.into(), ..self.new_line() };
        let (talk, begun_ns) = (line.talk, self.now);
        let Some(door) = &mut self.hosts[host].door else { return };
        let visit = Visit {
            start: BackupStart::new(Own::default(), now),
            begun_ns,
            line,
            greeting: None,
            secret: None,
            nonce: [0; 32],
            piece: Vec::new(),
            snapshot: Vec::new(),
            machine: None,
            tally: Rc::default(),
            past: (Tally::default(), 0),
            disk: None,
            is_known: false,
            has_place: false,
            is_plugged_in: false,
        };
        door.visits.insert(visitor, visit);
        self.step_after(1, host, talk, Step::Backup(visitor, None));
    }

    /// Somebody tells the process that waits on this host to stop.
    pub(crate) fn close_door(&mut self, host: HostId) {
        let visits = self.hosts[host].door.iter_mut().flat_map(|door| &mut door.visits);
        let talks: Vec<_> = visits
            .map(|(visitor, visit)| {
                visit.line.stopped = true;
                (*visitor, visit.line.talk)
            })
            .collect();
        if talks.is_empty() {
            self.hosts[host].door = None;
        }
        for (visitor, talk) in talks {
            self.step_after(0, host, talk, Step::Backup(visitor, None));
        }
    }

    pub(super) fn visit_goes_on(
        &mut self,
        me: HostId,
        visitor: HostId,
        talk: u64,
        input: Option<BackupInput>,
    ) -> Result<(), Broken> {
        let now = self.hosts[me].clock.show(self.now);
        let Some(visit) = self.visit(me, visitor, talk) else { return Ok(()) };
        match input {
            Some(BackupInput::Tick) | None if visit.line.busy => return Ok(()),
            Some(input) => {
                visit.line.busy = false;
                visit.start.handle(now, input);
            }
            None => {}
        }
        while let Some(visit) = self.visit(me, visitor, talk).filter(|visit| !visit.line.busy) {
            let next = if std::mem::take(&mut visit.line.stopped) {
                Some(BackupInput::Stop)
            } else if let Some(action) = visit.start.poll_action() {
                self.visit_does(me, visitor, talk, action)?
            } else if let Some(wire) = visit.line.heard.pop_front() {
                Some(BackupInput::Received(visit.receive(wire)))
            } else if std::mem::take(&mut visit.line.ended) {
                Some(BackupInput::Failed)
            } else {
                return self.visit_waits(me, visitor, talk);
            };
            if let (Some(input), Some(visit)) = (next, self.visit(me, visitor, talk)) {
                visit.start.handle(now, input);
            }
        }
        Ok(())
    }

    fn visit_waits(&mut self, me: HostId, visitor: HostId, talk: u64) -> Result<(), Broken> {
        let Some(visit) = self.visit(me, visitor, talk) else { return Ok(()) };
        let Some(deadline) = visit.start.deadline() else {
            return Err(Broken(WAITS, format!("{} waits for {}", NAMES[me], NAMES[visitor])));
        };
        let at = self.hosts[me].clock.when(deadline).max(self.now + 1);
        self.step_after(at - self.now, me, talk, Step::Backup(visitor, Some(BackupInput::Tick)));
        Ok(())
    }

    /// Does what the talk asks for; returns what came of it, if that is known at once.
    fn visit_does(
        &mut self,
        me: HostId,
        visitor: HostId,
        talk: u64,
        action: BackupAction,
    ) -> Result<Option<BackupInput>, Broken> {
        use BackupAction as Do;
        let is_work = matches!(action, Do::OpenDisks | Do::Fit(_) | Do::Build | Do::PlugIn);
        if is_work && std::mem::take(&mut self.hosts[me].fails_next) {
            return Ok(Some(BackupInput::Unfit("something on this host is not as it must be".into())));
        }
        let is_taken = self.hosts[me].door.as_ref().is_none_or(Door::is_taken);
        let random = self.hosts[me].random.next();
        let Some(visit) = self.visit(me, visitor, talk) else { return Ok(None) };
        Ok(match action {
            Do::LookUp(greeting) => {
                let generation = greeting.generation;
                (visit.line.busy, visit.greeting) = (true, Some(greeting));
                self.ask(me, Question::LookUp { visitor, generation, talk });
                None
            }
            Do::Prove { greeting, known } => Some(visit.prove(&greeting, known, random)),
            Do::Send(word) => self.tell_visitor(me, visitor, talk, word)?,
            Do::Check(theirs) => Some(visit.check(&theirs)),
            Do::Knock => Some(
                visit.knock(is_taken).map_err(|what| Broken(STRANGERS, format!("{} {what}", NAMES[me])))?,
            ),
            Do::OpenDisks => {
                visit.line.busy = true;
                // The disks of a VM that runs come along.
                let runs = visit.start.runs();
                let disks = BackupInput::Disks(vec![self.own_disk(me, runs)]);
                self.step_after(DISKS_NS, me, talk, Step::Backup(visitor, Some(disks)));
                None
            }
            Do::Fit(_) => Some(BackupInput::Fits(Ok(()))),
            Do::Keep => {
                visit.snapshot.append(&mut visit.piece);
                None
            }
            Do::KeepDisks => {
                let (frame, sum) = (std::mem::take(&mut visit.piece), visit.disk);
                self.keep_disks(me, &frame, sum)?
            }
            Do::Build => Some(self.build(me, visitor, talk)),
            Do::PlugIn => {
                visit.is_plugged_in = true;
                Some(BackupInput::PluggedIn)
            }
            Do::Digest => {
                let digest = visit.machine.as_mut().map(Replayable::digest);
                Some(digest.map_or(BackupInput::Failed, BackupInput::Digested))
            }
            Do::Back => {
                self.visit_succeeds(me, visitor);
                None
            }
            Do::GiveUp(why) => {
                let line = format_args!("leaves its visitor {}: {why}", NAMES[visitor]);
                self.timeline.say(self.now, NAMES[me], line);
                self.visit_ends(me, visitor);
                None
            }
        })
    }

    fn own_disk(&self, me: HostId, runs: bool) -> OwnDisk {
        let (shared, image) = (self.plan.shared_disk, self.image(me));
        OwnDisk {
            slot: DISK,
            shared,
            read_only: false,
            bytes: image.len() as u64,
            content_hash: (!shared && !runs).then(|| xxh3_64(image)),
        }
    }

    fn keep_disks(
        &mut self,
        me: HostId,
        frame: &[u8],
        sum: Option<u64>,
    ) -> Result<Option<BackupInput>, Broken> {
        match Mirror::decode(frame) {
            Ok(Mirror::Data { offset, bytes, .. }) => self.images[me].take(offset, &bytes),
            Ok(Mirror::End { point }) => {
                self.images[me].begin(point);
                if sum.is_some_and(|sum| sum != xxh3_64(self.image(me))) {
                    return Err(Broken(EQUAL, format!("{} has a disk that never was", NAMES[me])));
                }
            }
            other => return Ok(Some(BackupInput::Unfit(format!("{other:?}")))),
        }
        Ok(None)
    }

    fn build(&mut self, me: HostId, visitor: HostId, talk: u64) -> BackupInput {
        let flips = std::mem::take(&mut self.hosts[me].flips_next);
        let kind = self.plan.machine;
        let Some(visit) = self.visit(me, visitor, talk) else { return BackupInput::Failed };
        match kind.restore(&std::mem::take(&mut visit.snapshot)) {
            Ok(mut machine) => {
                if flips {
                    let time = VirtTime(machine.time().0 + 1);
                    machine.apply(&Input::Clock { time, rate: ClockRate::default() });
                }
                *visit.tally.borrow_mut() = Tally { steps: 0, ..visit.past.0.clone() };
                visit.machine = Some(Observed::new(machine, visit.tally.clone()));
                BackupInput::Built { ram_bytes: kind.ram_bytes(), read_only: vec![(DISK, false)] }
            }
            Err(why) => BackupInput::Unfit(why),
        }
    }

    fn tell_visitor(
        &mut self,
        me: HostId,
        visitor: HostId,
        talk: u64,
        word: Word,
    ) -> Result<Option<BackupInput>, Broken> {
        let Some(visit) = self.visit(me, visitor, talk) else { return Ok(None) };
        let (is_known, is_plugged_in) = (visit.is_known, visit.is_plugged_in);
        let (name, is_ready) = (word.name(), matches!(word, Word::Ready(_)));
        if !is_known && !matches!(word, Word::Challenge { .. }) {
            let what = format!("{} says {name} to {}, which has proven nothing", NAMES[me], NAMES[visitor]);
            return Err(Broken(STRANGERS, what));
        }
        if is_ready && !is_plugged_in {
            return Err(Broken(READY, format!("{} is ready, and nothing is plugged in", NAMES[me])));
        }
        if !self.lives(me) {
            return Ok(None);
        }
        self.timeline.say(self.now, NAMES[me], format_args!("says {name} to {}", NAMES[visitor]));
        let sent = visitor == STRANGER
            || to_wire(word, None)
                .is_some_and(|wire| self.say(self.now, Way { from: me, to: visitor }, &wire));
        Ok(match (sent, is_ready) {
            (true, true) => Some(BackupInput::Sent),
            (true, false) => None,
            (false, _) => Some(BackupInput::Failed),
        })
    }

    fn visit_ends(&mut self, me: HostId, visitor: HostId) {
        if visitor != STRANGER {
            self.link_closes(Way { from: me, to: visitor });
        }
        let Some(door) = &mut self.hosts[me].door else { return };
        door.visits.remove(&visitor);
        if self.hosts[me].past.ordered {
            self.close_door(me);
        }
    }

    /// This process backs up what its visitor runs. There is no place for anybody else.
    fn visit_succeeds(&mut self, me: HostId, visitor: HostId) {
        let Some(mut door) = self.hosts[me].door.take() else { return };
        let Some(visit) = door.visits.remove(&visitor) else { return };
        for (other, visit) in door.visits {
            if other != STRANGER {
                if visit.is_known {
                    self.say(self.now, Way { from: me, to: other }, &Wire::Refuse { reason: BUSY.into() });
                }
                self.link_closes(Way { from: me, to: other });
            }
        }
        let Visit { start, greeting, machine, tally, past, line, .. } = visit;
        let (Some(machine), Some(greeting)) = (machine, greeting) else { return };
        if !start.runs() && !self.plan.shared_disk {
            // Compared, and from here on written alike.
            for host in [me, visitor] {
                self.images[host].begin(point(line.talk));
            }
        }
        self.hosts[me].known.insert(greeting.generation.0, greeting.holder.clone());
        self.vm_is_backed((me, visitor), greeting.generation, start.instant(), (machine, tally), past.1);
        if line.ended {
            self.tell(me, Event::LinkLost(peer_of(visitor)));
        }
    }
}
