//! What a path leads to, and the names and modes of the nodes of `/proc`. `procfs` supplies their content.
//!
//! Source: proc(5), proc_pid(5).

use crate::backend::TaskId;
use crate::ids::{FileId, Ino, local_id};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use linux_raw_sys::general::{S_IFDIR, S_IFLNK, S_IFREG};
use serde::{Deserialize, Serialize};

/// A process, or one of its threads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Subject {
    pub(crate) pid: u32,
    pub(crate) thread: Option<TaskId>,
}

/// A node under `/proc/PID`, or a link to one. A number is a global PID, followed by a global thread ID or a descriptor.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum ProcNode {
    /// `/proc/self` or `/proc/thread-self`.
    SelfLink(Subject),
    Process(u32),
    Tasks(u32),
    Task(u32, u32),
    Fds(u32),
    Fd(u32, u32),
    FdInfos(u32),
    Namespaces(u32),
    /// A link in `ns`, with an index into [`NAMESPACES`].
    NamespaceLink(u32, usize),
    /// The file that such a link leads to.
    Namespace(u32, usize),
    ProcessFile(Subject, ProcessFile),
}

impl ProcNode {
    pub(crate) fn pid(self) -> u32 {
        match self {
            Self::SelfLink(subject) | Self::ProcessFile(subject, _) => subject.pid,
            Self::Process(pid) | Self::Tasks(pid) | Self::Fds(pid) | Self::FdInfos(pid) | Self::Namespaces(pid) => pid,
            Self::Task(pid, _) | Self::Fd(pid, _) | Self::NamespaceLink(pid, _) | Self::Namespace(pid, _) => pid,
        }
    }
}

impl Subject {
    /// Returns the directory relative to `/proc`.
    pub(crate) fn directory(self) -> String {
        let pid = local_id(self.pid);
        self.thread.map_or_else(|| pid.to_string(), |thread| format!("{pid}/task/{}", local_id(thread.0)))
    }
}

/// A file in the directory of a process or a thread.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum ProcessFile {
    Auxv,
    Cgroup,
    Children,
    CommandLine,
    Comm,
    CoredumpFilter,
    Cpuset,
    Cwd,
    Environment,
    Exe,
    FdInfo(u32),
    UserIdMap,
    GroupIdMap,
    Io,
    Limits,
    Maps,
    Memory,
    MountInfo,
    Mounts,
    OomScoreAdj,
    Root,
    Smaps,
    SmapsRollup,
    Stat,
    Statm,
    Status,
    TimerSlack,
}

const PROCESS_FILES: [(&str, ProcessFile); 26] = [
    ("auxv", ProcessFile::Auxv),
    ("cgroup", ProcessFile::Cgroup),
    ("children", ProcessFile::Children),
    ("cmdline", ProcessFile::CommandLine),
    ("comm", ProcessFile::Comm),
    ("coredump_filter", ProcessFile::CoredumpFilter),
    ("cpuset", ProcessFile::Cpuset),
    ("cwd", ProcessFile::Cwd),
    ("environ", ProcessFile::Environment),
    ("exe", ProcessFile::Exe),
    ("gid_map", ProcessFile::GroupIdMap),
    ("io", ProcessFile::Io),
    ("limits", ProcessFile::Limits),
    ("maps", ProcessFile::Maps),
    ("mem", ProcessFile::Memory),
    ("mountinfo", ProcessFile::MountInfo),
    ("mounts", ProcessFile::Mounts),
    ("oom_score_adj", ProcessFile::OomScoreAdj),
    ("root", ProcessFile::Root),
    ("smaps", ProcessFile::Smaps),
    ("smaps_rollup", ProcessFile::SmapsRollup),
    ("stat", ProcessFile::Stat),
    ("statm", ProcessFile::Statm),
    ("status", ProcessFile::Status),
    ("timerslack_ns", ProcessFile::TimerSlack),
    ("uid_map", ProcessFile::UserIdMap),
];

