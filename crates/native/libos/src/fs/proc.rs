//! The directories of processes and threads in `/proc`. `procfs` generates the text of their files.
//!
//! Source: proc(5), proc_pid(5).

use crate::abi::stat::Stat;
use crate::backend::TaskId;
use crate::context::Context;
use crate::errno::Errno;
use crate::fs::FileSystem;
use crate::fs::stat::PROC_MINOR;
use crate::fs::vfs::{S_IFLNK, anonymous_device};
use crate::ids::{container_of, global_id, local_id};
use crate::node::{NAMESPACES, Node, ProcNode, ProcessFile, Subject, is_directory, mode, named_entries, path};
use crate::task::Tasks;
use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;
use linux_raw_sys::general::{DT_DIR, DT_LNK, DT_REG};

fn parse_number(name: &[u8]) -> Option<u32> {
    core::str::from_utf8(name).ok()?.parse().ok().filter(|number: &u32| number.to_string().as_bytes() == name)
}

/// Returns the entry `number` of a directory whose entries are threads or descriptors.
fn numbered_entry(tasks: &Tasks, at: ProcNode, number: u32) -> Option<ProcNode> {
    let pid = at.pid();
    let process = tasks.process(pid)?;
    let fd = process.fds.get(number as usize).copied().flatten();
    match at {
        // The main thread's entry stays until the process is reaped.
        ProcNode::Tasks(_) => {
            let id = global_id(pid, number);
            (id == pid || process.tasks.contains(&TaskId(id))).then_some(ProcNode::Task(pid, id))
        }
        ProcNode::Fds(_) => fd.map(|_| ProcNode::Fd(pid, number)),
        _ => fd.map(|_| ProcNode::ProcessFile(Subject { pid, thread: None }, ProcessFile::FdInfo(number))),
    }
}

fn subject_of(at: ProcNode) -> Option<Subject> {
    match at {
        ProcNode::Process(pid) => Some(Subject { pid, thread: None }),
        ProcNode::Task(pid, id) => Some(Subject { pid, thread: Some(TaskId(id)) }),
        _ => None,
    }
}

/// Returns the inode number of one of a process's [`NAMESPACES`]. Containers have their own mounts and PIDs.
fn namespace_inode(pid: u32, index: usize) -> u64 {
    let (name, initial) = NAMESPACES[index];
    if matches!(name, "mnt" | "pid") { initial + 16 * container_of(pid) as u64 } else { initial }
}

impl FileSystem {
    /// Resolves `self`, `thread-self`, a PID or a thread ID in `/proc`.
    pub(crate) fn proc_process_named(&self, tasks: &Tasks, caller: u32, name: &[u8]) -> Option<ProcNode> {
        match name {
            b"self" => Some(ProcNode::SelfLink(Subject { pid: caller, thread: None })),
            b"thread-self" => Some(ProcNode::SelfLink(Subject { pid: caller, thread: tasks.current_task() })),
            _ => {
                let id = global_id(caller, parse_number(name)?);
                let thread = || tasks.task(TaskId(id)).map(|task| ProcNode::Task(task.process, id));
                tasks.process(id).map(|_| ProcNode::Process(id)).or_else(thread)
            }
        }
    }

    pub(crate) fn proc_lookup(&self, tasks: &Tasks, at: ProcNode, name: &[u8]) -> Result<Option<Node>, Errno> {
        let found = match (at, subject_of(at), name) {
            _ if !is_directory(at) => return Err(Errno::ENOTDIR),
            (ProcNode::Process(pid), _, b"..") => return Ok(self.vfs.mounts.proc_of(container_of(pid))),
            (ProcNode::Task(pid, _), _, b"..") => Some(ProcNode::Tasks(pid)),
            (_, _, b"..") => Some(ProcNode::Process(at.pid())),
            _ if !tasks.processes().contains_key(&at.pid()) => None,
            // All processes share one network stack.
            (_, Some(subject), b"net") => return Ok(self.proc_net_directory(subject.pid)),
            (ProcNode::Namespaces(pid), ..) => NAMESPACES
                .iter()
                .position(|entry| entry.0.as_bytes() == name)
                .map(|at| ProcNode::NamespaceLink(pid, at)),
            (_, Some(subject), _) => {
                named_entries(subject).find(|entry| entry.0.as_bytes() == name).map(|entry| entry.1)
            }
            (_, None, _) => {
                if !matches!(at, ProcNode::Tasks(_)) {
                    tasks.check_inspectable(at.pid())?;
                }
                parse_number(name).and_then(|number| numbered_entry(tasks, at, number))
            }
        };
        Ok(found.map(Node::Proc))
    }

