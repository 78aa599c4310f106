//! Turns a new process of this host's `pollux` into a worker: maps the runner and the root image at their fixed
//! addresses, confines the process, and jumps to the runner's entry point.
//!
//! The kernel's loader would choose a random address, and the filter would have to allow `execve`.
//!
//! Invariant: at the runner's first instruction, every thread has the filter and no capability, and the process has only
//! its three standard descriptors.
//!
//! Source: the System V ABI for AMD64, 3.4, "Process Initialization".

use super::{memory, sandbox};
use pollux_runner_interface::launch::Role;
use pollux_runner_interface::memory_file::{PAGE, ROOT_ADDRESS, RUNNER_ADDRESS};
use pollux_runner_interface::runner::{INTERFACE_VERSION, TUNABLES, elf};
use pollux_runner_interface::sys::file_mapping::FileMapping;
use pollux_runner_interface::sys::{SchedulingHint, set_scheduling_hint};
use pollux_sandbox::{Job, Sandbox};
use rustix::fs::{Mode, OFlags};
use rustix::mm::{MapFlags, ProtFlags};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::convert::Infallible;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::IntoRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The environment variable that counts the calls of [`execute_again`].
const ATTEMPT_VARIABLE: &str = "POLLUX_LAUNCH_ATTEMPT";
const MAX_ATTEMPTS: u32 = 1000;
/// Linux places libraries below the largest possible stack.
const MAX_STACK_BYTES: u64 = 8 << 20;
/// The program interpreter of the System V ABI for AMD64, 5.2.1.
const INTERPRETER: &str = "/lib64/ld-linux-x86-64.so.2";

/// The section in which `runner::elf` finds the version.
// SAFETY: nothing else uses a section of this name.
#[unsafe(link_section = ".pollux.interface")]
pub(crate) static VERSION: u32 = INTERFACE_VERSION;

/// Starts the runner as a worker. `sizes` has the size of the runner, and then of each part of the root image.
pub(crate) fn launch(role: Role, sizes: &[u64]) -> io::Result<Infallible> {
    if !memory::is_guest_range_free()? {
        return execute_again();
    }
    let mut received = receive_files()?;
    let socket = if role == Role::ForkServer { received.pop() } else { None };
    let files = Vec::from_iter(received.into_iter().zip(sizes.iter().copied()));
    if files.len() != sizes.len() {
        return Err(io::ErrorKind::NotFound.into());
    }
    let (runner, root) = files.split_at_checked(1).ok_or(io::ErrorKind::NotFound)?;
    let program = elf::parse(FileMapping::new(runner, None)?.bytes()).map_err(io::Error::other)?;
    program.segments.iter().try_for_each(|segment| map_segment(&runner[0].0, segment))?;
    // This function does not return, so the mapping stays.
    let root = FileMapping::new(root, Some(ROOT_ADDRESS as usize))?;
    let leftovers = leftover_ranges()?;
    drop(files);
    let index = match role {
        Role::Worker { index } => index,
        Role::ForkServer => serve_forks(socket.ok_or(io::ErrorKind::NotFound)?)?,
    };
    let stack = initial_stack(&program, [index, root.bytes().len() as u64]);
    close_inherited_files()?;
    rustix::thread::set_name(c"pollux-worker")?;
    // The host thread must get to its wait before a worker runs, or no input can wake it.
    set_scheduling_hint(None, SchedulingHint::Batch);
    sandbox::confine_launcher()?;
    // SAFETY: this discards data that only the launcher's code uses, copies the words to the unused part of the stack,
    // and never returns. Whatever the runner does is confined to this process.
    unsafe {
        std::arch::asm!(
            "2:", "mov rdi, [r15]", "mov rsi, [r15 + 8]", "add r15, 16",
            "mov eax, {madvise}", "syscall", "test rsi, rsi", "jnz 2b",
            "mov rsi, r13", "mov rcx, r14", "xor edx, edx",
            "sub rsp, rcx", "and rsp, -16", "mov rdi, rsp", "rep movsb", "jmp r12",
            madvise = const libc::SYS_madvise,
            in("rdx") i64::from(libc::MADV_DONTNEED),
            in("r15") leftovers.as_ptr(),
            in("r12") RUNNER_ADDRESS + program.entry,
            in("r13") stack.as_ptr(),
            in("r14") size_of_val(&stack[..]),
            options(noreturn),
        )
    }
}

