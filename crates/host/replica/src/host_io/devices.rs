//! Opens the disks, NICs and console that a specification names, and attaches them to the host I/O.
//!
//! Disks take the first slots, in order, and NICs the following ones.

use crate::egress::{self, AddressSource};
use crate::host_io::SystemIo;
use crate::host_settings::HostSettings;
use anyhow::{Context, Result};
use pollux_api::Spec;
use pollux_api::spec::{Console as ConsoleSpec, DiskMode, Machine, MachineKind, Net};
use pollux_gateway::{EgressRule, StaticLease, Subnet, Translation};
use pollux_io::console::{Console, ConsoleTarget};
use pollux_io::console_clients::ConsoleClients;
use pollux_io::net::{Addressing, DeviceGrant, NetTarget, Nic, TapConfig};
use pollux_io::outfile::InputFiles;
use pollux_native::runner::RunnerStore;
use pollux_replication::Event;
use pollux_storage::image::DiskImage;
use pollux_storage::scrub::Scrubber;
use pollux_types::{ConsoleId, SlotId};

const DNS_PORT: u16 = 53;

/// Open images by slot.
pub(crate) type Images = Vec<(SlotId, DiskImage)>;

/// Ends an interrupted resync, and opens every disk. A replicated image is locked against other processes.
pub(crate) fn open_disks(spec: &Spec) -> Result<Images> {
    let paths = Vec::from_iter(spec.machine.disks().into_iter().map(|disk| disk.path));
    pollux_storage::undo::recover(&paths)?;
    let mut images = Vec::new();
    for (slot, disk) in (0..=SlotId::MAX).zip(spec.machine.disks()) {
        let image = DiskImage::open(&disk.path, disk.readonly, disk.mode == DiskMode::Replicated)?;
        images.push((slot, image.with_format(spec.machine.disk_format())));
    }
    Ok(images)
}

pub(crate) fn attach_disks(spec: &Spec, images: Images, io: &mut SystemIo) -> Result<()> {
    for (slot, image) in images {
        let mut disk = image.serve(slot, io.sender())?;
        disk.set_hang_timeout(spec.protection.disk_timeout.0);
        io.add_disk(slot, disk);
    }
    if let Machine::Native(native) = &spec.machine
        && !native.volumes.is_empty()
    {
        let mount_points = native.volumes.iter().map(|volume| volume.mount_point());
        let volumes = io.disk_trackers().into_iter().zip(mount_points).collect();
        io.scrubber = Some(Scrubber::spawn(volumes).context("cannot spawn the scrubber")?);
    }
    Ok(())
}

/// Connects the machine's interfaces, given as slot and MAC address, to those of `spec` in order.
pub(crate) fn attach_nets(
    nics: Vec<(SlotId, [u8; 6])>,
    spec: &Spec,
    host: &HostSettings,
    io: &mut SystemIo,
) -> Result<()> {
    let expected = nics.len();
    let given = spec.nets.len() - usize::from(spec.shares_interface());
    anyhow::ensure!(
        expected == given,
        "the machine has {expected} network interfaces, but the specification has {given}"
    );
    let has_offloads = spec.machine.kind() == MachineKind::Native;
    let mut nets: Vec<_> = spec.nets.iter().map(|net| (net, lease(net))).collect();
    let mut cluster_translation = None;
    if let Some((slot, mac)) = nics.first().copied()
        && spec.shares_interface()
    {
        // The guest has the other entry's address. The first port that carries a frame gets it.
        let (cluster, cluster_lease) = nets.remove(usize::from(spec.nets[1].cluster));
        let leases =
            nets[0].1.as_mut().zip(cluster_lease).context("cannot attach to the cluster network without a daemon")?;
        let translation = Translation::new(leases.0, &leases.1, mac);
        cluster_translation = Some(translation.clone());
        let addressing = Addressing::Translated(translation);
        io.add_net(Nic { slot, mac, has_offloads }, &target(cluster, slot, host)?, addressing)?;
    }
    for ((slot, mac), (net, lease)) in nics.into_iter().zip(nets) {
        let addressing = lease.map_or(Addressing::ByNetwork, Addressing::Lease);
        let port = io.add_net(Nic { slot, mac, has_offloads }, &target(net, slot, host)?, addressing)?;
        if let Some(translation) = cluster_translation.take() {
            port.reject_cluster_sources(translation);
        }
        if host.floating.as_ref().is_some_and(|floating| net.tap.as_ref() == Some(&floating.name)) {
            let host_dir = RunnerStore::get().host_dir().into();
            let source = AddressSource { host_dir, lists_interfaces: false, ports: Vec::new() };
            let mut rules = egress::rules(&spec.allow_egress);
            for server in &net.dns {
                rules.push(EgressRule { network: Some(Subnet { network: *server, prefix: 32 }), port: Some(DNS_PORT) });
            }
            port.join_cluster(source.watch().context("cannot read the addresses of the hosts")?, rules);
        }
    }
    Ok(())
}

