//! Programs as intruders leave them: a shell at the end of a connection, code whose file is gone, code from where everybody
//! may write, and programs that another one leads.

use super::{Detector, Finding, Sight};
use crate::constants::VM_EXEC;
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// What shells are called.
const SHELLS: [&str; 8] = ["sh", "bash", "dash", "zsh", "ksh", "ash", "busybox", "fish"];
/// Where everybody may write, and memory that never had a name.
pub(super) const OPEN_FOLDERS: [&str; 5] = ["/tmp/", "/var/tmp/", "/dev/shm/", "/run/user/", "/memfd:"];
/// A container's own program, which copies itself so that nobody inside can change it.
const CONTAINERS: &str = "/memfd:runc_cloned";
/// Who leads other programs for a living.
const DEBUGGERS: [&str; 8] = ["gdb", "strace", "ltrace", "rr", "lldb", "gdbserver", "reptyr", "dlv"];
/// Parts of the names of libraries that make code while they run: a process with one of them has code without a file.
const TRANSLATORS: [&str; 13] =
    ["ffi", "jvm", "jli", "node", "luajit", "llvm", "gccjit", "mozjs", "v8", "mono", "ruby", "qemu", "pypy"];
/// Programs that have their regular expressions translated. Others have that library, too, and never do.
const MATCHERS: [&str; 9] =
    ["nginx", "grep", "git", "php", "apache2", "mariadbd", "mysqld", "haproxy", "postgres"];
/// The longest environment that is read.
const ENVIRONMENT_BYTES_MAX: u64 = 64 << 10;
/// Where libraries belong.
const LIBRARY_FOLDERS: [&str; 4] = ["/usr/", "/lib", "/opt/", "$"];

pub(super) struct Programs;

impl Detector for Programs {
    fn name(&self) -> &'static str {
        "intrusion"
    }

    fn look(&self, sight: &Sight<'_>, found: &mut Vec<Finding>) {
        remote_shells(sight, found);
        // Most processes have the same files open as code.
        let mut names = BTreeMap::new();
        for task in sight.leaders() {
            let Some(mm) = task.follow("mm", "mm_struct") else { continue };
            lost_program(sight.kernel, task, &mm, found);
            strange_code(sight.kernel, task, &mm, &mut names, found);
            preloaded(sight.kernel, task, &mm, found);
            led(sight.kernel, task, found);
        }
    }
}

/// A shell that reads from a connection and writes to it does what whoever is at the other end says. `ssh` gives it a terminal,
/// or pipes.
fn remote_shells(sight: &Sight<'_>, found: &mut Vec<Finding>) {
    for socket in sight.sockets().iter().filter(|socket| socket.kind == "tcp" && socket.state == "ESTAB") {
        let reads = socket.users.iter().filter(|user| user.fd == 0 && SHELLS.contains(&user.comm.as_str()));
        for shell in reads {
            if socket.users.iter().any(|user| user.pid == shell.pid && user.fd == 1) {
                let evidence = format!("its input and output are the connection from {}", socket.local);
                let what = format!("{} does what {} says", shell.comm, socket.peer);
                let pid = Some(shell.pid.into());
                found.push(Finding::of("remote-shell", what).by(alloc::vec![evidence]).process(pid));
            }
        }
    }
}

/// Who removes a program from where everybody may write, and lets it run on, does not want it to be looked at.
fn lost_program(kernel: &Kernel<'_>, task: &Record<'_>, mm: &Record<'_>, found: &mut Vec<Finding>) {
    let Some(name) = mm.follow("exe_file", "file").and_then(|file| kernel.file_name(&file)) else { return };
    let is_open = OPEN_FOLDERS.iter().any(|folder| name.starts_with(folder));
    if is_open && name.ends_with(" (deleted)") && !name.starts_with(CONTAINERS) {
        let what = format!("{} runs, and its program is gone", kernel.comm(task));
        found.push(
            Finding::of("deleted-program", what).by(alloc::vec![name]).process(task.num("tgid")).likely(),
        );
    }
}

