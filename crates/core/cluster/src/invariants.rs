//! The conditions that every step of the reconciler meets, checked before the daemon acts on it.
//!
//! They follow from the rules alone and hold for any records, so a damaged store cannot cause a panic here.

use crate::desired::{DesiredState, HostName, WorkloadState};
use crate::reconciler::Step;
use crate::view::ClusterView;
use crate::volumes::{Integrity, LocalVolume, VolumeKey, VolumeRecord, VolumeStep, WANTED_COPIES};

/// Panics if `step`, which `local_host` is about to take for `workload`, could lose data or start a second replica.
pub(crate) fn check_step(view: &ClusterView, local_host: &HostName, workload: &WorkloadState, step: &Step) {
    let name = &workload.name;
    let has_local_process = view.replica(local_host, name).is_some_and(|replica| replica.state.has_process());
    let primary_host = view.primary_host(name);
    match step {
        Step::Update(updated, _) => check_update(workload, updated),
        Step::DeleteRecord => {
            assert_eq!(workload.requested.desired, DesiredState::Deleted, "only an operator deletes a workload");
            assert!(view.last_reports(name).next().is_none(), "the record outlives the workload's files");
        }
        Step::RemoveFiles => {
            assert_eq!(workload.requested.desired, DesiredState::Deleted, "only an operator removes a workload");
            assert!(!has_local_process, "no process uses the files");
        }
        Step::ReleaseClaim => {
            assert!(!has_local_process && primary_host.is_none(), "only the claim of a dead primary is released");
            assert_eq!(view.disk_host(workload), local_host, "a host releases only its own claim");
        }
        Step::Recover(recovery) => {
            assert_eq!(recovery.host, *local_host, "a host recovers only from its own copy");
            assert!(recovery.losses.is_empty(), "only an operator accepts a loss");
        }
        Step::Start(number) => {
            let claim = &view.claims[name];
            assert_eq!(workload.phase.start(), Some(*number), "a start is recorded before it happens");
            assert!(!has_local_process && primary_host.is_none(), "a running workload is not started");
            assert!(!claim.is_held, "no backup can take over any more");
            assert_eq!(view.disk_host(workload), local_host, "a start uses the last primary's disks");
            assert_eq!(view.check_start(workload, claim), Ok(()), "no newer copy is known");
            assert!(!workload.needs_volume_exchange(), "a workload starts with the volumes of its specification");
            assert_eq!(view.lost_attachment(workload), None, "only the owner writes a volume");
        }
        Step::UpdateVolumes(volumes) => {
            assert!(!has_local_process && primary_host.is_none(), "no process uses the volumes");
            for volume in volumes {
                check_ownership(view, local_host, workload, volume);
            }
        }
        Step::StartBackup(number) => {
            let assigned = workload.backup_on(local_host).map(|backup| backup.number);
            assert_eq!(assigned, Some(*number), "a backup is recorded before it starts");
            assert!(!has_local_process, "a host has one replica of a workload");
            assert!(primary_host.is_some(), "disks are overwritten only from a running primary");
        }
        Step::SetAside(_) => {
            assert!(!has_local_process && primary_host.is_some(), "only an idle copy of a running workload is moved");
            assert_eq!(view.unrecorded_fork(workload, local_host), None, "a fork is recorded while it can be seen");
        }
        Step::DeleteCopy => {
            assert!(!has_local_process && primary_host.is_some(), "only an idle copy of a running workload is deleted");
            assert!(workload.backup_on(local_host).is_none(), "a backup keeps its disks");
        }
        Step::KillPredecessor => assert!(!has_local_process, "the process belongs to another workload"),
        Step::RestoreClaim { .. } => assert!(has_local_process, "only a running replica knows its claim"),
        Step::AddBackup { .. } => {
            assert_eq!(primary_host, Some(local_host), "the primary's host manages the backups");
            assert!(workload.pending_backup().is_some(), "a backup is recorded before its join starts");
        }
        Step::SwitchOver(_) => {
            assert_eq!(primary_host, Some(local_host), "the primary's host instructs the primary");
            assert_eq!(workload.home, *local_host, "the record shows every host that may get a backup");
        }
        Step::RunWithoutBackup => {
            assert_eq!(primary_host, Some(local_host), "the primary's host instructs the primary");
            assert!(!workload.phase.awaits_backup(), "the record ends the wait first");
        }
        Step::CancelJoin | Step::RemoveBackup(_) | Step::Unprotect | Step::Stop => {
            assert_eq!(primary_host, Some(local_host), "the primary's host instructs the primary");
        }
        Step::StopReplica(_) | Step::Kill(_) | Step::FailStart { .. } => {}
    }
}

