//! Recording, replay, snapshots and failover of native workloads.

use crate::common::*;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The arguments that run a program, or that record it into `log`.
fn command_line(log: Option<&Path>, extra_flags: &[String], program: &Path, args: &[&str]) -> Vec<String> {
    let command = match log {
        Some(log) => strings(&["run", "--record", &log.display().to_string()]),
        None => strings(&["run"]),
    };
    [&command, extra_flags, &strings(&["--", &program.display().to_string()]), &strings(args)].concat()
}

/// Returns `--name`, and a `--console` flag for a file with that name.
fn name_flags(dir: &Path, name: &str) -> Vec<String> {
    let console = format!("file={}", dir.join(format!("{name}.console")).display());
    strings(&["--name", name, "--console", &console])
}

/// Returns the line of the console output that has the checksum of all syscall results.
fn checksum_line(dir: &Path, name: &str) -> Option<String> {
    let output = std::fs::read_to_string(dir.join(format!("{name}.console"))).ok()?;
    output.lines().rfind(|line| line.starts_with("all ")).map(str::to_owned)
}

#[test]
fn native_program_is_replayed() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let program = compile_guest_program(dir, "calls");
    let log = dir.join("rec");
    let args = command_line(Some(&log), &name_flags(dir, "recorded"), &program, &["3", "2000", "2000"]);
    let mut recorded = spawn(dir, "recorded", &[], &args);
    let status = recorded.wait(TIMEOUT).expect("the process exits");
    assert!(status.success(), "{}", recorded.log());
    let output = checksum_line(dir, "recorded").expect("the program prints its checksum");
    let mut replayer = spawn(dir, "replayed", &[], &strings(&["debug", "replay", &log.display().to_string()]));
    assert!(replayer.wait(TIMEOUT).expect("the process exits").success(), "{}", replayer.log());
    assert!(replayer.log().contains(&output), "{}", replayer.log());
    let (_, error) = run_expect_err(dir, &["debug", "replay", &log.display().to_string(), "--engine", "interpreter"]);
    assert_eq!(error.code, ErrorCode::Unsupported, "{error}");
}

/// Replays the recording with `extra_flags`. Returns the final state digest and step count.
fn replay_process(dir: &Path, extra_flags: &[&str]) -> (String, u64) {
    let log = dir.join("rec").display().to_string();
    let output = Command::new(POLLUX).args(["debug", "replay", &log, "--quiet", "--json"]).args(extra_flags).output();
    let output = output.expect("spawn the process");
    assert!(output.status.success(), "{extra_flags:?}: {output:?}");
    let output: serde_json::Value = serde_json::from_slice(&output.stdout).expect("parse the JSON");
    (output["state"].to_string(), output["icount"].as_u64().expect("the value is a number"))
}

/// Takes snapshots at several points of the recording, and replays from each. Any state that a snapshot omits
/// shows as a different digest.
fn check_snapshots(dir: &Path) {
    let expected = replay_process(dir, &[]);
    for part in [1, 2, 3] {
        let until = expected.1 * part / 4;
        let snapshot = dir.join("snapshot").display().to_string();
        let (_, reached_step) = replay_process(dir, &["--until", &until.to_string(), "--snapshot", &snapshot]);
        assert_eq!(reached_step, until, "the replay stops exactly at --until");
        assert_eq!(replay_process(dir, &["--from", &snapshot]), expected, "from step {reached_step}");
        // Take a snapshot of a machine that was itself restored from one.
        let later = (expected.1 * (part + 1) / 5).max(reached_step + 1).to_string();
        let second = dir.join("second").display().to_string();
        replay_process(dir, &["--from", &snapshot, "--until", &later, "--snapshot", &second]);
        assert_eq!(
            replay_process(dir, &["--from", &second]),
            expected,
            "from step {later}, after a restore at {reached_step}"
        );
        std::fs::remove_file(snapshot).and_then(|()| std::fs::remove_file(second)).expect("delete the snapshots");
    }
}

