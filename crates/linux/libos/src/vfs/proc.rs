//! The parts of `/proc` that programs commonly read.
//!
//! Content is generated from machine state on read, so it is identical on every replica. Host-specific values
//! (CPU model, frequency, load) are constants.

use super::writeback::device;
use super::{Node, S_IFDIR, S_IFLNK, S_IFREG};
use crate::address_space::Backing;
use crate::arch::Stat;
use crate::backend::{Backend, TaskId};
use crate::errno::Errno;
use crate::kernel::Libos;
use crate::process::Process;
use crate::signal::SIG_IGN;
use crate::task::{Task, TaskState};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::Write;

/// A generated system-wide file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SystemFile {
    MemInfo,
    Stat,
    Uptime,
    LoadAverage,
    CpuInfo,
    /// Yields a new UUID on each read.
    Uuid,
}

/// A node under `/proc/PID`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum ProcNode {
    /// `/proc/self`, as seen by this PID.
    SelfLink(u32),
    Process(u32),
    Tasks(u32),
    Task(u32, u32),
    Fds(u32),
    Fd(u32, u32),
    /// Keyed by PID, or by thread ID for per-thread files.
    ProcessFile(u32, ProcessFile),
}

/// A file in a process's directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum ProcessFile {
    Auxv,
    Cgroup,
    CommandLine,
    Comm,
    CoredumpFilter,
    Cwd,
    Environment,
    Exe,
    Limits,
    Maps,
    MountInfo,
    Mounts,
    OomScoreAdj,
    Root,
    Smaps,
    Stat,
    Statm,
    Status,
}

const PROCESS_FILES: [(&[u8], ProcessFile); 18] = [
    (b"auxv", ProcessFile::Auxv),
    (b"cgroup", ProcessFile::Cgroup),
    (b"cmdline", ProcessFile::CommandLine),
    (b"comm", ProcessFile::Comm),
    (b"coredump_filter", ProcessFile::CoredumpFilter),
    (b"cwd", ProcessFile::Cwd),
    (b"environ", ProcessFile::Environment),
    (b"exe", ProcessFile::Exe),
    (b"limits", ProcessFile::Limits),
    (b"maps", ProcessFile::Maps),
    (b"mountinfo", ProcessFile::MountInfo),
    (b"mounts", ProcessFile::Mounts),
    (b"oom_score_adj", ProcessFile::OomScoreAdj),
    (b"root", ProcessFile::Root),
    (b"smaps", ProcessFile::Smaps),
    (b"stat", ProcessFile::Stat),
    (b"statm", ProcessFile::Statm),
    (b"status", ProcessFile::Status),
];

fn number(name: &[u8]) -> Option<u32> {
    core::str::from_utf8(name).ok().filter(|name| !name.starts_with('0') || name.len() == 1)?.parse().ok()
}

/// Resolves `self`, `thread-self` or a PID in `/proc`.
pub(super) fn process_named(os: &Libos, caller: u32, name: &[u8]) -> Option<ProcNode> {
    match name {
        b"self" | b"thread-self" => Some(ProcNode::SelfLink(caller)),
        _ => number(name).filter(|pid| os.processes.contains_key(pid)).map(ProcNode::Process),
    }
}

fn proc_root(os: &Libos) -> Option<Node> {
    let root = os.vfs.directory(super::ROOT).ok()?;
    root.entries.get(&b"proc"[..]).map(|entry| Node::File(entry.ino))
}

