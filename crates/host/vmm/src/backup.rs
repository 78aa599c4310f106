//! Starts a replica that waits for a running primary and joins it.

use crate::claim::Claim;
use crate::context::Context;
use crate::devices::{self, Images};
use crate::listener::{Listener, Peer};
use crate::machine::AnyMachine;
use crate::pairing::{self, Found, Own, Visit};
use crate::receiver::{Receiver, offered_spec};
use crate::settings::settings;
use crate::sys::file_memory::FileMemory;
use crate::sys::merged_memory::MergedMemory;
use anyhow::{Context as _, Result};
use pollux_api::spec::{Machine, StrategyKind};
use pollux_api::{Role, Spec, describe};
use pollux_arbiter::{Arbiter, GENERATION_MAX, Secret};
use pollux_codec::message::Greet;
use pollux_io::clock;
use pollux_machine::MemorySource;
use pollux_protocol::{Backup, Strategy};
use pollux_replica::{Node, PeerId, Ports, Standby};
use pollux_store::{AnyArbiter, ArbiterPlace};
use std::net::TcpListener;
use std::time::Duration;

/// How often a waiting backup checks for a stop request.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number by which a backup knows its primary.
const PRIMARY: PeerId = PeerId(0);

/// A copy of the workload whose primary waits for this replica to be ready.
struct Received {
    visit: Visit,
    machine: AnyMachine,
    images: Images,
    memory: Option<FileMemory>,
}

/// Waits at `listen` until a primary has sent the workload. Returns `None` if the replica is stopped before that.
pub(crate) fn join(context: &mut Context, listen: &str) -> Result<Option<(Node<AnyMachine>, Claim)>> {
    let store = context.host.store.clone().context("cannot start a backup without a store")?;
    let socket = TcpListener::bind(listen).with_context(|| format!("cannot listen on {listen}"))?;
    let address = socket.local_addr()?;
    let arbiter = store.open(&context.host.policy)?;
    context.open_console()?;
    let lookup = arbiter.clone();
    let listener = Listener::open(socket, context.host.policy.clone(), move |link, reader| {
        Ok(pairing::meet(link, reader, Own::default(), |greet| look_up(greet, &mut lookup.clone()))?)
    })?;
    let mut status = context.ports.status.lock();
    (status.role, status.listen) = (Role::Waiting, Some(address.to_string()));
    drop(status);
    tracing::info!(%address, "waiting for a primary");
    let received = loop {
        // No other event concerns a machine that does not exist yet.
        while context.ports.poll_event().is_some() {}
        if context.ports.sender().is_stopping() {
            return Ok(None);
        }
        let Some(Peer { address, visit }) = listener.next(POLL_INTERVAL) else { continue };
        listener.set_busy(true);
        match receive(context, &store, visit) {
            Ok(received) => {
                context.ports.status.lock().peer = Some(address.to_string());
                break received;
            }
            Err(error) => tracing::warn!(peer = %address, "not paired: {}", describe(&error)),
        }
        listener.set_busy(false);
    };
    let claim = Claim::of_backup(arbiter, &store, context.host.holder(), &received.visit.greet)?;
    let node = start_replay(context, received, &claim)?;
    tracing::info!(name = context.spec.name, generation = %claim.generation, "joining as the backup");
    Ok(Some((node, claim)))
}

/// Receives the workload, and adopts the primary's settings.
fn receive(context: &mut Context, store: &ArbiterPlace, mut visit: Visit) -> Result<Received> {
    // If the offer is unusable, the receiver refuses it and tells the primary why.
    let offered = offered_spec(&visit.hello);
    let memory_dir =
        context.host.state_dir.as_deref().filter(|_| offered.as_ref().is_ok_and(keeps_memory_on_disk));
    let memory = memory_dir.map(FileMemory::new);
    let source: Box<dyn MemorySource> = match &memory {
        Some(memory) => Box::new(memory.clone()),
        None => Box::new(MergedMemory),
    };
    let (allow_stale, stop) = (&context.host.allow_stale, &context.ports.sender());
    let (machine, images) =
        Receiver { spec: &context.spec, store, allow_stale, stop }.receive(&mut visit, source)?;
    context.spec = context.spec.clone().with_settings_of(offered?);
    context.ports.status.set_spec(&context.spec);
    Ok(Received { visit, machine, images, memory })
}

