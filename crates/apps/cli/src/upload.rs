//! Sends a specification and its files to a daemon.

use crate::container::open_store;
use anyhow::Result;
use pollux_api::archive::Archive;
use pollux_api::spec::{Machine, Native};
use pollux_api::{Applied, DaemonClient, Error, ErrorCode, Spec};
use pollux_vmm::PackedFiles;

fn archive_of(files: &PackedFiles) -> Result<Archive> {
    let mut archive = Archive::new(&files.spec)?;
    if let Machine::Native(Native { image: Some(_), rootfs: Some(path), .. }) = &files.spec.machine
        && let Some(digest) = open_store()?.archive_digest(path)
    {
        archive.set_rootfs_digest(digest);
    }
    Ok(archive)
}

/// Creates a stopped workload.
pub fn create(daemon: &DaemonClient, spec: &Spec) -> Result<()> {
    // The daemon would refuse the name only after it has received the disks.
    if spec.machine.disks().iter().any(|disk| disk.path.exists()) && daemon.workload(&spec.name).is_ok() {
        let error =
            Error::new(ErrorCode::AlreadyExists, format!("cannot create {}: a workload has this name", spec.name));
        return Err(error.hint("choose another --name, or change the workload with `pollux apply`").into());
    }
    let files = pollux_vmm::pack_files(spec)?;
    Ok(daemon.create(&archive_of(&files)?)?)
}

/// Replaces the specification `old` of a workload. Its disks and its snapshot stay, and so are not sent.
pub fn apply(daemon: &DaemonClient, old: &Spec, new: Spec, is_dry_run: bool) -> Result<Applied> {
    let files = pollux_vmm::pack_files(&Archive::spec_for_update(old, new))?;
    Ok(daemon.apply(&archive_of(&files)?, is_dry_run)?)
}
