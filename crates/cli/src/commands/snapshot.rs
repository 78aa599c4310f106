//! `pollux snapshot`: a VM as it is at one instant, its machine and its disks, in a folder, while it runs.
//!
//! The VM is asked for what a new backup gets, and the backup that gets it is this command, which does not join. So the VM
//! stands still as little as for a backup, keeps the one that it has, and goes on whatever becomes of the copy.
//!
//! Not here: how a machine and its disks are copied (`pollux_host::{copying, mirror}`).

use super::backup::{self, BackupArgs, Paired};
use super::cluster::At;
use super::door::{Door, Visitor};
use super::{build, protect};
use crate::config::{DiskSpec, OnTerm, parse_size};
use crate::guest::Guest;
use crate::trusted::TrustArgs;
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser};
use pollux_arbiter::Secret;
use pollux_codec::message::{DiskHello, Greet};
use pollux_host::control::Request;
use pollux_host::events::EventSender;
use pollux_host::image::Image;
use pollux_host::outfile::{self, Content};
use pollux_host::pairing::{self, Found, Own};
use pollux_host::ports::HostPorts;
use pollux_host::recruit::HAS_SNAPSHOT;
use pollux_host::{mark, status::Status};
use pollux_machine::{DiskPart, Machine, Pieces, Restore};
use pollux_replica::Event;
use pollux_riscv::DeviceConfig;
use pollux_store::random::random_bytes;
use pollux_types::SlotId;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The machine's file in a snapshot's folder.
pub const MACHINE: &str = "machine.snapshot";

/// And a disk's.
pub fn disk_name(slot: SlotId) -> String {
    format!("disk{slot}.img")
}

/// The file that says what the disks held, so that nobody takes one that has been written to since for the snapshot's.
pub const SUMS: &str = "disks.sums";

/// A disk's line in it.
pub fn sum(disk: &Path) -> Result<String> {
    let name = disk.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok(format!("{:016x}  {name}", Image::open(disk, true, true)?.content_hash()?))
}

/// How long the VM may take to come with its machine, and how often to look whether it does.
const PATIENCE: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(20);

#[derive(Args, Debug)]
pub struct SnapshotArgs {
    /// The VM, or the instance that runs it
    pub instance: String,
    /// A folder that is not there yet: for the machine and its disks
    pub folder: PathBuf,
    /// Copy no more than so much a second, e.g. 50M
    #[arg(long, value_name = "SIZE")]
    pub bandwidth: Option<String>,
    #[command(flatten)]
    pub trust: TrustArgs,
    #[command(flatten)]
    pub at: At,
}

/// What a backup is told on its command line.
#[derive(Parser)]
struct Words {
    #[command(flatten)]
    args: BackupArgs,
}

pub fn run(args: &SnapshotArgs) -> Result<u8> {
    let ports = HostPorts::default();
    build::stop_on_signals(&ports, OnTerm::Stop)?;
    let (vm, Kept { icount, restart }) = copy(args, &ports)?;
    if args.at.json {
        println!("{}", serde_json::json!({ "vm": vm, "icount": icount, "run": restart }));
    } else {
        println!(
            "{vm} as it was after {icount} steps is in {}; it goes on from there with\n",
            args.folder.display()
        );
        println!("    pollux {}", restart.join(" "));
    }
    Ok(0)
}

/// Copies it, until `ports` is told to stop; returns the VM's name, too.
pub fn copy(args: &SnapshotArgs, ports: &HostPorts) -> Result<(String, Kept)> {
    let socket = args.at.live_side(&args.instance)?;
    let status = protect::status(&socket)?;
    // Told over the VM's own control socket, which is its owner's alone.
    let secret = Secret(random_bytes().context("this host gives no random numbers")?);
    let bytes_per_s = args.bandwidth.as_deref().map(parse_size).transpose()?;
    let folder = &args.folder;
    ensure!(!folder.to_string_lossy().contains(','), "a disk's path has no comma: name another folder");
    // The guest's memory and disks are nobody else's.
    let made = fs::DirBuilder::new().mode(0o700).create(folder);
    made.with_context(|| format!("cannot make the new folder {}", folder.display()))?;
    let taking = Arc::new(());
    let order = |backup| {
        protect::order(&socket, Request::Protect { backup, bytes_per_s, snapshot: Some(secret.0) })?;
        watch(socket.clone(), status.generation, ports.sender(), Arc::downgrade(&taking))
    };
    let taken = take(args, &status, secret, &ports.sender(), order, || protect::status(&socket));
    // From here on it is whole, whatever becomes of the VM.
    drop(taking);
    let taken = taken.and_then(|(machine, disks)| keep(machine, &disks, folder, &ports.sender()));
    let kept = taken.inspect_err(|_| {
        // Nothing in it is whole, and nobody else's.
        let _ = fs::remove_dir_all(folder);
    })?;
    Ok((status.vm, kept))
}
/// Has the VM come with its machine and its disks, and sends it away.
fn take(
    args: &SnapshotArgs,
    vm: &Status,
    secret: Secret,
    stop: &EventSender,
    order: impl FnOnce(String) -> Result<()>,
    status: impl Fn() -> Result<Status>,
) -> Result<(Guest, Vec<PathBuf>)> {
    let listener = TcpListener::bind("127.0.0.1:0").context("cannot listen on this host")?;
    let address = listener.local_addr()?.to_string();
    // It asks no arbiter; its images belong to nobody.
    let nobody = args.folder.display().to_string();
    let Words { args: own } = Words::try_parse_from(["backup", "--listen", &address, "--arbiter", &nobody])?;
    // A cluster's VM speaks to nobody who is none of its hosts; this one is.
    let folder = args.at.folder();
    let trust = folder.config()?.map(|_| folder.path().join("trust"));
    let trust = TrustArgs { trust: args.trust.trust.clone().or(trust), ..args.trust.clone() };
    let policy = trust.policy();
    let door = Door::open(listener, policy, move |link, reader| {
        let known = |greet: &Greet| {
            let found = Found { arbiter: greet.arbiter, holder: Some(greet.holder.clone()), is_spent: false };
            Ok((found, Some(secret)))
        };
        Ok(pairing::meet(link, reader, Own::default(), known)?)
    })?;
    order(address.clone())?;
    let visitor = wait(&door, &address, stop, status)?;
    door.set_taken(true);
    let disks = blank(&visitor.visit.hello.disks, &args.folder)?;
    let spec = |(slot, path): &(u8, PathBuf)| {
        let spec: DiskSpec = path.to_string_lossy().parse()?;
        Ok((*slot, DiskSpec { readonly: vm.disks_read_only.contains(slot), ..spec }))
    };
    let specs = disks.iter().map(spec).collect::<Result<Vec<_>>>()?;
    let Paired { visit, mut machine, images, .. } = backup::pair(visitor, &own, &specs, stop)?;
    // Its last word, so that this is an error here.
    let _ = visit.ready(&mut machine, Err(HAS_SNAPSHOT.into()), stop);
    drop(images);
    Ok((machine, disks.into_iter().map(|(_, path)| path).collect()))
}

