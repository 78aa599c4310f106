//! `pollux volume`: creates and reads volume images, and compares the disks of a workload's two replicas.

use crate::global::GlobalArgs;
use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use pollux_api::{ByteSize, DiskReport, Error, ErrorCode, ReplicaRequest, Response};
use pollux_storage::volume;
use pollux_volume::{VolumeInode, VolumeTree};
use serde::Serialize;
use std::path::{Path, PathBuf};

#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// Create the image of a volume
    Create {
        /// The image to create
        image: PathBuf,
        /// Its capacity; the image is a sparse file of five times this size
        #[arg(long, default_value = "1G")]
        size: ByteSize,
        /// Copy this directory into it
        #[arg(long, value_name = "DIR")]
        from: Option<PathBuf>,
    },
    /// List the files in a volume; its workload may be running
    Ls {
        /// The image, and a path in it
        #[arg(value_name = "IMAGE[:/PATH]")]
        source: String,
    },
    /// Copy files and directories out of a volume; its workload may be running
    Cp {
        /// The image, and a path in it
        #[arg(value_name = "IMAGE:/PATH")]
        source: String,
        /// The destination; in an existing directory the copy keeps its name
        to: PathBuf,
        /// Read a corrupt volume, as it was before the corruption
        #[arg(long)]
        damaged: bool,
    },
    /// Compare the disks and volumes of a workload's two replicas; exits with 1 if they differ
    Verify {
        /// The workload
        name: String,
    },
}

pub fn run(command: &VolumeCommand, global: &GlobalArgs) -> Result<u8> {
    match command {
        VolumeCommand::Verify { name } => return verify(name, global),
        VolumeCommand::Create { image, size, from } => {
            let message = format!("cannot create {}: the file exists", image.display());
            ensure!(!image.exists(), Error::new(ErrorCode::AlreadyExists, message).hint("choose another path"));
            volume::create(image, size.0, from.as_deref())?;
            global.print_message(format_args!("created {}", image.display()))?;
        }
        VolumeCommand::Ls { source } => {
            let (image, path) = split_source(source);
            let tree = volume::read(Path::new(image))?;
            list(&tree, lookup_inode(&tree, source, path)?, path, global)?;
        }
        VolumeCommand::Cp { source, to, damaged } => {
            let (image, path) = split_source(source);
            let tree = if *damaged { volume::salvage(Path::new(image))? } else { volume::read(Path::new(image))? };
            let name = Path::new(path).file_name();
            let to = name.filter(|_| to.is_dir()).map_or_else(|| to.clone(), |name| to.join(name));
            let omitted = volume::export(&tree, lookup_inode(&tree, source, path)?, &to)?;
            let note =
                if omitted > 0 { format!("; left out {omitted} devices, pipes or sockets") } else { String::new() };
            global.print(
                &serde_json::json!({ "to": to, "omitted": omitted }),
                format_args!("copied to {}{note}", to.display()),
            )?;
        }
    }
    Ok(0)
}

/// Splits `IMAGE:/PATH`.
fn split_source(source: &str) -> (&str, &str) {
    source.split_once(":/").map_or((source, ""), |(image, path)| (image, path))
}

fn lookup_inode(tree: &VolumeTree, source: &str, path: &str) -> Result<u64> {
    let cause = if tree.nodes.is_empty() { "the volume has never been used" } else { "no such file" };
    let not_found = || Error::new(ErrorCode::NotFound, format!("cannot find {source}: {cause}")).into();
    tree.lookup(path.as_bytes()).ok_or_else(not_found)
}

/// A line of `volume ls`.
#[derive(Serialize)]
struct ListEntry {
    name: String,
    /// Type and permissions as `ls -l` shows them.
    mode: String,
    uid: u32,
    gid: u32,
    size: u64,
    /// The target of a symbolic link.
    target: Option<String>,
}

fn entry(node: &VolumeInode, name: &[u8]) -> ListEntry {
    let meta = &node.meta;
    // The `S_IFMT` values of inode(7).
    let kinds = [(4, 'd'), (8, '-'), (10, 'l'), (2, 'c'), (6, 'b'), (1, 'p')];
    let kind = kinds.iter().find(|(kind, _)| *kind == meta.mode >> 12).map_or('s', |(_, letter)| *letter);
    let permissions = (0..9).map(|i| if meta.mode >> (8 - i) & 1 == 1 { ['r', 'w', 'x'][i % 3] } else { '-' });
    ListEntry {
        name: String::from_utf8_lossy(name).into_owned(),
        mode: std::iter::once(kind).chain(permissions).collect(),
        uid: meta.uid,
        gid: meta.gid,
        size: if node.is_file() { meta.size } else { 0 },
        target: (kind == 'l').then(|| String::from_utf8_lossy(&meta.target).into_owned()),
    }
}

fn list(tree: &VolumeTree, id: u64, path: &str, global: &GlobalArgs) -> Result<()> {
    let node = tree.nodes.get(&id).context("the volume is corrupt")?;
    let entries: Vec<ListEntry> = match node.is_directory() {
        true => node.entries.iter().filter_map(|(name, id)| Some(entry(tree.nodes.get(id)?, name))).collect(),
        false => vec![entry(node, path.rsplit('/').next().unwrap_or_default().as_bytes())],
    };
    entries.iter().try_for_each(|entry| {
        let ListEntry { name, mode, uid, gid, size, target } = entry;
        let target = target.as_ref().map(|target| format!(" -> {target}")).unwrap_or_default();
        global.print(entry, crate::output::sanitize(&format!("{mode} {uid:>5} {gid:>5} {size:>12} {name}{target}")))
    })
}

fn verify(name: &str, global: &GlobalArgs) -> Result<u8> {
    // Reading large disks can take arbitrarily long.
    let disks = match global.workload(name)?.with_timeout(None).call(ReplicaRequest::VerifyDisks)? {
        Response::Disks(disks) => disks,
        other => return Err(other.into_unexpected_error().into()),
    };
    let describe = |DiskReport { slot, image, bytes, differs_at, differs_on }: &DiskReport| match differs_at
        .zip(differs_on.as_ref())
    {
        None => format!("disk {slot} ({}): equal on both sides, {bytes} bytes", image.display()),
        Some((at, backup)) => {
            format!("disk {slot} ({}): DIFFERS on {backup}, first in the 4096 bytes at {at}", image.display())
        }
    };
    let lines: Vec<_> = disks.iter().map(describe).collect();
    let text = if disks.is_empty() { format!("{name} has no replicated disk") } else { lines.join("\n") };
    global.print(&serde_json::json!({ "disks": disks }), text)?;
    Ok(u8::from(disks.iter().any(|disk| disk.differs_at.is_some())))
}