#[test]
fn native_replay_continues_from_any_snapshot() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let program = compile_guest_program(dir, "calls");
    let args = command_line(Some(&dir.join("rec")), &name_flags(dir, "vm"), &program, &["7", "3000", "3000"]);
    let mut recorded = spawn(dir, "vm", &[], &args);
    assert!(recorded.wait(TIMEOUT).expect("the process exits").success(), "{}", recorded.log());
    check_snapshots(dir);
}

/// A Python script that uses threads, timers, a connection, a mapped file, and a concurrent shell pipeline.
const PYTHON_SCRIPT: &str = r#"
import mmap, socket, subprocess, tempfile, threading, time
shell = subprocess.Popen("for i in 1 2 3; do seq 1 90; sleep 0.01; done | sort -n | tr 0 o | wc -c", shell=True,
                         stdout=subprocess.PIPE)
file = tempfile.TemporaryFile()
file.truncate(1 << 20)
page = mmap.mmap(file.fileno(), 1 << 20)
def work(number):
    for i in range(20):
        page[number * 4096 + i] = i
        time.sleep(0.001)
listener = socket.create_server(("127.0.0.1", 0))
def serve():
    client, _ = listener.accept()
    while said := client.recv(100):
        client.sendall(said.upper())
threads = [threading.Thread(target=work, args=(i,)) for i in range(4)] + [threading.Thread(target=serve)]
for thread in threads: thread.start()
with socket.create_connection(listener.getsockname()) as client:
    for i in range(20):
        client.sendall(b"%d" % i + b"a")
        assert client.recv(100) == b"%d" % i + b"A"
for thread in threads: thread.join()
print(sum(page[:1 << 14]), shell.communicate()[0])
"#;

/// Archives this host's Python and shell with their libraries. Returns `None` if the host lacks them.
fn python_root(dir: &Path) -> Option<PathBuf> {
    let script = "import sys, sysconfig; print(sys.executable, sysconfig.get_path('stdlib'))";
    let output = Command::new("/usr/bin/python3").args(["-c", script]).output().ok()?.stdout;
    let output = String::from_utf8(output).ok()?;
    let (python, library) = output.trim().split_once(' ')?;
    let programs = [python, "/bin/sh", "/usr/bin/seq", "/usr/bin/sort", "/usr/bin/tr", "/usr/bin/wc", "/usr/bin/sleep"];
    let ldd_output = Command::new("ldd").args(programs).output().ok()?.stdout;
    let ldd_output = String::from_utf8(ldd_output).ok()?;
    let mut files: Vec<&str> =
        ldd_output.split_whitespace().filter(|word| word.starts_with('/') && !word.ends_with(':')).collect();
    files.extend(programs.iter().chain([&library]));
    files.sort_unstable();
    files.dedup();
    let root = dir.join("root.tar");
    let excluded = ["__pycache__", "*/test", "*/tests", "*.a", "*/config-*", "*/idlelib", "*/dist-packages"];
    let mut tar = Command::new("tar");
    tar.args(["-C", "/", "-chf"]).arg(&root).args(excluded.iter().map(|name| format!("--exclude={name}")));
    let status = tar.args(files.iter().map(|file| file.trim_start_matches('/'))).status();
    status.is_ok_and(|status| status.success()).then_some(root)
}

#[test]
#[ignore = "needs Python"]
fn snapshot_covers_threads_sockets_timers_and_mappings() {
    pollux_testing::require!("/usr/bin/python3");
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let root = python_root(dir).expect("cannot archive the host's Python");
    let mut extra_flags = name_flags(dir, "vm");
    extra_flags.extend(strings(&["--rootfs", &root.display().to_string()]));
    let args =
        command_line(Some(&dir.join("rec")), &extra_flags, Path::new("/usr/bin/python3"), &["-c", PYTHON_SCRIPT]);
    let mut recorded = spawn(dir, "vm", &[], &args);
    assert!(recorded.wait(TIMEOUT).expect("the process exits").success(), "{}", recorded.log());
    let output = std::fs::read_to_string(dir.join("vm.console")).expect("open the console");
    assert_eq!(output.trim(), "760 b'783\\n'", "{}", recorded.log());
    check_snapshots(dir);
}

