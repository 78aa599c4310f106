//! The backup's start with one visitor, driven.

use super::line::{self, Exchanged};
use super::{LAST_WORD_PATIENCE, PairingError};
use crate::auth::{Side, bound, is_proof, prove};
use crate::memory::{self, check_snapshot};
use pollux_arbiter::Secret;
use pollux_codec::message::{Greet, Hello, Wire, machine_name};
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::link::{LinkError, LinkReader, LinkSender};
use pollux_machine::{Build, DiskPart, Parts, Replayable};
use pollux_protocol::pairing::backup::BUSY;
use pollux_protocol::pairing::{BackupAction, BackupInput, BackupStart, Found, Own, OwnDisk, Word};
use pollux_store::random::random_bytes;
use pollux_types::Lsn;

/// What a backup's start needs of whoever waits. Errors are reasons, for people; the primary hears them.
pub(crate) trait BackupHost {
    /// Opens this side's disks, and reads them if they are to be compared.
    fn open_disks(&mut self) -> Result<Vec<OwnDisk>, String>;
    /// Whether anything on this host is against the machine that is offered.
    fn fit(&mut self, greet: &Greet, hello: &Hello) -> Result<(), String>;
    /// Of a VM that runs: the primary says this about its disks; what to answer.
    fn disks_frame(&mut self, frame: &[u8]) -> Result<Vec<Vec<u8>>, String>;
}

/// A visitor that has proven itself, and sent its offer.
#[derive(Debug)]
pub(crate) struct Visit {
    /// What it wants.
    pub hello: Hello,
    /// What it has proven.
    pub greet: Greet,
    talk: Talk,
}

/// The state machine, and the link that it talks over.
#[derive(Debug)]
struct Talk {
    start: BackupStart,
    link: LinkSender,
    reader: Option<LinkReader>,
    greet: Option<Greet>,
    hello: Option<Hello>,
    /// The piece of the snapshot, or the message about disks, that was received last.
    piece: Vec<u8>,
    broken: Option<LinkError>,
}

/// Meets a peer: until it has proven itself and sent its Hello. `look_up` says what stands at this side's arbiter, and
/// the secret of the claim; a peer that names one that is not there is told nothing of that.
pub(crate) fn meet(
    link: LinkSender,
    mut reader: LinkReader,
    own: Own,
    look_up: impl FnOnce(&Greet) -> Result<(Found, Option<Secret>), String>,
) -> Result<Visit, PairingError> {
    let start = BackupStart::new(own, clock::now());
    let binding = link.binding();
    // Who has lost its power in mid-talk would keep this side's place until its step is overdue.
    reader.watch_closely(true);
    let (greet, hello, piece, broken) = (None, None, Vec::new(), None);
    let mut talk = Talk { start, link, reader: Some(reader), greet, hello, piece, broken };
    let mut look_up = Some(look_up);
    let (mut claimed, mut nonce) = (None, [0; 32]);
    loop {
        let input = match (talk.next(None)?, talk.greet.clone(), talk.hello.clone()) {
            (BackupAction::Knock, Some(greet), Some(hello)) => return Ok(Visit { hello, greet, talk }),
            (BackupAction::LookUp(_), Some(greet), _) => {
                let looked = look_up.take().map(|look_up| look_up(&greet));
                let looked = looked.unwrap_or_else(|| Err("it was looked up before".into()));
                BackupInput::Looked(looked.map(|(found, secret)| {
                    claimed = secret.map(|secret| bound(&secret, &binding));
                    found
                }))
            }
            (BackupAction::Prove { known, .. }, Some(greet), _) => {
                // Without a secret nothing is proved, whatever the peer says.
                let secret = match claimed.filter(|_| known) {
                    Some(secret) => secret,
                    None => Secret(random_bytes()?),
                };
                (nonce, claimed) = (random_bytes()?, Some(secret));
                BackupInput::Proved { nonce, proof: prove(&secret, Side::Backup, &greet, &nonce) }
            }
            (BackupAction::Check(proof), Some(greet), _) => {
                let is_one = |secret| is_proof(&secret, Side::Primary, &greet, &nonce, &proof);
                BackupInput::Checked(claimed.is_some_and(is_one))
            }
            _ => BackupInput::Failed,
        };
        talk.handle(input);
    }
}

