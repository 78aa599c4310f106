//! Syscall dispatch. Each `dispatch_*` function handles one group of syscalls and passes the rest to the next function.
//!
//! Legacy syscalls (`open`, `pipe`, `dup2`, ...) are expressed through their newer equivalents. An unlisted syscall
//! returns `ENOSYS` and is reported as unsupported.

use crate::arch::{Sys, get_u64};
use crate::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::exec_agent::EXEC_PSEUDO_SYSCALL;
use crate::file::{O_CREAT, O_TRUNC, O_WRONLY};
use crate::vfs::Node;
use alloc::format;
use alloc::string::String;
use core::fmt::Write;
use pollux_types::VirtTime;

const AT_FDCWD: u64 = -100i64 as u64;
const AT_SYMLINK_NOFOLLOW: u64 = 0x100;
const AT_REMOVEDIR: u64 = 0x200;

impl SyscallContext<'_> {
    /// Executes one syscall.
    pub(crate) fn dispatch(&mut self, number: u64, args: [u64; 6]) -> SyscallResult {
        if number == EXEC_PSEUDO_SYSCALL
            && let Some(result) = self.run_pending_exec()
        {
            return result;
        }
        let Some(sys) = Sys::from_number(number) else {
            self.report_unsupported(format!("syscall {number}"), args);
            return Err(Errno::ENOSYS.into());
        };
        let task = self.task();
        let (sync_wait, pinned) = (task.progress.sync_wait.take(), core::mem::take(&mut task.pinned_files));
        self.os.files.pinned = pinned;
        self.os.files.resolved.clear();
        let result = match sync_wait {
            Some(sync_wait) => self.continue_sync(sync_wait),
            None => self.dispatch_file(sys, args),
        };
        // Linux's `poll` and `select` look their descriptors up again at every wake-up.
        if matches!(result, Err(SyscallExit::Block(_)))
            && !matches!(sys, Sys::Poll | Sys::Ppoll | Sys::Select | Sys::Pselect6)
        {
            self.pin_files();
        } else {
            let pinned = core::mem::take(&mut self.os.files.pinned);
            self.os.unpin(pinned, self.backend);
        }
        // A syscall that did not block must leave all wait queues.
        let is_queued = |task: &crate::task::Task| !task.wait_entries.is_empty() || task.alarm.is_some();
        if !matches!(result, Err(SyscallExit::Block(_))) && self.os.tasks.get(&self.tid).is_some_and(is_queued) {
            self.leave_wait_queues();
        }
        // Restore the signal mask after the wait. If a signal interrupts the wait, signal delivery restores
        // it.
        if matches!(sys, Sys::EpollPwait | Sys::EpollPwait2 | Sys::Ppoll | Sys::Pselect6)
            && !matches!(result, Err(SyscallExit::Block(_)))
            && let Some(mask) = self.task().saved_signal_mask.take()
        {
            self.task().signal_mask = mask;
        }
        if self.os.trace.is_some() {
            self.trace_syscall(sys, args, result);
        }
        result
    }

    fn trace_syscall(&mut self, sys: Sys, args: [u64; 6], result: SyscallResult) {
        let mut line = format!("{} {}(", self.tid.0, sys.name());
        for (i, arg) in args.iter().enumerate() {
            let _ = write!(line, "{}{arg:#x}", if i > 0 { ", " } else { "" });
        }
        let _ = match result {
            Ok(value) => write!(line, ") = {value:#x}"),
            Err(SyscallExit::Error(errno)) => write!(line, ") = -1 {}", errno.name()),
            Err(SyscallExit::Block(_)) => write!(line, ") <blocked>"),
            Err(_) => write!(line, ") = done"),
        };
        if matches!(sys, Sys::Openat | Sys::Open | Sys::Execve | Sys::Newfstatat | Sys::Readlinkat | Sys::Faccessat) {
            let user_addr = if matches!(sys, Sys::Open | Sys::Execve) { args[0] } else { args[1] };
            // A successful `execve` has unmapped its path argument.
            let exec_succeeded = sys == Sys::Execve && matches!(result, Err(SyscallExit::NoReturn));
            let exe = || self.os.processes.get(&self.pid).map(|process| process.exe.clone());
            if let Some(path) = if exec_succeeded { exe() } else { self.read_path(user_addr).ok() } {
                let _ = write!(line, "  {}", String::from_utf8_lossy(&path));
            }
        }
        self.os.push_trace(line);
    }

    fn dispatch_file(&mut self, sys: Sys, args: [u64; 6]) -> SyscallResult {
        let [a, b, c, d, e, f] = args;
        match sys {
            Sys::Read => self.sys_read(a, b, c),
            Sys::Write => self.sys_write(a, b, c),
            Sys::Readv => self.readv(a, b, c, None, 0),
            Sys::Writev => self.writev(a, b, c, None, 0),
            Sys::Pread64 => self.pread(a, b, c, d),
            Sys::Pwrite64 => self.pwrite(a, b, c, d),
            Sys::Preadv => self.readv(a, b, c, Some(d), 0),
            Sys::Pwritev => self.writev(a, b, c, Some(d), 0),
            Sys::Preadv2 => self.readv(a, b, c, (d != u64::MAX).then_some(d), f as u32),
            Sys::Pwritev2 => self.writev(a, b, c, (d != u64::MAX).then_some(d), f as u32),
            Sys::Close => self.close(a),
            Sys::CloseRange => self.close_range(a, b, c),
            Sys::Dup => self.dup(a, 0, false),
            Sys::Dup2 => self.dup_to(a, b, 0, true),
            Sys::Dup3 => self.dup_to(a, b, c, false),
            Sys::Fcntl => self.fcntl(a, b, c),
            Sys::Ioctl => self.ioctl(a, b, c),
            Sys::Flock => self.flock(a, b),
            Sys::Lseek => self.lseek(a, b, c),
            Sys::Sendfile => self.sendfile(a, b, c, d),
            Sys::CopyFileRange => self.copy_file_range(args),
            Sys::Ftruncate => self.ftruncate(a, b),
            Sys::Fallocate => self.fallocate(a, b, c, d),
            Sys::Fsync | Sys::Fdatasync | Sys::Syncfs | Sys::SyncFileRange => self.fsync(a),
            Sys::Sync => self.sync_all(),
            Sys::Fadvise64 | Sys::Readahead => self.advise(a, sys == Sys::Readahead),
            Sys::Pipe => self.pipe(a, 0),
            Sys::Pipe2 => self.pipe(a, b),
            Sys::Eventfd => self.eventfd(a, 0),
            Sys::Eventfd2 => self.eventfd(a, b),
            Sys::TimerfdCreate => self.timerfd_create(a, b),
            Sys::TimerfdSettime => self.timerfd_settime(a, b, c, d),
            Sys::TimerfdGettime => self.timerfd_gettime(a, b),
            Sys::Signalfd => self.signalfd(a, b, c, 0),
            Sys::Signalfd4 => self.signalfd(a, b, c, d),
            Sys::InotifyInit => self.inotify_init(0),
            Sys::InotifyInit1 => self.inotify_init(a),
            Sys::InotifyAddWatch => self.inotify_add(a, b, c as u32),
            Sys::InotifyRmWatch => self.inotify_remove(a, b as u32),
            Sys::Splice => self.splice(args, false),
            Sys::Tee => self.splice([a, 0, b, 0, c, d], true),
            Sys::Vmsplice => self.vmsplice(a, b, c, d),
            Sys::MemfdCreate => self.memfd_create(a, b),
            _ => self.dispatch_path(sys, [a, b, c, d, e, f]),
        }
    }

    fn dispatch_path(&mut self, sys: Sys, args: [u64; 6]) -> SyscallResult {
        let [a, b, c, d, e, _] = args;
        match sys {
            Sys::Open => self.openat(AT_FDCWD, a, b, c),
            Sys::Creat => self.openat(AT_FDCWD, a, u64::from(O_CREAT | O_WRONLY | O_TRUNC), b),
            Sys::Openat => self.openat(a, b, c, d),
            Sys::Stat => self.fstatat(AT_FDCWD, a, b, 0),
            Sys::Lstat => self.fstatat(AT_FDCWD, a, b, AT_SYMLINK_NOFOLLOW),
            Sys::Fstat => self.fstat(a, b),
            Sys::Newfstatat => self.fstatat(a, b, c, d),
            Sys::Statx => self.statx(a, b, c, d, e),
            Sys::Statfs => {
                self.resolve_at(AT_FDCWD, a, 0).map_err(SyscallExit::from).and_then(|node| self.statfs(node, b))
            }
            Sys::Fstatfs => {
                self.file_or_path(a).map_err(SyscallExit::from).and_then(|file| self.statfs(Node::Open(file), b))
            }
            Sys::Getdents64 => self.getdents(a, b, c),
            Sys::Access => self.faccessat(AT_FDCWD, a, b, 0),
            Sys::Faccessat => self.faccessat(a, b, c, 0),
            Sys::Faccessat2 => self.faccessat(a, b, c, d),
            Sys::Readlink => self.readlinkat(AT_FDCWD, a, b, c),
            Sys::Readlinkat => self.readlinkat(a, b, c, d),
            Sys::Getcwd => self.getcwd(a, b),
            Sys::Chdir => {
                self.resolve_at(AT_FDCWD, a, 0).map_err(SyscallExit::from).and_then(|node| self.change_directory(node))
            }
            Sys::Fchdir => {
                self.file_or_path(a).map_err(SyscallExit::from).and_then(|file| self.change_directory(Node::Open(file)))
            }
            Sys::Chroot => {
                self.resolve_at(AT_FDCWD, a, 0).map_err(SyscallExit::from).and_then(|node| self.chroot(node))
            }
            Sys::Mkdir => self.mkdirat(AT_FDCWD, a, b),
            Sys::Mkdirat => self.mkdirat(a, b, c),
            Sys::Mknod => self.mknodat(AT_FDCWD, a, b, c),
            Sys::Mknodat => self.mknodat(a, b, c, d),
            Sys::Rmdir => self.unlinkat(AT_FDCWD, a, AT_REMOVEDIR),
            Sys::Unlink => self.unlinkat(AT_FDCWD, a, 0),
            Sys::Unlinkat => self.unlinkat(a, b, c),
            Sys::Rename => self.renameat(AT_FDCWD, a, AT_FDCWD, b, 0),
            Sys::Renameat => self.renameat(a, b, c, d, 0),
            Sys::Renameat2 => self.renameat(a, b, c, d, e),
            Sys::Link => self.linkat(AT_FDCWD, a, AT_FDCWD, b, 0),
            Sys::Linkat => self.linkat(a, b, c, d, e),
            Sys::Symlink => self.symlinkat(a, AT_FDCWD, b),
            Sys::Symlinkat => self.symlinkat(a, b, c),
            Sys::Truncate => self.truncate(a, b),
            _ => self.dispatch_metadata(sys, args),
        }
    }

    fn dispatch_metadata(&mut self, sys: Sys, args: [u64; 6]) -> SyscallResult {
        let [a, b, c, d, e, _] = args;
        match sys {
            Sys::Chmod => {
                self.resolve_at(AT_FDCWD, a, 0).map_err(SyscallExit::from).and_then(|node| self.chmod(node, b))
            }
            Sys::Fchmodat => self.resolve_at(a, b, 0).map_err(SyscallExit::from).and_then(|node| self.chmod(node, c)),
            Sys::Fchmod => self.file(a).map_err(SyscallExit::from).and_then(|file| self.chmod(Node::Open(file), b)),
            Sys::Chown => {
                self.resolve_at(AT_FDCWD, a, 0).map_err(SyscallExit::from).and_then(|node| self.chown(node, b, c))
            }
            Sys::Lchown => self
                .resolve_at(AT_FDCWD, a, AT_SYMLINK_NOFOLLOW)
                .map_err(SyscallExit::from)
                .and_then(|node| self.chown(node, b, c)),
            Sys::Fchown => self.file(a).map_err(SyscallExit::from).and_then(|file| self.chown(Node::Open(file), b, c)),
            Sys::Fchownat => {
                self.resolve_at(a, b, e).map_err(SyscallExit::from).and_then(|node| self.chown(node, c, d))
            }
            Sys::Utimensat => self.utimensat(a, b, c, d),
            Sys::Umask => {
                let before = core::mem::replace(&mut self.process().umask, a as u32 & 0o777);
                Ok(u64::from(before))
            }
            _ => self.dispatch_xattr(sys, args),
        }
    }

    /// Extended attributes are unsupported, but the file must still exist.
    fn dispatch_xattr(&mut self, sys: Sys, args: [u64; 6]) -> SyscallResult {
        match sys {
            Sys::Fgetxattr | Sys::Flistxattr | Sys::Fsetxattr | Sys::Fremovexattr => {
                self.file_or_path(args[0]).map(|_| ())
            }
            Sys::Getxattr | Sys::Listxattr | Sys::Setxattr | Sys::Removexattr => {
                self.resolve_at(AT_FDCWD, args[0], 0).map(|_| ())
            }
            Sys::Lgetxattr | Sys::Llistxattr | Sys::Lsetxattr | Sys::Lremovexattr => {
                self.resolve_at(AT_FDCWD, args[0], AT_SYMLINK_NOFOLLOW).map(|_| ())
            }
            _ => return self.dispatch_memory(sys, args),
        }?;
        match sys {
            Sys::Listxattr | Sys::Llistxattr | Sys::Flistxattr => Ok(0),
            Sys::Setxattr | Sys::Lsetxattr | Sys::Fsetxattr => Err(Errno::EOPNOTSUPP.into()),
            _ => Err(Errno::ENODATA.into()),
        }
    }

    fn dispatch_memory(&mut self, sys: Sys, args: [u64; 6]) -> SyscallResult {
        let [a, b, c, d, e, f] = args;
        match sys {
            Sys::Brk => self.brk(a),
            Sys::Mmap => self.mmap(a, b, c, d, e, f),
            Sys::Munmap => self.munmap(a, b),
            Sys::Mprotect => self.mprotect(a, b, c),
            Sys::Mremap => self.mremap(a, b, c, d, e),
            Sys::Madvise => self.madvise(a, b, c),
            Sys::Msync => self.msync(a, b, c),
            Sys::Mincore => self.mincore(a, b, c),
            // Guest memory is never swapped out.
            Sys::Mlock | Sys::Munlock | Sys::Mlock2 | Sys::Mlockall | Sys::Munlockall => Ok(0),
            Sys::Futex => self.futex(args),
            Sys::SetRobustList => self.set_robust_list(a, b),
            Sys::GetRobustList => self.get_robust_list(a, b, c),
            Sys::SetTidAddress => {
                self.task().clear_child_tid = a;
                Ok(u64::from(self.tid.0))
            }
            Sys::Membarrier => self.membarrier(a),
            Sys::Semget => self.semget(a as u32, b as u32, c),
            Sys::Semop => self.semtimedop(a as u32, b, c as u32, 0),
            Sys::Semtimedop => self.semtimedop(a as u32, b, c as u32, d),
            Sys::Semctl => self.semctl(a as u32, b as u32, c as u32, d),
            Sys::Shmget => self.shmget(a, b, c),
            Sys::Shmat => self.shmat(a, b, c),
            Sys::Shmdt => self.shmdt(a),
            Sys::Shmctl => self.shmctl(a, b, c),
            _ => self.dispatch_wait(sys, args),
        }
    }

    fn dispatch_wait(&mut self, sys: Sys, args: [u64; 6]) -> SyscallResult {
        let [a, b, c, d, e, f] = args;
        match sys {
            Sys::EpollCreate if a as i32 <= 0 => Err(Errno::EINVAL.into()),
            Sys::EpollCreate => self.epoll_create(0),
            Sys::EpollCreate1 => self.epoll_create(a),
            Sys::EpollCtl => self.epoll_ctl(a, b, c, d),
            Sys::EpollWait => self.epoll_wait(a, b, c, self.deadline_after_ms(d)),
            Sys::EpollPwait => {
                self.install_wait_mask(e, f)?;
                self.epoll_wait(a, b, c, self.deadline_after_ms(d))
            }
            Sys::EpollPwait2 => {
                let deadline = self.read_timeout(d)?;
                self.install_wait_mask(e, f)?;
                self.epoll_wait(a, b, c, deadline)
            }
            Sys::Poll => self.poll(a, b, self.deadline_after_ms(c)),
            Sys::Ppoll => {
                let deadline = self.read_timeout(c)?;
                self.install_wait_mask(d, e)?;
                self.poll(a, b, deadline)
            }
            Sys::Select => {
                let deadline = match e {
                    0 => None,
                    _ => {
                        let bytes = self.read(e, 16)?;
                        let us = get_u64(&bytes, 0).saturating_mul(1_000_000).saturating_add(get_u64(&bytes, 8));
                        Some(VirtTime(self.os.now.0.saturating_add(us.saturating_mul(1000))))
                    }
                };
                let result = self.select(a, [b, c, d], deadline);
                self.write_remaining_timeout(result, e, 1000)
            }
            Sys::Pselect6 => {
                let deadline = self.read_timeout(e)?;
                if f != 0 {
                    let bytes = self.read(f, 16)?;
                    self.install_wait_mask(get_u64(&bytes, 0), get_u64(&bytes, 8))?;
                }
                let result = self.select(a, [b, c, d], deadline);
                self.write_remaining_timeout(result, e, 1)
            }
            Sys::Nanosleep => self.sleep(1, 0, a, b),
            Sys::ClockNanosleep => self.sleep(a, b, c, d),
            Sys::Pause => Err(SyscallExit::Block(Restart::Eintr)),
            Sys::SchedYield => Err(SyscallExit::Yield),
            _ => self.dispatch_clock(sys, args),
        }
    }

    fn dispatch_clock(&mut self, sys: Sys, args: [u64; 6]) -> SyscallResult {
        let [a, b, c, d, ..] = args;
        match sys {
            Sys::ClockGettime => self.clock_gettime(a, b),
            Sys::ClockGetres => self.clock_getres(a, b),
            Sys::ClockSettime | Sys::Settimeofday | Sys::Adjtimex | Sys::ClockAdjtime => Err(Errno::EPERM.into()),
            Sys::Gettimeofday => self.gettimeofday(a, b),
            Sys::Time => self.time(a),
            Sys::Times => self.times(a),
            Sys::Setitimer => self.setitimer(a, b, c),
            Sys::Getitimer => self.setitimer(a, 0, b),
            Sys::Alarm => self.alarm(a),
            Sys::TimerCreate => self.timer_create(a, b, c),
            Sys::TimerSettime => self.timer_settime(a, b, c, d),
            Sys::TimerGettime => self.timer_gettime(a, b),
            Sys::TimerGetoverrun => self.timer_getoverrun(a),
            Sys::TimerDelete => self.timer_delete(a),
            _ => self.dispatch_socket(sys, args),
        }
    }

    fn dispatch_socket(&mut self, sys: Sys, args: [u64; 6]) -> SyscallResult {
        let [a, b, c, d, e, f] = args;
        match sys {
            Sys::Socket => self.sys_socket(a, b, c),
            Sys::Socketpair => self.socketpair(a, b, c, d),
            Sys::Bind => self.bind(a, b, c),
            Sys::Listen => self.listen(a, b),
            Sys::Accept => self.accept(a, b, c, 0),
            Sys::Accept4 => self.accept(a, b, c, d),
            Sys::Connect => self.connect(a, b, c),
            Sys::Getsockname => self.getsockname(a, b, c, false),
            Sys::Getpeername => self.getsockname(a, b, c, true),
            Sys::Sendto => self.sendto(a, b, c, d, e, f),
            Sys::Recvfrom => self.recvfrom(a, b, c, d, e, f),
            Sys::Sendmsg => self.sendmsg(a, b, c),
            Sys::Recvmsg => self.recvmsg(a, b, c),
            Sys::Sendmmsg => self.transfer_mmsg(a, b, c, d, true),
            Sys::Recvmmsg => self.transfer_mmsg(a, b, c, d, false),
            Sys::Shutdown => self.shutdown(a, b),
            Sys::Setsockopt => self.setsockopt(a, b, c, d, e),
            Sys::Getsockopt => self.getsockopt(a, b, c, d, e),
            _ => self.dispatch_process(sys, args),
        }
    }

    fn dispatch_process(&mut self, sys: Sys, args: [u64; 6]) -> SyscallResult {
        let [a, b, c, d, e, _] = args;
        match sys {
            Sys::Clone => self.sys_clone(args),
            Sys::Clone3 => self.sys_clone3(a, b),
            Sys::Fork => self.sys_fork(),
            Sys::Vfork => self.sys_vfork(),
            Sys::Execve => self.execveat(AT_FDCWD, a, b, c, 0),
            Sys::Execveat => self.execveat(a, b, c, d, e),
            Sys::Exit => Err(self.exit_task((a as i32 & 0xff) << 8)),
            Sys::ExitGroup => {
                self.exit_process((a as i32 & 0xff) << 8);
                Err(SyscallExit::NoReturn)
            }
            Sys::Wait4 => self.wait4(a, b, c, d),
            Sys::Waitid => self.waitid(a, b, c, d, e),
            Sys::PidfdOpen => self.pidfd_open(a as u32, b as u32),
            Sys::PidfdSendSignal => self.pidfd_send_signal(a, b, c, d as u32),
            Sys::PidfdGetfd => self.pidfd_getfd(a, b as u32, c as u32),
            Sys::Kill => self.kill(a, b),
            Sys::Tkill => self.tgkill(None, a, b),
            Sys::Tgkill => self.tgkill(Some(a), b, c),
            Sys::RtSigaction => self.sigaction(a, b, c, d),
            Sys::RtSigprocmask => self.sigprocmask(a, b, c, d),
            Sys::RtSigpending => self.sigpending(a, b),
            Sys::RtSigsuspend => self.sigsuspend(a, b),
            Sys::RtSigtimedwait => self.sigtimedwait(a, b, c, d),
            Sys::RtSigqueueinfo => self.sigqueueinfo(a, None, b, c),
            Sys::RtTgsigqueueinfo => self.sigqueueinfo(a, Some(b), c, d),
            Sys::RtSigreturn => self.sigreturn(),
            Sys::Sigaltstack => self.sigaltstack(a, b),
            Sys::Getpid => Ok(u64::from(self.pid)),
            Sys::Gettid => Ok(u64::from(self.tid.0)),
            Sys::Getppid => Ok(u64::from(self.process().parent)),
            Sys::Getpgid => self.group_or_session_of(a, false),
            Sys::Getpgrp => self.group_or_session_of(0, false),
            Sys::Getsid => self.group_or_session_of(a, true),
            Sys::Setpgid => self.setpgid(a, b),
            Sys::Setsid => self.setsid(),
            _ => self.dispatch_system(sys, args),
        }
    }

    fn dispatch_system(&mut self, sys: Sys, args: [u64; 6]) -> SyscallResult {
        let [a, b, c, d, ..] = args;
        let unchanged_id = u64::from(u32::MAX);
        match sys {
            Sys::Getuid => Ok(u64::from(self.process().uid[0])),
            Sys::Geteuid => Ok(u64::from(self.process().uid[1])),
            Sys::Getgid => Ok(u64::from(self.process().gid[0])),
            Sys::Getegid => Ok(u64::from(self.process().gid[1])),
            Sys::Getresuid => self.get_ids(false, [a, b, c]),
            Sys::Getresgid => self.get_ids(true, [a, b, c]),
            Sys::Setuid => self.set_id(false, a),
            Sys::Setgid => self.set_id(true, a),
            Sys::Setreuid => self.set_ids(false, [a, b, if a == unchanged_id { unchanged_id } else { b }]),
            Sys::Setregid => self.set_ids(true, [a, b, if a == unchanged_id { unchanged_id } else { b }]),
            Sys::Setresuid => self.set_ids(false, [a, b, c]),
            Sys::Setresgid => self.set_ids(true, [a, b, c]),
            Sys::Setfsuid => Ok(u64::from(self.process().uid[1])),
            Sys::Setfsgid => Ok(u64::from(self.process().gid[1])),
            Sys::Getgroups => self.getgroups(a, b),
            Sys::Setgroups => self.setgroups(a, b),
            Sys::Capget => self.capget(a, b),
            Sys::Capset => self.capset(b),
            Sys::Sethostname | Sys::Setdomainname if self.process().uid[1] != 0 => Err(Errno::EPERM.into()),
            Sys::Uname => self.uname(a),
            Sys::Sysinfo => self.sysinfo(a),
            Sys::Getrlimit => self.prlimit(0, a, 0, b),
            Sys::Setrlimit => self.prlimit(0, a, b, 0),
            Sys::Prlimit64 => self.prlimit(a, b, c, d),
            Sys::Getrusage => self.getrusage(a, b),
            Sys::Getrandom => self.getrandom(a, b, c),
            Sys::Prctl => self.prctl(args),
            Sys::ArchPrctl => self.arch_prctl(a, b),
            Sys::Getcpu => self.getcpu(a, b),
            Sys::SchedGetaffinity => self.sched_getaffinity(a, b, c),
            Sys::SchedSetaffinity => self.sched_setaffinity(a, b, c),
            Sys::SchedGetscheduler => Ok(u64::from(self.target_task(a)?.policy.0)),
            Sys::SchedSetscheduler => self.set_policy(a, Some(b as u32), c),
            Sys::SchedSetparam => self.set_policy(a, None, b),
            Sys::SchedGetparam => {
                let (_, priority) = self.target_task(a)?.policy;
                self.write_u32(b, priority)?;
                Ok(0)
            }
            Sys::SchedGetPriorityMax | Sys::SchedGetPriorityMin if !matches!(a, 0..=3 | 5..=7) => {
                Err(Errno::EINVAL.into())
            }
            Sys::SchedGetPriorityMax => Ok(if matches!(a, 1 | 2) { 99 } else { 0 }),
            Sys::SchedGetPriorityMin => Ok(u64::from(matches!(a, 1 | 2))),
            Sys::SchedRrGetInterval => {
                self.write_timespec(b, 4_000_000)?;
                Ok(0)
            }
            Sys::Getpriority => self.getpriority(a, b),
            Sys::Setpriority => self.setpriority(a, b, c),
            Sys::IoprioSet | Sys::IoprioGet => Ok(0),
            Sys::Personality if a == 0 || a as u32 == u32::MAX => Ok(0),
            Sys::RestartSyscall => Err(Errno::EINTR.into()),
            // Behave like a kernel built without these features. Programs have fallbacks for that case.
            Sys::Rseq | Sys::IoUringSetup | Sys::Mbind | Sys::GetMempolicy | Sys::SetMempolicy => {
                Err(Errno::ENOSYS.into())
            }
            _ => {
                self.report_unsupported(sys.name().into(), args);
                Err(Errno::ENOSYS.into())
            }
        }
    }
}
