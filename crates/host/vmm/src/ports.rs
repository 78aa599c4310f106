//! The node's ports, for real: sockets, files, threads, the clock.
//!
//! Every source of events is a thread that blocks on its descriptor and sends into one channel; the node's own
//! thread never blocks on anything but that channel.

mod notices;
#[cfg(test)]
mod tests;

use crate::arbiter::{Claimant, Probe};
use crate::compression::Compressor;
use crate::join::JoinState;
use crate::orbit_port::{Replies, RequestBuffer};
use crate::recorder::{Recorder, Recorders};
use crate::status::SharedStatus;
use crate::sys::file_memory::FileMemory;
use crate::warm::{self, Warmth};
use pollux_api::{ReplicaStatus, Role};
use pollux_arbiter::Arbiter;
use pollux_codec::message::Wire;
use pollux_io::clock;
use pollux_io::console::Console;
use pollux_io::events::{EventSender, Inbox, inbox};
use pollux_io::fence::Fence;
use pollux_io::link::{LinkReader, LinkSender};
use pollux_io::net::{NetPort, announcement};
use pollux_io::queue::DRAIN_TIMEOUT;
use pollux_io::rate::Rate;
use pollux_protocol::{JoinEnd, Message};
use pollux_replica::wire::to_wire;
use pollux_replica::{DiskFault, Event, HostTime, Notice, PeerId, Ports};
use pollux_storage::disk::DiskServer;
use pollux_storage::label::Labeler;
use pollux_storage::resync::Watch;
use pollux_storage::verify::{Verifier, Whose};
use pollux_switch::Claim;
use pollux_types::{ConsoleId, DiskRange, DiskRequest, Generation, Lsn, Output, Record, SlotId};
use std::fmt::Display;
use std::hash::{BuildHasher, RandomState};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// Times the guest's address is announced after going live, and how far apart: an announcement may be lost.
const ANNOUNCEMENTS: u32 = 3;
const ANNOUNCE_EVERY_NS: u64 = 30_000_000;
/// How long the memory of a warm backup stays at hand after it has executed.
const REST_AFTER_NS: u64 = 5_000_000_000;

/// The real world.
#[derive(Debug)]
pub struct HostPorts {
    events: Inbox,
    sender: EventSender,
    waiting: Option<Event>,
    links: Vec<(PeerId, LinkSender)>,
    /// Packs checkpoints for the newest of them, once one is made.
    packer: Option<Compressor>,
    nets: Vec<(SlotId, [u8; 6], NetPort)>,
    /// This process, to a switch.
    instance: [u8; 8],
    disks: Vec<(SlotId, DiskServer)>,
    consoles: Vec<(ConsoleId, Console)>,
    arbiter: Option<Sender<Generation>>,
    marks: Option<Labeler>,
    pub(crate) recorders: Recorders,
    pub(crate) orbit_requests: RequestBuffer,
    pub(crate) orbit_replies: Replies,
    pub(crate) verifier: Verifier,
    /// The machine's memory, if that may rest on disk.
    memory: Option<FileMemory>,
    /// The newest record behind which it was told to.
    rested_at: Lsn,
    /// Decides when a warm backup executes; and before when its memory is not put to rest, for it has just done so.
    warmth: Option<Warmth>,
    rest_not_before: HostTime,
    /// What `pollux status` shows.
    pub(crate) status: SharedStatus,
    pub(crate) join: JoinState,
    announcements_left: u32,
    announce_at: HostTime,
    packets_dropped: u64,
    /// When the log last spoke of a reboot; 0: never.
    told_restart_ns: u64,
    /// Every card that is plugged in somewhere reaches it, as the node was last told.
    net_reached: bool,
    net_event: Option<Event>,
    entropy_rate: Rate,
    /// Sums of this host's disks, for the other side.
    summed: (Sender<Summed>, Receiver<Summed>),
}

/// The number of a request, and the sums that it asked for.
type Summed = (u64, Vec<u64>);