pub(super) fn lookup(os: &Libos, at: ProcNode, name: &[u8]) -> Result<Option<Node>, Errno> {
    let found = match (at, name) {
        (ProcNode::Process(_), b"..") => return Ok(proc_root(os)),
        (ProcNode::Tasks(pid) | ProcNode::Fds(pid), b"..") => Some(ProcNode::Process(pid)),
        (ProcNode::Task(pid, _), b"..") => Some(ProcNode::Tasks(pid)),
        (ProcNode::Process(pid), b"task") => Some(ProcNode::Tasks(pid)),
        (ProcNode::Process(pid) | ProcNode::Task(pid, _), b"fd") => Some(ProcNode::Fds(pid)),
        (ProcNode::Task(_, id), b"status") => Some(ProcNode::ProcessFile(id, ProcessFile::Status)),
        (ProcNode::Task(_, id), b"comm") => Some(ProcNode::ProcessFile(id, ProcessFile::Comm)),
        (ProcNode::Process(pid) | ProcNode::Task(pid, _), _) => {
            PROCESS_FILES.iter().find(|(item, _)| *item == name).map(|(_, item)| ProcNode::ProcessFile(pid, *item))
        }
        (ProcNode::Tasks(pid), _) => number(name)
            .filter(|&id| os.tasks.get(&TaskId(id)).is_some_and(|task| task.process == pid))
            .map(|id| ProcNode::Task(pid, id)),
        (ProcNode::Fds(pid), _) => {
            let is_open =
                |fd: &u32| os.processes.get(&pid).is_some_and(|p| matches!(p.fds.get(*fd as usize), Some(Some(_))));
            number(name).filter(is_open).map(|fd| ProcNode::Fd(pid, fd))
        }
        (ProcNode::SelfLink(_) | ProcNode::Fd(..) | ProcNode::ProcessFile(..), _) => return Err(Errno::ENOTDIR),
    };
    Ok(found.map(Node::Proc))
}

pub(super) fn is_directory(at: ProcNode) -> bool {
    matches!(at, ProcNode::Process(_) | ProcNode::Tasks(_) | ProcNode::Task(..) | ProcNode::Fds(_))
}

pub(super) fn path(at: ProcNode) -> Vec<u8> {
    let name = |item: ProcessFile| {
        PROCESS_FILES
            .iter()
            .find(|(_, other)| *other == item)
            .map_or("?".into(), |(name, _)| String::from_utf8_lossy(name))
    };
    match at {
        ProcNode::SelfLink(_) => "/proc/self".into(),
        ProcNode::Process(pid) => format!("/proc/{pid}").into_bytes(),
        ProcNode::Tasks(pid) => format!("/proc/{pid}/task").into_bytes(),
        ProcNode::Task(pid, id) => format!("/proc/{pid}/task/{id}").into_bytes(),
        ProcNode::Fds(pid) => format!("/proc/{pid}/fd").into_bytes(),
        ProcNode::Fd(pid, fd) => format!("/proc/{pid}/fd/{fd}").into_bytes(),
        ProcNode::ProcessFile(pid, item) => format!("/proc/{pid}/{}", name(item)).into_bytes(),
    }
}

pub(super) fn link_target(os: &Libos, at: ProcNode) -> Option<Vec<u8>> {
    match at {
        ProcNode::SelfLink(pid) => Some(format!("{pid}").into_bytes()),
        ProcNode::Fd(pid, fd) => {
            let fd = os.processes.get(&pid)?.fds.get(fd as usize)?.as_ref()?;
            Some(os.files.get(fd.file)?.path.clone())
        }
        ProcNode::ProcessFile(pid, ProcessFile::Exe) => os.processes.get(&pid).map(|process| process.exe.clone()),
        ProcNode::ProcessFile(pid, ProcessFile::Cwd) => os.processes.get(&pid).map(|process| os.path_of(process.cwd)),
        ProcNode::ProcessFile(_, ProcessFile::Root) => Some(b"/".to_vec()),
        _ => None,
    }
}

/// Returns a directory's entries with their `DT_*` types.
pub(crate) fn entries(os: &Libos, at: ProcNode) -> Vec<(Vec<u8>, u8)> {
    const DT_DIR: u8 = 4;
    const DT_REG: u8 = 8;
    const DT_LNK: u8 = 10;
    let numbers = |numbers: Vec<u32>, kind| numbers.iter().map(|n| (format!("{n}").into_bytes(), kind)).collect();
    match at {
        ProcNode::Process(_) | ProcNode::Task(..) => {
            let items = PROCESS_FILES.iter().map(|(name, item)| {
                let is_link = matches!(item, ProcessFile::Cwd | ProcessFile::Exe | ProcessFile::Root);
                (name.to_vec(), if is_link { DT_LNK } else { DT_REG })
            });
            items.chain([(b"fd".to_vec(), DT_DIR), (b"task".to_vec(), DT_DIR)]).collect()
        }
        ProcNode::Tasks(pid) => {
            let tasks = os.processes.get(&pid).map_or(Vec::new(), |p| p.tasks.iter().map(|id| id.0).collect());
            numbers(tasks, DT_DIR)
        }
        ProcNode::Fds(pid) => {
            let fds = os.processes.get(&pid).map_or(Vec::new(), |process| {
                (0..process.fds.len() as u32).filter(|&fd| process.fds[fd as usize].is_some()).collect()
            });
            numbers(fds, DT_LNK)
        }
        _ => Vec::new(),
    }
}

