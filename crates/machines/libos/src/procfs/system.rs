//! The files of `/proc` and `/sys` that describe the whole machine. All are read-only, as in a container.
//!
//! The machine appears as the root of a cgroup, because runtimes such as the JVM, Go and .NET size themselves by its
//! files.
//!
//! Source: proc(5), proc_sys(5); Linux, `Documentation/admin-guide/cgroup-v2.rst`.

use crate::abi::time::{NS_PER_SECOND, NS_PER_TICK};
use crate::abi::{KERNEL_RELEASE, KERNEL_VERSION};
use crate::fs::proc::SystemFile::{self, Generated, Measured, Number, Sysctl, Text};
use crate::fs::{aio, inotify};
use crate::ids::PID_MAX;
use crate::kernel::Libos;
use crate::mm::address_space::{MAX_MAP_COUNT, PAGE};
use crate::net::address::{AF_INET, AF_INET6};
use crate::net::socket::{SOCK_DGRAM, SOCK_STREAM};
use crate::random::ChaChaRng;
use crate::sysctl::SemaphoreLimits;
use crate::task::limits::{Limits, MAX_FDS, MAX_TASKS};
use crate::time::clock::LOAD_ONE;
use alloc::format;
use alloc::string::{String, ToString};
use linux_raw_sys::general::{CAP_LAST_CAP, NGROUPS_MAX, RLIMIT_NOFILE};

pub(crate) const FILE_SYSTEM_TYPES: [&str; 4] = ["proc", "tmpfs", "sysfs", "cgroup2"];

