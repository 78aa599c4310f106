//! The files in `/proc/PID`.
//!
//! Source: proc_pid_stat(5), proc_pid_status(5), proc_pid_maps(5) and their siblings.

use crate::abi::Errno;
use crate::abi::time::NS_PER_TICK;
use crate::backend::{Backend, TaskId};
use crate::cpu_mask::{CpuMask, format_list};
use crate::credentials::Ids;
use crate::fs::file::FileKind;
use crate::ids::{Ino, container_of, local_id};
use crate::kernel::Libos;
use crate::mm::address_space::AddressSpace;
use crate::node::{MountId, Node, ProcessFile, Subject};
use crate::task::clock::{IoCounts, Usage};
use crate::task::limits::UNLIMITED;
use crate::task::process::Process;
use crate::task::signal::{SIG_IGN, SigAction};
use crate::task::thread::{Task, TaskState};
use crate::vma::{PAGE, Vma, VmaFlags};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::Write;
use core::ops::Range;
use linux_raw_sys::general::{
    CAP_SYS_NICE, CAP_SYS_RESOURCE, O_CLOEXEC, RLIMIT_RSS, RLIMIT_SIGPENDING, SCHED_RESET_ON_FORK,
};
use zerocopy::IntoBytes;

/// The rows of `limits`, in the order of the `RLIMIT_*` numbers.
const LIMIT_NAMES: [(&str, &str); 16] = [
    ("cpu time", "seconds"),
    ("file size", "bytes"),
    ("data size", "bytes"),
    ("stack size", "bytes"),
    ("core file size", "bytes"),
    ("resident set", "bytes"),
    ("processes", "processes"),
    ("open files", "files"),
    ("locked memory", "bytes"),
    ("address space", "bytes"),
    ("file locks", "locks"),
    ("pending signals", "signals"),
    ("msgqueue size", "bytes"),
    ("nice priority", ""),
    ("realtime priority", ""),
    ("realtime timeout", "us"),
];
/// `PF_RANDOMIZE`, which is the usual value of the flags in `stat`.
const TASK_FLAGS: u32 = 0x40_0000;
const CORE_FILTER_BITS: u32 = 0x1ff;
const DEFAULT_PRIORITY: i32 = 20;

impl ProcessFile {
    /// Returns whether the text includes the resident size.
    pub(crate) fn needs_measurement(self) -> bool {
        matches!(self, Self::Stat | Self::Statm | Self::Status | Self::Smaps | Self::SmapsRollup)
    }
}

/// What the files of a [`Subject`] describe.
struct View<'a> {
    subject: Subject,
    process: &'a Process,
    /// The thread, or the process's main thread. `None` if it has exited.
    task: Option<&'a Task>,
    /// Empty for a zombie.
    space: &'a AddressSpace,
    /// The CPUs of the machine.
    cpus: CpuMask,
}

