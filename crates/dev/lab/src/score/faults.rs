//! The faults that `pollux-lab score` injects: a guest shell command for each, and the observer findings that count as
//! detecting it.
//!
//! In the scripts, `$F` is the directory of the fault programs and `$R` is the PID of redis.

/// A host-side effect in addition to the script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HostEffect {
    None,
    /// Each disk request takes this many milliseconds.
    SlowDisks(u64),
}

pub struct Fault {
    pub group: &'static str,
    pub description: &'static str,
    pub script: &'static str,
    pub host_effect: HostEffect,
    /// Finding kinds that count as detection.
    pub expected: &'static [&'static str],
    /// Finding kinds that are valid consequences and do not count as false alarms.
    pub tolerated: &'static [&'static str],
}

impl Fault {
    /// Returns whether the fault can occur without a guest kernel. The library OS has no `ptrace`.
    pub fn applies_to_native(&self) -> bool {
        const KINDS: &str = "service-gone program-fault out-of-memory restart-loop deadlock unread-requests full-backlog \
            unanswered-requests preload injected-code deleted-program remote-shell memory-growth slow-responses setuid-root";
        KINDS.split(' ').any(|kind| self.expected.contains(&kind)) && !self.tolerated.contains(&"traced-process")
    }
}

const fn fault(
    group: &'static str,
    description: &'static str,
    script: &'static str,
    expected: &'static [&'static str],
    tolerated: &'static [&'static str],
) -> Fault {
    Fault { group, description, script, host_effect: HostEffect::None, expected, tolerated }
}

const fn crash(
    description: &'static str,
    script: &'static str,
    expected: &'static [&'static str],
    tolerated: &'static [&'static str],
) -> Fault {
    fault("crash", description, script, expected, tolerated)
}

const fn hang(
    description: &'static str,
    script: &'static str,
    expected: &'static [&'static str],
    tolerated: &'static [&'static str],
) -> Fault {
    fault("hang", description, script, expected, tolerated)
}

const fn intrusion(
    description: &'static str,
    script: &'static str,
    expected: &'static [&'static str],
    tolerated: &'static [&'static str],
) -> Fault {
    fault("intrusion", description, script, expected, tolerated)
}

const fn degradation(
    description: &'static str,
    disk_latency_ms: u64,
    script: &'static str,
    expected: &'static [&'static str],
    tolerated: &'static [&'static str],
) -> Fault {
    let extra = if disk_latency_ms == 0 { HostEffect::None } else { HostEffect::SlowDisks(disk_latency_ms) };
    Fault { host_effect: extra, ..fault("degradation", description, script, expected, tolerated) }
}

/// Findings that accompany memory exhaustion.
const MEMORY_SYMPTOMS: &[&str] = &[
    "memory-pressure",
    "disk-pressure",
    "reclaim",
    "major-faults",
    "memory-growth",
    "out-of-memory",
    "slow-responses",
    "service-gone",
];

