//! The files of `/proc` and `/sys` that describe the whole machine. All are read-only, as in a container.
//!
//! The machine appears as the root of a cgroup, because runtimes such as the JVM, Go and .NET size themselves by its
//! files.
//!
//! Source: proc(5), proc_sys(5); Linux, `Documentation/admin-guide/cgroup-v2.rst`.

use super::{cpu, devices};
use crate::abi::time::{NS_PER_SECOND, NS_PER_TICK};
use crate::abi::{KERNEL_RELEASE, KERNEL_VERSION};
use crate::config::LibosConfig;
use crate::fs::inotify;
use crate::fs::populate::SystemEntry;
use crate::ids::{PID_MAX, container_of, local_id};
use crate::kernel::{Libos, aio};
use crate::limit_counts::LimitKind;
use crate::mm::address_space::MAX_MAP_COUNT;
use crate::net::address::{AF_INET, AF_INET6};
use crate::net::buffers::{DEFAULT_BUFFER_BYTES, MAX_BUFFER_BYTES};
use crate::net::multicast::{IGMP_MAX_MEMBERSHIPS, IGMP_MAX_SOURCES, MLD_MAX_SOURCES};
use crate::net::socket::{PING_PORTS, SOCK_DGRAM, SOCK_RAW, SOCK_STREAM};
use crate::procfs::system::SystemFile::{Generated, Link, Measured, Number, OfDevice, Sysctl, Text};
use crate::sysctl::SemaphoreLimits;
use crate::task::clock::LOAD_ONE;
use crate::task::limits::{MAX_FDS, MAX_TASKS};
use crate::vma::PAGE;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use linux_raw_sys::general::{CAP_LAST_CAP, NGROUPS_MAX};

pub(crate) const FILE_SYSTEM_TYPES: [&str; 4] = ["proc", "tmpfs", "sysfs", "cgroup2"];

const FILE_MAX: u64 = 1 << 20;
/// In percent. It is only reported, because memory is always overcommitted.
const OVERCOMMIT_RATIO: u64 = 50;

