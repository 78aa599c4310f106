//! Core dumps: a fatal signal writes the file `core` to the working directory, if `RLIMIT_CORE` allows it.
//!
//! Source: core(5), signal(7).

use crate::abi::Errno;
use crate::abi::core_file::{FileHeader, ProcessInfo, Segment, ThreadStatus, append_note, user_regs};
use crate::fs::path::{Follow, PathLookup, Resolve, WalkOptions};
use crate::ids::{Ino, local_id};
use crate::syscall::context::SyscallContext;
use crate::task::process::CORE_DUMPED;
use crate::vma::{Backing, PAGE, Vma, VmaFlags};
use alloc::vec::Vec;
use linux_raw_sys::general::{
    O_CREAT, O_EXCL, O_WRONLY, RLIMIT_CORE, RLIMIT_FSIZE, SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGQUIT, SIGSEGV, SIGSYS,
    SIGTRAP, SIGXCPU, SIGXFSZ,
};
use object::elf::{NT_AUXV, NT_PRPSINFO, NT_PRSTATUS, PF_R, PF_W, PF_X, PT_LOAD, PT_NOTE};
use zerocopy::IntoBytes;

const CORE_SIGNALS: [u32; 10] = [SIGQUIT, SIGILL, SIGTRAP, SIGABRT, SIGBUS, SIGFPE, SIGSEGV, SIGXCPU, SIGXFSZ, SIGSYS];
// The bits of `/proc/PID/coredump_filter`.
const ANONYMOUS_PRIVATE: u32 = 1;
const ANONYMOUS_SHARED: u32 = 2;
const FILE_PRIVATE: u32 = 4;
const FILE_SHARED: u32 = 8;

/// Returns whether a dump contains a mapping's data. A private mapping that may have been written counts as anonymous.
fn is_dumped(vma: &Vma, filter: u32) -> bool {
    let kinds = match (vma.backing, vma.file) {
        (Backing::BeyondEof, _) => 0,
        (Backing::Shared(..), None) => ANONYMOUS_SHARED,
        (Backing::Shared(..), Some(_)) => FILE_SHARED,
        (_, None) => ANONYMOUS_PRIVATE,
        (Backing::Private, _) if !vma.protection.execute => ANONYMOUS_PRIVATE | FILE_PRIVATE,
        _ if vma.protection.write => ANONYMOUS_PRIVATE | FILE_PRIVATE,
        _ => FILE_PRIVATE,
    };
    kinds & filter != 0 && vma.protection.read && !vma.flags.contains(VmaFlags::DONT_DUMP)
}