/// `POLLUX_SOAK` sets the number of syscalls.
#[test]
fn long_run_replays_with_equal_digests() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let calls = env_number("POLLUX_SOAK", 200_000);
    let program = compile_guest_program(dir, "soak");
    let log = dir.join("rec");
    let digest_steps = calls.isqrt() * 3;
    let extra_flags = [name_flags(dir, "vm"), strings(&["--digest-steps", &digest_steps.to_string()])].concat();
    let args = command_line(Some(&log), &extra_flags, &program, &[&calls.to_string()]);
    let mut recorded = spawn(dir, "vm", &[], &args);
    let timeout = TIMEOUT + Duration::from_micros(10 * calls);
    assert!(recorded.wait(timeout).expect("the process exits").success(), "{}", recorded.log());
    let (code, output) = pollux(dir, &["debug", "replay", "--json", &log.display().to_string()]);
    println!("{output}");
    assert_eq!((code, output.lines().next()), (Some(0), checksum_line(dir, "vm").as_deref()));
    let output: serde_json::Value =
        serde_json::from_str(output.lines().nth(1).expect("the replay prints its result")).expect("parse the JSON");
    assert!(output["icount"].as_u64() >= Some(calls) && output["digests_equal"].as_u64() >= Some(calls / digest_steps));
}

/// The parent spins until its child, which sleeps between steps, has counted to five in shared memory.
const BUSY_LOOP: &str = r#"
#include "linux.h"
void begin(const u64 *stack)
{
    volatile u64 *shared = (void *)call(9, 0, 4096, 3, 0x21, -1, 0);
    static volatile u64 rounds[1 << 16];
    const u64 pause[2] = { 0, 1000000 };
    (void)stack;
    if (!call(57, 0, 0, 0, 0, 0, 0)) {
        for (u64 i = 0; i < 5; i++) {
            call(35, (i64)pause, 0, 0, 0, 0, 0);
            *shared += 1;
        }
        call(60, 0, 0, 0, 0, 0, 0);
    }
    for (u64 i = 0; *shared < 5; i++)
        rounds[i % (1 << 16)] += i;
    call(60, rounds[1] ? 5 : 1, 0, 0, 0, 0, 0);
}
"#;

/// `counter`, with a child process that spins forever.
const COUNTER_WITH_BUSY_LOOP: &str = r#"
#define begin serve
#include "counter.c"
#undef begin
void begin(const u64 *stack)
{
    static volatile u64 rounds[1 << 14];
    if (!call(57, 0, 0, 0, 0, 0, 0))
        for (u64 i = 0;; i++)
            rounds[i % (1 << 14)] += i;
    serve(stack);
}
"#;

fn compile_text(dir: &Path, name: &str, text: &str) -> PathBuf {
    let source = dir.join(name).with_extension("c");
    std::fs::write(&source, text).unwrap();
    compile(dir, name, &source)
}

#[test]
fn busy_thread_is_preempted_and_replayed() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let program = compile_text(dir, "spins", BUSY_LOOP);
    let args = command_line(Some(&dir.join("rec")), &name_flags(dir, "vm"), &program, &[]);
    let mut machine = spawn(dir, "vm", &[], &args);
    let status = machine.wait(TIMEOUT).expect("the process exits");
    assert_eq!(status.code(), Some(5), "{}", machine.log());
    assert_eq!(replay_process(dir, &[]), replay_process(dir, &[]));
}

#[test]
fn busy_thread_ends_its_epoch() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let program = compile_text(dir, "spins", BUSY_LOOP);
    let extra_flags = [name_flags(dir, "vm"), strings(&["--strategy", "epoch"])].concat();
    let mut machine = spawn(dir, "vm", &[], &command_line(None, &extra_flags, &program, &[]));
    assert_eq!(machine.wait(TIMEOUT).expect("the process exits").code(), Some(5), "{}", machine.log());
}

