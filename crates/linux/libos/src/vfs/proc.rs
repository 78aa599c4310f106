//! What the kernel says of itself and of processes: `/proc`, as far as programs read it.
//!
//! Invariant: a text is made when it is read, from the state, and so is the same on every replica. What names the host in
//! a real `/proc` (CPU model, frequencies, load) is fixed here.

use super::saved::device;
use super::{Node, S_IFDIR, S_IFLNK, S_IFREG};
use crate::arch::Stat;
use crate::backend::{Backend, TaskId};
use crate::errno::Errno;
use crate::kernel::Libos;
use crate::map::Kind;
use crate::process::Process;
use crate::signal::IGNORE;
use crate::task::{State, Task};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::Write;

/// A file about the machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Text {
    MemInfo,
    Stat,
    Uptime,
    LoadAverage,
    CpuInfo,
    /// A new one each time it is read.
    Uuid,
}

/// A place in `/proc/PID`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Proc {
    /// `/proc/self`, as this process reads it.
    Own(u32),
    Process(u32),
    Tasks(u32),
    Task(u32, u32),
    Fds(u32),
    Fd(u32, u32),
    /// By the id of a process; what differs by thread also by that of a task.
    Item(u32, Item),
}

/// A file of a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Item {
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

const ITEMS: [(&[u8], Item); 18] = [
    (b"auxv", Item::Auxv),
    (b"cgroup", Item::Cgroup),
    (b"cmdline", Item::CommandLine),
    (b"comm", Item::Comm),
    (b"coredump_filter", Item::CoredumpFilter),
    (b"cwd", Item::Cwd),
    (b"environ", Item::Environment),
    (b"exe", Item::Exe),
    (b"limits", Item::Limits),
    (b"maps", Item::Maps),
    (b"mountinfo", Item::MountInfo),
    (b"mounts", Item::Mounts),
    (b"oom_score_adj", Item::OomScoreAdj),
    (b"root", Item::Root),
    (b"smaps", Item::Smaps),
    (b"stat", Item::Stat),
    (b"statm", Item::Statm),
    (b"status", Item::Status),
];

fn number(name: &[u8]) -> Option<u32> {
    core::str::from_utf8(name).ok().filter(|name| !name.starts_with('0') || name.len() == 1)?.parse().ok()
}

/// The entry of `/proc` that is not in the tree.
pub(super) fn process_named(os: &Libos, asks: u32, name: &[u8]) -> Option<Proc> {
    match name {
        b"self" | b"thread-self" => Some(Proc::Own(asks)),
        _ => number(name).filter(|pid| os.processes.contains_key(pid)).map(Proc::Process),
    }
}

fn proc_folder(os: &Libos) -> Option<Node> {
    let root = os.vfs.folder(super::ROOT).ok()?;
    root.entries.get(&b"proc"[..]).map(|entry| Node::File(entry.ino))
}

pub(super) fn look_up(os: &Libos, at: Proc, name: &[u8]) -> Result<Option<Node>, Errno> {
    let found = match (at, name) {
        (Proc::Process(_), b"..") => return Ok(proc_folder(os)),
        (Proc::Tasks(pid) | Proc::Fds(pid), b"..") => Some(Proc::Process(pid)),
        (Proc::Task(pid, _), b"..") => Some(Proc::Tasks(pid)),
        (Proc::Process(pid), b"task") => Some(Proc::Tasks(pid)),
        (Proc::Process(pid) | Proc::Task(pid, _), b"fd") => Some(Proc::Fds(pid)),
        (Proc::Task(_, id), b"status") => Some(Proc::Item(id, Item::Status)),
        (Proc::Task(_, id), b"comm") => Some(Proc::Item(id, Item::Comm)),
        (Proc::Process(pid) | Proc::Task(pid, _), _) => {
            ITEMS.iter().find(|(item, _)| *item == name).map(|(_, item)| Proc::Item(pid, *item))
        }
        (Proc::Tasks(pid), _) => number(name)
            .filter(|&id| os.tasks.get(&TaskId(id)).is_some_and(|task| task.process == pid))
            .map(|id| Proc::Task(pid, id)),
        (Proc::Fds(pid), _) => {
            let is_open = |fd: &u32| {
                os.processes.get(&pid).is_some_and(|p| matches!(p.fds.get(*fd as usize), Some(Some(_))))
            };
            number(name).filter(is_open).map(|fd| Proc::Fd(pid, fd))
        }
        (Proc::Own(_) | Proc::Fd(..) | Proc::Item(..), _) => return Err(Errno::ENOTDIR),
    };
    Ok(found.map(Node::Proc))
}