pub(crate) const SYSTEM_FILES: &[(&str, SystemFile)] = &[
    (
        "/proc/cgroups",
        Text(
            "#subsys_name\thierarchy\tnum_cgroups\tenabled\ncpuset\t0\t1\t1\ncpu\t0\t1\t1\ncpuacct\t0\t1\t1\nmemory\t0\t1\t1\npids\t0\t1\t1",
        ),
    ),
    ("/proc/cmdline", Text("")),
    ("/proc/cpuinfo", Generated(|os| os.cpu_info.clone())),
    (
        "/proc/devices",
        Text("Character devices:\n  1 mem\n  5 /dev/tty\n  5 /dev/console\n  5 /dev/ptmx\n136 pts\n\nBlock devices:"),
    ),
    ("/proc/filesystems", Generated(|_| FILE_SYSTEM_TYPES.map(|name| format!("nodev\t{name}")).join("\n"))),
    ("/proc/loadavg", Generated(load_average)),
    ("/proc/meminfo", Measured(memory_info)),
    ("/proc/net/if_inet6", Generated(|os| os.list_ipv6_addresses())),
    ("/proc/net/tcp", Generated(|os| os.list_sockets(AF_INET, SOCK_STREAM))),
    ("/proc/net/tcp6", Generated(|os| os.list_sockets(AF_INET6, SOCK_STREAM))),
    ("/proc/net/udp", Generated(|os| os.list_sockets(AF_INET, SOCK_DGRAM))),
    ("/proc/net/udp6", Generated(|os| os.list_sockets(AF_INET6, SOCK_DGRAM))),
    ("/proc/stat", Generated(statistics)),
    ("/proc/swaps", Text("Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority")),
    ("/proc/sys/fs/aio-max-nr", Number(aio::MAX_REQUESTS as u64)),
    ("/proc/sys/fs/file-max", Number(1 << 20)),
    ("/proc/sys/fs/inotify/max_queued_events", Number(16384)),
    ("/proc/sys/fs/inotify/max_user_instances", Number(inotify::MAX_INSTANCES as u64)),
    ("/proc/sys/fs/inotify/max_user_watches", Number(inotify::MAX_WATCHES as u64)),
    ("/proc/sys/fs/lease-break-time", Number(45)),
    ("/proc/sys/fs/nr_open", Generated(max_open_files)),
    ("/proc/sys/fs/pipe-max-size", Number(1 << 20)),
    ("/proc/sys/kernel/cap_last_cap", Number(CAP_LAST_CAP as u64)),
    ("/proc/sys/kernel/core_pattern", Text("core")),
    ("/proc/sys/kernel/core_uses_pid", Number(0)),
    ("/proc/sys/kernel/domainname", Generated(|os| String::from_utf8_lossy(&os.domain_name).into())),
    ("/proc/sys/kernel/hostname", Generated(|os| String::from_utf8_lossy(&os.hostname).into())),
    ("/proc/sys/kernel/msgmax", Generated(|os| os.sysctls.msgmax.to_string())),
    ("/proc/sys/kernel/msgmnb", Generated(|os| os.sysctls.msgmnb.to_string())),
    ("/proc/sys/kernel/msgmni", Generated(|os| os.sysctls.msgmni.to_string())),
    ("/proc/sys/kernel/ngroups_max", Number(NGROUPS_MAX as u64)),
    ("/proc/sys/kernel/osrelease", Text(KERNEL_RELEASE)),
    ("/proc/sys/kernel/ostype", Text("Linux")),
    ("/proc/sys/kernel/overflowgid", Number(u16::MAX as u64 - 1)),
    ("/proc/sys/kernel/overflowuid", Number(u16::MAX as u64 - 1)),
    ("/proc/sys/kernel/pid_max", Number(PID_MAX as u64)),
    ("/proc/sys/kernel/random/boot_id", Generated(|os| os.boot_id.clone())),
    ("/proc/sys/kernel/random/entropy_avail", Number(256)),
    ("/proc/sys/kernel/random/poolsize", Number(256)),
    ("/proc/sys/kernel/random/uuid", Generated(|os| random_uuid(&mut os.random))),
    ("/proc/sys/kernel/randomize_va_space", Number(0)),
    ("/proc/sys/kernel/sem", Generated(semaphore_limits)),
    ("/proc/sys/kernel/shmall", Generated(|os| os.sysctls.shmall.unwrap_or(os.config.max_memory / PAGE).to_string())),
    ("/proc/sys/kernel/shmmax", Generated(|os| os.sysctls.shmmax.to_string())),
    ("/proc/sys/kernel/shmmni", Generated(|os| os.sysctls.shmmni.to_string())),
    ("/proc/sys/kernel/tainted", Number(0)),
    ("/proc/sys/kernel/threads-max", Number(MAX_TASKS)),
    ("/proc/sys/kernel/version", Text(KERNEL_VERSION)),
    ("/proc/sys/net/core/somaxconn", Generated(|os| os.sysctls.somaxconn.to_string())),
    (
        "/proc/sys/net/ipv4/ip_local_port_range",
        Generated(|os| format!("{}\t{}", os.sysctls.local_ports.start(), os.sysctls.local_ports.end())),
    ),
    ("/proc/sys/net/ipv4/ip_unprivileged_port_start", Generated(|os| os.sysctls.unprivileged_port_start.to_string())),
    ("/proc/sys/vm/max_map_count", Number(MAX_MAP_COUNT as u64)),
    ("/proc/sys/vm/mmap_min_addr", Number(crate::abi::USER_ADDRESSES.start)),
    ("/proc/sys/vm/overcommit_memory", Number(1)),
    ("/proc/sys/vm/swappiness", Number(60)),
    ("/proc/sysvipc/msg", Generated(Libos::list_message_queues)),
    ("/proc/sysvipc/sem", Generated(Libos::list_semaphore_sets)),
    ("/proc/sysvipc/shm", Generated(Libos::list_segments)),
    ("/proc/uptime", Generated(|os| format!("{} {}", seconds(os.now.0), seconds(idle_ns(os))))),
    ("/proc/version", Generated(|_| format!("Linux version {KERNEL_RELEASE} (pollux) {KERNEL_VERSION}"))),
    ("/sys/devices/system/clocksource/clocksource0/available_clocksource", Text("pollux")),
    ("/sys/devices/system/clocksource/clocksource0/current_clocksource", Text("pollux")),
    ("/sys/devices/system/cpu/online", Number(0)),
    ("/sys/devices/system/cpu/possible", Number(0)),
    ("/sys/devices/system/cpu/present", Number(0)),
    ("/sys/devices/system/node/online", Number(0)),
    ("/sys/fs/cgroup/cgroup.controllers", Text("cpuset cpu memory pids")),
    ("/sys/fs/cgroup/cpu.max", Text("100000 100000")),
    (
        "/sys/fs/cgroup/cpu.stat",
        Generated(|os| format!("usage_usec {0}\nuser_usec {0}\nsystem_usec 0", os.usage.cpu_ns / 1000)),
    ),
    ("/sys/fs/cgroup/cpu.weight", Number(100)),
    ("/sys/fs/cgroup/cpuset.cpus", Number(0)),
    ("/sys/fs/cgroup/cpuset.cpus.effective", Number(0)),
    ("/sys/fs/cgroup/cpuset.mems", Number(0)),
    ("/sys/fs/cgroup/cpuset.mems.effective", Number(0)),
    ("/sys/fs/cgroup/memory.current", Measured(|os| (os.config.max_memory - os.memory_summary().free).to_string())),
    (
        "/sys/fs/cgroup/memory.events",
        Generated(|os| format!("low 0\nhigh 0\nmax {0}\noom {0}\noom_kill {0}", os.memory.oom_kills())),
    ),
    ("/sys/fs/cgroup/memory.high", Text("max")),
    ("/sys/fs/cgroup/memory.low", Number(0)),
    ("/sys/fs/cgroup/memory.max", Generated(|os| os.config.max_memory.to_string())),
    ("/sys/fs/cgroup/memory.stat", Measured(cgroup_memory)),
    ("/sys/fs/cgroup/memory.swap.current", Number(0)),
    ("/sys/fs/cgroup/memory.swap.max", Number(0)),
    ("/sys/fs/cgroup/pids.current", Generated(|os| os.task_count(os.current_container()).to_string())),
    ("/sys/fs/cgroup/pids.max", Generated(max_tasks)),
    ("/sys/kernel/mm/transparent_hugepage/enabled", Text("always madvise [never]")),
    ("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size", Number(2 << 20)),
];