const SYSTEM_FILES: &[(&str, SystemFile)] = &[
    (
        "/proc/cgroups",
        Text(
            "#subsys_name\thierarchy\tnum_cgroups\tenabled\ncpuset\t0\t1\t1\ncpu\t0\t1\t1\ncpuacct\t0\t1\t1\nmemory\t0\t1\t1\npids\t0\t1\t1",
        ),
    ),
    ("/proc/cmdline", Text("")),
    ("/proc/cpuinfo", Generated(|os| os.system.cpu_info().into())),
    (
        "/proc/devices",
        Text("Character devices:\n  1 mem\n  5 /dev/tty\n  5 /dev/console\n  5 /dev/ptmx\n136 pts\n\nBlock devices:"),
    ),
    ("/proc/diskstats", Generated(devices::disk_statistics)),
    (
        "/proc/filesystems",
        Generated(|_| FILE_SYSTEM_TYPES.map(|name| format!("nodev\t{name}\n")).concat() + "\tvolume"),
    ),
    ("/proc/loadavg", Generated(load_average)),
    ("/proc/locks", Generated(|os| os.fs.list_locks(&os.tasks))),
    ("/proc/meminfo", Measured(memory_info)),
    ("/proc/net/arp", Generated(|os| os.network.list_neighbors())),
    ("/proc/net/dev", Generated(|os| os.network.list_link_counters())),
    ("/proc/net/icmp", Generated(|os| os.network.list_sockets(AF_INET, PING_PORTS))),
    ("/proc/net/icmp6", Generated(|os| os.network.list_sockets(AF_INET6, PING_PORTS))),
    ("/proc/net/if_inet6", Generated(|os| os.network.list_ipv6_addresses(&os.context))),
    ("/proc/net/igmp", Generated(|os| os.network.list_ipv4_groups())),
    ("/proc/net/igmp6", Generated(|os| os.network.list_ipv6_groups())),
    ("/proc/net/ipv6_route", Generated(|os| os.network.list_ipv6_routes(&os.context))),
    ("/proc/net/netstat", Generated(|os| os.network.list_extended_counters())),
    ("/proc/net/raw", Generated(|os| os.network.list_sockets(AF_INET, SOCK_RAW))),
    ("/proc/net/raw6", Generated(|os| os.network.list_sockets(AF_INET6, SOCK_RAW))),
    ("/proc/net/route", Generated(|os| os.network.list_ipv4_routes())),
    ("/proc/net/snmp", Generated(|os| os.network.list_ipv4_counters())),
    ("/proc/net/snmp6", Generated(|os| os.network.list_ipv6_counters())),
    ("/proc/net/sockstat", Generated(|os| os.network.summarize_ipv4_sockets(&os.context))),
    ("/proc/net/sockstat6", Generated(|os| os.network.summarize_ipv6_sockets())),
    ("/proc/net/softnet_stat", Generated(|os| os.network.count_processed_packets())),
    ("/proc/net/tcp", Generated(|os| os.network.list_sockets(AF_INET, SOCK_STREAM))),
    ("/proc/net/tcp6", Generated(|os| os.network.list_sockets(AF_INET6, SOCK_STREAM))),
    ("/proc/net/udp", Generated(|os| os.network.list_sockets(AF_INET, SOCK_DGRAM))),
    ("/proc/net/udp6", Generated(|os| os.network.list_sockets(AF_INET6, SOCK_DGRAM))),
    ("/proc/net/unix", Generated(|os| os.network.list_unix_sockets())),
    ("/proc/partitions", Generated(devices::partitions)),
    ("/proc/stat", Generated(statistics)),
    ("/proc/swaps", Text("Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority")),
    ("/proc/sys/fs/aio-max-nr", Number(aio::MAX_REQUESTS as u64)),
    ("/proc/sys/fs/file-max", Number(FILE_MAX)),
    ("/proc/sys/fs/file-nr", Generated(|os| format!("{}\t0\t{FILE_MAX}", os.fs.open_files().len()))),
    ("/proc/sys/fs/inotify/max_queued_events", Number(16384)),
    ("/proc/sys/fs/inotify/max_user_instances", Number(inotify::MAX_INSTANCES as u64)),
    ("/proc/sys/fs/inotify/max_user_watches", Number(inotify::MAX_WATCHES as u64)),
    ("/proc/sys/fs/lease-break-time", Number(45)),
    ("/proc/sys/fs/nr_open", Generated(max_open_files)),
    ("/proc/sys/fs/pipe-max-size", Number(1 << 20)),
    ("/proc/sys/kernel/cap_last_cap", Number(CAP_LAST_CAP as u64)),
    ("/proc/sys/kernel/core_pattern", Text("core")),
    ("/proc/sys/kernel/core_uses_pid", Number(0)),
    ("/proc/sys/kernel/domainname", Generated(|os| String::from_utf8_lossy(os.system.domain_name()).into())),
    ("/proc/sys/kernel/hostname", Generated(|os| String::from_utf8_lossy(os.system.hostname()).into())),
    ("/proc/sys/kernel/msgmax", Generated(|os| os.context.sysctls.msgmax.to_string())),
    ("/proc/sys/kernel/msgmnb", Generated(|os| os.context.sysctls.msgmnb.to_string())),
    ("/proc/sys/kernel/msgmni", Generated(|os| os.context.sysctls.msgmni.to_string())),
    ("/proc/sys/kernel/ngroups_max", Number(NGROUPS_MAX as u64)),
    ("/proc/sys/kernel/osrelease", Text(KERNEL_RELEASE)),
    ("/proc/sys/kernel/ostype", Text("Linux")),
    ("/proc/sys/kernel/overflowgid", Number(u16::MAX as u64 - 1)),
    ("/proc/sys/kernel/overflowuid", Number(u16::MAX as u64 - 1)),
    ("/proc/sys/kernel/pid_max", Number(PID_MAX as u64)),
    ("/proc/sys/kernel/random/boot_id", Generated(|os| os.system.boot_id().into())),
    ("/proc/sys/kernel/random/entropy_avail", Number(256)),
    ("/proc/sys/kernel/random/poolsize", Number(256)),
    ("/proc/sys/kernel/random/uuid", Generated(|os| os.system.random_uuid())),
    ("/proc/sys/kernel/randomize_va_space", Number(0)),
    ("/proc/sys/kernel/sem", Generated(semaphore_limits)),
    (
        "/proc/sys/kernel/shmall",
        Generated(|os| os.context.sysctls.shmall.unwrap_or(os.context.config.max_memory / PAGE).to_string()),
    ),
    ("/proc/sys/kernel/shmmax", Generated(|os| os.context.sysctls.shmmax.to_string())),
    ("/proc/sys/kernel/shmmni", Generated(|os| os.context.sysctls.shmmni.to_string())),
    ("/proc/sys/kernel/tainted", Number(0)),
    ("/proc/sys/kernel/threads-max", Number(MAX_TASKS)),
    ("/proc/sys/kernel/version", Text(KERNEL_VERSION)),
    ("/proc/sys/net/core/rmem_default", Number(DEFAULT_BUFFER_BYTES as u64)),
    ("/proc/sys/net/core/rmem_max", Number(MAX_BUFFER_BYTES as u64)),
    ("/proc/sys/net/core/somaxconn", Generated(|os| os.context.sysctls.somaxconn.to_string())),
    ("/proc/sys/net/core/wmem_default", Number(DEFAULT_BUFFER_BYTES as u64)),
    ("/proc/sys/net/core/wmem_max", Number(MAX_BUFFER_BYTES as u64)),
    ("/proc/sys/net/ipv4/igmp_max_memberships", Number(IGMP_MAX_MEMBERSHIPS as u64)),
    ("/proc/sys/net/ipv4/igmp_max_msf", Number(IGMP_MAX_SOURCES as u64)),
    (
        "/proc/sys/net/ipv4/ip_local_port_range",
        Generated(|os| format!("{}\t{}", os.context.sysctls.local_ports.start(), os.context.sysctls.local_ports.end())),
    ),
    (
        "/proc/sys/net/ipv4/ip_unprivileged_port_start",
        Generated(|os| os.context.sysctls.unprivileged_port_start.to_string()),
    ),
    ("/proc/sys/net/ipv4/ping_group_range", Generated(ping_groups)),
    ("/proc/sys/net/ipv6/mld_max_msf", Number(MLD_MAX_SOURCES as u64)),
    ("/proc/sys/vm/max_map_count", Number(MAX_MAP_COUNT as u64)),
    ("/proc/sys/vm/mmap_min_addr", Number(crate::abi::USER_ADDRESSES.start)),
    ("/proc/sys/vm/overcommit_memory", Number(1)),
    ("/proc/sys/vm/overcommit_ratio", Number(OVERCOMMIT_RATIO)),
    ("/proc/sys/vm/swappiness", Number(60)),
    ("/proc/sysvipc/msg", Generated(|os| os.ipc.message_queues.list_message_queues())),
    ("/proc/sysvipc/sem", Generated(|os| os.ipc.semaphores.list_semaphore_sets())),
    ("/proc/sysvipc/shm", Generated(|os| os.ipc.segments.list_segments(&os.fs))),
    ("/proc/uptime", Generated(|os| format!("{} {}", seconds(os.context.now.0), seconds(idle_ns(os))))),
    ("/proc/version", Generated(|_| format!("Linux version {KERNEL_RELEASE} (pollux) {KERNEL_VERSION}"))),
    ("/proc/vmstat", Measured(memory_statistics)),
    ("/sys/devices/system/clocksource/clocksource0/available_clocksource", Text("pollux")),
    ("/sys/devices/system/clocksource/clocksource0/current_clocksource", Text("pollux")),
    ("/sys/devices/system/cpu/isolated", Text("")),
    ("/sys/devices/system/cpu/kernel_max", Generated(|os| (os.context.config.cpus - 1).to_string())),
    ("/sys/devices/system/cpu/offline", Text("")),
    ("/sys/devices/system/cpu/online", cpu::ALL_AS_LIST),
    ("/sys/devices/system/cpu/possible", cpu::ALL_AS_LIST),
    ("/sys/devices/system/cpu/present", cpu::ALL_AS_LIST),
    ("/sys/devices/system/cpu/smt/active", Number(0)),
    ("/sys/devices/system/node/node0/cpulist", cpu::ALL_AS_LIST),
    ("/sys/devices/system/node/node0/cpumap", cpu::ALL_AS_MASK),
    ("/sys/devices/system/node/node0/distance", Number(10)),
    ("/sys/devices/system/node/node0/meminfo", Measured(node_memory)),
    ("/sys/devices/system/node/online", Number(0)),
    ("/sys/devices/system/node/possible", Number(0)),
    ("/sys/fs/cgroup/cgroup.controllers", Text("cpuset cpu io memory pids")),
    ("/sys/fs/cgroup/cgroup.events", Text("populated 1\nfrozen 0")),
    ("/sys/fs/cgroup/cgroup.procs", Generated(cgroup_processes)),
    ("/sys/fs/cgroup/cgroup.subtree_control", Text("")),
    ("/sys/fs/cgroup/cgroup.threads", Generated(cgroup_threads)),
    ("/sys/fs/cgroup/cgroup.type", Text("domain")),
    ("/sys/fs/cgroup/cpu.max", Generated(|os| format!("{} 100000", os.context.config.cpus * 100_000))),
    ("/sys/fs/cgroup/cpu.max.burst", Number(0)),
    ("/sys/fs/cgroup/cpu.stat", Generated(cgroup_cpu)),
    ("/sys/fs/cgroup/cpu.weight", Number(100)),
    ("/sys/fs/cgroup/cpuset.cpus", cpu::ALL_AS_LIST),
    ("/sys/fs/cgroup/cpuset.cpus.effective", cpu::ALL_AS_LIST),
    ("/sys/fs/cgroup/cpuset.mems", Number(0)),
    ("/sys/fs/cgroup/cpuset.mems.effective", Number(0)),
    ("/sys/fs/cgroup/io.stat", Generated(devices::cgroup_io)),
    (
        "/sys/fs/cgroup/memory.current",
        Measured(|os| (os.context.config.max_memory - os.memory.memory_summary(&os.context, &os.fs).free).to_string()),
    ),
    (
        "/sys/fs/cgroup/memory.events",
        Generated(|os| {
            format!("low 0\nhigh 0\nmax {0}\noom {0}\noom_kill {0}", os.limit_counts().get(LimitKind::Memory))
        }),
    ),
    ("/sys/fs/cgroup/memory.high", Text("max")),
    ("/sys/fs/cgroup/memory.low", Number(0)),
    ("/sys/fs/cgroup/memory.max", Generated(|os| os.context.config.max_memory.to_string())),
    ("/sys/fs/cgroup/memory.min", Number(0)),
    ("/sys/fs/cgroup/memory.oom.group", Number(0)),
    ("/sys/fs/cgroup/memory.stat", Measured(cgroup_memory)),
    ("/sys/fs/cgroup/memory.swap.current", Number(0)),
    ("/sys/fs/cgroup/memory.swap.high", Text("max")),
    ("/sys/fs/cgroup/memory.swap.max", Number(0)),
    ("/sys/fs/cgroup/pids.current", Generated(|os| os.tasks.task_count(os.tasks.current_container()).to_string())),
    ("/sys/fs/cgroup/pids.max", Generated(max_tasks)),
    ("/sys/kernel/mm/transparent_hugepage/defrag", Text("always defer defer+madvise madvise [never]")),
    ("/sys/kernel/mm/transparent_hugepage/enabled", Text("always madvise [never]")),
    ("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size", Number(2 << 20)),
];