pub(super) fn is_folder(at: Proc) -> bool {
    matches!(at, Proc::Process(_) | Proc::Tasks(_) | Proc::Task(..) | Proc::Fds(_))
}

pub(super) fn path(at: Proc) -> Vec<u8> {
    let name = |item: Item| {
        ITEMS
            .iter()
            .find(|(_, other)| *other == item)
            .map_or("?".into(), |(name, _)| String::from_utf8_lossy(name))
    };
    match at {
        Proc::Own(_) => "/proc/self".into(),
        Proc::Process(pid) => format!("/proc/{pid}").into_bytes(),
        Proc::Tasks(pid) => format!("/proc/{pid}/task").into_bytes(),
        Proc::Task(pid, id) => format!("/proc/{pid}/task/{id}").into_bytes(),
        Proc::Fds(pid) => format!("/proc/{pid}/fd").into_bytes(),
        Proc::Fd(pid, fd) => format!("/proc/{pid}/fd/{fd}").into_bytes(),
        Proc::Item(pid, item) => format!("/proc/{pid}/{}", name(item)).into_bytes(),
    }
}

pub(super) fn link_target(os: &Libos, at: Proc) -> Option<Vec<u8>> {
    match at {
        Proc::Own(pid) => Some(format!("{pid}").into_bytes()),
        Proc::Fd(pid, fd) => {
            let fd = os.processes.get(&pid)?.fds.get(fd as usize)?.as_ref()?;
            Some(os.files.get(fd.file)?.path.clone())
        }
        Proc::Item(pid, Item::Exe) => os.processes.get(&pid).map(|process| process.exe.clone()),
        Proc::Item(pid, Item::Cwd) => os.processes.get(&pid).map(|process| os.path_of(process.folder)),
        Proc::Item(_, Item::Root) => Some(b"/".to_vec()),
        _ => None,
    }
}

/// What is in a folder, with `DT_DIR` and its like.
pub(crate) fn entries(os: &Libos, at: Proc) -> Vec<(Vec<u8>, u8)> {
    const FOLDER: u8 = 4;
    const FILE: u8 = 8;
    const LINK: u8 = 10;
    let numbers =
        |numbers: Vec<u32>, kind| numbers.iter().map(|n| (format!("{n}").into_bytes(), kind)).collect();
    match at {
        Proc::Process(_) | Proc::Task(..) => {
            let items = ITEMS.iter().map(|(name, item)| {
                let is_link = matches!(item, Item::Cwd | Item::Exe | Item::Root);
                (name.to_vec(), if is_link { LINK } else { FILE })
            });
            items.chain([(b"fd".to_vec(), FOLDER), (b"task".to_vec(), FOLDER)]).collect()
        }
        Proc::Tasks(pid) => {
            let tasks =
                os.processes.get(&pid).map_or(Vec::new(), |p| p.tasks.iter().map(|id| id.0).collect());
            numbers(tasks, FOLDER)
        }
        Proc::Fds(pid) => {
            let fds = os.processes.get(&pid).map_or(Vec::new(), |process| {
                (0..process.fds.len() as u32).filter(|&fd| process.fds[fd as usize].is_some()).collect()
            });
            numbers(fds, LINK)
        }
        _ => Vec::new(),
    }
}

pub(crate) fn stat(os: &Libos, at: Proc) -> Stat {
    let mode = match at {
        _ if is_folder(at) => S_IFDIR | 0o555,
        _ if link_target(os, at).is_some() => S_IFLNK | 0o777,
        _ => S_IFREG | 0o444,
    };
    // Any number will do that says which one it is.
    let ino =
        path(at).iter().fold(1 << 40, |sum: u64, &byte| sum.wrapping_mul(31).wrapping_add(u64::from(byte)));
    let (Proc::Own(pid)
    | Proc::Process(pid)
    | Proc::Tasks(pid)
    | Proc::Task(pid, _)
    | Proc::Fds(pid)
    | Proc::Fd(pid, _)
    | Proc::Item(pid, _)) = at;
    let (uid, gid) = os.processes.get(&pid).map_or((0, 0), |process| (process.uid[1], process.gid[1]));
    Stat { dev: 2, ino, uid, gid, mode, nlink: 1, times: [os.setup.epoch_ns; 3], ..Stat::default() }
}

