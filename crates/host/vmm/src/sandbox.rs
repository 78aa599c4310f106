//! A sandbox for processes that read guest memory. They can only use their open descriptors and write their output.
//!
//! The guest controls its memory, and the code that parses it may have bugs. Such a process (an observer) therefore
//! first drops access to files (except the directory of its output file), programs, networks and new executable memory.
//! seccomp restricts the syscalls, and Landlock the files.
//!
//! The sandbox is best effort: a restriction that the kernel does not support is skipped and logged.

#[cfg(target_arch = "x86_64")]
pub(crate) mod replica;

use anyhow::{Context, Result};
use landlock::{
    ABI, Access, AccessFs, CompatLevel, Compatible, PathBeneath, PathFd, Ruleset, RulesetAttr, RulesetCreatedAttr,
};
use libc as c;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};
use std::collections::BTreeMap;
use std::path::Path;

/// Syscalls for I/O on open descriptors, memory management and process exit, numbered for the host
/// architecture.
const BASE_SYSCALLS: [c::c_long; 39] = [
    c::SYS_pread64,
    c::SYS_read,
    c::SYS_readv,
    c::SYS_write,
    c::SYS_writev,
    c::SYS_close,
    c::SYS_fstat,
    c::SYS_lseek,
    c::SYS_recvfrom,
    c::SYS_recvmsg,
    c::SYS_sendto,
    c::SYS_sendmsg,
    c::SYS_shutdown,
    c::SYS_getsockopt,
    c::SYS_setsockopt,
    c::SYS_ppoll,
    c::SYS_munmap,
    c::SYS_mremap,
    c::SYS_madvise,
    c::SYS_brk,
    c::SYS_futex,
    c::SYS_rseq,
    c::SYS_set_robust_list,
    c::SYS_sched_yield,
    c::SYS_clock_gettime,
    c::SYS_clock_nanosleep,
    c::SYS_nanosleep,
    c::SYS_getrandom,
    c::SYS_getpid,
    c::SYS_gettid,
    c::SYS_rt_sigaction,
    c::SYS_rt_sigprocmask,
    c::SYS_rt_sigreturn,
    c::SYS_sigaltstack,
    c::SYS_restart_syscall,
    c::SYS_membarrier,
    c::SYS_wait4,
    c::SYS_exit,
    c::SYS_exit_group,
];
/// Additional syscalls for creating the output file.
const WRITE_SYSCALLS: [c::c_long; 5] =
    [c::SYS_openat, c::SYS_unlinkat, c::SYS_ftruncate, c::SYS_fsync, c::SYS_pwrite64];
/// Syscalls that map memory. Their third argument is the protection, which must not include `PROT_EXEC`.
const MAPPING_SYSCALLS: [c::c_long; 2] = [c::SYS_mmap, c::SYS_mprotect];
/// Requests that direct a descriptor's signals to any process. Source: fcntl(2), socket(7).
const F_SETOWN_EX: u32 = 15;
const FIOSETOWN: u32 = 0x8901;
const SIOCSPGRP: u32 = 0x8902;

/// The threads that the sandbox applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SandboxScope {
    /// The syscall filter applies to all threads. The file rules apply to the calling thread and the threads
    /// that it spawns.
    Process,
    /// The calling thread and the threads that it spawns.
    Thread,
}

/// Enters the sandbox irreversibly. `file` is the output file, which must not exist yet.
///
/// Fails if the directory of `file` cannot be opened, if the Landlock rules cannot be applied, or if the seccomp
/// filter cannot be built. A kernel without Landlock is no error, and a filter that cannot be installed only causes a
/// warning.
pub fn enter(scope: SandboxScope, file: Option<&Path>) -> Result<()> {
    restrict_files(file).context("cannot restrict file access")?;
    restrict_syscalls(scope, if file.is_some() { &WRITE_SYSCALLS } else { &[] }).context("cannot restrict syscalls")
}

