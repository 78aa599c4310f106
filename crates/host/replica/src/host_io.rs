//! The host I/O of the replication loop, implemented with real sockets, files, threads and the host's clock.
//!
//! The replication loop's thread reads and writes the links and the NICs itself, and blocks only in
//! [`SystemIo::wait`]. While it is busy, the thread of the [`LinkSet`] keeps the links alive.
//!
//! A *generation* is a failover number, which a replica *claims* in the shared store to become primary. A *fence*
//! blocks writes to a NIC or shared disk while the peer may have taken over.

mod compression;
pub(crate) mod devices;
mod exchange;
pub(crate) mod join_state;
mod network;
pub(crate) mod orbit_port;
pub(crate) mod recorder;
mod repair;
mod reporting;
pub(crate) mod spare_links;
#[cfg(test)]
mod tests;

use crate::election::arbiter::Claimant;
use crate::election::probe::StoreProbe;
use crate::election::store::ReplicaStore;
use crate::status::SharedStatus;
use crate::sys::file_memory::FileMemory;
use compression::Compressor;
use exchange::ExchangeState;
use join_state::JoinState;
use orbit_port::{Replies, RequestBuffer};
use pollux_api::{ReplicaStatus, Role};
use pollux_codec::message::WireMessage;
use pollux_codec::resync::BLOCK_BYTES;
use pollux_io::clock;
use pollux_io::console::Console;
use pollux_io::events::EventSender;
use pollux_io::fence::Fence;
use pollux_io::link::{EncodedMessage, LinkReader, LinkSender, LinkSet};
use pollux_io::net::NetPort;
use pollux_io::poller::{EventFds, Poller, Received};
use pollux_io::queue::DRAIN_TIMEOUT;
use pollux_io::rate::RateLimiter;
use pollux_protocol::{JoinFailure, Message, Successor};
use pollux_replication::{DiskFault, Event, HostIo, HostTime, PeerId, ReplicaEvent};
use pollux_storage::disk::DiskServer;
use pollux_storage::label::{LABEL_TIMEOUT, Labeler};
use pollux_storage::resync::WriteTracker;
use pollux_storage::resync::checksum::MAX_CHECKSUMS;
use pollux_storage::scrub::Scrubber;
use pollux_storage::verify::{ChecksumOrigin, Verifier};
use recorder::{Recorder, Recorders};

use pollux_types::{
    ConsoleId, DiskOp, DiskRange, DiskRequest, Frames, Generation, Input, LinkToken, Lsn, Output, PrimaryIdentity,
    Record, RecordBody, SlotId,
};
use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// No further reply of a backup's machine is accepted while this many, or this many bytes, are queued.
const MAX_MACHINE_REPLIES: usize = 4096;
const MAX_MACHINE_REPLY_BYTES: usize = 64 << 20;

/// The host resources of a replica: links, NICs, disks, consoles and the store connection.
#[derive(Debug)]
pub struct SystemIo {
    sender: EventSender,
    machine_replies: VecDeque<Vec<u8>>,
    pub(crate) links: LinkSet,
    /// Dropped after `links`, which flush their last messages.
    poller: Poller,
    /// The address of each peer that has a link.
    addresses: BTreeMap<PeerId, String>,
    /// Compresses checkpoints. Started when the first checkpoint is sent.
    compressor: Option<Compressor>,

    /// Identifies this process to switches.
    instance: [u8; 8],
    /// Whether this process has started the guest.
    pub(crate) has_booted: bool,
    disks: Vec<(SlotId, DiskServer)>,
    consoles: Vec<(ConsoleId, Console)>,
    arbiter: Option<Sender<Generation>>,
    claimant: Option<Claimant>,
    labeler: Option<Labeler>,
    has_backup_label: bool,
    pub(crate) recorders: Recorders,
    pub(crate) orbit_requests: RequestBuffer,
    pub(crate) orbit_replies: Replies,
    pub(crate) verifier: Verifier,
    /// `None` if the machine has no volume.
    pub(crate) scrubber: Option<Scrubber>,
    /// The machine's memory, if it is file-backed.
    memory: Option<FileMemory>,
    /// The log sequence number at which the memory was last paged out.
    paged_out_lsn: Lsn,
    /// The status that `pollux status` shows.
    pub(crate) status: SharedStatus,
    /// The bytes of the guest's network and disk I/O.
    pub(crate) traffic: pollux_api::ResourceUsage,
    pub(crate) join: JoinState,
    pub(crate) exchange: ExchangeState,
    /// Whether the guest's output left through this host when the iteration began.
    is_primary: bool,
    announcements_left: u32,
    announce_at: HostTime,