impl View<'_> {
    fn name(&self) -> String {
        let name = self.task.map_or(&self.process.last_name, |task| &task.name);
        String::from_utf8_lossy(name).trim_end_matches('\0').into()
    }

    fn id(&self) -> u32 {
        local_id(self.subject.thread.map_or(self.subject.pid, |thread| thread.0))
    }

    fn state(&self) -> (char, &'static str) {
        match self.task.map(|task| task.state) {
            None => ('Z', "zombie"),
            _ if self.process.is_stopped => ('T', "stopped"),
            Some(TaskState::Blocked) => ('S', "sleeping"),
            Some(_) => ('R', "running"),
        }
    }

    fn usage(&self) -> Usage {
        match self.task {
            Some(task) if self.subject.thread.is_some() => task.usage,
            _ => self.process.usage,
        }
    }

    /// Returns the pending, blocked, ignored and caught signals.
    fn signals(&self) -> [u64; 4] {
        let (pending, blocked) = self.task.map_or((0, 0), |task| (task.pending_signals.set(), task.signal_mask));
        let ignored = self.process.signals_with(|action| action.handler == SIG_IGN);
        [pending, blocked, ignored, self.process.signals_with(SigAction::has_handler)]
    }

    fn stat(&self) -> String {
        let process = self.process;
        let scheduling = self.task.map(|task| task.scheduling).unwrap_or_default();
        let Process { exit_signal, program, .. } = process;
        let parent = process.visible_parent();
        let group = local_id(process.group);
        let session = local_id(process.session);
        let [ticks, children_ticks, started] =
            [self.usage().cpu_ns, process.children_usage.cpu_ns, process.started_ns].map(|ns| ns / NS_PER_TICK);
        let id = self.id();
        let name = self.name();
        let state = self.state().0;
        let threads = process.tasks.len().max(1);
        let nice = scheduling.nice;
        let priority = DEFAULT_PRIORITY + scheduling.nice;
        let size = self.space.bytes_where(|_| true);
        let pages = self.space.resident_bytes / PAGE;
        let rss_limit = process.limits.soft(RLIMIT_RSS);
        let policy = scheduling.policy & !SCHED_RESET_ON_FORK;
        let cpu = scheduling.last_cpu;
        let [pending, blocked, ignored, caught] = self.signals().map(|set| set & i32::MAX as u64);
        let stack = program.stack;
        let heap = self.space.heap.start;
        let status = process.exit_status.unwrap_or(0);
        format!(
            "{id} ({name}) {state} {parent} {group} {session} 0 -1 {TASK_FLAGS} 0 0 0 0 {ticks} 0 {children_ticks} 0 \
             {priority} {nice} {threads} 0 {started} {size} {pages} {rss_limit} 0 0 {stack} 0 0 {pending} {blocked} \
             {ignored} {caught} 0 0 0 {exit_signal} {cpu} 0 {policy} 0 0 0 0 0 {heap} {} {} {} {} {status}\n",
            program.args.start, program.args.end, program.env.start, program.env.end
        )
    }

    fn statm(&self) -> String {
        let sizes = [self.space.bytes_where(|_| true), self.space.resident_bytes, self.space.bytes_where(Vma::is_data)];
        let [size, resident, data] = sizes.map(|bytes| bytes / PAGE);
        format!("{size} {resident} 0 0 0 {data} 0\n")
    }

    fn status(&self) -> String {
        let process = self.process;
        let (letter, state) = self.state();
        let credentials = self.task.map_or(&process.credentials, |task| &task.credentials);
        let ids = |ids: Ids| format!("{}\t{}\t{}\t{}", ids.real, ids.effective, ids.saved, ids.fs);
        let groups: String = credentials.groups().iter().map(|group| group.to_string() + " ").collect();
        let pid = local_id(process.id);
        let parent = process.visible_parent();
        let umask = process.umask;
        let id = self.id();
        let name = self.name();
        let mut text = format!(
            "Name:\t{name}\nUmask:\t{umask:04o}\nState:\t{letter} ({state})\nTgid:\t{pid}\nNgid:\t0\nPid:\t{id}\n\
             PPid:\t{parent}\nTracerPid:\t0\nUid:\t{}\nGid:\t{}\nFDSize:\t{}\nGroups:\t{groups}\n",
            ids(credentials.uid()),
            ids(credentials.gid()),
            process.fds.len().next_power_of_two().max(64),
        );
        let space = self.space;
        let resident = self.space.resident_bytes;
        let sizes = [
            ("VmPeak", space.bytes_where(|_| true)),
            ("VmSize", space.bytes_where(|_| true)),
            ("VmLck", space.bytes_where(|vma| vma.flags.contains(VmaFlags::LOCKED))),
            ("VmHWM", process.usage.peak_resident_bytes.max(space.peak_resident_bytes)),
            ("VmRSS", resident),
            ("RssAnon", resident),
            ("RssFile", 0),
            ("RssShmem", 0),
            ("VmData", space.bytes_where(Vma::is_data)),
            ("VmStk", space.bytes_where(|vma| vma.flags.contains(VmaFlags::GROWS_DOWN))),
            ("VmSwap", 0),
        ];
        if process.exit_status.is_none() {
            for (label, bytes) in sizes {
                let _ = writeln!(text, "{label}:\t{:>8} kB", bytes / 1024);
            }
        }
        let queued = process.pending.len() + self.task.map_or(0, |task| task.pending_signals.len());
        let threads = process.tasks.len().max(1);
        let max_queued = process.limits.soft(RLIMIT_SIGPENDING);
        let _ = writeln!(text, "Threads:\t{threads}\nSigQ:\t{queued}/{max_queued}");
        let [pending, blocked, ignored, caught] = self.signals();
        let sets = credentials.capabilities();
        let masks = [
            ("SigPnd", pending),
            ("ShdPnd", process.pending.set()),
            ("SigBlk", blocked),
            ("SigIgn", ignored),
            ("SigCgt", caught),
            ("CapInh", sets.inheritable),
            ("CapPrm", sets.permitted),
            ("CapEff", sets.effective),
            ("CapBnd", sets.bounding),
            ("CapAmb", sets.ambient),
        ];
        for (label, mask) in masks {
            _ = writeln!(text, "{label}:\t{mask:016x}");
        }
        let usage = self.task.map_or(process.usage, |task| task.usage);
        let cpus = self.cpus & self.task.map_or(CpuMask::MAX, |task| task.scheduling.affinity);
        let cpu_list = format_list(cpus);
        text + &format!(
            "NoNewPrivs:\t{}\nSeccomp:\t{}\nSeccomp_filters:\t{}\nCpus_allowed:\t{cpus:x}\nCpus_allowed_list:\t{cpu_list}\n\
             Mems_allowed:\t1\nMems_allowed_list:\t0\nvoluntary_ctxt_switches:\t{}\nnonvoluntary_ctxt_switches:\t{}\n",
            u8::from(credentials.no_new_privileges()),
            self.task.map_or(0, |task| task.seccomp.mode()),
            self.task.map_or(0, |task| task.seccomp.filters().len()),
            usage.voluntary_switches,
            usage.involuntary_switches,
        )
    }

    /// Files are in memory, so no process causes disk I/O itself.
    fn io(&self) -> String {
        let IoCounts { calls: [reads, writes], bytes: [read, written] } = self.usage().io;
        format!(
            "rchar: {read}\nwchar: {written}\nsyscr: {reads}\nsyscw: {writes}\nread_bytes: 0\nwrite_bytes: 0\n\
             cancelled_write_bytes: 0\n"
        )
    }

    fn limits(&self) -> String {
        let mut text = format!("{:<25} {:<20} {:<20} {:<10}\n", "Limit", "Soft Limit", "Hard Limit", "Units");
        for (resource, (name, unit)) in (0..).zip(LIMIT_NAMES) {
            let limit = self.process.limits.get(resource);
            let [soft, hard] =
                [limit.soft, limit.hard].map(|n| if n == UNLIMITED { "unlimited".into() } else { n.to_string() });
            let _ = writeln!(text, "Max {name:<21} {soft:<20} {hard:<20} {unit:<10}");
        }
        text
    }
}