fn wait(
    door: &Door,
    address: &str,
    stop: &EventSender,
    status: impl Fn() -> Result<Status>,
) -> Result<Visitor> {
    let begun = Instant::now();
    loop {
        if let Some(visitor) = door.next(LOOK_EVERY) {
            return Ok(visitor);
        }
        ensure!(!stop.is_stopping(), "told to stop, or the VM has another generation by now");
        // Another backup may have been tried before.
        if let Some(why) = status()?.join_failed.filter(|why| why.starts_with(address)) {
            bail!("the VM cannot be copied: {why}");
        }
        ensure!(begun.elapsed() < PATIENCE, "the VM has not come with its machine; its log says why");
    }
}

/// A VM that has lost its backup, or moved, wants another one: it is not held up by a copy that cannot succeed any more.
fn watch(socket: PathBuf, generation: u64, stop: EventSender, taking: Weak<()>) -> Result<()> {
    let watch = move || {
        while protect::status(&socket).is_ok_and(|status| status.generation == generation) {
            std::thread::sleep(Duration::from_millis(200));
        }
        if taking.upgrade().is_some() {
            let _ = stop.send(Event::Stop);
        }
    };
    std::thread::Builder::new().name("watch".into()).spawn(watch).map(drop)?;
    Ok(())
}

/// Images with nothing in them, of the sizes of the VM's disks.
fn blank(disks: &[DiskHello], folder: &Path) -> Result<Vec<(u8, PathBuf)>> {
    let image = |disk: &DiskHello| {
        let slot = disk.slot;
        ensure!(
            !disk.shared,
            "disk {slot} is shared between hosts, and no part of the VM: copy it by other means"
        );
        let path = folder.join(disk_name(slot));
        let made = File::create_new(&path).and_then(|file| file.set_len(disk.bytes));
        made.with_context(|| format!("cannot make {}", path.display()))?;
        Ok((slot, path))
    };
    disks.iter().map(image).collect()
}

/// What came of it: the instant, and the words that go on from there.
pub struct Kept {
    pub icount: u64,
    pub restart: Vec<String>,
}

/// Writes the machine beside its disks, which are whole; whoever goes on from there plugs in its network cards.
pub fn keep(mut guest: Guest, disks: &[PathBuf], folder: &Path, stop: &EventSender) -> Result<Kept> {
    let Guest::Computer(machine) = &mut guest else {
        bail!("the VM runs a program without a kernel, which a snapshot does not start again");
    };
    let path = folder.join(MACHINE);
    let cannot = || format!("cannot write {}", path.display());
    let mut file = outfile::create(&path, Content::Snapshot)?;
    for piece in Pieces::of(machine.as_mut()) {
        ensure!(!stop.is_stopping(), "told to stop");
        file.write_all(&piece).with_context(cannot)?;
    }
    file.sync_all().with_context(cannot)?;
    let sums = disks.iter().map(|disk| Ok(sum(disk)? + "\n")).collect::<Result<String>>()?;
    let sums_path = folder.join(SUMS);
    fs::write(&sums_path, sums).with_context(|| format!("cannot write {}", sums_path.display()))?;
    File::open(folder)?.sync_all().with_context(cannot)?;
    for disk in disks {
        // They were a backup's that never was. From here on they are whose they are given to.
        mark::remove(disk)?;
        let _ = fs::remove_file(format!("{}.pollux-changes", disk.display()));
    }
    let parts = machine.parts();
    let word = |text: &str| text.to_owned();
    let mut restart = vec![word("run"), word("--snapshot"), path.display().to_string()];
    restart.extend([word("--memory"), format!("{}M", parts.memory_bytes >> 20)]);
    restart.extend([word("--harts"), machine.config().harts.to_string()]);
    for (path, DiskPart { read_only, .. }) in disks.iter().zip(&parts.disks) {
        let read_only = if *read_only { ",readonly" } else { "" };
        restart.extend([word("--disk"), format!("{}{read_only}", path.display())]);
    }
    let has_rng = machine.config().devices.iter().any(|device| matches!(device, DeviceConfig::Rng));
    restart.extend((!has_rng).then(|| word("--no-rng")));
    restart.extend(machine.config().devices.contains(&DeviceConfig::Orbit).then(|| word("--orbit")));
    let icount = machine.icount().0;
    restart.extend(guest.nets().iter().flat_map(|_| [word("--net"), word("none")]));
    Ok(Kept { icount, restart })
}
