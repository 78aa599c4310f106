//! Starts a primary: boots the workload and, if there is a shared store, claims the next generation (failover number)
//! in it.

use crate::election::claim::{self, ElectionState};
use crate::election::store::ReplicaStore;
use crate::host_io::SystemIo;
use crate::host_io::devices::{self, Images};
use crate::host_io::recorder::Recorder;
use crate::join::listener::{ListenSocket, Listener};
use crate::join::pairing::{self, PairingError, PairingFailure, PrimaryHost};
use crate::layer;
use crate::machine::{self, AnyMachine};
use crate::publish::EmbeddedSwitch;
use crate::replica::context::ReplicaContext;
use crate::settings::settings;
use anyhow::{Context as _, Result, bail};
use pollux_api::spec::Net;
use pollux_api::{Error, ErrorCode, ProtectionState, Spec};
use pollux_arbiter::Decision;
use pollux_io::clock;
use pollux_io::link::{LinkReader, LinkSender};
use pollux_machine::SnapshotChunks;
use pollux_protocol::{ClaimResult, Primary};
use pollux_replication::{Event, HostIo, PrimaryLoop, ReplicaConfig, Replicator};
use pollux_storage::label::LABEL_TIMEOUT;
use pollux_types::{Generation, Lsn};
use std::collections::BTreeSet;
use std::path::Path;

/// Boots the machine and, with a store, claims the next generation.
pub(crate) fn start(
    context: &mut ReplicaContext,
    await_backup: bool,
    listen: Option<&str>,
) -> Result<(Replicator<AnyMachine>, Option<ElectionState>)> {
    if await_backup {
        // The pause is the first event, so the guest executes nothing until the first backup has joined.
        context.io.status.lock().protection = ProtectionState::AwaitingBackup;
        context.io.sender().send(Event::AwaitBackup(true))?;
    }
    if let Some(listen) = listen {
        let (socket, address) = ListenSocket::bind(listen, &context.host)?;
        Listener::open_busy(socket, context.host.policy.clone(), context.io.exchange.spare_links.clone())?;
        context.io.status.lock().listen = Some(address);
    }
    let (mut machine, mut claim) = boot(context)?;
    context.accept_joins(&mut machine, claim.as_ref())?;
    if let Some(claim) = &mut claim {
        context.io.set_arbiter(claim.arbiter.clone(), claim.claimant())?;
        context.io.count_flushes().context("cannot count the flushes of a disk")?;
        // Claim the generation last, so that a local failure cannot leave this process recorded as primary.
        acquire(claim, &context.spec, &mut context.io)?;
        context.io.track_disk_changes();
    }
    if claim.is_some() || context.spec.machine.snapshot().is_some() {
        // The guest may have run on another host before, and may send nothing by itself. One from a snapshot must also
        // learn that its clients are gone.
        context.io.announce_addresses();
    }
    let generation = claim.as_ref().map_or(Generation(0), |claim| claim.generation);
    Ok((start_active(machine, settings(&context.spec), generation, &mut context.io), claim))
}

/// Boots the machine, and starts a recording with its snapshot.
pub(crate) fn record(
    context: &mut ReplicaContext,
    file: &Path,
    digest_steps: Option<u64>,
) -> Result<Replicator<AnyMachine>> {
    anyhow::ensure!(context.host.store.is_none(), "cannot record a workload that has a store");
    anyhow::ensure!(context.spec.history.is_none(), "cannot record a workload that keeps a history");
    let (mut machine, _) = boot(context)?;
    context.accept_joins(&mut machine, None)?;
    // Create the file last, so that a failed start does not overwrite an earlier recording.
    let mut create = || -> Result<Recorder> {
        devices::input_files(&context.spec).check_output(file)?;
        let mut snapshot = SnapshotChunks::new(&mut machine);
        Ok(Recorder::create(file, snapshot.bytes(), &mut snapshot)?)
    };
    let recorder = create().with_context(|| format!("cannot write the recording {}", file.display()))?;
    context.io.set_recorder(recorder);
    let settings = ReplicaConfig {
        digest_interval_steps: digest_steps.unwrap_or(0),
        allows_temporary_remus: false,
        ..settings(&context.spec)
    };
    Ok(start_active(machine, settings, Generation(0), &mut context.io))
}

