//! The syscalls that each job may make.
//!
//! A refused syscall raises `SIGSYS`, whose [handler](crate::sys) names it in the log and makes it fail with `EPERM`.
//! In a thread that blocks the signal, as `posix_spawn` does, it kills the process.
//!
//! Invariants, for every job but the broker's: no syscall creates a Unix socket that can connect, a namespace or a link
//! to a file, changes the owner or the mode of a file, or traces a process.
//!
//! Source: seccomp(2).

use libc as c;
use seccompiler::SeccompCmpOp::{self, Eq, MaskedEq};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCondition, SeccompFilter, SeccompRule,
    sock_filter,
};
use std::collections::BTreeMap;
use std::mem::offset_of;

/// What a process does, which determines its syscalls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Job {
    /// Parses a guest's memory. It can only use its open descriptors.
    Observer,
    /// An observer that also creates a file.
    ObserverWithOutput,
    /// Forks the workers of a native workload.
    ForkServer,
    Gateway,
    /// The replica of a VM. It executes no program.
    VmReplica,
    /// The replica of a native workload. It starts workers, which inherit its filter.
    NativeReplica,
    /// Works for a replica or the gateway. The processes that write a history inherit its filter.
    Broker,
}

/// I/O on open descriptors, memory, time, signal handlers and exit.
#[rustfmt::skip]
const BASE: &[c::c_long] = &[
    c::SYS_read, c::SYS_readv, c::SYS_pread64, c::SYS_write, c::SYS_writev, c::SYS_close, c::SYS_fstat, c::SYS_lseek,
    c::SYS_recvfrom, c::SYS_recvmsg, c::SYS_sendto, c::SYS_sendmsg, c::SYS_shutdown, c::SYS_getsockopt,
    c::SYS_setsockopt, c::SYS_ppoll, c::SYS_munmap, c::SYS_mremap, c::SYS_madvise, c::SYS_brk, c::SYS_futex,
    c::SYS_rseq, c::SYS_set_robust_list, c::SYS_sched_yield, c::SYS_sched_getaffinity, c::SYS_clock_gettime,
    c::SYS_gettimeofday, c::SYS_clock_nanosleep, c::SYS_nanosleep, c::SYS_getrandom, c::SYS_getpid, c::SYS_gettid,
    c::SYS_rt_sigaction, c::SYS_rt_sigprocmask, c::SYS_rt_sigreturn, c::SYS_sigaltstack, c::SYS_restart_syscall,
    c::SYS_membarrier, c::SYS_wait4, c::SYS_exit, c::SYS_exit_group,
    #[cfg(target_arch = "x86_64")] c::SYS_poll,
    #[cfg(target_arch = "x86_64")] c::SYS_time,
];

#[rustfmt::skip]
const READ_FILES: &[c::c_long] = &[
    c::SYS_openat, c::SYS_newfstatat, c::SYS_statx, c::SYS_statfs, c::SYS_fstatfs, c::SYS_faccessat, c::SYS_faccessat2,
    c::SYS_getcwd, c::SYS_readlinkat, c::SYS_getdents64,
    #[cfg(target_arch = "x86_64")] c::SYS_open,
    #[cfg(target_arch = "x86_64")] c::SYS_stat,
    #[cfg(target_arch = "x86_64")] c::SYS_lstat,
    #[cfg(target_arch = "x86_64")] c::SYS_access,
    #[cfg(target_arch = "x86_64")] c::SYS_readlink,
];

#[rustfmt::skip]
const WRITE_FILES: &[c::c_long] = &[
    c::SYS_pwrite64, c::SYS_ftruncate, c::SYS_fallocate, c::SYS_fsync, c::SYS_fdatasync, c::SYS_flock, c::SYS_unlinkat,
    c::SYS_renameat2,
    #[cfg(target_arch = "x86_64")] c::SYS_unlink,
    #[cfg(target_arch = "x86_64")] c::SYS_rename,
    #[cfg(target_arch = "x86_64")] c::SYS_renameat,
    // `renameat`, for which `libc` has no constant here.
    #[cfg(target_arch = "aarch64")] 38,
];

