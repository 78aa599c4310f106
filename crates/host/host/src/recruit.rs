//! Adding a backup to a VM that runs: by an operator's order, also in place of the one that it has, or by itself from a list,
//! whenever the VM has none.
//!
//! ```text
//!  preflight ──► disks ──► snapshot ──► stream ──► catch-up ──► protected
//!      └──────────── fails, or is cancelled ───────────┴──► the VM goes on alone; the next of the list is tried
//! ```
//!
//! Invariant: the VM waits for nothing here. This is a thread that asks the VM's own thread for a copy of the machine
//! ([`crate::copying`]), carries it to a waiting backup, and leaves nothing behind if that comes to nothing.
//!
//! Not here: the words of the meeting (`pairing`), when the new replica counts (`pollux-protocol`).

mod meeting;
mod orders;

use crate::clock;
use crate::copying::{Asker, Part};
use crate::events::EventSender;
use crate::link::{LinkError, LinkReader, LinkSender, Patience};
use crate::memory::snapshot_bytes_max;
use crate::mirror::{Next, Progress, Source, Watch};
use crate::pace::Pace;
use crate::pairing::{self, Offer, Origin};
use crate::ports::HostPorts;
use crate::status::{Join, Status};
use meeting::Meeting;
pub use orders::{Order, Orders};
use pollux_arbiter::Secret;
use pollux_codec::message::{Greet, Hello, Wire};
use pollux_codec::mirror::Mirror;
use pollux_protocol::pairing::HANDSHAKE_PATIENCE_NS;
use pollux_replica::{Copied, Event, PeerId};
use pollux_types::{Digest, Generation};
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How often somebody who waits looks whether that is over.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The same of who has nothing to do: he is woken when there is news.
const IDLE_LOOK_EVERY: Duration = Duration::from_millis(500);
/// Waits between two tries of the whole list: the first, and the longest.
const AGAIN: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(5)];
/// How much longer than it took a backup to come to nothing while the VM was slowed for it that one is left alone.
const REST: u32 = 10;

/// What whoever has come for a snapshot says in place of a backup's last word.
pub const HAS_SNAPSHOT: &str = "it was here for a snapshot, and has it";

/// What a VM says of itself to a backup that is to join it.
#[derive(Clone, Debug)]
pub struct Introduction {
    /// Who runs it, under which arbiter. The generation is the VM's at the time.
    pub greet: Greet,
    /// What that side proves; `None`: the VM has no arbiter, and is copied for snapshots alone.
    pub secret: Option<Secret>,
    /// The machine. Its generation and the length of its snapshot are filled in.
    pub hello: Hello,
}

/// Whom a VM may be protected by without an order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Backups {
    /// HOST:PORT of each; whenever the VM has no backup, they are tried in turn.
    pub waiting: Vec<String>,
    /// Bytes a second that are sent to a backup at most, unless an order says otherwise.
    pub bytes_per_s: Option<u64>,
}

/// How a backup is reached: once, by HOST:PORT.
pub type Reach = Box<dyn Fn(&str) -> io::Result<(LinkSender, LinkReader)> + Send>;

/// Takes orders from here on, and looks for a backup among `backups` whenever the VM that `ports` belong to runs without one.
/// Its disks are plugged in by now.
pub fn start(ports: &HostPorts, who: Introduction, backups: Backups, reach: Reach) -> io::Result<()> {
    let (status, asker, orders) = (ports.status.clone(), ports.asker(), ports.orders.clone());
    {
        let mut wishes = orders.wishes();
        (wishes.is_open, wishes.may_join) = (true, who.secret.is_some());
    }
    let Backups { waiting: backups, bytes_per_s } = backups;
    lock(&status).backups.clone_from(&backups);
    let disks = ports.watch_disks();
    let recruiter = Recruiter {
        who,
        backups,
        bytes_per_s,
        reach,
        disks,
        status,
        asker,
        orders,
        resting: BTreeMap::new(),
        peers: 0,
    };
    std::thread::Builder::new().name("recruiter".into()).spawn(move || recruiter.serve())?;
    Ok(())
}

