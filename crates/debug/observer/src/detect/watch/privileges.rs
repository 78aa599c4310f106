//! Detects privilege escalation. A process without a root UID can gain one only through `execve`.

use super::super::{Finding, intrusion};
use super::{Sample, TrendDetector};
use crate::record::Record;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

#[derive(Clone, Default)]
pub(super) struct Privileges {
    /// Whether each process had a root UID when first seen. The key changes with each `execve`.
    processes: BTreeMap<(u64, u64, u64, u64), bool>,
}

fn has_root_uid(cred: &Record<'_>) -> bool {
    ["uid", "euid", "suid", "fsuid"].iter().any(|user| cred.num(user) == Some(0))
}

impl TrendDetector for Privileges {
    fn name(&self) -> &'static str {
        "intrusion"
    }

    fn detect(&mut self, now: &Sample<'_, '_>, found: &mut Vec<Finding>) {
        let kernel = now.state.kernel;
        let mut processes = BTreeMap::new();
        for task in now.state.leaders() {
            let Some(mm) = task.num("mm").filter(|mm| *mm != 0) else { continue };
            let number = |path| task.num(path).unwrap_or(0);
            let key = (number("pid"), number("start_boottime"), number("self_exec_id"), mm);
            let Some(cred) = task.follow("real_cred", "cred") else { continue };
            let was_privileged = self.processes.get(&key).copied().unwrap_or_else(|| has_root_uid(&cred));
            processes.insert(key, was_privileged);
            if !was_privileged && has_root_uid(&cred) {
                let what = format!("{} has become root without executing a program", kernel.comm(task));
                let next_step = intrusion::last_write_hint(task.addr_of("real_cred").unwrap_or(task.addr));
                found.push(
                    Finding::new("privilege-escalation", what).with_process(task.num("tgid")).next_step(next_step),
                );
            }
        }
        self.processes = processes;
    }
}
