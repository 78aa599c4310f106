//! Pairs a primary with a backup, at VM start or while the VM runs. Drives the production handshake state machines of
//! `pollux_protocol::pairing` in virtual time over the simulated links, as `pollux-host` does on real hosts.
//!
//! Each side performs one action at a time. A slow action (store request, disk access, machine copy) completes in a
//! separate [`PairingStep`], and messages queue up meanwhile. A host can therefore crash, pause or lose its link
//! between any two steps.
//!
//! A primary first submits a *claim* to the arbiter (the store's primary-election interface) to win a generation
//! (failover number). The claim contains a secret with which both sides authenticate; the simulator uses a plain hash
//! instead of a MAC. [`crate::operator`] chooses the hosts.

mod backup;
mod live_copy;
mod primary;

pub(crate) use backup::Listener;
pub(crate) use primary::PrimarySession;

use crate::check::Failure;
use crate::fault::{Direction, HostId};
use crate::simulation::{SimEvent, Simulation};
use crate::store::ProcessId;
use pollux_arbiter::Secret;
use pollux_codec::message::WireMessage;
use pollux_codec::resync::SyncPoint;
use pollux_protocol::pairing::{BackupInput, PeerIdentity, PrimaryInput};
use pollux_types::Generation;
use std::collections::VecDeque;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Resumes a handshake with an input. `None` means that the channel needs polling.
#[derive(Debug)]
pub(crate) enum PairingStep {
    /// Resumes the primary's side.
    Primary(Option<PrimaryInput>),
    /// Resumes the backup's session with the given client.
    Backup(HostId, Option<BackupInput>),
}

/// A request to the arbiter.
#[derive(Debug)]
pub(crate) enum ArbiterRequest {
    /// Claims `generation`. `predecessor` is the previous primary; `is_start` marks the first claim of a VM start.
    Claim { generation: Generation, predecessor: Option<String>, is_start: bool },
    /// Writes a tombstone after `generation`, to record that the VM has stopped.
    Retire { generation: Generation, session_id: u64 },
    /// Looks up the claim for the generation that `client` says it has won.
    LookUp { client: HostId, generation: Generation, session_id: u64 },
}

/// One end of a handshake.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    /// Unique session ID, used to discard steps of earlier sessions.
    session_id: u64,
    /// Received messages that have not been processed.
    inbox: VecDeque<WireMessage>,
    /// The peer has closed the connection.
    peer_closed: bool,
    /// An action is in progress.
    busy: bool,
    /// A stop request is pending.
    stop_requested: bool,
}

#[derive(Clone, Copy, Debug)]
enum AuthRole {
    Primary,
    Backup,
}

/// Returns a tag that proves knowledge of a claim's secret.
fn auth_tag(secret: &Secret, role: AuthRole, identity: &PeerIdentity, nonce: &[u8; 32]) -> [u8; 32] {
    let input = [&secret.0[..], &[role as u8], identity.holder.as_bytes(), &identity.nonce, nonce].concat();
    let mut tag = [0; 32];
    for (index, part) in tag.chunks_exact_mut(8).enumerate() {
        part.copy_from_slice(&xxh3_64_with_seed(&input, index as u64).to_le_bytes());
    }
    tag
}

/// Returns the ID of the sync point that a session establishes between two disks.
fn sync_point_id(session_id: u64) -> SyncPoint {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&session_id.to_le_bytes());
    id
}

impl Simulation {
    /// Creates a channel with a new session ID.
    fn new_channel(&mut self) -> Channel {
        self.session_count += 1;
        Channel { session_id: self.session_count, ..Channel::default() }
    }

    /// Schedules a handshake step after `after_ns`.
    fn schedule_step(&mut self, after_ns: u64, host: HostId, session_id: u64, step: PairingStep) {
        self.schedule(self.now + after_ns, SimEvent::Pairing(host, session_id, Box::new(step)));
    }

    /// Resumes a handshake, or defers the step while the host is paused.
    pub(crate) fn resume_pairing(&mut self, host: HostId, session_id: u64, step: PairingStep) -> Result<(), Failure> {
        let until = self.hosts[host].paused_until_ns;
        if until > self.now {
            self.schedule_step(until - self.now, host, session_id, step);
            return Ok(());
        }
        match step {
            PairingStep::Primary(input) => self.resume_primary(host, session_id, input),
            PairingStep::Backup(client, input) => self.resume_session(host, client, session_id, input),
        }
    }

