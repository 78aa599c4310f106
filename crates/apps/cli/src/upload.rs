//! Sends a specification and its files to a daemon.

use crate::container::open_store;
use anyhow::Result;
use pollux_api::spec::{DiskMode, Machine, Native};
use pollux_api::{Applied, DaemonClient, Error, ErrorCode, Spec, WriteArchive};
use std::path::PathBuf;

/// Calls `request` with the archive of `spec`, which omits the images that the daemon has.
fn send<T>(daemon: &DaemonClient, spec: &Spec, request: impl Fn(WriteArchive<'_>) -> Result<T, Error>) -> Result<T> {
    let export = pollux_vmm::export_files(spec)?;
    let digest = match &spec.machine {
        Machine::Native(Native { image: Some(_), rootfs: Some(path), .. }) => open_store()?.archive_digest(path),
        _ => None,
    };
    let attempt =
        |stored: &[String]| request(&|to| pollux_daemon::write_archive(&export, digest.as_deref(), stored, to));
    Ok(match attempt(&daemon.images()?) {
        // The daemon has just removed its copy, or has found it damaged.
        Err(error) if error.code == ErrorCode::ImageError => attempt(&[]),
        result => result,
    }?)
}

/// Creates a stopped workload.
pub fn create(daemon: &DaemonClient, spec: &Spec) -> Result<()> {
    // The daemon would refuse the name only after it has received the disks.
    if spec.machine.disks().iter().any(|disk| disk.path.exists()) && daemon.workload(&spec.name).is_ok() {
        let error =
            Error::new(ErrorCode::AlreadyExists, format!("cannot create {}: a workload has this name", spec.name));
        return Err(error.hint("choose another --name, or change the workload with `pollux apply`").into());
    }
    send(daemon, spec, |archive| daemon.create(archive))
}

/// Replaces the specification `old` of a workload. Its disks and its snapshot stay, and so are not sent.
pub fn apply(daemon: &DaemonClient, old: &Spec, mut new: Spec, is_dry_run: bool) -> Result<Applied> {
    let kept = || PathBuf::from("kept");
    match &mut new.machine {
        Machine::Native(native) => {
            native
                .volumes
                .iter_mut()
                .map(|volume| &mut volume.source)
                .chain(&mut native.snapshot)
                .for_each(|path| *path = kept());
        }
        Machine::Riscv(vm) | Machine::Kvm(vm) => {
            let disks = vm.disks.iter_mut().filter(|disk| disk.mode == DiskMode::Replicated).map(|disk| &mut disk.path);
            disks.chain(&mut vm.snapshot).for_each(|path| *path = kept());
        }
    }
    // `pollux inspect` prints the names of the cluster's own copies.
    for path in new.machine.paths_mut().0.into_iter().filter(|path| !path.exists()) {
        let own_copy = old.machine.boot_files().into_iter().find(|file| path.file_name() == Some(file.as_os_str()));
        *path = own_copy.unwrap_or(path).into();
    }
    send(daemon, &new, |archive| daemon.apply(&new.name, archive, is_dry_run))
}
