//! Sends a specification and its files to a daemon.

use crate::cluster_spec::{self, masked_path};
use crate::container::open_store;
use crate::digest_cache::DigestCache;
use crate::host_files::{self, Packing, this_machine};
use crate::output::sanitize;
use anyhow::Result;
use pollux_api::allowlist::{Allowlist, AllowlistFile, entries_of};
use pollux_api::archive::Archive;
use pollux_api::spec::{HostFiles, Machine};
use pollux_api::{Applied, DaemonClient, Error, ErrorCode, Spec};
use pollux_replica::PackedFiles;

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

/// Creates a stopped workload from a specification that the user has written.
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
    let files = pollux_replica::pack_files(&spec)?;
    daemon.create(&archive_of(&spec, &files)?)?;
    save_allowlist(daemon, &spec.name, &entries_of(&spec, &this_machine()));
    Ok(())
}

/// Replaces the allowlist of the workload `name`. A failure is only a warning, because the cluster has changed already.
pub fn save_allowlist(daemon: &DaemonClient, name: &str, entries: &Allowlist) {
    let file = AllowlistFile::of(daemon, name);
    if let Err(error) = file.write(entries) {
        let directory = file.directory().display();
        tracing::warn!("cannot record the local paths of {name} in {directory}: {error}; set XDG_STATE_HOME");
    }
}

/// Replaces the specification `old` of a workload. Its disks and its snapshot stay, and so are not sent.
///
/// The user must have written all of `new`, except for the entries in `unnamed`. What comes from a daemon must have
/// passed [`cluster_spec::restrict`].
pub fn apply(
    daemon: &DaemonClient,
    old: &Spec,
    new: Spec,
    unnamed: &Allowlist,
    packing: Packing<'_>,
) -> Result<Applied> {
    let name = new.name.clone();
    let (applied, used) = send_update(daemon, old, new, packing)?;
    if !packing.is_dry_run {
        // The workload can return to its previous specification.
        let previous = &AllowlistFile::of(daemon, &name).read() & &entries_of(old, &this_machine());
        save_allowlist(daemon, &name, &(&(&used - unnamed) | &previous));
    }
    Ok(applied)
}

/// Also returns the entries that `new` has used.
fn send_update(daemon: &DaemonClient, old: &Spec, new: Spec, packing: Packing<'_>) -> Result<(Applied, Allowlist)> {
    let mut new = Archive::spec_for_update(old, new);
    let volumes = &daemon.volumes(false)?;
    let _archives = host_files::pack(&mut new, Packing { volumes, is_update: true, ..packing })?;
    let used = entries_of(&new, &this_machine());
    cluster_spec::unmask(&mut new);
    let files = pollux_replica::pack_files(&new)?;
    Ok((daemon.apply(&archive_of(&new, &files)?, packing.is_dry_run)?, used))
}

fn host_files_of(spec: &Spec) -> Vec<HostFiles> {
    let Machine::Native(mut native) = spec.machine.clone() else { return Vec::new() };
    native.host_files_mut().into_iter().map(|files| files.clone()).collect()
}

/// Passes the edits in the files of this machine on to a workload, as a start under Docker would. Returns whether there
/// were any; a running workload has then been restarted. It reads only the paths in the workload's allowlist.
pub fn refresh_host_files(daemon: &DaemonClient, name: &str) -> Result<bool> {
    let old = daemon.workload(name)?.spec;
    let machines = Vec::from_iter(host_files_of(&old).into_iter().filter_map(|file| file.machine));
    if let Some(machine) = machines.iter().find(|machine| **machine != this_machine()) {
        tracing::info!("{name} has files from {}, which are not read again here", sanitize(machine));
        return Ok(false);
    }
    if machines.is_empty() {
        return Ok(false);
    }
    let mut spec = old.clone();
    cluster_spec::restrict(&mut spec, name, &AllowlistFile::of(daemon, name).read())?;
    let mut files = host_files_of(&spec);
    files.retain(|file| file.machine.is_some());
    let masked = Vec::from_iter(files.iter().filter_map(masked_path));
    if masked.len() == files.len() {
        for path in masked {
            tracing::warn!("{}", host_files::describe_masked(&path));
        }
        return Ok(false);
    }
    // A directory that has moved away must not replace the workload's files with none.
    if let Some(missing) =
        files.iter().find(|file| masked_path(file).is_none() && file.archive.is_some() && !file.path.exists())
    {
        tracing::warn!("{} does not exist; {name} keeps the files that it has", missing.path.display());
    }
    let packing = Packing { keeps_missing: true, ..Packing::default() };
    let (applied, _) = send_update(daemon, &old, spec, packing)?;
    let Some(job) = applied.job else { return Ok(false) };
    tracing::info!("{name} gets the files that have changed on this machine");
    crate::wait::for_job(daemon, job)?;
    Ok(true)
}
