//! Native workloads are recorded, replayed and protected as VMs are, and their connections outlive their hosts.

use crate::common::*;
use pollux_api::spec::{Strategy, StrategyKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The arguments that run a program, or that record it into `log`.
fn command_line(log: Option<&Path>, more: &[String], program: &Path, args: &[&str]) -> Vec<String> {
    let command = match log {
        Some(log) => strings(&["debug", "record", "--log", &log.display().to_string()]),
        None => strings(&["run"]),
    };
    [&command, more, &strings(&["--", &program.display().to_string()]), &strings(args)].concat()
}

/// `--name` and a console that is a file of that name.
fn named(dir: &Path, name: &str) -> Vec<String> {
    let console = format!("file={}", dir.join(format!("{name}.console")).display());
    strings(&["--name", name, "--console", &console])
}

/// The last line of a console: what the random calls came to.
fn sum(dir: &Path, name: &str) -> Option<String> {
    let said = std::fs::read_to_string(dir.join(format!("{name}.console"))).ok()?;
    said.lines().rfind(|line| line.starts_with("all ")).map(str::to_owned)
}

#[test]
fn a_native_program_is_replayed_from_its_recording() {
    let keep = tempfile::tempdir().expect("a directory");
    let dir = keep.path();
    let program = guest_program(dir, "calls");
    let log = dir.join("rec");
    let words = command_line(Some(&log), &named(dir, "recorded"), &program, &["3", "2000", "2000"]);
    let mut recorded = spawn(dir, "recorded", &[], &words);
    let status = recorded.wait(TIMEOUT).expect("it ends");
    assert!(status.success(), "{}", recorded.log());
    let said = sum(dir, "recorded").expect("it says what all came to");
    let mut replayed =
        spawn(dir, "replayed", &[], &strings(&["debug", "replay", &log.display().to_string()]));
    assert!(replayed.wait(TIMEOUT).expect("it ends").success(), "{}", replayed.log());
    assert!(replayed.log().contains(&said), "{}", replayed.log());
    let (_, error) = fail(dir, &["debug", "replay", &log.display().to_string(), "--engine", "interpreter"]);
    assert_eq!(error.code, ErrorCode::Unsupported, "{error}");
}

/// What a replay comes to, and at which step: all of a recording, or from a snapshot on.
fn replayed(dir: &Path, more: &[&str]) -> (String, u64) {
    let log = dir.join("rec").display().to_string();
    let output =
        Command::new(POLLUX).args(["debug", "replay", &log, "--quiet", "--json"]).args(more).output();
    let output = output.expect("it starts");
    assert!(output.status.success(), "{more:?}: {output:?}");
    let said: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    (said["state"].to_string(), said["icount"].as_u64().expect("a number"))
}

/// A recording is the judge: whatever a snapshot forgets makes the machine that is made of it another one, which its digests and
/// its end show.
fn moves_amid_its_work(dir: &Path) {
    let whole = replayed(dir, &[]);
    for part in [1, 2, 3] {
        let (until, snapshot) = (whole.1 * part / 4, dir.join("snapshot").display().to_string());
        let (_, at) = replayed(dir, &["--until", &until.to_string(), "--snapshot", &snapshot]);
        assert_eq!(at, until, "it stops where it was told to, whether something came in there or not");
        assert_eq!(replayed(dir, &["--from", &snapshot]), whole, "from step {at}");
        // Of a machine that comes from a snapshot itself.
        let later = (whole.1 * (part + 1) / 5).max(at + 1).to_string();
        let second = dir.join("second").display().to_string();
        replayed(dir, &["--from", &snapshot, "--until", &later, "--snapshot", &second]);
        assert_eq!(replayed(dir, &["--from", &second]), whole, "from step {later}, by way of {at}");
        std::fs::remove_file(snapshot).and_then(|()| std::fs::remove_file(second)).expect("they are there");
    }
}

#[test]
fn a_native_machine_goes_on_from_a_snapshot_of_any_instant() {
    let keep = tempfile::tempdir().expect("a directory");
    let dir = keep.path();
    let program = guest_program(dir, "calls");
    let words = command_line(Some(&dir.join("rec")), &named(dir, "vm"), &program, &["7", "3000", "3000"]);
    let mut recorded = spawn(dir, "vm", &[], &words);
    assert!(recorded.wait(TIMEOUT).expect("it ends").success(), "{}", recorded.log());
    moves_amid_its_work(dir);
}

/// Threads, timers, a connection, a mapped file, and a shell whose pipeline runs meanwhile.
const BUSY: &str = r#"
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

/// An archive of this host's Python and shell, with the libraries that they want. `None`: it has not got them.
fn python_root(dir: &Path) -> Option<PathBuf> {
    let ask = "import sys, sysconfig; print(sys.executable, sysconfig.get_path('stdlib'))";
    let said = Command::new("/usr/bin/python3").args(["-c", ask]).output().ok()?.stdout;
    let said = String::from_utf8(said).ok()?;
    let (python, library) = said.trim().split_once(' ')?;
    let programs =
        [python, "/bin/sh", "/usr/bin/seq", "/usr/bin/sort", "/usr/bin/tr", "/usr/bin/wc", "/usr/bin/sleep"];
    let linked = Command::new("ldd").args(programs).output().ok()?.stdout;
    let linked = String::from_utf8(linked).ok()?;
    let mut files: Vec<&str> =
        linked.split_whitespace().filter(|word| word.starts_with('/') && !word.ends_with(':')).collect();
    files.extend(programs.iter().chain([&library]));
    files.sort_unstable();
    files.dedup();
    let root = dir.join("root.tar");
    let leave = ["__pycache__", "*/test", "*/tests", "*.a", "*/config-*", "*/idlelib", "*/dist-packages"];
    let mut tar = Command::new("tar");
    tar.args(["-C", "/", "-chf"]).arg(&root).args(leave.iter().map(|name| format!("--exclude={name}")));
    let packed = tar.args(files.iter().map(|file| file.trim_start_matches('/'))).status();
    packed.is_ok_and(|status| status.success()).then_some(root)
}

#[test]
#[ignore = "needs Python"]
fn a_snapshot_has_threads_processes_connections_timers_and_mapped_files() {
    pollux_testing::require!("/usr/bin/python3");
    let keep = tempfile::tempdir().expect("a directory");
    let dir = keep.path();
    let root = python_root(dir).expect("cannot archive the host's Python");
    let mut more = named(dir, "vm");
    more.extend(strings(&["--rootfs", &root.display().to_string()]));
    let words = command_line(Some(&dir.join("rec")), &more, Path::new("/usr/bin/python3"), &["-c", BUSY]);
    let mut recorded = spawn(dir, "vm", &[], &words);
    assert!(recorded.wait(TIMEOUT).expect("it ends").success(), "{}", recorded.log());
    let said = std::fs::read_to_string(dir.join("vm.console")).expect("a console");
    assert_eq!(said.trim(), "760 b'783\\n'", "{}", recorded.log());
    moves_amid_its_work(dir);
}

/// A number of the environment's.
fn asked(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |number| number.parse().expect("a number"))
}

