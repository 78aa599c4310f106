//! Programs without a kernel, on the host's own CPU (`pollux run --native`): they are
//! recorded, replayed and protected as VMs are, in real processes, and their connections outlive their hosts.

mod common;

use common::{POLLUX, Process, arbiter, eventually, spawn, status, strings};
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../guests/linux");
/// As long as a busy host may need for a test's program.
const PATIENCE: Duration = Duration::from_secs(120);

/// A program of `guests/linux`. `None`: this host cannot make one.
fn guest_program(folder: &Path, name: &str) -> Option<PathBuf> {
    let source = Path::new(SOURCES).join(name);
    compile(folder, name, &source.with_extension("c"))
}

/// A program made of any source. `None`: this host cannot make one.
fn compile(folder: &Path, name: &str, source: &Path) -> Option<PathBuf> {
    let program = folder.join(name);
    let flags = ["-O2", "-ffreestanding", "-nostdlib", "-static", "-fno-builtin", "-fno-stack-protector"];
    let more = ["-no-pie", "-fno-pie", "-fno-tree-loop-distribute-patterns", "-o"];
    let mut cc = Command::new("cc");
    let built = cc.args(flags).arg("-I").arg(SOURCES).args(more).arg(&program).arg(source).status();
    let is_made =
        cfg!(all(target_arch = "x86_64", target_os = "linux")) && built.is_ok_and(|status| status.success());
    if !is_made {
        println!("SKIPPED: no C compiler for x86-64 Linux, and so no native program");
    }
    is_made.then_some(program)
}

/// The words that start a program in a machine; `log`: and record it.
fn command_line(log: Option<&Path>, more: &[String], program: &Path, args: &[&str]) -> Vec<String> {
    let log = log.map(|log| log.display().to_string());
    let mut words = strings(&[if log.is_some() { "record" } else { "run" }, "--native"]);
    words.extend(log.into_iter().flat_map(|log| ["--log".into(), log]));
    words.extend_from_slice(more);
    words.extend([["--"].map(String::from).to_vec(), vec![program.display().to_string()]].concat());
    words.extend(strings(args));
    words
}

/// `--name` and a console that is a file of that name.
fn named(folder: &Path, name: &str) -> Vec<String> {
    let console = format!("file={}", folder.join(format!("{name}.console")).display());
    strings(&["--name", name, "--console", &console])
}

/// The last line of a console: what the random calls came to.
fn sum(folder: &Path, name: &str) -> Option<String> {
    let said = std::fs::read_to_string(folder.join(format!("{name}.console"))).ok()?;
    said.lines().rfind(|line| line.starts_with("all ")).map(str::to_owned)
}

/// A host that waits for a machine, and where.
fn backup(folder: &Path, name: &str, arbiter: &str, more: &[String]) -> (Process, String) {
    let mut args = strings(&["backup", "--listen", "127.0.0.1:0", "--instance", name, "--arbiter", arbiter]);
    args.extend(named(folder, name).split_off(2));
    args.extend_from_slice(more);
    let process = spawn(folder, name, &[], &args);
    let listen = eventually("the backup listens", || status(folder, name).ok()?.listen);
    (process, listen)
}

#[test]
fn a_native_program_is_replayed_from_its_recording() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let Some(program) = guest_program(folder, "calls") else { return };
    let log = folder.join("rec");
    let words = command_line(Some(&log), &named(folder, "recorded"), &program, &["3", "2000", "2000"]);
    let mut recorded = spawn(folder, "recorded", &[], &words);
    let status = recorded.wait(PATIENCE).expect("it ends");
    assert!(status.success(), "{}", recorded.log());
    let said = sum(folder, "recorded").expect("it says what all came to");
    let mut replayed = spawn(folder, "replayed", &[], &strings(&["replay", &log.display().to_string()]));
    assert!(replayed.wait(PATIENCE).expect("it ends").success(), "{}", replayed.log());
    assert!(replayed.log().contains(&said), "{}", replayed.log());
}

/// What a replay comes to, and at which step: all of a recording, or from a snapshot on.
fn replayed(folder: &Path, more: &[&str]) -> (String, u64) {
    let log = folder.join("rec").display().to_string();
    let output = Command::new(POLLUX).args(["replay", &log, "--quiet", "--json"]).args(more).output();
    let output = output.expect("it starts");
    assert!(output.status.success(), "{more:?}: {output:?}");
    let said: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    (said["state"].to_string(), said["icount"].as_u64().expect("a number"))
}