    /// When a reboot was last logged; 0 if never.
    reboot_logged_ns: u64,
    /// When the last message of a peer was processed.
    pub(crate) heard_ns: u64,
    /// Whether all connected NICs were up, as last reported to the replication loop.
    net_up: bool,
    net_event: Option<Event>,
    entropy_log_limiter: RateLimiter,
    outbox: Outbox,
    /// What `outbox` has received.
    outgoing: Receiver<(Option<PeerId>, WireMessage)>,
}

/// Lets other threads send out-of-band messages.
#[derive(Clone, Debug)]
struct Outbox {
    messages: Sender<(Option<PeerId>, WireMessage)>,
    events: EventSender,
}

impl Outbox {
    /// Makes the next iteration send `message` to the peer `to`, or to all. Does nothing after the loop has finished.
    fn send(&self, to: Option<PeerId>, message: WireMessage) {
        let _ = self.messages.send((to, message));
        let _ = self.events.send(Event::Wakeup);
    }
}

impl SystemIo {
    /// Creates the I/O of a replica without devices. Fails if the process has too many open files or threads.
    pub fn new() -> std::io::Result<Self> {
        let (sender, poller) = Poller::new()?;
        let (messages, outgoing) = channel();
        let outbox = Outbox { messages, events: sender.clone() };
        Ok(Self {
            poller,
            sender,
            machine_replies: VecDeque::new(),
            links: LinkSet::new()?,
            addresses: BTreeMap::new(),
            compressor: None,

            instance: RandomState::new().hash_one(std::process::id()).to_le_bytes(),
            has_booted: false,
            disks: Vec::new(),
            consoles: Vec::new(),
            arbiter: None,
            claimant: None,
            labeler: None,
            has_backup_label: false,
            recorders: Recorders::default(),
            orbit_requests: RequestBuffer::default(),
            orbit_replies: Replies::default(),
            verifier: Verifier::default(),
            scrubber: None,
            memory: None,
            paged_out_lsn: Lsn(0),
            status: SharedStatus::default(),
            traffic: Default::default(),
            join: JoinState::default(),
            exchange: ExchangeState::default(),
            is_primary: false,
            announcements_left: 0,
            announce_at: HostTime(0),

            reboot_logged_ns: 0,
            heard_ns: 0,
            net_up: true,
            net_event: None,
            entropy_log_limiter: RateLimiter::default(),
            outbox,
            outgoing,
        })
    }

    /// Returns a sender for the event channel.
    #[must_use]
    pub fn sender(&self) -> EventSender {
        self.sender.clone()
    }

    /// Attaches a disk.
    pub fn add_disk(&mut self, slot: SlotId, disk: DiskServer) {
        if let Some(tracker) = disk.tracker().filter(|tracker| !tracker.is_temporary()) {
            self.verifier.add_disk(tracker.clone());
        }
        self.disks.push((slot, disk));
    }

    /// Returns the write trackers of the replicated disks, for [`pollux_storage::resync::ResyncSource`].
    #[must_use]
    pub fn disk_trackers(&self) -> Vec<WriteTracker> {
        self.disks.iter().filter_map(|(_, disk)| disk.tracker()).cloned().collect()
    }

    /// Enables the dirty maps of the replicated disks, so that a host that becomes a backup again receives only the
    /// changes.
    pub(crate) fn track_disk_changes(&self) {
        for disk_tracker in self.disk_trackers().iter() {
            disk_tracker.enable_dirty_map();
        }
    }

    /// Starts to count the flushes of a VM's replicated disks. A backup continues its primary's count instead.
    pub(crate) fn count_flushes(&self) -> std::io::Result<()> {
        self.disk_trackers().iter().try_for_each(WriteTracker::enable_flush_counter)
    }

    /// Sets the snapshot point of a disk resync: the copy includes exactly the requests submitted so far. Does not
    /// block.
    pub fn begin_disk_snapshots(&self) {
        for (_, disk) in self.disks.iter() {
            disk.begin_snapshot();
        }
    }

    /// Attaches a console.
    pub fn add_console(&mut self, id: ConsoleId, console: Console) {
        self.consoles.push((id, console));
    }