#[rustfmt::skip]
const DISKS: &[c::c_long] = &[
    c::SYS_preadv, c::SYS_preadv2, c::SYS_pwritev, c::SYS_pwritev2, c::SYS_copy_file_range, c::SYS_syncfs,
    #[cfg(target_arch = "x86_64")] c::SYS_fadvise64,
    #[cfg(target_arch = "x86_64")] c::SYS_sync_file_range,
    #[cfg(target_arch = "x86_64")] c::SYS_sendfile,
    // The same three.
    #[cfg(target_arch = "aarch64")] 223,
    #[cfg(target_arch = "aarch64")] 84,
    #[cfg(target_arch = "aarch64")] 71,
    c::SYS_splice,
];

/// Sockets, events, and facts about the process and its host.
#[rustfmt::skip]
const SERVER: &[c::c_long] = &[
    c::SYS_bind, c::SYS_listen, c::SYS_accept4, c::SYS_connect, c::SYS_getsockname, c::SYS_getpeername,
    c::SYS_sendmmsg, c::SYS_recvmmsg, c::SYS_eventfd2, c::SYS_epoll_create1, c::SYS_epoll_ctl, c::SYS_epoll_pwait,
    c::SYS_epoll_pwait2, c::SYS_pipe2, c::SYS_dup, c::SYS_dup3, c::SYS_rt_sigtimedwait, c::SYS_getuid, c::SYS_geteuid,
    c::SYS_getgid, c::SYS_getegid, c::SYS_getppid, c::SYS_uname, c::SYS_sysinfo, c::SYS_getrusage, c::SYS_getcpu,
    #[cfg(target_arch = "x86_64")] c::SYS_epoll_wait,
    #[cfg(target_arch = "x86_64")] c::SYS_dup2,
];

/// What a process needs to confine itself further.
#[rustfmt::skip]
const NESTED_SANDBOX: &[c::c_long] = &[
    c::SYS_seccomp, c::SYS_capget, c::SYS_capset, c::SYS_landlock_create_ruleset, c::SYS_landlock_add_rule,
    c::SYS_landlock_restrict_self,
];

/// The control of child processes and of their priorities. Snapshots on KVM and orbit tasks are forks.
#[rustfmt::skip]
const CHILDREN: &[c::c_long] = &[
    c::SYS_kill, c::SYS_waitid, c::SYS_setpgid, c::SYS_getpgid, c::SYS_close_range, c::SYS_getpriority,
    c::SYS_setpriority,
    #[cfg(target_arch = "x86_64")] c::SYS_getpgrp,
];

/// What a worker needs between its `execve` and its own filter, and afterwards.
#[rustfmt::skip]
const WORKERS: &[c::c_long] = &[
    c::SYS_set_tid_address, c::SYS_uname, c::SYS_pwrite64, c::SYS_fallocate, c::SYS_pipe2, c::SYS_sched_getattr,
    c::SYS_sched_setattr,
    #[cfg(target_arch = "x86_64")] c::SYS_arch_prctl,
];

#[rustfmt::skip]
const START_PROGRAMS: &[c::c_long] = &[
    c::SYS_execve, c::SYS_sched_setaffinity, c::SYS_personality, c::SYS_clock_getres,
    #[cfg(target_arch = "x86_64")] c::SYS_vfork,
];

/// For the sockets of a replica, a store in a directory, device nodes, and histories.
#[rustfmt::skip]
const BROKER: &[c::c_long] = &[
    c::SYS_socket, c::SYS_socketpair, c::SYS_ioctl, c::SYS_mkdirat, c::SYS_linkat, c::SYS_mknodat, c::SYS_fchmod,
    c::SYS_fchmodat, c::SYS_fchown, c::SYS_utimensat,
    #[cfg(target_arch = "x86_64")] c::SYS_mkdir,
    #[cfg(target_arch = "x86_64")] c::SYS_rmdir,
    #[cfg(target_arch = "x86_64")] c::SYS_link,
    #[cfg(target_arch = "x86_64")] c::SYS_chmod,
];