/// A recording is the judge: whatever a snapshot forgets makes the machine that is made of it another one, which its digests and
/// its end show.
fn moves_amid_its_work(folder: &Path) {
    let whole = replayed(folder, &[]);
    for part in [1, 2, 3] {
        let (until, snapshot) = (whole.1 * part / 4, folder.join("snapshot").display().to_string());
        let (_, at) = replayed(folder, &["--until", &until.to_string(), "--snapshot", &snapshot]);
        assert_eq!(at, until, "it stops where it was told to, whether something came in there or not");
        assert_eq!(replayed(folder, &["--from", &snapshot]), whole, "from step {at}");
        // Of a machine that comes from a snapshot itself.
        let later = (whole.1 * (part + 1) / 5).max(at + 1).to_string();
        let second = folder.join("second").display().to_string();
        replayed(folder, &["--from", &snapshot, "--until", &later, "--snapshot", &second]);
        assert_eq!(replayed(folder, &["--from", &second]), whole, "from step {later}, by way of {at}");
        std::fs::remove_file(snapshot).and_then(|()| std::fs::remove_file(second)).expect("they are there");
    }
}

#[test]
fn a_native_machine_goes_on_from_a_snapshot_of_any_instant() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let Some(program) = guest_program(folder, "calls") else { return };
    let words =
        command_line(Some(&folder.join("rec")), &named(folder, "vm"), &program, &["7", "3000", "3000"]);
    let mut recorded = spawn(folder, "vm", &[], &words);
    assert!(recorded.wait(PATIENCE).expect("it ends").success(), "{}", recorded.log());
    moves_amid_its_work(folder);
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
door = socket.create_server(("127.0.0.1", 0))
def serve():
    client, _ = door.accept()
    while said := client.recv(100):
        client.sendall(said.upper())
threads = [threading.Thread(target=work, args=(i,)) for i in range(4)] + [threading.Thread(target=serve)]
for thread in threads: thread.start()
with socket.create_connection(door.getsockname()) as client:
    for i in range(20):
        client.sendall(b"%d" % i + b"a")
        assert client.recv(100) == b"%d" % i + b"A"
for thread in threads: thread.join()
print(sum(page[:1 << 14]), shell.communicate()[0])
"#;

/// An archive of this host's Python and shell, with the libraries that they want. `None`: it has not got them.
fn python_root(folder: &Path) -> Option<PathBuf> {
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
    let root = folder.join("root.tar");
    let leave = ["__pycache__", "*/test", "*/tests", "*.a", "*/config-*", "*/idlelib", "*/dist-packages"];
    let mut tar = Command::new("tar");
    tar.args(["-C", "/", "-chf"]).arg(&root).args(leave.iter().map(|name| format!("--exclude={name}")));
    let packed = tar.args(files.iter().map(|file| file.trim_start_matches('/'))).status();
    packed.is_ok_and(|status| status.success()).then_some(root)
}

#[test]
fn a_snapshot_has_threads_processes_connections_timers_and_mapped_files() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let root = python_root(folder).filter(|_| cfg!(all(target_arch = "x86_64", target_os = "linux")));
    let Some(root) = root else { return println!("SKIPPED: this host has no Python to try") };
    let mut more = named(folder, "vm");
    more.extend(strings(&["--root", &root.display().to_string()]));
    let words = command_line(Some(&folder.join("rec")), &more, Path::new("/usr/bin/python3"), &["-c", BUSY]);
    let mut recorded = spawn(folder, "vm", &[], &words);
    assert!(recorded.wait(PATIENCE).expect("it ends").success(), "{}", recorded.log());
    let said = std::fs::read_to_string(folder.join("vm.console")).expect("a console");
    assert_eq!(said.trim(), "760 b'783\\n'", "{}", recorded.log());
    moves_amid_its_work(folder);
}

/// A number of the environment's.
fn asked(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |number| number.parse().expect("a number"))
}