    pub(crate) fn proc_net_directory(&self, pid: u32) -> Option<Node> {
        let Node::File(root, mount) = self.vfs.mounts.proc_of(container_of(pid))? else { return None };
        Some(Node::File(self.vfs.child(root, b"net")?, mount))
    }

    pub(crate) fn proc_link_target(&self, tasks: &Tasks, at: ProcNode) -> Option<Vec<u8>> {
        let process = tasks.process(at.pid())?;
        match at {
            ProcNode::SelfLink(subject) => Some(subject.directory().into_bytes()),
            ProcNode::Fd(_, fd) => Some(self.files.get(process.fds.get(fd as usize)?.as_ref()?.file)?.path.clone()),
            ProcNode::NamespaceLink(pid, index) => {
                Some(format!("{}:[{}]", NAMESPACES[index].0, namespace_inode(pid, index)).into())
            }
            ProcNode::ProcessFile(_, ProcessFile::Exe) => Some(process.program.path.clone()),
            ProcNode::ProcessFile(_, ProcessFile::Cwd) => Some(self.path_of(process.cwd)),
            ProcNode::ProcessFile(_, ProcessFile::Root) => Some(b"/".to_vec()),
            _ => None,
        }
    }

    /// Returns a directory's entries with their `DT_*` types. Of descriptors, it returns `count` from `first_fd` on.
    pub(crate) fn proc_entries(&self, tasks: &Tasks, at: ProcNode, first_fd: u64, count: usize) -> Vec<(Vec<u8>, u8)> {
        let Some(process) = tasks.process(at.pid()) else { return Vec::new() };
        let entry = |name: &str, node| {
            let kind = if is_directory(node) {
                DT_DIR
            } else if mode(node) & S_IFLNK == S_IFLNK {
                DT_LNK
            } else {
                DT_REG
            };
            (name.into(), kind as u8)
        };
        let numbers: Vec<u32> = match (at, subject_of(at)) {
            (_, Some(subject)) => {
                let net = (b"net".to_vec(), DT_DIR as u8);
                return named_entries(subject).map(|(name, node)| entry(name, node)).chain([net]).collect();
            }
            (ProcNode::Namespaces(_), _) => return NAMESPACES.map(|(name, _)| (name.into(), DT_LNK as u8)).into(),
            (ProcNode::Tasks(pid), _) => {
                process.tasks.iter().map(|id| id.0).filter(|&id| id != pid).chain([pid]).map(local_id).collect()
            }
            _ => {
                let is_open = |&fd: &u64| process.fds[fd as usize].is_some();
                (first_fd..process.fds.len() as u64).filter(is_open).take(count).map(|fd| fd as u32).collect()
            }
        };
        numbers
            .into_iter()
            .filter_map(|number| Some(entry(&number.to_string(), numbered_entry(tasks, at, number)?)))
            .collect()
    }

    pub(crate) fn proc_stat(&self, context: &Context, tasks: &Tasks, at: ProcNode) -> Stat {
        // Any inode number that identifies the node will do.
        let ino = path(at).iter().fold(1 << 40, |hash: u64, &byte| hash.wrapping_mul(31).wrapping_add(u64::from(byte)));
        let ino = if let ProcNode::Namespace(pid, index) = at { namespace_inode(pid, index) } else { ino };
        let process = tasks.process(at.pid());
        let owner = process
            .filter(|process| process.is_dumpable || subject_of(at).is_some())
            .map(|process| &process.credentials);
        let (uid, gid) = owner.map_or((0, 0), |owner| (owner.uid().effective, owner.gid().effective));
        // Programs count a process's threads by the links of its `task` directory.
        let nlink = match (at, process) {
            (ProcNode::Tasks(_), Some(process)) => 2 + process.tasks.len() as u32,
            _ => 1 + u32::from(is_directory(at)),
        };
        let started_ns = context.config.epoch_ns.saturating_add(process.map_or(0, |process| process.started_ns));
        Stat {
            dev: anonymous_device(PROC_MINOR),
            ino,
            uid,
            gid,
            mode: mode(at),
            nlink,
            times: [started_ns as i64; 3],
            ..Stat::default()
        }
    }
}
