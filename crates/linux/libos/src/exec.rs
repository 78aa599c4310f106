//! `execve`: loads ELF files and scripts and builds the initial stack.
//!
//! The calling process is unchanged until the new program has been validated. Load addresses are fixed:
//! randomization would add nothing here and would break determinism between builds.
//!
//! Source: the System V ABI, "Object Files" and "Process Initialization"; Linux, `fs/binfmt_elf.c`.

use crate::address_space::{AddressSpace, PAGE, STACK_BYTES, Vma, page_align_up};
use crate::arch::{Regs, put_u64};
use crate::backend::{AddressSpaceId, Backend, Protection, TaskId};
use crate::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::file::{Fd, FileKind, O_RDWR};
use crate::kernel::{Libos, NextAction};
use crate::process::Process;
use crate::signal::{SIG_IGN, SigAction};
use crate::task::{Task, TaskState};
use crate::vfs::{Ino, Node, ROOT};
use crate::wait_queue::{Alarm, WaitKey};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::fmt;
use object::LittleEndian as LE;
use object::elf::{
    EM_X86_64, ET_DYN, ET_EXEC, FileHeader64, PF_R, PF_W, PF_X, PT_INTERP, PT_LOAD, PT_PHDR, ProgramHeader64,
};
use object::read::elf::{FileHeader, ProgramHeader};
use pollux_types::VirtTime;

/// Maximum total size of arguments and environment, in bytes.
const ARG_MAX: usize = 2 << 20;
/// Maximum size of one argument or environment entry.
const MAX_ARG_STRLEN: usize = 128 << 10;
const MAX_PROGRAM_HEADERS: usize = 128;
const HEADER_BYTES: usize = size_of::<ProgramHeader64<LE>>();
/// Maximum nesting of `#!` interpreters.
const MAX_SCRIPT_DEPTH: usize = 4;
/// How long the initial process waits for a network address.
const DHCP_TIMEOUT_NS: u64 = 5_000_000_000;

/// The error returned when a program cannot be started.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StartError {
    /// The program name as given.
    pub program: String,
    /// The underlying error.
    pub errno: Errno,
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self.errno {
            Errno::ENOENT => "program or its interpreter not found in the root image",
            Errno::ENOEXEC => "not an x86-64 Linux executable",
            Errno::EACCES => "permission denied",
            Errno::ENOMEM => "out of memory",
            Errno::ESRCH => "user or group not found in /etc/passwd or /etc/group",
            Errno::ENOTDIR => "working directory is not a directory",
            _ => "loading failed",
        };
        write!(f, "cannot start {}: {reason} ({})", self.program, self.errno.name())
    }
}

impl core::error::Error for StartError {}

#[derive(Clone, Copy, Debug)]
struct Segment {
    addr: u64,
    memory_size: u64,
    offset: u64,
    file_size: u64,
    protection: Protection,
}

#[derive(Clone, Debug)]
pub(crate) struct Elf {
    ino: Ino,
    is_fixed: bool,
    entry: u64,
    /// Virtual address of the program headers.
    headers_addr: u64,
    header_count: u64,
    segments: Vec<Segment>,
    interpreter: Option<Vec<u8>>,
}

impl Elf {
    /// Returns the page-aligned start and end addresses.
    fn span(&self) -> (u64, u64) {
        let start = self.segments.first().map_or(0, |segment| segment.addr & !(PAGE - 1));
        let end = self.segments.iter().map(|segment| segment.addr + segment.memory_size).max().unwrap_or(0);
        (start, page_align_up(end))
    }
}

/// A validated program that is ready to load.
pub(crate) struct Program {
    elf: Elf,
    interpreter: Option<Elf>,
    path: Vec<u8>,
    args: Vec<Vec<u8>>,
    env: Vec<Vec<u8>>,
}