#[test]
fn a_native_program_is_answered_as_this_hosts_kernel_answers_it() {
    let keep = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
    let root = keep.path().join("root");
    std::fs::create_dir_all(root.join("above/work")).expect("a folder");
    let Some(program) = guest_program(&root, "calls") else { return };
    let (wanted, kinds) = (asked("POLLUX_CALLS", 10_000), asked("POLLUX_CALL_KINDS", 31).to_string());
    let (mut seed, mut equal, mut different) = (0, 0, Vec::new());
    while equal < wanted && different.len() < 20 {
        seed += 1;
        let own = tempfile::tempdir_in(keep.path()).expect("a folder");
        // Programs go up from their folder, too.
        let (folder, work) = (own.path(), own.path().join("above/work"));
        std::fs::create_dir_all(&work).expect("a folder");
        let args = [&seed.to_string(), "5000", "0", &kinds];
        let there = Command::new(&program).args(args).current_dir(work).output().expect("it runs");
        let mut more = named(folder, "here");
        more.extend(strings(&["--root", &root.display().to_string(), "--workdir", "/above/work"]));
        let mut here = spawn(folder, "here", &[], &command_line(None, &more, Path::new("/calls"), &args));
        assert!(here.wait(PATIENCE).expect("it ends").success(), "{}", here.log());
        let (there, here) = (there.stdout, std::fs::read(folder.join("here.console")).expect("a console"));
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
fn a_soak_of_threads_signals_and_pipes_is_replayed_with_equal_digests() {
    let keep = tempfile::tempdir().expect("a folder");
    let (folder, calls) = (keep.path(), asked("POLLUX_SOAK", 200_000));
    let Some(program) = guest_program(folder, "soak") else { return };
    let (log, every) = (folder.join("rec"), calls.isqrt() * 3);
    let more = [named(folder, "vm"), strings(&["--digest-steps", &every.to_string()])].concat();
    let words = command_line(Some(&log), &more, &program, &[&calls.to_string()]);
    let mut recorded = spawn(folder, "vm", &[], &words);
    let patience = PATIENCE + Duration::from_micros(10 * calls);
    assert!(recorded.wait(patience).expect("it ends").success(), "{}", recorded.log());
    let (code, said) = common::pollux(folder, &["replay", "--json", &log.display().to_string()]);
    println!("{said}");
    assert_eq!((code, said.lines().next()), (Some(0), sum(folder, "vm").as_deref()));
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

/// `counter`, and beside it somebody who computes for ever.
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

fn compiled(folder: &Path, name: &str, text: &str) -> Option<PathBuf> {
    let source = folder.join(name).with_extension("c");
    std::fs::write(&source, text).expect("room");
    compile(folder, name, &source)
}

#[test]
fn a_thread_that_computes_keeps_nobody_waiting_and_is_replayed() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let Some(program) = compiled(folder, "spins", SPINS) else { return };
    let words = command_line(Some(&folder.join("rec")), &named(folder, "vm"), &program, &[]);
    let mut machine = spawn(folder, "vm", &[], &words);
    let status = machine.wait(PATIENCE).expect("it ends");
    assert_eq!(status.code(), Some(5), "{}", machine.log());
    assert_eq!(replayed(folder, &[]), replayed(folder, &[]));
}

#[test]
fn a_thread_that_computes_ends_its_epoch() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let Some(program) = compiled(folder, "spins", SPINS) else { return };
    let more = [named(folder, "vm"), strings(&["--strategy", "epoch"])].concat();
    let mut machine = spawn(folder, "vm", &[], &command_line(None, &more, &program, &[]));
    assert_eq!(machine.wait(PATIENCE).expect("it ends").code(), Some(5), "{}", machine.log());
}

/// A client that counts along (`guests/linux/counter.c`), with one connection.
struct Client {
    stream: BufReader<TcpStream>,
    counted: u64,
}

impl Client {
    fn connect(service: SocketAddr) -> Self {
        // Who comes before the machine has an address is turned away.
        let counted = eventually("the program answers", || {
            let stream = TcpStream::connect(service).ok()?;
            stream.set_read_timeout(Some(Duration::from_secs(20))).ok()?;
            let mut client = Self { stream: BufReader::new(stream), counted: 0 };
            client.count().then_some(client)
        });
        assert_eq!(counted.counted, 1);
        counted
    }

    /// Whether the next answer is the right one.
    fn count(&mut self) -> bool {
        self.ask(b"more\n")
    }

    /// The same with a question of which the program has read the first half, and waits for the other.
    fn count_by_halves(&mut self) -> bool {
        let begun = self.stream.get_mut().write_all(b"mo");
        std::thread::sleep(Duration::from_millis(30));
        begun.is_ok() && self.ask(b"re\n")
    }

    fn ask(&mut self, words: &[u8]) -> bool {
        let mut answer = String::new();
        let asked = self.stream.get_mut().write_all(words);
        let is_answered = asked.and_then(|()| self.stream.read_line(&mut answer)).is_ok();
        self.counted += 1;
        is_answered && answer == format!("{}\n", self.counted)
    }
}

/// `args`: the program's; `answers`: how many are counted before and after each death.
fn outlives_its_hosts(args: &[&str], answers: u64) {
    let keep = tempfile::tempdir().expect("a folder");
    if let Some(program) = guest_program(keep.path(), "counter") {
        program_outlives_its_hosts(keep.path(), &program, args, answers);
    }
}

fn program_outlives_its_hosts(folder: &Path, program: &Path, args: &[&str], answers: u64) {
    let (address, bound) = (format!("unix:{}", folder.join("switch.sock").display()), folder.join("bound"));
    let forward =
        ["--forward", "tcp:127.0.0.1:0-:7000", "--bound", &bound.display().to_string()].map(String::from);
    let words = [strings(&["switch", "--listen", &address]), forward.to_vec()].concat();
    let _switch = spawn(folder, "switch", &[], &words);
    let service = eventually("the switch is bound", || {
        std::fs::read_to_string(&bound).ok()?.lines().next()?.parse().ok()
    });
    let arbiter = arbiter(folder);
    let net = strings(&["--net", &format!("switch={address}")]);
    let (first, listen) = backup(folder, "host1", &arbiter, &net);
    let mut more = [named(folder, "vm"), net.clone()].concat();
    more.extend(strings(&["--arbiter", &arbiter, "--backup", &listen]));
    let primary = spawn(folder, "vm", &[], &command_line(None, &more, program, args));
    let mut client = Client::connect(service);
    let (code, said) = common::pollux(folder, &["strategy", "vm", "checkpoint"]);
    assert!(code != Some(0) && said.contains("for VMs with a kernel"), "{said}");
    let mut live = primary;
    for _ in 0..5 {
        assert!(client.count_by_halves(), "answer {}\n{}", client.counted, live.log());
    }
    let mut next = Some(first);
    for round in 1..=2 {
        let name = format!("host{round}");
        eventually("the backup executes", || {
            status(folder, &name).ok().filter(|s| s.role == "backup" && s.icount > 0)
        });
        for _ in 0..answers {
            assert!(client.count(), "round {round}, answer {}\n{}", client.counted, live.log());
        }
        live.signal(Signal::KILL);
        live = next.take().expect("a host that waits");
        for _ in 0..answers {
            assert!(client.count(), "round {round}, answer {}\n{}", client.counted, live.log());
        }
        if round == 1 {
            // The machine goes to a host that had never heard of it.
            let (process, listen) = backup(folder, "host2", &arbiter, &net);
            let words = ["protect", "host1", "--backup", &listen];
            let output = Command::new(POLLUX).args(words).env("POLLUX_RUN_DIR", folder).output();
            let output = output.expect("it starts");
            assert!(output.status.success(), "{output:?}\n{}\n{}", live.log(), process.log());
            next = Some(process);
        }
    }
}

#[test]
fn a_native_program_outlives_its_hosts_and_keeps_its_connection() {
    outlives_its_hosts(&["7000"], 200);
}

#[test]
fn a_native_program_that_computes_between_its_answers_outlives_its_hosts() {
    outlives_its_hosts(&["7000", "5000000"], 40);
}

#[test]
fn a_native_program_beside_a_thread_that_computes_for_ever_outlives_its_hosts() {
    let keep = tempfile::tempdir().expect("a folder");
    if let Some(program) = compiled(keep.path(), "beside", BESIDE) {
        program_outlives_its_hosts(keep.path(), &program, &["7000"], 30);
    }
}