fn lock(status: &Mutex<Status>) -> MutexGuard<'_, Status> {
    status.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Recruiter {
    who: Introduction,
    backups: Vec<String>,
    bytes_per_s: Option<u64>,
    reach: Reach,
    /// The disks that each host has its own image of.
    disks: Vec<Watch>,
    status: Arc<Mutex<Status>>,
    asker: Asker,
    orders: Orders,
    /// Until when backups are not tried by themselves that the VM was slowed for in vain.
    resting: BTreeMap<String, Instant>,
    /// Replicas that have been numbered. Number 0 is that of the pair that the VM started in.
    peers: u16,
}

impl Recruiter {
    fn serve(mut self) {
        let (mut next, mut again_at, mut pause) = (0, Instant::now(), AGAIN[0]);
        let mut wait = LOOK_EVERY;
        while !self.asker.events().is_stopping() {
            self.orders.wait(wait);
            let role = lock(&self.status).role.clone();
            wait = if role == "solo" && !self.backups.is_empty() { LOOK_EVERY } else { IDLE_LOOK_EVERY };
            if role != "solo" {
                (next, again_at, pause) = (0, Instant::now(), AGAIN[0]);
            }
            if !matches!(role.as_str(), "solo" | "primary") {
                continue;
            }
            let (wanted, may_choose) = self.orders.take();
            let by_itself =
                role == "solo" && may_choose && !self.backups.is_empty() && Instant::now() >= again_at;
            let (backup, bytes_per_s, snapshot) = match wanted {
                Some(wanted) => wanted,
                None if by_itself => {
                    let backup = self.backups[next % self.backups.len()].clone();
                    next += 1;
                    if next.is_multiple_of(self.backups.len()) {
                        again_at = Instant::now() + pause;
                        pause = (pause * 2).min(AGAIN[1]);
                    }
                    if self.resting.get(&backup).is_some_and(|until| Instant::now() < *until) {
                        continue;
                    }
                    (backup, None, None)
                }
                None => continue,
            };
            let added = self.add(&backup, bytes_per_s.or(self.bytes_per_s), snapshot);
            let is_copied = matches!(&added, Err(why) if snapshot.is_some() && why.ends_with(HAS_SNAPSHOT));
            match &added {
                Err(_) if is_copied => tracing::info!("the VM was copied for a snapshot"),
                Err(why) => tracing::info!(%backup, "no backup was added: {why}"),
                Ok(()) => {}
            }
            let mut status = lock(&self.status);
            status.join = None;
            if added.is_ok() {
                status.peer = Some(backup.clone());
            }
            status.join_failed = added.err().filter(|_| !is_copied).map(|why| format!("{backup}: {why}"));
        }
        self.orders.wishes().is_open = false;
    }