pub(crate) fn stat(os: &Libos, at: ProcNode) -> Stat {
    let mode = match at {
        _ if is_directory(at) => S_IFDIR | 0o555,
        _ if link_target(os, at).is_some() => S_IFLNK | 0o777,
        _ => S_IFREG | 0o444,
    };
    // Any inode number that identifies the node will do.
    let ino = path(at).iter().fold(1 << 40, |hash: u64, &byte| hash.wrapping_mul(31).wrapping_add(u64::from(byte)));
    let (ProcNode::SelfLink(pid)
    | ProcNode::Process(pid)
    | ProcNode::Tasks(pid)
    | ProcNode::Task(pid, _)
    | ProcNode::Fds(pid)
    | ProcNode::Fd(pid, _)
    | ProcNode::ProcessFile(pid, _)) = at;
    let (uid, gid) = os.processes.get(&pid).map_or((0, 0), |process| (process.uid[1], process.gid[1]));
    Stat { dev: 2, ino, uid, gid, mode, nlink: 1, times: [os.config.epoch_ns; 3], ..Stat::default() }
}

impl Libos {
    pub(crate) fn render_system_file(&mut self, file: SystemFile) -> Vec<u8> {
        let seconds = self.now.0 / 1_000_000_000;
        let hundredths = self.now.0 / 10_000_000 % 100;
        let kilobytes = self.config.max_memory / 1024;
        match file {
            SystemFile::MemInfo => {
                let free = kilobytes.saturating_sub(self.vfs.used_pages * 4);
                let cached = self.vfs.used_pages * 4;
                format!(
                    "MemTotal: {kilobytes:>15} kB\nMemFree: {free:>16} kB\nMemAvailable: {free:>11} kB\nBuffers: {:>16} kB\n\
                     Cached: {cached:>17} kB\nSwapCached: {:>13} kB\nSwapTotal: {:>14} kB\nSwapFree: {:>15} kB\n\
                     Shmem: {:>18} kB\nHugePages_Total:       0\nHugePages_Free:        0\nHugepagesize:       2048 kB\n",
                    0, 0, 0, 0, 0
                )
                .into_bytes()
            }
            SystemFile::Stat => {
                let (ticks, epoch) = (self.now.0 / 10_000_000, self.config.epoch_ns / 1_000_000_000);
                let (calls, tasks) = (self.syscall_count, self.tasks.len());
                format!(
                    "cpu  {ticks} 0 0 0 0 0 0 0 0 0\ncpu0 {ticks} 0 0 0 0 0 0 0 0 0\nintr 0\nctxt {calls}\nbtime {epoch}\n\
                     processes {}\nprocs_running 1\nprocs_blocked {}\n",
                    self.next_pid,
                    tasks.saturating_sub(1)
                )
                .into_bytes()
            }
            SystemFile::Uptime => format!("{seconds}.{hundredths:02} 0.00\n").into_bytes(),
            SystemFile::LoadAverage => format!("0.00 0.00 0.00 1/{} {}\n", self.tasks.len(), self.next_pid).into_bytes(),
            SystemFile::CpuInfo => {
                "processor\t: 0\nvendor_id\t: Pollux\ncpu family\t: 6\nmodel\t\t: 0\nmodel name\t: Pollux\nstepping\t: 0\n\
                 cpu MHz\t\t: 1000.000\ncache size\t: 4096 KB\nphysical id\t: 0\nsiblings\t: 1\ncore id\t\t: 0\ncpu cores\t: 1\n\
                 flags\t\t: fpu tsc cx8 cmov mmx fxsr sse sse2 syscall nx lm\n\n"
                    .into()
            }
            SystemFile::Uuid => {
                let bytes = self.random_bytes(16);
                let hex: String = bytes.iter().fold(String::new(), |mut hex, byte| {
                    let _ = write!(hex, "{byte:02x}");
                    hex
                });
                let (a, b, c, d, e) = (&hex[..8], &hex[8..12], &hex[13..16], &hex[17..20], &hex[20..]);
                format!("{a}-{b}-4{c}-8{d}-{e}\n").into_bytes()
            }
        }
    }

