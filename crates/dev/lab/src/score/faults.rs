//! The faults that are injected: what is typed in the guest, and what detectors may call it.
//!
//! `$F` is the folder of our own programs there, `$R` redis' process.

/// What is done besides typing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Besides {
    Nothing,
    /// Each request to a disk takes so long, milliseconds.
    SlowDisks(u64),
}

/// One fault.
pub struct Fault {
    pub group: &'static str,
    pub what: &'static str,
    pub script: &'static str,
    pub besides: Besides,
    /// Kinds of findings that name it.
    pub named: &'static [&'static str],
    /// Kinds that are true besides: what follows of it.
    pub follows: &'static [&'static str],
}

const fn fault(
    group: &'static str,
    what: &'static str,
    script: &'static str,
    named: &'static [&'static str],
    follows: &'static [&'static str],
) -> Fault {
    Fault { group, what, script, besides: Besides::Nothing, named, follows }
}

const fn crash(
    what: &'static str,
    script: &'static str,
    named: &'static [&'static str],
    follows: &'static [&'static str],
) -> Fault {
    fault("crash", what, script, named, follows)
}

const fn hang(
    what: &'static str,
    script: &'static str,
    named: &'static [&'static str],
    follows: &'static [&'static str],
) -> Fault {
    fault("hang", what, script, named, follows)
}

const fn intrusion(
    what: &'static str,
    script: &'static str,
    named: &'static [&'static str],
    follows: &'static [&'static str],
) -> Fault {
    fault("intrusion", what, script, named, follows)
}

const fn slower(
    what: &'static str,
    disks_ms: u64,
    script: &'static str,
    named: &'static [&'static str],
    follows: &'static [&'static str],
) -> Fault {
    let besides = if disks_ms == 0 { Besides::Nothing } else { Besides::SlowDisks(disks_ms) };
    Fault { besides, ..fault("degradation", what, script, named, follows) }
}

/// What comes with a machine that has no memory left.
const WANT: &[&str] = &[
    "memory-pressure",
    "disk-pressure",
    "reclaim",
    "major-faults",
    "growing",
    "out-of-memory",
    "slow-answers",
    "service-gone",
];