    /// Attaches the link to `peer`, and closes all links to peers that are not in `needed`.
    pub fn set_link(&mut self, peer: PeerId, address: String, link: LinkSender, needed: &[PeerId]) {
        self.close_links_except(needed);
        self.addresses.insert(peer, address);
        self.links.insert(peer, link, self.status.spec().protection.heartbeat_interval.0);
    }

    fn close_links_except(&mut self, needed: &[PeerId]) {
        self.addresses.retain(|id, _| needed.contains(id));
        if needed.is_empty() {
            // Discard chunks that were compressed for the closed links.
            self.compressor = None;
        }
        for old in self.links.remove_except(needed) {
            // Dropping a link flushes it and may block, so do that on another thread.
            let _ = std::thread::Builder::new().name("link-close".into()).spawn(move || drop(old));
        }
    }

    /// Receives the messages of `peer` from now on.
    pub(crate) fn add_link_reader(&mut self, peer: PeerId, reader: LinkReader) -> std::io::Result<()> {
        self.poller.add_link(peer, reader)
    }

    /// Returns descriptors that are readable while the loop has input that it has not read yet.
    #[must_use]
    pub fn event_fds(&self) -> EventFds {
        self.poller.event_fds().clone()
    }

    /// Returns the oldest reply of a backup's machine to a request in the log.
    pub fn take_machine_reply(&mut self) -> Option<Vec<u8>> {
        self.machine_replies.pop_front()
    }

    fn handle_out_of_band(&mut self, peer: PeerId, message: WireMessage) {
        match message {
            WireMessage::DiskChecksums { id, checksums, .. } => {
                self.verifier.submit_checksums(ChecksumOrigin::Remote(peer), id, checksums)
            }
            WireMessage::Disks { frame } => {
                if let Some(scrubber) = &self.scrubber {
                    scrubber.handle_frame(frame);
                }
            }
            // Every backup runs the tasks, and the guest must get each result once.
            WireMessage::Orbit { lines } if self.status.backups().first().is_some_and(|(id, _)| *id == peer) => {
                self.orbit_replies.push(&lines, &self.sender)
            }
            WireMessage::MachineReply { bytes } => {
                let queued_bytes: usize = self.machine_replies.iter().map(Vec::len).sum();
                if self.machine_replies.len() < MAX_MACHINE_REPLIES && queued_bytes < MAX_MACHINE_REPLY_BYTES {
                    self.machine_replies.push_back(bytes);
                    let _ = self.sender.send(Event::Wakeup);
                }
            }
            WireMessage::PrepareTakeover { id, primary, other } => self.start_takeover_check(peer, id, primary, other),
            WireMessage::TakeoverPrepared { id, link, refusal } => self.handle_takeover_check(peer, id, link, refusal),
            _ => {}
        }
    }

    /// Starts the threads that claim generations at `arbiter` as `claimant`, and that check that they could.
    pub(crate) fn set_arbiter(&mut self, arbiter: ReplicaStore, claimant: Claimant) -> std::io::Result<()> {
        let status = self.status.clone();
        let state = move || {
            let status = status.lock();
            (status.role, Generation(status.generation))
        };
        self.join.set_probe(StoreProbe::spawn(arbiter.clone(), claimant.clone(), state)?);
        self.claimant = Some(claimant.clone());
        self.arbiter = Some(claimant.spawn(arbiter, self.sender())?);
        Ok(())
    }

    /// Sets the labeler that updates the disk labels when the generation changes. The disks must be attached.
    pub(crate) fn set_labeler(&mut self, labeler: Labeler) {
        self.labeler = Some(labeler);
        self.update_lineages();
    }

    /// Makes the next resync pass on the lineages that the labeler has, even if it cannot write them.
    fn update_lineages(&self) {
        for tracker in self.disk_trackers() {
            if let Some(lineage) = self.labeler.as_ref().and_then(|labeler| labeler.lineage(tracker.path())) {
                tracker.set_lineage(lineage.clone());
            }
        }
    }

    /// Sets the recorder that receives all admitted inputs.
    pub(crate) fn set_recorder(&mut self, recorder: Recorder) {
        self.recorders.current = Some(recorder);
    }

    /// Registers the machine's file-backed memory, so that it can be paged out.
    pub(crate) fn set_memory(&mut self, memory: FileMemory) {
        self.memory = Some(memory);
    }