/// The allocator reads its settings. The workers of a native machine are pinned to a CPU while it is busy, and then killed.
#[rustfmt::skip]
const OPTIONAL_FOR_OBSERVERS: &[c::c_long] = &[
    c::SYS_statx, c::SYS_newfstatat, c::SYS_kill, c::SYS_prctl, c::SYS_sched_getattr, c::SYS_sched_setattr,
    c::SYS_sched_setaffinity,
    #[cfg(target_arch = "x86_64")] c::SYS_open,
];

/// The commands of `fcntl`. `F_SETOWN` and its kin would direct signals to any process.
#[rustfmt::skip]
const FCNTL_COMMANDS: &[c::c_int] = &[
    c::F_GETFD, c::F_SETFD, c::F_GETFL, c::F_SETFL, c::F_DUPFD_CLOEXEC, c::F_ADD_SEALS, c::F_GET_SEALS, c::F_GETPIPE_SZ,
    c::F_SETPIPE_SZ,
];

/// The requests of `ioctl`, for sockets and for a terminal's modes. `TIOCSTI` would type commands there.
#[rustfmt::skip]
const IOCTL_REQUESTS: &[u32] = &[
    c::FIONBIO as u32, c::FIONREAD as u32, c::FIOCLEX as u32, c::TIOCOUTQ as u32, c::TIOCGWINSZ as u32,
    c::TIOCGPGRP as u32, c::TCGETS as u32, c::TCSETS as u32, c::TCSETSW as u32, c::TCSETSF as u32, c::TCGETS2 as u32,
    c::TCSETS2 as u32, c::TCSETSW2 as u32, c::TCSETSF2 as u32, c::SIOCGIFINDEX as u32,
];

/// The type of KVM's requests, in their second byte.
const KVM_REQUEST_TYPE: u64 = 0xae00;

#[rustfmt::skip]
const PRCTL_OPTIONS: &[c::c_int] = &[
    c::PR_SET_NAME, c::PR_GET_NAME, c::PR_SET_NO_NEW_PRIVS, c::PR_GET_NO_NEW_PRIVS, c::PR_CAPBSET_DROP,
    c::PR_SET_PDEATHSIG, c::PR_SET_CHILD_SUBREAPER, c::PR_SET_TSC, c::PR_SET_TIMERSLACK, c::PR_SET_MEMORY_MERGE,
    PR_GET_AUXV,
];
const PR_GET_AUXV: c::c_int = 0x4155_5856;

const NAMESPACE_FLAGS: c::c_int = c::CLONE_NEWNS
    | c::CLONE_NEWCGROUP
    | c::CLONE_NEWUTS
    | c::CLONE_NEWIPC
    | c::CLONE_NEWUSER
    | c::CLONE_NEWPID
    | c::CLONE_NEWNET;
/// The bits of a socket's type, without its flags.
const SOCKET_TYPE_MASK: u64 = 0xf;
/// The syscalls with which workers read the clock, pass control and manage memory. The kernel runs every filter for each
/// of them, and `seccompiler` compares the numbers one by one, so they come first if the job may make them.
#[rustfmt::skip]
const FREQUENT: &[c::c_long] = &[
    c::SYS_clock_gettime, c::SYS_futex, c::SYS_write, c::SYS_rt_sigreturn, c::SYS_mprotect, c::SYS_mmap, c::SYS_pread64,
    c::SYS_pwrite64, c::SYS_lseek, c::SYS_fallocate, c::SYS_read, c::SYS_sched_yield, c::SYS_munmap, c::SYS_madvise,
];

/// Returns the name of a syscall on this architecture.
#[must_use]
pub fn syscall_name(number: u64) -> Option<&'static str> {
    syscalls::Sysno::new(usize::try_from(number).ok()?).map(|syscall| syscall.name())
}