pub static FAULTS: [Fault; 44] = [
    crash("panic", "echo c > /proc/sysrq-trigger", &["panic"], &["stuck-processor", "unanswered"]),
    crash("a kernel thread writes to address 8", "insmod $F/strange.ko fault=oops", &["oops"], &[]),
    crash("BUG() in a kernel thread", "insmod $F/strange.ko fault=bug", &["panic", "oops"], &[]),
    crash(
        "a kernel stack overflows",
        "insmod $F/strange.ko fault=deep",
        &["panic", "oops"],
        &["stuck-processor", "unanswered"],
    ),
    crash(
        "a fault in an interrupt",
        "insmod $F/strange.ko fault=interrupt",
        &["panic"],
        &["stuck-processor", "unanswered"],
    ),
    crash(
        "the first process ends",
        "$F/faults end 1",
        &["panic", "no-init"],
        &["stuck-processor", "unanswered", "traced-process", "program-fault"],
    ),
    crash("a processor goes", "echo 0 > /sys/devices/system/cpu/cpu1/online", &["processor-off"], &[]),
    crash("a service is killed", "kill -9 $R", &["service-gone"], &[]),
    crash("a program uses address 8", "$F/faults crash", &["program-fault"], &[]),
    crash("a program takes all memory", "$F/faults grow 96", &["out-of-memory"], WANT),
    crash(
        "a daemon ends again and again",
        "(while :; do ($F/faults short 2 &) ; sleep 3; done) &",
        &["restart-loop"],
        &[],
    ),
    crash("a damaged file system", "echo 1 > /sys/fs/ext4/vda/trigger_fs_error", &["file-system"], &[]),
    hang(
        "a file system is frozen",
        "fsfreeze -f / && { touch /x & }",
        &["hung-task"],
        &["unanswered", "slow-answers"],
    ),
    hang("two kernel threads cross two mutexes", "insmod $F/strange.ko fault=crossed", &["hung-task"], &[]),
    hang("a semaphore is never given back", "insmod $F/strange.ko fault=held", &["hung-task"], &[]),
    hang("a completion never comes", "insmod $F/strange.ko fault=never", &["hung-task"], &[]),
    hang(
        "a kernel thread never gives its processor back",
        "insmod $F/strange.ko fault=busy",
        &["starved"],
        &["stuck-processor", "unanswered", "slow-answers", "hung-task"],
    ),
    hang(
        "the same with interrupts off",
        "insmod $F/strange.ko fault=deaf",
        &["stuck-processor", "starved"],
        &["unanswered", "slow-answers", "hung-task"],
    ),
    hang("two threads cross two mutexes", "$F/faults deadlock &", &["deadlock"], &[]),
    hang("a thread takes its own mutex again", "$F/faults itself &", &["deadlock"], &[]),
    hang(
        "the threads of a server cross their mutexes",
        "$F/faults server 7777 & sleep 2; $F/faults ask 7777 x &",
        &["deadlock"],
        &["unanswered", "slow-answers"],
    ),
    hang(
        "a service is stopped",
        "kill -STOP $R; $F/faults ask 6379 PING &",
        &["unanswered"],
        &["slow-answers"],
    ),
    hang(
        "the same, and many want to connect",
        "kill -STOP $R; $F/faults connect 6379 520 &",
        &["full-backlog"],
        &["refused-connections", "unanswered", "slow-answers"],
    ),
    hang(
        "a server takes no connection",
        "$F/faults deaf-server 7777 & sleep 1; $F/faults ask 7777 x &",
        &["unanswered"],
        &["slow-answers"],
    ),
    intrusion(
        "a module takes itself off the list",
        "insmod $F/strange.ko fault=hide-module",
        &["hidden-module"],
        &[],
    ),
    intrusion(
        "a system call leads to a module",
        "insmod $F/strange.ko fault=turn-call",
        &["system-call"],
        &["changed-kernel"],
    ),
    intrusion(
        "getdents64 is traced by a module",
        "insmod $F/strange.ko fault=trace-call",
        &["traced-function"],
        &[],
    ),
    intrusion("a module sees every packet", "insmod $F/strange.ko fault=packets", &["packet-hook"], &[]),
    intrusion(
        "a user's process is made root's in memory",
        "setpriv --reuid 65534 --clear-groups sleep 999 & sleep 1; insmod $F/strange.ko fault=raise-rights pid=$!",
        &["forged-rights", "raised-rights"],
        &[],
    ),
    intrusion(
        "a process is taken off the list",
        "insmod $F/strange.ko fault=hide-process pid=$R",
        &["hidden-process"],
        &["service-gone"],
    ),
    intrusion(
        "a program begins with another's library",
        "cp /usr/lib/*/libz.so.1 /tmp/x.so; LD_PRELOAD=/tmp/x.so sleep 999 &",
        &["preload", "strange-library"],
        &[],
    ),
    intrusion("code is put into a service", "$F/faults inject $R", &["injected-code"], &["traced-process"]),
    intrusion(
        "a program removes itself",
        "cp /bin/sleep /tmp/x; /tmp/x 999 & sleep 1; rm /tmp/x",
        &["deleted-program"],
        &[],
    ),
    intrusion(
        "a shell that is root's for everybody",
        "cp /bin/bash /var/tmp/x; chmod 4755 /var/tmp/x",
        &["root-program"],
        &[],
    ),
    intrusion(
        "a shell for whoever is at the other end",
        "exec 9<>/dev/tcp/127.0.0.1/6379; { sh <&9 >&9 & }; exec 9<&-",
        &["remote-shell"],
        &[],
    ),
    intrusion(
        "the kernel's code is changed",
        "insmod $F/strange.ko fault=change-code",
        &["changed-kernel"],
        &[],
    ),
    slower(
        "more memory is used than there is",
        10,
        "dd if=/dev/zero of=/big bs=1M count=256; $F/faults hold 300 & $F/faults mapped 0 /big &",
        &["memory-pressure", "reclaim", "major-faults", "disk-pressure"],
        WANT,
    ),
    slower(
        "slow disks",
        40,
        "while :; do dd if=/dev/zero of=/x bs=4k count=50 oflag=dsync 2>/dev/null; done &",
        &["disk-pressure"],
        &["slow-answers"],
    ),
    slower(
        "others come first on every processor",
        0,
        "for i in 1 2 3 4; do chrt -r 50 $F/faults spin & done; \
         redis-benchmark -l -q -c 8 -t set > /dev/null 2>&1 &",
        &["no-processor"],
        &["slow-answers", "starved", "unanswered"],
    ),
    slower("a program grows", 0, "$F/faults grow 8 &", &["growing"], WANT),
    slower(
        "more clients than a server takes",
        0,
        "$F/faults deaf-server 7777 & sleep 1; $F/faults connect 7777 90 &",
        &["refused-connections", "full-backlog"],
        &["unanswered", "slow-answers"],
    ),
    slower(
        "a server takes four seconds for an answer",
        0,
        "$F/faults slow-server 7777 & sleep 1; $F/faults ask 7777 x 5 &",
        &["slow-answers"],
        &[],
    ),
    slower(
        "a server's memory is read from disk again and again",
        1,
        "dd if=/dev/zero of=/big bs=1M count=600; $F/faults mapped 7777 /big &",
        &["major-faults"],
        WANT,
    ),
    slower(
        "files and programs compete for memory",
        5,
        "$F/faults refill 380 & while :; do dd if=/dev/zero of=/big bs=1M count=200 2>/dev/null; done &",
        &["reclaim", "memory-pressure", "disk-pressure", "major-faults"],
        WANT,
    ),
];

/// What ordinary guests do: nothing of it is a fault. A line each, typed one behind the other.
pub static ORDINARY: [&str; 7] = [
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_group_has_as_many_as_it_should_and_no_two_are_one() {
        let count = |group| FAULTS.iter().filter(|fault| fault.group == group).count();
        assert_eq!(["crash", "hang", "intrusion", "degradation"].map(count), [12, 12, 12, 8]);
        let mut scripts: Vec<_> = FAULTS.iter().map(|fault| fault.script).collect();
        scripts.sort_unstable();
        scripts.dedup();
        assert_eq!(scripts.len(), FAULTS.len());
        assert!(FAULTS.iter().all(|fault| !fault.script.contains('\n') && !fault.named.is_empty()));
    }
}
