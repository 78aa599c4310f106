//! `pollux image`: pulls container images, and builds Debian guests with the host's apt, without root.

use super::image_installer::{Installer, machine_for};
use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::spec_args::{SpecArgs, Target};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use pollux_api::ByteSize;
use pollux_api::spec::{Disk, Machine, VmSpec};
use pollux_demo::ProgressDisplay;
use pollux_image::{AccessOptions, Architecture, BuildOptions, Image, InitSystem, SystemdOptions};
use std::path::{Path, PathBuf};

#[derive(Subcommand, Debug)]
pub enum ImageCommand {
    /// Download a container image from a registry, or update it
    Pull(super::image_cache::PullArgs),
    /// Build a Debian 13 VM image, or with --native a root file system
    Build(Box<BuildArgs>),
    /// Import a container image from an archive, or a bootable disk image
    Import(super::image_import::ImportArgs),
    /// Enlarge a raw disk image, and its ext4 file system if it has no partitions
    Resize(super::image_import::ResizeArgs),
    /// List the cached images
    #[command(alias = "list")]
    Ls(super::image_cache::ListArgs),
    /// Remove container images by name, or all images that have not been used recently
    #[command(alias = "remove")]
    Rm(super::image_cache::PruneArgs),
    /// Check whether a program can start as a native workload, and what it needs
    Check(Box<SpecArgs>),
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
    /// Debian packages to add to the base system
    #[arg(long, value_delimiter = ',')]
    packages: Vec<String>,
    /// The guest's init system
    #[arg(long, value_enum, default_value_t = InitKind::Systemd)]
    init: InitKind,
    /// Build an x86-64 guest for KVM instead of a RISC-V guest (experimental: tested under nested emulation of AMD only, speed not measured)
    #[arg(long)]
    kvm: bool,
    /// Build a root file system for `pollux run --rootfs` instead: amd64 packages, without a kernel
    #[arg(long, conflicts_with_all = ["init", "size", "copy", "kvm"])]
    native: bool,
    /// With --native: keep only these paths, the libraries of the programs among them, the overlay, /etc, /run and /var
    #[arg(long, value_name = "PATH,...", value_delimiter = ',', requires = "native")]
    only: Vec<String>,
    /// Size of the root disk [default: 2G, or 1G with --init minimal]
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
    #[command(flatten)]
    system: SystemArgs,
}

/// Options for guests with systemd.
#[derive(Args, Debug)]
#[command(next_help_heading = "Guests with systemd")]
struct SystemArgs {
    /// Do not use trixie-updates and trixie-security
    #[arg(long)]
    no_updates: bool,
    /// Also install recommended packages
    #[arg(long)]
    recommends: bool,
    /// The guest's host name
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Public keys that may log in as root over ssh (installs openssh-server)
    #[arg(long, value_name = "FILE")]
    ssh_key: Option<PathBuf>,
    /// Allow `pollux vm ssh`, with a key pair that is created in the image cache
    #[arg(long)]
    ssh: bool,
    /// Read root's password from the first line of this file
    #[arg(long, value_name = "FILE")]
    root_password: Option<PathBuf>,
    /// Start a root shell on the console, without a password
    #[arg(long)]
    autologin: bool,
    /// cloud-init's user-data (NoCloud; installs cloud-init)
    #[arg(long, value_name = "FILE")]
    user_data: Option<PathBuf>,
    /// cloud-init's meta-data [default: an instance-id and the host name]
    #[arg(long, value_name = "FILE")]
    meta_data: Option<PathBuf>,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum InitKind {
    /// A standard Debian installation
    Systemd,
    /// Fastest boot: package scripts are not run, and the console has a root shell
    Minimal,
}

impl SystemArgs {
    /// Whether any of these flags was given.
    fn is_any_set(&self) -> bool {
        let files = [&self.ssh_key, &self.root_password, &self.user_data, &self.meta_data];
        let flags = self.no_updates || self.recommends || self.autologin || self.ssh || self.hostname.is_some();
        flags || files.into_iter().any(Option::is_some)
    }

