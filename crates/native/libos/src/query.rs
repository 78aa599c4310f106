//! Serves the queries of observers ([`pollux_view::Query`]).
//!
//! Invariants: a query changes nothing that the guest or a digest can see, so one replica alone may serve it. Its response
//! has a bounded size.

mod sockets;

use crate::abi::{KERNEL_RELEASE, Regs};
use crate::backend::{AddressSpaceId, Backend, TaskId};
use crate::fs::file::{is_readable, is_writable};
use crate::ids::{Ino, container_of, first_pid};
use crate::kernel::Libos;
use crate::node::{Node, ProcessFile, Subject};
use crate::task::clock::LOAD_ONE;
use crate::task::process::Process;
use crate::task::thread::{Task, TaskState};
use crate::vma::Vma;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use linux_raw_sys::general as nr;
use pollux_view::{
    self as view, ByteBuf, FutexWait, GuestView, MAX_READ_BYTES, MemoryPart, MemoryRead, Program, Query, QueryError,
    Wait, encode,
};
use zerocopy::IntoBytes;

const MAX_RESPONSE_BYTES: usize = 15 << 20;
/// An upper bound on the encoded numbers of one entry of a list.
const ENTRY_BYTES: usize = 96;
const MAX_ARGS_BYTES: u64 = 4096;
/// The stack memory that is copied for one thread, and for all threads of a process.
const MAX_STACK_BYTES: u64 = 256 << 10;
const MAX_STACKS_BYTES: u64 = 8 << 20;

/// What only the backend knows.
pub trait QueryHost {
    fn backend(&mut self) -> &mut dyn Backend;
    /// Returns the number of steps so far.
    fn steps(&self) -> u64;
    fn resident_bytes(&self, space: AddressSpaceId) -> u64;
    /// Returns a task's current registers, given those that the library OS has saved.
    fn registers(&self, task: TaskId, saved: Regs) -> Regs;
}

type QueryResult<T> = Result<T, QueryError>;

impl Libos {
    /// Returns the encoded response to an encoded query. `used_bytes` is the memory that all programs occupy.
    pub fn query(&mut self, query: &[u8], used_bytes: u64, host: &mut dyn QueryHost) -> Vec<u8> {
        let mut reader = Reader { os: self, host, remaining_bytes: MAX_RESPONSE_BYTES };
        match view::decode(query) {
            None => encode(&QueryResult::<()>::Err(QueryError::Unknown)),
            Some(Query::View) => encode(&reader.view(used_bytes)),
            Some(Query::Mounts) => encode(&QueryResult::Ok(reader.mounts())),
            Some(Query::Files { pid }) => encode(&reader.files(pid)),
            Some(Query::Mappings { pid }) => encode(&reader.mappings(pid, |_| true)),
            Some(Query::Threads { pid, with_stacks }) => encode(&reader.thread_states(pid, with_stacks)),
            Some(Query::Memory { pid, address, len }) => {
                let range = address..address.saturating_add(len.into());
                encode(
                    &reader
                        .process(pid)
                        .map(|process| ByteBuf::from(reader.read(process, &range, MAX_READ_BYTES.into()))),
                )
            }
            Some(Query::ProcessFile { pid, name }) => encode(&reader.process_file(pid, &name).map(ByteBuf::from)),
            Some(Query::FindProcess { name }) => encode(&reader.find_process(&name)),
            Some(Query::Read { pid, reads }) => encode(&reader.read_all(pid, &reads)),
            Some(Query::ReadFile { path, offset, len }) => {
                encode(&self.peek_file(&path, offset, len, host.backend()).ok_or(QueryError::NotFound))
            }
        }
    }

    /// Returns the process of the running task.
    #[must_use]
    pub fn current_pid(&self) -> Option<u32> {
        self.tasks.current_task().map(|id| self.tasks.process_of(id.0))
    }

    /// Returns the readable start of a range of a process's memory. It is empty if the process does not run.
    pub fn peek_memory(&self, pid: u32, range: &Range<u64>, backend: &mut dyn Backend) -> Vec<u8> {
        let process = self.tasks.process(pid).filter(|process| !process.tasks.is_empty());
        let len = range.end.saturating_sub(range.start).min(MAX_READ_BYTES.into());
        process
            .map(|process| self.memory.read_memory(&self.fs, process.space, range.start, len, backend))
            .unwrap_or_default()
    }

