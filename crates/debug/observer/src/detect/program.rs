//! Detects suspicious processes: reverse shells, deleted executables, injected code, preloaded libraries and
//! tracing.

use super::{Detector, Finding, GuestState};
use crate::constants::VM_EXEC;
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

const SHELLS: [&str; 8] = ["sh", "bash", "dash", "zsh", "ksh", "ash", "busybox", "fish"];
/// World-writable directories, and the prefix of `memfd` files.
pub(super) const WORLD_WRITABLE_DIRS: [&str; 5] = ["/tmp/", "/var/tmp/", "/dev/shm/", "/run/user/", "/memfd:"];
/// runc runs from a `memfd` copy of itself, which is legitimate.
const RUNC_MEMFD: &str = "/memfd:runc_cloned";
/// Programs that legitimately use `ptrace`.
const DEBUGGERS: [&str; 8] = ["gdb", "strace", "ltrace", "rr", "lldb", "gdbserver", "reptyr", "dlv"];
/// Parts of the names of libraries that generate code at run time.
const JIT_LIBRARIES: [&str; 13] =
    ["ffi", "jvm", "jli", "node", "luajit", "llvm", "gccjit", "mozjs", "v8", "mono", "ruby", "qemu", "pypy"];
/// Programs that use PCRE's JIT. Many others link that library without generating code.
const PCRE_JIT_PROGRAMS: [&str; 9] =
    ["nginx", "grep", "git", "php", "apache2", "mariadbd", "mysqld", "haproxy", "postgres"];
const MAX_ENVIRONMENT_BYTES: u64 = 64 << 10;
/// The standard prefixes of library paths.
const LIBRARY_DIRS: [&str; 4] = ["/usr/", "/lib", "/opt/", "$"];

pub(super) struct Programs;

impl Detector for Programs {
    fn name(&self) -> &'static str {
        "intrusion"
    }

    fn detect(&self, state: &GuestState<'_>, found: &mut Vec<Finding>) {
        remote_shells(state, found);
        // Caches file names, because most processes map the same libraries.
        let mut names = BTreeMap::new();
        for task in state.leaders() {
            let Some(mm) = task.follow("mm", "mm_struct") else { continue };
            deleted_executable(state.kernel, task, &mm, found);
            untrusted_code(state.kernel, task, &mm, &mut names, found);
            preloaded(state.kernel, task, &mm, found);
            traced(state.kernel, task, found);
        }
    }
}

/// Reports shells whose standard input and output are one TCP socket. `ssh` would use a terminal or pipes.
fn remote_shells(state: &GuestState<'_>, found: &mut Vec<Finding>) {
    for socket in state.sockets().iter().filter(|socket| socket.kind == "tcp" && socket.state == "ESTAB") {
        let reads = socket.users.iter().filter(|user| user.fd == 0 && SHELLS.contains(&user.comm.as_str()));
        for shell in reads {
            if socket.users.iter().any(|user| user.pid == shell.pid && user.fd == 1) {
                let evidence = format!("its input and output are the connection from {}", socket.local);
                let what = format!("{} is a reverse shell connected to {}", shell.comm, socket.peer);
                let pid = Some(shell.pid.into());
                found.push(Finding::new("remote-shell", what).with_evidence(alloc::vec![evidence]).with_process(pid));
            }
        }
    }
}

/// Reports processes whose executable was in a world-writable directory and has been deleted.
fn deleted_executable(kernel: &Kernel<'_>, task: &Record<'_>, mm: &Record<'_>, found: &mut Vec<Finding>) {
    let Some(name) = mm.follow("exe_file", "file").and_then(|file| kernel.file_name(&file)) else { return };
    let is_world_writable = WORLD_WRITABLE_DIRS.iter().any(|directory| name.starts_with(directory));
    if is_world_writable && name.ends_with(" (deleted)") && !name.starts_with(RUNC_MEMFD) {
        let what = format!("{} runs from a deleted executable", kernel.comm(task));
        found.push(
            Finding::new("deleted-program", what)
                .with_evidence(alloc::vec![name])
                .with_process(task.num("tgid"))
                .likely(),
        );
    }
}