/// Escapes the characters that separate the fields of `mounts`, as fstab(5) does.
fn escape_path(path: &[u8]) -> String {
    let escape = |c: char| if matches!(c, ' ' | '\t' | '\n' | '\\') { format!("\\{:03o}", c as u8) } else { c.into() };
    String::from_utf8_lossy(path).chars().map(escape).collect()
}

/// Returns the lines of `smaps` for resident memory.
fn resident_lines(resident: u64, is_shared: bool) -> String {
    let [private, shared] = if is_shared { [0, resident] } else { [resident, 0] };
    let lines = [
        ("Rss:", resident),
        ("Pss:", resident),
        ("Shared_Clean:", 0),
        ("Shared_Dirty:", shared),
        ("Private_Clean:", 0),
        ("Private_Dirty:", private),
        ("Anonymous:", private),
        ("AnonHugePages:", 0),
        ("Swap:", 0),
    ];
    lines.map(|(label, bytes)| format!("{label:<16}{:>8} kB\n", bytes / 1024)).concat()
}

impl Libos {
    /// Generates the text of a file in `/proc/PID`.
    pub(crate) fn render_process_file(
        &self,
        subject: Subject,
        file: ProcessFile,
        backend: &mut dyn Backend,
    ) -> Result<Vec<u8>, Errno> {
        let process = self.tasks.process(subject.pid).ok_or(Errno::ESRCH)?;
        let no_space = AddressSpace::default();
        let space = if process.exit_status.is_none() {
            self.memory.space(process.space).unwrap_or(&no_space)
        } else {
            &no_space
        };
        let task = self.tasks.task(subject.thread.unwrap_or(TaskId(subject.pid)));
        let view = View { subject, process, task, space, cpus: self.tasks.cpus().all() };
        let container = container_of(subject.pid);
        let program = &process.program;
        let mut read = |range: Range<u64>| {
            let len = if process.exit_status.is_none() { range.end - range.start } else { 0 };
            self.memory.read_memory(&self.fs, process.space, range.start, len, backend)
        };
        if matches!(
            file,
            ProcessFile::Auxv | ProcessFile::Environment | ProcessFile::Io | ProcessFile::Maps | ProcessFile::Smaps
        ) {
            self.tasks.check_inspectable(subject.pid)?;
        }
        Ok(match file {
            ProcessFile::Auxv => return Ok(program.auxv.as_bytes().to_vec()),
            ProcessFile::Environment => return Ok(read(program.env.clone())),
            ProcessFile::CommandLine => {
                // Servers overwrite their arguments with a status line, which may extend into the environment.
                let args = read(program.args.clone());
                if args.last().is_none_or(|&byte| byte == 0) {
                    return Ok(args);
                }
                let title = read(program.args.start..program.env.end);
                return Ok(title.split_inclusive(|&byte| byte == 0).next().unwrap_or_default().to_vec());
            }
            ProcessFile::Cgroup => "0::/\n".into(),
            ProcessFile::Cpuset => "/\n".into(),
            ProcessFile::Children => {
                let is_child = |child: &&Process| subject.thread.is_none_or(|id| id == child.parent_thread);
                self.tasks
                    .processes()
                    .children_of(subject.pid)
                    .filter(is_child)
                    .map(|child| format!("{} ", local_id(child.id)))
                    .collect()
            }
            ProcessFile::Comm => view.name() + "\n",
            ProcessFile::CoredumpFilter => format!("{:08x}\n", process.core_filter),
            ProcessFile::FdInfo(fd) => self.render_fd_info(process, fd).ok_or(Errno::ENOENT)?,
            ProcessFile::GroupIdMap | ProcessFile::UserIdMap => format!("{0:10} {0:10} {1:10}\n", 0, u32::MAX),
            ProcessFile::Io => view.io(),
            ProcessFile::Limits => view.limits(),
            ProcessFile::Maps => self.render_maps(container, space, false),
            ProcessFile::Smaps => self.render_maps(container, space, true),
            ProcessFile::SmapsRollup => {
                format!(
                    "{:<73}[rollup]\n{}",
                    "00000000-00000000 ---p 00000000 00:00 0",
                    resident_lines(space.resident_bytes, false)
                )
            }
            ProcessFile::MountInfo | ProcessFile::Mounts => {
                self.render_mounts(container, file == ProcessFile::MountInfo)
            }
            ProcessFile::OomScoreAdj => format!("{}\n", process.oom_score_adj),
            ProcessFile::Stat => view.stat(),
            ProcessFile::Statm => view.statm(),
            ProcessFile::Status => view.status(),
            ProcessFile::TimerSlack => {
                let task = self.tasks.task(self.timer_slack_owner(subject)?).ok_or(Errno::ESRCH)?;
                format!("{}\n", task.scheduling.timer_slack_ns)
            }
            ProcessFile::Cwd | ProcessFile::Exe | ProcessFile::Memory | ProcessFile::Root => return Err(Errno::EINVAL),
        }
        .into_bytes())
    }

