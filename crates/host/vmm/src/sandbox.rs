//! What is left to a process that looks into a guest's memory: to read what it was given, and to say what it has seen.
//!
//! A guest decides what lies in its memory, and whoever reads that may have a fault. So an observer gives up all that it will
//! not need before it looks: files, but for the directory of the one that it was told to write; programs; networks; new
//! code. seccomp bounds the calls, Landlock the files.
//!
//! Best effort: what the kernel does not know is not bounded, and said in the log.

use anyhow::{Context, Result};
use landlock::{
    ABI, Access, AccessFs, CompatLevel, Compatible, PathBeneath, PathFd, Ruleset, RulesetAttr,
    RulesetCreatedAttr,
};
use libc as c;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};
use std::collections::BTreeMap;
use std::path::Path;

/// What reading, writing, memory and the end of a process take. The numbers are the kernel's for this processor.
const ALWAYS: [c::c_long; 41] = [
    c::SYS_pread64,
    c::SYS_read,
    c::SYS_readv,
    c::SYS_write,
    c::SYS_writev,
    c::SYS_close,
    c::SYS_fstat,
    c::SYS_lseek,
    c::SYS_ioctl,
    c::SYS_fcntl,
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
    c::SYS_tgkill,
    c::SYS_rt_sigaction,
    c::SYS_rt_sigprocmask,
    c::SYS_rt_sigreturn,
    c::SYS_sigaltstack,
    c::SYS_restart_syscall,
    c::SYS_membarrier,
    c::SYS_exit,
    c::SYS_exit_group,
];
/// What a new file takes besides.
const TO_WRITE: [c::c_long; 5] =
    [c::SYS_openat, c::SYS_unlinkat, c::SYS_ftruncate, c::SYS_fsync, c::SYS_pwrite64];
/// Calls that make memory, whose third argument says what may be done with it.
const MAPPING: [c::c_long; 2] = [c::SYS_mmap, c::SYS_mprotect];

/// Who gives it up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Who {
    /// Every thread, as far as system calls go; of files, the calling one and those that it starts.
    Process,
    /// The calling thread and those that it starts.
    Thread,
}

/// Gives everything else up, for good. `file`: what is to be written, which must not be there yet.
pub fn enter(who: Who, file: Option<&Path>) -> Result<()> {
    bound_files(file).context("cannot give up this host's files")?;
    bound_calls(who, file.is_some()).context("cannot give up system calls")
}

fn bound_files(file: Option<&Path>) -> Result<()> {
    let all = AccessFs::from_all(ABI::V3);
    let rules = Ruleset::default().set_compatibility(CompatLevel::BestEffort).handle_access(all)?;
    let mut rules = rules.create()?;
    if let Some(file) = file {
        let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let folder = PathFd::new(folder)?;
        rules = rules.add_rule(PathBeneath::new(folder, AccessFs::from_write(ABI::V3)))?;
    }
    let done = rules.restrict_self()?;
    tracing::debug!(files = ?done.ruleset, "given up");
    Ok(())
}

fn bound_calls(who: Who, writes: bool) -> Result<()> {
    let more = if writes { &TO_WRITE[..] } else { &[] };
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> =
        ALWAYS.iter().chain(more).map(|call| (*call, Vec::new())).collect();
    let makes_code = c::PROT_EXEC as u64;
    for call in MAPPING {
        let is_data =
            SeccompCondition::new(2, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(makes_code), 0)?;
        rules.insert(call, vec![SeccompRule::new(vec![is_data])?]);
    }
    // An error and no death: a library that can do without goes on.
    let refused = SeccompAction::Errno(c::EPERM as u32);
    let filter =
        SeccompFilter::new(rules, refused, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?;
    let program = BpfProgram::try_from(filter)?;
    let done = match who {
        Who::Process => seccompiler::apply_filter_all_threads(&program),
        Who::Thread => seccompiler::apply_filter(&program),
    };
    if let Err(error) = done {
        tracing::warn!(%error, "this kernel does not bound what an observer may do");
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

    /// What a thread that has given everything up can still do. No other test's thread notices.
    fn inside<T: Send>(file: Option<&Path>, act: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                enter(Who::Thread, file).expect("rules that the kernel takes");
                act()
            });
            thread.join().expect("no panic")
        })
    }

    #[test]
    fn an_observer_reads_what_it_was_given_and_reaches_nothing_else() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("given");
        fs::write(&path, "seen").expect("room");
        let mut given = File::open(&path).expect("there");
        let (seen, refused) = inside(None, || {
            let mut seen = String::new();
            given.read_to_string(&mut seen).expect("it was open before");
            let refused = [
                File::open(&path).is_err(),
                File::create(folder.path().join("new")).is_err(),
                fs::remove_file(&path).is_err(),
                TcpListener::bind("127.0.0.1:0").is_err(),
                Command::new("/bin/true").status().is_err(),
                std::thread::Builder::new().spawn(|| ()).is_err(),
            ];
            (seen, refused)
        });
        assert_eq!(seen, "seen");
        assert_eq!(refused, [true; 6]);
    }

    #[test]
    fn who_is_to_write_a_file_can_write_that_and_read_none() {
        let folder = tempfile::tempdir().expect("a directory");
        let [old, new] = ["old", "new"].map(|name| folder.path().join(name));
        fs::write(&old, "secret").expect("room");
        let (wrote, reads) = inside(Some(&new), || {
            let wrote = File::create(&new).and_then(|mut file| file.write_all(b"symbols"));
            (wrote, File::open(&old).is_ok())
        });
        wrote.expect("it may");
        assert_eq!(fs::read(&new).expect("there"), b"symbols");
        // Landlock is what forbids that, and a kernel may have none.
        let has_landlock =
            fs::read_to_string("/sys/kernel/security/lsm").is_ok_and(|all| all.contains("landlock"));
        assert!(!(reads && has_landlock));
    }
}
