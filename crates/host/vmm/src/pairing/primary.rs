//! The primary's start, driven.

use super::PairingError;
use super::line::{self, Exchanged};
use crate::auth::{Side, bound, is_proof, prove};
use pollux_arbiter::Secret;
use pollux_codec::message::{Greet, Hello};
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::link::{LinkError, LinkReader, LinkSender, Patience};
use pollux_protocol::Verdict;
use pollux_protocol::pairing::{PrimaryAction, PrimaryInput, PrimaryStart, Terms, Word};
use pollux_store::random::random_bytes;
use pollux_types::{Digest, Generation};
use std::time::Duration;

/// How often a wait without a link looks whether it is to end.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// What a primary's start needs of whoever starts it.
pub(crate) trait PrimaryHost {
    /// Why something cannot be done.
    type Error;
    /// Tries to reach the backup, once. `None`: it is not there yet.
    fn connect(&mut self) -> Result<Option<(LinkSender, LinkReader)>, Self::Error>;
    /// Asks the arbiter for the generation.
    fn claim(&mut self, generation: Generation) -> Result<Verdict, Self::Error>;
    /// Writes down on the disks in which generation they are used.
    fn mark(&mut self) -> Result<(), Self::Error>;
    /// Lets the link feed the VM that is about to run, and the arbiter answer it.
    fn plug_in(&mut self, link: LinkSender, reader: LinkReader) -> Result<(), Self::Error>;
    /// Spends the generation behind this one, as far as the arbiter can be reached.
    fn spend(&mut self, generation: Generation);
}

/// What both sides start from.
pub(crate) trait Origin {
    /// Sends it, to its end.
    fn send(
        &mut self,
        link: &mut LinkSender,
        reader: &mut LinkReader,
        patience: &Patience,
    ) -> Result<(), LinkError>;
    /// In what the backup's machine differs, by its digest.
    fn compare(&mut self, theirs: &Digest) -> Option<String>;
}

/// What a backup is offered.
pub(crate) struct Offer<'a> {
    /// The machine, described; how long its snapshot is was measured before.
    pub hello: Hello,
    /// It runs already, and the backup is to join it.
    pub runs: bool,
    /// What the backup gets.
    pub origin: &'a mut dyn Origin,
}

/// A start under way.
struct Starting<'a, 'o, H: PrimaryHost> {
    start: PrimaryStart,
    host: &'a mut H,
    offer: Option<Offer<'o>>,
    secret: Secret,
    stop: &'a EventSender,
    link: Option<LinkSender>,
    reader: Option<LinkReader>,
    broken: Option<LinkError>,
    failed: Option<H::Error>,
}

/// Starts a VM in the generation of `greet`, whose claim holds `secret`; with a backup, if it is to be offered one. The
/// error is also what went wrong on the host, if that is why.
pub(crate) fn start<H: PrimaryHost>(
    (greet, secret): (&Greet, Secret),
    offer: Option<Offer<'_>>,
    host: &mut H,
    stop: &EventSender,
) -> Result<(), (PairingError, Option<H::Error>)> {
    let terms = offer.as_ref().map(|offer| Terms { runs: offer.runs, ..line::terms(&offer.hello) });
    let start = PrimaryStart::new(line::to_greeting(greet), terms, clock::now());
    let (link, reader, broken, failed) = (None, None, None, None);
    Starting { start, host, offer, secret, stop, link, reader, broken, failed }.run()
}

impl<H: PrimaryHost> Starting<'_, '_, H> {
    fn run(mut self) -> Result<(), (PairingError, Option<H::Error>)> {
        loop {
            let input = match self.start.poll_action() {
                Some(PrimaryAction::Run) => return Ok(()),
                Some(PrimaryAction::GiveUp(why)) => {
                    return Err((PairingError::of(why, self.broken), self.failed));
                }
                Some(action) => self.act(action),
                None => Some(self.receive()),
            };
            if let Some(input) = input {
                self.start.handle(clock::now(), input);
            }
        }
    }