    fn render_fd_info(&self, process: &Process, fd: u32) -> Option<String> {
        let fd = process.fds.get(fd as usize).copied()??;
        let file = self.fs.file(fd.file)?;
        let mount = self.fs.file_system(&self.context, &self.tasks, Node::Open(fd.file)).mount_id();
        let flags = file.flags | if fd.close_on_exec { O_CLOEXEC } else { 0 };
        let details = if let FileKind::Inotify(id) = file.kind { self.fs.describe_watches(id) } else { String::new() };
        Some(format!("pos:\t{}\nflags:\t0{flags:o}\nmnt_id:\t{mount}\n{details}", file.offset))
    }

    /// Returns the thread whose timer slack the running thread reads or changes.
    fn timer_slack_owner(&self, subject: Subject) -> Result<TaskId, Errno> {
        let id = subject.thread.unwrap_or(TaskId(subject.pid));
        let caller = self.tasks.current_task().ok_or(Errno::ESRCH)?;
        if id != caller {
            self.tasks.credentials_of(self.tasks.process_of(caller.0))?.require(CAP_SYS_NICE)?;
        }
        Ok(id)
    }

    /// Applies a write by the process `caller`.
    pub(crate) fn write_process_file(
        &mut self,
        caller: u32,
        subject: Subject,
        file: ProcessFile,
        bytes: &[u8],
    ) -> Result<(), Errno> {
        let text = core::str::from_utf8(bytes).unwrap_or_default().trim_matches(['\0', '\n', ' ']);
        match file {
            ProcessFile::Comm if caller == subject.pid => {
                self.tasks.task_mut(subject.thread.unwrap_or(TaskId(caller))).ok_or(Errno::ESRCH)?.set_name(bytes);
            }
            ProcessFile::OomScoreAdj => {
                self.tasks.check_inspectable(subject.pid)?;
                let may_lower = self.tasks.credentials_of(caller)?.has(CAP_SYS_RESOURCE);
                let current = &mut self.tasks.process_mut(subject.pid).ok_or(Errno::ESRCH)?.oom_score_adj;
                *current = match text.parse() {
                    Ok(score @ -1000..0) if score < *current && !may_lower => return Err(Errno::EACCES),
                    Ok(score @ -1000..=1000) => score,
                    _ => return Err(Errno::EINVAL),
                };
            }
            ProcessFile::CoredumpFilter => {
                self.tasks.check_inspectable(subject.pid)?;
                let filter = match text.strip_prefix("0x") {
                    Some(digits) => u32::from_str_radix(digits, 16),
                    None => u32::from_str_radix(text, if text.starts_with('0') { 8 } else { 10 }),
                };
                self.tasks.process_mut(subject.pid).ok_or(Errno::ESRCH)?.core_filter =
                    filter.map_err(|_| Errno::EINVAL)? & CORE_FILTER_BITS;
            }
            ProcessFile::TimerSlack => {
                let slack_ns = text.parse().map_err(|_| Errno::EINVAL)?;
                let id = self.timer_slack_owner(subject)?;
                self.tasks.task_mut(id).ok_or(Errno::ESRCH)?.scheduling.set_timer_slack(slack_ns);
            }
            _ => return Err(Errno::EINVAL),
        }
        Ok(())
    }