impl Default for HostPorts {
    fn default() -> Self {
        let (sender, events) = inbox();
        Self {
            events,
            sender,
            waiting: None,
            links: Vec::new(),
            packer: None,
            nets: Vec::new(),
            instance: RandomState::new().hash_one(std::process::id()).to_le_bytes(),
            disks: Vec::new(),
            consoles: Vec::new(),
            arbiter: None,
            marks: None,
            recorders: Recorders::default(),
            orbit_requests: RequestBuffer::default(),
            orbit_replies: Replies::default(),
            verifier: Verifier::default(),
            memory: None,
            rested_at: Lsn(0),
            warmth: None,
            rest_not_before: HostTime(0),
            status: SharedStatus::default(),
            join: JoinState::default(),
            announcements_left: 0,
            announce_at: HostTime(0),
            packets_dropped: 0,
            told_restart_ns: 0,
            net_reached: true,
            net_event: None,
            entropy_rate: Rate::default(),
            summed: channel(),
        }
    }
}

impl HostPorts {
    /// Sets the role at once, because a request may arrive before the next periodic update of the status.
    fn set_role(&self, role: Role) {
        self.status.lock().role = role;
    }

    /// Where threads send their events.
    #[must_use]
    pub fn sender(&self) -> EventSender {
        self.sender.clone()
    }

    /// Plugs in a network card.
    pub fn add_net(&mut self, slot: SlotId, mac: [u8; 6], port: NetPort) {
        self.nets.push((slot, mac, port));
    }

    /// This side runs the VM in `generation`: its network cards say so to their switch before they say anything else.
    pub fn own_nets(&self, generation: Generation) {
        let vm = self.status.lock().name.clone().into_bytes();
        for (_, mac, port) in &self.nets {
            let (generation, instance, vm) = (generation.0, self.instance, vm.clone());
            port.claim(Claim { generation, instance, mac: *mac, vm });
        }
    }

    /// Plugs in a disk.
    pub fn add_disk(&mut self, slot: SlotId, disk: DiskServer) {
        if let Some(watch) = disk.watch() {
            self.verifier.add_disk(slot, watch.path().into(), watch.bytes());
        }
        self.disks.push((slot, disk));
    }

    /// The replicated disks, for [`pollux_storage::resync::Source`].
    #[must_use]
    pub fn watch_disks(&self) -> Vec<Watch> {
        self.disks.iter().filter_map(|(_, disk)| disk.watch()).cloned().collect()
    }

    /// Tracks writes to the replicated disks from now on, so that a host that returns receives only those.
    pub(crate) fn track_disk_changes(&self) {
        self.watch_disks().iter().for_each(Watch::track_changes);
    }

    /// The instant that is copied has come: what the machine has asked of its disks so far is in the copy. Never waits.
    pub fn freeze_disks(&self) {
        self.disks.iter().for_each(|(_, disk)| disk.freeze());
    }

    /// Plugs in a console.
    pub fn add_console(&mut self, id: ConsoleId, console: Console) {
        self.consoles.push((id, console));
    }

    /// Connects another replica, by this number. Links to others than those that are `needed` are let go.
    pub fn set_link(&mut self, peer: PeerId, mut link: LinkSender, needed: &[PeerId]) {
        link.forget_sent();
        if needed.is_empty() {
            // What was packed for others is for nobody.
            self.packer = None;
        }
        for (_, old) in self.links.extract_if(.., |(id, _)| !needed.contains(id)) {
            // Its last words may take a moment, for which no VM waits.
            let _ = std::thread::Builder::new().name("old link".into()).spawn(move || drop(old));
        }
        self.links.push((peer, link));
    }

    /// Starts the thread that receives the messages of `peer`.
    pub(crate) fn read_link(&self, peer: PeerId, reader: LinkReader) -> std::io::Result<()> {
        let (verifier, replies, events) = (self.verifier.clone(), self.orbit_replies.clone(), self.sender());
        reader.spawn(peer, self.sender(), move |message| match message {
            Wire::DiskSums { id, sums, .. } => verifier.take_sums(Whose::Theirs, id, sums),
            Wire::Orbit { lines } => replies.push(&lines, &events),
            _ => {}
        })
    }