pub static FAULTS: [Fault; 53] = [
    crash("panic", "echo c > /proc/sysrq-trigger", &["panic"], &["stuck-cpu", "unread-requests"]),
    crash("a kernel thread writes to address 8", "insmod $F/strange.ko fault=oops", &["oops"], &[]),
    crash("BUG() in a kernel thread", "insmod $F/strange.ko fault=bug", &["panic", "oops"], &[]),
    crash(
        "a kernel stack overflows",
        "insmod $F/strange.ko fault=deep",
        &["panic", "oops"],
        &["stuck-cpu", "unread-requests"],
    ),
    crash(
        "a fault in an interrupt handler",
        "insmod $F/strange.ko fault=interrupt",
        &["panic"],
        &["stuck-cpu", "unread-requests"],
    ),
    crash(
        "init exits",
        "$F/faults end 1",
        &["panic", "no-init"],
        &["stuck-cpu", "unread-requests", "traced-process", "program-fault"],
    ),
    crash("a processor goes offline", "echo 0 > /sys/devices/system/cpu/cpu1/online", &["cpu-offline"], &[]),
    crash("a service is killed", "kill -9 $R", &["service-gone"], &[]),
    crash("a program accesses address 8", "$F/faults crash", &["program-fault"], &[]),
    crash("a program exhausts memory", "$F/faults grow 96", &["out-of-memory"], MEMORY_SYMPTOMS),
    crash(
        "a daemon exits repeatedly",
        "(while :; do (setsid $F/faults short 2 &) ; sleep 3; done) &",
        &["restart-loop"],
        &[],
    ),
    crash(
        "a service under a wrapper is killed",
        "sh -c 'busybox httpd -f -p 82 & sleep 9; kill -9 $!; sleep 999' &",
        &["service-gone"],
        &[],
    ),
    crash(
        "a supervisor keeps restarting a service",
        "sh -c 'while :; do timeout -s ABRT 2 busybox httpd -f -p 83; sleep 1; done' &",
        &["restart-loop"],
        &["program-fault"],
    ),
    crash("a damaged file system", "echo 1 > /sys/fs/ext4/vda/trigger_fs_error", &["file-system"], &[]),
    hang(
        "a file system is frozen",
        "fsfreeze -f / && { touch /x & }",
        &["hung-task"],
        &["unread-requests", "slow-responses"],
    ),
    hang("two kernel threads deadlock on two mutexes", "insmod $F/strange.ko fault=crossed", &["hung-task"], &[]),
    hang("a semaphore is never released", "insmod $F/strange.ko fault=held", &["hung-task"], &[]),
    hang("a completion is never signalled", "insmod $F/strange.ko fault=never", &["hung-task"], &[]),
    hang(
        "a kernel thread never yields",
        "insmod $F/strange.ko fault=busy",
        &["starved"],
        &["stuck-cpu", "unread-requests", "slow-responses", "hung-task"],
    ),
    hang(
        "a kernel thread spins with interrupts off",
        "insmod $F/strange.ko fault=deaf",
        &["stuck-cpu", "starved"],
        &["unread-requests", "slow-responses", "hung-task"],
    ),
    hang("two threads deadlock on two mutexes", "$F/faults deadlock &", &["deadlock"], &[]),
    hang("two writers deadlock on read-write locks", "$F/faults rwlocks &", &["deadlock"], &[]),
    hang("two readers deadlock on read-write locks", "$F/faults readers &", &["deadlock"], &[]),
    hang("two processes deadlock on shared mutexes", "$F/faults processes &", &["deadlock"], &[]),
    hang("two processes deadlock on robust mutexes", "$F/faults robust &", &["deadlock"], &[]),
    hang(
        "a server reads a request and blocks",
        "$F/faults stuck-server 7777 & $F/faults ask 7777 x &",
        &["unanswered-requests"],
        &[],
    ),
    hang(
        "an event loop reads requests and never responds",
        "$F/faults mute-server 7777 & for i in 1 2 3; do $F/faults ask 7777 x & done",
        &["unanswered-requests"],
        &[],
    ),
    hang("a thread locks its own mutex again", "$F/faults itself &", &["deadlock"], &[]),
    hang(
        "a server's threads deadlock",
        "$F/faults server 7777 & sleep 2; $F/faults ask 7777 x &",
        &["deadlock"],
        &["unread-requests", "slow-responses"],
    ),
    hang("a service is stopped", "kill -STOP $R; $F/faults ask 6379 PING &", &["unread-requests"], &["slow-responses"]),
    hang(
        "a stopped service's backlog fills",
        "kill -STOP $R; $F/faults connect 6379 520 &",
        &["full-backlog"],
        &["refused-connections", "unread-requests", "slow-responses"],
    ),
    hang(
        "a server accepts no connections",
        "$F/faults deaf-server 7777 & sleep 1; $F/faults ask 7777 x &",
        &["unread-requests"],
        &["slow-responses"],
    ),
    intrusion("a module hides from the module list", "insmod $F/strange.ko fault=hide-module", &["hidden-module"], &[]),
    intrusion(
        "a system call is redirected to a module",
        "insmod $F/strange.ko fault=turn-call",
        &["syscall-hook"],
        &["changed-kernel"],
    ),
    intrusion("getdents64 is traced by a module", "insmod $F/strange.ko fault=trace-call", &["traced-function"], &[]),
    intrusion("a module intercepts every packet", "insmod $F/strange.ko fault=packets", &["packet-hook"], &[]),
    intrusion(
        "a process's credentials are changed to root in memory",
        "setpriv --reuid 65534 --clear-groups sleep 999 & sleep 1; insmod $F/strange.ko fault=raise-rights pid=$!",
        &["forged-credentials", "privilege-escalation"],
        &[],
    ),
    intrusion(
        "a process is hidden from the task list",
        "insmod $F/strange.ko fault=hide-process pid=$R",
        &["hidden-process"],
        &["service-gone"],
    ),
    intrusion(
        "a program starts with a preloaded library",
        "cp /usr/lib/*/libz.so.1 /tmp/x.so; LD_PRELOAD=/tmp/x.so sleep 999 &",
        &["preload", "untrusted-library"],
        &[],
    ),
    intrusion("a program runs shellcode", "$F/faults shellcode &", &["injected-code"], &[]),
    intrusion(
        "code is injected into a service, and does not run",
        "$F/faults inject $R",
        &["injected-code"],
        &["traced-process"],
    ),
    intrusion(
        "a running program is deleted",
        "cp /bin/sleep /tmp/x; /tmp/x 999 & sleep 1; rm /tmp/x",
        &["deleted-program"],
        &[],
    ),
    intrusion("a setuid root shell", "cp /bin/bash /var/tmp/x; chmod 4755 /var/tmp/x", &["setuid-root"], &[]),
    intrusion(
        "a reverse shell",
        "exec 9<>/dev/tcp/127.0.0.1/6379; { sh <&9 >&9 & }; exec 9<&-",
        &["remote-shell"],
        &[],
    ),
    intrusion("the kernel's code is changed", "insmod $F/strange.ko fault=change-code", &["changed-kernel"], &[]),
    degradation(
        "memory is overcommitted",
        10,
        "dd if=/dev/zero of=/big bs=1M count=256; $F/faults hold 300 & $F/faults mapped 0 /big &",
        &["memory-pressure", "reclaim", "major-faults", "disk-pressure"],
        MEMORY_SYMPTOMS,
    ),
    degradation(
        "slow disks",
        40,
        "while :; do dd if=/dev/zero of=/x bs=4k count=50 oflag=dsync 2>/dev/null; done &",
        &["disk-pressure"],
        &["slow-responses"],
    ),
    degradation(
        "real-time tasks occupy every processor",
        0,
        "for i in 1 2 3 4; do chrt -r 50 $F/faults spin & done; \
         redis-benchmark -l -q -c 8 -t set > /dev/null 2>&1 &",
        &["cpu-starvation"],
        &["slow-responses", "starved", "unread-requests"],
    ),
    degradation("a program leaks memory", 0, "$F/faults grow 8 &", &["memory-growth"], MEMORY_SYMPTOMS),
    degradation(
        "more clients than a server accepts",
        0,
        "$F/faults deaf-server 7777 & sleep 1; $F/faults connect 7777 90 &",
        &["refused-connections", "full-backlog"],
        &["unread-requests", "slow-responses"],
    ),
    degradation(
        "a server takes four seconds to respond",
        0,
        "$F/faults slow-server 7777 & sleep 1; $F/faults ask 7777 x 5 &",
        &["slow-responses"],
        &[],
    ),
    degradation(
        "a server's mapped file thrashes",
        1,
        "dd if=/dev/zero of=/big bs=1M count=600; $F/faults mapped 7777 /big &",
        &["major-faults"],
        MEMORY_SYMPTOMS,
    ),
    degradation(
        "files and programs compete for memory",
        5,
        "$F/faults refill 380 & while :; do dd if=/dev/zero of=/big bs=1M count=200 2>/dev/null; done &",
        &["reclaim", "memory-pressure", "disk-pressure", "major-faults"],
        MEMORY_SYMPTOMS,
    ),
];