/// A comparison of the lower 32 bits of an argument.
struct Argument {
    index: u8,
    comparison: SeccompCmpOp,
    value: u64,
}

fn equal(index: u8, value: c::c_int) -> Argument {
    Argument { index, comparison: Eq, value: value.cast_unsigned().into() }
}

fn masked(index: u8, mask: u64, value: u64) -> Argument {
    Argument { index, comparison: MaskedEq(mask), value }
}

/// The allowed syscalls. One without rules may have any arguments.
#[derive(Default)]
struct Allowlist(BTreeMap<i64, Vec<SeccompRule>>);

impl Allowlist {
    fn allow(&mut self, syscalls: &[c::c_long]) {
        for syscall in syscalls {
            self.0.insert(*syscall, Vec::new());
        }
    }

    fn allows_any_arguments(&self, syscall: c::c_long) -> bool {
        self.0.get(&syscall).is_some_and(Vec::is_empty)
    }

    /// Also allows `syscall` if all of `arguments` match.
    fn allow_if<const N: usize>(&mut self, syscall: c::c_long, arguments: [Argument; N]) -> Result<(), BackendError> {
        assert!(self.0.get(&syscall).is_none_or(|rules| !rules.is_empty()), "a rule must not narrow an earlier one");
        let mut conditions = Vec::new();
        for Argument { index, comparison, value } in arguments {
            conditions.push(SeccompCondition::new(index, SeccompCmpArgLen::Dword, comparison, value)?);
        }
        self.0.entry(syscall).or_default().push(SeccompRule::new(conditions)?);
        Ok(())
    }

    fn allow_base(&mut self) -> Result<(), BackendError> {
        self.allow(BASE);
        for syscall in [c::SYS_mmap, c::SYS_mprotect] {
            self.allow_if(syscall, [masked(2, c::PROT_EXEC as u64, 0)])?;
        }
        for command in FCNTL_COMMANDS {
            self.allow_if(c::SYS_fcntl, [equal(1, *command)])?;
        }
        for request in IOCTL_REQUESTS {
            self.allow_if(c::SYS_ioctl, [equal(1, request.cast_signed())])?;
        }
        self.allow_if(c::SYS_tgkill, [equal(0, std::process::id().cast_signed())])
    }

    fn allow_own_process(&mut self) -> Result<(), BackendError> {
        self.allow(READ_FILES);
        for option in PRCTL_OPTIONS {
            self.allow_if(c::SYS_prctl, [equal(0, *option)])?;
        }
        self.allow_if(c::SYS_prlimit64, [equal(0, 0)])
    }

    fn allow_server(&mut self) -> Result<(), BackendError> {
        self.allow_own_process()?;
        self.allow(SERVER);
        for family in [c::AF_INET, c::AF_INET6] {
            // Another protocol would make the kernel load its module.
            for protocol in [0, c::IPPROTO_TCP, c::IPPROTO_UDP, c::IPPROTO_ICMP] {
                self.allow_if(c::SYS_socket, [equal(0, family), equal(2, protocol)])?;
            }
        }
        // Without `CAP_NET_ADMIN`, it only reads the links, addresses and routes.
        self.allow_if(c::SYS_socket, [equal(0, c::AF_NETLINK), equal(2, c::NETLINK_ROUTE)])?;
        // One end of a pair of datagram sockets could send to any address.
        for kind in [c::SOCK_STREAM, c::SOCK_SEQPACKET] {
            self.allow_if(c::SYS_socketpair, [equal(0, c::AF_UNIX), masked(1, SOCKET_TYPE_MASK, kind as u64)])?;
        }
        Ok(())
    }

    /// Allows threads and processes, and executable memory for the JIT or for workers.
    fn allow_forks(&mut self) -> Result<(), BackendError> {
        self.allow(NESTED_SANDBOX);
        self.allow(&[c::SYS_mmap, c::SYS_mprotect]);
        self.allow_if(c::SYS_clone, [masked(0, NAMESPACE_FLAGS as u64, 0)])
    }