    fn to_options(&self, cache: Option<&Path>) -> Result<SystemdOptions> {
        let file = |path: &Option<PathBuf>| path.as_deref().map(read_text).transpose();
        let password = file(&self.root_password)?.map(|text| text.lines().next().unwrap_or("").to_owned());
        let mut keys = file(&self.ssh_key)?;
        if self.ssh {
            keys = Some(keys.unwrap_or_default() + &super::ssh::ensure_public_key(cache)?);
        }
        Ok(SystemdOptions {
            updates: !self.no_updates,
            recommends: self.recommends,
            access: AccessOptions {
                hostname: self.hostname.clone(),
                ssh_keys: keys,
                root_password: password,
                autologin: self.autologin,
                user_data: file(&self.user_data)?,
                meta_data: file(&self.meta_data)?,
            },
        })
    }
}

/// Reads a key or configuration file of at most 1 MiB.
fn read_text(path: &Path) -> Result<String> {
    const MAX_BYTES: u64 = 1 << 20;
    let read = || -> std::io::Result<String> {
        let mut text = String::new();
        let file = std::fs::File::open(path)?;
        std::io::Read::read_to_string(&mut std::io::Read::take(file, MAX_BYTES + 1), &mut text)?;
        Ok(text)
    };
    let text = read().with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(text.len() as u64 <= MAX_BYTES, "cannot read {}: larger than 1 MiB", path.display());
    Ok(text)
}

pub fn run(command: ImageCommand, global: &GlobalArgs) -> Result<u8> {
    match command {
        ImageCommand::Pull(args) => super::image_cache::pull(&args, global),
        ImageCommand::Build(args) => cancel_on_signals().and_then(|()| build(*args, global)),
        ImageCommand::Import(args) if args.is_container() => super::image_import::import_container(&args, global),
        ImageCommand::Import(args) => {
            cancel_on_signals().and_then(|()| print_image(&super::image_import::import_disk(args)?, global))
        }
        ImageCommand::Resize(args) => cancel_on_signals().and_then(|()| super::image_import::resize(&args, global)),
        ImageCommand::Ls(args) => super::image_cache::list(args, global),
        ImageCommand::Rm(args) => super::image_cache::prune(args, global),
        ImageCommand::Check(args) => return check(*args, global),
        ImageCommand::PrintBootFiles { disk, name } => Ok(pollux_image::print_boot_files(&disk, &name)?),
    }
    .map(|()| 0)
}

fn check(args: SpecArgs, global: &GlobalArgs) -> Result<u8> {
    let report = pollux_vmm::machine::check::check(&args.load(Target::Undecided)?)?;
    let mut lines = vec![format!("{}, with {} libraries", report.files.join(", run by "), report.libraries.len())];
    lines.retain(|_| !report.files.is_empty());
    for (note, files) in &report.notes {
        lines.push(format!("  note     {note} ({})", files.iter().cloned().collect::<Vec<_>>().join(", ")));
    }
    lines.extend(report.missing.iter().map(|missing| format!("  missing  {missing}")));
    lines.push(match report.missing.is_empty() {
        true => "The program can start. `pollux status` names the unsupported syscalls that it uses.".into(),
        false => "The program cannot start. `pollux image build --native` makes a root file system.".into(),
    });
    let lines: Vec<_> = lines.iter().map(|line| crate::output::sanitize(line)).collect();
    global.print(&report, lines.join("\n"))?;
    Ok(u8::from(!report.missing.is_empty()))
}

/// The first signal cancels a build, which then removes its partial output. The second exits at once.
fn cancel_on_signals() -> Result<()> {
    let mut signals = pollux_io::signals::termination_signals()?;
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        for _ in signals.forever() {
            if pollux_image::is_interrupted() {
                std::process::exit(i32::from(pollux_vmm::exit::FAILED));
            }
            pollux_image::interrupt();
        }
    })?;
    Ok(())
}

/// Builds a root file system for native workloads (sandboxed Linux processes).
fn build_rootfs(args: BuildArgs, global: &GlobalArgs) -> Result<()> {
    ensure!(
        !args.system.is_any_set(),
        invalid_argument("--native conflicts with the options for guests with systemd", "leave those options out")
    );
    let options = BuildOptions {
        packages: args.packages.into_iter().filter(|name| !name.is_empty()).collect(),
        cache_dir: args.cache,
        overlay: args.overlay,
        mirror: args.mirror,
        keyring: args.keyring,
        ..BuildOptions::default()
    };
    let rootfs = pollux_image::build_root(&options, &args.only, &mut Installer, &mut ProgressDisplay::default())?;
    global.print(&serde_json::json!({ "root": rootfs }), rootfs.display())
}

fn build(args: BuildArgs, global: &GlobalArgs) -> Result<()> {
    if args.native {
        return build_rootfs(args, global);
    }
    if args.kvm && args.init == InitKind::Systemd {
        let hint = "the packages are installed in a VM; build on a host with KVM, or use --init minimal";
        pollux_vmm::machine::check_kvm().map_err(|error| error.hint(hint))?;
    }
    let init = match args.init {
        InitKind::Systemd => InitSystem::Systemd(Box::new(args.system.to_options(args.cache.as_deref())?)),
        InitKind::Minimal => {
            ensure!(
                !args.system.is_any_set(),
                invalid_argument(
                    "--init minimal conflicts with the options for guests with systemd",
                    "use --init systemd"
                )
            );
            InitSystem::Minimal
        }
    };
    let default_size = if args.init == InitKind::Minimal { 1 << 30 } else { 2 << 30 };
    let options = BuildOptions {
        packages: args.packages.into_iter().filter(|name| !name.is_empty()).collect(),
        size_bytes: args.size.map_or(default_size, |size| size.0),
        cache_dir: args.cache,
        overlay: args.overlay,
        mirror: args.mirror,
        keyring: args.keyring,
        init,
        architecture: if args.kvm { Architecture::Amd64 } else { Architecture::Riscv64 },
    };
    let mut image: Image = pollux_image::build_with(&options, &mut Installer, &mut ProgressDisplay::default())?;
    if let InitSystem::Systemd(system) = &options.init
        && system.access == AccessOptions::default()
    {
        eprintln!("note: this guest has no login; see --ssh, --ssh-key, --root-password, --user-data, --autologin");
    }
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
    let machine = machine_for(image.architecture)(VmSpec {
        kernel: Some(image.kernel.clone()),
        initrd: Some(image.initrd.clone()),
        append: Some(image.command_line.clone()),
        disks: vec![Disk { path: image.disk.clone(), ..Disk::default() }],
        ..VmSpec::default()
    });
    global.print(image, toml::to_string(&File { machine })?.trim_end())
}
