//! Opens the disks, interfaces and console that a specification names, and attaches them to the ports.
//!
//! Disks take the first slots, in order, and interfaces the following ones.

use crate::ports::HostPorts;
use anyhow::{Context, Result};
use pollux_api::Spec;
use pollux_api::spec::{Console as ConsoleSpec, DiskMode, Net};
use pollux_io::console::{Console, ConsoleTarget};
use pollux_io::net::{NetPort, NetTarget};
use pollux_io::outfile::Inputs;
use pollux_io::viewers::Viewers;
use pollux_replica::Event;
use pollux_storage::image::Image;
use pollux_trust::Policy;
use pollux_types::{ConsoleId, SlotId};

/// Open images by slot.
pub(crate) type Images = Vec<(SlotId, Image)>;

/// Opens every disk. A replicated image is locked against other processes.
pub(crate) fn open_disks(spec: &Spec) -> Result<Images> {
    let disks = (0..=SlotId::MAX).zip(spec.machine.disks());
    disks
        .map(|(slot, disk)| {
            Ok((slot, Image::open(&disk.path, disk.readonly, disk.mode == DiskMode::Replicated)?))
        })
        .collect()
}

pub(crate) fn attach_disks(spec: &Spec, images: Images, ports: &mut HostPorts) -> Result<()> {
    for (slot, image) in images {
        let mut disk = image.serve(slot, ports.sender())?;
        disk.set_hang_after(spec.protection.disk_timeout.0);
        ports.add_disk(slot, disk);
    }
    Ok(())
}

/// Connects the machine's interfaces, given as slot and MAC address, to `nets` in order.
pub(crate) fn attach_nets(
    nics: Vec<(SlotId, [u8; 6])>,
    nets: &[Net],
    policy: &Policy,
    ports: &mut HostPorts,
) -> Result<()> {
    let (wanted, given) = (nics.len(), nets.len());
    anyhow::ensure!(
        wanted == given,
        "the machine has {wanted} network interfaces, and the specification {given}"
    );
    for ((slot, mac), net) in nics.into_iter().zip(nets) {
        let target = match (&net.switch, &net.tap) {
            (Some(address), _) => NetTarget::Switch(address.parse()?, policy.clone()),
            (None, Some(name)) => NetTarget::Tap(name.clone()),
            (None, None) => NetTarget::None,
        };
        ports.add_net(slot, mac, NetPort::open(&target, slot, &ports.sender())?);
    }
    Ok(())
}

/// Opens the console. `on_eof` tells the guest that no more input follows, if the machine has a way to do so.
pub(crate) fn open_console(
    spec: &Spec,
    viewers: Viewers,
    on_eof: Option<Event>,
    ports: &mut HostPorts,
) -> Result<()> {
    let (target, has_input) = match spec.console.clone().unwrap_or(ConsoleSpec::Stdio) {
        ConsoleSpec::Stdio => (ConsoleTarget::Stdio, true),
        ConsoleSpec::Attach => (ConsoleTarget::None, true),
        ConsoleSpec::Socket(path) => (ConsoleTarget::Socket(path), true),
        ConsoleSpec::File(path) => {
            input_files(spec).refuse(&path).context("cannot open the console")?;
            (ConsoleTarget::File(path), false)
        }
        ConsoleSpec::None => (ConsoleTarget::None, false),
    };
    if let Some(event) = on_eof.clone().filter(|_| !has_input) {
        let _ = ports.sender().send(event);
    }
    let console = Console::open(&target, viewers, &ports.sender(), on_eof);
    let name = spec.console.as_ref().map(|console| format!(" {console}")).unwrap_or_default();
    ports.add_console(ConsoleId::Uart, console.with_context(|| format!("cannot open the console{name}"))?);
    Ok(())
}

/// The files that the workload consists of. No output file may overwrite one of them.
pub(crate) fn input_files(spec: &Spec) -> Inputs {
    let mut inputs = Inputs::default();
    for (slot, disk) in spec.machine.disks().iter().enumerate() {
        inputs.add(&format!("image of disk {slot}"), &disk.path);
    }
    spec.machine.boot_files().into_iter().for_each(|path| inputs.add("boot file", path));
    inputs
}