    fn add(
        &mut self,
        backup: &str,
        bytes_per_s: Option<u64>,
        snapshot: Option<Secret>,
    ) -> Result<(), String> {
        let (secret, for_snapshot) = (snapshot.or(self.who.secret), snapshot.is_some());
        let secret = secret.ok_or("the VM has no arbiter")?;
        let generation = Generation(lock(&self.status).generation);
        let since_ns = clock::now().0;
        let stage = "preflight".into();
        let total_bytes = self.who.hello.ram_bytes;
        let join =
            Join { backup: backup.into(), stage, total_bytes, since_ns, for_snapshot, ..Join::default() };
        lock(&self.status).join = Some(join);
        *self.orders.joined() = None;
        let greet = Greet { generation, ..self.who.greet.clone() };
        let snapshot_bytes = snapshot_bytes_max(self.who.hello.ram_bytes);
        let hello = Hello { generation, snapshot_bytes, ..self.who.hello.clone() };
        // Behind the last one there is the first again, which is long forgotten.
        self.peers = self.peers.checked_add(1).unwrap_or(1);
        let (peer, asker) = (PeerId(self.peers), self.asker.clone());
        let (reach, status) = (&self.reach, self.status.clone());
        let mut host = Meeting { reach, backup, asker: &asker, peer, unreached: None };
        // Whatever is waited for ends when it is cancelled.
        let stop = asker.events().unless(&self.orders.cancelled);
        let (disks, copied) = (self.disks.clone(), None);
        let pace = Pace::new(Instant::now(), bytes_per_s);
        let mut running = Running { asker: &asker, disks, status, stop: &stop, pace, generation, copied };
        let offer = Offer { hello, runs: true, origin: &mut running };
        if let Err((why, failed)) = pairing::start((&greet, secret), Some(offer), &mut host, &stop) {
            let joined = *self.orders.joined();
            asker.cancel();
            return Err(match (joined, host.unreached, failed, why) {
                _ if self.orders.is_cancelled() => "cancelled".into(),
                (Some(Err(why)), ..) => why.to_string(),
                (_, Some(why), ..) => format!("cannot reach it: {why}"),
                (_, _, Some(error), _) => error.to_string(),
                (.., why) => why.to_string(),
            });
        }
        // Rule: who has come for a copy never becomes a backup, whatever it says: the VM may have no arbiter.
        if for_snapshot {
            asker.cancel();
            return Err("whoever wanted a copy wants to join".into());
        }
        let begun = Instant::now();
        let caught_up = self.catch_up();
        if caught_up.is_err() {
            self.resting.insert(backup.into(), Instant::now() + REST * begun.elapsed());
        }
        caught_up
    }

    /// Waits until the VM's own thread has made the replica a backup, or has given it up.
    fn catch_up(&mut self) -> Result<(), String> {
        stage(&self.status, "catch-up");
        loop {
            std::thread::sleep(LOOK_EVERY);
            let joined = *self.orders.joined();
            if let Some(joined) = joined {
                if joined.is_err() {
                    // If it was the end of the one before, whoever joins now must not stand in the next one's way.
                    self.asker.cancel();
                }
                return joined.map_err(|why| why.to_string());
            }
            if self.orders.is_cancelled() || self.asker.events().is_stopping() {
                self.asker.cancel();
                return Err("cancelled".into());
            }
            if self.orders.waits.load(Ordering::Acquire) {
                self.make_room();
            }
        }
    }

    /// The backup that the VM has goes only while the arbiter answers: without that nothing would leave the VM.
    fn make_room(&self) {
        match self.orders.ask_arbiter(PATIENCE) {
            Ok(()) => {
                let _ = self.asker.events().send(Event::MakeRoom);
            }
            Err(why) => {
                tracing::debug!(why, "the new backup waits until the arbiter answers");
                stage(&self.status, "arbiter");
            }
        }
    }
}

/// How long the arbiter may take to show that it is there.
const PATIENCE: Duration = Duration::from_secs(1);

fn stage(status: &Mutex<Status>, stage: &str) {
    if let Some(join) = &mut lock(status).join {
        (join.stage, join.left_s) = (stage.into(), None);
    }
}

/// The machine of a VM that runs.
struct Running<'a> {
    asker: &'a Asker,
    disks: Vec<Watch>,
    status: Arc<Mutex<Status>>,
    /// Says when all of this is not wanted any more.
    stop: &'a EventSender,
    /// Of the machine and its disks together.
    pace: Pace,
    generation: Generation,
    copied: Option<Copied>,
}