/// Tells a peer that there is no place for it, and lets it read that.
pub(crate) fn turn_away(mut link: LinkSender, mut reader: LinkReader) {
    line::refuse(&mut link, BUSY);
    link.end(&mut reader, LAST_WORD_PATIENCE);
}

impl Visit {
    /// Takes the visitor in: compares, and builds its machine. Say [`Visit::ready`] when all else is at hand.
    pub(crate) fn take<B: Build>(
        &mut self,
        host: &mut impl BackupHost,
        (builder, kind, parts_of): (B, &str, impl Fn(&B::Machine) -> Parts + Copy),
        stop: &EventSender,
    ) -> Result<B::Machine, PairingError> {
        let (mut builder, mut machine) = (Some(builder), None);
        let talk = &mut self.talk;
        talk.handle(BackupInput::Taken);
        loop {
            let input = match talk.next(Some(stop))? {
                BackupAction::OpenDisks => {
                    host.open_disks().map_or_else(BackupInput::Unfit, BackupInput::Disks)
                }
                BackupAction::Fit(terms) => {
                    let fits =
                        host.fit(&self.greet, &self.hello).and_then(|()| check_kind(&self.hello, kind));
                    BackupInput::Fits(
                        fits.and_then(|()| check_snapshot(&self.hello, terms.runs, memory::available())),
                    )
                }
                BackupAction::Keep => match builder.as_mut().map(|builder| builder.push(&talk.piece)) {
                    Some(Ok(())) => BackupInput::Kept,
                    Some(Err(error)) => BackupInput::Unfit(error.to_string()),
                    None => BackupInput::Failed,
                },
                BackupAction::KeepDisks => match host.disks_frame(&talk.piece) {
                    Ok(answers) => {
                        talk.handle(BackupInput::Kept);
                        answers.into_iter().for_each(|frame| talk.send(&Wire::Disks { frame }, Some(stop)));
                        continue;
                    }
                    Err(why) => BackupInput::Unfit(why),
                },
                BackupAction::Build => match builder.take().map(Build::finish) {
                    Some(Ok(built)) => {
                        let parts = parts_of(&built);
                        let disk = |disk: &DiskPart| (disk.slot, disk.read_only);
                        let read_only = parts.disks.iter().map(disk).collect();
                        machine = Some(built);
                        BackupInput::Built { ram_bytes: parts.memory_bytes, read_only }
                    }
                    Some(Err(error)) => BackupInput::Unfit(error.to_string()),
                    None => BackupInput::Failed,
                },
                BackupAction::PlugIn => match machine.take() {
                    Some(machine) => return Ok(machine),
                    None => BackupInput::Failed,
                },
                _ => BackupInput::Failed,
            };
            talk.handle(input);
        }
    }

    /// Whether the VM that is offered runs already, and is to be joined.
    #[must_use]
    pub(crate) fn runs(&self) -> bool {
        self.talk.start.runs()
    }

    /// Of a VM that runs: the newest record that its machine has seen.
    #[must_use]
    pub(crate) fn joins_at(&self) -> Option<Lsn> {
        self.talk.start.instant()
    }

    /// What the peer says from here on is for whoever takes this: the protocol, once the pair is one.
    pub(crate) fn take_reader(&mut self) -> Option<LinkReader> {
        let mut reader = self.talk.reader.take()?;
        reader.watch_closely(false);
        Some(reader)
    }

