//! `pollux image`: pulls container images, and builds Debian guests with the host's apt, without root.

pub mod cache;
pub mod import;
pub mod installer;

use crate::global::GlobalArgs;
use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use installer::Installer;
use pollux_api::ByteSize;
use pollux_api::spec::{Disk, Machine, VmSpec};
use pollux_demo::ProgressDisplay;
use pollux_image::{Architecture, BuildOptions, Image};
use std::path::PathBuf;

#[derive(Subcommand, Debug)]
pub enum ImageCommand {
    /// Download a container image from a registry, or update it
    Pull(cache::PullArgs),
    /// Build a minimal Debian 13 VM image, or with --native a root file system
    Build(Box<BuildArgs>),
    /// Import a container image from an archive, or a bootable disk image
    Import(import::ImportArgs),
    /// Enlarge a raw disk image, and its ext4 file system if it has no partitions
    Resize(import::ResizeArgs),
    /// List the cached images
    #[command(alias = "list")]
    Ls(cache::ListArgs),
    /// Remove container images by name, or all images that have not been used recently
    #[command(alias = "remove")]
    Rm(cache::PruneArgs),
    /// Read the file systems of an untrusted disk image; `image import` starts this command
    #[command(hide = true)]
    PrintBootFiles {
        /// The raw image
        disk: PathBuf,
        /// The disk's name in messages
        name: PathBuf,
    },
}

#[derive(Args, Debug)]
pub struct BuildArgs {
    /// Packages to add to the base system: Debian's, or Ubuntu's with --native on an Ubuntu host
    #[arg(long, value_delimiter = ',')]
    packages: Vec<String>,
    /// Build an x86-64 guest for KVM instead of a RISC-V guest (experimental: tested under nested emulation of AMD only, speed not measured)
    #[arg(long)]
    kvm: bool,
    /// Build a root file system for `pollux run --rootfs` instead: amd64 packages, without a kernel
    #[arg(long, conflicts_with_all = ["size", "copy", "kvm"])]
    native: bool,
    /// With --native: keep only these paths, the libraries of the programs among them, the overlay, /etc, /run and /var
    #[arg(long, value_name = "PATH,...", value_delimiter = ',', requires = "native")]
    only: Vec<String>,
    /// Size of the root disk [default: 1G]
    #[arg(long)]
    size: Option<ByteSize>,
    /// The image cache [default: the user's cache directory]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    /// A directory to copy over the root file system, after the packages are installed
    #[arg(long, value_name = "DIR")]
    overlay: Option<PathBuf>,
    /// A Debian mirror, for hosts whose apt has no Debian source
    #[arg(long, value_name = "URI")]
    mirror: Option<String>,
    /// The keyring for verifying the mirror's signatures
    #[arg(long, value_name = "FILE")]
    keyring: Option<PathBuf>,
    /// Copy the root disk to this file, and use the copy in the printed specification
    #[arg(long, value_name = "FILE")]
    copy: Option<PathBuf>,
}

pub fn run(command: ImageCommand, global: &GlobalArgs) -> Result<()> {
    match command {
        ImageCommand::Pull(args) => cache::pull(&args, global),
        ImageCommand::Build(args) => cancel_on_signals().and_then(|()| build(*args, global)),
        ImageCommand::Import(args) if args.is_container() => import::import_container(&args, global),
        ImageCommand::Import(args) => {
            cancel_on_signals().and_then(|()| print_image(&import::import_disk(args)?, global))
        }
        ImageCommand::Resize(args) => cancel_on_signals().and_then(|()| import::resize(&args, global)),
        ImageCommand::Ls(args) => cache::list(args, global),
        ImageCommand::Rm(args) => cache::prune(args, global),
        ImageCommand::PrintBootFiles { disk, name } => Ok(pollux_image::print_boot_files(&disk, &name)?),
    }
}

/// The first signal cancels a build, which then removes its partial output. The second exits at once.
fn cancel_on_signals() -> Result<()> {
    let mut signals = pollux_io::signals::termination_signals()?;
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        for _ in signals.forever() {
            if pollux_image::is_interrupted() {
                std::process::exit(i32::from(pollux_replica::exit::FAILED));
            }
            pollux_image::interrupt();
        }
    })?;
    Ok(())
}

fn build(args: BuildArgs, global: &GlobalArgs) -> Result<()> {
    let options = BuildOptions {
        packages: args.packages.into_iter().filter(|name| !name.is_empty()).collect(),
        size_bytes: args.size.map_or(1 << 30, |size| size.0),
        cache_dir: args.cache,
        overlay: args.overlay,
        mirror: args.mirror,
        keyring: args.keyring,
        architecture: if args.kvm { Architecture::Amd64 } else { Architecture::Riscv64 },
    };
    if args.native {
        let rootfs = pollux_image::build_root(&options, &args.only, &mut Installer, &mut ProgressDisplay::default())?;
        return global.print(&serde_json::json!({ "root": rootfs }), rootfs.display());
    }
    let mut image = pollux_image::build(&options, &mut ProgressDisplay::default())?;
    if let Some(copy) = args.copy {
        pollux_image::copy_disk_image(&image.disk, &copy)
            .with_context(|| format!("cannot copy the disk to {}", copy.display()))?;
        // The replaced file may have had a disk label (its workload and failover number), which does not apply to the
        // new copy.
        pollux_storage::label::remove(&copy)?;
        image.disk = copy.canonicalize().unwrap_or(copy);
    } else if !global.json {
        println!("# This is the cached disk. Use --copy FILE to get a disk that a VM may write to.");
    }
    print_image(&image, global)
}

/// Prints the files of an image, by default as a specification.
fn print_image(image: &Image, global: &GlobalArgs) -> Result<()> {
    #[derive(serde::Serialize)]
    struct File {
        machine: Machine,
    }
    let vm = VmSpec {
        kernel: Some(image.kernel.clone()),
        initrd: Some(image.initrd.clone()),
        append: Some(image.command_line.clone()),
        disks: vec![Disk { path: image.disk.clone(), ..Disk::default() }],
        ..VmSpec::default()
    };
    let machine = match image.architecture {
        Architecture::Riscv64 => Machine::Riscv(vm),
        Architecture::Amd64 => Machine::Kvm(vm),
    };
    global.print(image, toml::to_string(&File { machine })?.trim_end())
}
