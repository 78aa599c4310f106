//! Keeps this host's copies of detached volumes and the records of volumes in agreement, and gives each detached volume
//! two copies. It has a thread of its own, because a copy may take long.
//!
//! The snapshot of the cluster only says where to look. Each change is decided again on the store's current record.

use crate::host::config::HostDir;
use crate::state::{ClusterSnapshot, SharedState};
use crate::store::record_key::RecordKey;
use crate::store::records::{self, Store, WorkloadRecord};
use crate::store::volume_record::VolumeRecord;
use crate::store::volumes;
use pollux_api::Error;
use pollux_cluster::{ClusterView, Containment, HostName, State};
use pollux_vmm::ErrorExt;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How many hosts keep a detached volume.
const WANTED_COPIES: usize = 2;
/// How long the hosts of a workload's backups have to offer their images, before another host copies a volume.
const ADOPTION_DELAY: Duration = Duration::from_secs(2);
/// How long the record of a deleted volume remains. Every host that is up deletes its copy in that time.
const TOMBSTONE_AGE: Duration = Duration::from_secs(600);
/// How often the thread looks for a new snapshot, and how often it works without one.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed copy of a volume.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// What a host does about one of its copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CopyAction {
    Keep,
    /// The record does not list this host yet.
    Register,
    /// The store has lost the record, or was restored.
    RestoreRecord,
    Delete,
    SetAside,
}

fn choose_action(copy: &VolumeRecord, stored: Option<&VolumeRecord>, local_host: &HostName) -> CopyAction {
    let Some(stored) = stored else { return CopyAction::RestoreRecord };
    if stored.id != copy.id {
        return match stored.replaced_id {
            Some(id) if id == copy.id => CopyAction::Delete,
            _ if stored.is_deleted && copy.created_ms > stored.created_ms => CopyAction::RestoreRecord,
            _ => CopyAction::SetAside,
        };
    }
    if stored.is_deleted {
        return CopyAction::Delete;
    }
    if stored.serial > copy.serial {
        // A restored store gives out serial numbers again.
        return match copy.content.version.containment_in(&stored.content.version) {
            Containment::Ahead(_) | Containment::Forked => CopyAction::SetAside,
            _ => CopyAction::Delete,
        };
    }
    if stored.serial < copy.serial {
        return CopyAction::RestoreRecord;
    }
    if stored.content != copy.content {
        return CopyAction::SetAside;
    }
    if stored.hosts.contains(local_host) { CopyAction::Keep } else { CopyAction::Register }
}

/// Returns the host that should make another copy of a detached volume, if it has too few.
fn next_holder<'a>(view: &'a ClusterView, volume: &VolumeRecord) -> Option<&'a HostName> {
    let is_eligible = |name: &HostName| view.is_alive(name) && view.hosts.get(name).is_some_and(|host| !host.draining);
    let has_source = volume.hosts.iter().any(|host| view.is_alive(host));
    if !has_source || volume.hosts.iter().filter(|host| is_eligible(host)).count() >= WANTED_COPIES {
        return None;
    }
    let has_space = |host: &HostName| {
        view.reports.get(host).is_some_and(|report| report.unpromised_bytes > volume.content.usage.on_disk)
    };
    let others = view.hosts.keys().filter(|host| is_eligible(host) && has_space(host) && !volume.hosts.contains(host));
    let candidates = Vec::from_iter(others);
    candidates.get(volume.id.checked_rem(candidates.len() as u64)? as usize).copied()
}

fn age(volume: &VolumeRecord) -> Duration {
    Duration::from_millis(records::now_ms().abs_diff(volume.changed_ms))
}

fn disk_error(error: io::Error) -> Error {
    Error::from_chain(&error)
}

pub(crate) struct VolumeUpkeep<S> {
    local_host: HostName,
    dir: HostDir,
    store: S,
    key: RecordKey,
    shared: SharedState,
    /// When the copy of each volume has last failed.
    failed_at: BTreeMap<String, Instant>,
}

