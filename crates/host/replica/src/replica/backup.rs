//! Starts a backup: waits for a running primary, receives a copy of its workload, and begins replaying its log.

use crate::election::claim::ElectionState;
use crate::election::store::ReplicaStore;
use crate::errors::error_line;
use crate::host_io::devices::{self, Images};
use crate::join::listener::{AuthenticatedPeer, ListenSocket, Listener};
use crate::join::pairing::{self, BackupRequirements, ClaimLookup, PairingSession};
use crate::join::receiver::{Receiver, offered_spec};
use crate::machine::AnyMachine;
use crate::replica::context::ReplicaContext;
use crate::settings::settings;
use crate::sys::file_memory::FileMemory;
use crate::sys::merged_memory::MergeableMemory;
use anyhow::{Context as _, Result};
use pollux_api::spec::{Machine, StrategyKind};
use pollux_api::{Role, Spec, describe};
use pollux_arbiter::{Arbiter, MAX_GENERATION, Secret};
use pollux_codec::message::Greet;
use pollux_io::clock;
use pollux_machine::MemorySource;
use pollux_protocol::{Backup, Strategy};
use pollux_replication::{BackupLoop, HostIo, PeerId, Replicator};
use pollux_store::StoreUrl;
use std::time::Duration;

/// How often a waiting backup checks for a stop request.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The peer ID that a backup uses for its first primary.
const PRIMARY_PEER_ID: PeerId = PeerId(0);

/// A received copy of the workload. The primary is waiting for this replica to report that it is ready.
struct ReceivedWorkload {
    session: PairingSession,
    machine: AnyMachine,
    images: Images,
    memory: Option<FileMemory>,
}

/// Waits at `listen` until a primary has sent the workload. Returns `None` if the replica is stopped before that.
pub(crate) fn join(
    context: &mut ReplicaContext,
    listen: &str,
) -> Result<Option<(Replicator<AnyMachine>, ElectionState)>> {
    let (socket, address) = ListenSocket::bind(listen, &context.host)?;
    anyhow::ensure!(context.host.store.is_some(), "cannot start a backup without a store");
    let arbiter = ReplicaStore::open()?;
    context.open_console()?;
    let lookup_store = arbiter.clone();
    let spare_links = context.io.exchange.spare_links.clone();
    let listener = Listener::open(socket, context.host.policy.clone(), spare_links, move |link, reader| {
        Ok(pairing::authenticate(link, reader, BackupRequirements::default(), |greet| {
            // The peer learns only that the authentication has failed.
            lookup_claim(greet, &mut lookup_store.clone())
                .inspect_err(|cause| tracing::warn!("cannot look up the primary's claim: {cause}"))
        })?)
    })?;
    let mut status = context.io.status.lock();
    status.role = Role::Waiting;
    status.listen = Some(address.clone());
    drop(status);
    tracing::info!(%address, "waiting for a primary");
    let received = loop {
        // Discard other events: there is no machine yet.
        while context.io.poll_event().is_some() {}
        if context.io.sender().is_stopping() {
            return Ok(None);
        }
        let Some(AuthenticatedPeer { address, session }) = listener.next_peer(POLL_INTERVAL) else { continue };
        listener.set_busy(true);
        match receive(context, &arbiter.url(), session) {
            Ok(received) => {
                context.io.status.lock().peer = Some(address.to_string());
                break received;
            }
            Err(error) => {
                listener.set_busy(false);
                tracing::warn!(peer = %address, "pairing failed: {}", describe(&error));
            }
        }
    };
    let claim = ElectionState::for_backup(arbiter, context.host.new_process_name(), &received.session.greet)?;
    let replicator = start_replay(context, received, &claim)?;
    tracing::info!(name = context.spec.name, generation = %claim.generation, "joining as the backup");
    Ok(Some((replicator, claim)))
}

/// Receives the workload, and adopts the primary's settings.
fn receive(context: &mut ReplicaContext, store: &StoreUrl, mut session: PairingSession) -> Result<ReceivedWorkload> {
    // If the offered specification is invalid, the receiver rejects it and reports the reason to the primary.
    let offered = offered_spec(&session.hello);
    let memory_dir =
        if offered.as_ref().is_ok_and(keeps_memory_on_disk) { context.host.state_dir.as_deref() } else { None };
    let memory = memory_dir.map(FileMemory::new);
    let source: Box<dyn MemorySource> = match &memory {
        Some(memory) => Box::new(memory.clone()),
        None => Box::new(MergeableMemory),
    };
    let allow_stale = &context.host.allow_stale;
    let stop = &context.io.sender();
    let layer = context.layer.as_ref();
    let (machine, images) =
        Receiver { spec: &context.spec, layer, store, allow_stale, stop }.receive(&mut session, source)?;
    context.spec = context.spec.clone().with_settings_of(offered?);
    context.io.status.set_spec(&context.spec);
    Ok(ReceivedWorkload { session, machine, images, memory })
}

