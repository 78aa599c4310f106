//! The primary's start, and the meeting of a VM that runs with a new backup, driven. Mirrored by `backup`.

use super::copying::Copying;
use super::{Line, Question, Side, Step, prove};
use crate::check::Broken;
use crate::check::rules::{NAMELESS, STRANGERS, UNEQUAL, WAITS, WINS};
use crate::deploy::Still;
use crate::fault::{HostId, NAMES, Way, peer_of};
use crate::machines::DISK;
use crate::storage::{Process, VM};
use crate::world::World;
use pollux_codec::message::{DiskHello, Hello, Wire};
use pollux_machine::{Pieces, Replayable};
use pollux_protocol::Verdict;
use pollux_protocol::pairing::{Greeting, PrimaryAction, PrimaryInput, PrimaryStart, Refusal, Terms, Word};
use pollux_replica::divergence::compare;
use pollux_replica::words::{terms, to_wire, to_word};
use pollux_replica::{Event, wire};
use pollux_types::{Digest, Generation};
use xxhash_rust::xxh3::xxh3_64;

/// What work on a host takes that is done before it goes on.
const WORK_NS: u64 = 100_000;

/// What the backup gets.
pub(super) enum Origin {
    /// A machine that stands still.
    Still(Box<Still>),
    /// The VM that runs on this host.
    Running(Copying),
}

/// A start under way.
pub(crate) struct Meeting {
    start: PrimaryStart,
    /// The backup.
    pub(crate) with: HostId,
    pub(crate) begun_ns: u64,
    pub(super) line: Line,
    pub(super) origin: Origin,
    hello: Hello,
    process: Process,
    /// What its claim stands on.
    after: Option<String>,
    /// It has been told that it has won.
    has_won: bool,
    /// The backup has proven itself.
    is_known: bool,
    /// The backup's machine is another one.
    is_unequal: bool,
    /// It has spent its generation, and not heard that it is spent.
    is_unheard: bool,
}

impl Meeting {
    pub(super) fn talk(&self) -> u64 {
        self.line.talk
    }

    /// Whether it is a VM that runs which meets a backup.
    pub(crate) fn runs(&self) -> bool {
        matches!(self.origin, Origin::Running(_))
    }

    pub(super) fn handle_spent(&mut self, heard: bool) {
        self.is_unheard = !heard;
    }
}

impl World {
    /// What a machine on this host is, to a backup.
    pub(crate) fn hello(
        &self,
        host: HostId,
        generation: Generation,
        snapshot_bytes: u64,
        runs: bool,
    ) -> Hello {
        let (settings, image) = (self.recipe.protocol(), self.image(host));
        let shared = self.plan.shared_disk;
        let content_hash = (!shared && !runs).then(|| xxh3_64(image));
        Hello {
            software: "pollux".into(),
            vm: VM.into(),
            generation,
            harts: 1,
            ram_bytes: self.plan.machine.ram_bytes(),
            disks: vec![DiskHello { slot: DISK, shared, bytes: image.len() as u64, content_hash }],
            heartbeat_ns: settings.heartbeat_every_ns,
            failure_ns: settings.failure_after_ns,
            snapshot_bytes,
            machine: format!("{:?}", self.plan.machine),
            spec: Vec::new(),
        }
    }

    /// A process on `me` starts the VM with a backup on `with`, in a generation that it has found free.
    pub(crate) fn begin_start(
        &mut self,
        (me, with): (HostId, HostId),
        (generation, after): (Generation, Option<String>),
        mut still: Still,
    ) {
        let bytes = Pieces::of(&mut still.machine).bytes();
        let hello = self.hello(me, generation, bytes, false);
        self.meet((me, with), hello, after, Origin::Still(Box::new(still)));
    }

    /// The VM that runs on `me` in this generation meets the backup that waits on `with`, if one does.
    pub(crate) fn begin_join(&mut self, me: HostId, with: HostId) {
        let generation = Generation(self.hosts[me].generation);
        // The most that the copy may have.
        let hello = self.hello(me, generation, 2 * self.plan.machine.ram_bytes(), true);
        self.meet((me, with), hello, None, Origin::Running(Copying::default()));
    }

    fn meet(&mut self, (me, with): (HostId, HostId), hello: Hello, after: Option<String>, origin: Origin) {
        let process = self.hosts[me].process(me);
        let (vm, generation) = (VM.into(), hello.generation);
        let arbiter = self.storage.id();
        let greeting = Greeting { vm, generation, arbiter, holder: process.name(), nonce: [0; 32] };
        let runs = matches!(origin, Origin::Running(_));
        let offer = Some(Terms { runs, ..terms(&hello) });
        let start = PrimaryStart::new(greeting, offer, self.hosts[me].clock.show(self.now));
        let line = self.new_line();
        let talk = line.talk;
        self.hosts[me].meeting = Some(Meeting {
            start,
            with,
            begun_ns: self.now,
            line,
            origin,
            hello,
            process,
            after,
            has_won: runs,
            is_known: false,
            is_unequal: false,
            is_unheard: false,
        });
        self.step_after(WORK_NS, me, talk, Step::Primary(None));
    }