#[test]
fn a_native_program_is_answered_as_this_hosts_kernel_answers_it() {
    let keep = tempfile::tempdir_in("/dev/shm").expect("a directory in memory");
    let root = keep.path().join("root");
    std::fs::create_dir_all(root.join("above/work")).expect("a directory");
    let program = guest_program(&root, "calls");
    // Permission checks agree only if the same user runs both, and may use these directories in both.
    let user = format!("{}:{}", rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    for path in ["above", "above/work"] {
        std::fs::set_permissions(root.join(path), PermissionsExt::from_mode(0o777)).expect("it is ours");
    }
    let (wanted, kinds) = (asked("POLLUX_CALLS", 10_000), asked("POLLUX_CALL_KINDS", 31).to_string());
    let (mut seed, mut equal, mut different) = (0, 0, Vec::new());
    while equal < wanted && different.len() < 20 {
        seed += 1;
        let own = tempfile::tempdir_in(keep.path()).expect("a directory");
        // Programs go up from their directory, too.
        let (dir, work) = (own.path(), own.path().join("above/work"));
        std::fs::create_dir_all(&work).expect("a directory");
        for path in ["above", "above/work"] {
            std::fs::set_permissions(dir.join(path), PermissionsExt::from_mode(0o777)).expect("it is ours");
        }
        let args = [&seed.to_string(), "5000", "0", &kinds];
        let there = Command::new(&program).args(args).current_dir(work).output().expect("it runs");
        let mut more = named(dir, "here");
        more.extend(strings(&[
            "--rootfs",
            &root.display().to_string(),
            "--workdir",
            "/above/work",
            "--user",
            &user,
        ]));
        let mut here = spawn(dir, "here", &[], &command_line(None, &more, Path::new("/calls"), &args));
        assert!(here.wait(TIMEOUT).expect("it ends").success(), "{}", here.log());
        let (there, here) = (there.stdout, std::fs::read(dir.join("here.console")).expect("a console"));
        let [there, here] = [there, here].map(|said| String::from_utf8(said).expect("text"));
        let same = here.lines().zip(there.lines()).take_while(|(ours, kernels)| ours == kernels).count();
        equal += same as u64;
        if here != there {
            let [ours, kernels] = [&here, &there].map(|said| said.lines().nth(same).unwrap_or_default());
            different.push(format!("seed {seed}: the machine says {ours}, the kernel {kernels}"));
        }
    }
    println!("{equal} calls of {seed} programs are answered alike");
    assert!(different.is_empty(), "{}", different.join("\n"));
}

/// `POLLUX_SOAK` says how many calls.
#[test]
fn a_long_run_of_threads_signals_and_pipes_is_replayed_with_equal_digests() {
    let keep = tempfile::tempdir().expect("a directory");
    let (dir, calls) = (keep.path(), asked("POLLUX_SOAK", 200_000));
    let program = guest_program(dir, "soak");
    let (log, every) = (dir.join("rec"), calls.isqrt() * 3);
    let more = [named(dir, "vm"), strings(&["--digest-steps", &every.to_string()])].concat();
    let words = command_line(Some(&log), &more, &program, &[&calls.to_string()]);
    let mut recorded = spawn(dir, "vm", &[], &words);
    let timeout = TIMEOUT + Duration::from_micros(10 * calls);
    assert!(recorded.wait(timeout).expect("it ends").success(), "{}", recorded.log());
    let (code, said) = pollux(dir, &["debug", "replay", "--json", &log.display().to_string()]);
    println!("{said}");
    assert_eq!((code, said.lines().next()), (Some(0), sum(dir, "vm").as_deref()));
    let said: serde_json::Value = serde_json::from_str(said.lines().nth(1).expect("a result")).expect("JSON");
    assert!(said["icount"].as_u64() >= Some(calls) && said["digests_equal"].as_u64() >= Some(calls / every));
}

/// Its parent computes until its child, which sleeps in between, has counted to five in memory that they share.
const SPINS: &str = r#"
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

/// `counter`, and beside it a process that computes for ever.
const BESIDE: &str = r#"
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

fn compiled(dir: &Path, name: &str, text: &str) -> PathBuf {
    let source = dir.join(name).with_extension("c");
    std::fs::write(&source, text).expect("room");
    compile(dir, name, &source)
}

#[test]
fn a_thread_that_computes_keeps_no_other_waiting_and_is_replayed() {
    let keep = tempfile::tempdir().expect("a directory");
    let dir = keep.path();
    let program = compiled(dir, "spins", SPINS);
    let words = command_line(Some(&dir.join("rec")), &named(dir, "vm"), &program, &[]);
    let mut machine = spawn(dir, "vm", &[], &words);
    let status = machine.wait(TIMEOUT).expect("it ends");
    assert_eq!(status.code(), Some(5), "{}", machine.log());
    assert_eq!(replayed(dir, &[]), replayed(dir, &[]));
}

#[test]
fn a_thread_that_computes_ends_its_epoch() {
    let keep = tempfile::tempdir().expect("a directory");
    let dir = keep.path();
    let program = compiled(dir, "spins", SPINS);
    let more = [named(dir, "vm"), strings(&["--strategy", "epoch"])].concat();
    let mut machine = spawn(dir, "vm", &[], &command_line(None, &more, &program, &[]));
    assert_eq!(machine.wait(TIMEOUT).expect("it ends").code(), Some(5), "{}", machine.log());
}

/// Kills two primaries in turn, and checks `responses` responses on one connection before and after each kill.
fn outlives_its_hosts(dir: &Path, program: &Path, args: &[&str], responses: u64) {
    let switch = Switch::start(dir, &["7000"]);
    let flags = strings(&[&["--net", &switch.net, "--", &program.display().to_string()], args].concat());
    let (mut backup, listen) = Host::default().backup(dir, "backup", &flags);
    let mut primary = Host::default().primary(dir, &listen, &flags);
    wait_paired(dir);
    let mut client = Counter::connect(switch.published[0]);
    assert_eq!(client.counted, 1);
    let strategy = Strategy { kind: StrategyKind::Checkpoint, ..Strategy::default() };
    assert_eq!(refusal(dir, "vm", ReplicaRequest::SetStrategy { strategy }), ErrorCode::InvalidSpec);
    for _ in 0..5 {
        // The program reads the first half of a line, and waits for the rest.
        client.send(b"some ").expect("the connection is open");
        std::thread::sleep(ms(30));
        client.count(1, &primary);
    }
    client.count(responses, &primary);
    primary.kill();
    client.count(responses, &backup);
    wait_for_role(dir, "backup", Role::Solo);
    let third = protect(dir, "backup", "third", &flags);
    client.count(responses, &backup);
    backup.kill();
    client.count(responses, &third);
}

#[test]
fn a_native_program_outlives_its_hosts_and_keeps_its_connection() {
    let keep = tempfile::tempdir().expect("a directory");
    outlives_its_hosts(keep.path(), &guest_program(keep.path(), "counter"), &["7000"], 200);
}

#[test]
fn a_native_program_that_computes_between_its_answers_outlives_its_hosts() {
    let keep = tempfile::tempdir().expect("a directory");
    outlives_its_hosts(keep.path(), &guest_program(keep.path(), "counter"), &["7000", "5000000"], 40);
}

#[test]
fn a_native_program_beside_a_thread_that_computes_for_ever_outlives_its_hosts() {
    let keep = tempfile::tempdir().expect("a directory");
    outlives_its_hosts(keep.path(), &compiled(keep.path(), "beside", BESIDE), &["7000"], 30);
}