impl<S: Store> VolumeUpkeep<S> {
    /// Starts the thread.
    pub(crate) fn spawn(
        local_host: HostName,
        dir: HostDir,
        store: S,
        key: RecordKey,
        shared: SharedState,
    ) -> io::Result<()> {
        let upkeep = Self { local_host, dir, store, key, shared, failed_at: BTreeMap::new() };
        std::thread::Builder::new().name("volumes".into()).spawn(move || upkeep.run()).map(drop)
    }

    fn run(mut self) -> ! {
        let mut seen = ClusterSnapshot::default();
        let mut worked_at = Instant::now();
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let snapshot = self.shared.lock().snapshot.clone();
            let is_due = !Arc::ptr_eq(&snapshot.records, &seen.records) || worked_at.elapsed() > IDLE_INTERVAL;
            if is_due && snapshot.error.is_none() && snapshot.view.hosts.contains_key(&self.local_host) {
                self.work(&snapshot);
                seen = snapshot;
                worked_at = Instant::now();
            }
        }
    }

    fn work(&mut self, snapshot: &ClusterSnapshot) {
        let ClusterSnapshot { view, records, .. } = snapshot;
        let warn = |name: &str, result: Result<(), Error>| {
            if let Err(error) = result {
                tracing::warn!(volume = name, "{}", error.message);
            }
        };
        for workload in records.known_workloads().filter(|workload| !workload.attached.is_empty()) {
            if *view.disk_host(&workload.state) == self.local_host && !workload.used_volumes().is_empty() {
                warn(&workload.spec.name, self.update_attached(snapshot, workload));
            }
        }
        for copy in self.dir.list_volume_copies() {
            if choose_action(&copy, records.volume(&copy.name), &self.local_host) != CopyAction::Keep {
                warn(&copy.name, self.update_copy(&copy));
            }
        }
        let users = records.volume_users();
        let is_everyone_up = view.hosts.keys().all(|host| view.is_alive(host));
        self.failed_at.retain(|_, at| at.elapsed() < RETRY_INTERVAL);
        for (name, (_, volume)) in &records.volumes {
            if volume.is_deleted {
                if is_everyone_up && view.hosts.keys().next() == Some(&self.local_host) && age(volume) > TOMBSTONE_AGE {
                    warn(name, self.remove_tombstone(volume));
                }
            } else if volume.hosts.contains(&self.local_host) {
                if self.dir.volume_image(volume).is_none() {
                    warn(name, self.unregister(name));
                }
            } else if !users.contains_key(&**name)
                && age(volume) > ADOPTION_DELAY
                && !self.failed_at.contains_key(name)
                && next_holder(view, volume) == Some(&self.local_host)
            {
                let result = self.copy_here(view, volume);
                if result.is_err() {
                    self.failed_at.insert(name.clone(), Instant::now());
                }
                warn(name, result);
            }
        }
    }

    /// Writes back the lost records of a workload's volumes. Once the workload has its backups, makes the copies from
    /// which it has started obsolete.
    fn update_attached(&mut self, snapshot: &ClusterSnapshot, workload: &WorkloadRecord) -> Result<(), Error> {
        let state = &workload.state;
        let is_settled = match snapshot.view.diagnose(state).state {
            State::Protected => true,
            State::Unprotected => state.requirements.backups == 0,
            _ => false,
        };
        let updated = |taken: &VolumeRecord, stored: Option<&VolumeRecord>| match stored {
            Some(stored) if stored.id != taken.id || stored.is_deleted || stored.serial > taken.serial => None,
            Some(stored) if stored.serial == taken.serial && stored.taken_by == taken.taken_by => {
                let serial = stored.serial.saturating_add(1);
                is_settled.then(|| VolumeRecord { serial, hosts: Vec::new(), ..stored.clone() })
            }
            _ => Some(taken.clone()),
        };
        for taken in workload.attached.iter().map(|attached| &attached.volume) {
            if updated(taken, snapshot.records.volume(&taken.name)).is_none() {
                continue;
            }
            volumes::modify(&mut self.store, &self.key, &taken.name, |_, record| {
                if let Some(updated) = updated(taken, record.as_ref()) {
                    *record = Some(updated);
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    fn update_copy(&mut self, copy: &VolumeRecord) -> Result<(), Error> {
        let mut copies = self.shared.locks.volume_copies();
        if self.dir.volume_image(copy).is_none() {
            return copies.remove(copy).map_err(disk_error);
        }
        let local_host = &self.local_host;
        let action = volumes::modify(&mut self.store, &self.key, &copy.name, |_, record| {
            let action = choose_action(copy, record.as_ref(), local_host);
            match (action, record.as_mut()) {
                (CopyAction::Register, Some(stored)) => stored.hosts.push(local_host.clone()),
                (CopyAction::RestoreRecord, stored) => {
                    let taken_by = stored.and_then(|stored| stored.taken_by.clone()).or(copy.taken_by.clone());
                    *record = Some(VolumeRecord { hosts: vec![local_host.clone()], taken_by, ..copy.clone() });
                }
                _ => {}
            }
            Ok(action)
        })?;
        match action {
            CopyAction::Delete => copies.remove(copy).map_err(disk_error)?,
            CopyAction::SetAside => {
                let directory = copies.set_aside(copy).map_err(disk_error)?;
                tracing::warn!(volume = copy.name, directory = %directory.display(), "keeping an old copy");
            }
            CopyAction::Keep | CopyAction::Register | CopyAction::RestoreRecord => {}
        }
        Ok(())
    }

    /// Removes this host from the record of a volume of which it has no current copy.
    fn unregister(&mut self, name: &str) -> Result<(), Error> {
        let _copies = self.shared.locks.volume_copies();
        volumes::modify(&mut self.store, &self.key, name, |_, record| {
            if let Some(volume) = record.as_mut().filter(|volume| self.dir.volume_image(volume).is_none()) {
                volume.hosts.retain(|host| *host != self.local_host);
            }
            Ok(())
        })
    }

    fn remove_tombstone(&mut self, tombstone: &VolumeRecord) -> Result<(), Error> {
        volumes::modify(&mut self.store, &self.key, &tombstone.name, |_, record| {
            record.take_if(|stored| stored == tombstone);
            Ok(())
        })
    }

    /// Copies a volume from another host. The next round registers the copy.
    fn copy_here(&mut self, view: &ClusterView, volume: &VolumeRecord) -> Result<(), Error> {
        if self.dir.volume_image(volume).is_some() {
            return Ok(());
        }
        let subject = format!("a copy of the volume {}", volume.name);
        self.dir.budget().map_err(disk_error)?.require(volume.content.usage.on_disk, &subject)?;
        let staging = self.dir.create_staging_dir().map_err(disk_error)?;
        let image = staging.path().join(&volume.name);
        self.dir.obtain_volume(volume, view, &self.local_host, &image)?;
        let mut copies = self.shared.locks.volume_copies();
        copies.add(volume, &image).map_err(disk_error)?;
        self.shared.notify_store_changed();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_deleted_only_if_its_own_volume_has_moved_on() {
        let host = HostName("a".into());
        let copy = VolumeRecord { id: 1, serial: 5, created_ms: 10, ..VolumeRecord::default() };
        let mut other_content = copy.clone();
        other_content.content.version.commit = Some(1);
        for (stored, expected) in [
            (copy.clone(), CopyAction::Register),
            (VolumeRecord { hosts: vec![host.clone()], ..copy.clone() }, CopyAction::Keep),
            (VolumeRecord { serial: 6, ..copy.clone() }, CopyAction::Delete),
            (VolumeRecord { serial: 4, ..copy.clone() }, CopyAction::RestoreRecord),
            (VolumeRecord { is_deleted: true, ..copy.clone() }, CopyAction::Delete),
            (VolumeRecord { id: 2, replaced_id: Some(1), ..copy.clone() }, CopyAction::Delete),
            (VolumeRecord { id: 2, serial: 9, ..copy.clone() }, CopyAction::SetAside),
            (VolumeRecord { id: 2, created_ms: 1, is_deleted: true, ..copy.clone() }, CopyAction::RestoreRecord),
            (other_content, CopyAction::SetAside),
        ] {
            assert_eq!(choose_action(&copy, Some(&stored), &host), expected, "{stored:?}");
        }
        assert_eq!(choose_action(&copy, None, &host), CopyAction::RestoreRecord);
    }
}