    pub(crate) fn has_memory_in_file(&self) -> bool {
        self.memory.is_some()
    }

    /// Pages out the memory of a backup that has reached log position `lsn` and is idle until the next checkpoint.
    pub(crate) fn page_out(&mut self, lsn: Lsn) {
        let is_due = self.paged_out_lsn != lsn;
        if let Some(memory) = self.memory.as_ref()
            && is_due
        {
            memory.page_out();
            self.paged_out_lsn = lsn;
        }
    }

    /// Finishes the recording, if there is one. Fails if it could not be written completely.
    pub fn finish_recording(&mut self) -> std::io::Result<()> {
        self.recorders.current.take().map_or(Ok(()), Recorder::finish)
    }

    /// Waits for an event, at the latest until `until`.
    pub fn wait(&mut self, until: HostTime) {
        let mut remaining = until.0.saturating_sub(clock::now().0);
        if self.announcements_left > 0 {
            remaining = remaining.min(self.announce_at.0.saturating_sub(clock::now().0));
        }
        let blocked_peers = self.flush_links();
        self.start_disk_requests();
        self.poller.wait(Duration::from_nanos(remaining), &blocked_peers);
    }

    fn start_disk_requests(&self) {
        for (_, disk) in &self.disks {
            disk.start_queued();
        }
    }

    /// Shuts down the I/O after the replication loop has finished. Released output gets a short time to drain, and
    /// disks complete their requests (a shared disk only the current one).
    ///
    /// `exited_as_primary` means that the workload exited on this replica and no other replica may run it. Otherwise
    /// the fences are closed.
    pub fn close(&mut self, exited_as_primary: bool) {
        self.links.set_monitored(|_| false);
        for fence in self.fences() {
            if exited_as_primary {
                fence.set_lease_forever();
            } else {
                fence.close();
            }
        }
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        for (_, console) in self.consoles.iter_mut() {
            console.close();
        }
        for port in self.poller.nets.iter_mut() {
            port.drain(deadline);
        }
        for (_, console) in self.consoles.iter() {
            console.wait_closed(deadline);
        }

        self.disks.clear();
        if let Some(labeler) = self.labeler.take() {
            labeler.finish(DRAIN_TIMEOUT);
        }
    }

    /// Returns the slots of hung disks.
    #[must_use]
    pub fn hung_disks(&self) -> Vec<SlotId> {
        let now = clock::now();
        self.disks.iter().filter(|(_, disk)| disk.is_hung(now)).map(|(slot, _)| *slot).collect()
    }

    /// Returns the number of log bytes sent.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.links.sent_bytes()
    }

    /// Sends an out-of-band message, which is not part of the replication protocol, to all peers.
    pub(crate) fn send_to_all(&mut self, wire: &WireMessage) {
        self.links.send_to_all(&EncodedMessage::new(wire));
    }

    /// Writes the pending data of all links without blocking. Returns the peers for which data remains.
    fn flush_links(&mut self) -> Vec<PeerId> {
        while let Some((to, message)) = self.compressor.as_ref().and_then(Compressor::poll) {
            self.links.send(to, &message);
        }
        self.links.flush()
    }

    /// Performs the housekeeping that is due once per iteration. Call this before each step of the
    /// replication loop. `is_primary` means that the guest's output leaves through this host.
    pub fn begin_iteration(&mut self, is_primary: bool) {
        self.flush_links();
        self.is_primary = is_primary;
        while let Ok((to, message)) = self.outgoing.try_recv() {
            match to {
                Some(peer) => self.links.send(peer, &EncodedMessage::new(&message)),
                None => self.send_to_all(&message),
            }
        }
        self.poll_repairs(is_primary);
        let now = clock::now();
        self.recorders.tick(now);
        self.poll_nets(is_primary, now);
        for (slot, disk) in &self.disks {
            if disk.take_hang(now).is_some() {
                let _ = self.sender.send(Event::DiskFault { slot: *slot, fault: DiskFault::Hung });
            }
        }
    }

    /// Returns the fences of all shared disks and NICs.
    fn fences(&self) -> impl Iterator<Item = &Fence> {
        let disks = self.disks.iter().filter_map(|(_, disk)| disk.fence());
        disks.chain(self.net_ports().map(NetPort::fence))
    }

    fn with_status(&self, change: impl FnOnce(&mut ReplicaStatus)) {
        change(&mut self.status.lock());
    }
}

