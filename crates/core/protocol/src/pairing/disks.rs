//! Disk checks during pairing. Both hosts must have a disk in each slot, a shared disk must be the same
//! image, and replicated disks must start as identical copies.

use super::types::{LocalDisk, OfferedDisk};
use alloc::format;
use alloc::string::String;
use pollux_types::SlotId;

/// Compares the primary's disks with this host's. Returns a description of the first mismatch.
pub fn check_disks(primary_disks: &[OfferedDisk], local_disks: &[LocalDisk]) -> Result<(), String> {
    for disk in primary_disks {
        let slot = disk.slot;
        let Some(local) = local_disks.iter().find(|local| local.slot == slot) else {
            return Err(format!("the VM has a disk in slot {slot}, but this backup has no --disk for that slot"));
        };
        check_disk(disk, local)?;
    }
    match local_disks.iter().find(|local| primary_disks.iter().all(|disk| disk.slot != local.slot)) {
        Some(LocalDisk { slot, .. }) => {
            Err(format!("this backup has a disk for slot {slot}, which the VM does not have"))
        }
        None => Ok(()),
    }
}

fn check_disk(disk: &OfferedDisk, local: &LocalDisk) -> Result<(), String> {
    let slot = disk.slot;
    let describe = |shared| if shared { "shared" } else { "replicated" };
    if local.shared != disk.shared {
        let on_backup = describe(local.shared);
        let on_primary = describe(disk.shared);
        return Err(format!("disk {slot} is {on_primary} on the primary and {on_backup} here"));
    }
    if local.bytes != disk.bytes {
        let on_primary = disk.bytes;
        let on_backup = local.bytes;
        return Err(format!(
            "disk {slot} has {on_primary} bytes on the primary and {on_backup} here; copy the primary's image"
        ));
    }
    // The backup decides whether to compare contents, so the peer cannot skip the check by omitting its hash.
    match (disk.content_hash, local.content_hash) {
        (_, None) => Ok(()),
        _ if disk.shared => Ok(()),
        (Some(on_primary), Some(on_backup)) if on_primary == on_backup => Ok(()),
        (Some(_), Some(_)) => Err(format!(
            "disk {slot} differs in content from the primary's; replicated disks must start as \
             identical copies"
        )),
        (None, Some(_)) => Err(format!("the primary sent no checksums for disk {slot}")),
    }
}

/// Compares the read-only flags, which Hello does not contain. `primary_disks` lists the slot and flag of
/// each disk of the restored machine.
pub fn check_read_only(primary_disks: &[(SlotId, bool)], local_disks: &[LocalDisk]) -> Result<(), String> {
    for (slot, read_only) in primary_disks {
        let local = local_disks.iter().find(|local| local.slot == *slot);
        if local.is_some_and(|local| local.read_only != *read_only) {
            let describe = |read_only| if read_only { "read-only" } else { "writable" };
            let on_primary = describe(*read_only);
            let on_backup = describe(!*read_only);
            return Err(format!("disk {slot} is {on_primary} on the primary and {on_backup} here"));
        }
    }
    Ok(())
}