fn restrict_files(file: Option<&Path>) -> Result<()> {
    let all = AccessFs::from_all(ABI::V3);
    let rules = Ruleset::default().set_compatibility(CompatLevel::BestEffort).handle_access(all)?;
    let mut rules = rules.create()?;
    if let Some(file) = file {
        let directory = file.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let directory = PathFd::new(directory)?;
        rules = rules.add_rule(PathBeneath::new(directory, AccessFs::from_write(ABI::V3)))?;
    }
    let result = rules.restrict_self()?;
    tracing::debug!(files = ?result.ruleset, "restricted file access");
    Ok(())
}

fn restrict_syscalls(scope: SandboxScope, extra: &[c::c_long]) -> Result<()> {
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> =
        BASE_SYSCALLS.iter().chain(extra).map(|syscall| (*syscall, Vec::new())).collect();
    let exec_flag = c::PROT_EXEC as u64;
    for syscall in MAPPING_SYSCALLS {
        let not_executable = SeccompCondition::new(2, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(exec_flag), 0)?;
        rules.entry(syscall).or_insert(vec![SeccompRule::new(vec![not_executable])?]);
    }
    // An observer must not signal other processes, or type commands at the operator's terminal.
    for (syscall, index, comparison, values) in [
        (c::SYS_tgkill, 0, SeccompCmpOp::Eq, &[std::process::id()][..]),
        (c::SYS_fcntl, 1, SeccompCmpOp::Ne, &[c::F_SETOWN as u32, F_SETOWN_EX]),
        (c::SYS_ioctl, 1, SeccompCmpOp::Ne, &[c::TIOCSTI as u32, c::TIOCLINUX as u32, FIOSETOWN, SIOCSPGRP]),
    ] {
        let compare =
            |&value: &u32| SeccompCondition::new(index, SeccompCmpArgLen::Dword, comparison.clone(), value.into());
        rules.insert(syscall, vec![SeccompRule::new(values.iter().map(compare).collect::<Result<_, _>>()?)?]);
    }
    // Return an error instead of killing the process, so that a library can fall back.
    let deny = SeccompAction::Errno(c::EPERM as u32);
    let filter = SeccompFilter::new(rules, deny, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?;
    let program = BpfProgram::try_from(filter)?;
    let result = match scope {
        SandboxScope::Process => seccompiler::apply_filter_all_threads(&program),
        SandboxScope::Thread => seccompiler::apply_filter(&program),
    };
    if let Err(error) = result {
        tracing::warn!(%error, "cannot install the seccomp filter; this process's syscalls are unrestricted");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::process::Command;

    /// Runs `action` in a new sandboxed thread, which does not affect other tests.
    fn in_sandbox<T: Send>(file: Option<&Path>, action: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                enter(SandboxScope::Thread, file).expect("enter the sandbox");
                action()
            });
            thread.join().expect("join the thread")
        })
    }

    #[test]
    fn sandbox_allows_only_open_files() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("given");
        fs::write(&path, "seen").expect("write the test file");
        let mut open_file = File::open(&path).expect("open the file");
        let (content, denied) = in_sandbox(None, || {
            let mut content = String::new();
            open_file.read_to_string(&mut content).expect("read the open file");
            let denied = [
                File::open(&path).is_err(),
                File::create(directory.path().join("new")).is_err(),
                fs::remove_file(&path).is_err(),
                TcpListener::bind("127.0.0.1:0").is_err(),
                Command::new("/bin/true").status().is_err(),
                std::thread::Builder::new().spawn(|| ()).is_err(),
            ];
            (content, denied)
        });
        assert_eq!(content, "seen");
        assert_eq!(denied, [true; 6]);
    }

    #[test]
    fn sandbox_allows_writing_output_file_but_no_reads() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let [old, new] = ["old", "new"].map(|name| directory.path().join(name));
        fs::write(&old, "secret").expect("write the test file");
        let (wrote, can_read) = in_sandbox(Some(&new), || {
            let wrote = File::create(&new).and_then(|mut file| file.write_all(b"symbols"));
            (wrote, File::open(&old).is_ok())
        });
        wrote.expect("write the permitted file");
        assert_eq!(fs::read(&new).expect("read the file"), b"symbols");
        // Only Landlock prevents the read, and the kernel may lack it.
        let has_landlock = fs::read_to_string("/sys/kernel/security/lsm").is_ok_and(|all| all.contains("landlock"));
        assert!(!(can_read && has_landlock));
    }
}