/// Runs the fork server. Returns the worker's index in each spare process that gets one. The
/// server and its last spare exit when the host process closes `socket`.
fn serve_forks(mut socket: File) -> io::Result<u64> {
    sandbox::ignore_termination_signals();
    rustix::thread::set_name(c"pollux-launcher")?;
    Sandbox::new(Job::ForkServer).enter()?;
    loop {
        let (mut taken_reader, mut taken_writer) = io::pipe()?;
        let flags = i64::from(libc::CLONE_PARENT | libc::SIGCHLD);
        // SAFETY: this process has one thread, so its copy finds no lock held. The C library's copy of the thread's ID is
        // stale there, and only names the owner of a lock.
        let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0i64, 0i64, 0i64, 0i64) };
        if pid < 0 {
            return Err(io::Error::last_os_error());
        }
        if pid == 0 {
            let mut index = [0; size_of::<u64>()];
            let announced = socket.write_all(&rustix::process::getpid().as_raw_pid().to_ne_bytes());
            if announced.and_then(|()| socket.read_exact(&mut index)).is_err() {
                std::process::exit(0);
            }
            // The server may have been killed.
            _ = taken_writer.write_all(&[0]);
            return Ok(u64::from_ne_bytes(index));
        }
        drop(taken_writer);
        if taken_reader.read_exact(&mut [0]).is_err() {
            std::process::exit(0);
        }
    }
}

/// Returns the start and the length of each private mapping of this program and its libraries, and then a length of 0.
/// The dynamic linker has written to them, so they would cost each worker about 2 MiB.
fn leftover_ranges() -> io::Result<Vec<[u64; 2]>> {
    let mut ranges = Vec::new();
    for line in std::fs::read_to_string("/proc/self/maps")?.lines() {
        let [range, permissions, _, _, inode, ..] = Vec::from_iter(line.split_whitespace())[..] else { continue };
        let Some((start, end)) = range.split_once('-') else { continue };
        let [Ok(start), Ok(end)] = [start, end].map(|text| u64::from_str_radix(text, 16)) else { continue };
        if inode != "0" && permissions.ends_with("-p") && memory::is_launcher_address(start) {
            ranges.push([start, end - start]);
        }
    }
    ranges.push([0, 0]);
    Ok(ranges)
}

/// Replaces this process with a new launcher, because the host's kernel has placed this one at the guest's addresses.
///
/// That happens with more than 28 bits in `vm.mmap_rnd_bits`, or with a huge stack limit. A container may forbid turning
/// the randomization off. With 32 bits, one attempt in 16 then succeeds.
fn execute_again() -> io::Result<Infallible> {
    let attempt: u32 = std::env::var(ATTEMPT_VARIABLE).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
    if attempt >= MAX_ATTEMPTS {
        let hint = "run Pollux on Linux 5.9 or later, with vm.legacy_va_layout=0";
        return Err(io::Error::other(format!("the guest's addresses are already in use; {hint}")));
    }
    let limit = getrlimit(Resource::Stack);
    if limit.current.is_none_or(|bytes| bytes > MAX_STACK_BYTES) {
        setrlimit(Resource::Stack, Rlimit { current: Some(MAX_STACK_BYTES), ..limit })?;
    }
    // SAFETY: these only change the layout of the next program, and read the auxiliary vector.
    let (is_random, has_interpreter) = unsafe {
        (libc::personality(libc::ADDR_NO_RANDOMIZE as libc::c_ulong) < 0, libc::getauxval(libc::AT_BASE) != 0)
    };
    // Unlike `std::env::args`, these include the name of the program that an interpreter has been given.
    let command_line = std::fs::read("/proc/self/cmdline")?;
    let args = command_line.strip_suffix(&[0]).unwrap_or_default().split(|&byte| byte == 0).skip(1);
    let mut command = Command::new("/proc/self/exe");
    if is_random && has_interpreter && attempt == 0 {
        // The interpreter loads a program beside the libraries, so that there is one random address instead of two.
        let program = rustix::fs::open("/proc/self/exe", OFlags::RDONLY, Mode::empty())?;
        command = Command::new(INTERPRETER);
        command.arg(format!("/proc/self/fd/{}", program.into_raw_fd()));
    }
    Err(command.args(args.map(OsStr::from_bytes)).env(ATTEMPT_VARIABLE, (attempt + 1).to_string()).exec())
}