/// Returns the files of a machine, by path. Of two with the same path, the later one counts.
pub(crate) fn system_files(config: &LibosConfig) -> Vec<(String, SystemFile)> {
    let mut files = Vec::new();
    for (index, name) in config.sysctls.keys().enumerate() {
        files.push((format!("/proc/sys/{}", name.replace('.', "/")), Sysctl(index)));
    }
    files.extend(SYSTEM_FILES.iter().map(|&(path, file)| (path.into(), file)));
    files.extend(devices::device_files(config));
    files.extend((0..config.cpus).flat_map(cpu::topology_files));
    files
}

/// The content of a file. A final newline is added where it is missing, except to an empty generated text.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SystemFile {
    Text(&'static str),
    Number(u64),
    /// The value of the configured kernel parameter with this index.
    Sysctl(usize),
    Generated(fn(&mut Libos) -> String),
    /// Like `Generated`, and needs a measurement of the memory usage.
    Measured(fn(&mut Libos) -> String),
    /// Like `Generated`, and gets this number, such as the index of a device.
    OfDevice(fn(&Libos, usize) -> String, usize),
    /// A symbolic link to this path.
    Link(&'static str),
}

/// Returns what the file system needs to know of `files`.
pub(crate) fn system_entries(files: &[(String, SystemFile)]) -> Vec<SystemEntry<'_>> {
    let mut entries = Vec::new();
    for (path, file) in files {
        let link_target = if let Link(target) = *file { Some(target) } else { None };
        entries.push(SystemEntry { path, link_target });
    }
    entries
}