impl SyscallContext<'_> {
    fn read_elf(&mut self, ino: Ino) -> Result<Elf, Errno> {
        let mut bytes = [0; size_of::<FileHeader64<LE>>()];
        let read = self.os.read_file(ino, 0, &mut bytes, self.backend)?;
        let header = FileHeader64::<LE>::parse(&bytes[..read]).map_err(|_| Errno::ENOEXEC)?;
        let (kind, count, table_offset) = (header.e_type(LE), usize::from(header.e_phnum(LE)), header.e_phoff(LE));
        let is_supported =
            header.is_little_endian() && header.e_machine(LE) == EM_X86_64 && matches!(kind, ET_EXEC | ET_DYN);
        if !is_supported
            || usize::from(header.e_phentsize(LE)) != HEADER_BYTES
            || !(1..=MAX_PROGRAM_HEADERS).contains(&count)
        {
            return Err(Errno::ENOEXEC);
        }
        let mut table = vec![0; count * HEADER_BYTES];
        if self.os.read_file(ino, table_offset, &mut table, self.backend)? < table.len() {
            return Err(Errno::ENOEXEC);
        }
        let end = crate::arch::USER_ADDRESSES.end;
        let mut elf = Elf {
            ino,
            is_fixed: kind == ET_EXEC,
            entry: header.e_entry(LE),
            headers_addr: 0,
            header_count: count as u64,
            segments: Vec::new(),
            interpreter: None,
        };
        let entries: &[ProgramHeader64<LE>] = object::pod::slice_from_all_bytes(&table).map_err(|()| Errno::ENOEXEC)?;
        for entry in entries {
            let ((offset, segment_file_size), addr, segment_memory_size) =
                (entry.file_range(LE), entry.p_vaddr(LE), entry.p_memsz(LE));
            match entry.p_type(LE) {
                PT_LOAD if segment_memory_size == 0 => {}
                PT_LOAD => {
                    let fits = addr.checked_add(segment_memory_size).is_some_and(|last| last < end)
                        && segment_file_size <= segment_memory_size;
                    let is_ascending = elf.segments.last().is_none_or(|last| last.addr + last.memory_size <= addr);
                    if !fits || !is_ascending || offset % PAGE != addr % PAGE || offset > i64::MAX as u64 {
                        return Err(Errno::ENOEXEC);
                    }
                    let [read, write, execute] = [PF_R, PF_W, PF_X].map(|flag| entry.p_flags(LE).contains(flag));
                    let protection = Protection { read, write, execute };
                    if (offset..offset + segment_file_size).contains(&table_offset) && elf.headers_addr == 0 {
                        elf.headers_addr = addr + (table_offset - offset);
                    }
                    elf.segments.push(Segment {
                        addr,
                        memory_size: segment_memory_size,
                        offset,
                        file_size: segment_file_size,
                        protection,
                    });
                }
                PT_PHDR => elf.headers_addr = addr,
                PT_INTERP => {
                    if !(2..=4096).contains(&segment_file_size) {
                        return Err(Errno::ENOEXEC);
                    }
                    let mut path = vec![0; segment_file_size as usize];
                    self.os.read_file(ino, offset, &mut path, self.backend)?;
                    path.truncate(path.iter().position(|&byte| byte == 0).unwrap_or(path.len()));
                    elf.interpreter = Some(path);
                }
                _ => {}
            }
        }
        if elf.segments.is_empty() { Err(Errno::ENOEXEC) } else { Ok(elf) }
    }

    /// Resolves `path` to a file that the process may execute.
    fn resolve_executable(&mut self, start: Node, path: &[u8]) -> Result<Ino, Errno> {
        let node = self.os.walk(self.pid, start, path, true)?.existing_node()?;
        self.check_executable(node)
    }

    fn check_executable(&mut self, node: Node) -> Result<Ino, Errno> {
        let node = match node {
            Node::Open(file) => self.os.files.get(file).and_then(|file| file.node).ok_or(Errno::EACCES)?,
            node => node,
        };
        let Node::File(ino) = node else { return Err(Errno::EACCES) };
        if self.os.vfs.get(ino)?.kind() != crate::vfs::S_IFREG {
            return Err(Errno::EACCES);
        }
        self.os.check_permission(self.pid, ino, 1)?;
        Ok(ino)
    }

    /// Validates a program and resolves its script or ELF interpreter.
    pub(crate) fn prepare_program(
        &mut self,
        mut ino: Ino,
        mut path: Vec<u8>,
        mut args: Vec<Vec<u8>>,
        env: Vec<Vec<u8>>,
    ) -> Result<Program, Errno> {
        for _ in 0..=MAX_SCRIPT_DEPTH {
            let mut file_start = [0; 256];
            let read = self.os.read_file(ino, 0, &mut file_start, self.backend)?;
            let Some(line) = file_start[..read].strip_prefix(b"#!") else {
                let elf = self.read_elf(ino)?;
                let interpreter = match &elf.interpreter {
                    None => None,
                    Some(name) => {
                        let ino = self.resolve_executable(Node::File(ROOT), name)?;
                        Some(self.read_elf(ino)?)
                    }
                };

                return Ok(Program { elf, interpreter, path, args, env });
            };
            let line = line.split(|&byte| byte == b'\n' || byte == 0).next().unwrap_or(&[]).trim_ascii();
            let end = line.iter().position(|byte| byte.is_ascii_whitespace()).unwrap_or(line.len());
            let (program, option) = (line[..end].to_vec(), line[end..].trim_ascii().to_vec());
            if program.is_empty() {
                return Err(Errno::ENOEXEC);
            }
            let rest = args.into_iter().skip(1);
            let option = (!option.is_empty()).then_some(option);
            args = [program.clone()].into_iter().chain(option).chain([path.clone()]).chain(rest).collect();
            let directory = self.process().cwd;
            ino = self.resolve_executable(directory, &program)?;
            path = program;
        }
        Err(Errno::ELOOP)
    }

    /// Reads a null-terminated array of strings.
    fn read_strings(&mut self, mut user_addr: u64, remaining: &mut usize) -> Result<Vec<Vec<u8>>, Errno> {
        let mut strings = Vec::new();
        if user_addr == 0 {
            return Ok(strings);
        }
        loop {
            let at = self.read_u64(user_addr)?;
            if at == 0 {
                return Ok(strings);
            }
            let string = self.read_string(at, MAX_ARG_STRLEN)?.ok_or(Errno::E2BIG)?;
            *remaining = remaining.checked_sub(string.len() + 9).ok_or(Errno::E2BIG)?;
            strings.push(string);
            user_addr += 8;
        }
    }

    pub(crate) fn execveat(&mut self, fd: u64, path: u64, args: u64, env: u64, flags: u64) -> SyscallResult {
        let name = self.read_path(path)?;
        let mut remaining = ARG_MAX;
        let (mut args, env) = (self.read_strings(args, &mut remaining)?, self.read_strings(env, &mut remaining)?);
        if args.is_empty() {
            args.push(Vec::new());
        }
        let node = self.resolve_at(fd, path, flags)?;
        let ino = self.check_executable(node)?;
        let name = if name.is_empty() { self.os.path_of(node) } else { name };
        let program = self.prepare_program(ino, name, args, env)?;
        self.exec_program(program)?;
        Err(SyscallExit::NoReturn)
    }

    /// Replaces the process image. Only running out of memory can fail here, and a failed load kills the
    /// process.
    pub(crate) fn exec_program(&mut self, program: Program) -> Result<(), SyscallExit> {
        self.kill_other_threads();
        if let Err(errno) = self.clear_space() {
            return Err(errno.into());
        }
        let pid = self.pid;
        let process = self.process();
        process.actions.iter_mut().filter(|action| action.handler != SIG_IGN).for_each(|a| *a = SigAction::default());
        let alarms: Vec<_> = process.timers.values().filter_map(|timer| timer.alarm).collect();
        process.timers.clear();
        (process.keep_caps, process.has_kept_caps) = (false, false);
        let cloexec_fds: Vec<usize> =
            (0..process.fds.len()).filter(|&fd| process.fds[fd].is_some_and(|fd| fd.close_on_exec)).collect();
        alarms.into_iter().for_each(|alarm| self.os.alarms.cancel(alarm));
        cloexec_fds.into_iter().for_each(|fd| {
            let _ = self.close(fd as u64);
        });
        self.reset_task_for_exec();
        self.os.wake_all(WaitKey::VforkDone(pid));
        match self.load(&program) {
            Ok(regs) => {
                *self.regs = regs;
                self.backend.set_fpstate(&[]);
                Ok(())
            }
            Err(_) => {
                self.exit_process(crate::signal::SIGKILL as i32);
                Err(SyscallExit::NoReturn)
            }
        }
    }

    /// Empties the address space, or creates a new one if it is shared with another process.
    fn clear_space(&mut self) -> Result<(), Errno> {
        if self.address_space().ref_count > 1 {
            let space = AddressSpaceId(self.os.next_space);
            self.backend.create_space(space, None).map_err(|_| Errno::ENOMEM)?;
            self.os.next_space += 1;
            self.address_space().ref_count -= 1;
            self.os.spaces.insert(space, AddressSpace::new());
            self.process().space = space;
            self.space = space;
            self.backend.switch(self.tid, space);
            return Ok(());
        }
        let ranges: Vec<_> = self.address_space().vmas.iter().map(|(range, _)| range).collect();
        for range in ranges {
            self.unmap(range.start, range.end - range.start)?;
        }
        *self.address_space() = AddressSpace::new();
        Ok(())
    }

    fn load(&mut self, program: &Program) -> Result<Regs, Errno> {
        let Program { elf, interpreter, path, args, env } = program;
        let bias = match elf.is_fixed {
            true => 0,
            false => crate::arch::PIE_BASE.checked_sub(elf.span().0).ok_or(Errno::ENOMEM)?,
        };
        self.load_segments(elf, bias)?;
        let (_, end) = elf.span();
        self.address_space().heap = bias + end..bias + end;
        let mut entry = elf.entry.wrapping_add(bias);
        let mut base = 0;
        if let Some(interpreter) = interpreter {
            let (start, end) = interpreter.span();
            let free = self.address_space().mmap_range.clone();
            let gap = self.address_space().vmas.highest_gap(free, end - start).ok_or(Errno::ENOMEM)?;
            base = if interpreter.is_fixed { 0 } else { gap.wrapping_sub(start) };
            self.load_segments(interpreter, base)?;
            entry = interpreter.entry.wrapping_add(base);
        }
        let top = self.address_space().stack_end();
        let read_write = Protection { read: true, write: true, execute: false };
        self.install_vma(top - STACK_BYTES, STACK_BYTES, Vma::private(read_write, "[stack]"))?;
        let aux_entries = [
            (3, elf.headers_addr.wrapping_add(bias)),
            (4, HEADER_BYTES as u64),
            (5, elf.header_count),
            (6, PAGE),
            (7, base),
            (8, 0),
            (9, elf.entry.wrapping_add(bias)),
            (16, crate::arch::HWCAP),
            (17, 100),
        ];
        let stack = self.fill_stack(top, path, args, env, &aux_entries)?;
        let regs = Regs::at_entry(entry, stack);
        let name = path.rsplit(|&byte| byte == b'/').next().unwrap_or(path).to_vec();
        self.task().set_name(&name);
        self.process().exe = self.os.file_path(elf.ino).unwrap_or_else(|| path.clone());
        Ok(regs)
    }

    fn load_segments(&mut self, elf: &Elf, bias: u64) -> Result<(), Errno> {
        for segment in &elf.segments {
            let addr = segment.addr.wrapping_add(bias);
            let (start, end) = (addr & !(PAGE - 1), page_align_up(addr + segment.memory_size));
            if !self.address_space().is_user_range(start, end - start) {
                return Err(Errno::ENOMEM);
            }
            let page_offset = addr - start;
            let file_backed_len =
                if segment.file_size == 0 { 0 } else { page_align_up(page_offset + segment.file_size) };
            let offset = segment.offset - page_offset;
            if file_backed_len > 0 {
                let file = Some((elf.ino, offset));
                let vma = Vma { file, ..Vma::private(segment.protection, "") };
                self.install_vma(start, file_backed_len, vma)?;
                self.load_file(elf.ino, offset, start, page_offset + segment.file_size)?;
            }
            if start + file_backed_len < end {
                let vma = Vma::private(segment.protection, "");
                self.install_vma(start + file_backed_len, end - start - file_backed_len, vma)?;
            }
        }
        Ok(())
    }

    /// Writes `argv`, `envp` and the auxiliary vector. Returns the stack pointer.
    fn fill_stack(
        &mut self,
        top: u64,
        path: &[u8],
        args: &[Vec<u8>],
        env: &[Vec<u8>],
        aux_entries: &[(u64, u64)],
    ) -> Result<u64, Errno> {
        let nul_terminated =
            |strings: &[Vec<u8>]| strings.iter().flat_map(|s| [&s[..], b"\0"].concat()).collect::<Vec<u8>>();
        let (arg_bytes, env_bytes) = (nul_terminated(args), nul_terminated(env));
        let platform = [crate::arch::MACHINE.as_bytes(), b"\0"].concat();
        let random = self.os.random_bytes(16);
        let parts = [&random[..], &platform, path, b"\0", &arg_bytes, &env_bytes];
        let string_area = parts.concat();
        let strings_addr = (top - 8 - string_area.len() as u64) & !15;
        self.backend.write(self.space, strings_addr, &string_area).map_err(|_| Errno::ENOMEM)?;
        let platform_at = strings_addr + 16;
        let path_at = platform_at + platform.len() as u64;
        let mut at = path_at + path.len() as u64 + 1;
        let mut words = vec![args.len() as u64];
        for list in [args, env] {
            for string in list {
                words.push(at);
                at += string.len() as u64 + 1;
            }
            words.push(0);
        }
        let process = self.process();
        let ids = [(11, process.uid[0]), (12, process.uid[1]), (13, process.gid[0]), (14, process.gid[1])];
        let mut auxv: Vec<(u64, u64)> = aux_entries.to_vec();
        auxv.extend(ids.map(|(name, id)| (name, u64::from(id))));
        auxv.extend([(15, platform_at), (23, 0), (25, strings_addr), (31, path_at), (0, 0)]);
        let auxv: Vec<u64> = auxv.into_iter().flat_map(|(name, value)| [name, value]).collect();
        words.extend(&auxv);
        let stack = (strings_addr - words.len() as u64 * 8) & !15;
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        self.backend.write(self.space, stack, &bytes).map_err(|_| Errno::ENOMEM)?;
        let process = self.process();
        (process.command_line, process.environment) = (arg_bytes, env_bytes);
        process.command_line_at = words[1];

        process.auxv = vec![0; auxv.len() * 8];
        auxv.iter().enumerate().for_each(|(i, &word)| put_u64(&mut process.auxv, i * 8, word));
        Ok(stack)
    }
}