impl Running<'_> {
    fn say(&self, link: &mut LinkSender, wire: &Wire) -> Result<(), LinkError> {
        let patience = Duration::from_nanos(HANDSHAKE_PATIENCE_NS);
        link.send_within(wire, &Patience::new(patience, Some(self.stop)))
    }

    fn check(&self) -> Result<(), LinkError> {
        if self.stop.is_stopping() { Err(LinkError::Stopped) } else { Ok(()) }
    }

    /// Waits until more may be sent.
    fn wait_for_room(&self) -> Result<(), LinkError> {
        while let Some(wait) = self.pace.wait(Instant::now()) {
            self.check()?;
            std::thread::sleep(wait.min(LOOK_EVERY));
        }
        Ok(())
    }

    /// Says now and then how far it is.
    fn tell(&mut self, disks: Option<&Source>, machine: Option<&Machine>) {
        let Some(bytes_per_s) = self.pace.look(Instant::now()) else { return };
        let disks = disks.map(Source::progress);
        if let Some(join) = &mut lock(&self.status).join {
            join.bytes_per_s = bytes_per_s;
            if let Some(machine) = machine {
                join.sent_bytes = machine.sent;
                join.total_bytes = machine.bytes.unwrap_or(join.total_bytes);
            }
            if let Some(Progress { sent_bytes, left_bytes, .. }) = disks {
                (join.disk_sent_bytes, join.disk_left_bytes) = (sent_bytes, left_bytes);
            }
            let left_bytes = join.total_bytes.saturating_sub(join.sent_bytes) + join.disk_left_bytes;
            let is_known = bytes_per_s > 0 && disks.is_none_or(|disks| disks.is_compared);
            join.left_s = is_known.then(|| left_bytes.div_ceil(bytes_per_s));
        }
    }
}

/// How far the copy of a machine is.
struct Machine {
    parts: Receiver<Part>,
    /// How many bytes there are, once that is known.
    bytes: Option<u64>,
    sent: u64,
    is_whole: bool,
}

impl Running<'_> {
    /// Sends all of it; `answers`: what the other side says about its disks.
    fn send_all(
        &mut self,
        link: &mut LinkSender,
        mut disks: Option<Source>,
        answers: &Receiver<Result<Vec<u8>, LinkError>>,
    ) -> Result<(), LinkError> {
        let mut machine = None;
        loop {
            self.check()?;
            let wait = match &mut disks {
                Some(source) => self.send_disks(link, source, answers)?,
                None => Some(LOOK_EVERY),
            };
            let is_settled = disks.as_ref().is_none_or(Source::is_settled);
            if machine.is_none() && is_settled {
                stage(&self.status, "snapshot");
                let parts = self.asker.copy();
                machine = Some(Machine { parts, bytes: None, sent: 0, is_whole: false });
            }
            self.tell(disks.as_ref(), machine.as_ref());
            let has_disks = wait.is_none_or(|wait| !wait.is_zero());
            match &mut machine {
                Some(machine) if !machine.is_whole => self.send_machine(link, machine, wait)?,
                Some(machine) if disks.is_none() || !has_disks => {
                    return self.say(link, &Wire::StateEnd { total: machine.sent });
                }
                _ => std::thread::sleep(wait.unwrap_or_default()),
            }
        }
    }

    /// The next frame about the disks. Returns how long to wait for the next one; no time at all: they are whole.
    fn send_disks(
        &mut self,
        link: &mut LinkSender,
        source: &mut Source,
        answers: &Receiver<Result<Vec<u8>, LinkError>>,
    ) -> Result<Option<Duration>, LinkError> {
        while let Ok(answer) = answers.try_recv() {
            source.handle_frame(&answer?).map_err(io::Error::other)?;
        }
        if let Some(wait) = self.pace.wait(Instant::now()) {
            return Ok(Some(wait.min(LOOK_EVERY)));
        }
        match source.poll().map_err(io::Error::other)? {
            Next::Send(frame) => {
                self.pace.count(Instant::now(), frame.len());
                self.say(link, &Wire::Disks { frame })?;
                Ok(None)
            }
            Next::Wait(wait) => Ok(Some(wait.max(Duration::from_micros(100)))),
            Next::Done => Ok(Some(Duration::ZERO)),
        }
    }

    /// The next part of the machine, if there is one within `wait`.
    fn send_machine(
        &mut self,
        link: &mut LinkSender,
        machine: &mut Machine,
        wait: Option<Duration>,
    ) -> Result<(), LinkError> {
        let wait = wait.map_or(Duration::ZERO, |wait| if wait.is_zero() { LOOK_EVERY } else { wait });
        match machine.parts.recv_timeout(wait) {
            Ok(Part::Instant(copied)) => {
                if copied.generation != self.generation {
                    return Err(io::Error::other("the VM's generation has changed meanwhile").into());
                }
                self.say(link, &Wire::Instant { lsn: copied.lsn })?;
                self.copied = Some(copied);
                stage(&self.status, "stream");
            }
            Ok(Part::Size(bytes)) => machine.bytes = Some(bytes),
            Ok(Part::Bytes(bytes)) => {
                self.wait_for_room()?;
                let len = bytes.len();
                self.pace.count(Instant::now(), len);
                self.say(link, &Wire::State { offset: machine.sent, bytes })?;
                machine.sent += len as u64;
                // The disks are next: they would never find room that a part of the machine has taken before.
                self.wait_for_room()?;
            }
            Ok(Part::End) => machine.is_whole = true,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return Err(io::Error::other("the VM takes no backup now").into());
            }
        }
        Ok(())
    }
}