    /// Names the arbiter, and who claims there.
    pub(crate) fn set_arbiter<A>(&mut self, arbiter: A, claimant: Claimant) -> std::io::Result<()>
    where
        A: Arbiter<Error: Display> + Clone + Send + 'static,
    {
        self.join.set_probe(Probe::of(arbiter.clone(), claimant.vm.clone()));
        self.arbiter = Some(claimant.spawn(arbiter, self.sender.unbounded())?);
        Ok(())
    }

    /// Names who marks the images whenever the generation changes.
    pub(crate) fn set_labeler(&mut self, marks: Labeler) {
        self.marks = Some(marks);
    }

    /// Records everything that is admitted.
    pub(crate) fn set_recorder(&mut self, recorder: Recorder) {
        self.recorders.current = Some(recorder);
    }

    /// Names the machine's memory, which may rest on disk.
    pub(crate) fn set_memory(&mut self, memory: FileMemory) {
        self.memory = Some(memory);
    }

    pub(crate) fn has_memory_in_file(&self) -> bool {
        self.memory.is_some()
    }

    /// As a backup that lives on checkpoints, this side executes its log whenever its host has time.
    pub fn keep_warm(&mut self) {
        self.warmth = Some(Warmth::of_this_host());
    }

    /// This side has just gone on to here, and does nothing more before the next checkpoint: its memory rests.
    pub(crate) fn rest(&mut self, at: Lsn) {
        let is_due = self.rested_at != at && clock::now() >= self.rest_not_before;
        if let Some(memory) = self.memory.as_ref().filter(|_| is_due) {
            memory.rest();
            self.rested_at = at;
        }
    }

    /// Ends the recording, if there is one, and says whether it is whole.
    pub fn finish_recording(&mut self) -> std::io::Result<()> {
        self.recorders.current.take().map_or(Ok(()), Recorder::finish)
    }

    /// Waits for an event, at the latest until `until`.
    pub fn wait(&mut self, until: HostTime) {
        if self.waiting.is_some() {
            return;
        }
        let mut left = until.0.saturating_sub(clock::now().0);
        if self.pump() {
            left = left.min(1_000_000);
        }
        if self.announcements_left > 0 {
            left = left.min(self.announce_at.0.saturating_sub(clock::now().0));
        }
        self.waiting = self.events.wait(Duration::from_nanos(left));
    }

    /// Call when the node has finished: what was released is given a short time to leave, and disks do what was asked of
    /// them (a shared one only what it has begun). `rightful`: the VM has ended on this side, and no other side may run
    /// it.
    pub fn close(&mut self, rightful: bool) {
        self.fences().for_each(if rightful { Fence::set_lease_for_ever } else { Fence::end });
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        self.consoles.iter_mut().for_each(|(_, console)| console.close());
        self.nets.iter_mut().for_each(|(.., port)| port.close());
        self.consoles.iter().for_each(|(_, console)| console.wait_closed(deadline));
        self.nets.iter().for_each(|(.., port)| port.wait_closed(deadline));
        self.disks.clear();
        if let Some(marks) = self.marks.take() {
            marks.finish(DRAIN_TIMEOUT);
        }
    }

    /// Disks that hang.
    #[must_use]
    pub fn disks_hung(&self) -> Vec<SlotId> {
        let now = clock::now();
        self.disks.iter().filter(|(_, disk)| disk.is_hung(now)).map(|(slot, _)| *slot).collect()
    }

    /// Packets lost on this host.
    #[must_use]
    pub fn packets_dropped(&self) -> u64 {
        let unsent: u64 = self.nets.iter().map(|(.., port)| port.lost()).sum();
        self.packets_dropped + unsent + self.events.packets_lost()
    }

    /// Cards plugged into a switch or a device that is gone.
    #[must_use]
    pub fn nets_down(&self) -> Vec<SlotId> {
        self.nets.iter().filter(|(.., port)| port.is_down()).map(|(slot, ..)| *slot).collect()
    }

