//! Resource limits.
//!
//! Source: getrlimit(2).

use crate::abi::{Errno, abi_structs};
use crate::container::ResourceLimit;
use crate::task::signal::MAX_QUEUED_SIGNALS;
use linux_raw_sys::general::{
    RLIM_NLIMITS, RLIMIT_CORE, RLIMIT_MEMLOCK, RLIMIT_MSGQUEUE, RLIMIT_NICE, RLIMIT_NOFILE, RLIMIT_NPROC,
    RLIMIT_RTPRIO, RLIMIT_SIGPENDING, RLIMIT_STACK, rlimit64,
};
use serde::{Deserialize, Serialize};

pub(crate) const UNLIMITED: u64 = u64::MAX;
/// The most descriptors of a process (`fs.nr_open`).
pub(crate) const MAX_FDS: u64 = 1 << 20;
/// The most threads of a machine (`kernel.threads-max`).
pub(crate) const MAX_TASKS: u64 = 32 << 10;
/// Linux's defaults, with Docker's for descriptors, as resource, soft limit and hard limit.
const DEFAULTS: [(u32, u64, u64); 9] = [
    (RLIMIT_STACK, 8 << 20, UNLIMITED),
    (RLIMIT_CORE, 0, UNLIMITED),
    (RLIMIT_NPROC, MAX_TASKS, MAX_TASKS),
    (RLIMIT_NOFILE, MAX_FDS, MAX_FDS),
    (RLIMIT_MEMLOCK, 8 << 20, 8 << 20),
    (RLIMIT_SIGPENDING, MAX_QUEUED_SIGNALS / 4, MAX_QUEUED_SIGNALS / 4),
    (RLIMIT_MSGQUEUE, 819_200, 819_200),
    (RLIMIT_NICE, 0, 0),
    (RLIMIT_RTPRIO, 0, 0),
];

abi_structs! {
    #[derive(Serialize, Deserialize)]
    struct Limit = rlimit64 {
        soft: u64,
        hard: u64,
    }
}

/// The limits of a process, by `RLIMIT_*` number.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Limits([Limit; RLIM_NLIMITS as usize]);

impl Default for Limits {
    fn default() -> Self {
        let mut limits = [Limit { soft: UNLIMITED, hard: UNLIMITED }; RLIM_NLIMITS as usize];
        for (resource, soft, hard) in DEFAULTS {
            limits[resource as usize] = Limit { soft, hard };
        }
        Self(limits)
    }
}

impl Limits {
    /// Returns the defaults, with the limits of a container.
    pub(crate) fn with(configured: &[ResourceLimit]) -> Self {
        let mut limits = Self::default();
        for &ResourceLimit { resource, soft, hard } in configured {
            let hard = if resource == RLIMIT_NOFILE { hard.min(MAX_FDS) } else { hard };
            if let Some(limit) = limits.0.get_mut(resource as usize) {
                *limit = Limit { soft: soft.min(hard), hard };
            }
        }
        limits
    }

    /// An unknown resource has the limit 0.
    pub(crate) fn get(&self, resource: u32) -> Limit {
        self.0.get(resource as usize).copied().unwrap_or_default()
    }

    pub(crate) fn soft(&self, resource: u32) -> u64 {
        self.get(resource).soft
    }

    /// Fails with `EINVAL` if the soft limit exceeds the hard one, and with `EPERM` if the hard limit is too high.
    pub(crate) fn set(&mut self, resource: u32, new: Limit, may_raise: bool) -> Result<(), Errno> {
        if new.soft > new.hard {
            return Err(Errno::EINVAL);
        }
        let limit = self.0.get_mut(resource as usize).ok_or(Errno::EINVAL)?;
        if (new.hard > limit.hard && !may_raise) || (resource == RLIMIT_NOFILE && new.hard > MAX_FDS) {
            return Err(Errno::EPERM);
        }
        *limit = new;
        Ok(())
    }
}