impl SyscallContext<'_> {
    /// Ends the process because of a signal.
    pub(super) fn exit_by_signal(&mut self, signal: u32) {
        let limits = self.process().limits;
        let max_memory = self.os.context.config.max_memory;
        let limit = limits.soft(RLIMIT_CORE).min(limits.soft(RLIMIT_FSIZE)).min(max_memory) / PAGE * PAGE;
        let mut status = signal as i32;
        if CORE_SIGNALS.contains(&signal)
            && limit > 0
            && self.process().is_dumpable
            && let Ok(ino) = self.create_core_file()
        {
            // As on Linux, a truncated dump counts too.
            let _ = self.write_core_file(ino, signal, limit);
            status |= CORE_DUMPED;
        }
        self.exit_process(status);
    }

    fn find_core_file(&mut self) -> Result<PathLookup, Errno> {
        let options = WalkOptions { follow: Follow::Never, resolve: Resolve::empty() };
        let cwd = self.process().cwd;
        self.os.fs.walk_with(&self.os.context, &self.os.tasks, self.pid, cwd, b"core", options)
    }

    fn create_core_file(&mut self) -> Result<Ino, Errno> {
        let pid = self.pid;
        let old = self.find_core_file()?;
        let _ = self.os.fs.remove(&mut self.os.context, &self.os.tasks, pid, &old, false);
        self.os.fs.reap_orphans(&mut self.os.context, self.backend);
        let lookup = self.find_core_file()?;
        let (node, _) = self.os.fs.find_or_create(
            &mut self.os.context,
            &self.os.tasks,
            pid,
            &lookup,
            O_CREAT | O_EXCL | O_WRONLY,
            0o600,
        )?;
        self.os.fs.ino_of(node).ok_or(Errno::EIO)
    }

    /// Describes the process and its threads. A debugger takes the first thread for the one that got the signal.
    fn core_notes(&mut self, signal: u32) -> Vec<u8> {
        let credentials = self.credentials();
        let name = self.task().name;
        let pid = self.pid;
        let tid = self.tid;
        let process = self.process();
        let program = process.program.clone();
        let others = process.tasks.clone();
        let parent = process.parent;
        let group = process.group;
        let session = process.session;
        let uid = credentials.uid().real;
        let gid = credentials.gid().real;
        let ids = [pid, parent, group, session].map(local_id);
        let mut notes = Vec::new();
        let mut info = ProcessInfo { uid, gid, ids, name, ..ProcessInfo::default() };
        let len = (program.args.end - program.args.start).min(info.args.len() as u64 - 1);
        let args = self.os.memory.read_memory(&self.os.fs, self.space, program.args.start, len, self.backend);
        for (to, byte) in info.args.iter_mut().zip(args) {
            *to = if byte == 0 { b' ' } else { byte };
        }
        append_note(&mut notes, NT_PRPSINFO, info.as_bytes());
        append_note(&mut notes, NT_AUXV, program.auxv.as_bytes());
        let threads = [tid].into_iter().chain(others.into_iter().filter(|&id| id != tid));
        for task in threads.filter_map(|id| self.os.tasks.task(id)) {
            let status = ThreadStatus {
                signal,
                current_signal: signal,
                pending: task.pending_signals.set(),
                blocked: task.signal_mask,
                ids: [task.id.0, parent, group, session].map(local_id),
                regs: user_regs(if task.id == tid { self.regs } else { &task.regs }),
                ..ThreadStatus::default()
            };
            append_note(&mut notes, NT_PRSTATUS, status.as_bytes());
        }
        notes
    }

    /// Writes at most `limit` bytes. Pages of zeros become holes.
    fn write_core_file(&mut self, ino: Ino, signal: u32, limit: u64) -> Result<(), Errno> {
        let notes = self.core_notes(signal);
        let filter = self.process().core_filter;
        let vmas = &self.address_space().vmas;
        let offset = (size_of::<FileHeader>() + (vmas.len() + 1) * size_of::<Segment>()) as u64;
        let mut segments =
            alloc::vec![Segment { kind: PT_NOTE.0, offset, file_len: notes.len() as u64, ..Segment::default() }];
        let mut offset = (offset + notes.len() as u64).next_multiple_of(PAGE);
        for (range, vma) in vmas.iter() {
            let access = [(vma.protection.read, PF_R), (vma.protection.write, PF_W), (vma.protection.execute, PF_X)];
            let flags = access.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.0).sum();
            let addr = range.start;
            let memory_len = range.end - range.start;
            let file_len = if is_dumped(vma, filter) { memory_len } else { 0 };
            segments.push(Segment {
                kind: PT_LOAD.0,
                flags,
                offset,
                addr,
                physical_addr: 0,
                file_len,
                memory_len,
                alignment: PAGE,
            });
            offset += file_len;
        }
        let mut headers = [FileHeader::new(segments.len() as u16).as_bytes(), segments.as_bytes(), &notes].concat();
        headers.truncate(limit as usize);
        self.os.fs.write_file(&mut self.os.context, ino, 0, &headers, self.backend)?;
        for segment in &segments[1..] {
            for done in (0..segment.file_len.min(limit.saturating_sub(segment.offset))).step_by(PAGE as usize) {
                let page = self.os.memory.read_memory(&self.os.fs, self.space, segment.addr + done, PAGE, self.backend);
                if page.iter().any(|&byte| byte != 0) {
                    self.os.fs.write_file(&mut self.os.context, ino, segment.offset + done, &page, self.backend)?;
                }
            }
        }
        self.os.fs.resize_file(&mut self.os.context, ino, offset.min(limit), self.backend)
    }
}