    /// Regenerates an open file on a read from offset 0, because monitoring tools keep these files open.
    pub(crate) fn regenerate_file(&mut self, file: u32, backend: &mut dyn Backend) -> Option<Vec<u8>> {
        let text = match self.files.get(file)?.node? {
            Node::Proc(ProcNode::ProcessFile(pid, ProcessFile::CommandLine)) => self.current_cmdline(pid, backend)?,
            Node::Proc(ProcNode::ProcessFile(pid, item)) => self.render_process_file(pid, item).ok()?,
            Node::File(ino) => match self.vfs.get(ino).ok()?.data {
                super::InodeData::Synthetic(text) => self.render_system_file(text),
                _ => return None,
            },
            _ => return None,
        };
        self.files.get_mut(file)?.kind = crate::file::FileKind::Synthetic(text.clone());
        Some(text)
    }

    /// Reads a process's arguments from its memory. Servers overwrite them with a status title, which may
    /// extend into the environment.
    fn current_cmdline(&self, pid: u32, backend: &mut dyn Backend) -> Option<Vec<u8>> {
        let process = self.processes.get(&pid)?;
        let (at, len) = (process.command_line_at, process.command_line.len());
        let available = self.spaces.get(&process.space)?.accessible_len(
            &self.objects,
            at,
            (len + process.environment.len()) as u64,
            false,
        );
        let mut bytes = alloc::vec![0; available as usize];
        backend.read(process.space, at, &mut bytes).ok()?;
        let is_overwritten = *bytes.get(len.checked_sub(1)?)? != 0;
        bytes.truncate(if is_overwritten { bytes.iter().position(|&byte| byte == 0)? + 1 } else { len });
        Some(bytes)
    }

    /// Ignores writes to generated files, except `oom_score_adj`, which programs read back.
    pub(crate) fn write_synthetic(&mut self, file: u32, bytes: &[u8]) -> Result<(), Errno> {
        if let Some(Node::Proc(ProcNode::ProcessFile(pid, ProcessFile::OomScoreAdj))) =
            self.files.get(file).and_then(|file| file.node)
        {
            let score: i16 =
                String::from_utf8_lossy(bytes).trim_matches(['\0', '\n', ' ']).parse().map_err(|_| Errno::EINVAL)?;
            let process = self.processes.get_mut(&pid).ok_or(Errno::ESRCH)?;
            match score {
                -1000..0 if process.uid[1] != 0 => return Err(Errno::EACCES),
                -1000..=1000 => process.oom_score_adj = score,
                _ => return Err(Errno::EINVAL),
            }
        }
        Ok(())
    }

    /// Formats one line per volume from its index and mount path.
    fn format_volume_lines(&self, line: impl Fn(usize, &str) -> String) -> String {
        let escape = |at: &[u8]| String::from_utf8_lossy(at).replace(' ', "\\040");
        self.config.volumes.iter().enumerate().map(|(i, volume)| line(i, &escape(&volume.mount_path))).collect()
    }

    pub(crate) fn render_process_file(&self, pid: u32, item: ProcessFile) -> Result<Vec<u8>, Errno> {
        let task = self.tasks.get(&TaskId(pid));
        let process = self.processes.get(&task.map_or(pid, |task| task.process)).ok_or(Errno::ESRCH)?;
        let task = task.or_else(|| self.tasks.get(process.tasks.first()?));
        let text = match item {
            ProcessFile::Auxv => return Ok(process.auxv.clone()),
            ProcessFile::CommandLine => return Ok(process.command_line.clone()),
            ProcessFile::Environment => return Ok(process.environment.clone()),
            ProcessFile::Comm => return Ok([task.map_or(&[][..], Task::name), b"\n"].concat()),
            ProcessFile::Cgroup => "0::/\n".into(),
            ProcessFile::CoredumpFilter => "00000033\n".into(),
            ProcessFile::OomScoreAdj => format!("{}\n", process.oom_score_adj),
            ProcessFile::MountInfo => {
                "1 0 0:1 / / rw,relatime - tmpfs root rw\n2 1 0:2 / /proc rw,relatime - proc proc rw\n\
                 3 1 0:3 / /sys ro,relatime - sysfs sysfs ro\n"
                    .to_string()
                    + &self.format_volume_lines(|i, at| {
                        format!("{} 1 0:{} / {at} rw,relatime - volume volume{i} rw\n", i + 4, device(i))
                    })
            }
            ProcessFile::Mounts => {
                "root / tmpfs rw,relatime 0 0\nproc /proc proc rw,relatime 0 0\nsysfs /sys sysfs ro,relatime 0 0\n"
                    .to_string()
                    + &self.format_volume_lines(|i, at| format!("volume{i} {at} volume rw,relatime 0 0\n"))
            }
            ProcessFile::Limits => render_limits(process),
            ProcessFile::Maps => self.render_maps(process, false),
            ProcessFile::Smaps => self.render_maps(process, true),
            ProcessFile::Stat => self.stat_line(process),
            ProcessFile::Statm => format!("{0} {0} 0 0 0 {0} 0\n", self.mapped_pages(process)),
            ProcessFile::Status => self.render_status(process, task),
            ProcessFile::Cwd | ProcessFile::Exe | ProcessFile::Root => return Err(Errno::EINVAL),
        };
        Ok(text.into_bytes())
    }