impl HostIo for SystemIo {
    fn now(&mut self) -> HostTime {
        clock::now()
    }

    fn wall_clock_ns(&mut self) -> Option<u64> {
        u64::try_from(std::time::SystemTime::UNIX_EPOCH.elapsed().ok()?.as_nanos()).ok()
    }

    fn poll_event(&mut self) -> Option<Event> {
        let event = self.net_event.take().or_else(|| {
            loop {
                match self.poller.try_next()? {
                    Received::Event(event) => break Some(event),
                    Received::OutOfBand(peer, message) => self.handle_out_of_band(peer, *message),
                }
            }
        });
        self.heard_ns = if matches!(event, Some(Event::Message(..))) { clock::now().0 } else { self.heard_ns };
        match &event {
            Some(Event::Packet { frame, .. }) => self.traffic.received_bytes += frame.len() as u64,
            Some(Event::Frames { frames, .. }) => self.traffic.received_bytes += frames.frame_bytes() as u64,
            _ => {}
        }
        event
    }

    fn send_message(&mut self, to: PeerId, message: Message) {
        let wire = WireMessage::Protocol(message);
        if matches!(wire, WireMessage::Protocol(Message::Checkpoint { .. })) {
            if self.compressor.is_none() {
                self.compressor = Compressor::start(self.sender.clone()).ok();
            }
            if let Some(compressor) = &self.compressor {
                return compressor.push(to, wire);
            }
        }
        self.links.send(to, &EncodedMessage::new(&wire));
    }