impl SystemFile {
    pub(crate) fn render(self, os: &mut Libos) -> String {
        let text = match self {
            Text(text) | Link(text) => text.into(),
            Number(number) => number.to_string(),
            Sysctl(index) => os.context.config.sysctls.values().nth(index).cloned().unwrap_or_default(),
            Generated(generate) | Measured(generate) => generate(os),
            OfDevice(generate, number) => generate(os, number),
        };
        let is_empty_list = text.is_empty() && matches!(self, Generated(_));
        if is_empty_list || text.ends_with('\n') { text } else { text + "\n" }
    }
}

fn semaphore_limits(os: &mut Libos) -> String {
    let SemaphoreLimits { semmsl, semmns, semopm, semmni } = os.context.sysctls.semaphores;
    format!("{semmsl}\t{semmns}\t{semopm}\t{semmni}")
}

fn ping_groups(os: &mut Libos) -> String {
    format!("{}\t{}", os.context.sysctls.ping_groups.start(), os.context.sysctls.ping_groups.end())
}

fn max_open_files(_: &mut Libos) -> String {
    MAX_FDS.to_string()
}

fn max_tasks(os: &mut Libos) -> String {
    os.context.config.containers[os.tasks.current_container()].max_tasks.map_or(MAX_TASKS, u64::from).to_string()
}