/// Reports anonymous executable mappings, and libraries from world-writable directories.
fn untrusted_code(
    kernel: &Kernel<'_>,
    task: &Record<'_>,
    mm: &Record<'_>,
    names: &mut BTreeMap<u64, String>,
    found: &mut Vec<Finding>,
) {
    let comm = kernel.comm(task);
    let (mut anonymous_code, mut uses_jit) = (None, PCRE_JIT_PROGRAMS.iter().any(|name| comm.starts_with(name)));
    for vma in kernel.vmas(mm, None) {
        let number = |path| kernel.num_at("vm_area_struct", vma, path).unwrap_or(0);
        let file = number("vm_file");
        if file == 0 {
            // Special mappings such as the vDSO have `vm_ops`.
            let is_code = number("vm_flags") & VM_EXEC != 0 && number("vm_ops") == 0;
            anonymous_code = anonymous_code.or(is_code.then(|| number("vm_start")));
            continue;
        }
        if number("vm_flags") & VM_EXEC == 0 {
            continue;
        }
        let name = names.entry(file).or_insert_with(|| {
            kernel.record("file", file).and_then(|file| kernel.file_name(&file)).unwrap_or_default()
        });
        let library = name.rsplit('/').next().unwrap_or_default().to_lowercase();
        uses_jit |= JIT_LIBRARIES.iter().any(|part| library.contains(part));
        // Running the program itself from `/tmp` is common.
        let is_program = kernel.num_at("mm_struct", mm.addr, "exe_file") == Some(file);
        if !is_program
            && WORLD_WRITABLE_DIRS.iter().any(|directory| name.starts_with(directory))
            && library.contains(".so")
        {
            let what = format!("{} has loaded a library from a world-writable directory", kernel.comm(task));
            let evidence = alloc::vec![name.clone()];
            found.push(
                Finding::new("untrusted-library", what).with_evidence(evidence).with_process(task.num("tgid")).likely(),
            );
        }
    }
    if let Some(at) = anonymous_code.filter(|_| !uses_jit) {
        let what = format!("{} has executable memory that is not backed by a file", kernel.comm(task));
        let pid = task.num("tgid");
        let evidence = alloc::vec![format!("at {at:#x}")];
        let next_step = format!("maps {}", pid.unwrap_or(0));
        found.push(
            Finding::new("injected-code", what).with_evidence(evidence).with_process(pid).next_step(next_step).likely(),
        );
    }
}

/// Reports `LD_PRELOAD` libraries outside the standard directories.
fn preloaded(kernel: &Kernel<'_>, task: &Record<'_>, mm: &Record<'_>, found: &mut Vec<Finding>) {
    let (Some(start), Some(end)) = (mm.num("env_start"), mm.num("env_end")) else { return };
    let len = end.saturating_sub(start).min(MAX_ENVIRONMENT_BYTES);
    let mut bytes = alloc::vec![0; len as usize];
    let Some(space) = kernel.space_of(mm).filter(|_| len > 0) else { return };
    let got = space.read_partial(&kernel.memory, start, &mut bytes);
    let variables = bytes[..got].split(|byte| *byte == 0);
    let preload = variables.filter_map(|word| word.strip_prefix(b"LD_PRELOAD=")).map(String::from_utf8_lossy).next();
    let is_usual =
        |library: &str| !library.contains('/') || LIBRARY_DIRS.iter().any(|directory| library.starts_with(directory));
    let Some(preload) = preload.filter(|preload| !preload.split([':', ' ']).all(is_usual)) else { return };
    let what = format!("{} was started with a preloaded library", kernel.comm(task));
    let evidence = alloc::vec![format!("LD_PRELOAD={preload}")];
    found.push(Finding::new("preload", what).with_evidence(evidence).with_process(task.num("tgid")).likely());
}

/// Reports processes that are traced by something other than a known debugger.
fn traced(kernel: &Kernel<'_>, task: &Record<'_>, found: &mut Vec<Finding>) {
    if task.num("ptrace").is_none_or(|flags| flags == 0) {
        return;
    }
    let Some(tracer) = task.follow("parent", "task_struct") else { return };
    let tracer_name = kernel.comm(&tracer);
    if DEBUGGERS.contains(&tracer_name.as_str()) {
        return;
    }
    let what = format!("{} is traced by {tracer_name} ({})", kernel.comm(task), tracer.num("tgid").unwrap_or(0));
    found.push(Finding::new("traced-process", what).with_process(task.num("tgid")).likely());
}
