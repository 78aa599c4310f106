//! The interface between a replica's life cycle and each type of machine (VM, native workload).
//!
//! A new type adds a variant to `pollux_api::spec::Machine`, implements [`MachineFactory`] for its config and
//! [`HostedMachine`] for its machine, and gets an arm in [`factory`].

pub mod check;
pub mod engine;
mod hardware;
mod interface;
#[cfg_attr(not(target_arch = "x86_64"), path = "kvm_unsupported.rs")]
mod kvm;
mod libos_config;
pub mod load;
mod native;
mod native_files;
mod orbit;
pub mod readonly_disks;
mod riscv;
pub mod snapshot_file;
mod vm;

pub use interface::{
    AnyBuilder, AnyMachine, GuestProcess, HostedMachine, MachineFactory, SnapshotReader, StallProbe,
    require_determinism,
};
pub use kvm::check_kvm;

use anyhow::{Context, Result};
use pollux_api::Spec;
use pollux_api::spec::{DiskMode, Machine};
use pollux_storage::image::DiskImage;
use std::os::unix::fs::PermissionsExt;
use tempfile::TempDir;

/// Returns the factory for the type of machine in `spec`.
#[must_use]
pub fn factory(spec: &Spec) -> &dyn MachineFactory {
    match &spec.machine {
        Machine::Native(native) => native,
        Machine::Riscv(vm) | Machine::Kvm(vm) => vm,
    }
}

/// A workload all of whose files are regular files, as [`pollux_api::archive::Archive`] requires.
#[derive(Debug)]
pub struct PackedFiles {
    pub spec: Spec,
    /// Holds the files that were created.
    _directory: TempDir,
    /// No workload can write to the disks while they are open.
    _disks: Vec<DiskImage>,
}

/// Locks the disks at the absolute paths in `spec`, and packs its directories.
///
/// Fails if a disk is in use, is invalid or has changed since its snapshot, if a volume's directory is missing, or if
/// a directory or a secret cannot be read or packed.
pub fn pack_files(spec: &Spec) -> Result<PackedFiles> {
    snapshot_file::check_disks(spec)?;
    let mut disks = Vec::new();
    for disk in spec.machine.disks() {
        if disk.mode == DiskMode::Replicated && disk.path.is_absolute() && disk.path.exists() {
            disks.push(DiskImage::open(&disk.path, true, true)?);
        }
    }
    let directory = private_directory()?;
    let mut spec = spec.clone();
    if let Machine::Native(native) = &mut spec.machine {
        native_files::pack_files(native, &std::path::absolute(directory.path())?)?;
    }
    Ok(PackedFiles { spec, _directory: directory, _disks: disks })
}

/// Creates a temporary directory that no other user can read.
///
/// Fails if the system's directory for temporary files does not exist or cannot be written.
pub fn private_directory() -> Result<TempDir> {
    let directory = tempfile::Builder::new().prefix("pollux-").permissions(PermissionsExt::from_mode(0o700)).tempdir();
    directory.context("cannot create a temporary directory")
}
