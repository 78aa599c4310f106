//! How two hosts of a deployment become a pair, and how a VM that runs gets a new backup: the shipped machines of
//! `pollux_protocol::pairing`, driven in virtual time, over the same links as everything else. Mirrors `pairing` of
//! `pollux-host`, with `copying` and the part of `recruit` that is about one backup.
//!
//! A driver does one thing at a time. What takes a while (the arbiter, the disks, a copy) ends in a [`Step`] of its own;
//! what is said meanwhile waits. So a host may die, sleep, or lose its link between any two steps.
//!
//! Proofs are toys: a hash in place of a MAC. Not here: who wants to start the VM, and where ([`crate::operator`]).

mod backup;
mod copying;
mod primary;

pub(crate) use backup::Door;
pub(crate) use primary::Meeting;

use crate::check::Broken;
use crate::fault::{HostId, Way};
use crate::storage::Process;
use crate::world::{Happening, World};
use pollux_arbiter::Secret;
use pollux_codec::message::Wire;
use pollux_codec::mirror::Point;
use pollux_protocol::pairing::{BackupInput, Greeting, PrimaryInput};
use pollux_types::Generation;
use std::collections::VecDeque;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// What may go on, and with what; without an input a word has come.
#[derive(Debug)]
pub(crate) enum Step {
    /// The start, or the meeting, on that host.
    Primary(Option<PrimaryInput>),
    /// Its talk with this visitor.
    Backup(HostId, Option<BackupInput>),
}

/// Something is asked of the arbiter, and arrives there.
#[derive(Debug)]
pub(crate) enum Question {
    /// May this generation be this process's? With who holds the one before; `starts`: it is the first of a start.
    Claim { generation: Generation, after: Option<String>, starts: bool },
    /// The generation behind this one is to be nobody's. From that talk.
    Spend { own: Generation, talk: u64 },
    /// What stands there of the generation that this visitor says it has. In that talk.
    LookUp { visitor: HostId, generation: Generation, talk: u64 },
}

/// One side's end of a talk.
#[derive(Debug, Default)]
pub(crate) struct Line {
    /// Its number in this world: what belongs to an earlier one is void.
    talk: u64,
    /// What the other side has said, and this one not taken in.
    heard: VecDeque<Wire>,
    /// The other side says no more.
    ended: bool,
    /// Something is being done.
    busy: bool,
    /// Somebody has told this side to stop.
    stopped: bool,
}

#[derive(Clone, Copy, Debug)]
enum Side {
    Primary,
    Backup,
}

/// That a side knows the secret of a claim.
fn prove(secret: &Secret, side: Side, greeting: &Greeting, nonce: &[u8; 32]) -> [u8; 32] {
    let told = [&secret.0[..], &[side as u8], greeting.holder.as_bytes(), &greeting.nonce, nonce].concat();
    let mut proof = [0; 32];
    for (at, part) in proof.chunks_exact_mut(8).enumerate() {
        part.copy_from_slice(&xxh3_64_with_seed(&told, at as u64).to_le_bytes());
    }
    proof
}

/// The name of the instant at which the disks of two hosts are equal, which a talk has made so.
fn point(talk: u64) -> Point {
    let mut point = [0; 16];
    point[..8].copy_from_slice(&talk.to_le_bytes());
    point
}

impl World {
    /// A new talk on a host that takes part in none.
    fn new_line(&mut self) -> Line {
        self.talks += 1;
        Line { talk: self.talks, ..Line::default() }
    }

    /// Something of a talk on this host happens after so long.
    fn step_after(&mut self, after_ns: u64, host: HostId, talk: u64, step: Step) {
        self.schedule(self.now + after_ns, Happening::Pairing(host, talk, Box::new(step)));
    }

    /// A start, or a backup's talk with a visitor, goes on.
    pub(crate) fn pairing_goes_on(&mut self, host: HostId, talk: u64, step: Step) -> Result<(), Broken> {
        let until = self.hosts[host].paused_until_ns;
        if until > self.now {
            self.step_after(until - self.now, host, talk, step);
            return Ok(());
        }
        match step {
            Step::Primary(input) => self.meeting_goes_on(host, talk, input),
            Step::Backup(visitor, input) => self.visit_goes_on(host, visitor, talk, input),
        }
    }