    pub(crate) fn render_mounts(&self, container: usize, as_mountinfo: bool) -> String {
        let mut text = String::new();
        for (id @ MountId(number), mount) in self.fs.vfs().mounts.of_container(container) {
            let Some(path) = self.fs.vfs().path_of(Node::File(mount.root, id)) else { continue };
            let path = escape_path(&path);
            let kind = mount.kind.name();
            let access = if mount.is_read_only { "ro" } else { "rw" };
            let no_exec = if mount.allows_exec { "" } else { ",noexec" };
            let parent = if let Some(Node::File(_, MountId(parent))) = mount.point { parent } else { 0 };
            let minor = self.fs.vfs().get(mount.root).map_or(0, |root| root.minor);
            let root = escape_path(&mount.subpath);
            text += &match as_mountinfo {
                true => format!(
                    "{number} {parent} 0:{minor} /{root} {path} {access}{no_exec},relatime - {kind} {kind} rw\n"
                ),
                false => format!("{kind} {path} {kind} {access}{no_exec},relatime 0 0\n"),
            };
        }
        text
    }

    /// Only the resident size of the whole address space is measured, so `smaps` divides it among the readable mappings
    /// by their size.
    fn render_maps(&self, container: usize, space: &AddressSpace, with_sizes: bool) -> String {
        let mut text = String::new();
        let readable = space.bytes_where(|vma| vma.protection.read).max(1);
        for (Range { start, end }, vma) in space.vmas.iter() {
            let shows_read = vma.protection.read && !vma.flags.contains(VmaFlags::IMPLIED_READ);
            let letters = [(shows_read, 'r'), (vma.protection.write, 'w'), (vma.protection.execute, 'x')];
            let access: String = letters.iter().map(|&(is_set, letter)| if is_set { letter } else { '-' }).collect();
            let sharing = if vma.is_shared() { 's' } else { 'p' };
            let (ino, offset) = vma.file.unwrap_or_default();
            let (device, number) =
                self.fs.vfs().get(ino).map_or((0, 0), |inode| (inode.minor, crate::fs::volume::id_of(ino)));
            let path = if ino == 0 {
                vma.name.as_str().into()
            } else {
                String::from_utf8_lossy(&self.mapped_path(container, ino)).into_owned()
            };
            let line = format!("{start:08x}-{end:08x} {access}{sharing} {offset:08x} 00:{device:02x} {number} ");
            let _ = if path.is_empty() { writeln!(text, "{line}") } else { writeln!(text, "{line:<73}{path}") };
            if with_sizes {
                let len = if vma.protection.read { end - start } else { 0 };
                let share = (u128::from(space.resident_bytes) * u128::from(len) / u128::from(readable)) as u64;
                let is_locked = vma.flags.contains(VmaFlags::LOCKED);
                let (resident, locked) = if is_locked { (len, len / 1024) } else { (share / PAGE * PAGE, 0) };
                let flags = [
                    (shows_read, "rd "),
                    (vma.protection.write, "wr "),
                    (vma.protection.execute, "ex "),
                    (is_locked, "lo "),
                    (vma.flags.contains(VmaFlags::DONT_DUMP), "dd "),
                    (vma.flags.contains(VmaFlags::SEALED), "sl "),
                ];
                let flags: String = flags.iter().filter(|flag| flag.0).map(|flag| flag.1).collect();
                let size = (end - start) / 1024;
                let resident = resident_lines(resident, vma.is_shared());
                let _ = writeln!(
                    text,
                    "{:<16}{size:>8} kB\n{resident}{:<16}{locked:>8} kB\nVmFlags: {flags}",
                    "Size:", "Locked:"
                );
            }
        }
        text
    }

    fn mapped_path(&self, container: usize, ino: Ino) -> Vec<u8> {
        let open = || {
            self.fs
                .open_files()
                .iter()
                .find(|(_, file)| matches!(file.node, Some(Node::File(other, _)) if other == ino))
                .map(|(_, file)| file.path.clone())
        };
        self.fs.vfs().path_in(container, ino).or_else(open).unwrap_or_else(|| b"(deleted)".to_vec())
    }
}