    pub(super) fn meeting_goes_on(
        &mut self,
        me: HostId,
        talk: u64,
        input: Option<PrimaryInput>,
    ) -> Result<(), Broken> {
        let now = self.hosts[me].clock.show(self.now);
        let Some(meeting) = self.hosts[me].meeting.as_mut().filter(|meeting| meeting.line.talk == talk)
        else {
            return Ok(());
        };
        match input {
            // Nobody looks at the clock while he works.
            Some(PrimaryInput::Tick) | None if meeting.line.busy => return Ok(()),
            Some(input) => {
                meeting.line.busy = false;
                meeting.has_won |= input == PrimaryInput::Claimed(Verdict::Won);
                meeting.start.handle(now, input);
            }
            None => {}
        }
        while let Some(meeting) = self.hosts[me].meeting.as_mut().filter(|meeting| !meeting.line.busy) {
            let line = &mut meeting.line;
            let next = if std::mem::take(&mut line.stopped) {
                Some(PrimaryInput::Stop)
            } else if let Some(action) = meeting.start.poll_action() {
                self.meeting_does(me, action)?
            } else if let Some(wire) = line.heard.pop_front() {
                Some(PrimaryInput::Received(to_word(&wire)))
            } else if std::mem::take(&mut line.ended) {
                Some(PrimaryInput::Failed)
            } else {
                return self.meeting_waits(me);
            };
            if let (Some(input), Some(meeting)) = (next, &mut self.hosts[me].meeting) {
                meeting.start.handle(now, input);
            }
        }
        Ok(())
    }

    /// There is nothing to do but to wait for the backup.
    fn meeting_waits(&mut self, me: HostId) -> Result<(), Broken> {
        let Some(meeting) = &self.hosts[me].meeting else { return Ok(()) };
        let Some(deadline) = meeting.start.deadline() else {
            return Err(Broken(WAITS, format!("{} waits for {}", NAMES[me], NAMES[meeting.with])));
        };
        let (at, talk) = (self.hosts[me].clock.when(deadline).max(self.now + 1), meeting.line.talk);
        self.step_after(at - self.now, me, talk, Step::Primary(Some(PrimaryInput::Tick)));
        Ok(())
    }

    /// Does what the start asks for; returns what came of it, if that is known at once.
    fn meeting_does(&mut self, me: HostId, action: PrimaryAction) -> Result<Option<PrimaryInput>, Broken> {
        use PrimaryAction as Do;
        let is_work = matches!(action, Do::Mark | Do::Draw | Do::PlugIn);
        if is_work && std::mem::take(&mut self.hosts[me].fails_next) {
            return Ok(Some(PrimaryInput::Failed));
        }
        let Some(meeting) = &mut self.hosts[me].meeting else { return Ok(None) };
        let (with, talk) = (meeting.with, meeting.line.talk);
        Ok(match action {
            Do::Connect => {
                meeting.line.busy = true;
                let reached = self.reach(me, with);
                let input = if reached { PrimaryInput::Connected } else { PrimaryInput::NotConnected };
                self.step_after(2 * self.plan.link_ns.1, me, talk, Step::Primary(Some(input)));
                None
            }
            Do::Claim(generation) => {
                meeting.line.busy = true;
                let after = meeting.after.clone();
                self.ask(me, Question::Claim { generation, after, starts: true });
                None
            }
            Do::Mark => {
                meeting.line.busy = true;
                self.step_after(WORK_NS, me, talk, Step::Primary(Some(PrimaryInput::Marked)));
                None
            }
            Do::Draw => {
                let mut nonce = [talk as u8; 32];
                nonce[..8].copy_from_slice(&self.hosts[me].random.next().to_le_bytes());
                Some(PrimaryInput::Nonce(nonce))
            }
            Do::Send(word) => self.tell_backup(me, word)?,
            Do::Check { greeting, nonce, proof } => {
                let secret = meeting.process.secret();
                meeting.is_known = proof == prove(&secret, Side::Backup, &greeting, &nonce);
                let ours = meeting.is_known.then(|| prove(&secret, Side::Primary, &greeting, &nonce));
                Some(PrimaryInput::Checked(ours))
            }
            Do::SendState => self.send_state(me),
            Do::Compare(theirs) => {
                let compared = self.hosts[me].meeting.as_mut().and_then(|meeting| meeting.compare(&theirs));
                Some(PrimaryInput::Compared(compared))
            }
            Do::PlugIn => {
                let now = self.hosts[me].clock.show(self.now);
                if let Some(node) = &mut self.hosts[me].node {
                    node.joiner_built(now, peer_of(with));
                    self.wake(me, self.now);
                }
                Some(PrimaryInput::PluggedIn)
            }
            Do::Spend(own) => {
                // Until it hears otherwise.
                (meeting.line.busy, meeting.is_unheard) = (true, true);
                self.ask(me, Question::Spend { own, talk });
                None
            }
            Do::Run => {
                self.meeting_succeeds(me)?;
                None
            }
            Do::GiveUp(why) => {
                self.meeting_fails(me, &why)?;
                None
            }
        })
    }

