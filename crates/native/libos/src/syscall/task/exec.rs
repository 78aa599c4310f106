//! `execve`: loads ELF files and scripts, and builds the initial stack.
//!
//! The calling process is unchanged until the new program has been validated. Load addresses are not random.
//!
//! Source: execve(2), execveat(2), getauxval(3); the System V ABI, "Process Initialization".

use crate::abi::signal_frame::AltStack;
use crate::abi::time::{NS_PER_SECOND, NS_PER_TICK};
use crate::abi::{Errno, HWCAP, MACHINE, PIE_BASE, Regs};
use crate::backend::{MapChange, Protection, TaskId};
use crate::credentials::{Credentials, FileCapabilities, FilePrivileges};
use crate::fs::elf::{Elf, PROGRAM_HEADER_BYTES};
use crate::ids::{Ino, container_of};
use crate::mm::address_space::{READ_WRITE, STACK_END};
use crate::node::Node;
use crate::syscall::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::syscall::fs::path::AtFlags;
use crate::task::process::ProgramInfo;
use crate::task::sharing::Resource;
use crate::task::signal::{SIGCHLD, SIGKILL};
use crate::vma::{PAGE, Vma, VmaName, page_align_up};
use crate::wait_queue::WaitKey;
use alloc::vec::Vec;
use alloc::{format, vec};
use linux_raw_sys::auxvec as at;
use linux_raw_sys::general::{AT_FDCWD, RLIMIT_STACK, S_IFREG, S_ISGID, S_ISUID, S_IXGRP, X_OK};
use zerocopy::IntoBytes;

/// The bounds on the total size of arguments and environment, which is a quarter of `RLIMIT_STACK`.
const MIN_ARG_BYTES: u64 = 128 << 10;
const MAX_ARG_BYTES: u64 = 6 << 20;
/// The maximum size of one argument or environment entry.
const MAX_ARG_STRLEN: usize = 128 << 10;
/// The stack that a program gets beside its arguments, however low `RLIMIT_STACK` is.
const MIN_STACK_BYTES: u64 = 128 << 10;
/// The maximum nesting of `#!` interpreters.
const MAX_SCRIPT_DEPTH: usize = 5;
/// How much of a script's first line is read.
const MAX_SCRIPT_LINE_BYTES: usize = 256;
/// The size of a signal frame with the registers of AVX-512.
const MIN_SIGNAL_STACK_BYTES: u64 = 3632;
const AT_RANDOM_BYTES: usize = 16;
const DEFAULT_PATH: &[u8] = b"/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A validated program that is ready to load.
pub(crate) struct Program {
    elf: Elf,
    interpreter: Option<Elf>,
    /// The path that the caller has given, which may name a script.
    path: Vec<u8>,
    args: Vec<Vec<u8>>,
    env: Vec<Vec<u8>>,
    credentials: Credentials,
    /// The program has more privileges than its caller.
    is_secure: bool,
}

/// Concatenates strings, each with a NUL byte at its end.
fn join_strings(strings: &[Vec<u8>]) -> Vec<u8> {
    strings.iter().flat_map(|string| string.iter().copied().chain([0])).collect()
}

