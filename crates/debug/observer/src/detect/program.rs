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

    fn detect(&self, state: &GuestState<'_>, findings: &mut Vec<Finding>) {
        find_reverse_shells(state, findings);
        // Caches file names, because most processes map the same libraries.
        let mut names = BTreeMap::new();
        for task in state.thread_group_leaders() {
            let Some(mm) = task.follow("mm", "mm_struct") else { continue };
            find_deleted_executable(state.kernel, task, &mm, findings);
            find_untrusted_code(state.kernel, task, &mm, &mut names, findings);
            find_preloaded_library(state.kernel, task, &mm, findings);
            find_unknown_tracer(state.kernel, task, findings);
        }
    }
}

/// Reports shells whose standard input and output are one TCP socket. `ssh` would use a terminal or pipes.
fn find_reverse_shells(state: &GuestState<'_>, findings: &mut Vec<Finding>) {
    for socket in state.sockets().iter().filter(|socket| socket.kind == "tcp" && socket.state == "ESTAB") {
        let stdin_users = socket.users.iter().filter(|user| user.fd == 0 && SHELLS.contains(&user.comm.as_str()));
        for shell in stdin_users {
            if socket.users.iter().any(|user| user.pid == shell.pid && user.fd == 1) {
                let evidence = format!("its input and output are the connection from {}", socket.local);
                let message = format!("{} is a reverse shell connected to {}", shell.comm, socket.peer);
                let pid = Some(shell.pid.into());
                findings
                    .push(Finding::new("remote-shell", message).with_evidence(alloc::vec![evidence]).with_process(pid));
            }
        }
    }
}

/// Reports processes whose executable was in a world-writable directory and has been deleted.
fn find_deleted_executable(kernel: &Kernel<'_>, task: &Record<'_>, mm: &Record<'_>, findings: &mut Vec<Finding>) {
    let Some(name) = mm.follow("exe_file", "file").and_then(|file| kernel.file_name(&file)) else { return };
    let is_world_writable = WORLD_WRITABLE_DIRS.iter().any(|directory| name.starts_with(directory));
    if is_world_writable && name.ends_with(" (deleted)") && !name.starts_with(RUNC_MEMFD) {
        let message = format!("{} runs from a deleted executable", kernel.comm(task));
        findings.push(
            Finding::new("deleted-program", message)
                .with_evidence(alloc::vec![name])
                .with_process(task.read_u64("tgid"))
                .with_likely_confidence(),
        );
    }
}

/// Reports anonymous executable mappings, and libraries from world-writable directories.
fn find_untrusted_code(
    kernel: &Kernel<'_>,
    task: &Record<'_>,
    mm: &Record<'_>,
    names: &mut BTreeMap<u64, String>,
    findings: &mut Vec<Finding>,
) {
    let comm = kernel.comm(task);
    let (mut anonymous_code, mut uses_jit) = (None, PCRE_JIT_PROGRAMS.iter().any(|name| comm.starts_with(name)));
    for vma in kernel.vmas(mm, None) {
        let read_vma_field = |path| kernel.read_field_u64("vm_area_struct", vma, path).unwrap_or(0);
        let file = read_vma_field("vm_file");
        if file == 0 {
            // Special mappings such as the vDSO have `vm_ops`.
            let is_code = read_vma_field("vm_flags") & VM_EXEC != 0 && read_vma_field("vm_ops") == 0;
            anonymous_code = anonymous_code.or(is_code.then(|| read_vma_field("vm_start")));
            continue;
        }
        if read_vma_field("vm_flags") & VM_EXEC == 0 {
            continue;
        }
        let name = names.entry(file).or_insert_with(|| {
            kernel.read_record("file", file).and_then(|file| kernel.file_name(&file)).unwrap_or_default()
        });
        let library = name.rsplit('/').next().unwrap_or_default().to_lowercase();
        uses_jit |= JIT_LIBRARIES.iter().any(|part| library.contains(part));
        // Running the program itself from `/tmp` is common.
        let is_program = kernel.read_field_u64("mm_struct", mm.addr, "exe_file") == Some(file);
        if !is_program
            && WORLD_WRITABLE_DIRS.iter().any(|directory| name.starts_with(directory))
            && library.contains(".so")
        {
            let message = format!("{} has loaded a library from a world-writable directory", kernel.comm(task));
            let evidence = alloc::vec![name.clone()];
            findings.push(
                Finding::new("untrusted-library", message)
                    .with_evidence(evidence)
                    .with_process(task.read_u64("tgid"))
                    .with_likely_confidence(),
            );
        }
    }
    if let Some(at) = anonymous_code.filter(|_| !uses_jit) {
        let message = format!("{} has executable memory that is not backed by a file", kernel.comm(task));
        let pid = task.read_u64("tgid");
        let evidence = alloc::vec![format!("at {at:#x}")];
        let next_step = format!("maps {}", pid.unwrap_or(0));
        findings.push(
            Finding::new("injected-code", message)
                .with_evidence(evidence)
                .with_process(pid)
                .suggest_command(next_step)
                .with_likely_confidence(),
        );
    }
}

/// Reports `LD_PRELOAD` libraries outside the standard directories.
fn find_preloaded_library(kernel: &Kernel<'_>, task: &Record<'_>, mm: &Record<'_>, findings: &mut Vec<Finding>) {
    let (Some(start), Some(end)) = (mm.read_u64("env_start"), mm.read_u64("env_end")) else { return };
    let len = end.saturating_sub(start).min(MAX_ENVIRONMENT_BYTES);
    let mut bytes = alloc::vec![0; len as usize];
    let Some(space) = kernel.space_of(mm).filter(|_| len > 0) else { return };
    let bytes_read = space.read_partial(&kernel.memory, start, &mut bytes);
    let variables = bytes[..bytes_read].split(|byte| *byte == 0);
    let preload = variables.filter_map(|word| word.strip_prefix(b"LD_PRELOAD=")).map(String::from_utf8_lossy).next();
    let is_standard_path =
        |library: &str| !library.contains('/') || LIBRARY_DIRS.iter().any(|directory| library.starts_with(directory));
    let Some(preload) = preload.filter(|preload| !preload.split([':', ' ']).all(is_standard_path)) else { return };
    let message = format!("{} was started with a preloaded library", kernel.comm(task));
    let evidence = alloc::vec![format!("LD_PRELOAD={preload}")];
    findings.push(
        Finding::new("preload", message)
            .with_evidence(evidence)
            .with_process(task.read_u64("tgid"))
            .with_likely_confidence(),
    );
}

/// Reports processes that are traced by something other than a known debugger.
fn find_unknown_tracer(kernel: &Kernel<'_>, task: &Record<'_>, findings: &mut Vec<Finding>) {
    if task.read_u64("ptrace").is_none_or(|flags| flags == 0) {
        return;
    }
    let Some(tracer) = task.follow("parent", "task_struct") else { return };
    let tracer_name = kernel.comm(&tracer);
    if DEBUGGERS.contains(&tracer_name.as_str()) {
        return;
    }
    let message =
        format!("{} is traced by {tracer_name} ({})", kernel.comm(task), tracer.read_u64("tgid").unwrap_or(0));
    findings.push(Finding::new("traced-process", message).with_process(task.read_u64("tgid")).with_likely_confidence());
}