    fn emit_output(&mut self, output: Output) {
        match output {
            Output::Packet { slot, frame } => self.send_frames(slot, Frames::single(&frame, None)),
            Output::Frames { slot, frames } => self.send_frames(slot, frames),
            Output::Console { console, bytes } => {
                if let Some((_, target)) = self.consoles.iter().find(|(id, _)| *id == console) {
                    target.write(bytes);
                }
            }
            Output::EntropyWanted { slot, request, len } => {
                let mut bytes = vec![0; len as usize];
                match rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty()) {
                    Ok(count) => bytes.truncate(count),
                    Err(error) => {
                        if let Some(suppressed) = self.entropy_log_limiter.try_acquire() {
                            tracing::error!(%error, suppressed, "cannot read random bytes for the guest");
                        }
                        bytes.clear();
                    }
                }
                let _ = self.sender.send(Event::Entropy { slot, request, bytes });
            }
            // Disk requests normally arrive through `submit_disk`. Power-off and reset are reported as the
            // loop's outcome.
            Output::Disk(request) => self.submit_disk(request),
            Output::PowerOff { .. } | Output::Reset => {}
        }
    }

    fn flush_outputs(&mut self) {
        for net in self.poller.nets.iter_mut() {
            net.flush();
        }
        self.start_disk_requests();
    }

    fn submit_disk(&mut self, request: DiskRequest) {
        match &request.op {
            DiskOp::Read { len, .. } | DiskOp::ReadChecked { len, .. } => self.traffic.read_bytes += u64::from(*len),
            DiskOp::Write { data, .. } => self.traffic.written_bytes += data.len() as u64,
            DiskOp::Flush | DiskOp::Zero { .. } => {}
        }
        if let Some((_, disk)) = self.disks.iter().find(|(slot, _)| *slot == request.slot) {
            disk.enqueue(request);
        }
    }

    fn checksum_disk(&mut self, range: &DiskRange) {
        let outbox = self.outbox.clone();
        let verifier = self.verifier.clone();
        let id = range.id;
        let Some((_, disk)) = self.disks.iter().find(|(slot, _)| *slot == range.slot) else { return };
        // A comparison gets down to single blocks if the replicas differ, and this one may be the damaged one.
        let is_narrowed = range.len <= MAX_CHECKSUMS * BLOCK_BYTES;
        let suspect = if is_narrowed && self.has_backup_label { disk.tracker().cloned() } else { None };
        let callback = move |checksums: Vec<u64>| {
            if let Some(tracker) = suspect {
                tracker.request_scrub();
            }
            outbox
                .send(None, WireMessage::DiskChecksums { generation: Generation(0), id, checksums: checksums.clone() });
            verifier.submit_checksums(ChecksumOrigin::Local, id, checksums);
        };
        disk.checksum(*range, Box::new(callback));
    }

    fn claim(&mut self, generation: Generation) {
        if let Some(memory) = &self.memory {
            memory.prefetch();
        }
        // These disks are about to count as the newest copy.
        for tracker in self.disk_trackers() {
            tracker.request_log_check();
        }
        match &self.arbiter {
            Some(claims) => {
                let _ = claims.send(generation);
            }
            None => {
                let _ = self.sender.send(Event::ClaimResult(generation, pollux_protocol::ClaimResult::Unreachable));
            }
        }
    }

    fn hold_fences(&mut self) {
        for fence in self.fences() {
            fence.hold();
        }
    }

    fn open_fences(&mut self, generation: Generation) {
        if let Some(labeler) = &mut self.labeler {
            labeler.set_generation(generation, true);
            // While the label is a backup's, a cold start uses the previous primary's disks, which lack new writes.
            if std::mem::take(&mut self.has_backup_label) && !labeler.wait(generation, LABEL_TIMEOUT) {
                tracing::warn!("the disks still have a backup's label");
                // After an exchange of roles, the old primary takes over again.
                if let Some((slot, _)) = self.disks.first() {
                    let _ = self.sender.send(Event::DiskFault { slot: *slot, fault: DiskFault::Unlabeled });
                }
            }
        }
        self.update_lineages();
        self.register_macs(generation);
        for fence in self.fences() {
            fence.open();
        }
    }

    fn label_disks(&mut self, generation: Generation) {
        self.with_status(|s| s.generation = generation.0);
        if let Some(labeler) = &mut self.labeler {
            labeler.set_generation(generation, false);
            self.has_backup_label = true;
        }
    }

    fn set_lease(&mut self, until: HostTime) {
        for fence in self.fences() {
            fence.set_lease(until);
        }
        // Frames may have waited for the lease, or for room in a socket. This also starts a backup's disk requests.
        self.flush_outputs();
    }

    fn set_backups(&mut self, backups: &[PeerId]) {
        let with_address = |id: &PeerId| (*id, self.addresses.get(id).cloned().unwrap_or_default());
        self.status.set_backups(backups.iter().map(with_address).collect());
    }

    fn finish_join(&mut self, outcome: Result<(), JoinFailure>) {
        match outcome {
            // The canceller knows the outcome, and may already have started the next join.
            Err(JoinFailure::Cancelled) => return tracing::debug!("join cancelled"),
            Ok(()) => self.report_joined(clock::now().0, Role::Primary),
            Err(reason) => tracing::warn!("the new backup failed to join: {reason}"),
        }
        *self.join.outcome() = Some(outcome);
    }

    fn can_become_backup(&self) -> bool {
        self.is_fit_for_backup()
    }

    fn prepare_takeover(&mut self, successor: PeerId, other: Option<PeerId>) {
        self.request_takeover_check(successor, other);
    }

    fn adopt_link(&mut self, link: LinkToken) -> Option<PeerId> {
        self.use_spare_link(link)
    }

    fn identity(&mut self) -> PrimaryIdentity {
        self.own_identity()
    }

    fn expect_successor(&mut self, successor: &PrimaryIdentity) {
        if let Some(claimant) = &self.claimant {
            claimant.set_successor(&successor.holder);
        }
    }

    fn follow_successor(&mut self, generation: Generation, successor: &Successor) -> bool {
        let result = self.become_backup(generation, successor);
        if let Err(error) = &result {
            tracing::warn!("cannot continue as the backup: {}", pollux_api::describe(error));
        }
        result.is_ok()
    }

    fn announce_addresses(&mut self) {
        // A backup has discarded its input.
        for (_, console) in self.consoles.iter() {
            console.confirm_input(usize::MAX);
        }
        self.start_announcements();
    }

    fn append_to_recording(&mut self, record: &Record, read: Option<&[u8]>) {
        if let RecordBody::Input(Input::Console { console, bytes }) = &record.body
            && let Some((_, source)) = self.consoles.iter().find(|(id, _)| id == console)
        {
            source.confirm_input(bytes.len());
        }
        self.recorders.append(record, read);
    }

    fn mark_recording_gap(&mut self) {
        self.recorders.end_at_gap();
    }

    fn on_console_output(&mut self, console: ConsoleId, bytes: &[u8]) -> bool {
        self.orbit_requests.push(console, bytes)
    }

    fn has_orbit_port(&self) -> bool {
        self.orbit_requests.port.is_some()
    }

    fn report_event(&mut self, event: ReplicaEvent) {
        self.report(&event);
    }
}
