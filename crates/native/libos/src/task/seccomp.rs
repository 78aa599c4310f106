//! A thread's seccomp mode and filters. They pass to new threads and programs, and can only become stricter.
//!
//! Source: seccomp(2); Linux, `Documentation/userspace-api/seccomp_filter.rst`.

use crate::abi::{Errno, abi_structs};
use crate::task::bpf::Program;
use alloc::sync::Arc;
use linux_raw_sys::ptrace::{
    SECCOMP_MODE_DISABLED, SECCOMP_MODE_FILTER, SECCOMP_MODE_STRICT, SECCOMP_RET_ACTION_FULL, SECCOMP_RET_ALLOW,
    SECCOMP_RET_DATA, seccomp_data,
};
use serde::{Deserialize, Serialize};
use zerocopy::transmute;

/// The most instructions in all filters of a thread. Each earlier filter counts [`FILTER_OVERHEAD`] more.
const MAX_FILTER_INSTRUCTIONS: usize = 32768;
const FILTER_OVERHEAD: usize = 4;

abi_structs! {
    /// What a filter learns about a syscall.
    struct SyscallData = seccomp_data {
        number: u32,
        architecture: u32,
        /// The address after the syscall instruction.
        pc: u64,
        args: [u64; 6],
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Filter {
    /// The number of the syscall, counted from the start, that has installed it. It identifies the filter.
    pub(crate) serial: u64,
    pub(crate) program: Program,
    /// `SECCOMP_FILTER_FLAG_LOG`.
    pub(crate) logs: bool,
}

/// The result of a thread's filters.
#[derive(Clone, Copy)]
pub(crate) struct Verdict {
    /// A `SECCOMP_RET_*` action, or any other value that a filter has returned.
    pub(crate) action: u32,
    pub(crate) data: u16,
    /// The filter that has decided was installed with `SECCOMP_FILTER_FLAG_LOG`.
    pub(crate) logs: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) enum Seccomp {
    #[default]
    Disabled,
    Strict,
    /// Oldest first.
    Filters(Arc<[Arc<Filter>]>),
}

impl Seccomp {
    /// Returns the `SECCOMP_MODE_*` number.
    pub(crate) fn mode(&self) -> u32 {
        match self {
            Self::Disabled => SECCOMP_MODE_DISABLED,
            Self::Strict => SECCOMP_MODE_STRICT,
            Self::Filters(_) => SECCOMP_MODE_FILTER,
        }
    }

    pub(crate) fn filters(&self) -> &[Arc<Filter>] {
        if let Self::Filters(filters) = self { filters } else { &[] }
    }

    /// Returns the state with one more filter. Fails with `ENOMEM` if the filters would be too long together.
    pub(crate) fn with_filter(&self, filter: Filter) -> Result<Self, Errno> {
        let earlier: usize = self.filters().iter().map(|it| it.program.len() + FILTER_OVERHEAD).sum();
        if earlier + filter.program.len() > MAX_FILTER_INSTRUCTIONS {
            return Err(Errno::ENOMEM);
        }
        Ok(Self::Filters(self.filters().iter().cloned().chain([Arc::new(filter)]).collect()))
    }

    /// Returns whether `other` has resulted from this state by adding any number of filters.
    pub(crate) fn is_ancestor_of(&self, other: &Self) -> bool {
        match self.filters() {
            [] => !matches!(self, Self::Strict),
            [older @ .., newest] => other.filters().get(older.len()).is_some_and(|it| it.serial == newest.serial),
        }
    }

    /// Runs all filters. The strictest action wins, and among equal actions that of the newest filter.
    pub(crate) fn evaluate(&self, syscall: SyscallData) -> Verdict {
        let input = transmute!(syscall);
        let mut verdict = Verdict { action: SECCOMP_RET_ALLOW, data: 0, logs: false };
        for filter in self.filters().iter().rev() {
            let result = filter.program.run(&input);
            let action = result & SECCOMP_RET_ACTION_FULL;
            if action.cast_signed() < verdict.action.cast_signed() {
                verdict = Verdict { action, data: (result & SECCOMP_RET_DATA) as u16, logs: filter.logs };
            }
        }
        verdict
    }
}
