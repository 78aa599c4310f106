//! Copying the machine while its VM runs: what the thread that runs it does for that, between two turns.
//!
//! ```text
//!  whoever adds a backup (`reprotect`)            the VM's thread
//!     Ask::Copy ──────────────────────────────►  an instant: the machine and its disks are frozen
//!     ◄── Part::Instant, Part::Bytes …, Part::End  a little between any two turns, as there is room
//!     Ask::Built ─────────────────────────────►  the log since then goes to the new replica
//! ```
//!
//! Invariants: the VM never waits for whoever takes the parts; what waits for them is bounded; a copy that nobody wants any
//! more leaves nothing behind.
//!
//! Not here: how the parts travel (`reprotect`), how an image is kept while the guest writes (`pollux-riscv`).

use crate::memory;
use crate::ports::HostPorts;
use pollux_api::{CopyStats, Latency};
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::link::{LinkReader, LinkSender};
use pollux_machine::Freeze;
use pollux_protocol::{HoldStats, JoinEnd};
use pollux_replica::{Begun, Copied, Event, HostTime, Node, PeerId};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, SyncSender, TrySendError, channel, sync_channel};

/// Time between two turns that goes into the copy while the guest executes, in nanoseconds: a quarter of a slice. Where turns
/// take longer, for the host is busy or the guest is another process, it is a quarter of the last one, up to a bound.
const PORTION_NS: u64 = 50_000;
const PORTION_NS_MAX: u64 = 1_000_000;
/// Pages looked at between two looks at the clock.
const PAGES: usize = 8;
/// Bytes in a part, about.
const PART_BYTES: usize = 256 << 10;
/// Parts that wait for whoever sends them.
const PARTS_MAX: usize = 16;
/// When to look again whether there is room for another part.
const LOOK_AGAIN_NS: u64 = 1_000_000;
/// How often the host is asked how much memory it has left.
const ASK_MEMORY_EVERY_NS: u64 = 50_000_000;
/// What is shorter is no time that a guest has stood still.
const PAUSE_NS_MIN: u64 = 10_000;

/// A part of the copy.
#[derive(Debug)]
pub(crate) enum Part {
    /// This is copied.
    Instant(Copied),
    /// Its snapshot has so many bytes.
    Size(u64),
    /// The next bytes of its snapshot.
    Bytes(Vec<u8>),
    /// That was all.
    End,
}

/// What the VM's thread is asked for.
#[derive(Debug)]
pub(crate) enum Ask {
    Copy(SyncSender<Part>),
    Built(PeerId, LinkSender, Box<LinkReader>),
    Cancel,
}

/// Asks the VM's thread. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Asker {
    asks: Sender<Ask>,
    events: EventSender,
}

impl Asker {
    fn ask(&self, ask: Ask) {
        // A VM that has ended answers nothing, which whoever asks finds out by the parts that do not come.
        let _ = self.asks.send(ask);
        let _ = self.events.send(Event::Turn);
    }

    /// A copy of the machine, in parts. They end early if this side takes no backup now.
    #[must_use]
    pub(crate) fn copy(&self) -> Receiver<Part> {
        let (parts, copy) = sync_channel(PARTS_MAX);
        self.ask(Ask::Copy(parts));
        copy
    }

    /// The replica that was made of the copy is built, and listens and talks at the other end of the link.
    pub(crate) fn built(&self, peer: PeerId, link: LinkSender, reader: LinkReader) {
        self.ask(Ask::Built(peer, link, Box::new(reader)));
    }

    /// The copy, and whoever it was made for, is not wanted any more.
    pub(crate) fn cancel(&self) {
        self.ask(Ask::Cancel);
    }

    /// Where the VM hears of the world.
    #[must_use]
    pub(crate) fn events(&self) -> &EventSender {
        &self.events
    }
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Nothing,
    /// An instant is wanted, since this thread had worked for so long.
    Wanted(u64, SyncSender<Part>),
    /// The frozen image is looked at as a whole, then given away.
    Measuring(SyncSender<Part>),
    Reading(SyncSender<Part>),
}

/// A copy under way, as the VM's thread has it.
#[derive(Debug)]
pub(crate) struct Copying {
    asks: Receiver<Ask>,
    stage: Stage,
    /// Bytes that make no whole part yet, or for which there is no room.
    bytes: Vec<u8>,
    /// How long a guest has stood still for the copy, each time.
    pauses: HoldStats,
    /// When the host is asked again how much memory it has left.
    memory_at: HostTime,
    /// The longest that this thread has worked for it at one time.
    longest_work_ns: u64,
    /// When it last stopped working for it.
    left_at: HostTime,
}

impl Copying {
    /// The guest thread's half, and the handle for the thread that sends the copy.
    pub(crate) fn new(events: EventSender) -> (Self, Asker) {
        let (sender, asks) = channel();
        let (stage, bytes, pauses, memory_at, longest_work_ns, left_at) = Default::default();
        (
            Self { asks, stage, bytes, pauses, memory_at, longest_work_ns, left_at },
            Asker { asks: sender, events },
        )
    }

    /// Between two turns. Returns until when to come back at the latest, if there is more to do.
    pub(crate) fn work<M: Freeze>(&mut self, node: &mut Node<M>, ports: &mut HostPorts) -> Option<HostTime> {
        let begun = (!matches!(self.stage, Stage::Nothing)).then(|| (clock::now(), clock::worked_ns()));
        let again_at = self.step(node, ports);
        ports.join.is_waiting.store(node.joiner_waits(), Ordering::Release);
        if let Some((begun, worked_ns)) = begun {
            self.left_at = clock::now();
            let (stood_ns, worked_ns) = (clock::now().since(begun), clock::worked_ns() - worked_ns);
            // Most turns find nothing to do, and would hide the others.
            if stood_ns >= PAUSE_NS_MIN {
                self.pauses.count(stood_ns);
            }
            self.longest_work_ns = self.longest_work_ns.max(worked_ns);
            let pauses = self.pauses.summary();
            let pause = Latency { p50_ns: pauses.p50_ns, p99_ns: pauses.p99_ns, max_ns: pauses.max_ns };
            ports.status.lock().copy = CopyStats { pause, work_max_ns: self.longest_work_ns };
        }
        again_at
    }

