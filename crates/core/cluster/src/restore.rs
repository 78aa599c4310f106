//! Decides whether the store is older than what a host knows of it.
//!
//! A restore from a backup and a forced move leave the same state: a store that lacks recent writes. [`StoreEvidence::age`]
//! recognises both, and the host then writes back what it knows. A claim that the store lacks is written back by its
//! replica ([`crate::Step::RestoreClaim`]).
//!
//! A host's own report shows a restore only if the host has written one since the backup. But a volume at rest is
//! written only after a change of its record or of its workload's, and every host reads those ([`SeenRecords`]).
//!
//! Invariant: a host that has read such a change recognises every store that has the record from before it.

use crate::desired::{WorkloadName, WorkloadState};
use crate::numbers::RecordId;
use crate::volumes::VolumeRecord;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// What a host has compared with the store. The caller reads an older record a second time, because a listing may be stale.
#[derive(Clone, Copy, Debug)]
pub struct StoreEvidence {
    /// The sequence number of the host's last report that the store has confirmed.
    pub written_sequence: u64,
    /// That of its report in the store; 0 if there is none.
    pub stored_sequence: u64,
    /// See [`SeenRecords::older_than`].
    pub has_older_record: bool,
    /// The store lacks a member, or an operator's change of a workload, that the host has saved.
    pub lacks_saved_record: bool,
}

/// How a store differs from what a host knows. Each variant needs the repairs of the previous one too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum StoreAge {
    Current,
    /// Single records were changed outside the cluster. The host writes its own copies back.
    Altered,
    /// The store is from before a change of a volume. Volumes at rest wait until all hosts have reported.
    BeforeVolumeChange,
    /// The store is from before this host's last report, and may lack a run. Its disks wait for all hosts too.
    BeforeReport,
}

impl StoreEvidence {
    #[must_use]
    pub fn age(&self) -> StoreAge {
        if self.stored_sequence < self.written_sequence {
            StoreAge::BeforeReport
        } else if self.has_older_record {
            StoreAge::BeforeVolumeChange
        } else if self.lacks_saved_record {
            StoreAge::Altered
        } else {
            StoreAge::Current
        }
    }
}

/// The `changed_ms` of each volume, and of each workload with a volume. A host keeps it on its disk.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SeenRecords {
    volumes: BTreeMap<String, u64>,
    workloads: BTreeMap<WorkloadName, SeenWorkload>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct SeenWorkload {
    record_id: RecordId,
    changed_ms: u64,
}

/// Identifies a record in the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecordName {
    Volume(String),
    Workload(WorkloadName),
}

impl SeenRecords {
    /// Adds the record of `volume`, or replaces it.
    pub fn set_volume(&mut self, volume: &VolumeRecord) {
        self.volumes.insert(volume.name.clone(), volume.changed_ms);
    }

    /// Adds or replaces the record of `workload`, if that has a volume.
    pub fn set_workload(&mut self, workload: &WorkloadState) {
        if !workload.requirements.volumes.is_empty() {
            let seen =
                SeenWorkload { record_id: workload.requirements.record_id, changed_ms: workload.requested.changed_ms };
            self.workloads.insert(workload.name.clone(), seen);
        }
    }

    /// Returns the records that are older than they were in the `earlier` reading. One that is gone may have been deleted.
    #[must_use]
    pub fn older_than(&self, earlier: &Self) -> Vec<RecordName> {
        let mut older = Vec::new();
        for (name, changed_ms) in &self.volumes {
            if earlier.volumes.get(name).is_some_and(|earlier_ms| earlier_ms > changed_ms) {
                older.push(RecordName::Volume(name.clone()));
            }
        }
        for (name, current) in &self.workloads {
            let Some(seen) = earlier.workloads.get(name) else { continue };
            // The times of two workloads with one name may come from different clocks.
            if seen.record_id == current.record_id && seen.changed_ms > current.changed_ms {
                older.push(RecordName::Workload(name.clone()));
            }
        }
        older
    }
}
