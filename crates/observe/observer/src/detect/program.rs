//! Detects suspicious processes: remote shells, deleted executables, injected code and untrusted libraries.
//!
//! No program is exempt because of its name, which an intruder can choose.

use super::Finding;
use super::sockets::{EPHEMERAL_PORTS, connections, listeners, local_port};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use alloc::{format, vec};
use pollux_view::{GuestView, Mapping, Program};

/// World-writable directories, and the prefix of `memfd` files.
const WORLD_WRITABLE_DIRS: [&str; 5] = ["/tmp/", "/var/tmp/", "/dev/shm/", "/run/user/", "/memfd:"];

fn is_world_writable(path: &str) -> bool {
    WORLD_WRITABLE_DIRS.iter().any(|directory| path.starts_with(directory))
}

pub(super) fn find_suspicious_programs(view: &GuestView, findings: &mut Vec<Finding>) {
    find_remote_shells(view, findings);
    for program @ Program { process, executable, .. } in &view.programs {
        let mut report = |kind, message: &str, evidence| {
            let finding = Finding::new(kind, format!("{} {message}", process.comm)).with_evidence(vec![evidence]);
            findings.push(
                finding.with_pid(process.pid).with_likely_confidence().suggest_command(format!("maps {}", process.pid)),
            );
        };
        if is_world_writable(executable) && executable.ends_with(" (deleted)") {
            report("deleted-program", "runs from a deleted executable", executable.clone());
        }
        // A program that is itself in such a directory gains no risk from its libraries.
        let is_untrusted = |code: &&Mapping| is_world_writable(&code.name) && code.name.contains(".so");
        if let Some(library) = program.code.iter().find(is_untrusted)
            && !is_world_writable(executable)
        {
            report("untrusted-library", "has loaded a library from a world-writable directory", library.name.clone());
        }
        if let Some(preload) = program.preload.as_ref().filter(|list| list.split([':', ' ']).any(is_world_writable)) {
            report("preload", "was started with a preloaded library", format!("LD_PRELOAD={preload}"));
        }
        // A compiler's generated code calls its runtime for syscalls. Injected code has none, and makes them itself.
        if let Some(thread) = program.threads.iter().find(|it| it.wait.is_some() && is_anonymous_code(program, it.pc)) {
            let evidence = format!("thread {} waits at {:#x}", thread.tid, thread.pc);
            report("injected-code", "makes syscalls from code that is in no file", evidence);
        }
    }
}

fn is_anonymous_code(program: &Program, pc: u64) -> bool {
    let code = program.code.get(program.code.partition_point(|code| code.end <= pc));
    code.is_some_and(|code| code.start <= pc && ["", "[heap]", "[stack]"].contains(&code.name.as_str()))
}

/// Reports interpreters that take their commands from a TCP connection: it is their standard input and output, and they
/// have no script. A service of inetd looks the same, so on an accepted connection only a shell counts.
fn find_remote_shells(view: &GuestView, findings: &mut Vec<Finding>) {
    let processes: BTreeMap<u32, _> = view.programs.iter().map(|it| (it.process.pid, &it.process)).collect();
    let ports: BTreeSet<u16> = listeners(view).map(local_port).collect();
    for socket in connections(view) {
        let [readers, writers] = [0, 1]
            .map(|fd| socket.users.iter().filter(|user| user.fd == fd).map(|user| user.pid).collect::<BTreeSet<_>>());
        let is_outgoing = EPHEMERAL_PORTS.contains(&local_port(socket)) && !ports.contains(&local_port(socket));
        for process in readers.intersection(&writers).filter_map(|pid| processes.get(pid)) {
            let has_script = process.args.split(' ').skip(1).any(|arg| !arg.starts_with('-'));
            let is_shell = process.comm.ends_with("sh");
            // The commands of a script inherit its connection.
            if !has_script && (is_shell || (is_outgoing && !readers.contains(&process.ppid))) {
                let direction = if is_outgoing { "reverse" } else { "remote" };
                let message = format!("{} is a {direction} shell connected to {}", process.comm, socket.peer);
                let evidence =
                    format!("it has no script, and its input and output are the connection at {}", socket.local);
                findings.push(
                    Finding::new("remote-shell", message)
                        .with_evidence(vec![evidence])
                        .with_pid(process.pid)
                        .with_likely_confidence(),
                );
            }
        }
    }
}