    /// Returns the receiver's handshake channel for a link direction, and the step that resumes it.
    fn channel(&mut self, Direction { from, to }: Direction) -> Option<(&mut Channel, PairingStep)> {
        let host = &mut self.hosts[to];
        if let Some(session_state) = host.primary_session.as_mut().filter(|session_state| session_state.backup == from)
        {
            return Some((&mut session_state.channel, PairingStep::Primary(None)));
        }
        let session = host.listener.as_mut()?.channel(from)?;
        Some((session, PairingStep::Backup(from, None)))
    }

    /// Queues a message for a handshake in progress. Returns the message if there is no such handshake.
    pub(crate) fn deliver_to_pairing(&mut self, direction: Direction, wire: WireMessage) -> Option<WireMessage> {
        let Some((channel, step)) = self.channel(direction) else { return Some(wire) };
        channel.inbox.push_back(wire);
        let session_id = channel.session_id;
        self.schedule_step(0, direction.to, session_id, step);
        None
    }

    /// Notifies a handshake that the peer has closed. Returns false if there is no such handshake.
    pub(crate) fn close_pairing_channel(&mut self, direction: Direction) -> bool {
        let Some((channel, step)) = self.channel(direction) else { return false };
        channel.peer_closed = true;
        let session_id = channel.session_id;
        self.schedule_step(0, direction.to, session_id, step);
        true
    }

    /// Cancels the handshake that the primary on `host` is performing.
    pub(crate) fn cancel_pairing(&mut self, host: HostId) {
        if let Some(session_state) = &mut self.hosts[host].primary_session {
            session_state.channel.stop_requested = true;
            let session_id = session_state.channel.session_id;
            self.schedule_step(0, host, session_id, PairingStep::Primary(None));
        }
    }

    /// Accounts for one side effect during pairing. Returns false if the process crashes first.
    fn begin_effect(&mut self, host: HostId) -> bool {
        match &mut self.hosts[host].effects_until_crash {
            Some(0) => {
                self.crash_process(host);
                return false;
            }
            Some(left) => *left -= 1,
            None => {}
        }
        true
    }

    fn send_to_arbiter(&mut self, host: HostId, request: ArbiterRequest) {
        if self.begin_effect(host) {
            let arrival = self.store.arrival_ns(self.now, host);
            let process = self.hosts[host].process_id(host);
            self.schedule(arrival, SimEvent::ArbiterRequest(process, request));
        }
    }

    /// Processes a request at the arbiter and schedules the response.
    pub(crate) fn handle_arbiter_request(
        &mut self,
        process: ProcessId,
        request: ArbiterRequest,
    ) -> Result<(), Failure> {
        let ProcessId { host, .. } = process;
        let (at, session_id, step) = match request {
            ArbiterRequest::Claim { generation, predecessor, is_start } => {
                let (at, claim_result) = self.store.claim(self.now, process, generation, predecessor, is_start)?;
                let entry = format_args!("{} claims generation {generation}: {claim_result:?}", process.name());
                self.timeline.log(self.now, "arbiter", entry);
                if !is_start {
                    self.schedule_claim_result(process, at, generation, claim_result);
                    return Ok(());
                }
                let session_id = self.hosts[host].primary_session.as_ref().map_or(0, PrimarySession::session_id);
                (at, session_id, PairingStep::Primary(Some(PrimaryInput::Claimed(claim_result))))
            }
            ArbiterRequest::Retire { generation, session_id } => {
                let confirmed = self.store.retire(self.now, process, generation)?;
                let entry = format_args!("{} retires generation {generation} (confirmed: {confirmed})", process.name());
                self.timeline.log(self.now, "arbiter", entry);
                if let Some(session_state) = &mut self.hosts[host].primary_session {
                    session_state.handle_retired(confirmed);
                }
                (self.now, session_id, PairingStep::Primary(Some(PrimaryInput::Retired)))
            }
            ArbiterRequest::LookUp { client, generation, session_id } => {
                let (at, lookup) = self.store.look_up(self.now, host, generation);
                let found = lookup.map(|(found, secret)| {
                    if let Some(session) = self.session(host, client, session_id) {
                        session.set_secret(secret);
                    }
                    found
                });
                (at, session_id, PairingStep::Backup(client, Some(BackupInput::ClaimLookedUp(found))))
            }
        };
        if self.hosts[host].process_id(host) == process {
            self.schedule_step(at - self.now, host, session_id, step);
        }
        Ok(())
    }
}
