//! The parts of the state directory that several threads of the daemon change. Each mutex owns the handle through which
//! its part is changed.
//!
//! Lock order:
//!
//! ```text
//!  idle_volumes
//!    space
//!      volume_copies
//!        directories
//! ```
//!
//! The holder of `idle_volumes` or `space` may wait for the reconcile loop, so that loop takes neither.

use crate::host::config::HostDir;
use crate::host::files::{IdleVolumes, WorkloadDirectories};
use crate::host::space::SpaceAccount;
use crate::host::volume_copies::VolumeCopies;
use std::sync::{Mutex, MutexGuard, PoisonError};

#[derive(Debug)]
pub(crate) struct HostLocks {
    idle_volumes: Mutex<IdleVolumes>,
    space: Mutex<SpaceAccount>,
    directories: Mutex<WorkloadDirectories>,
    volume_copies: Mutex<VolumeCopies>,
}

impl HostLocks {
    pub(crate) fn new(dir: &HostDir) -> Self {
        Self {
            idle_volumes: Mutex::new(IdleVolumes { dir: dir.clone() }),
            space: Mutex::new(SpaceAccount { dir: dir.clone() }),
            directories: Mutex::new(WorkloadDirectories { dir: dir.clone() }),
            volume_copies: Mutex::new(VolumeCopies::new(dir.clone())),
        }
    }

    pub(crate) fn idle_volumes(&self) -> MutexGuard<'_, IdleVolumes> {
        self.idle_volumes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Held from the check of the budget until the store has the promise.
    pub(crate) fn space(&self) -> MutexGuard<'_, SpaceAccount> {
        self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn directories(&self) -> MutexGuard<'_, WorkloadDirectories> {
        self.directories.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Held while a copy and the store's record may disagree, so that no other thread takes that for a restored store.
    pub(crate) fn volume_copies(&self) -> MutexGuard<'_, VolumeCopies> {
        self.volume_copies.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