/// The namespaces of every process, with the inode numbers that Linux gives its initial ones.
pub(crate) const NAMESPACES: [(&str, u64); 8] = [
    ("cgroup", 0xefff_fffb),
    ("ipc", 0xefff_ffff),
    ("mnt", 0xefff_fff8),
    ("net", 0xefff_fff9),
    ("pid", 0xefff_fffc),
    ("time", 0xefff_fffa),
    ("user", 0xefff_fffd),
    ("uts", 0xefff_fffe),
];

/// Returns the entries of a directory of a process or a thread.
pub(crate) fn named_entries(subject: Subject) -> impl Iterator<Item = (&'static str, ProcNode)> {
    let pid = subject.pid;
    let directories =
        [("fd", ProcNode::Fds(pid)), ("fdinfo", ProcNode::FdInfos(pid)), ("ns", ProcNode::Namespaces(pid))];
    let tasks = subject.thread.is_none().then_some(("task", ProcNode::Tasks(pid)));
    let files = PROCESS_FILES.into_iter().map(move |(name, file)| (name, ProcNode::ProcessFile(subject, file)));
    files.chain(directories).chain(tasks)
}

pub(crate) fn is_directory(at: ProcNode) -> bool {
    mode(at) & linux_raw_sys::general::S_IFMT == S_IFDIR
}

pub(crate) fn mode(at: ProcNode) -> u32 {
    match at {
        ProcNode::Process(_) | ProcNode::Tasks(_) | ProcNode::Task(..) | ProcNode::FdInfos(_) => S_IFDIR | 0o555,
        ProcNode::Namespaces(_) => S_IFDIR | 0o511,
        ProcNode::Fds(_) => S_IFDIR | 0o500,
        ProcNode::SelfLink(_) | ProcNode::Fd(..) | ProcNode::NamespaceLink(..) => S_IFLNK | 0o777,
        ProcNode::ProcessFile(_, ProcessFile::Cwd | ProcessFile::Exe | ProcessFile::Root) => S_IFLNK | 0o777,
        ProcNode::ProcessFile(_, ProcessFile::Comm | ProcessFile::CoredumpFilter | ProcessFile::OomScoreAdj) => {
            S_IFREG | 0o644
        }
        ProcNode::ProcessFile(_, ProcessFile::TimerSlack) => S_IFREG | 0o666,
        ProcNode::ProcessFile(_, ProcessFile::Auxv | ProcessFile::Environment | ProcessFile::Io) => S_IFREG | 0o400,
        ProcNode::ProcessFile(_, ProcessFile::Memory) => S_IFREG | 0o600,
        ProcNode::ProcessFile(..) | ProcNode::Namespace(..) => S_IFREG | 0o444,
    }
}

pub(crate) fn path(at: ProcNode) -> Vec<u8> {
    let pid = local_id(at.pid());
    let relative = match at {
        ProcNode::SelfLink(subject) => (if subject.thread.is_some() { "thread-self" } else { "self" }).into(),
        ProcNode::Process(_) => pid.to_string(),
        ProcNode::Tasks(_) => format!("{pid}/task"),
        ProcNode::Task(_, id) => format!("{pid}/task/{}", local_id(id)),
        ProcNode::Fds(_) => format!("{pid}/fd"),
        ProcNode::Fd(_, fd) => format!("{pid}/fd/{fd}"),
        ProcNode::FdInfos(_) => format!("{pid}/fdinfo"),
        ProcNode::Namespaces(_) => format!("{pid}/ns"),
        ProcNode::NamespaceLink(_, index) | ProcNode::Namespace(_, index) => {
            format!("{pid}/ns/{}", NAMESPACES[index].0)
        }
        ProcNode::ProcessFile(_, ProcessFile::FdInfo(fd)) => format!("{pid}/fdinfo/{fd}"),
        ProcNode::ProcessFile(subject, _) => {
            format!(
                "{}/{}",
                subject.directory(),
                named_entries(subject).find(|entry| entry.1 == at).map_or("", |entry| entry.0)
            )
        }
    };
    format!("/proc/{relative}").into_bytes()
}

/// The target of a path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Node {
    /// An inode, and the mount through which the path has reached it.
    File(Ino, MountId),
    /// An entry under `/proc/PID`.
    Proc(ProcNode),
    /// An open file, by its ID.
    Open(FileId),
}

/// A mount of any container.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct MountId(pub(crate) u16);
