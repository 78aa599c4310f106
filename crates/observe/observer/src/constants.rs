//! Kernel constants that are macros, and therefore missing from BTF.

/// `arch/riscv/include/asm/pgtable.h`: the kernel image occupies the top 2 GiB of the address space.
pub(crate) const KERNEL_IMAGE: u64 = 0xffff_ffff_8000_0000;

/// `include/linux/sched.h`: the reported task states, and their letters.
pub(crate) const TASK_REPORT: u64 = 0x7f;
pub(crate) const TASK_LETTERS: &[u8] = b"RSDTtXZP";
pub(crate) const TASK_RUNNING: u64 = 0;
/// `TASK_UNINTERRUPTIBLE`, and the flags that mark such a sleep as harmless.
pub(crate) const TASK_UNINTERRUPTIBLE: u64 = 0x2;
pub(crate) const TASK_WAKEKILL: u64 = 0x100;
pub(crate) const TASK_NOLOAD: u64 = 0x400;
pub(crate) const TASK_IDLE: u64 = TASK_UNINTERRUPTIBLE | TASK_NOLOAD;
/// `TASK_RTLOCK_WAIT`, `TASK_FROZEN`: shown as uninterruptible.
pub(crate) const TASK_FROZEN: u64 = 0x8000;
pub(crate) const TASK_RTLOCK_WAIT: u64 = 0x1000;
/// `task_struct.flags`: a worker of a work queue.
pub(crate) const PF_WQ_WORKER: u64 = 0x20;
pub(crate) const PF_KTHREAD: u64 = 0x0020_0000;

/// `include/uapi/linux/sched.h`: the policy of tasks that run only on an idle CPU.
pub(crate) const SCHED_IDLE: u64 = 5;

/// `include/linux/sched/prio.h`: the priority of nice 0.
pub(crate) const DEFAULT_PRIO: i64 = 120;
/// `include/linux/mm_types_task.h`: the only RSS counter that is not resident memory.
pub(crate) const MM_SWAPENTS: u32 = 2;
/// `include/linux/sched/loadavg.h`: the number of fractional bits.
pub(crate) const LOAD_BITS: u32 = 11;

/// `include/linux/mount.h` and `fs.h`.
pub(crate) const MNT_FLAGS: [(u64, &str); 6] =
    [(0x01, "nosuid"), (0x02, "nodev"), (0x04, "noexec"), (0x08, "noatime"), (0x10, "nodiratime"), (0x20, "relatime")];
pub(crate) const MNT_READONLY: u64 = 0x40;
pub(crate) const SB_RDONLY: u64 = 1;

/// `include/uapi/linux/stat.h`.
pub(crate) const S_IFMT: u64 = 0o170_000;
pub(crate) const S_IFREG: u64 = 0o100_000;
pub(crate) const S_ISUID: u64 = 0o4000;

/// `include/linux/fs.h`: the open mode of a file.
pub(crate) const FMODE_READ: u64 = 1;
pub(crate) const FMODE_WRITE: u64 = 2;

/// `kernel/printk/printk_ringbuffer.h`: a descriptor's state is stored above its ID.
pub(crate) const DESC_ID_BITS: u32 = 62;
pub(crate) const DESC_COMMITTED: u64 = 1;
pub(crate) const DESC_FINALIZED: u64 = 2;

/// `include/linux/socket.h`.
pub(crate) const AF_UNIX: u64 = 1;
pub(crate) const AF_INET: u64 = 2;
pub(crate) const AF_INET6: u64 = 10;

/// `include/linux/mm.h`: the permissions of a mapping.
pub(crate) const VM_READ: u64 = 0x1;
pub(crate) const VM_WRITE: u64 = 0x2;
pub(crate) const VM_EXEC: u64 = 0x4;
pub(crate) const VM_MAYSHARE: u64 = 0x80;
