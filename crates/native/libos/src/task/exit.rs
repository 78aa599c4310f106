//! What the exit of a process means for its parent, its children and its process group.
//!
//! Source: _exit(2), wait(2).

use crate::backend::TaskId;
use crate::context::Context;
use crate::ids::{container_of, first_pid};
use crate::task::Tasks;
use crate::task::process::ChildEvent;
use crate::task::signal::{self, SIG_IGN, SIGCHLD, SIGCONT, SIGHUP, SigInfo};
use crate::wait_queue::WaitKey;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use linux_raw_sys::general::SA_NOCLDWAIT;

impl Tasks {
    /// Signals the parent of a zombie, and reaps the zombie if the parent does not wait for its children.
    pub(crate) fn notify_parent(&mut self, context: &mut Context, pid: u32, status: i32) {
        let Some(child) = self.processes.get(&pid) else { return };
        let parent = child.parent;
        let info = ChildEvent::Exited(status).info(child.exit_signal, child);
        let action = self.processes.get(&parent).map(|parent| parent.action(SIGCHLD)).unwrap_or_default();
        let is_ignored = info.signal == SIGCHLD && action.handler == SIG_IGN;
        if is_ignored || (info.signal == SIGCHLD && action.has_flag(SA_NOCLDWAIT)) {
            self.processes.remove(&pid);
        }
        if signal::bit(info.signal) != 0 && !is_ignored {
            self.send_to_process(context, parent, info);
        }
        context.wake_all(WaitKey::Child(parent));
    }

    pub(crate) fn reparent_children(&mut self, context: &mut Context, pid: u32) {
        let Some(exited) = self.processes.get(&pid) else { return };
        let mut ancestors = core::iter::successors(Some(exited), |process| self.processes.get(&process.parent));
        let reaper = ancestors.find(|process| process.is_subreaper && process.exit_status.is_none());
        let container = container_of(pid);
        let first = self.processes.get(&first_pid(container)).filter(|first| first.exit_status.is_none());
        let first = if first.is_some() && context.config.containers[container].reaps_orphans { None } else { first };
        let reaper = reaper.or(first).map_or(0, |process| process.id);
        // The groups for which the process may have been the last link to the rest of their session.
        let is_link = self.processes.get(&exited.parent).is_some_and(|parent| parent.group != exited.group);
        let own_group = exited.group;
        let mut groups = BTreeSet::from_iter(is_link.then_some(exited.group));
        let children = self.processes.children_of(pid).map(|child| child.id);
        for id in children.collect::<Vec<_>>() {
            self.processes.set_parent(id, reaper);
            let Some(child) = self.processes.get_mut(&id) else { continue };
            child.is_orphan = true;
            child.parent_thread = TaskId(reaper);
            child.exit_signal = SIGCHLD;
            groups.extend((child.group != own_group).then_some(child.group));
            match (child.exit_status, child.parent_death_signal) {
                (Some(_), _) if reaper == 0 => _ = self.processes.remove(&id),
                (Some(status), _) => self.notify_parent(context, id, status),
                (None, signal @ 1..) => _ = self.send_to_process(context, id, SigInfo::kernel(signal)),
                _ => {}
            }
        }
        for group in groups {
            let is_stopped = self.processes.members_of(group).any(|member| member.is_stopped);
            if is_stopped && self.is_orphaned_group(group) {
                self.send_to_group(context, group, SIGHUP);
                self.send_to_group(context, group, SIGCONT);
            }
        }
    }

    /// Marks a child's event as reported, and reaps the child if it has exited.
    pub(crate) fn consume_child_event(&mut self, pid: u32) {
        let Some(child) = self.processes.get_mut(&pid) else { return };
        child.unreported = None;
        if child.exit_status.is_some()
            && let Some(child) = self.processes.remove(&pid)
            && let Some(parent) = self.processes.get_mut(&child.parent)
        {
            parent.children_usage.add(child.usage);
            parent.children_usage.add(child.children_usage);
        }
    }
}