/// Hears what the other side says about its disks, until that was all.
fn hear_disks(reader: &mut LinkReader, is_over: &AtomicBool, answers: &Sender<Result<Vec<u8>, LinkError>>) {
    while !is_over.load(Ordering::Acquire) {
        let heard = match reader.receive_within(&Patience::new(LOOK_EVERY, None)) {
            Ok(Wire::Disks { frame }) => Ok(frame),
            Ok(Wire::Refuse { reason }) => Err(io::Error::other(reason).into()),
            Ok(other) => Err(LinkError::Garbage(format!("{} while disks are copied", other.name()))),
            Err(LinkError::TooLate) => continue,
            Err(error) => Err(error),
        };
        let is_last = heard.as_ref().map_or(true, |frame| {
            matches!(Mirror::decode(frame), Ok(Mirror::Whole | Mirror::Failed { .. }) | Err(_))
        });
        if answers.send(heard).is_err() || is_last {
            return;
        }
    }
}

impl Origin for Running<'_> {
    fn send(
        &mut self,
        link: &mut LinkSender,
        reader: &mut LinkReader,
        _: &Patience,
    ) -> Result<(), LinkError> {
        let (told, answers) = channel();
        if self.disks.is_empty() {
            return self.send_all(link, None, &answers);
        }
        stage(&self.status, "disks");
        let source = Source::new(self.disks.clone()).map_err(io::Error::other)?;
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| hear_disks(reader, &is_over, &told));
            let sent = self.send_all(link, Some(source), &answers);
            is_over.store(true, Ordering::Release);
            sent
        })
    }

    fn compare(&mut self, theirs: &Digest) -> Option<String> {
        let ours = &self.copied.as_ref()?.digest;
        pollux_replica::divergence::compare(ours, theirs).map(|difference| difference.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_protocol::JoinEnd;
    use pollux_replica::Ports;

    #[test]
    fn the_end_of_a_backup_that_was_cancelled_is_not_that_of_the_next_one() {
        let mut ports = HostPorts::default();
        let next = || Some(Join { backup: "b:1".into(), ..Join::default() });
        lock(&ports.status).join = next();
        ports.end_join(Err(JoinEnd::Cancelled));
        assert_eq!(*ports.orders.joined(), None);
        assert_eq!(lock(&ports.status).join, next(), "whoever is being added now");
        ports.end_join(Err(JoinEnd::Left));
        assert_eq!(*ports.orders.joined(), Some(Err(JoinEnd::Left)));
    }
}
