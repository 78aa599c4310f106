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
    ["uid", "euid", "suid", "fsuid"].iter().any(|user| cred.read_u64(user) == Some(0))
}

impl TrendDetector for Privileges {
    fn name(&self) -> &'static str {
        "intrusion"
    }

    fn detect(&mut self, sample: &Sample<'_, '_>, findings: &mut Vec<Finding>) {
        let kernel = sample.state.kernel;
        let mut processes = BTreeMap::new();
        for task in sample.state.thread_group_leaders() {
            let Some(mm) = task.read_u64("mm").filter(|mm| *mm != 0) else { continue };
            let read_task_field = |path| task.read_u64(path).unwrap_or(0);
            let key = (read_task_field("pid"), read_task_field("start_boottime"), read_task_field("self_exec_id"), mm);
            let Some(cred) = task.follow("real_cred", "cred") else { continue };
            let was_privileged = self.processes.get(&key).copied().unwrap_or_else(|| has_root_uid(&cred));
            processes.insert(key, was_privileged);
            if !was_privileged && has_root_uid(&cred) {
                let message = format!("{} has become root without executing a program", kernel.comm(task));
                let next_step = intrusion::last_write_hint(task.addr_of("real_cred").unwrap_or(task.addr));
                findings.push(
                    Finding::new("privilege-escalation", message)
                        .with_process(task.read_u64("tgid"))
                        .suggest_command(next_step),
                );
            }
        }
        self.processes = processes;
    }
}
