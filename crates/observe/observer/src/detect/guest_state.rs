//! A cache of the guest structures that several detectors read.

use super::Thresholds;
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::OnceCell;
use pollux_view::GuestView;

/// The guest at one instant.
pub(crate) struct GuestState<'k> {
    pub(crate) kernel: &'k Kernel<'k>,
    pub(crate) thresholds: &'k Thresholds,
    thread_group_leaders: Vec<Record<'k>>,
    pub(crate) view: GuestView,
    modules: OnceCell<Vec<Record<'k>>>,
    tasks: OnceCell<BTreeSet<u64>>,
}

impl<'k> GuestState<'k> {
    pub(crate) fn new(kernel: &'k Kernel<'k>, thresholds: &'k Thresholds) -> Self {
        let thread_group_leaders = kernel.thread_group_leaders();
        let view = kernel.guest_view(&thread_group_leaders);
        Self { kernel, thresholds, thread_group_leaders, view, modules: OnceCell::new(), tasks: OnceCell::new() }
    }

    /// Returns the thread-group leader of each process.
    pub(crate) fn thread_group_leaders(&self) -> &[Record<'k>] {
        &self.thread_group_leaders
    }

    /// Returns the address of every thread's `task_struct`.
    pub(crate) fn tasks(&self) -> &BTreeSet<u64> {
        self.tasks.get_or_init(|| {
            let threads = self.thread_group_leaders().iter().flat_map(|leader| self.kernel.threads(leader));
            threads.map(|task| task.addr).collect()
        })
    }

    pub(crate) fn process(&self, pid: u32) -> Option<&Record<'k>> {
        self.thread_group_leaders().iter().find(|task| task.read_u64("tgid") == Some(pid.into()))
    }

    pub(crate) fn modules(&self) -> &[Record<'k>] {
        self.modules.get_or_init(|| self.kernel.module_records())
    }

    /// Returns the processes that have a listening socket.
    pub(crate) fn server_pids(&self) -> BTreeSet<u32> {
        super::sockets::listeners(&self.view).flat_map(|socket| &socket.users).map(|user| user.pid).collect()
    }

    /// Whether the guest is running, rather than booting or shutting down.
    pub(crate) fn is_system_running(&self) -> bool {
        let running = self.kernel.enumerator("system_states", "SYSTEM_RUNNING");
        let state = self.kernel.symbol("system_state").and_then(|at| self.kernel.read_u64(at));
        running.zip(state).is_none_or(|(running, state)| u64::from(running) == state & 0xffff_ffff)
    }

    /// Describes the owner of the code at `addr`, unless it is the kernel or an untainted module.
    pub(crate) fn describe_foreign_code(&self, addr: u64) -> Option<String> {
        let kernel = self.kernel;
        if kernel.is_text(addr) {
            return None;
        }
        let contains_addr =
            |module: &&Record<'_>| crate::module::memory_ranges(module).iter().any(|part| part.contains(&addr));
        match self.modules().iter().find(contains_addr) {
            Some(module) if module.read_u64("taints").unwrap_or(0) == 0 => None,
            Some(module) => Some(format!("the tainted module {}", module.read_string("name").unwrap_or_default())),
            None => Some(format!("code at {addr:#x} outside all listed modules")),
        }
    }
}