    fn act(&mut self, action: PrimaryAction) -> Option<PrimaryInput> {
        Some(match action {
            PrimaryAction::Connect => match self.host.connect() {
                Ok(Some((link, reader))) => {
                    (self.link, self.reader) = (Some(link), Some(reader));
                    PrimaryInput::Connected
                }
                Ok(None) => PrimaryInput::NotConnected,
                Err(error) => self.fail(error),
            },
            PrimaryAction::Claim(generation) => {
                let verdict = self.host.claim(generation).unwrap_or_else(|error| {
                    self.failed = Some(error);
                    Verdict::Unreachable
                });
                PrimaryInput::Claimed(verdict)
            }
            PrimaryAction::Mark => match self.host.mark() {
                Ok(()) => PrimaryInput::Marked,
                Err(error) => self.fail(error),
            },
            PrimaryAction::Draw => match random_bytes() {
                Ok(nonce) => PrimaryInput::Nonce(nonce),
                Err(error) => self.broke(error.into()),
            },
            PrimaryAction::Send(word) => return self.send(word),
            PrimaryAction::Check { greeting, nonce, proof } => {
                let binding = self.link.as_ref().map(LinkSender::binding).unwrap_or_default();
                let (greet, secret) = (line::to_greet(greeting), &bound(&self.secret, &binding));
                let knows = is_proof(secret, Side::Backup, &greet, &nonce, &proof);
                PrimaryInput::Checked(knows.then(|| prove(secret, Side::Primary, &greet, &nonce)))
            }
            PrimaryAction::SendState => self.send_state(),
            PrimaryAction::Compare(theirs) => {
                let compared = self.offer.as_mut().and_then(|offer| offer.origin.compare(&theirs));
                PrimaryInput::Compared(compared)
            }
            PrimaryAction::PlugIn => match (self.link.take(), self.reader.take()) {
                (Some(link), Some(reader)) => match self.host.plug_in(link, reader) {
                    Ok(()) => PrimaryInput::PluggedIn,
                    Err(error) => self.fail(error),
                },
                _ => self.broke(LinkError::Closed),
            },
            PrimaryAction::Spend(generation) => {
                self.host.spend(generation);
                PrimaryInput::Spent
            }
            PrimaryAction::Run | PrimaryAction::GiveUp(_) => return None,
        })
    }

    fn fail(&mut self, error: H::Error) -> PrimaryInput {
        self.failed = Some(error);
        PrimaryInput::Failed
    }

    fn broke(&mut self, error: LinkError) -> PrimaryInput {
        self.broken = Some(error);
        PrimaryInput::Failed
    }

    fn send(&mut self, word: Word) -> Option<PrimaryInput> {
        let wire = line::to_wire(word, self.offer.as_ref().map(|offer| &offer.hello));
        let patience = line::patience(self.start.deadline(), Some(self.stop));
        let sent = match (wire, &mut self.link) {
            (Some(wire), Some(link)) => line::send(link, &wire, &patience),
            _ => Exchanged::Broken(LinkError::Closed),
        };
        self.unless_done(sent).err()
    }

    fn send_state(&mut self) -> PrimaryInput {
        let patience = line::patience(self.start.deadline(), Some(self.stop));
        let (Some(offer), Some(link), Some(reader)) = (&mut self.offer, &mut self.link, &mut self.reader)
        else {
            return self.broke(LinkError::Closed);
        };
        match offer.origin.send(link, reader, &patience) {
            Ok(()) => PrimaryInput::Sent,
            Err(LinkError::Stopped) => PrimaryInput::Stop,
            // Also if it was too late: what is half sent is not sent again, whatever the deadline.
            Err(error) => self.broke(error),
        }
    }

    fn receive(&mut self) -> PrimaryInput {
        let patience = line::patience(self.start.deadline(), Some(self.stop));
        let received = match &mut self.reader {
            Some(reader) => line::receive(reader, &patience),
            None => {
                std::thread::sleep(LOOK_EVERY);
                if self.stop.is_stopping() { Exchanged::Stopped } else { Exchanged::TooLate }
            }
        };
        match self.unless_done(received) {
            Ok(wire) => PrimaryInput::Received(line::to_word(&wire)),
            Err(input) => input,
        }
    }

    fn unless_done<T>(&mut self, received: Exchanged<T>) -> Result<T, PrimaryInput> {
        match received {
            Exchanged::Done(done) => Ok(done),
            Exchanged::TooLate => Err(PrimaryInput::Tick),
            Exchanged::Stopped => Err(PrimaryInput::Stop),
            Exchanged::Broken(error) => Err(self.broke(error)),
        }
    }
}