    /// Whether the machine's image is the copy's, or soon will be.
    pub(crate) fn is_at_work(&self) -> bool {
        !matches!(self.stage, Stage::Nothing)
    }

    fn step<M: Freeze>(&mut self, node: &mut Node<M>, ports: &mut HostPorts) -> Option<HostTime> {
        while let Ok(ask) = self.asks.try_recv() {
            match ask {
                Ask::Copy(parts) => {
                    self.end(node);
                    self.stage = Stage::Wanted(clock::worked_ns(), parts);
                }
                Ask::Built(peer, link, reader) => {
                    ports.set_link(peer, link, &node.backups());
                    node.joiner_built(clock::now(), peer);
                    // Not before: its first words are for somebody who knows it.
                    if let Err(error) = ports.read_link(peer, *reader) {
                        tracing::warn!(%error, "there is no thread to hear the new backup");
                        node.end_join(JoinEnd::LinkLost);
                    }
                }
                Ask::Cancel => {
                    node.cancel_join();
                    self.end(node);
                }
            }
        }
        match core::mem::take(&mut self.stage) {
            Stage::Nothing => None,
            Stage::Wanted(since, parts) => self.begin(node, ports, since, parts),
            // The protocol has given whoever it is for up.
            Stage::Measuring(_) | Stage::Reading(_) if node.joiner_log_bytes().is_none() => {
                self.end(node);
                None
            }
            // Rule: what a copy keeps may be as much as all of the machine's RAM, and never costs the VM its life.
            Stage::Measuring(_) | Stage::Reading(_) if self.is_short_of_memory() => {
                node.end_join(JoinEnd::NoMemory);
                self.end(node);
                None
            }
            Stage::Measuring(parts) => {
                let until = self.portion_end();
                let mut measured = None;
                while measured.is_none() && clock::now() < until {
                    measured = node.machine().measure_frozen(PAGES);
                }
                // Behind the instant alone it has room.
                let _ = measured.map(|bytes| parts.try_send(Part::Size(bytes)));
                self.stage = if measured.is_some() { Stage::Reading(parts) } else { Stage::Measuring(parts) };
                Some(clock::now())
            }
            Stage::Reading(parts) => self.read(node, parts),
        }
    }

    fn begin<M: Freeze>(
        &mut self,
        node: &mut Node<M>,
        ports: &mut HostPorts,
        since_worked_ns: u64,
        parts: SyncSender<Part>,
    ) -> Option<HostTime> {
        // What a busy host takes away is no time that the node had to prepare the instant in.
        let worked_ns = clock::worked_ns() - since_worked_ns;
        let wanted_at = HostTime(clock::now().0.saturating_sub(worked_ns));
        match node.begin_join(ports, wanted_at) {
            Begun::Now(copied) => {
                // Before the next turn: nothing is asked of the machine or its disks in between.
                node.machine().freeze();
                ports.freeze_disks();
                let _ = parts.try_send(Part::Instant(copied));
                self.stage = Stage::Measuring(parts);
                Some(clock::now())
            }
            Begun::Soon => {
                self.stage = Stage::Wanted(since_worked_ns, parts);
                Some(clock::now())
            }
            Begun::Not => None,
        }
    }

    fn read<M: Freeze>(&mut self, node: &mut Node<M>, parts: SyncSender<Part>) -> Option<HostTime> {
        let until = self.portion_end();
        let mut is_more = true;
        while is_more && self.bytes.len() < PART_BYTES && clock::now() < until {
            is_more = node.machine().read_frozen(PAGES, &mut self.bytes);
        }
        if is_more && self.bytes.len() < PART_BYTES {
            self.stage = Stage::Reading(parts);
            return Some(clock::now());
        }
        if !self.bytes.is_empty() {
            match parts.try_send(Part::Bytes(core::mem::take(&mut self.bytes))) {
                Ok(()) => {}
                Err(TrySendError::Full(Part::Bytes(bytes))) => {
                    self.bytes = bytes;
                    self.stage = Stage::Reading(parts);
                    return Some(clock::now().after(LOOK_AGAIN_NS));
                }
                Err(_) => {
                    node.cancel_join();
                    self.end(node);
                    return None;
                }
            }
        }
        if is_more || parts.try_send(Part::End).is_err() {
            self.stage = Stage::Reading(parts);
            return Some(clock::now().after(if is_more { 0 } else { LOOK_AGAIN_NS }));
        }
        self.end(node);
        None
    }

    /// When the guest is to go on.
    fn portion_end(&self) -> HostTime {
        let now = clock::now();
        now.after((now.since(self.left_at) / 4).clamp(PORTION_NS, PORTION_NS_MAX))
    }

    fn is_short_of_memory(&mut self) -> bool {
        let now = clock::now();
        let is_due = now >= self.memory_at;
        if is_due {
            self.memory_at = now.after(ASK_MEMORY_EVERY_NS);
        }
        is_due && memory::is_short()
    }

    /// Lets the image go.
    fn end<M: Freeze>(&mut self, node: &mut Node<M>) {
        self.stage = Stage::Nothing;
        self.bytes = Vec::new();
        node.machine().thaw();
    }
}