fn boot(context: &mut ReplicaContext) -> Result<(AnyMachine, Option<ElectionState>)> {
    let mut spec = context.spec.clone();
    let factory = machine::factory(&context.spec);
    crate::machine::snapshot_file::check_disks(&spec)?;
    factory.create_disks()?;
    let mut images: Images = devices::open_disks(&spec)?;
    let host = &mut context.host;
    let store = host.store.is_some().then(ReplicaStore::open).transpose()?;
    let claim = store.map(|store| ElectionState::find(store, &spec.name, host.new_process_name()));
    let claim = claim.transpose()?;
    match &claim {
        Some(claim) => claim.check_labels(&spec, &host.allow_stale)?,
        None => claim::remove_labels(&spec, &host.allow_stale)?,
    }
    if !spec.ports.is_empty() {
        // The switch takes the place of a host's gateway, and leases the interface's address itself.
        let socket = host.switch_socket();
        let net = spec.nets.pop().unwrap_or_default();
        let switch = EmbeddedSwitch::start(&spec, net.ip, &socket)?;
        spec.nets.push(Net { cluster: true, mac: net.mac, ..Net::default() });
        host.gateway_socket = Some(socket);
        context.io.status.lock().ports.clone_from(&switch.host_addresses);
        context.switch = Some(switch);
    }
    let disk_bytes: Vec<u64> = images.iter().map(|(_, image)| image.bytes()).collect();
    let mut machine = factory.boot(&spec, &disk_bytes, host.common_cpu.as_ref())?;
    if let Some(file) = &context.layer
        && let Some(bytes) = layer::disk_bytes(&spec, &machine.layout())
    {
        let image = file.blank_image(bytes)?;
        if let Some(snapshot) = spec.machine.snapshot() {
            layer::load(snapshot, &image)?;
        }
        images.push((file.slot, image));
    }
    machine.attach(&context.io)?;
    devices::attach_disks(&spec, images, &mut context.io)?;
    devices::attach_nets(machine.nics(), &spec, host, &mut context.io)?;
    context.io.has_booted = true;
    context.io.register_macs(claim.as_ref().map_or(Generation(0), |claim| claim.generation));
    context.open_console()?;
    Ok((machine, claim))
}

fn start_active(
    machine: AnyMachine,
    settings: ReplicaConfig,
    generation: Generation,
    io: &mut SystemIo,
) -> Replicator<AnyMachine> {
    let now = clock::now();
    let protocol = Primary::new_unprotected(settings.protocol.clone(), generation, now, Lsn(1));
    let mut primary_loop = PrimaryLoop::new(machine, protocol, settings, now, Vec::new());
    primary_loop.reissue(io, &BTreeSet::new());
    Replicator::Primary(Box::new(primary_loop))
}

/// Runs the startup protocol without a backup, which claims the generation and labels the disks.
fn acquire(claim: &mut ElectionState, spec: &Spec, io: &mut SystemIo) -> Result<()> {
    let greet = claim.greet();
    let secret = claim.secret;
    let stop = io.sender();
    let name = &spec.name;
    match pairing::start((&greet, secret), None, &mut InitialStart { claim, spec, io }, &stop) {
        Ok(()) => Ok(()),
        Err((PairingError::NotStarted(PairingFailure::ClaimLost), _)) => {
            let message = format!("cannot start {name}: another process has just started it");
            Err(Error::new(ErrorCode::HeldElsewhere, message).into())
        }
        Err((_, Some(error))) => Err(error),
        Err((error, None)) => Err(error).context(format!("cannot start {name}")),
    }
}

struct InitialStart<'a> {
    claim: &'a mut ElectionState,
    spec: &'a Spec,
    io: &'a mut SystemIo,
}

impl PrimaryHost for InitialStart<'_> {
    type Error = anyhow::Error;

    fn connect(&mut self) -> Result<Option<(LinkSender, LinkReader)>> {
        bail!("an initial start has no backup to connect to")
    }

    fn claim(&mut self, _: Generation) -> Result<ClaimResult> {
        Ok(match self.claim.acquire()? {
            Decision::Won => ClaimResult::Won,
            Decision::Lost { .. } => ClaimResult::Lost,
            Decision::WrongStore => ClaimResult::Unreachable,
        })
    }

    fn write_labels(&mut self) -> Result<()> {
        let mut labeler = self.claim.spawn_labeler(self.spec)?;
        let generation = self.claim.generation;
        labeler.set_generation(generation, true);
        if !labeler.wait(generation, LABEL_TIMEOUT) {
            tracing::warn!("the disks are still unlabeled; nothing prevents a start without the store");
        }
        self.io.set_labeler(labeler);
        Ok(())
    }

    fn attach_link(&mut self, _: LinkSender, _: LinkReader) -> Result<()> {
        bail!("an initial start has no link")
    }

    fn retire(&mut self, generation: Generation) {
        self.claim.retire(generation);
    }
}