impl SyscallContext<'_> {
    /// Resolves `path` to a file that the process may execute.
    fn resolve_executable(&mut self, path: &[u8]) -> Result<Ino, Errno> {
        let directory = self.process().cwd;
        let node =
            self.os.fs.walk(&self.os.context, &self.os.tasks, self.pid, directory, path, true)?.existing_node()?;
        self.check_executable(node)
    }

    fn check_executable(&mut self, node: Node) -> Result<Ino, Errno> {
        let errno = if self.os.fs.link_target(&self.os.tasks, node).is_some() { Errno::ELOOP } else { Errno::EACCES };
        let ino = self.os.fs.ino_of(node).ok_or(errno)?;
        match self.os.fs.vfs().get(ino)?.kind() {
            S_IFREG if self.os.fs.allows_exec(node) => {
                self.os.fs.check_permission(&self.os.tasks, self.pid, ino, X_OK)?
            }
            _ => return Err(errno),
        }
        // A file without a name, such as a memfd, can be executed through the descriptor that has written it.
        let has_writers = self.os.fs.vfs().usage.of(ino).open_writers > 0;
        if self.os.fs.vfs().get(ino)?.nlink > 0 && has_writers { Err(Errno::ETXTBSY) } else { Ok(ino) }
    }

    /// Finds a program in `PATH`, as a shell does.
    pub(crate) fn search_path(&mut self, name: &[u8], env: &[Vec<u8>]) -> Result<(Ino, Vec<u8>), Errno> {
        if name.contains(&b'/') {
            return Ok((self.resolve_executable(name)?, name.to_vec()));
        }
        let directories = env.iter().find_map(|entry| entry.strip_prefix(b"PATH=")).unwrap_or(DEFAULT_PATH);
        let mut errno = Errno::ENOENT;
        for path in directories.split(|&byte| byte == b':').map(|directory| [directory, b"/", name].concat()) {
            match self.resolve_executable(&path) {
                Ok(ino) => return Ok((ino, path)),
                Err(Errno::WAIT_FOR_DISK) => return Err(Errno::WAIT_FOR_DISK),
                Err(Errno::EACCES) => errno = Errno::EACCES,
                Err(_) => {}
            }
        }
        Err(errno)
    }

    /// Returns the interpreter of a script, followed by its argument if it has one. Returns `None` for other files.
    fn read_script_line(&mut self, ino: Ino) -> Result<Option<Vec<Vec<u8>>>, Errno> {
        let mut start = [0; MAX_SCRIPT_LINE_BYTES];
        let len = self.os.fs.read_file(ino, 0, &mut start, self.backend)?;
        let Some(text) = start[..len].strip_prefix(b"#!") else { return Ok(None) };
        let is_blank = |byte: &u8| matches!(byte, b' ' | b'\t');
        let trim = |text: &[u8]| {
            let first = text.iter().position(|byte| !is_blank(byte))?;
            let last = text.iter().rposition(|byte| !is_blank(byte))?;
            Some(text[first..=last].to_vec())
        };
        let line = text.split(|&byte| byte == b'\n' || byte == 0).next().and_then(trim).ok_or(Errno::ENOEXEC)?;
        Ok(Some(line.splitn(2, is_blank).filter_map(trim).collect()))
    }

    /// Validates a program, and resolves its script interpreter or ELF interpreter.
    pub(crate) fn prepare_program(
        &mut self,
        mut ino: Ino,
        path: Vec<u8>,
        mut args: Vec<Vec<u8>>,
        env: Vec<Vec<u8>>,
    ) -> Result<Program, Errno> {
        let mut script_path = path.clone();
        let mut depth = 0;
        while let Some(command) = self.read_script_line(ino)? {
            depth += 1;
            if depth > MAX_SCRIPT_DEPTH {
                return Err(Errno::ELOOP);
            }
            let interpreter = command.first().ok_or(Errno::ELOOP)?.clone();
            ino = self.resolve_executable(&interpreter)?;
            let script = core::mem::replace(&mut script_path, interpreter);
            args = command.into_iter().chain([script]).chain(args.into_iter().skip(1)).collect();
        }
        let elf = self.os.fs.read_elf(&mut self.os.context, ino, self.backend)?;
        let interpreter = elf.interpreter.as_ref().map(|path| self.resolve_executable(path)).transpose()?;
        if let Some(ino) = interpreter {
            self.os.fs.pin_file(&mut self.os.context, ino, self.backend)?;
        }
        let interpreter = interpreter
            .map(|ino| self.os.fs.read_elf(&mut self.os.context, ino, self.backend).or(Err(Errno::ELIBBAD)))
            .transpose()?;
        let inode = self.os.fs.vfs().get(ino)?;
        let privileges = FilePrivileges {
            uid: (inode.mode & S_ISUID != 0).then_some(inode.uid),
            gid: (inode.mode & (S_ISGID | S_IXGRP) == S_ISGID | S_IXGRP).then_some(inode.gid),
            capabilities: self
                .os
                .fs
                .vfs()
                .xattrs(ino)
                .get(&b"security.capability"[..])
                .and_then(|value| FileCapabilities::parse(value)),
        };
        // Another process could change the directories under a privileged program.
        let is_exposed = self.os.tasks.sharing().is_shared(Resource::Directories, self.pid);
        let (credentials, is_secure) =
            self.credentials().after_exec(if is_exposed { FilePrivileges::default() } else { privileges })?;
        Ok(Program { elf, interpreter, path, args, env, credentials, is_secure })
    }

    /// Reads a null-terminated array of strings, and subtracts their size on the new stack from `remaining`.
    fn read_strings(&mut self, array: u64, remaining: &mut u64) -> Result<Vec<Vec<u8>>, Errno> {
        let mut strings = Vec::new();
        let entry = |index: usize| if array == 0 { 0 } else { array.wrapping_add((index * size_of::<u64>()) as u64) };
        while let Some(addr @ 1..) = self.read_optional::<u64>(entry(strings.len()))? {
            let string = self.read_string(addr, MAX_ARG_STRLEN)?.ok_or(Errno::E2BIG)?;
            *remaining = remaining.checked_sub((string.len() + 1 + size_of::<u64>()) as u64).ok_or(Errno::E2BIG)?;
            strings.push(string);
        }
        Ok(strings)
    }

    pub(crate) fn sys_execve(&mut self, path: u64, args: u64, env: u64) -> SyscallResult {
        self.sys_execveat(AT_FDCWD, path, args, env, 0)
    }

    pub(crate) fn sys_execveat(&mut self, fd: i32, path: u64, args: u64, env: u64, flags: u32) -> SyscallResult {
        let name = self.read_path(path)?;
        let flags = AtFlags::parse(flags)?;
        let node = self.lookup_at(fd, path, flags)?;
        let ino = self.check_executable(node)?;
        let mut remaining = (self.process().limits.soft(RLIMIT_STACK) / 4).clamp(MIN_ARG_BYTES, MAX_ARG_BYTES);
        let mut args = self.read_strings(args, &mut remaining)?;
        let env = self.read_strings(env, &mut remaining)?;
        if args.is_empty() {
            args.push(Vec::new());
        }
        let uses_fd = fd != AT_FDCWD && !name.starts_with(b"/");
        let is_closed =
            uses_fd && self.process().fds.get(fd as usize).is_some_and(|fd| fd.is_some_and(|fd| fd.close_on_exec));
        // The interpreter could not open the script.
        if is_closed && self.read_script_line(ino)?.is_some() {
            return Err(Errno::ENOENT.into());
        }
        let prefix =
            if uses_fd { format!("/dev/fd/{fd}{}", if name.is_empty() { "" } else { "/" }) } else { "".into() };
        let program = self.prepare_program(ino, [prefix.as_bytes(), &name].concat(), args, env)?;
        self.exec_program(program)?;
        Err(SyscallExit::NoReturn)
    }

    /// Replaces the process image. Only running out of memory can fail here, which kills the process.
    pub(crate) fn exec_program(&mut self, program: Program) -> Result<(), SyscallExit> {
        self.kill_other_threads();
        self.release_futexes(self.tid);
        self.become_leader();
        self.os.tasks.unshare(Resource::Descriptors, self.pid);
        self.os.tasks.unshare(Resource::SignalActions, self.pid);
        let process = self.process();
        process.reset_handlers();
        process.exec_count += 1;
        process.exit_signal = SIGCHLD;
        let timers = core::mem::take(&mut process.timers.posix);
        let is_closed = |fd: &usize| process.fds[*fd].is_some_and(|fd| fd.close_on_exec);
        for fd in (0..process.fds.len()).filter(is_closed).collect::<Vec<_>>() {
            _ = self.close(fd as i32);
        }
        for timer in timers.into_values() {
            self.os.timers.delete_timer(&mut self.os.context, &mut self.os.tasks, timer);
        }
        self.os.tasks.set_credentials(self.tid, program.credentials.clone());
        self.process().is_dumpable = !program.is_secure;
        let task = self.task();
        task.alt_stack = AltStack::DISABLED;
        task.set_name(program.path.rsplit(|&byte| byte == b'/').next().unwrap_or_default());
        self.os.context.wake_all(WaitKey::VforkDone(self.pid));
        let Ok(regs) = self.load(&program) else {
            self.exit_process(SIGKILL as i32);
            return Err(SyscallExit::NoReturn);
        };
        *self.regs = regs;
        self.backend.set_fpstate(&[]);
        Ok(())
    }

    /// Gives the only remaining thread the ID of its process.
    fn become_leader(&mut self) {
        let old_tid = self.tid;
        let leader = TaskId(self.pid);
        if old_tid != leader {
            self.os.tasks.make_leader(old_tid);
            self.os.fs.end_paging_use(old_tid);
            self.tid = leader;
            self.backend.copy_fpstate_to(leader);
            self.backend.switch(leader, self.space);
            self.backend.drop_task(old_tid);
        }
    }

    fn load(&mut self, program: &Program) -> Result<Regs, Errno> {
        self.os.memory.update_peak_resident_size(&mut self.os.tasks, self.pid);
        self.space = self.os.renew_space(self.space, self.backend)?;
        self.process().space = self.space;
        self.backend.switch(self.tid, self.space);
        let elf = &program.elf;
        let (start, end) = program.elf.span();
        let bias = if elf.is_fixed { 0 } else { PIE_BASE.checked_sub(start).ok_or(Errno::ENOMEM)? };
        self.load_segments(elf, bias)?;
        self.address_space().heap = bias + end..bias + end;
        let mut entry = elf.entry.wrapping_add(bias);
        let mut base = 0;
        if let Some(interpreter) = &program.interpreter {
            let (start, end) = interpreter.span();
            let gap = self.library_address(interpreter.ino, end - start)?;
            base = if interpreter.is_fixed { 0 } else { gap.wrapping_sub(start) };
            self.load_segments(interpreter, base)?;
            entry = interpreter.entry.wrapping_add(base);
        }
        let uid = program.credentials.uid();
        let gid = program.credentials.gid();
        let auxv = vec![
            (at::AT_MINSIGSTKSZ, MIN_SIGNAL_STACK_BYTES),
            (at::AT_HWCAP, HWCAP),
            (at::AT_PAGESZ, PAGE),
            (at::AT_CLKTCK, NS_PER_SECOND / NS_PER_TICK),
            (at::AT_PHDR, elf.headers_addr.wrapping_add(bias)),
            (at::AT_PHENT, PROGRAM_HEADER_BYTES as u64),
            (at::AT_PHNUM, elf.header_count),
            (at::AT_BASE, base),
            (at::AT_FLAGS, 0),
            (at::AT_ENTRY, elf.entry.wrapping_add(bias)),
            (at::AT_UID, uid.real.into()),
            (at::AT_EUID, uid.effective.into()),
            (at::AT_GID, gid.real.into()),
            (at::AT_EGID, gid.effective.into()),
            (at::AT_SECURE, program.is_secure.into()),
        ];
        let info = self.build_stack(program, auxv)?;
        let regs = Regs::at_entry(entry, info.stack);
        self.os.tasks.set_program(self.pid, info);
        Ok(regs)
    }

    fn load_segments(&mut self, elf: &Elf, bias: u64) -> Result<(), Errno> {
        for segment in &elf.segments {
            let addr = segment.addr.wrapping_add(bias);
            let start = addr / PAGE * PAGE;
            let page_offset = addr % PAGE;
            let len = page_align_up(page_offset + segment.memory_size);
            if !self.address_space().is_user_range(start, len) {
                return Err(Errno::ENOMEM);
            }
            let offset = segment.offset - page_offset;
            let vma = Vma::private(segment.protection, VmaName::None);
            let file_len = if segment.file_size == 0 { 0 } else { page_align_up(page_offset + segment.file_size) };
            if file_len > 0 {
                self.install_vma(start, file_len, Vma { file: Some((elf.ino, offset)), ..vma })?;
                self.load_file(elf.ino, offset, start, page_offset + segment.file_size)?;
            }
            if file_len < len {
                self.install_vma(start + file_len, len - file_len, vma)?;
            }
        }
        Ok(())
    }

    /// Maps the stack, and writes `argc`, `argv`, `envp`, the auxiliary vector and their strings to it.
    fn build_stack(&mut self, program: &Program, mut auxv: Vec<(u32, u64)>) -> Result<ProgramInfo, Errno> {
        let random = self.os.random_bytes(AT_RANDOM_BYTES);
        let [platform, path] = [MACHINE.into(), program.path.clone()].map(|string| join_strings(&[string]));
        let parts = [
            random,
            platform,
            join_strings(&program.args),
            join_strings(&program.env),
            path,
            vec![0; size_of::<u64>()],
        ];
        let strings = parts.concat();
        let mut next = STACK_END - strings.len() as u64;
        let [random, platform, args, env, path, _] = parts.map(|part| {
            next += part.len() as u64;
            next - part.len() as u64..next
        });
        auxv.extend([
            (at::AT_RANDOM, random.start),
            (at::AT_EXECFN, path.start),
            (at::AT_PLATFORM, platform.start),
            (at::AT_NULL, 0),
        ]);
        let auxv: Vec<u64> = auxv.into_iter().flat_map(|(name, value)| [name.into(), value]).collect();
        let mut words = vec![program.args.len() as u64];
        let mut addr = args.start;
        for list in [&program.args, &program.env] {
            for string in list {
                words.push(addr);
                addr += string.len() as u64 + 1;
            }
            words.push(0);
        }
        words.extend(&auxv);
        let stack = (random.start - size_of_val(&words[..]) as u64) & !15;
        let size = self.process().limits.soft(RLIMIT_STACK).max(STACK_END - stack + MIN_STACK_BYTES);
        self.os.memory.grow_main_stack(&mut self.os.context, &mut self.os.fs, self.space, size, self.backend)?;
        if program.elf.needs_executable_stack {
            let start = self.address_space().stack_start;
            let protection = Protection { execute: true, ..READ_WRITE };
            let change = MapChange::Protect { start, len: STACK_END - start, protection };
            self.backend.change_map(self.space, change).map_err(|_| Errno::ENOMEM)?;
            self.address_space().update(start..STACK_END, |vma| vma.protection = protection);
        }
        self.write(random.start, &strings)?;
        self.write(stack, words.as_bytes())?;
        let path =
            self.os.fs.vfs().path_in(container_of(self.pid), program.elf.ino).unwrap_or_else(|| program.path.clone());
        Ok(ProgramInfo { ino: Some(program.elf.ino), path, args, env, stack, auxv })
    }
}
