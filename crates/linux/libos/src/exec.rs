//! How a program begins: ELF files and scripts, their place in memory, and what lies on their stack.
//!
//! Invariant: until a program has been found good, nothing of the one before it has changed. Addresses are fixed: chance
//! would buy nothing here, and costs determinism between builds.
//!
//! Source: the System V ABI, "Object Files", "Process Initialization"; Linux, `fs/binfmt_elf.c`.

use crate::arch::{Regs, put_u64};
use crate::backend::{Backend, Protection, SpaceId, TaskId};
use crate::errno::Errno;
use crate::file::{Fd, Kind, O_RDWR};
use crate::kernel::{Libos, Next};
use crate::map::{Area, PAGE, STACK_BYTES, Space, page_up};
use crate::process::Process;
use crate::signal::{Action, IGNORE};
use crate::task::{State, Task};
use crate::turn::{Answer, Halt, Turn};
use crate::vfs::{Ino, Node, ROOT};
use crate::waits::{Alarm, Key};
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

/// Bytes of arguments and environment together, at most.
const STRINGS_MAX: usize = 2 << 20;
/// Bytes of one of them.
const STRING_MAX: usize = 128 << 10;
const HEADERS_MAX: usize = 128;
const HEADER_BYTES: usize = size_of::<ProgramHeader64<LE>>();
/// Scripts that name scripts, at most.
const SCRIPTS_MAX: usize = 4;
/// How long a program's start waits for the network.
const NETWORK_WAIT_NS: u64 = 5_000_000_000;

/// Why a machine cannot begin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadStart {
    /// The program, as it was looked for.
    pub program: String,
    /// What Linux would say.
    pub errno: Errno,
}

impl fmt::Display for BadStart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.errno {
            Errno::ENOENT => "it, or the interpreter that it names, is not in the root image",
            Errno::ENOEXEC => "it is no program for this machine",
            Errno::EACCES => "it is not executable",
            Errno::ENOMEM => "there is not enough memory for it",
            Errno::ESRCH => "the root image's /etc/passwd or /etc/group lacks whom it is to run as",
            Errno::ENOTDIR => "the folder that it is to begin in is none",
            _ => "it cannot be loaded",
        };
        write!(f, "cannot start {}: {why} ({})", self.program, self.errno.name())
    }
}

impl core::error::Error for BadStart {}

#[derive(Clone, Copy, Debug)]
struct Segment {
    addr: u64,
    memory: u64,
    offset: u64,
    file: u64,
    protection: Protection,
}

#[derive(Clone, Debug)]
pub(crate) struct Elf {
    ino: Ino,
    is_fixed: bool,
    entry: u64,
    /// Where the program headers are in memory.
    headers: u64,
    header_count: u64,
    segments: Vec<Segment>,
    interpreter: Option<Vec<u8>>,
}

impl Elf {
    /// First and last address, in whole pages.
    fn span(&self) -> (u64, u64) {
        let start = self.segments.first().map_or(0, |segment| segment.addr & !(PAGE - 1));
        let end = self.segments.iter().map(|segment| segment.addr + segment.memory).max().unwrap_or(0);
        (start, page_up(end))
    }
}

/// A program that has been found good.
pub(crate) struct Program {
    elf: Elf,
    interpreter: Option<Elf>,
    path: Vec<u8>,
    args: Vec<Vec<u8>>,
    env: Vec<Vec<u8>>,
}

