//! Starts a replica that boots the workload.

use crate::claim::{self, Claim};
use crate::context::Context;
use crate::devices::{self, Images};
use crate::machine::{self, AnyMachine};
use crate::pairing::{self, PairingError, PrimaryHost, Refusal};
use crate::ports::HostPorts;
use crate::publish::EmbeddedSwitch;
use crate::recorder::Recorder;
use crate::settings::settings;
use anyhow::{Context as _, Result, bail};
use pollux_api::{Error, ErrorCode, ProtectionState, Spec};
use pollux_arbiter::Decision;
use pollux_io::clock;
use pollux_io::link::{LinkReader, LinkSender};
use pollux_machine::Pieces;
use pollux_protocol::{Primary, Verdict};
use pollux_replica::{Event, Live, Node, Settings};
use pollux_types::{Generation, Lsn};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// How long a start waits for its disk labels. They are small, so a slower disk hangs.
const LABEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Boots the machine and, with a store, claims the next generation.
pub(crate) fn start(context: &mut Context, await_backup: bool) -> Result<(Node<AnyMachine>, Option<Claim>)> {
    if await_backup {
        // The first event, so the guest executes nothing. The end of the first join continues it.
        context.ports.status.lock().protection = ProtectionState::AwaitingBackup;
        context.ports.sender().send(Event::AwaitBackup(true))?;
    }
    let (machine, mut claim) = boot(context)?;
    context.accept_joins(&machine, claim.as_ref())?;
    if let Some(claim) = &mut claim {
        context.ports.set_arbiter(claim.arbiter.clone(), claim.claimant())?;
        // Last, so that no failure on this host leaves a claim behind.
        acquire(claim, &context.spec, &mut context.ports)?;
        context.ports.track_disk_changes();
    }
    let generation = claim.as_ref().map_or(Generation(0), |claim| claim.generation);
    Ok((go_live(machine, settings(&context.spec), generation, &mut context.ports), claim))
}

/// Boots the machine, and starts a recording with its snapshot.
pub(crate) fn record(
    context: &mut Context,
    file: &Path,
    digest_steps: Option<u64>,
) -> Result<Node<AnyMachine>> {
    anyhow::ensure!(context.host.store.is_none(), "cannot record a workload that has a store");
    anyhow::ensure!(context.spec.history.is_none(), "cannot record a workload that keeps a history");
    let (mut machine, _) = boot(context)?;
    context.accept_joins(&machine, None)?;
    // Last, so that a failed start does not overwrite an earlier recording.
    let mut create = || -> Result<Recorder> {
        devices::input_files(&context.spec).refuse(file)?;
        let mut snapshot = Pieces::of(&mut machine);
        Ok(Recorder::create(file, snapshot.bytes(), &mut snapshot)?)
    };
    let recorder = create().with_context(|| format!("cannot write the recording {}", file.display()))?;
    context.ports.set_recorder(recorder);
    let settings = Settings { digest_every_steps: digest_steps.unwrap_or(0), ..settings(&context.spec) };
    Ok(go_live(machine, settings, Generation(0), &mut context.ports))
}

fn boot(context: &mut Context) -> Result<(AnyMachine, Option<Claim>)> {
    let mut spec = context.spec.clone();
    let kind = machine::kind(&context.spec);
    kind.create_disks()?;
    let images: Images = devices::open_disks(&spec)?;
    let host = &context.host;
    let claim = host.store.as_ref().map(|store| Claim::find(store, &host.policy, &spec.name, host.holder()));
    let claim = claim.transpose()?;
    match &claim {
        Some(claim) => claim.check_labels(&spec, &host.allow_stale)?,
        None => claim::remove_labels(&spec, &host.allow_stale)?,
    }
    if !spec.ports.is_empty() {
        let switch = EmbeddedSwitch::start(&spec.ports, &host.socket.with_extension("ports"))?;
        spec.nets.push(switch.net());
        context.ports.status.lock().ports.clone_from(&switch.published);
        context.switch = Some(switch);
    }
    let disk_bytes: Vec<u64> = images.iter().map(|(_, image)| image.bytes()).collect();
    let machine = kind.boot(&spec, &disk_bytes)?;
    devices::attach_disks(&spec, images, &mut context.ports)?;
    devices::attach_nets(machine.nics(), &spec.nets, &host.policy, &mut context.ports)?;
    context.ports.own_nets(claim.as_ref().map_or(Generation(0), |claim| claim.generation));
    context.open_console()?;
    Ok((machine, claim))
}

fn go_live(
    machine: AnyMachine,
    settings: Settings,
    generation: Generation,
    ports: &mut HostPorts,
) -> Node<AnyMachine> {
    let now = clock::now();
    let protocol = Primary::new_solo(settings.protocol.clone(), generation, now, Lsn(1));
    let mut live = Live::new(machine, protocol, settings, now, Vec::new());
    live.reissue(ports, &BTreeMap::new());
    Node::Live(Box::new(live))
}

/// Runs the protocol's start without a backup: it claims the generation and labels the disks.
fn acquire(claim: &mut Claim, spec: &Spec, ports: &mut HostPorts) -> Result<()> {
    let (greet, secret, stop) = (claim.greet(), claim.secret, ports.sender());
    let name = &spec.name;
    match pairing::start((&greet, secret), None, &mut Acquisition { claim, spec, ports }, &stop) {
        Ok(()) => Ok(()),
        Err((PairingError::NotStarted(Refusal::Taken), _)) => {
            let message = format!("cannot start {name}: another process has just started it");
            Err(Error::new(ErrorCode::HeldElsewhere, message).into())
        }
        Err((_, Some(error))) => Err(error),
        Err((error, None)) => Err(error).context(format!("cannot start {name}")),
    }
}

struct Acquisition<'a> {
    claim: &'a mut Claim,
    spec: &'a Spec,
    ports: &'a mut HostPorts,
}

impl PrimaryHost for Acquisition<'_> {
    type Error = anyhow::Error;

    fn connect(&mut self) -> Result<Option<(LinkSender, LinkReader)>> {
        bail!("a start has no backup to connect to")
    }

    fn claim(&mut self, _: Generation) -> Result<Verdict> {
        Ok(match self.claim.acquire()? {
            Decision::Won => Verdict::Won,
            Decision::Lost { .. } => Verdict::Lost,
            Decision::Elsewhere => Verdict::Unreachable,
        })
    }

    fn mark(&mut self) -> Result<()> {
        let (labeler, generation) = (self.claim.labeler(self.spec)?, self.claim.generation);
        labeler.mark(generation);
        if !labeler.wait(generation, LABEL_TIMEOUT) {
            tracing::warn!(
                "the disks have no label after {LABEL_TIMEOUT:?}; nothing prevents a start without the store"
            );
        }
        self.ports.set_labeler(labeler);
        Ok(())
    }

    fn plug_in(&mut self, _: LinkSender, _: LinkReader) -> Result<()> {
        bail!("a start has no link")
    }

    fn spend(&mut self, own: Generation) {
        self.claim.end(own);
    }
}
