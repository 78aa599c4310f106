//! What several detectors look at, read once.

use super::Thresholds;
use crate::kernel::Kernel;
use crate::record::Record;
use crate::socket::Socket;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::OnceCell;

/// One instant of a guest.
pub(crate) struct Sight<'k> {
    pub(crate) kernel: &'k Kernel<'k>,
    pub(crate) thresholds: &'k Thresholds,
    leaders: OnceCell<Vec<Record<'k>>>,
    sockets: OnceCell<Vec<Socket>>,
    modules: OnceCell<Vec<Record<'k>>>,
    tasks: OnceCell<BTreeSet<u64>>,
}

impl<'k> Sight<'k> {
    pub(crate) fn new(kernel: &'k Kernel<'k>, thresholds: &'k Thresholds) -> Self {
        let (leaders, sockets, modules) = (OnceCell::new(), OnceCell::new(), OnceCell::new());
        Self { kernel, thresholds, leaders, sockets, modules, tasks: OnceCell::new() }
    }

    /// The first thread of each process.
    pub(crate) fn leaders(&self) -> &[Record<'k>] {
        self.leaders.get_or_init(|| self.kernel.leaders())
    }

    /// Where every thread's `task_struct` is.
    pub(crate) fn tasks(&self) -> &BTreeSet<u64> {
        self.tasks.get_or_init(|| {
            let threads = self.leaders().iter().flat_map(|leader| self.kernel.threads(leader));
            threads.map(|task| task.addr).collect()
        })
    }

    /// A process by its number.
    pub(crate) fn process(&self, pid: u32) -> Option<&Record<'k>> {
        self.leaders().iter().find(|task| task.num("tgid") == Some(pid.into()))
    }

    pub(crate) fn sockets(&self) -> &[Socket] {
        self.sockets.get_or_init(|| self.kernel.sockets())
    }

    pub(crate) fn modules(&self) -> &[Record<'k>] {
        self.modules.get_or_init(|| self.kernel.module_records())
    }

    /// Sockets that take connections.
    pub(crate) fn listening(&self) -> impl Iterator<Item = &Socket> {
        self.sockets().iter().filter(|socket| socket.state == "LISTEN" && !socket.users.is_empty())
    }

    /// The processes that others talk to.
    pub(crate) fn serving(&self) -> BTreeSet<u32> {
        self.listening().flat_map(|socket| &socket.users).map(|user| user.pid).collect()
    }

    /// Whether the guest is up, and not on its way there or down.
    pub(crate) fn is_up(&self) -> bool {
        let running = self.kernel.enumerator("system_states", "SYSTEM_RUNNING");
        let state = self.kernel.symbol("system_state").and_then(|at| self.kernel.word(at));
        running.zip(state).is_none_or(|(running, state)| u64::from(running) == state & 0xffff_ffff)
    }

    /// Whose code an address is in, if it is none that came with the kernel.
    pub(crate) fn stranger(&self, addr: u64) -> Option<String> {
        let kernel = self.kernel;
        if kernel.is_text(addr) {
            return None;
        }
        let is_in =
            |module: &&Record<'_>| crate::module::parts(module).iter().any(|part| part.contains(&addr));
        match self.modules().iter().find(is_in) {
            Some(module) if module.num("taints").unwrap_or(0) == 0 => None,
            Some(module) => Some(format!(
                "{}, a module that did not come with the kernel",
                module.text("name").unwrap_or_default()
            )),
            None => Some(format!("{addr:#x}, which no listed module has")),
        }
    }
}