/// Returns the TAP and macvtap devices of `spec`.
pub(crate) fn grants(spec: &Spec, host: &HostSettings) -> Vec<DeviceGrant> {
    let grant =
        |net: &Net| Some(DeviceGrant { config: tap_config(net, host)?, address: net.ip.map(|address| address.ip) });
    spec.nets.iter().filter_map(grant).collect()
}

fn tap_config(net: &Net, host: &HostSettings) -> Option<TapConfig> {
    let name = net.tap.as_ref()?;
    // The host's settings describe the device that the daemon has created, and no other.
    let floating = host.floating.clone().filter(|floating| floating.name == *name);
    Some(floating.unwrap_or_else(|| TapConfig { name: name.clone(), ..TapConfig::default() }))
}

fn target(net: &Net, slot: SlotId, host: &HostSettings) -> Result<NetTarget> {
    if let Some(config) = tap_config(net, host) {
        return Ok(NetTarget::Tap(config));
    }
    match &host.gateway_socket {
        Some(socket) if net.cluster => Ok(NetTarget::Switch(socket.clone())),
        _ if net.cluster || net.is_floating() => anyhow::bail!("cannot attach slot {slot} without a daemon"),
        _ => Ok(NetTarget::None),
    }
}

fn lease(net: &Net) -> Option<StaticLease> {
    let address = net.ip?;
    let router = net.gateway;
    let dns = net.dns.clone();
    Some(StaticLease { address: address.ip, prefix: address.prefix, router, dns, in_cluster: net.cluster })
}

/// Opens the console. `on_eof` tells the guest that no more input follows, if the machine has a way to do so.
pub(crate) fn open_console(
    spec: &Spec,
    console_clients: ConsoleClients,
    on_eof: Option<Event>,
    io: &mut SystemIo,
) -> Result<()> {
    let (target, has_input) = match spec.console.clone().unwrap_or(ConsoleSpec::Stdio) {
        ConsoleSpec::Stdio => (ConsoleTarget::Stdio, true),
        ConsoleSpec::Attach => (ConsoleTarget::None, true),
        ConsoleSpec::Socket(path) => (ConsoleTarget::Socket(path), true),
        ConsoleSpec::File(path) => {
            input_files(spec).check_output(&path).context("cannot open the console")?;
            (ConsoleTarget::File(path), false)
        }
        ConsoleSpec::None => (ConsoleTarget::None, false),
    };
    if let Some(event) = on_eof.clone()
        && !has_input
    {
        let _ = io.sender().send(event);
    }
    let console = Console::open(&target, console_clients, &io.sender(), on_eof);
    let name = spec.console.as_ref().map(|console| format!(" {console}")).unwrap_or_default();
    io.add_console(ConsoleId::Uart, console.with_context(|| format!("cannot open the console{name}"))?);
    Ok(())
}

/// Returns the workload's input files, which no output file may overwrite.
pub(crate) fn input_files(spec: &Spec) -> InputFiles {
    let mut inputs = InputFiles::default();
    for (slot, disk) in spec.machine.disks().iter().enumerate() {
        inputs.add(&format!("image of disk {slot}"), &disk.path);
    }
    for path in spec.machine.boot_files() {
        inputs.add("boot file", &path);
    }
    inputs
}
