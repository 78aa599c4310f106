//! The parts of the state directory that several threads of the daemon change. Each mutex owns the handle through which
//! its part is changed.
//!
//! Lock order:
//!
//! ```text
//!  idle_volumes
//!    creation
//!      volume_copies
//!        directories
//! ```
//!
//! The holder of `idle_volumes` or `creation` may wait for the reconcile loop, so that loop takes neither.

use crate::host::config::HostDir;
use crate::host::files::{IdleVolumes, WorkloadDirectories};
use crate::host::volume_copies::VolumeCopies;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The right to create a directory for a workload that the store does not have yet.
#[derive(Debug)]
pub(crate) struct WorkloadCreation;

#[derive(Debug)]
pub(crate) struct HostLocks {
    idle_volumes: Mutex<IdleVolumes>,
    creation: Mutex<WorkloadCreation>,
    directories: Mutex<WorkloadDirectories>,
    volume_copies: Mutex<VolumeCopies>,
}

impl HostLocks {
    pub(crate) fn new(dir: &HostDir) -> Self {
        Self {
            idle_volumes: Mutex::new(IdleVolumes { dir: dir.clone() }),
            creation: Mutex::new(WorkloadCreation),
            directories: Mutex::new(WorkloadDirectories { dir: dir.clone() }),
            volume_copies: Mutex::new(VolumeCopies::new(dir.clone())),
        }
    }

    pub(crate) fn idle_volumes(&self) -> MutexGuard<'_, IdleVolumes> {
        self.idle_volumes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Held from the check of a new workload's name until the store has its record.
    pub(crate) fn creation(&self) -> MutexGuard<'_, WorkloadCreation> {
        self.creation.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn directories(&self) -> MutexGuard<'_, WorkloadDirectories> {
        self.directories.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Held while a copy and the store's record may disagree, so that no other thread takes that for a restored store.
    pub(crate) fn volume_copies(&self) -> MutexGuard<'_, VolumeCopies> {
        self.volume_copies.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