    /// The last word: from here on this side backs `machine` up, and the primary runs. `plugged_in`: whether all that
    /// may fail on this host has not; if it has, the primary hears why.
    pub(crate) fn ready(
        mut self,
        machine: &mut impl Replayable,
        plugged_in: Result<(), String>,
        stop: &EventSender,
    ) -> Result<LinkSender, PairingError> {
        let talk = &mut self.talk;
        talk.handle(plugged_in.map_or_else(BackupInput::Unfit, |()| BackupInput::PluggedIn));
        loop {
            let input = match talk.next(Some(stop))? {
                BackupAction::Digest => BackupInput::Digested(machine.digest()),
                BackupAction::Back => return Ok(self.talk.link),
                _ => BackupInput::Failed,
            };
            talk.handle(input);
        }
    }

    /// Tells the visitor that there is no place for it, and lets it read that.
    pub(crate) fn turn_away(self) {
        let mut talk = self.talk;
        talk.handle(BackupInput::Busy);
        let _ = talk.next(None);
        if let Some(mut reader) = talk.reader {
            talk.link.end(&mut reader, LAST_WORD_PATIENCE);
        }
    }
}

impl Talk {
    /// The next thing to do that is not the link's: messages are sent and received here.
    fn next(&mut self, stop: Option<&EventSender>) -> Result<BackupAction, PairingError> {
        loop {
            match self.start.poll_action() {
                Some(BackupAction::Send(Word::Refuse(reason))) => line::refuse(&mut self.link, &reason),
                Some(BackupAction::Send(word)) => self.send_word(word, stop),
                Some(BackupAction::GiveUp(why)) => return Err(PairingError::of(why, self.broken.take())),
                Some(action) => return Ok(action),
                None => self.receive(stop),
            }
        }
    }

    fn send(&mut self, wire: &Wire, stop: Option<&EventSender>) {
        let patience = line::patience(self.start.deadline(), stop);
        let sent = line::send(&mut self.link, wire, &patience);
        self.not_done(sent);
    }

    fn send_word(&mut self, word: Word, stop: Option<&EventSender>) {
        let is_last = matches!(word, Word::Ready(_));
        let patience = line::patience(self.start.deadline(), stop);
        let sent = match line::to_wire(word, None) {
            Some(wire) => line::send(&mut self.link, &wire, &patience),
            None => Exchanged::Broken(LinkError::Closed),
        };
        match sent {
            Exchanged::Done(()) if is_last => self.handle(BackupInput::Sent),
            Exchanged::Done(()) => {}
            other => self.not_done(other),
        }
    }

    fn receive(&mut self, stop: Option<&EventSender>) {
        let patience = line::patience(self.start.deadline(), stop);
        let received = match &mut self.reader {
            Some(reader) => line::receive(reader, &patience),
            None => Exchanged::Broken(LinkError::Closed),
        };
        let Exchanged::Done(wire) = received else { return self.not_done(received) };
        let word = line::to_word(&wire);
        match wire {
            Wire::Greet(greet) => self.greet = Some(greet),
            Wire::Hello(hello) => self.hello = Some(hello),
            Wire::State { bytes, .. } | Wire::Disks { frame: bytes } => self.piece = bytes,
            _ => {}
        }
        self.handle(BackupInput::Received(word));
    }

    fn not_done<T>(&mut self, received: Exchanged<T>) {
        let input = match received {
            Exchanged::Done(_) => return,
            Exchanged::TooLate => BackupInput::Tick,
            Exchanged::Stopped => BackupInput::Stop,
            Exchanged::Broken(error) => {
                self.broken = Some(error);
                BackupInput::Failed
            }
        };
        self.handle(input);
    }

    fn handle(&mut self, input: BackupInput) {
        self.start.handle(clock::now(), input);
    }
}

/// Whether a peer's machine is of the kind that this side runs.
fn check_kind(hello: &Hello, ours: &str) -> Result<(), String> {
    let (theirs, ours) = (&hello.machine, machine_name(ours));
    if *theirs == ours {
        return Ok(());
    }
    let software = &hello.software;
    Err(format!(
        "the VM is a machine of the kind {theirs:?}, run by {software}, and this backup runs the kind {ours:?}; start a backup of that kind, with the same version of Pollux"
    ))
}