/// Kills two primaries in turn, and checks `responses` responses on one connection before and after each kill.
fn check_two_failovers(dir: &Path, program: &Path, args: &[&str], responses: u64, extra_flags: &[&str]) {
    let switch = Switch::start(dir, &["7000"]);
    let flags = strings(&[extra_flags, &["--net", "cluster", "--", &program.display().to_string()], args].concat());
    let (mut backup, listen) = HostConfig::default().start_backup(dir, "backup", &flags);
    let mut primary = HostConfig::default().start_primary(dir, &listen, &flags);
    wait_paired(dir);
    let mut client = CounterClient::connect(switch.published[0]);
    assert_eq!(client.expected_count, 1);
    for _ in 0..5 {
        // The program reads the first half of a line, and waits for the rest.
        client.send(b"some ").expect("the connection is open");
        std::thread::sleep(ms(30));
        client.assert_increments(1, &primary);
    }
    client.assert_increments(responses, &primary);
    primary.kill();
    client.assert_increments(responses, &backup);
    wait_for_role(dir, "backup", Role::Unprotected);
    let third = start_synced_backup(dir, "backup", "third", &flags);
    client.assert_increments(responses, &backup);
    backup.kill();
    client.assert_increments(responses, &third);
}

#[test]
fn connection_survives_two_failovers() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    check_two_failovers(temp.path(), &compile_guest_program(temp.path(), "counter"), &["7000"], 200, &[]);
}

#[test]
fn cpu_bound_server_survives_two_failovers() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    check_two_failovers(temp.path(), &compile_guest_program(temp.path(), "counter"), &["7000", "5000000"], 40, &[]);
}

#[test]
fn server_beside_a_busy_loop_survives_two_failovers() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    check_two_failovers(temp.path(), &compile_text(temp.path(), "beside", COUNTER_WITH_BUSY_LOOP), &["7000"], 30, &[]);
}

#[test]
fn server_beside_a_busy_loop_survives_two_failovers_with_checkpoints() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let flags = ["--strategy", "checkpoint", "--checkpoint-interval", "10ms"];
    check_two_failovers(
        temp.path(),
        &compile_text(temp.path(), "beside", COUNTER_WITH_BUSY_LOOP),
        &["7000"],
        30,
        &flags,
    );
}

pub fn compile_with_libc(dir: &Path, name: &str, text: &str) -> PathBuf {
    let source = dir.join(format!("{name}.c"));
    let program = dir.join(name);
    std::fs::write(&source, text).expect("write the program");
    let status = Command::new("cc").arg("-o").arg(&program).arg(source).status().expect("run cc");
    assert!(status.success(), "cannot compile {name}");
    program
}

/// Prints a random number of the host's CPU. The instruction is written after its page has run, so it does not trap.
pub const UNTRAPPED_RDRAND: &str = r#"
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>
int main(void) {
    char *code = mmap(0, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    code[0] = 0xc3;
    ((void (*)(void))code)();
    static volatile int scrambled[] = {~0x48, ~0x0f, ~0xc7, ~0xf0, ~0xc3};
    for (int i = 0; i < 5; i++) code[i] = ~scrambled[i];
    long value = ((long (*)(void))code)();
    return write(1, &value, sizeof value) < 0 || pause();
}"#;

#[test]
fn backup_with_different_output_leaves() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let flags = strings(&["--", &compile_with_libc(dir, "random", UNTRAPPED_RDRAND).display().to_string()]);
    let (mut backup, listen) = HostConfig::default().start_backup(dir, "backup", &flags);
    let _primary = HostConfig::default().start_primary(dir, &listen, &flags);
    assert_eq!(backup.wait(TIMEOUT).expect("the backup exits").code(), Some(71), "{}", backup.log());
    assert!(backup.log().contains("output 1 (console output of 8 bytes, after thread 1 `random`"), "{}", backup.log());
    wait_for_role(dir, "vm", Role::Unprotected);
}