fn last_pid(os: &Libos) -> u32 {
    os.containers.next_pid(os.tasks.current_container()).saturating_sub(1)
}

fn seconds(ns: u64) -> String {
    format!("{}.{:02}", ns / NS_PER_SECOND, ns % NS_PER_SECOND / NS_PER_TICK)
}

fn load_average(os: &mut Libos) -> String {
    let [one, five, fifteen] =
        os.tasks.load_averages().map(|load| format!("{}.{:02}", load / LOAD_ONE, load % LOAD_ONE * 100 / LOAD_ONE));
    format!("{one} {five} {fifteen} {}/{} {}", os.tasks.runnable_count(), os.tasks.thread_count(), last_pid(os))
}

/// Detached threads run in parallel, so the CPU time can exceed that of the CPUs.
fn idle_ns(os: &Libos) -> u64 {
    os.context.now.0.saturating_mul(os.context.config.cpus.into()).saturating_sub(busy_ns(os))
}

fn busy_ns(os: &Libos) -> u64 {
    os.tasks.total_usage().cpu_ns + os.tasks.uncharged_ns(os.context.now, |_| true)
}

/// Each CPU appears with an equal share of the time.
fn statistics(os: &mut Libos) -> String {
    let [busy, idle] = [busy_ns(os), idle_ns(os)].map(|ns| ns / NS_PER_TICK);
    let cpus = u64::from(os.context.config.cpus);
    let times = |divisor: u64| format!("{} 0 0 {} 0 0 0 0 0 0", busy / divisor, idle / divisor);
    let total = times(1);
    let shares: String = (0..cpus).map(|cpu| format!("cpu{cpu} {}\n", times(cpus))).collect();
    let switches = os.tasks.total_usage().voluntary_switches + os.tasks.total_usage().involuntary_switches;
    format!(
        "cpu  {total}\n{shares}intr 0\nctxt {switches}\nbtime {}\nprocesses {}\nprocs_running {}\nprocs_blocked 0\nsoftirq 0 0 0 0 0 0 0 0 0 0 0",
        os.context.config.epoch_ns / NS_PER_SECOND,
        last_pid(os),
        os.tasks.runnable_count(),
    )
}