impl Libos {
    /// Creates the initial process and loads its program. Call it once, before any other entry point.
    pub fn start(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> Result<NextAction, StartError> {
        let program = self.config.args.first().cloned().unwrap_or_default();
        let error = |errno| StartError { program: String::from_utf8_lossy(&program).into_owned(), errno };
        let (id, space) = (TaskId(1), AddressSpaceId(self.next_space));
        backend.create_space(space, None).map_err(|_| error(Errno::ENOMEM))?;
        self.next_space += 1;
        self.next_pid = 2;
        self.spaces.insert(space, AddressSpace::new());
        let mut process = Process::new_init(space, Node::File(ROOT));
        process.tasks.insert(id);
        let file = self.open_file(
            FileKind::Terminal(crate::console::CONSOLE_END),
            O_RDWR,
            self.console_node(),
            b"/dev/console".to_vec(),
        );
        let file = file.map_err(error)?;
        process.fds = vec![Some(Fd { file, close_on_exec: false }); 3];
        self.files.add_ref(file);
        self.files.add_ref(file);
        self.processes.insert(1, process);
        let directory = self.resolve_directory(&self.config.working_dir).map_err(error)?;
        self.vfs.acquire(directory);
        let user = self.lookup_user(&self.config.user.clone(), backend).map_err(error)?;
        if let Some(process) = self.processes.get_mut(&1) {
            process.cwd = directory;
            user.apply_to(process);
            self.vfs.chown_new_volumes(process.uid[0], process.gid[0]);
        }
        self.tasks.insert(id, Task { state: TaskState::Running, ..Task::new(id, 1, Regs::default()) });
        self.current = Some(id);
        backend.switch(id, space);
        let Some(mut ctx) = SyscallContext::new(self, regs, backend) else { return Err(error(Errno::ENOEXEC)) };
        let (args, mut env) = (ctx.os.config.args.clone(), ctx.os.config.env.clone());
        user.add_default_home(&mut env);
        let (ino, path) = ctx.search_path(&program, &env).map_err(error)?;
        let program = ctx.prepare_program(ino, path, args, env).map_err(error)?;
        ctx.exec_program(program).map_err(|_| error(Errno::ENOMEM))?;
        if self.sockets.net.as_ref().is_some_and(|net| net.local_address().is_none()) {
            self.wait_for_network(id, regs);
            return Ok(NextAction::Blocked);
        }
        if self.disks.is_loading() {
            self.deschedule(regs);
            self.run_queue.push_back(id);
            return Ok(NextAction::Blocked);
        }
        Ok(NextAction::Switch)
    }

    /// Resolves a directory relative to the machine's root. An empty path is the root.
    pub(crate) fn resolve_directory(&self, path: &[u8]) -> Result<Node, Errno> {
        let path = &[b"./", path].concat();
        let node = self.walk(1, Node::File(ROOT), path, true)?.existing_node()?;
        if let Node::File(ino) = node {
            self.vfs.directory(ino)?;
        }
        Ok(node)
    }

    fn console_node(&self) -> Option<Node> {
        let dev = self.vfs.directory(ROOT).ok()?.entries.get(&b"dev"[..])?.ino;
        self.vfs.directory(dev).ok()?.entries.get(&b"console"[..]).map(|entry| Node::File(entry.ino))
    }

    /// Blocks the initial task until DHCP assigns an address or times out.
    fn wait_for_network(&mut self, id: TaskId, regs: &Regs) {
        let wait_entry = self.wait_queues.enqueue(WaitKey::Network, id, u32::MAX);
        let alarm = self.alarms.set(VirtTime(self.now.0 + DHCP_TIMEOUT_NS), Alarm::Task(id));
        if let Some(task) = self.tasks.get_mut(&id) {
            task.regs = *regs;
            task.state = TaskState::Blocked;
            task.wait_entries.push(wait_entry);
            task.alarm = Some(alarm);
        }
        self.current = None;
        self.poll_net(None);
    }

    /// Drops a process's reference to its address space.
    pub(crate) fn release_space(&mut self, pid: u32, backend: &mut dyn Backend) {
        let Some(id) = self.processes.get(&pid).map(|process| process.space) else { return };
        let Some(space) = self.spaces.get_mut(&id) else { return };
        space.ref_count = space.ref_count.saturating_sub(1);
        if space.ref_count > 0 {
            return;
        }
        let Some(space) = self.spaces.remove(&id) else { return };
        backend.drop_space(id);
        for (_, vma) in space.vmas.iter() {
            if let crate::address_space::Backing::Shared(object, _) = vma.backing {
                self.release_object(object, backend);
            }
        }
        self.reap_orphans(backend);
    }
}

impl SyscallContext<'_> {
    /// Finds a program in `PATH`, as a shell does.
    pub(crate) fn search_path(&mut self, name: &[u8], env: &[Vec<u8>]) -> Result<(Ino, Vec<u8>), Errno> {
        let directory = self.process().cwd;
        if name.contains(&b'/') {
            return Ok((self.resolve_executable(directory, name)?, name.to_vec()));
        }
        let default = &b"/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"[..];
        let path = env.iter().find_map(|entry| entry.strip_prefix(b"PATH=")).unwrap_or(default);
        let mut errno = Errno::ENOENT;
        for search_dir in path.split(|&byte| byte == b':') {
            let full = [search_dir, b"/", name].concat();
            match self.resolve_executable(directory, &full) {
                Ok(ino) => return Ok((ino, full)),
                Err(Errno::EACCES) => errno = Errno::EACCES,
                Err(_) => {}
            }
        }
        Err(errno)
    }
}
