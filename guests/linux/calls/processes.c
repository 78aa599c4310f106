/* Creating processes and waiting for them, and a process's attributes. Source: clone(2), execve(2), wait(2),
 * credentials(7), prctl(2), getrlimit(2). */

enum { WAIT_PIDFD = 3 };

struct clone_arguments { u64 flags, pidfd, child_tid, parent_tid, exit_signal, stack, stack_size, tls; };

/* Returns an exit status that describes what the new program has inherited. */
static int state_after_exec(void)
{
    u64 state = 0;
    RAW(rt_sigprocmask, SIG_BLOCK, 0, &state, SIGSET_SIZE);
    for (i64 fd = FIRST_FD; fd < END_FD; fd++)
        state = state * 3 + (RAW(fcntl, fd, F_GETFD) >= 0);
    for (int signal = 1; signal <= 64; signal++) {
        struct action action = { 0 };
        RAW(rt_sigaction, signal, 0, &action, SIGSET_SIZE);
        state = state * 3 + (u64)action.handler;
    }
    return state % 251;
}

/* Waits until `child` has ended, and then reaps it in a random way. */
static void reap(i64 child)
{
    siginfo_t info = { 0 };
    int status = 0;
    MUST(waitid, P_PID, child, &info, WEXITED | WNOWAIT | __WALL, 0);
    i64 pidfd = MUST(pidfd_open, child, 0), type = OR_BAD(PICK(P_ALL, P_PID, P_PGID, WAIT_PIDFD), 9);
    i64 options = FLAGS(WNOHANG | WUNTRACED | WCONTINUED | __WALL | __WCLONE, 1 << 20);
    if (below(2)) {
        SEE(CHECK_ERROR(wait4, OR_BAD(PICK(child, -1, 0), NO_PID), POINTER(&status), options, PICK(0, (i64)buffer)) ==
            child);
        SEE(status);
    } else {
        i64 id = type == WAIT_PIDFD ? pidfd : type == P_PID ? OR_BAD(child, NO_PID, 0) : 0;
        CHECK(waitid, type, id, POINTER(&info), options | some_bits(WNOWAIT) | (below(8) ? WEXITED : WNOHANG), 0);
        SEE(info.si_code * 1000 + info.si_status);
    }
    CHECK(pidfd_send_signal, pidfd, 0, 0, 0);
    SEE(RAW(wait4, child, 0, __WALL, 0) == child);
    RAW(close, pidfd);
}

/* Ends the new child, or reaps it. `exit_number` is chosen before the child starts. */
static void end_child(const char *name, i64 result, i64 exit_number, i64 status)
{
    if (!result)
        status == SIGKILL ? RAW(kill, RAW(getpid), SIGKILL) : call(exit_number, status, 0, 0, 0, 0, 0);
    record(name, result < 0 ? result : 0, 0);
    if (result > 0) {
        record(exit_number == __NR_exit ? "exit" : "exit_group", 0, 0);
        reap(result);
    }
}

/* Table: namespaces are refused, and a new process cannot share its signal actions. */
STEP(6)
{
    int pidfd = -1, tid = 0;
    i64 exit_number = PICK(__NR_exit, __NR_exit_group), status = PICK(0, below(1000), SIGKILL),
        signal = PICK(SIGCHLD, SIGCHLD, 0);
    i64 flags = some_bits(CLONE_PARENT_SETTID | CLONE_CHILD_SETTID | CLONE_VFORK | CLONE_PIDFD);
    flags |= OR_BAD(0, CLONE_THREAD, CLONE_SIGHAND);
    struct clone_arguments arguments = { flags | OR_BAD(0, 1l << 60), (u64)&pidfd, (u64)&tid, (u64)&tid,
                                         OR_BAD(signal, 999), .stack_size = OR_BAD(0, PAGE) };
    i64 size = OR_BAD(sizeof arguments, 8, 2 * PAGE), address = POINTER(&arguments);
    switch (below(HAS(NO_SECCOMP) ? 5 : 3)) {
    case 0: end_child("fork", RAW(fork), exit_number, status); break;
    case 1:
    case 2:
        end_child("clone", RAW(clone, flags | signal, 0, flags & CLONE_PIDFD ? &pidfd : &tid, &tid), exit_number,
                  status);
        break;
    default: end_child("clone3", RAW(clone3, address, size), exit_number, status);
    }
    RAW(close, SEE(pidfd));
    SEE(tid != 0);
}