    fn allow_replica(&mut self) -> Result<(), BackendError> {
        self.allow_server()?;
        self.allow_forks()?;
        for syscalls in [WRITE_FILES, DISKS, CHILDREN] {
            self.allow(syscalls);
        }
        // For the JIT's code, and for the memory of workers.
        self.allow(&[c::SYS_memfd_create]);
        // A child has another PID.
        self.allow(&[c::SYS_tgkill]);
        // Only with a descriptor.
        let no_path = SeccompCondition::new(1, SeccompCmpArgLen::Qword, Eq, 0)?;
        self.0.insert(c::SYS_utimensat, vec![SeccompRule::new(vec![no_path])?]);
        Ok(())
    }

    fn for_job(job: Job) -> Result<Self, BackendError> {
        let mut list = Self::default();
        list.allow_base()?;
        match job {
            // A native machine that the observer has loaded asks on which CPU it runs.
            Job::Observer => list.allow(&[c::SYS_getcpu]),
            Job::ObserverWithOutput => {
                list.allow(&[c::SYS_getcpu]);
                list.allow(&[c::SYS_openat, c::SYS_unlinkat, c::SYS_ftruncate, c::SYS_fsync, c::SYS_pwrite64]);
            }
            Job::ForkServer => {
                list.allow_own_process()?;
                list.allow_forks()?;
                list.allow(WORKERS);
            }
            Job::Gateway => {
                list.allow_server()?;
                let mask = (c::CLONE_THREAD | NAMESPACE_FLAGS) as u64;
                list.allow_if(c::SYS_clone, [masked(0, mask, c::CLONE_THREAD as u64)])?;
                list.allow_if(c::SYS_kill, [equal(0, std::process::id().cast_signed())])?;
            }
            Job::VmReplica => {
                list.allow_replica()?;
                list.allow_if(c::SYS_ioctl, [masked(1, 0xff00, KVM_REQUEST_TYPE)])?;
                // For the fork that holds a snapshot. Landlock keeps it from other processes.
                list.allow(&[c::SYS_process_vm_readv]);
            }
            Job::NativeReplica => {
                list.allow_replica()?;
                list.allow(WORKERS);
                list.allow(START_PROGRAMS);
            }
            Job::Broker => {
                list.allow_replica()?;
                for syscalls in [WORKERS, START_PROGRAMS, BROKER, &[c::SYS_process_vm_readv]] {
                    list.allow(syscalls);
                }
            }
        }
        Ok(list)
    }
}

/// The syscalls that a library tries, and does without. They fail with `ENOSYS`, and are not logged.
fn optional_syscalls(job: Job) -> Vec<c::c_long> {
    // A filter cannot read the flags of `clone3`. The C library then uses `clone`.
    let mut syscalls = vec![c::SYS_clone3];
    if matches!(job, Job::Observer | Job::ObserverWithOutput) {
        syscalls.extend(OPTIONAL_FOR_OBSERVERS);
    }
    if job == Job::Observer {
        syscalls.push(c::SYS_openat);
    }
    syscalls
}