fn keeps_memory_on_disk(spec: &Spec) -> bool {
    // An orbit task (a guest function run in a copy of the VM) is a forked process, which would share file-backed
    // memory with its parent. A native workload's memory file is too sparse for a file system on disk.
    let can_use_file = matches!(&spec.machine, Machine::Riscv(riscv) if !riscv.orbit);
    spec.protection.strategy == StrategyKind::Journal && can_use_file
}

/// Attaches the devices, and only then reports to the primary that this replica is ready.
fn start_replay(
    context: &mut ReplicaContext,
    received: ReceivedWorkload,
    claim: &ElectionState,
) -> Result<Replicator<AnyMachine>> {
    let ReceivedWorkload { mut session, mut machine, images, memory } = received;
    let snapshot_lsn = session.snapshot_lsn().context("the primary did not send the log position of its snapshot")?;
    let reader = session.take_reader().context("the link is closed")?;
    let attach = || -> Result<()> {
        let ReplicaContext { spec, host, io, .. } = &mut *context;
        machine.attach(io)?;
        if let Some(memory) = memory {
            io.set_memory(memory);
        }
        devices::attach_disks(spec, images, io)?;
        io.set_labeler(claim.spawn_labeler(spec)?);
        io.track_disk_changes();
        devices::attach_nets(machine.nics(), spec, host, io)?;
        io.set_arbiter(claim.arbiter.clone(), claim.claimant())?;
        io.add_link_reader(PRIMARY_PEER_ID, reader)?;
        context.accept_joins(&mut machine, Some(claim))
    };
    let attach_result = attach();
    let link = session.ready(&mut machine, attach_result.as_ref().copied().map_err(describe), &context.io.sender());
    attach_result?;
    let address = context.io.status.lock().peer.clone().unwrap_or_default();
    context.io.set_link(PRIMARY_PEER_ID, address, link?, &[]);
    let mut settings = settings(&context.spec);
    // A backup learns the strategy from the log, at the point where it takes effect.
    settings.protocol.strategy = Strategy::default();
    let protocol =
        Backup::new_joining(settings.protocol.clone(), claim.generation, clock::now(), PRIMARY_PEER_ID, snapshot_lsn);
    let backup_loop = BackupLoop::new(machine, protocol, settings);
    Ok(Replicator::Backup(Box::new(backup_loop)))
}

/// Looks up in the store who won the election that the peer claims to have won, and the winner's secret.
/// `pollux_protocol::pairing` evaluates the result.
fn lookup_claim(greet: &Greet, arbiter: &mut ReplicaStore) -> Result<(ClaimLookup, Option<Secret>), String> {
    let Greet { vm, generation, .. } = greet;
    pollux_arbiter::validate_name(vm).map_err(|error| format!("invalid workload name {vm:?}: {error}"))?;
    if *generation >= MAX_GENERATION {
        return Err(format!("the primary's generation {generation} is out of range"));
    }
    let mut get_claim = |generation| arbiter.get_claim(vm, generation).map_err(|error| error_line(&error));
    let active_claim = get_claim(*generation)?.filter(|claim| !claim.is_tombstone());
    let is_retired = get_claim(generation.next())?.is_some();
    let (holder, secret) = active_claim.map(|claim| (claim.holder, claim.secret)).unzip();
    Ok((ClaimLookup { arbiter: arbiter.id().0, holder, is_superseded: is_retired }, secret))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_types::Generation;

    #[test]
    fn lookup_reports_holder_and_retirement() {
        let directory = tempfile::tempdir().unwrap();
        let store = ReplicaStore::for_test(directory.path(), "vm");
        let mut claim = ElectionState::find(store, "vm", "a".into()).unwrap();
        let greet = claim.greet();
        let arbiter = claim.arbiter.clone();
        let lookup = |generation| {
            let found =
                lookup_claim(&Greet { generation: Generation(generation), ..greet.clone() }, &mut arbiter.clone());
            found.map(|(found, secret)| (found.holder, found.is_superseded, secret))
        };
        assert_eq!(lookup(1), Ok((None, false, None)));
        claim.acquire().unwrap();
        assert_eq!(lookup(1), Ok((Some("a".into()), false, Some(claim.secret))));
        claim.retire(Generation(1));
        assert_eq!(lookup(1), Ok((Some("a".into()), true, Some(claim.secret))));
        assert_eq!(lookup(2), Ok((None, false, None)));
        assert!(lookup(u64::MAX).is_err());
    }
}