#[test]
fn replay_with_different_output_fails() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let log = path_in(temp.path(), "recording");
    let program = compile_with_libc(dir, "random", UNTRAPPED_RDRAND).display().to_string();
    let console = format!("--console=file={}", path_in(dir, "console"));
    let args = strings(&["run", "--record", &log, &console, "--", &program]);
    let mut recorder = spawn(dir, "recorder", &[], &args);
    eventually("the program has written", || dir.join("console").metadata().ok().filter(|file| file.len() > 0));
    recorder.signal(Signal::TERM);
    recorder.wait(TIMEOUT).expect("the recorder exits");
    let (status, output) = pollux(dir, &["debug", "replay", "--quiet", &log]);
    assert!(status == Some(71) && output.contains("output 1 (console output of 8 bytes"), "{output}");
}

/// Answers each byte on port 7000 with the wall clock, as a `struct timespec`. It has no timers.
const CLOCK_SERVER: &str = r#"
#include <netinet/in.h>
#include <time.h>
#include <unistd.h>
int main(void) {
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (void *)&(struct sockaddr_in){AF_INET, htons(7000)}, 16) || listen(listener, 8)) return 1;
    for (struct timespec now;;)
        for (int fd = accept(listener, 0, 0); read(fd, &now, 1) == 1;)
            if (clock_gettime(CLOCK_REALTIME, &now) || write(fd, &now, sizeof now) < 0) break;
}"#;

#[test]
fn wall_clock_follows_the_host_across_a_failover() {
    use std::io::{Read, Write};
    const TOLERANCE: Duration = Duration::from_millis(50);
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let switch = Switch::start(dir, &["7000"]);
    let flags =
        strings(&["--net", "cluster", "--", &compile_with_libc(dir, "clock", CLOCK_SERVER).display().to_string()]);
    let (_backup, listen) = HostConfig::default().start_backup(dir, "backup", &flags);
    let mut primary = HostConfig::default().start_primary(dir, &listen, &flags);
    wait_paired(dir);
    let check_clock = |mut stream: &std::net::TcpStream| -> std::io::Result<()> {
        let host_clock = || std::time::UNIX_EPOCH.elapsed().expect("the year is after 1970");
        let before = host_clock();
        let mut reply = [0; 16];
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"?").and_then(|()| stream.read_exact(&mut reply))?;
        let fields = u128::from_le_bytes(reply);
        let guest = Duration::new(fields as u64, (fields >> 64) as u32);
        let after = host_clock();
        assert!((before - TOLERANCE..after + TOLERANCE).contains(&guest), "{guest:?} is not in {before:?}..{after:?}");
        Ok(())
    };
    let connect =
        || std::net::TcpStream::connect(switch.published[0]).ok().filter(|stream| check_clock(stream).is_ok());
    let stream = eventually("the program responds", connect);
    // An idle guest logs no time, so the backup must get it from its own host.
    std::thread::sleep(Duration::from_secs(1));
    primary.kill();
    wait_for_role(dir, "backup", Role::Unprotected);
    check_clock(&stream).expect("the connection survives");
}

/// Preloaded into a replica, it adds the seconds in the file `$CLOCK_OFFSET` to the host's wall clock.
const WRONG_CLOCK: &str = r#"
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
static int fd;
__attribute__((constructor)) static void start(void) { fd = open(getenv("CLOCK_OFFSET"), O_RDONLY | O_CLOEXEC); }
int clock_gettime(clockid_t id, struct timespec *now) {
    long offset = 0, result = syscall(SYS_clock_gettime, id, now);
    if (id == CLOCK_REALTIME && pread(fd, &offset, sizeof offset, 0) > 0) now->tv_sec += offset;
    return result;
}"#;