/// Receives the descriptors that the host process has queued on standard error, which is a socket.
fn receive_files() -> io::Result<Vec<File>> {
    let mut space =
        [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(pollux_runner_interface::image::Image::MAX_PARTS + 2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    rustix::net::recvmsg(io::stderr(), &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::DONTWAIT)?;
    match control.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(fds)) => Ok(fds.map(File::from).collect()),
        _ => Err(io::Error::other("the host process has sent no runner")),
    }
}

/// Closes what the parent of the host process may have leaked. A container may forbid `close_range`.
fn close_inherited_files() -> io::Result<()> {
    let entries = std::fs::read_dir("/proc/self/fd")?.flatten();
    let fds = Vec::from_iter(entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok()));
    for fd in fds.into_iter().filter(|&fd| fd > libc::STDERR_FILENO) {
        // SAFETY: this process has one thread, and no value owns a descriptor.
        unsafe { libc::close(fd) };
    }
    Ok(())
}

fn map_segment(file: &File, segment: &elf::Segment) -> io::Result<()> {
    let addr = std::ptr::with_exposed_provenance_mut((RUNNER_ADDRESS + segment.memory.start) as usize);
    let len = (segment.memory.end - segment.memory.start) as usize;
    let flags = MapFlags::PRIVATE | MapFlags::FIXED_NOREPLACE;
    let protection = if segment.is_executable { ProtFlags::READ | ProtFlags::EXEC } else { ProtFlags::READ };
    // SAFETY: `FIXED_NOREPLACE` fails if the range is in use, so nothing else refers to the new mapping.
    let memory = unsafe {
        if !segment.is_writable {
            return Ok(rustix::mm::mmap(addr, len, protection, flags, file, segment.file.start).map(drop)?);
        }
        let start = rustix::mm::mmap_anonymous(addr, len, protection | ProtFlags::WRITE, flags)?;
        std::slice::from_raw_parts_mut(start.cast::<u8>(), len)
    };
    file.read_exact_at(&mut memory[..(segment.file.end - segment.file.start) as usize], segment.file.start)
}

/// Returns the runner's argument count, arguments, environment and auxiliary vector.
fn initial_stack(program: &elf::Program, args: [u64; 2]) -> Vec<u64> {
    const AT_MINSIGSTKSZ: u64 = 51;
    let string = |text: String| (text + "\0").leak().as_ptr().expose_provenance() as u64;
    let [index, root_bytes] = args.map(|number| string(number.to_string()));
    let strings = [3, string("runner".into()), index, root_bytes, 0, string(format!("GLIBC_TUNABLES={TUNABLES}")), 0];
    // SAFETY: this only reads the auxiliary vector.
    let inherit = |key| [key, unsafe { libc::getauxval(key) }];
    let inherited = [libc::AT_RANDOM, libc::AT_HWCAP2, AT_MINSIGSTKSZ].map(inherit);
    let own = [
        [libc::AT_PHDR, RUNNER_ADDRESS + program.headers.0],
        [libc::AT_PHENT, size_of::<libc::Elf64_Phdr>() as u64],
        [libc::AT_PHNUM, program.headers.1 as u64],
        [libc::AT_PAGESZ, PAGE],
        [libc::AT_SECURE, 0],
        [libc::AT_NULL, 0],
    ];
    strings.into_iter().chain(inherited.into_iter().filter(|[_, value]| *value != 0).chain(own).flatten()).collect()
}