impl SystemFile {
    pub(crate) fn render(self, os: &mut Libos) -> String {
        let text = match self {
            Text(text) => text.into(),
            Number(number) => number.to_string(),
            Sysctl(index) => os.config.sysctls.values().nth(index).cloned().unwrap_or_default(),
            Generated(generate) | Measured(generate) => generate(os),
        };
        text + "\n"
    }
}

/// Returns a random UUID (RFC 9562, version 4).
pub(crate) fn random_uuid(random: &mut ChaChaRng) -> String {
    let mut bytes = [0; 16];
    random.fill(&mut bytes);
    let hex = format!("{:032x}", u128::from_le_bytes(bytes));
    format!("{}-{}-4{}-8{}-{}", &hex[..8], &hex[8..12], &hex[13..16], &hex[17..20], &hex[20..])
}

fn semaphore_limits(os: &mut Libos) -> String {
    let SemaphoreLimits { semmsl, semmns, semopm, semmni } = os.sysctls.semaphores;
    format!("{semmsl}\t{semmns}\t{semopm}\t{semmni}")
}

fn max_open_files(os: &mut Libos) -> String {
    let limits = Limits::with(&os.config.containers[os.current_container()].limits);
    limits.get(RLIMIT_NOFILE).hard.max(MAX_FDS).to_string()
}

fn max_tasks(os: &mut Libos) -> String {
    os.config.containers[os.current_container()].max_tasks.map_or(MAX_TASKS, u64::from).to_string()
}

fn last_pid(os: &Libos) -> u32 {
    os.containers.list[os.current_container()].next_pid.saturating_sub(1)
}

fn seconds(ns: u64) -> String {
    format!("{}.{:02}", ns / NS_PER_SECOND, ns % NS_PER_SECOND / NS_PER_TICK)
}

fn load_average(os: &mut Libos) -> String {
    let [one, five, fifteen] =
        os.load.get().map(|load| format!("{}.{:02}", load / LOAD_ONE, load % LOAD_ONE * 100 / LOAD_ONE));
    format!("{one} {five} {fifteen} {}/{} {}", os.run_queue.len() + 1, os.tasks.len(), last_pid(os))
}

/// Detached threads run in parallel, so the CPU time can exceed the uptime.
fn idle_ns(os: &Libos) -> u64 {
    os.now.0.saturating_sub(os.usage.cpu_ns)
}

fn statistics(os: &mut Libos) -> String {
    let [busy, idle] = [os.usage.cpu_ns, idle_ns(os)].map(|ns| ns / NS_PER_TICK);
    let times = format!("{busy} 0 0 {idle} 0 0 0 0 0 0");
    let switches = os.usage.voluntary_switches + os.usage.involuntary_switches;
    format!(
        "cpu  {times}\ncpu0 {times}\nintr 0\nctxt {switches}\nbtime {}\nprocesses {}\nprocs_running {}\nprocs_blocked 0\nsoftirq 0 0 0 0 0 0 0 0 0 0 0",
        os.config.epoch_ns / NS_PER_SECOND,
        last_pid(os),
        os.run_queue.len() + 1,
    )
}

/// File data cannot be evicted, so it counts as shared memory and not as available.
fn memory_info(os: &mut Libos) -> String {
    let memory = os.memory_summary();
    let lines = [
        ("MemTotal:", memory.total),
        ("MemFree:", memory.free),
        ("MemAvailable:", memory.free),
        ("Buffers:", 0),
        ("Cached:", memory.files),
        ("SwapCached:", 0),
        ("Active:", memory.programs),
        ("Inactive:", memory.files),
        ("SwapTotal:", 0),
        ("SwapFree:", 0),
        ("Dirty:", 0),
        ("AnonPages:", memory.programs),
        ("Shmem:", memory.files),
        ("Slab:", 0),
        ("SReclaimable:", 0),
    ];
    lines.map(|(label, bytes)| format!("{label:<16}{:>8} kB\n", bytes / 1024)).concat()
        + "HugePages_Total:       0\nHugePages_Free:        0\nHugepagesize:       2048 kB"
}

fn cgroup_memory(os: &mut Libos) -> String {
    let memory = os.memory_summary();
    let programs = memory.programs;
    let files = memory.files;
    format!(
        "anon {programs}\nfile {files}\nshmem {files}\ninactive_anon {files}\nactive_anon {programs}\ninactive_file 0\nactive_file 0"
    )
}