    /// Bytes of log sent.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.links.iter().map(|(_, link)| link.sent_bytes()).sum()
    }

    /// For what is none of the protocol's business.
    pub(crate) fn send_to_all(&mut self, wire: &Wire) {
        self.links.iter_mut().for_each(|(_, link)| link.send(wire));
    }

    /// Offers what waits on every link to the kernel again. True if some is left.
    fn pump(&mut self) -> bool {
        while let Some((to, bytes)) = self.packer.as_ref().and_then(Compressor::poll) {
            if let Some((_, link)) = self.links.iter_mut().find(|(peer, _)| *peer == to) {
                link.send_bytes(&bytes);
            }
        }
        self.links.iter_mut().fold(false, |left, (_, link)| link.pump() | left)
    }

    /// Call before every turn of the node's loop: what is to be done once a turn, however many events it takes in.
    /// `live`: the guest talks to the world through this host.
    pub fn begin_turn(&mut self, live: bool) {
        self.pump();
        while let Ok((id, sums)) = self.summed.1.try_recv() {
            self.send_to_all(&Wire::DiskSums { generation: Generation(0), id, sums });
        }
        let now = clock::now();
        self.recorders.handle_turn(now);
        let reached = self.nets.iter().all(|(.., port)| !port.is_down());
        if reached != self.net_reached {
            self.net_reached = reached;
            self.net_event = Some(Event::Network { reached });
            tracing::warn!(slots = ?self.nets_down(), "the service network is {}", if reached { "back" } else { "lost" });
        }
        for (slot, disk) in &self.disks {
            if disk.take_hang(now).is_some() {
                let _ = self.sender.send(Event::DiskFault { slot: *slot, fault: DiskFault::Hangs });
            }
        }
        let reconnected = self.nets.iter().filter(|(.., port)| port.take_reconnected()).count();
        if reconnected > 0 && live {
            self.announcements_left = ANNOUNCEMENTS;
            self.announce_at = now;
        }
        if self.announcements_left > 0 && now >= self.announce_at {
            self.announce_once();
        }
    }

    /// What must not be gone through by a side that may have been replaced.
    fn fences(&self) -> impl Iterator<Item = &Fence> {
        let disks = self.disks.iter().filter_map(|(_, disk)| disk.fence());
        disks.chain(self.nets.iter().map(|(.., port)| port.fence()))
    }

    fn with_status(&self, change: impl FnOnce(&mut ReplicaStatus)) {
        change(&mut self.status.lock());
    }

    fn announce_once(&mut self) {
        for (_, mac, port) in &self.nets {
            port.send(announcement(*mac));
        }
        self.announcements_left = self.announcements_left.saturating_sub(1);
        self.announce_at = HostTime(clock::now().0 + ANNOUNCE_EVERY_NS);
    }
}

impl Ports for HostPorts {
    fn now(&mut self) -> HostTime {
        clock::now()
    }

    fn poll_event(&mut self) -> Option<Event> {
        self.net_event.take().or_else(|| self.waiting.take()).or_else(|| self.events.try_next())
    }

    fn send_message(&mut self, to: PeerId, message: Message) {
        let wire = to_wire(message);
        if matches!(wire, Wire::Checkpoint { .. }) {
            if self.packer.is_none() {
                self.packer = Compressor::start(self.sender.clone()).ok();
            }
            if let Some(packer) = &self.packer {
                return packer.push(to, wire);
            }
        }
        if let Some((_, link)) = self.links.iter_mut().find(|(peer, _)| *peer == to) {
            link.send(&wire);
        }
    }