STEP(1)
{
    i64 result = __NR_vfork;
    /* The child shares the stack, so it exits without using it. */
    __asm__ volatile("syscall; test %%rax, %%rax; jnz 1f; mov %[exit], %%eax; syscall; 1:"
                     : "+a"(result) : "D"(below(256)), [exit] "i"(__NR_exit) : "rcx", "r11", "memory");
    end_child("vfork", result, __NR_exit, 0);
}

STEP(1) { CHECK(wait4, PICK(-1, 0, NO_PID), buffer, FLAGS(WNOHANG, 1 << 20), 0); }

/* A successful call is recorded before it is made. The exit status shows whether it succeeded. */
CHILD_STEP(2, execute)
{
    const char *args[] = { "calls", "exit", "", 0 }, *self = "/proc/self/exe";
    CHECK(execve, PICK((i64)"missing", (i64)".", (i64)"", BAD_ADDRESS), args, 0);
    CHECK(execveat, AT_FDCWD, self, args, 0, PICK(AT_SYMLINK_NOFOLLOW, BAD_FLAG));
    CHECK(execve, self, BAD_ADDRESS, 0);
    i64 uses_fd = below(2);
    record(uses_fd ? "execveat" : "execve", 0, 0);
    uses_fd ? CHECK(execveat, MUST(open, self, O_PATH | O_CLOEXEC), "", args, 0, AT_EMPTY_PATH)
            : CHECK(execve, self, args, 0);
}

static i64 self_or_zero(void) { return below(2) ? 0 : own_pid(); }

STEP(1) { SEE(CHECK_ERROR(getpid) == CHECK_ERROR(gettid)); }
STEP(1) { SEE(CHECK_ERROR(getppid) == CHECK_ERROR(getpgrp)); }
STEP(1) { SEE(CHECK_ERROR(getpgid, self_or_zero()) == CHECK_ERROR(getsid, self_or_zero())); }
STEP(1) { SEE(CHECK_ERROR(set_tid_address, 0) == RAW(gettid)); }

CHILD_STEP(2, change_groups_and_sessions)
{
    for (u32 i = 0; i < 4; i++) {
        if (below(3))
            CHECK(setpgid, OR_BAD(self_or_zero(), RAW(getppid), -1), OR_BAD(PICK(0, RAW(getppid)), NO_PID, -1));
        else
            CHECK_ERROR(setsid);
        SEE((RAW(getpgrp) == RAW(getpid)) + 2 * (RAW(getsid, 0) == RAW(getpid)));
    }
}

STEP(2)
{
    static struct robust_list_head head = { { &head.list }, 0, 0 };
    i64 list[2] = { 0 };
    CHECK(set_robust_list, PICK(0, (i64)&head), OR_BAD(sizeof head, 0, 8));
    CHECK(get_robust_list, self_or_zero(), POINTER(list), POINTER(list + 1));
    SEE(list[0] + list[1]);
}

STEP(2)
{
    NEEDS(INSPECTION);
    i64 pidfd = set_aside(MUST(pidfd_open, RAW(getpid), 0)), fd = some_fd();
    keep(CHECK(pidfd_getfd, OR_BAD(pidfd, work_directory), fd, OR_BAD(0, 1)), kind_of(fd));
    RAW(close, pidfd);
}

/* A valid flag would separate this thread from a waiter. */
STEP(1)
{
    NEEDS(NO_SECCOMP);
    CHECK(unshare, PICK(0, 0, CLONE_PARENT, CLONE_VFORK));
}