    fn tell_backup(&mut self, me: HostId, word: Word) -> Result<Option<PrimaryInput>, Broken> {
        let Some(meeting) = &self.hosts[me].meeting else { return Ok(None) };
        let is_greeting = matches!(word, Word::Greet(_));
        let (name, with) = (word.name(), meeting.with);
        if is_greeting && !meeting.has_won {
            let what = format!("{} greets {} in a generation that it has not won", NAMES[me], NAMES[with]);
            return Err(Broken(WINS, what));
        }
        if !is_greeting && !meeting.is_known {
            let what = format!("{} says {name} to {}, which has proven nothing", NAMES[me], NAMES[with]);
            return Err(Broken(STRANGERS, what));
        }
        let wire = to_wire(word, Some(&meeting.hello));
        if !self.lives(me) {
            return Ok(None);
        }
        self.timeline.say(self.now, NAMES[me], format_args!("says {name} to {}", NAMES[with]));
        let sent = wire.is_some_and(|wire| self.say(self.now, Way { from: me, to: with }, &wire));
        Ok((!sent).then_some(PrimaryInput::Failed))
    }

    fn send_state(&mut self, me: HostId) -> Option<PrimaryInput> {
        let now = self.hosts[me].clock.show(self.now);
        let meeting = self.hosts[me].meeting.as_mut()?;
        let (way, talk) = (Way { from: me, to: meeting.with }, meeting.line.talk);
        meeting.line.busy = true;
        let pieces: Vec<_> = match &mut meeting.origin {
            Origin::Still(still) => Pieces::of(&mut still.machine).collect(),
            Origin::Running(copying) => {
                copying.want(now);
                self.wake(me, self.now);
                return None;
            }
        };
        let mut offset = 0;
        for bytes in pieces {
            let len = bytes.len() as u64;
            self.say(self.now, way, &Wire::State { offset, bytes });
            offset += len;
        }
        self.say(self.now, way, &Wire::StateEnd { total: offset });
        self.step_after(WORK_NS, me, talk, Step::Primary(Some(PrimaryInput::Sent)));
        None
    }

    /// The VM runs with its backup; or has one that it feeds, and that will count once it has caught up.
    fn meeting_succeeds(&mut self, me: HostId) -> Result<(), Broken> {
        let Some(meeting) = self.hosts[me].meeting.take() else { return Ok(()) };
        if meeting.is_unequal {
            let what = format!("{} runs beside {}, whose machine is another", NAMES[me], NAMES[meeting.with]);
            return Err(Broken(UNEQUAL, what));
        }
        if let Origin::Still(still) = meeting.origin {
            self.vm_runs((me, meeting.with), meeting.hello.generation, *still);
        }
        let mut ended = meeting.line.ended;
        for wire in meeting.line.heard {
            match wire::from_wire(wire) {
                Some(message) => self.tell(me, Event::Message(peer_of(meeting.with), message)),
                None => ended = true,
            }
        }
        if ended {
            self.tell(me, Event::LinkLost(peer_of(meeting.with)));
        }
        Ok(())
    }

    fn meeting_fails(&mut self, me: HostId, why: &Refusal) -> Result<(), Broken> {
        let Some(meeting) = self.hosts[me].meeting.take() else { return Ok(()) };
        let line = format_args!("makes no pair with {}: {why}", NAMES[meeting.with]);
        self.timeline.say(self.now, NAMES[me], line);
        self.link_closes(Way { from: me, to: meeting.with });
        if meeting.runs() {
            self.cancel_join(me);
            return Ok(());
        }
        // Rule: who fails gives back.
        if self.storage.newest_holder() == Some(meeting.process) && !meeting.is_unheard {
            let what = format!("{} has not started the VM, and holds it", NAMES[me]);
            return Err(Broken(NAMELESS, what));
        }
        Ok(())
    }
}

impl Meeting {
    /// In what the backup's machine differs.
    fn compare(&mut self, theirs: &Digest) -> Option<String> {
        let ours = match &mut self.origin {
            Origin::Still(still) => still.machine.digest(),
            Origin::Running(copying) => copying.digest()?.clone(),
        };
        let differs = compare(&ours, theirs).map(|difference| difference.to_string());
        self.is_unequal = differs.is_some();
        differs
    }
}