/// Returns the instructions that precede those of `seccompiler`, which has one action for all refusals.
fn prefix(job: Job, allowlist: &Allowlist) -> Vec<sock_filter> {
    /// `AUDIT_ARCH_X86_64` or `AUDIT_ARCH_AARCH64`.
    const ARCHITECTURE: u32 = if cfg!(target_arch = "x86_64") { 0xc000_003e } else { 0xc000_00b7 };
    let instruction = |code: u32, k: u32, jt: u8, jf: u8| sock_filter { code: code as u16, jt, jf, k };
    let load = |offset: usize| instruction(c::BPF_LD | c::BPF_W | c::BPF_ABS, offset as u32, 0, 0);
    let skip_unless = |test: u32, value: u32| instruction(c::BPF_JMP | test | c::BPF_K, value, 0, 1);
    let allow = instruction(c::BPF_RET | c::BPF_K, c::SECCOMP_RET_ALLOW, 0, 0);
    let unknown = instruction(c::BPF_RET | c::BPF_K, c::SECCOMP_RET_ERRNO | c::ENOSYS as u32, 0, 0);
    // `seccompiler` would kill a worker whose guest makes a 32-bit syscall, before the worker's filter could trap that.
    let mut program = vec![
        load(offset_of!(c::seccomp_data, arch)),
        instruction(c::BPF_JMP | c::BPF_JEQ | c::BPF_K, ARCHITECTURE, 1, 0),
        unknown.clone(),
        load(offset_of!(c::seccomp_data, nr)),
    ];
    let frequent = Vec::from_iter(FREQUENT.iter().filter(|syscall| allowlist.allows_any_arguments(**syscall)));
    // A jump that is not taken costs less, so all matches jump to one instruction.
    for (index, syscall) in frequent.iter().enumerate() {
        let to_allow = (frequent.len() - index) as u8;
        program.push(instruction(c::BPF_JMP | c::BPF_JEQ | c::BPF_K, **syscall as u32, to_allow, 0));
    }
    program.extend([instruction(c::BPF_JMP | c::BPF_JA, 1, 0, 0), allow]);
    for syscall in optional_syscalls(job) {
        program.extend([skip_unless(c::BPF_JEQ, syscall as u32), unknown.clone()]);
    }
    if job != Job::Broker {
        // The C library's `if_nametoindex` and its client of nscd try such a socket. Rust's have other flags.
        let [family, kind] = [0, 1].map(|index| load(offset_of!(c::seccomp_data, args) + index * size_of::<u64>()));
        let skip = |value: u32, jt: u8, jf: u8| instruction(c::BPF_JMP | c::BPF_JEQ | c::BPF_K, value, jt, jf);
        program.extend([skip(c::SYS_socket as u32, 0, 7), family, skip(c::AF_UNIX as u32, 0, 4), kind]);
        program.push(skip((c::SOCK_DGRAM | c::SOCK_CLOEXEC) as u32, 1, 0));
        program.push(skip((c::SOCK_STREAM | c::SOCK_CLOEXEC | c::SOCK_NONBLOCK) as u32, 0, 1));
        program.extend([unknown.clone(), load(offset_of!(c::seccomp_data, nr))]);
    }
    // A later C library may try a syscall that is newer than this program.
    program.extend([skip_unless(c::BPF_JGT, syscalls::Sysno::last().id().cast_unsigned()), unknown]);
    program
}

pub(crate) fn compile(job: Job) -> Result<BpfProgram, BackendError> {
    let allowlist = Allowlist::for_job(job)?;
    let mut program = prefix(job, &allowlist);
    let architecture = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(allowlist.0, SeccompAction::Trap, SeccompAction::Allow, architecture)?;
    program.extend(BpfProgram::try_from(filter)?);
    Ok(program)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFINED: [Job; 6] =
        [Job::Observer, Job::ObserverWithOutput, Job::ForkServer, Job::Gateway, Job::VmReplica, Job::NativeReplica];

    #[test]
    fn no_job_has_a_syscall_that_landlock_cannot_limit() {
        let forbidden = "chmod fchmod fchmodat chown fchown fchownat lchown truncate link linkat symlink symlinkat mknodat \
             setxattr lsetxattr fsetxattr ptrace process_vm_writev pidfd_getfd unshare setns mount bpf io_uring_setup \
             keyctl userfaultfd perf_event_open execveat";
        for job in CONFINED {
            compile(job).expect("compile the filter");
            let list = Allowlist::for_job(job).expect("list the syscalls");
            for number in list.0.keys() {
                let name = syscall_name(number.cast_unsigned()).expect("the syscall has a name");
                assert!(forbidden.split(' ').all(|other| other != name), "{job:?} allows {name}");
            }
            assert_eq!(list.0.contains_key(&c::SYS_execve), job == Job::NativeReplica, "{job:?}");
        }
    }
}