    /// Files on a disk are excluded, because reading one may need a disk request. The first process of the running
    /// thread's container must be able to reach the file.
    fn peek_file(&mut self, path: &str, offset: u64, len: u32, backend: &mut dyn Backend) -> Option<ByteBuf> {
        let container = self.tasks.current_container();
        let root = self.fs.vfs().mounts.root_of(container);
        let lookup = self.fs.walk(
            &self.context,
            &self.tasks,
            first_pid(container),
            root,
            path.trim_start_matches('/').as_bytes(),
            true,
        );
        let node = lookup.ok()?.existing_node().ok()?;
        let ino = self.fs.ino_of(node).filter(|&ino| self.fs.vfs().disk_of(ino).is_none())?;
        let mut bytes = alloc::vec![0; len.min(MAX_READ_BYTES) as usize];
        let len = self.fs.read_file(ino, offset, &mut bytes, backend).ok()?;
        bytes.truncate(len);
        Some(bytes.into())
    }
}

/// Builds one response.
struct Reader<'a> {
    os: &'a Libos,
    host: &'a mut dyn QueryHost,
    remaining_bytes: usize,
}

/// Returns the letters whose condition holds.
fn letters(flags: &[(bool, char)]) -> String {
    flags.iter().filter(|flag| flag.0).map(|flag| flag.1).collect()
}

fn state_letter(process: &Process, task: &Task) -> char {
    match task.state {
        _ if process.is_stopped => 'T',
        TaskState::Blocked => 'S',
        _ => 'R',
    }
}

impl<'a> Reader<'a> {
    /// Converts the text of a list's entry, and charges the entry to the limit of the response.
    fn text(&mut self, bytes: &[u8]) -> QueryResult<String> {
        let text = String::from_utf8_lossy(bytes).into_owned();
        self.remaining_bytes =
            self.remaining_bytes.checked_sub(ENTRY_BYTES + text.len()).ok_or(QueryError::TooLarge)?;
        Ok(text)
    }