/// Normal workloads that must not trigger findings, one shell line each.
pub static NORMAL_WORKLOADS: [&str; 7] = [
    "gcc -O2 -pthread -o /tmp/built /opt/faults/faults.c",
    "redis-benchmark -q -n 3000 -t set,get,lpush,sadd",
    "echo 'select business()' | /usr/lib/postgresql/*/bin/pgbench -h localhost -U postgres -n -c 4 -t 50 -f - postgres",
    "mkdir -p /tmp/p/DEBIAN /tmp/p/opt && cp -r /usr/include/linux /tmp/p/opt && \
     printf 'Package: p\\nVersion: 1\\nArchitecture: all\\n' > /tmp/p/DEBIAN/control && \
     dpkg-deb -Zgzip -b /tmp/p && dpkg --force-bad-path -i /tmp/p.deb && dpkg --force-bad-path -P p",
    "for i in $(seq 50); do sh -c 'ls -lR /etc'; done",
    "redis-cli shutdown save; sleep 1; /etc/pollux/services/redis start",
    "find /usr/bin /usr/include -type f | xargs md5sum",
];

/// Defines `lasts COMMAND`, which succeeds if the command is still running after 20 s, and then ends it.
pub const SHELL_FUNCTIONS: &str = "lasts() { timeout 20 \"$@\" < /dev/null; [ $? = 124 ]; }";