/* The order of different objects depends on their addresses. */
STEP(2)
{
    NEEDS(INSPECTION);
    i64 type = OR_BAD(PICK(KCMP_FILE, KCMP_FILE, KCMP_VM, KCMP_FILES, KCMP_FS, KCMP_SIGHAND), 99);
    SEE(CHECK_ERROR(kcmp, own_pid(), own_pid(), type, some_fd(), some_fd()) == 0);
}

/* `reset_process` has set these limits. */
static i64 known_limit(void) { return OR_BAD(PICK(RLIMIT_NOFILE, RLIMIT_CORE, RLIMIT_MEMLOCK), RLIM_NLIMITS, -1); }

STEP(1) { see_data(CHECK(getrlimit, known_limit(), POINTER(buffer)) ? 0 : 16); }
STEP(1) { CHECK(getrusage, OR_BAD(PICK(RUSAGE_SELF, RUSAGE_CHILDREN, RUSAGE_THREAD), 2, -2), POINTER(buffer)); }

CHILD_STEP(2, change_limits)
{
    for (u32 i = 0; i < 4; i++) {
        i64 *limit = PAIR(below(30), PICK(0, 30, MAX_FDS, RLIM_INFINITY));
        if (below(2))
            CHECK(setrlimit, known_limit(), POINTER(limit));
        else
            see_data(CHECK(prlimit64, self_or_zero(), known_limit(), POINTER(limit), POINTER(buffer)) ? 0 : 16);
        CHECK(dup, work_directory);
    }
}

CHILD_STEP(2, change_attributes)
{
    static const i64 options[][3] = { { PR_SET_DUMPABLE, PR_GET_DUMPABLE, 3 },
                                      { PR_SET_KEEPCAPS, PR_GET_KEEPCAPS, 3 },
                                      { PR_SET_TIMERSLACK, PR_GET_TIMERSLACK, 999 },
                                      { PR_SET_NO_NEW_PRIVS, PR_GET_NO_NEW_PRIVS, 2 } };
    for (u32 i = 0; i < 3; i++) {
        const i64 *option = options[below(COUNT(options))];
        if (!CHECK(prctl, option[0], below(option[2]) + (option[0] == PR_SET_TIMERSLACK), OR_BAD(0, 1)))
            CHECK(prctl, option[1], OR_BAD(0, 1));
    }
    CHECK(prctl, PR_SET_CHILD_SUBREAPER, below(3));
    CHECK(prctl, PR_SET_PDEATHSIG, OR_BAD(SIGKILL, 65));
    see_data(CHECK(prctl, PICK(PR_GET_CHILD_SUBREAPER, PR_GET_PDEATHSIG), POINTER(buffer)) ? 0 : 4);
    CHECK(prctl, PICK(BAD_COMMAND, PR_CAPBSET_DROP, PR_SET_SECUREBITS), 1);
    CHECK_ERROR(prctl, PR_CAPBSET_READ, OR_BAD(CAP_KILL, 99));
    CHECK(prctl, PR_CAP_AMBIENT, below(6), OR_BAD(0, 99));
    if (HAS(NO_SECCOMP) && CHECK_ERROR(personality, PICK(PER_LINUX, ADDR_NO_RANDOMIZE)) >= 0)
        CHECK(personality, ~0u);
}

