//! All processes, with indexes by parent, process group, session and program.
//!
//! Invariant: the indexes match those fields of each process, which therefore change only through this table.

use crate::id_map::IdMap;
use crate::ids::Ino;
use crate::task::process::{Process, ProgramInfo};
use alloc::collections::BTreeSet;
use serde::{Deserialize, Serialize};

/// The PIDs that have each key.
#[derive(Default, Serialize, Deserialize)]
struct Index(BTreeSet<(u64, u32)>);

impl Index {
    fn insert(&mut self, key: impl Into<u64>, pid: u32) {
        self.0.insert((key.into(), pid));
    }

    fn remove(&mut self, key: impl Into<u64>, pid: u32) {
        let was_present = self.0.remove(&(key.into(), pid));
        assert!(was_present, "an indexed field of process {pid} has changed outside the table");
    }

    fn pids(&self, key: u64) -> impl Iterator<Item = u32> {
        self.0.range((key, 0)..=(key, u32::MAX)).map(|&(_, pid)| pid)
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ProcessTable {
    by_pid: IdMap<u32, Process>,
    by_parent: Index,
    by_group: Index,
    by_session: Index,
    by_program: Index,
}

impl core::ops::Deref for ProcessTable {
    type Target = IdMap<u32, Process>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.by_pid
    }
}

impl ProcessTable {
    #[inline]
    pub(crate) fn get_mut(&mut self, pid: &u32) -> Option<&mut Process> {
        self.by_pid.get_mut(pid)
    }

    /// Adds a process, which replaces one with the same PID.
    pub(crate) fn insert(&mut self, process: Process) {
        let pid = process.id;
        self.remove(&pid);
        self.by_parent.insert(process.parent, pid);
        self.by_group.insert(process.group, pid);
        self.by_session.insert(process.session, pid);
        if let Some(ino) = process.program.ino {
            self.by_program.insert(ino, pid);
        }
        self.by_pid.insert(pid, process);
    }

    pub(crate) fn remove(&mut self, pid: &u32) -> Option<Process> {
        let process = self.by_pid.remove(pid)?;
        self.by_parent.remove(process.parent, *pid);
        self.by_group.remove(process.group, *pid);
        self.by_session.remove(process.session, *pid);
        if let Some(ino) = process.program.ino {
            self.by_program.remove(ino, *pid);
        }
        Some(process)
    }

    pub(crate) fn set_parent(&mut self, pid: u32, parent: u32) {
        let Some(process) = self.by_pid.get_mut(&pid) else { return };
        self.by_parent.remove(process.parent, pid);
        self.by_parent.insert(parent, pid);
        process.parent = parent;
    }

    pub(crate) fn set_group(&mut self, pid: u32, group: u32) {
        let Some(process) = self.by_pid.get_mut(&pid) else { return };
        self.by_group.remove(process.group, pid);
        self.by_group.insert(group, pid);
        process.group = group;
    }

    /// Makes a process the leader of a new session and of its first group.
    pub(crate) fn start_session(&mut self, pid: u32) {
        self.set_group(pid, pid);
        let Some(process) = self.by_pid.get_mut(&pid) else { return };
        self.by_session.remove(process.session, pid);
        self.by_session.insert(pid, pid);
        process.session = pid;
    }

    pub(crate) fn set_program(&mut self, pid: u32, program: ProgramInfo) {
        let Some(process) = self.by_pid.get_mut(&pid) else { return };
        if let Some(ino) = process.program.ino {
            self.by_program.remove(ino, pid);
        }
        if let Some(ino) = program.ino {
            self.by_program.insert(ino, pid);
        }
        process.program = program;
    }

    fn find<'a>(&'a self, index: &'a Index, key: u64) -> impl Iterator<Item = &'a Process> {
        index.pids(key).map(|pid| self.by_pid.get(&pid).expect("an indexed process exists"))
    }

    /// Returns the children of a process, in the order of their PIDs.
    pub(crate) fn children_of(&self, parent: u32) -> impl Iterator<Item = &Process> {
        self.find(&self.by_parent, parent.into())
    }

    /// Returns the members of a process group, in the order of their PIDs.
    pub(crate) fn members_of(&self, group: u32) -> impl Iterator<Item = &Process> {
        self.find(&self.by_group, group.into())
    }

    /// Returns whether a process, a process group or a session has this ID.
    pub(crate) fn uses_id(&self, id: u32) -> bool {
        let is_in = |index: &Index| index.pids(id.into()).next().is_some();
        self.by_pid.contains_key(&id) || is_in(&self.by_group) || is_in(&self.by_session)
    }

    /// Returns whether a process runs this file as its program.
    pub(crate) fn is_executing(&self, ino: Ino) -> bool {
        self.find(&self.by_program, ino).any(|process| process.exit_status.is_none())
    }
}