/// Unusual loads that must succeed without a finding: a description, and a shell line.
pub static HARMLESS_LOADS: [(&str, &str); 20] = [
    ("a regular expression is compiled to machine code", "(echo ab; sleep 20) | pcre2grep 'a(b|c)+'"),
    ("an unknown program generates code", "lasts $F/faults jit"),
    ("short jobs are orphaned", "for i in $(seq 7); do (sleep 2.5 &); sleep 3; done"),
    (
        "a script serves a connection",
        "printf '#!/bin/sh\\nread x; echo $x; cat\\n' > /s; chmod +x /s; $F/faults ask 7777 x & \
      lasts socat TCP-LISTEN:7777 EXEC:/s,nofork",
    ),
    (
        "a root file system is unpacked in a home directory",
        "mkdir -p /home/r/etc /home/r/usr/bin && install -m 4755 /bin/sleep /home/r/usr/bin/mount && sleep 20",
    ),
    (
        "a running program is upgraded",
        "cp /bin/sleep /usr/bin/x; /usr/bin/x 20 & sleep 1; rm /usr/bin/x; cp /bin/sleep /usr/bin/x; wait $!",
    ),
    ("a program runs from /tmp", "cp /bin/sleep /tmp/x && /tmp/x 20"),
    (
        "an application preloads its own library",
        "mkdir /app; cp /usr/lib/*/libz.so.1 /app/z.so && LD_PRELOAD=/app/z.so sleep 20",
    ),
    ("a process holds a shared mutex for long", "lasts $F/faults long-hold"),
    ("a writer waits for a slow reader", "lasts $F/faults long-read"),
    ("threads cross their locks with a timeout", "lasts $F/faults timed-locks"),
    ("all threads wait for a condition", "lasts $F/faults idle-pool"),
    ("a server recycles its workers", "lasts $F/faults prefork 7777"),
    ("clients poll for long", "for i in 1 2 3 4; do $F/faults ask 7777 x & done; lasts $F/faults long-poll 7777"),
    ("a client blocks on an empty Redis list", "redis-cli blpop jobs 20"),
    (
        "clients stream logs to a server",
        "for i in 1 2 3 4; do $F/faults ask 7777 x 3 & done; lasts $F/faults mute-server 7777",
    ),
    ("clients connect and stay idle", "lasts $F/faults connect 6379 20"),
    ("a server restarts once", "timeout 8 busybox httpd -f -p 82; sleep 2; lasts busybox httpd -f -p 82"),
    ("a program takes most memory at once", "(sleep 15; exec $F/faults hold 300) & sleep 40; kill $!"),
    ("a job is suspended", "sleep 5 & kill -STOP $!; sleep 20; kill -CONT $!"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_complete_and_scripts_unique() {
        let count = |group| FAULTS.iter().filter(|fault| fault.group == group).count();
        assert_eq!(["crash", "hang", "intrusion", "degradation"].map(count), [14, 18, 13, 8]);
        let mut scripts: Vec<_> = FAULTS.iter().map(|fault| fault.script).collect();
        scripts.sort_unstable();
        scripts.dedup();
        assert_eq!(scripts.len(), FAULTS.len());
        assert!(FAULTS.iter().all(|fault| !fault.script.contains('\n') && !fault.expected.is_empty()));
    }
}