impl Libos {
    /// A text about the machine.
    pub(crate) fn text(&mut self, text: Text) -> Vec<u8> {
        let seconds = self.now.0 / 1_000_000_000;
        let hundredths = self.now.0 / 10_000_000 % 100;
        let kilobytes = self.setup.memory_max / 1024;
        match text {
            Text::MemInfo => {
                let free = kilobytes.saturating_sub(self.vfs.pages * 4);
                let cached = self.vfs.pages * 4;
                format!(
                    "MemTotal: {kilobytes:>15} kB\nMemFree: {free:>16} kB\nMemAvailable: {free:>11} kB\nBuffers: {:>16} kB\n\
                     Cached: {cached:>17} kB\nSwapCached: {:>13} kB\nSwapTotal: {:>14} kB\nSwapFree: {:>15} kB\n\
                     Shmem: {:>18} kB\nHugePages_Total:       0\nHugePages_Free:        0\nHugepagesize:       2048 kB\n",
                    0, 0, 0, 0, 0
                )
                .into_bytes()
            }
            Text::Stat => {
                let (ticks, epoch) = (self.now.0 / 10_000_000, self.setup.epoch_ns / 1_000_000_000);
                let (calls, tasks) = (self.calls, self.tasks.len());
                format!(
                    "cpu  {ticks} 0 0 0 0 0 0 0 0 0\ncpu0 {ticks} 0 0 0 0 0 0 0 0 0\nintr 0\nctxt {calls}\nbtime {epoch}\n\
                     processes {}\nprocs_running 1\nprocs_blocked {}\n",
                    self.next_id,
                    tasks.saturating_sub(1)
                )
                .into_bytes()
            }
            Text::Uptime => format!("{seconds}.{hundredths:02} 0.00\n").into_bytes(),
            Text::LoadAverage => format!("0.00 0.00 0.00 1/{} {}\n", self.tasks.len(), self.next_id).into_bytes(),
            Text::CpuInfo => {
                "processor\t: 0\nvendor_id\t: Pollux\ncpu family\t: 6\nmodel\t\t: 0\nmodel name\t: Pollux\nstepping\t: 0\n\
                 cpu MHz\t\t: 1000.000\ncache size\t: 4096 KB\nphysical id\t: 0\nsiblings\t: 1\ncore id\t\t: 0\ncpu cores\t: 1\n\
                 flags\t\t: fpu tsc cx8 cmov mmx fxsr sse sse2 syscall nx lm\n\n"
                    .into()
            }
            Text::Uuid => {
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

    /// An open text that is read from its start is made anew: monitors keep theirs open.
    pub(crate) fn renew_text(&mut self, file: u32, back: &mut dyn Backend) -> Option<Vec<u8>> {
        let text = match self.files.get(file)?.node? {
            Node::Proc(Proc::Item(pid, Item::CommandLine)) => self.title(pid, back)?,
            Node::Proc(Proc::Item(pid, item)) => self.process_text(pid, item).ok()?,
            Node::File(ino) => match self.vfs.get(ino).ok()?.body {
                super::Body::Text(text) => self.text(text),
                _ => return None,
            },
            _ => return None,
        };
        self.files.get_mut(file)?.kind = crate::file::Kind::Text(text.clone());
        Some(text)
    }

    /// A process's arguments as they are in its memory: servers write there what they do, and on into the environment.
    fn title(&self, pid: u32, back: &mut dyn Backend) -> Option<Vec<u8>> {
        let process = self.processes.get(&pid)?;
        let (at, len) = (process.command_line_at, process.command_line.len());
        let there = self.spaces.get(&process.space)?.accessible(
            &self.objects,
            at,
            (len + process.environment.len()) as u64,
            false,
        );
        let mut bytes = alloc::vec![0; there as usize];
        back.read(process.space, at, &mut bytes).ok()?;
        let is_longer = *bytes.get(len.checked_sub(1)?)? != 0;
        bytes.truncate(if is_longer { bytes.iter().position(|&byte| byte == 0)? + 1 } else { len });
        Some(bytes)
    }

    /// What is written to a text changes nothing, but for one that programs read back.
    pub(crate) fn write_text(&mut self, file: u32, bytes: &[u8]) -> Result<(), Errno> {
        if let Some(Node::Proc(Proc::Item(pid, Item::OomScoreAdj))) =
            self.files.get(file).and_then(|file| file.node)
        {
            let score: i16 = String::from_utf8_lossy(bytes)
                .trim_matches(['\0', '\n', ' '])
                .parse()
                .map_err(|_| Errno::EINVAL)?;
            let process = self.processes.get_mut(&pid).ok_or(Errno::ESRCH)?;
            match score {
                -1000..0 if process.uid[1] != 0 => return Err(Errno::EACCES),
                -1000..=1000 => process.oom_score = score,
                _ => return Err(Errno::EINVAL),
            }
        }
        Ok(())
    }

    /// A line for each volume, made of its number and its place.
    fn each_volume(&self, line: impl Fn(usize, &str) -> String) -> String {
        let place = |at: &[u8]| String::from_utf8_lossy(at).replace(' ', "\\040");
        self.setup.volumes.iter().enumerate().map(|(i, volume)| line(i, &place(&volume.at))).collect()
    }

    /// What a file of a process says.
    pub(crate) fn process_text(&self, pid: u32, item: Item) -> Result<Vec<u8>, Errno> {
        let task = self.tasks.get(&TaskId(pid));
        let process = self.processes.get(&task.map_or(pid, |task| task.process)).ok_or(Errno::ESRCH)?;
        let task = task.or_else(|| self.tasks.get(process.tasks.first()?));
        let text = match item {
            Item::Auxv => return Ok(process.auxv.clone()),
            Item::CommandLine => return Ok(process.command_line.clone()),
            Item::Environment => return Ok(process.environment.clone()),
            Item::Comm => return Ok([task.map_or(&[][..], Task::name), b"\n"].concat()),
            Item::Cgroup => "0::/\n".into(),
            Item::CoredumpFilter => "00000033\n".into(),
            Item::OomScoreAdj => format!("{}\n", process.oom_score),
            Item::MountInfo => {
                "1 0 0:1 / / rw,relatime - tmpfs root rw\n2 1 0:2 / /proc rw,relatime - proc proc rw\n\
                 3 1 0:3 / /sys ro,relatime - sysfs sysfs ro\n"
                    .to_string()
                    + &self.each_volume(|i, at| {
                        format!("{} 1 0:{} / {at} rw,relatime - volume volume{i} rw\n", i + 4, device(i))
                    })
            }
            Item::Mounts => {
                "root / tmpfs rw,relatime 0 0\nproc /proc proc rw,relatime 0 0\nsysfs /sys sysfs ro,relatime 0 0\n"
                    .to_string()
                    + &self.each_volume(|i, at| format!("volume{i} {at} volume rw,relatime 0 0\n"))
            }
            Item::Limits => limits(process),
            Item::Maps => self.maps(process, false),
            Item::Smaps => self.maps(process, true),
            Item::Stat => self.stat_line(process),
            Item::Statm => format!("{0} {0} 0 0 0 {0} 0\n", self.mapped_pages(process)),
            Item::Status => self.status(process, task),
            Item::Cwd | Item::Exe | Item::Root => return Err(Errno::EINVAL),
        };
        Ok(text.into_bytes())
    }

    fn process_name<'a>(&'a self, process: &Process) -> &'a [u8] {
        process.tasks.first().and_then(|id| self.tasks.get(id)).map_or(b"", |task| task.name())
    }

    fn mapped_pages(&self, process: &Process) -> u64 {
        let bytes = |space: &crate::map::Space| {
            space.areas.iter().map(|(range, _)| range.end - range.start).sum::<u64>()
        };
        self.spaces.get(&process.space).map_or(0, bytes) / 4096
    }

    fn state_letter(&self, process: &Process) -> char {
        let is_awake = |id: &TaskId| {
            self.tasks.get(id).is_some_and(|t| matches!(t.state, State::Running | State::Ready))
        };
        match process {
            Process { ended: Some(_), .. } => 'Z',
            Process { stopped: Some(_), .. } => 'T',
            _ if process.tasks.iter().any(is_awake) => 'R',
            _ => 'S',
        }
    }

    fn stat_line(&self, process: &Process) -> String {
        let (pid, parent, group, session) = (process.id, process.parent, process.group, process.session);
        let name = String::from_utf8_lossy(self.process_name(process)).into_owned();
        let (state, threads) = (self.state_letter(process), process.tasks.len());
        let ticks = self.process_ran_ns(pid) / 10_000_000;
        let pages = self.mapped_pages(process);
        let started = process.started_ns / 10_000_000;
        format!(
            "{pid} ({name}) {state} {parent} {group} {session} 0 -1 4194304 0 0 0 0 {ticks} 0 0 0 20 0 {threads} 0 {started} \
             {} {pages} 18446744073709551615 0 0 0 0 0 0 0 0 0 0 0 0 17 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n",
            pages * 4096
        )
    }

    fn status(&self, process: &Process, task: Option<&Task>) -> String {
        let name = String::from_utf8_lossy(task.map_or(&[], Task::name));
        let id = task.map_or(process.id, |task| task.id.0);
        let (state, kilobytes) = (self.state_letter(process), self.mapped_pages(process) * 4);
        let [uid, euid, suid] = process.uid;
        let [gid, egid, sgid] = process.gid;

        let (pending, blocked) = task.map_or((0, 0), |task| (task.pending.set, task.mask));
        let (shared, ignored, caught) = (
            process.pending.set,
            process.signals_with(|handler| handler == IGNORE),
            process.signals_with(|handler| handler > IGNORE),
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

    fn maps(&self, process: &Process, with_sizes: bool) -> String {
        let mut text = String::new();
        let Some(space) = self.spaces.get(&process.space) else { return text };
        for (range, area) in space.areas.iter() {
            let letter = |holds, letter| if holds { letter } else { '-' };
            let p = area.protection;
            let (read, write, execute) = (letter(p.read, 'r'), letter(p.write, 'w'), letter(p.execute, 'x'));
            let shared = if matches!(area.kind, Kind::Shared(..)) { 's' } else { 'p' };
            let (ino, offset) = area.file.unwrap_or((0, 0));
            let path = if ino == 0 {
                area.name.into()
            } else {
                String::from_utf8_lossy(&self.name_of(ino)).into_owned()
            };
            let (start, end) = (range.start, range.end);
            let line =
                format!("{start:08x}-{end:08x} {read}{write}{execute}{shared} {offset:08x} 00:01 {ino} ");
            let _ =
                if path.is_empty() { writeln!(text, "{line}") } else { writeln!(text, "{line:<73}{path}") };
            if with_sizes {
                let kilobytes = (end - start) / 1024;
                let _ = writeln!(
                    text,
                    "Size: {kilobytes:>18} kB\nRss: {kilobytes:>19} kB\nPss: {kilobytes:>19} kB"
                );
                let _ = writeln!(
                    text,
                    "Private_Dirty: {kilobytes:>9} kB\nAnonymous: {kilobytes:>13} kB\nVmFlags: rd wr mr mw me ac"
                );
            }
        }
        text
    }

    /// The path of a file that is open or mapped: the first name that leads to it.
    fn name_of(&self, ino: super::Ino) -> Vec<u8> {
        let open = self.files.iter().find(|(_, file)| file.node == Some(Node::File(ino)));
        if let Some((_, file)) = open {
            return file.path.clone();
        }
        let named = self.vfs.inodes.iter().find_map(|(&folder, inode)| match &inode.body {
            super::Body::Folder(entries) => entries
                .entries
                .iter()
                .find(|(_, entry)| entry.ino == ino)
                .map(|(name, _)| (folder, name.clone())),
            _ => None,
        });
        named.map_or(b"(deleted)".to_vec(), |(folder, name)| {
            let mut path = self.path_of(Node::File(folder));
            if path != b"/" {
                path.push(b'/');
            }
            [path, name].concat()
        })
    }
}

fn limits(process: &Process) -> String {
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
    let shown = |limit: u64| if limit == u64::MAX { "unlimited".into() } else { format!("{limit}") };
    let mut text = format!("{:<25} {:<20} {:<20} {:<10}\n", "Limit", "Soft Limit", "Hard Limit", "Units");
    for ((name, unit), [soft, hard]) in NAMES.iter().zip(&process.limits) {
        let _ = writeln!(text, "{name:<25} {:<20} {:<20} {unit:<10}", shown(*soft), shown(*hard));
    }
    text
}