    fn release(&mut self, output: Output) {
        match output {
            Output::Packet { slot, frame } => {
                let card = self.nets.iter().find(|(s, ..)| *s == slot);
                if card.is_some_and(|(.., port)| !port.send(frame)) {
                    self.packets_dropped += 1;
                }
            }
            Output::Console { console, bytes } => {
                if let Some((_, target)) = self.consoles.iter().find(|(id, _)| *id == console) {
                    target.write(bytes);
                }
            }
            Output::EntropyWanted { slot, request, len } => {
                let mut bytes = vec![0; len as usize];
                match rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty()) {
                    Ok(got) => bytes.truncate(got),
                    Err(error) => {
                        if let Some(left_out) = self.entropy_rate.take() {
                            tracing::error!(%error, left_out, "the host has no random bytes to give");
                        }
                        bytes.clear();
                    }
                }
                let _ = self.sender.send(Event::Entropy { slot, request, bytes });
            }
            // Disk requests come through `submit_disk`; the end of the VM is the node's outcome.
            Output::Disk(request) => self.submit_disk(request),
            Output::PowerOff { .. } | Output::Reset => {}
        }
    }

    fn submit_disk(&mut self, request: DiskRequest) {
        if let Some((_, disk)) = self.disks.iter().find(|(slot, _)| *slot == request.slot) {
            disk.submit(request);
        }
    }

    fn sum_disk(&mut self, part: &DiskRange) {
        let (sender, verifier, id) = (self.summed.0.clone(), self.verifier.clone(), part.id);
        let Some((_, disk)) = self.disks.iter().find(|(slot, _)| *slot == part.slot) else { return };
        let answer = move |sums: Vec<u64>| {
            // For the other side, in the next turn.
            let _ = sender.send((id, sums.clone()));
            verifier.take_sums(Whose::Ours, id, sums);
        };
        disk.sum(*part, Box::new(answer));
    }

    fn claim(&mut self, generation: Generation) {
        if let Some(memory) = &self.memory {
            memory.wake();
        }
        match &self.arbiter {
            Some(claims) => {
                let _ = claims.send(generation);
            }
            None => {
                let _ = self.sender.send(Event::Verdict(generation, pollux_protocol::Verdict::Unreachable));
            }
        }
    }

    fn hold_fences(&mut self) {
        self.fences().for_each(Fence::hold);
    }

    fn open_fences(&mut self, generation: Generation) {
        self.own_nets(generation);
        self.fences().for_each(Fence::open);
        // Whoever adds backups is woken by the role, and greets them with the generation.
        self.with_status(|s| s.generation = generation.0);
        self.set_role(Role::Solo);
        if let Some(marks) = &self.marks {
            marks.mark(generation);
        }
    }

    fn own_disks(&mut self, generation: Generation) {
        self.set_role(Role::Backup);
        if let Some(marks) = &self.marks {
            marks.mark(generation);
        }
    }

    fn set_lease(&mut self, until: HostTime) {
        self.fences().for_each(|fence| fence.set_lease(until));
    }

    fn end_join(&mut self, ended: Result<(), JoinEnd>) {
        match ended {
            // Whoever has cancelled it knows that, and may be adding the next one by now.
            Err(JoinEnd::Cancelled) => return tracing::debug!("a backup that was being added is given up"),
            Ok(()) => {
                self.set_role(Role::Primary);
                self.tell_joined(clock::now().0);
            }
            Err(why) => tracing::warn!("the new backup has not joined: {why}"),
        }
        *self.join.outcome() = Some(ended);
    }

    fn announce(&mut self) {
        self.announcements_left = ANNOUNCEMENTS;
        self.announce_once();
    }

    fn record(&mut self, record: &Record, read: Option<&[u8]>) {
        self.recorders.append(record, read);
    }

    fn break_recording(&mut self) {
        self.recorders.break_off();
    }

    fn overhear(&mut self, console: ConsoleId, bytes: &[u8]) -> bool {
        self.orbit_requests.push(console, bytes)
    }

    fn warms(&mut self, steps_behind: u64) -> bool {
        let Some(warmth) = &mut self.warmth else { return false };
        let now = clock::now();
        let warms = warmth.decide(now, steps_behind, warm::runnable);
        if warms {
            self.rest_not_before = now.after(REST_AFTER_NS);
        }
        warms
    }

    fn notice(&mut self, notice: Notice) {
        self.tell(&notice);
    }
}