impl Turn<'_> {
    fn read_elf(&mut self, ino: Ino) -> Result<Elf, Errno> {
        let mut bytes = [0; size_of::<FileHeader64<LE>>()];
        let read = self.os.read_file(ino, 0, &mut bytes, self.back)?;
        let header = FileHeader64::<LE>::parse(&bytes[..read]).map_err(|_| Errno::ENOEXEC)?;
        let (kind, count, place) = (header.e_type(LE), usize::from(header.e_phnum(LE)), header.e_phoff(LE));
        let is_ours = header.is_little_endian()
            && header.e_machine(LE) == EM_X86_64
            && matches!(kind, ET_EXEC | ET_DYN);
        if !is_ours
            || usize::from(header.e_phentsize(LE)) != HEADER_BYTES
            || !(1..=HEADERS_MAX).contains(&count)
        {
            return Err(Errno::ENOEXEC);
        }
        let mut table = vec![0; count * HEADER_BYTES];
        if self.os.read_file(ino, place, &mut table, self.back)? < table.len() {
            return Err(Errno::ENOEXEC);
        }
        let end = crate::arch::ADDRESSES.end;
        let mut elf = Elf {
            ino,
            is_fixed: kind == ET_EXEC,
            entry: header.e_entry(LE),
            headers: 0,
            header_count: count as u64,
            segments: Vec::new(),
            interpreter: None,
        };
        let entries: &[ProgramHeader64<LE>] =
            object::pod::slice_from_all_bytes(&table).map_err(|()| Errno::ENOEXEC)?;
        for entry in entries {
            let ((offset, file), addr, memory) = (entry.file_range(LE), entry.p_vaddr(LE), entry.p_memsz(LE));
            match entry.p_type(LE) {
                PT_LOAD if memory == 0 => {}
                PT_LOAD => {
                    let fits = addr.checked_add(memory).is_some_and(|last| last < end) && file <= memory;
                    let after = elf.segments.last().is_none_or(|last| last.addr + last.memory <= addr);
                    if !fits || !after || offset % PAGE != addr % PAGE || offset > i64::MAX as u64 {
                        return Err(Errno::ENOEXEC);
                    }
                    let [read, write, execute] =
                        [PF_R, PF_W, PF_X].map(|flag| entry.p_flags(LE).contains(flag));
                    let protection = Protection { read, write, execute };
                    if (offset..offset + file).contains(&place) && elf.headers == 0 {
                        elf.headers = addr + (place - offset);
                    }
                    elf.segments.push(Segment { addr, memory, offset, file, protection });
                }
                PT_PHDR => elf.headers = addr,
                PT_INTERP => {
                    if !(2..=4096).contains(&file) {
                        return Err(Errno::ENOEXEC);
                    }
                    let mut path = vec![0; file as usize];
                    self.os.read_file(ino, offset, &mut path, self.back)?;
                    path.truncate(path.iter().position(|&byte| byte == 0).unwrap_or(path.len()));
                    elf.interpreter = Some(path);
                }
                _ => {}
            }
        }
        if elf.segments.is_empty() { Err(Errno::ENOEXEC) } else { Ok(elf) }
    }

    /// The file of a program, if it may be executed.
    fn executable(&mut self, start: Node, path: &[u8]) -> Result<Ino, Errno> {
        let node = self.os.walk(self.pid, start, path, true)?.found()?;
        self.executable_node(node)
    }

    fn executable_node(&mut self, node: Node) -> Result<Ino, Errno> {
        let node = match node {
            Node::Open(file) => self.os.files.get(file).and_then(|file| file.node).ok_or(Errno::EACCES)?,
            node => node,
        };
        let Node::File(ino) = node else { return Err(Errno::EACCES) };
        if self.os.vfs.get(ino)?.kind() != crate::vfs::S_IFREG {
            return Err(Errno::EACCES);
        }
        self.os.may(self.pid, ino, 1)?;
        Ok(ino)
    }

    /// Finds a program and all that it needs.
    pub(crate) fn find_program(
        &mut self,
        mut ino: Ino,
        mut path: Vec<u8>,
        mut args: Vec<Vec<u8>>,
        env: Vec<Vec<u8>>,
    ) -> Result<Program, Errno> {
        for _ in 0..=SCRIPTS_MAX {
            let mut first = [0; 256];
            let read = self.os.read_file(ino, 0, &mut first, self.back)?;
            let Some(line) = first[..read].strip_prefix(b"#!") else {
                let elf = self.read_elf(ino)?;
                let interpreter = match &elf.interpreter {
                    None => None,
                    Some(name) => {
                        let ino = self.executable(Node::File(ROOT), name)?;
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
            let folder = self.process().folder;
            ino = self.executable(folder, &program)?;
            path = program;
        }
        Err(Errno::ELOOP)
    }

    /// A list of strings that ends with a null pointer.
    fn read_strings(&mut self, mut place: u64, left: &mut usize) -> Result<Vec<Vec<u8>>, Errno> {
        let mut strings = Vec::new();
        if place == 0 {
            return Ok(strings);
        }
        loop {
            let at = self.read_u64(place)?;
            if at == 0 {
                return Ok(strings);
            }
            let string = self.read_string(at, STRING_MAX)?.ok_or(Errno::E2BIG)?;
            *left = left.checked_sub(string.len() + 9).ok_or(Errno::E2BIG)?;
            strings.push(string);
            place += 8;
        }
    }

    pub(crate) fn execveat(&mut self, fd: u64, path: u64, args: u64, env: u64, flags: u64) -> Answer {
        let name = self.read_path(path)?;
        let mut left = STRINGS_MAX;
        let (mut args, env) = (self.read_strings(args, &mut left)?, self.read_strings(env, &mut left)?);
        if args.is_empty() {
            args.push(Vec::new());
        }
        let node = self.find_at(fd, path, flags)?;
        let ino = self.executable_node(node)?;
        let name = if name.is_empty() { self.os.path_of(node) } else { name };
        let program = self.find_program(ino, name, args, env)?;
        self.become_program(program)?;
        Err(Halt::Done)
    }

    /// Replaces the process's program. Only memory can be missing now, and then the process ends.
    pub(crate) fn become_program(&mut self, program: Program) -> Result<(), Halt> {
        self.end_other_tasks();
        if let Err(errno) = self.clear_space() {
            return Err(errno.into());
        }
        let pid = self.pid;
        let process = self.process();
        process
            .actions
            .iter_mut()
            .filter(|action| action.handler != IGNORE)
            .for_each(|a| *a = Action::default());
        let alarms: Vec<_> = process.timers.values().filter_map(|timer| timer.alarm).collect();
        process.timers.clear();
        (process.keeps_privilege, process.has_kept_privilege) = (false, false);
        let closing: Vec<usize> = (0..process.fds.len())
            .filter(|&fd| process.fds[fd].is_some_and(|fd| fd.closes_on_exec))
            .collect();
        alarms.into_iter().for_each(|alarm| self.os.alarms.cancel(alarm));
        closing.into_iter().for_each(|fd| {
            let _ = self.close(fd as u64);
        });
        self.forget_task_state();
        self.os.wake_all(Key::Begun(pid));
        match self.load(&program) {
            Ok(regs) => {
                *self.regs = regs;
                self.back.set_vectors(&[]);
                Ok(())
            }
            Err(_) => {
                self.end_process(crate::signal::SIGKILL as i32);
                Err(Halt::Done)
            }
        }
    }

    /// An address space with nothing in it: the process's own, or a new one if others live in it.
    fn clear_space(&mut self) -> Result<(), Errno> {
        if self.map().users > 1 {
            let space = SpaceId(self.os.next_space);
            self.back.make_space(space, None).map_err(|_| Errno::ENOMEM)?;
            self.os.next_space += 1;
            self.map().users -= 1;
            self.os.spaces.insert(space, Space::new());
            self.process().space = space;
            self.space = space;
            self.back.switch(self.id, space);
            return Ok(());
        }
        let ranges: Vec<_> = self.map().areas.iter().map(|(range, _)| range).collect();
        for range in ranges {
            self.unmap(range.start, range.end - range.start)?;
        }
        *self.map() = Space::new();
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
        self.map().heap = bias + end..bias + end;
        let mut entry = elf.entry.wrapping_add(bias);
        let mut base = 0;
        if let Some(interpreter) = interpreter {
            let (start, end) = interpreter.span();
            let free = self.map().free.clone();
            let place = self.map().areas.highest_gap(free, end - start).ok_or(Errno::ENOMEM)?;
            base = if interpreter.is_fixed { 0 } else { place.wrapping_sub(start) };
            self.load_segments(interpreter, base)?;
            entry = interpreter.entry.wrapping_add(base);
        }
        let top = self.map().stack_end();
        let write = Protection { read: true, write: true, execute: false };
        self.place(top - STACK_BYTES, STACK_BYTES, Area::private(write, "[stack]"))?;
        let facts = [
            (3, elf.headers.wrapping_add(bias)),
            (4, HEADER_BYTES as u64),
            (5, elf.header_count),
            (6, PAGE),
            (7, base),
            (8, 0),
            (9, elf.entry.wrapping_add(bias)),
            (16, crate::arch::HWCAP),
            (17, 100),
        ];
        let stack = self.fill_stack(top, path, args, env, &facts)?;
        let regs = Regs::at_entry(entry, stack);
        let name = path.rsplit(|&byte| byte == b'/').next().unwrap_or(path).to_vec();
        self.task().set_name(&name);
        self.process().exe = self.os.file_path(elf.ino).unwrap_or_else(|| path.clone());
        Ok(regs)
    }

    fn load_segments(&mut self, elf: &Elf, bias: u64) -> Result<(), Errno> {
        for segment in &elf.segments {
            let addr = segment.addr.wrapping_add(bias);
            let (start, end) = (addr & !(PAGE - 1), page_up(addr + segment.memory));
            if !self.map().allows(start, end - start) {
                return Err(Errno::ENOMEM);
            }
            let within = addr - start;
            let from_file = if segment.file == 0 { 0 } else { page_up(within + segment.file) };
            let offset = segment.offset - within;
            if from_file > 0 {
                let file = Some((elf.ino, offset));
                let area = Area { file, ..Area::private(segment.protection, "") };
                self.place(start, from_file, area)?;
                self.load_file(elf.ino, offset, start, within + segment.file)?;
            }
            if start + from_file < end {
                let area = Area::private(segment.protection, "");
                self.place(start + from_file, end - start - from_file, area)?;
            }
        }
        Ok(())
    }

    /// Strings, environment, arguments and facts about the machine. Returns the stack pointer.
    fn fill_stack(
        &mut self,
        top: u64,
        path: &[u8],
        args: &[Vec<u8>],
        env: &[Vec<u8>],
        facts: &[(u64, u64)],
    ) -> Result<u64, Errno> {
        let zeros =
            |strings: &[Vec<u8>]| strings.iter().flat_map(|s| [&s[..], b"\0"].concat()).collect::<Vec<u8>>();
        let (arg_bytes, env_bytes) = (zeros(args), zeros(env));
        let platform = [crate::arch::MACHINE.as_bytes(), b"\0"].concat();
        let random = self.os.random_bytes(16);
        let parts = [&random[..], &platform, path, b"\0", &arg_bytes, &env_bytes];
        let all = parts.concat();
        let strings = (top - 8 - all.len() as u64) & !15;
        self.back.write(self.space, strings, &all).map_err(|_| Errno::ENOMEM)?;
        let platform_at = strings + 16;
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
        let mut auxv: Vec<(u64, u64)> = facts.to_vec();
        auxv.extend(ids.map(|(name, id)| (name, u64::from(id))));
        auxv.extend([(15, platform_at), (23, 0), (25, strings), (31, path_at), (0, 0)]);
        let auxv: Vec<u64> = auxv.into_iter().flat_map(|(name, value)| [name, value]).collect();
        words.extend(&auxv);
        let stack = (strings - words.len() as u64 * 8) & !15;
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        self.back.write(self.space, stack, &bytes).map_err(|_| Errno::ENOMEM)?;
        let process = self.process();
        (process.command_line, process.environment) = (arg_bytes, env_bytes);
        process.command_line_at = words[1];

        process.auxv = vec![0; auxv.len() * 8];
        auxv.iter().enumerate().for_each(|(i, &word)| put_u64(&mut process.auxv, i * 8, word));
        Ok(stack)
    }
}

impl Libos {
    /// Makes the first process and loads its program. Once, before all else.
    pub fn start(&mut self, regs: &mut Regs, back: &mut dyn Backend) -> Result<Next, BadStart> {
        let program = self.setup.args.first().cloned().unwrap_or_default();
        let bad = |errno| BadStart { program: String::from_utf8_lossy(&program).into_owned(), errno };
        let (id, space) = (TaskId(1), SpaceId(self.next_space));
        back.make_space(space, None).map_err(|_| bad(Errno::ENOMEM))?;
        self.next_space += 1;
        self.next_id = 2;
        self.spaces.insert(space, Space::new());
        let mut process = Process::first(space, Node::File(ROOT));
        process.tasks.insert(id);
        let file = self.open_file(
            Kind::Terminal(crate::console::END),
            O_RDWR,
            self.console_node(),
            b"/dev/console".to_vec(),
        );
        let file = file.map_err(bad)?;
        process.fds = vec![Some(Fd { file, closes_on_exec: false }); 3];
        self.files.share(file);
        self.files.share(file);
        self.processes.insert(1, process);
        let folder = self.folder_named(&self.setup.folder).map_err(bad)?;
        self.vfs.hold(folder);
        let user = self.user(&self.setup.user.clone(), back).map_err(bad)?;
        if let Some(process) = self.processes.get_mut(&1) {
            process.folder = folder;
            user.own(process);
            self.vfs.give_new_volumes(process.uid[0], process.gid[0]);
        }
        self.tasks.insert(id, Task { state: State::Running, ..Task::new(id, 1, Regs::default()) });
        self.current = Some(id);
        back.switch(id, space);
        let Some(mut turn) = Turn::new(self, regs, back) else { return Err(bad(Errno::ENOEXEC)) };
        let (args, mut env) = (turn.os.setup.args.clone(), turn.os.setup.env.clone());
        user.complete(&mut env);
        let (ino, path) = turn.look_in_path(&program, &env).map_err(bad)?;
        let program = turn.find_program(ino, path, args, env).map_err(bad)?;
        turn.become_program(program).map_err(|_| bad(Errno::ENOMEM))?;
        if self.sockets.net.as_ref().is_some_and(|net| net.own_address().is_none()) {
            self.wait_for_network(id, regs);
            return Ok(Next::Blocked);
        }
        if self.disks.is_reading() {
            self.put_away(regs);
            self.ready.push_back(id);
            return Ok(Next::Blocked);
        }
        Ok(Next::Switch)
    }

    /// A folder by its path, from the machine's root; empty: the one that everything is in.
    pub(crate) fn folder_named(&self, path: &[u8]) -> Result<Node, Errno> {
        let path = &[b"./", path].concat();
        let node = self.walk(1, Node::File(ROOT), path, true)?.found()?;
        if let Node::File(ino) = node {
            self.vfs.folder(ino)?;
        }
        Ok(node)
    }

    fn console_node(&self) -> Option<Node> {
        let dev = self.vfs.folder(ROOT).ok()?.entries.get(&b"dev"[..])?.ino;
        self.vfs.folder(dev).ok()?.entries.get(&b"console"[..]).map(|entry| Node::File(entry.ino))
    }

    /// The first task begins when the machine has an address, or has waited long enough.
    fn wait_for_network(&mut self, id: TaskId, regs: &Regs) {
        let ticket = self.waits.join(Key::Network, id, u32::MAX);
        let alarm = self.alarms.set(VirtTime(self.now.0 + NETWORK_WAIT_NS), Alarm::Task(id));
        if let Some(task) = self.tasks.get_mut(&id) {
            task.regs = *regs;
            task.state = State::Waiting;
            task.tickets.push(ticket);
            task.alarm = Some(alarm);
        }
        self.current = None;
        self.poll_net(None);
    }

    /// A process lives in its space no more.
    pub(crate) fn leave_space(&mut self, pid: u32, back: &mut dyn Backend) {
        let Some(id) = self.processes.get(&pid).map(|process| process.space) else { return };
        let Some(space) = self.spaces.get_mut(&id) else { return };
        space.users = space.users.saturating_sub(1);
        if space.users > 0 {
            return;
        }
        let Some(space) = self.spaces.remove(&id) else { return };
        back.drop_space(id);
        for (_, area) in space.areas.iter() {
            if let crate::map::Kind::Shared(object, _) = area.kind {
                self.release_object(object, back);
            }
        }
        self.sweep(back);
    }
}

impl Turn<'_> {
    /// A program by its name, as a shell finds it.
    pub(crate) fn look_in_path(&mut self, name: &[u8], env: &[Vec<u8>]) -> Result<(Ino, Vec<u8>), Errno> {
        let folder = self.process().folder;
        if name.contains(&b'/') {
            return Ok((self.executable(folder, name)?, name.to_vec()));
        }
        let default = &b"/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"[..];
        let path = env.iter().find_map(|entry| entry.strip_prefix(b"PATH=")).unwrap_or(default);
        let mut errno = Errno::ENOENT;
        for folder_name in path.split(|&byte| byte == b':') {
            let full = [folder_name, b"/", name].concat();
            match self.executable(folder, &full) {
                Ok(ino) => return Ok((ino, full)),
                Err(Errno::EACCES) => errno = Errno::EACCES,
                Err(_) => {}
            }
        }
        Err(errno)
    }
}
