//! Reads the [`GuestView`] of a Linux kernel.
//!
//! Source: Linux, `include/uapi/asm-generic/unistd.h`, `arch/x86/entry/syscalls/`, `include/linux/pid.h`.

use crate::constants::VM_EXEC;
use crate::kernel::Kernel;
use crate::process::state_letter;
use crate::record::Record;
use pollux_view::{FutexWait, GuestView, Program, Thread, Wait};

/// The fields of an architecture's `pt_regs`, and the numbers of its syscalls that wait.
struct Abi {
    pc: &'static str,
    number: &'static str,
    args: [&'static str; 4],
    futex: u64,
    /// `read`, `readv`, `splice`, `recvfrom` and `recvmsg`.
    reads: [u64; 5],
    selects: &'static [u64],
    polls: &'static [u64],
    /// The variants of `epoll_wait`, and `io_uring_enter`.
    event_waits: &'static [u64],
}

const RISCV: Abi = Abi {
    pc: "epc",
    number: "a7",
    args: ["orig_a0", "a1", "a2", "a3"],
    futex: 98,
    reads: [63, 65, 76, 207, 212],
    selects: &[72],
    polls: &[73],
    event_waits: &[22, 426, 441],
};
const X86: Abi = Abi {
    pc: "ip",
    number: "orig_ax",
    args: ["di", "si", "dx", "r10"],
    futex: 202,
    reads: [0, 19, 275, 45, 47],
    selects: &[23, 270],
    polls: &[7, 271],
    event_waits: &[232, 281, 426, 441],
};

impl Kernel<'_> {
    /// `leaders` are the thread-group leaders of all processes.
    pub(crate) fn guest_view(&self, leaders: &[Record<'_>]) -> GuestView {
        let programs = leaders.iter().filter_map(|task| self.program(task)).collect();
        GuestView { icount: self.icount().0, system: self.system(), programs, sockets: self.sockets(), log: self.log() }
    }

    /// Returns `None` for a kernel thread or a zombie.
    fn program(&self, leader: &Record<'_>) -> Option<Program> {
        let mm = leader.follow("mm", "mm_struct")?;
        let is_code = |vma: &u64| self.read_field_u64("vm_area_struct", *vma, "vm_flags").unwrap_or(0) & VM_EXEC != 0;
        let code = self.vmas(&mm, None).into_iter().filter(is_code);
        let environment = self.read_range(&mm, ["env_start", "env_end"], Program::MAX_ENVIRONMENT_BYTES);
        Some(Program {
            process: self.process(leader),
            executable: mm.follow("exe_file", "file").and_then(|file| self.file_name(&file)).unwrap_or_default(),
            code: code.filter_map(|vma| Some(self.mapping(&mm, &self.read_record("vm_area_struct", vma)?))).collect(),
            preload: Program::find_preload(&environment.unwrap_or_default()),
            pid_namespace: self.innermost_pid(leader, "ns").unwrap_or(0),
            threads: self.threads(leader).iter().map(|task| self.thread(task)).collect(),
        })
    }

    /// Describes the thread with this `task_struct`.
    #[must_use]
    pub fn thread(&self, task: &Record<'_>) -> Thread {
        let number = |path| task.read_u64(path).unwrap_or(0);
        let state = state_letter(task);
        let registers = (state == 'S' && number("mm") != 0).then(|| self.user_registers(task)).flatten();
        Thread {
            tid: number("pid") as u32,
            local_tid: self.innermost_pid(task, "nr").unwrap_or(number("pid")) as u32,
            name: self.comm(task),
            state,
            cpu_ns: number("se.sum_exec_runtime"),
            pc: registers.as_ref().and_then(|registers| registers.read_u64(self.abi().pc)).unwrap_or(0),
            exit_futex: number("clear_child_tid"),
            wait: registers.and_then(|registers| self.wait(task, &registers)),
        }
    }

    /// Reads a field of the `struct upid` that a task has in its own PID namespace.
    fn innermost_pid(&self, task: &Record<'_>, field: &'static str) -> Option<u64> {
        let pid = task.follow("thread_pid", "pid")?;
        let offset = pid.read_u64("level")?.checked_mul(self.size_of("upid")?)?;
        self.read_field_u64("upid", pid.addr_of("numbers")?.checked_add(offset)?, field)
    }

    fn abi(&self) -> &'static Abi {
        if self.space.is_x86 { &X86 } else { &RISCV }
    }

    fn wait(&self, task: &Record<'_>, registers: &Record<'_>) -> Option<Wait> {
        let abi = self.abi();
        let args = abi.args.map(|name| registers.read_u64(name).unwrap_or(0));
        Some(match registers.read_u64(abi.number)? {
            number if number == abi.futex => {
                let space = self.space_of(&task.follow("mm", "mm_struct")?)?;
                Wait::Futex(FutexWait::new(args, |at| {
                    let mut word = [0; 4];
                    space.read(&self.memory, at, &mut word).then_some(word)
                }))
            }
            number if abi.polls.contains(&number) && args[1] != 0 => Wait::Poll,
            number if abi.selects.contains(&number) && args[0] != 0 => Wait::Poll,
            number if abi.event_waits.contains(&number) => Wait::Poll,
            number if abi.reads.contains(&number) => Wait::Read(args[0] as u32),
            _ => Wait::Other,
        })
    }
}