    /// The talk that a host has with another one before they are a pair, and who it is with to the world's driver.
    fn line(&mut self, Way { from, to }: Way) -> Option<(&mut Line, Step)> {
        let host = &mut self.hosts[to];
        if let Some(meeting) = host.meeting.as_mut().filter(|meeting| meeting.with == from) {
            return Some((&mut meeting.line, Step::Primary(None)));
        }
        let visit = host.door.as_mut()?.line(from)?;
        Some((visit, Step::Backup(from, None)))
    }

    /// Something has been said that belongs to such a talk. If not, here it is again.
    pub(crate) fn talk_hears(&mut self, way: Way, wire: Wire) -> Option<Wire> {
        let Some((line, step)) = self.line(way) else { return Some(wire) };
        line.heard.push_back(wire);
        let talk = line.talk;
        self.step_after(0, way.to, talk, step);
        None
    }

    /// The other side of such a talk says no more. False: there is none.
    pub(crate) fn talk_ends(&mut self, way: Way) -> bool {
        let Some((line, step)) = self.line(way) else { return false };
        line.ended = true;
        let talk = line.talk;
        self.step_after(0, way.to, talk, step);
        true
    }

    /// Somebody tells the start on this host to stop, or whoever adds a backup there that it is not wanted any more.
    pub(crate) fn stop_meeting(&mut self, host: HostId) {
        if let Some(meeting) = &mut self.hosts[host].meeting {
            meeting.line.stopped = true;
            let talk = meeting.line.talk;
            self.step_after(0, host, talk, Step::Primary(None));
        }
    }

    /// A process that is no replica yet is about to do something that others see. False: it has died before.
    fn lives(&mut self, host: HostId) -> bool {
        match &mut self.hosts[host].effects_left {
            Some(0) => {
                self.die(host);
                return false;
            }
            Some(left) => *left -= 1,
            None => {}
        }
        true
    }

    /// Asks the arbiter.
    fn ask(&mut self, host: HostId, question: Question) {
        if self.lives(host) {
            let arrival = self.storage.arrival_ns(self.now, host);
            let process = self.hosts[host].process(host);
            self.schedule(arrival, Happening::Ask(process, question));
        }
    }

    /// The arbiter is asked, and answers.
    pub(crate) fn arbiter_hears(&mut self, process: Process, question: Question) -> Result<(), Broken> {
        let Process { host, .. } = process;
        let (at, talk, step) = match question {
            Question::Claim { generation, after, starts } => {
                let (at, verdict) = self.storage.claim(self.now, process, generation, after, starts)?;
                let line = format_args!("{} claims generation {generation}: {verdict:?}", process.name());
                self.timeline.say(self.now, "arbiter", line);
                if !starts {
                    self.handle_verdict(process, at, generation, verdict);
                    return Ok(());
                }
                let talk = self.hosts[host].meeting.as_ref().map_or(0, Meeting::talk);
                (at, talk, Step::Primary(Some(PrimaryInput::Claimed(verdict))))
            }
            Question::Spend { own, talk } => {
                let told = self.storage.end(self.now, process, own)?;
                let line = format_args!("{} spends generation {own}, and hears so: {told}", process.name());
                self.timeline.say(self.now, "arbiter", line);
                if let Some(meeting) = &mut self.hosts[host].meeting {
                    meeting.handle_spent(told);
                }
                (self.now, talk, Step::Primary(Some(PrimaryInput::Spent)))
            }
            Question::LookUp { visitor, generation, talk } => {
                let (at, looked) = self.storage.look_up(self.now, host, generation);
                let found = looked.map(|(found, secret)| {
                    self.visit(host, visitor, talk).into_iter().for_each(|visit| visit.handle_secret(secret));
                    found
                });
                (at, talk, Step::Backup(visitor, Some(BackupInput::Looked(found))))
            }
        };
        if self.hosts[host].process(host) == process {
            self.step_after(at - self.now, host, talk, step);
        }
        Ok(())
    }
}