fn keeps_memory_on_disk(spec: &Spec) -> bool {
    // An Orbit task is a forked process, which would share memory that is in a file.
    let forks = matches!(&spec.machine, Machine::Riscv(riscv) if riscv.orbit);
    spec.protection.strategy == StrategyKind::Journal && !forks
}

/// Attaches the devices, and only then reports to the primary that this replica is ready.
fn start_replay(context: &mut Context, received: Received, claim: &Claim) -> Result<Node<AnyMachine>> {
    let Received { mut visit, mut machine, images, memory } = received;
    let joins_at = visit.joins_at().context("the primary has not named the instant of its copy")?;
    let reader = visit.take_reader().context("the link is closed")?;
    let attach = || -> Result<()> {
        let Context { spec, host, ports, .. } = &mut *context;
        memory.into_iter().for_each(|memory| ports.set_memory(memory));
        if spec.protection.warm {
            ports.keep_warm();
        }
        ports.set_labeler(claim.labeler(spec)?);
        devices::attach_disks(spec, images, ports)?;
        ports.track_disk_changes();
        devices::attach_nets(machine.nics(), &spec.nets, &host.policy, ports)?;
        ports.set_arbiter(claim.arbiter.clone(), claim.claimant())?;
        ports.read_link(PRIMARY, reader)?;
        context.accept_joins(&machine, Some(claim))
    };
    let attached = attach();
    let link =
        visit.ready(&mut machine, attached.as_ref().copied().map_err(describe), &context.ports.sender());
    attached?;
    context.ports.set_link(PRIMARY, link?, &[]);
    let mut settings = settings(&context.spec);
    // A backup learns the strategy from the log, at the step from which it holds.
    settings.protocol.strategy = Strategy::default();
    let protocol =
        Backup::new_joining(settings.protocol.clone(), claim.generation, clock::now(), PRIMARY, joins_at);
    let mut standby = Standby::new(machine, protocol, settings);
    standby.begin_pending(&mut context.ports);
    Ok(Node::Standby(Box::new(standby)))
}

/// Reads the claim that a peer says it holds, and that claim's secret. `pollux_protocol::pairing` judges the result.
fn look_up(greet: &Greet, arbiter: &mut AnyArbiter) -> Result<(Found, Option<Secret>), String> {
    let Greet { vm, generation, .. } = greet;
    pollux_arbiter::validate_name(vm).map_err(|error| format!("invalid workload name {vm:?}: {error}"))?;
    if *generation >= GENERATION_MAX {
        return Err(format!("the primary's generation {generation} is out of range"));
    }
    let mut standing = |generation| arbiter.standing(vm, generation).map_err(|error| error.to_string());
    let held = standing(*generation)?.filter(|claim| !claim.is_end());
    let is_spent = standing(generation.next())?.is_some();
    let (holder, secret) = held.map(|claim| (claim.holder, claim.secret)).unzip();
    Ok((Found { arbiter: arbiter.id().0, holder, is_spent }, secret))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_trust::Policy;
    use pollux_types::Generation;

    #[test]
    fn a_lookup_reports_the_holder_and_whether_the_generation_is_over() {
        let directory = tempfile::tempdir().unwrap();
        let store = ArbiterPlace::Folder(directory.path().into());
        store.init(&Policy::default()).unwrap();
        let mut claim = Claim::find(&store, &Policy::default(), "vm", "a".into()).unwrap();
        let (greet, arbiter) = (claim.greet(), claim.arbiter.clone());
        let look = |generation| {
            let found =
                look_up(&Greet { generation: Generation(generation), ..greet.clone() }, &mut arbiter.clone());
            found.map(|(found, secret)| (found.holder, found.is_spent, secret))
        };
        assert_eq!(look(1), Ok((None, false, None)));
        claim.acquire().unwrap();
        assert_eq!(look(1), Ok((Some("a".into()), false, Some(claim.secret))));
        claim.end(Generation(1));
        assert_eq!(look(1), Ok((Some("a".into()), true, Some(claim.secret))));
        assert_eq!(look(2), Ok((None, false, None)));
        assert!(look(u64::MAX).is_err());
    }
}