/* A filter with random instructions decides about `getsid`. It can only allow the syscall, or make it fail. */
CHILD_STEP(1, filter_syscalls)
{
    NEEDS(NO_SECCOMP);
    struct sock_filter rules[12];
    rules[0] = (struct sock_filter)BPF_STMT(BPF_LD | BPF_ABS, 0);
    rules[1] = (struct sock_filter)BPF_JUMP(BPF_JMP | BPF_JEQ, __NR_getsid, 0, 9);
    rules[2] = (struct sock_filter)BPF_STMT(BPF_LDX | BPF_IMM, 1 + below(40));
    rules[3] = (struct sock_filter)BPF_STMT(BPF_ST, 1);
    for (u32 i = 4; i < 8; i++) {
        u32 operation = below(11) << 4, comparison = below(5) << 4, source = PICK(BPF_K, BPF_X);
        u32 code = PICK(BPF_ALU | operation | source, BPF_JMP | comparison | source, BPF_LD | BPF_MEM, BPF_STX);
        rules[i].code = OR_BAD(code, BPF_LD | BPF_H | BPF_ABS, BPF_RET | BPF_X);
        rules[i].k = (code & 7) == BPF_ALU ? below(34) : i < 7;
        rules[i].jt = below(8 - i);
        rules[i].jf = OR_BAD(0, 12);
    }
    rules[8] = (struct sock_filter)BPF_STMT(BPF_ALU | BPF_AND, 127);
    rules[9] = (struct sock_filter)BPF_STMT(BPF_ALU | BPF_OR, SECCOMP_RET_ERRNO);
    rules[10] = (struct sock_filter)BPF_STMT(BPF_RET | BPF_A, 0);
    rules[11] = (struct sock_filter)BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW);
    struct sock_fprog program = { COUNT(rules), rules };
    CHECK(prctl, PR_SET_NO_NEW_PRIVS, OR_BAD(1, 0));
    CHECK(seccomp, OR_BAD(SECCOMP_SET_MODE_FILTER, BAD_COMMAND), OR_BAD(0, 1 << 20), POINTER(&program));
    CHECK(prctl, PR_GET_SECCOMP);
    CHECK_ERROR(getsid);
}

STEP(1)
{
    if (!CHECK(prctl, PR_SET_NAME, POINTER(&"a name of more than 15 bytes"[below(28)])))
        see_data(CHECK(prctl, PR_GET_NAME, POINTER(buffer)) ? 0 : 16);
}

STEP(2)
{
    CHECK(arch_prctl, OR_BAD(PICK(ARCH_SET_FS, ARCH_SET_GS), BAD_COMMAND), OR_BAD(below(99) * PAGE, 1l << 62));
    see_data(CHECK(arch_prctl, PICK(ARCH_GET_FS, ARCH_GET_GS), POINTER(buffer)) ? 0 : 8);
}

static void see_ids(i64 result, u32 own)
{
    const u32 *ids = (void *)buffer;
    if (!result)
        SEE(ids[0] == own && ids[1] == own && ids[2] == own);
}

STEP(1) { SEE(CHECK_ERROR(getuid) == CHECK_ERROR(geteuid)); }
STEP(1) { SEE(CHECK_ERROR(getgid) == CHECK_ERROR(getegid)); }
STEP(1) { see_ids(CHECK(getresuid, POINTER(buffer), buffer + 4, POINTER(buffer + 8)), own_uid); }
STEP(1) { see_ids(CHECK(getresgid, buffer, POINTER(buffer + 4), POINTER(buffer + 8)), own_gid); }
STEP(1) { CHECK(setuid, some_uid()); }
STEP(1) { CHECK(setgid, some_gid()); }
STEP(1) { CHECK(setreuid, some_uid(), some_uid()); }
STEP(1) { CHECK(setregid, some_gid(), some_gid()); }
STEP(1) { CHECK(setresuid, some_uid(), some_uid(), some_uid()); }
STEP(1) { CHECK(setresgid, some_gid(), some_gid(), some_gid()); }
STEP(1) { SEE(CHECK_ERROR(setfsuid, some_uid()) == own_uid); }
STEP(1) { SEE(CHECK_ERROR(setfsgid, some_gid()) == own_gid); }
STEP(1) { CHECK_ERROR(getgroups, OR_BAD(PICK(0, BUFFER / 4), -1), buffer); }
STEP(1) { CHECK(setgroups, below(2), buffer); }

STEP(2)
{
    struct __user_cap_header_struct header = {
        OR_BAD(PICK(_LINUX_CAPABILITY_VERSION_1, _LINUX_CAPABILITY_VERSION_3), 1), OR_BAD(self_or_zero(), -1)
    };
    struct __user_cap_data_struct sets[2] = { { OR_BAD(0, 1), OR_BAD(0, 1), OR_BAD(0, 1) } };
    below(2) ? CHECK(capget, POINTER(&header), POINTER(sets)) : CHECK(capset, POINTER(&header), POINTER(sets));
    SEE(header.version + hash(sets, sizeof sets));
}