    fn process(&self, pid: u32) -> QueryResult<&'a Process> {
        self.os.tasks.process(pid).ok_or(QueryError::NotFound)
    }

    fn tasks(&self, process: &'a Process) -> impl Iterator<Item = &'a Task> + use<'a> {
        let tasks = &self.os.tasks;
        process.tasks.iter().filter_map(|&id| tasks.task(id))
    }

    fn name(&self, process: &'a Process) -> &'a [u8] {
        let last_name = process.last_name.split(|byte| *byte == 0).next().unwrap_or_default();
        self.os.tasks.task(TaskId(process.id)).map_or(last_name, Task::name)
    }

    fn read(&mut self, process: &Process, range: &Range<u64>, max_bytes: u64) -> Vec<u8> {
        let end = range.end.min(range.start.saturating_add(max_bytes));
        self.os.peek_memory(process.id, &(range.start..end), self.host.backend())
    }

    fn find_process(&self, name: &str) -> QueryResult<u32> {
        let running = self.os.tasks.processes().values().filter(|process| !process.tasks.is_empty());
        let named = running.filter(|process| self.name(process) == name.as_bytes());
        named.min_by_key(|process| process.started_ns).map(|process| process.id).ok_or(QueryError::NotFound)
    }

    fn read_all(&mut self, pid: u32, reads: &[MemoryRead]) -> QueryResult<(u64, Vec<MemoryPart>)> {
        let process = self.process(pid)?;
        if reads.len() > MemoryRead::MAX_READS {
            return Err(QueryError::TooLarge);
        }
        let mut parts = Vec::new();
        for read in reads {
            parts.push(read.perform(|address, len| self.read(process, &(address..u64::MAX), len.into())));
        }
        Ok((self.host.steps(), parts))
    }

    fn view(&mut self, used_bytes: u64) -> QueryResult<GuestView> {
        let os = self.os;
        let memory = self.os.memory.memory_summary(&self.os.context, &self.os.fs);
        let system = view::System {
            hostname: self.text(os.system.hostname())?,
            release: KERNEL_RELEASE.into(),
            up_ns: self.host.backend().now().0,
            load: os.tasks.load_averages().map(|load| load as f64 / LOAD_ONE as f64),
            memory_kib: memory.total / 1024,
            free_kib: memory.total.saturating_sub(used_bytes).saturating_sub(memory.files) / 1024,
            ..Default::default()
        };
        let programs =
            os.tasks.processes().values().map(|process| self.program(process)).collect::<QueryResult<_>>()?;
        let log = os.diagnostics.kernel_log().cloned().collect();
        Ok(GuestView { icount: self.host.steps(), system, programs, sockets: self.sockets()?, log })
    }

    fn program(&mut self, process: &'a Process) -> QueryResult<Program> {
        let preload = Program::find_preload(&self.read(process, &process.program.env, Program::MAX_ENVIRONMENT_BYTES));
        let threads: Vec<_> = self.tasks(process).map(|task| self.thread(process, task)).collect::<QueryResult<_>>()?;
        Ok(Program {
            process: self.summary(process)?,
            executable: self.text(&self.executable(process))?,
            code: self.mappings(process.id, |vma| vma.protection.execute)?,
            preload: preload.map(|value| self.text(value.as_bytes())).transpose()?,
            pid_namespace: container_of(process.id) as _,
            threads,
        })
    }

    /// Returns the CPU time that the running ones of `tasks` have not been charged yet.
    fn uncharged_ns(&mut self, tasks: impl Iterator<Item = TaskId> + Clone) -> u64 {
        self.os.tasks.uncharged_ns(self.host.backend().now(), |running| tasks.clone().any(|id| id == running))
    }

    fn summary(&mut self, process: &'a Process) -> QueryResult<view::Process> {
        let comm = self.text(self.name(process))?;
        let first = self.tasks(process).next();
        let args = self.read(process, &process.program.args, MAX_ARGS_BYTES);
        let args = self.text(&args)?.replace('\0', " ");
        let nice = first.map_or(0, |task| task.scheduling.nice);
        let state = first.map_or('Z', |task| state_letter(process, task));
        let is_leader = process.session == process.id;
        let threads = process.tasks.len() as u32;
        let space = first.and(self.os.memory.space(process.space));
        let terminal_name = |id: u32| {
            if (id as usize) < self.os.context.config.containers.len() {
                "console".into()
            } else {
                format!("pts/{}", id - 1)
            }
        };
        Ok(view::Process {
            pid: process.id,
            ppid: process.parent,
            uid: process.credentials.uid().effective,
            stat: letters(&[(true, state), (nice < 0, '<'), (nice > 0, 'N'), (is_leader, 's'), (threads > 1, 'l')]),
            args: if args.trim_end().is_empty() { format!("[{comm}]") } else { args.trim_end().into() },
            comm,
            rss_kib: space.map_or(0, |_| self.host.resident_bytes(process.space)) / 1024,
            vsz_kib: space.map_or(0, |space| space.bytes_where(|_| true)) / 1024,
            threads,
            tty: self.os.terminals.controlling_terminal(process.session).map(terminal_name),
            started_ns: process.started_ns,
            cpu_ns: process.usage.cpu_ns.saturating_add(self.uncharged_ns(process.tasks.iter().copied())),
            nice,
            task: 0,
        })
    }

    fn thread(&mut self, process: &Process, task: &Task) -> QueryResult<view::Thread> {
        let call = if state_letter(process, task) == 'S' { task.blocked_syscall } else { None };
        let wait = call.map(|(number, [first, second, third, fourth, ..])| match number as u32 {
            nr::__NR_futex => Wait::Futex(FutexWait::new([first, second, third, fourth], |at| {
                self.read(process, &(at..u64::MAX), 4).try_into().ok()
            })),
            nr::__NR_read | nr::__NR_readv | nr::__NR_recvfrom | nr::__NR_recvmsg | nr::__NR_splice => {
                Wait::Read(first as u32)
            }
            nr::__NR_poll | nr::__NR_ppoll if second != 0 => Wait::Poll,
            nr::__NR_select | nr::__NR_pselect6 if first != 0 => Wait::Poll,
            nr::__NR_epoll_wait | nr::__NR_epoll_pwait | nr::__NR_epoll_pwait2 => Wait::Poll,
            _ => Wait::Other,
        });
        Ok(view::Thread {
            tid: task.id.0,
            local_tid: crate::ids::local_id(task.id.0),
            name: self.text(task.name())?,
            state: state_letter(process, task),
            cpu_ns: task.usage.cpu_ns.saturating_add(self.uncharged_ns([task.id].into_iter())),
            pc: task.regs.pc,
            exit_futex: task.clear_child_tid,
            wait,
        })
    }

    fn thread_states(&mut self, pid: u32, with_stacks: bool) -> QueryResult<Vec<view::ThreadState>> {
        let process = self.process(pid)?;
        let share = MAX_STACKS_BYTES / process.tasks.len().max(1) as u64;
        let tasks = self.tasks(process);
        let stack_bytes = if with_stacks { share.min(MAX_STACK_BYTES) } else { 0 };
        self.remaining_bytes -= MAX_STACKS_BYTES as usize;
        let describe = |task: &Task| {
            let regs = self.host.registers(task.id, task.regs);
            Ok(view::ThreadState {
                tid: task.id.0,
                name: self.text(task.name())?,
                syscall: task.blocked_syscall.map(|(number, _)| crate::syscall::name_of(number as u32)),
                registers: core::array::from_fn(|index| regs.general[index]),
                pc: regs.pc,
                stack: self.read(process, &(regs.stack_pointer()..u64::MAX), stack_bytes).into(),
            })
        };
        tasks.map(describe).collect()
    }

    /// Returns the path of a file. `last_path` is used if it has none, or only an older link.
    fn file_name(&self, pid: u32, ino: Ino, last_path: &[u8]) -> Vec<u8> {
        match self.os.fs.vfs().get(ino).is_ok_and(|inode| inode.nlink > 0) {
            true => self.os.fs.vfs().path_in(container_of(pid), ino).unwrap_or_else(|| last_path.into()),
            false => [last_path.strip_suffix(b" (deleted)").unwrap_or(last_path), b" (deleted)"].concat(),
        }
    }

    fn executable(&self, process: &Process) -> Vec<u8> {
        let ino = if process.tasks.is_empty() { None } else { process.program.ino };
        ino.map(|ino| self.file_name(process.id, ino, &process.program.path)).unwrap_or_default()
    }

    fn mappings(&mut self, pid: u32, is_wanted: fn(&Vma) -> bool) -> QueryResult<Vec<view::Mapping>> {
        let process = self.process(pid)?;
        let space = if process.tasks.is_empty() { None } else { self.os.memory.space(process.space) };
        let describe = |(Range { start, end }, vma): (Range<u64>, &Vma)| {
            let name = match vma.file {
                Some((ino, _)) if Some(ino) == process.program.ino => self.executable(process),
                Some((ino, _)) => self.file_name(pid, ino, b"?"),
                None => vma.name.as_str().into(),
            };
            let access = [(vma.protection.read, 'r'), (vma.protection.write, 'w'), (vma.protection.execute, 'x')];
            let access = access.into_iter().map(|(is_set, letter)| if is_set { letter } else { '-' });
            let mode = access.chain([if vma.is_shared() { 's' } else { 'p' }]).collect();
            Ok(view::Mapping { start, end, mode, offset: vma.file.unwrap_or_default().1, name: self.text(&name)? })
        };
        space.into_iter().flat_map(|space| space.vmas.iter()).filter(|(_, vma)| is_wanted(vma)).map(describe).collect()
    }

    fn files(&mut self, pid: u32) -> QueryResult<Vec<view::File>> {
        let mut files = Vec::new();
        for (fd, entry) in (0..).zip(self.process(pid)?.fds.iter()) {
            let Some(file) = entry.and_then(|entry| self.os.fs.file(entry.file)) else { continue };
            let mode = letters(&[(is_readable(file.flags), 'r'), (is_writable(file.flags), 'w')]);
            let name = if let Some(Node::File(ino, _)) = file.node {
                self.file_name(pid, ino, &file.path)
            } else {
                file.path.clone()
            };
            files.push(view::File { fd, mode, name: self.text(&name)?, position: file.offset as i64 });
        }
        Ok(files)
    }

    fn mounts(&self) -> Vec<view::Mount> {
        let parse = |line: &str| {
            let mut fields = line.split(' ').map(String::from);
            Some(view::Mount {
                device: fields.next()?,
                path: fields.next()?,
                kind: fields.next()?,
                options: fields.next()?,
            })
        };
        self.os.render_mounts(0, false).lines().filter_map(parse).collect()
    }

    fn process_file(&mut self, pid: u32, name: &str) -> QueryResult<Vec<u8>> {
        let process = self.process(pid)?;
        let file = match name {
            "auxv" => return Ok(process.program.auxv.as_bytes().into()),
            "exe" => return Ok(self.executable(process)),
            "cmdline" => return Ok(self.read(process, &process.program.args, MAX_READ_BYTES.into())),
            "environ" => return Ok(self.read(process, &process.program.env, MAX_READ_BYTES.into())),
            "comm" => ProcessFile::Comm,
            "status" => ProcessFile::Status,
            _ => return Err(QueryError::NotFound),
        };
        self.os
            .render_process_file(Subject { pid, thread: None }, file, self.host.backend())
            .or(Err(QueryError::NotFound))
    }
}