/// File data cannot be evicted, so it counts as shared memory and not as available.
fn memory_info(os: &mut Libos) -> String {
    let memory = os.memory.memory_summary(&os.context, &os.fs);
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
        ("CommitLimit:", memory.total * OVERCOMMIT_RATIO / 100),
        ("Committed_AS:", os.memory.committed_bytes()),
    ];
    lines.map(|(label, bytes)| format!("{label:<16}{:>8} kB\n", bytes / 1024)).concat()
        + "HugePages_Total:       0\nHugePages_Free:        0\nHugepagesize:       2048 kB"
}

fn node_memory(os: &mut Libos) -> String {
    let memory = os.memory.memory_summary(&os.context, &os.fs);
    let lines = [("MemTotal:", memory.total), ("MemFree:", memory.free), ("MemUsed:", memory.total - memory.free)];
    lines.map(|(label, bytes)| format!("Node 0 {label:<16}{:>8} kB\n", bytes / 1024)).concat()
}

/// `/proc/vmstat`. The host handles page faults, so the library OS cannot count them.
fn memory_statistics(os: &mut Libos) -> String {
    let memory = os.memory.memory_summary(&os.context, &os.fs);
    let devices = || os.context.config.volumes.iter().map(|volume| os.fs.block_statistics().of(volume));
    let lines = [
        ("nr_free_pages", memory.free / PAGE),
        ("nr_inactive_anon", memory.files / PAGE),
        ("nr_active_anon", memory.programs / PAGE),
        ("nr_inactive_file", 0),
        ("nr_active_file", 0),
        ("nr_anon_pages", memory.programs / PAGE),
        ("nr_file_pages", memory.files / PAGE),
        ("nr_shmem", memory.files / PAGE),
        ("pgpgin", devices().map(|device| device.reads.bytes / 1024).sum()),
        ("pgpgout", devices().map(|device| device.writes.bytes / 1024).sum()),
        ("pswpin", 0),
        ("pswpout", 0),
        ("pgfault", 0),
        ("pgmajfault", 0),
        ("oom_kill", os.limit_counts().get(LimitKind::Memory)),
    ];
    lines.map(|(name, value)| format!("{name} {value}\n")).concat()
}

/// The host may throttle the whole machine, which the library OS does not see.
fn cgroup_cpu(os: &mut Libos) -> String {
    let used = busy_ns(os) / 1000;
    format!("usage_usec {used}\nuser_usec {used}\nsystem_usec 0\nnr_periods 0\nnr_throttled 0\nthrottled_usec 0")
}

/// Returns a line for each of `ids` that is in the reader's container.
fn list_own_ids(os: &Libos, ids: impl Iterator<Item = u32>) -> String {
    let container = os.tasks.current_container();
    ids.filter(|&id| container_of(id) == container).map(|id| format!("{}\n", local_id(id))).collect()
}

fn cgroup_processes(os: &mut Libos) -> String {
    list_own_ids(
        os,
        os.tasks.processes().values().filter(|process| process.exit_status.is_none()).map(|process| process.id),
    )
}

fn cgroup_threads(os: &mut Libos) -> String {
    list_own_ids(os, os.tasks.all_tasks().map(|task| task.id.0))
}

fn cgroup_memory(os: &mut Libos) -> String {
    let memory = os.memory.memory_summary(&os.context, &os.fs);
    let programs = memory.programs;
    let files = memory.files;
    format!(
        "anon {programs}\nfile {files}\nshmem {files}\ninactive_anon {files}\nactive_anon {programs}\ninactive_file 0\nactive_file 0"
    )
}
