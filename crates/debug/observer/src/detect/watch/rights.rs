//! A process that has become root without a call that can do that: none can, for who was never root, but a new program.

use super::super::{Finding, intrusion};
use super::{Follower, Now};
use crate::record::Record;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

#[derive(Clone, Default)]
pub(super) struct Rights {
    /// By process, the instant at which it began, and its program: whether it could be root, as long as it has had that.
    processes: BTreeMap<(u64, u64, u64, u64), bool>,
}

fn could_be_root(cred: &Record<'_>) -> bool {
    ["uid", "euid", "suid", "fsuid"].iter().any(|user| cred.num(user) == Some(0))
}

impl Follower for Rights {
    fn name(&self) -> &'static str {
        "intrusion"
    }

    fn look(&mut self, now: &Now<'_, '_>, found: &mut Vec<Finding>) {
        let kernel = now.sight.kernel;
        let mut processes = BTreeMap::new();
        for task in now.sight.leaders() {
            let Some(mm) = task.num("mm").filter(|mm| *mm != 0) else { continue };
            let number = |path| task.num(path).unwrap_or(0);
            let key = (number("pid"), number("start_boottime"), number("self_exec_id"), mm);
            let Some(cred) = task.follow("real_cred", "cred") else { continue };
            let could = self.processes.get(&key).copied().unwrap_or_else(|| could_be_root(&cred));
            processes.insert(key, could);
            if !could && could_be_root(&cred) {
                let what = format!("{} has become root, and could not", kernel.comm(task));
                let closer = intrusion::who_wrote(task.addr_of("real_cred").unwrap_or(task.addr));
                found.push(Finding::of("raised-rights", what).process(task.num("tgid")).closer(closer));
            }
        }
        self.processes = processes;
    }
}