/// Code in a process that its programs have not brought along.
fn strange_code(
    kernel: &Kernel<'_>,
    task: &Record<'_>,
    mm: &Record<'_>,
    names: &mut BTreeMap<u64, String>,
    found: &mut Vec<Finding>,
) {
    let comm = kernel.comm(task);
    let (mut without_file, mut makes_code) = (None, MATCHERS.iter().any(|name| comm.starts_with(name)));
    for area in kernel.areas(mm, None) {
        let number = |path| kernel.num_at("vm_area_struct", area, path).unwrap_or(0);
        let file = number("vm_file");
        if file == 0 {
            // The kernel's own have operations, and say what they are.
            let is_code = number("vm_flags") & VM_EXEC != 0 && number("vm_ops") == 0;
            without_file = without_file.or(is_code.then(|| number("vm_start")));
            continue;
        }
        if number("vm_flags") & VM_EXEC == 0 {
            continue;
        }
        let name = names.entry(file).or_insert_with(|| {
            kernel.record("file", file).and_then(|file| kernel.file_name(&file)).unwrap_or_default()
        });
        let library = name.rsplit('/').next().unwrap_or_default().to_lowercase();
        makes_code |= TRANSLATORS.iter().any(|part| library.contains(part));
        // The program itself may be there: people build and run programs in `/tmp`.
        let is_program = kernel.num_at("mm_struct", mm.addr, "exe_file") == Some(file);
        if !is_program
            && OPEN_FOLDERS.iter().any(|folder| name.starts_with(folder))
            && library.contains(".so")
        {
            let what = format!("{} has a library from where everybody may write", kernel.comm(task));
            let evidence = alloc::vec![name.clone()];
            found.push(Finding::of("strange-library", what).by(evidence).process(task.num("tgid")).likely());
        }
    }
    if let Some(at) = without_file.filter(|_| !makes_code) {
        let what = format!("{} has code that no file has brought", kernel.comm(task));
        let pid = task.num("tgid");
        let evidence = alloc::vec![format!("at {at:#x}")];
        let closer = format!("maps {}", pid.unwrap_or(0));
        found.push(Finding::of("injected-code", what).by(evidence).process(pid).closer(closer).likely());
    }
}

/// A library that comes before all others sees what the program does, and can say what it likes to it.
fn preloaded(kernel: &Kernel<'_>, task: &Record<'_>, mm: &Record<'_>, found: &mut Vec<Finding>) {
    let (Some(start), Some(end)) = (mm.num("env_start"), mm.num("env_end")) else { return };
    let len = end.saturating_sub(start).min(ENVIRONMENT_BYTES_MAX);
    let mut bytes = alloc::vec![0; len as usize];
    let Some(space) = kernel.space_of(mm).filter(|_| len > 0) else { return };
    let got = space.read_some(&kernel.memory, start, &mut bytes);
    let words = bytes[..got].split(|byte| *byte == 0);
    let said = words.filter_map(|word| word.strip_prefix(b"LD_PRELOAD=")).map(String::from_utf8_lossy).next();
    let is_usual = |library: &str| {
        !library.contains('/') || LIBRARY_FOLDERS.iter().any(|folder| library.starts_with(folder))
    };
    let Some(said) = said.filter(|said| !said.split([':', ' ']).all(is_usual)) else { return };
    let what = format!("{} was made to begin with somebody's library", kernel.comm(task));
    let evidence = alloc::vec![format!("LD_PRELOAD={said}")];
    found.push(Finding::of("preload", what).by(evidence).process(task.num("tgid")).likely());
}

/// Who traces a program can make it do anything.
fn led(kernel: &Kernel<'_>, task: &Record<'_>, found: &mut Vec<Finding>) {
    if task.num("ptrace").is_none_or(|flags| flags == 0) {
        return;
    }
    let Some(leader) = task.follow("parent", "task_struct") else { return };
    let by = kernel.comm(&leader);
    if DEBUGGERS.contains(&by.as_str()) {
        return;
    }
    let what = format!("{} is led by {by} ({})", kernel.comm(task), leader.num("tgid").unwrap_or(0));
    found.push(Finding::of("traced-process", what).process(task.num("tgid")).likely());
}
