//! Gives the library OS what it needs to serve an observer's query.

use super::Core;
use super::preempt::Detached;
use crate::counter::Counters;
use crate::platform::Platform;
use crate::sys::memory::{HIGH_STUBS, LOW_STUBS};
use pollux_libos::{AddressSpaceId, Backend, QueryHost, Regs, TaskId};
use std::collections::BTreeMap;

const SYSCALL_BYTES: u64 = 2;

struct Host<'a> {
    platform: &'a mut Platform,
    counters: &'a Counters,
    running: BTreeMap<TaskId, Regs>,
    detached: &'a BTreeMap<TaskId, Detached>,
}

pub(super) fn is_in_stub(pc: u64) -> bool {
    LOW_STUBS.contains(&pc) || HIGH_STUBS.contains(&pc)
}

/// A thread in a stub appears after its last syscall, because the guest's files do not describe stubs.
pub(super) fn visible_pc(regs: &Regs, counters: &Counters) -> u64 {
    let pc = counters.original_pc(regs.pc);
    if is_in_stub(pc) { regs.restart_pc.wrapping_add(SYSCALL_BYTES) } else { pc }
}

impl QueryHost for Host<'_> {
    fn backend(&mut self) -> &mut dyn Backend {
        self.platform
    }

    fn steps(&self) -> u64 {
        self.platform.steps.0
    }

    fn resident_bytes(&self, space: AddressSpaceId) -> u64 {
        self.platform.resident_bytes(space)
    }

    fn registers(&self, task: TaskId, saved: Regs) -> Regs {
        let running = self.running.get(&task).copied();
        let regs = self.detached.get(&task).map(|thread| thread.regs).or(running).unwrap_or(saved);
        Regs { pc: visible_pc(&regs, self.counters), ..regs }
    }
}

impl Core {
    /// See [`pollux_libos::Libos::query`].
    pub(crate) fn query(&mut self, query: &[u8], used_bytes: u64) -> Vec<u8> {
        let running = self.running_registers();
        let Self { os, platform, counters, detached, .. } = self;
        os.query(query, used_bytes, &mut Host { platform, counters, running, detached })
    }
}