fn check_update(old: &WorkloadState, new: &WorkloadState) {
    assert_eq!(new.name, old.name, "a record keeps its name");
    assert!(new.last_number >= old.last_number, "no number is used twice");
    assert!(new.ended_number >= old.ended_number, "no run ends twice");
    let is_removed =
        old.requested.is_removal_requested && new.requested.desired == DesiredState::Deleted && new.attached.is_empty();
    if new.attached == old.attached && !is_removed {
        assert_eq!(new.recovered_generation, old.recovered_generation, "only a recovery abandons a copy");
    }
    let has_stopped = old.requested.desired == DesiredState::Running && new.requested.desired == DesiredState::Stopped;
    let is_revived = old.requested.desired == DesiredState::Stopped && old.is_reverted_by(new);
    assert!(
        new.requested.desired == old.requested.desired || has_stopped || is_revived || is_removed,
        "only an operator starts or deletes a workload"
    );
}

/// Checks a change of a volume's record for `workload`.
fn check_ownership(view: &ClusterView, local_host: &HostName, workload: &WorkloadState, new: &VolumeRecord) {
    let old = &view.volumes[&new.name];
    assert!(old.is_deleted || old.owner.is_none() || old.is_owned_by(workload), "a volume has one owner");
    assert!(!new.is_deleted, "only an operator deletes a volume");
    if new.owner.is_none() {
        assert!(view.is_final(old) && new.content == old.content, "a volume is released with all its writes");
    } else {
        assert_eq!(view.disk_host(workload), local_host, "the last primary's host takes and seals a volume");
        assert_eq!(view.check_start(workload, &view.claims[&workload.name]), Ok(()), "no newer copy is known");
    }
}

/// Panics if `step`, which `local_host` is about to take for the volume `key`, could lose data.
pub(crate) fn check_volume_step(
    view: &ClusterView,
    local_host: &HostName,
    key: &VolumeKey,
    local: &LocalVolume,
    step: &VolumeStep,
) {
    let stored = view.volumes.get(&key.name);
    let changes_only_records = matches!(step, VolumeStep::Update(_) | VolumeStep::SaveRecord);
    assert!(changes_only_records || !local.is_open, "no process uses the copy");
    match step {
        VolumeStep::Delete => {
            let copy = local.copy.as_ref().expect("the copy exists");
            let volume = stored.expect("the copy of an unknown volume is kept");
            let is_deleted = if volume.id == key.id { volume.is_deleted } else { volume.replaced_id == Some(key.id) };
            let mut verified = view.current_holders(volume);
            verified.retain(|host| *host != local_host && volume.copies[*host].integrity == Integrity::Intact);
            assert!(local.is_released(view), "no workload needs the copy");
            assert!(
                copy.content.is_none() || is_deleted || verified.len() >= WANTED_COPIES,
                "a copy is deleted only on request, or in favour of verified ones"
            );
        }
        VolumeStep::SetAside(_) => assert!(local.is_released(view), "no workload needs the copy"),
        VolumeStep::Scrub => assert!(local.copy.is_some(), "the copy exists"),
        VolumeStep::Relabel { attachment, .. } => {
            assert!(stored.is_some_and(|volume| volume.matches(attachment)), "only the owner gets the copy");
            assert!(local.is_released(view), "no other workload needs the copy");
        }
        VolumeStep::Create | VolumeStep::Fetch { .. } => {
            assert!(stored.is_some_and(|volume| view.is_final(volume)), "only a final content is copied");
        }
        VolumeStep::ForgetRecord => assert!(local.copy.is_none(), "the record outlives the copy"),
        VolumeStep::DeleteRecord => assert!(stored.is_some_and(|volume| volume.is_deleted), "only an operator deletes"),
        VolumeStep::Update(_) | VolumeStep::SaveRecord => {}
    }
}