    fn process_name<'a>(&'a self, process: &Process) -> &'a [u8] {
        process.tasks.first().and_then(|id| self.tasks.get(id)).map_or(b"", |task| task.name())
    }

    fn mapped_pages(&self, process: &Process) -> u64 {
        let bytes = |space: &crate::address_space::AddressSpace| {
            space.vmas.iter().map(|(range, _)| range.end - range.start).sum::<u64>()
        };
        self.spaces.get(&process.space).map_or(0, bytes) / 4096
    }

    fn state_letter(&self, process: &Process) -> char {
        let is_runnable =
            |id: &TaskId| self.tasks.get(id).is_some_and(|t| matches!(t.state, TaskState::Running | TaskState::Ready));
        match process {
            Process { exit_status: Some(_), .. } => 'Z',
            Process { stopped: Some(_), .. } => 'T',
            _ if process.tasks.iter().any(is_runnable) => 'R',
            _ => 'S',
        }
    }

    fn stat_line(&self, process: &Process) -> String {
        let (pid, parent, group, session) = (process.id, process.parent, process.group, process.session);
        let name = String::from_utf8_lossy(self.process_name(process)).into_owned();
        let (state, threads) = (self.state_letter(process), process.tasks.len());
        let ticks = self.process_cpu_time_ns(pid) / 10_000_000;
        let pages = self.mapped_pages(process);
        let started = process.started_ns / 10_000_000;
        format!(
            "{pid} ({name}) {state} {parent} {group} {session} 0 -1 4194304 0 0 0 0 {ticks} 0 0 0 20 0 {threads} 0 {started} \
             {} {pages} 18446744073709551615 0 0 0 0 0 0 0 0 0 0 0 0 17 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n",
            pages * 4096
        )
    }

    fn render_status(&self, process: &Process, task: Option<&Task>) -> String {
        let name = String::from_utf8_lossy(task.map_or(&[], Task::name));
        let id = task.map_or(process.id, |task| task.id.0);
        let (state, kilobytes) = (self.state_letter(process), self.mapped_pages(process) * 4);
        let [uid, euid, suid] = process.uid;
        let [gid, egid, sgid] = process.gid;

        let (pending, blocked) = task.map_or((0, 0), |task| (task.pending_signals.set, task.signal_mask));
        let (shared, ignored, caught) = (
            process.pending.set,
            process.signals_with(|handler| handler == SIG_IGN),
            process.signals_with(|handler| handler > SIG_IGN),
        );
        let groups: String = process.groups.iter().map(|group| group.to_string() + " ").collect();
        let caps = if euid == 0 { 0x1ff_ffff_ffffu64 } else { 0 };
        format!(
            "Name:\t{name}\nUmask:\t{:04o}\nState:\t{state}\nTgid:\t{pid}\nNgid:\t0\nPid:\t{id}\nPPid:\t{}\nTracerPid:\t0\n\
             Uid:\t{uid}\t{euid}\t{suid}\t{euid}\nGid:\t{gid}\t{egid}\t{sgid}\t{egid}\nFDSize:\t{}\nGroups:\t{groups}\n\
             VmPeak:\t{kilobytes:>8} kB\nVmSize:\t{kilobytes:>8} kB\nVmRSS:\t{kilobytes:>8} kB\nThreads:\t{}\n\
             SigPnd:\t{pending:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{blocked:016x}\n\
             SigIgn:\t{ignored:016x}\nSigCgt:\t{caught:016x}\n\
             CapInh:\t{:016x}\nCapPrm:\t{caps:016x}\nCapEff:\t{caps:016x}\nCapBnd:\t000001ffffffffff\nCapAmb:\t{:016x}\n\
             NoNewPrivs:\t{}\nSeccomp:\t0\nCpus_allowed:\t1\nCpus_allowed_list:\t0\nMems_allowed:\t1\nMems_allowed_list:\t0\n",
            process.umask,
            process.parent,
            process.fds.len(),
            process.tasks.len(),
            0,
            0,
            u8::from(process.no_new_privileges),
            pid = process.id,
        )
    }

    fn render_maps(&self, process: &Process, with_sizes: bool) -> String {
        let mut text = String::new();
        let Some(space) = self.spaces.get(&process.space) else { return text };
        for (range, vma) in space.vmas.iter() {
            let letter = |condition, letter| if condition { letter } else { '-' };
            let p = vma.protection;
            let (read, write, execute) = (letter(p.read, 'r'), letter(p.write, 'w'), letter(p.execute, 'x'));
            let shared = if matches!(vma.backing, Backing::Shared(..)) { 's' } else { 'p' };
            let (ino, offset) = vma.file.unwrap_or((0, 0));
            let path =
                if ino == 0 { vma.name.into() } else { String::from_utf8_lossy(&self.name_of(ino)).into_owned() };
            let (start, end) = (range.start, range.end);
            let line = format!("{start:08x}-{end:08x} {read}{write}{execute}{shared} {offset:08x} 00:01 {ino} ");
            let _ = if path.is_empty() { writeln!(text, "{line}") } else { writeln!(text, "{line:<73}{path}") };
            if with_sizes {
                let kilobytes = (end - start) / 1024;
                let _ = writeln!(text, "Size: {kilobytes:>18} kB\nRss: {kilobytes:>19} kB\nPss: {kilobytes:>19} kB");
                let _ = writeln!(
                    text,
                    "Private_Dirty: {kilobytes:>9} kB\nAnonymous: {kilobytes:>13} kB\nVmFlags: rd wr mr mw me ac"
                );
            }
        }
        text
    }

    /// Returns a path of an open or mapped file.
    fn name_of(&self, ino: super::Ino) -> Vec<u8> {
        let open = self.files.iter().find(|(_, file)| file.node == Some(Node::File(ino)));
        if let Some((_, file)) = open {
            return file.path.clone();
        }
        let named = self.vfs.inodes.iter().find_map(|(&directory, inode)| match &inode.data {
            super::InodeData::Directory(entries) => {
                entries.entries.iter().find(|(_, entry)| entry.ino == ino).map(|(name, _)| (directory, name.clone()))
            }
            _ => None,
        });
        named.map_or(b"(deleted)".to_vec(), |(directory, name)| {
            let mut path = self.path_of(Node::File(directory));
            if path != b"/" {
                path.push(b'/');
            }
            [path, name].concat()
        })
    }
}

fn render_limits(process: &Process) -> String {
    const NAMES: [(&str, &str); 16] = [
        ("Max cpu time", "seconds"),
        ("Max file size", "bytes"),
        ("Max data size", "bytes"),
        ("Max stack size", "bytes"),
        ("Max core file size", "bytes"),
        ("Max resident set", "bytes"),
        ("Max processes", "processes"),
        ("Max open files", "files"),
        ("Max locked memory", "bytes"),
        ("Max address space", "bytes"),
        ("Max file locks", "locks"),
        ("Max pending signals", "signals"),
        ("Max msgqueue size", "bytes"),
        ("Max nice priority", ""),
        ("Max realtime priority", ""),
        ("Max realtime timeout", "us"),
    ];
    let format_limit = |limit: u64| if limit == u64::MAX { "unlimited".into() } else { format!("{limit}") };
    let mut text = format!("{:<25} {:<20} {:<20} {:<10}\n", "Limit", "Soft Limit", "Hard Limit", "Units");
    for ((name, unit), [soft, hard]) in NAMES.iter().zip(&process.limits) {
        let _ = writeln!(text, "{name:<25} {:<20} {:<20} {unit:<10}", format_limit(*soft), format_limit(*hard));
    }
    text
}
