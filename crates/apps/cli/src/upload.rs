//! Sends a specification and its files to a daemon.

use crate::container::open_store;
use crate::digest_cache::DigestCache;
use crate::host_files::{self, Packing, this_machine};
use anyhow::Result;
use pollux_api::archive::Archive;
use pollux_api::spec::Machine;
use pollux_api::{Applied, DaemonClient, Error, ErrorCode, Spec};
use pollux_vmm::PackedFiles;

/// Returns the archive of `files`, into which `spec` was packed.
fn archive_of(spec: &Spec, files: &PackedFiles) -> Result<Archive> {
    let mut archive = Archive::new(&files.spec)?;
    let store = match &spec.machine {
        Machine::Native(native) if native.all_containers().iter().any(|container| container.image.is_some()) => {
            Some(open_store()?)
        }
        _ => None,
    };
    // These exclude the temporary archives of directories, which no later start uses.
    let images = spec.machine.image_files();
    let cache = DigestCache::new(&pollux_image::default_cache());
    archive.set_known_digests(|path| {
        if !images.iter().any(|image| image == path) {
            return None;
        }
        // The upload reports a file that cannot be read.
        store.as_ref().and_then(|store| store.archive_digest(path)).or_else(|| cache.digest(path).ok())
    });
    Ok(archive)
}

/// Creates a stopped workload.
pub fn create(daemon: &DaemonClient, spec: &Spec, packing: Packing<'_>) -> Result<()> {
    // The daemon would refuse the name only after it has received the disks.
    let has_data = spec.machine.disks().iter().any(|disk| disk.path.exists())
        || spec.machine.volumes().iter().any(|volume| volume.host.is_some());
    if has_data && daemon.workload(&spec.name).is_ok_and(|info| info.desired != pollux_api::DesiredState::Deleted) {
        let error =
            Error::new(ErrorCode::AlreadyExists, format!("cannot create {}: a workload has this name", spec.name));
        return Err(error.hint("choose another --name, or change the workload with `pollux apply`").into());
    }
    let mut spec = spec.clone();
    let volumes = &daemon.volumes(false)?;
    let _archives = host_files::pack(&mut spec, Packing { volumes, ..packing })?;
    let files = pollux_vmm::pack_files(&spec)?;
    Ok(daemon.create(&archive_of(&spec, &files)?)?)
}

/// Replaces the specification `old` of a workload. Its disks and its snapshot stay, and so are not sent.
pub fn apply(daemon: &DaemonClient, old: &Spec, new: Spec, packing: Packing<'_>) -> Result<Applied> {
    let mut new = Archive::spec_for_update(old, new);
    let volumes = &daemon.volumes(false)?;
    let _archives = host_files::pack(&mut new, Packing { volumes, is_update: true, ..packing })?;
    let files = pollux_vmm::pack_files(&new)?;
    Ok(daemon.apply(&archive_of(&new, &files)?, packing.is_dry_run)?)
}

/// Passes the edits in the files of this machine on to a workload, as a start under Docker would. Returns whether there
/// were any; a running workload has then been restarted.
pub fn refresh_host_files(daemon: &DaemonClient, name: &str) -> Result<bool> {
    let spec = daemon.workload(name)?.spec;
    let Machine::Native(mut native) = spec.machine.clone() else { return Ok(false) };
    let files = native.host_files_mut();
    if let Some(machine) =
        files.iter().filter_map(|file| file.machine.as_ref()).find(|machine| **machine != this_machine())
    {
        tracing::info!("{name} has files from {machine}, which are not read again here");
        return Ok(false);
    }
    // A directory that has moved away must not replace the workload's files with none.
    if let Some(missing) =
        files.iter().find(|file| file.machine.is_some() && file.archive.is_some() && !file.path.exists())
    {
        tracing::warn!("{} does not exist; {name} keeps the files that it has", missing.path.display());
    }
    if files.iter().all(|file| file.machine.is_none()) {
        return Ok(false);
    }
    let packing = Packing { keeps_missing: true, ..Packing::default() };
    let Some(job) = apply(daemon, &spec, spec.clone(), packing)?.job else { return Ok(false) };
    tracing::info!("{name} gets the files that have changed on this machine");
    crate::wait::for_job(daemon, job)?;
    Ok(true)
}