/// Responds with the seconds of the wall clock, of the monotonic clock, and of a relative timer of one hour.
const CLOCKS_SERVER: &str = r#"
#include <netinet/in.h>
#include <sys/timerfd.h>
#include <unistd.h>
int main(void) {
    int listener = socket(AF_INET, SOCK_STREAM, 0), timer = timerfd_create(CLOCK_REALTIME, 0);
    struct itimerspec left = {{0}, {3600}};
    timerfd_settime(timer, 0, &left, 0);
    if (bind(listener, (void *)&(struct sockaddr_in){AF_INET, htons(7000)}, 16) || listen(listener, 8)) return 1;
    for (struct timespec wall, uptime;;)
        for (int fd = accept(listener, 0, 0); read(fd, &wall, 1) == 1;) {
            clock_gettime(CLOCK_REALTIME, &wall), clock_gettime(CLOCK_MONOTONIC, &uptime), timerfd_gettime(timer, &left);
            if (write(fd, (long[]){wall.tv_sec, uptime.tv_sec, left.it_value.tv_sec}, 24) < 0) break;
        }
}"#;

#[test]
fn wall_clock_recovers_from_a_host_whose_clock_was_wrong() {
    use std::io::{Read, Write};
    use std::os::unix::fs::FileExt;
    const YEAR_S: i64 = 365 * 86_400;
    for strategy in ["lockstep", "checkpoint"] {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let dir = temp.path();
        std::fs::write(dir.join("wrong.c"), WRONG_CLOCK).unwrap();
        let status =
            Command::new("cc").args(["-shared", "-fPIC", "wrong.c", "-o", "wrong.so"]).current_dir(dir).status();
        assert!(status.expect("run cc").success());
        let offset_file = std::fs::File::create(dir.join("offset")).unwrap();
        let set_offset = |seconds: i64| offset_file.write_all_at(&seconds.to_le_bytes(), 0).unwrap();
        let variables = [("LD_PRELOAD", "wrong.so"), ("CLOCK_OFFSET", "offset")];
        let [preload, offset] = variables.map(|(name, file)| format!("{name}={}", dir.join(file).display()));
        let wrong_host = HostConfig::with_wrapper(strings(&["env", &preload, &offset]));

        set_offset(YEAR_S);
        let switch = Switch::start(dir, &["7000"]);
        let program = compile_with_libc(dir, "clock", CLOCKS_SERVER).display().to_string();
        let flags = strings(&["--net", "cluster", "--strategy", strategy, "--", &program]);
        let (_backup, listen) = HostConfig::default().start_backup(dir, "backup", &flags);
        let mut primary = wrong_host.start_primary(dir, &listen, &flags);
        wait_for_role(dir, "backup", Role::Backup);
        let read_clocks = |mut stream: &std::net::TcpStream| {
            let mut reply = [[0; 8]; 3];
            stream.set_read_timeout(Some(TIMEOUT)).ok()?;
            stream.write_all(b"?").and_then(|()| stream.read_exact(reply.as_flattened_mut())).ok()?;
            Some(reply.map(i64::from_le_bytes))
        };
        let connect = || std::net::TcpStream::connect(switch.published[0]).ok().filter(|it| read_clocks(it).is_some());
        let stream = eventually("the program responds", connect);
        let mut last_uptime = 0;
        let mut wait_for_offset = |seconds: i64| {
            eventually("the guest's wall clock shows the host's time", || {
                let [wall, uptime, timer] = read_clocks(&stream).expect("the connection survives");
                assert!((last_uptime..600).contains(&uptime) && (3000..3600).contains(&timer), "{uptime} {timer}");
                last_uptime = uptime;
                let host = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64 + seconds;
                (wall.abs_diff(host) <= 1).then_some(())
            });
        };
        for seconds in [YEAR_S, 0, -YEAR_S, 10 * YEAR_S] {
            set_offset(seconds);
            wait_for_offset(seconds);
        }
        primary.kill();
        wait_for_role(dir, "backup", Role::Unprotected);
        wait_for_offset(0);
    }
}
