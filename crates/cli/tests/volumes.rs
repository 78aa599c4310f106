//! Volumes of programs, in real processes: what a program was told to be durable outlives its machine, either host, and both.

mod common;

use common::{POLLUX, Process, arbiter, eventually, spawn, status, strings};
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../guests/linux");
const PATIENCE: Duration = Duration::from_secs(60);

/// The program that counts (`guests/linux/counter.c`), and the words that run it: on the host's own CPU, if that can be.
fn counter(folder: &Path) -> Option<(Vec<String>, PathBuf)> {
    let source = Path::new(SOURCES).join("counter.c");
    let program = folder.join("counter");
    let flags = ["-O2", "-ffreestanding", "-nostdlib", "-static", "-fno-builtin", "-fno-stack-protector"];
    let more = ["-no-pie", "-fno-pie", "-fno-tree-loop-distribute-patterns", "-o"];
    let built = Command::new("cc").args(flags).args(more).arg(&program).arg(source).status();
    let is_made =
        cfg!(all(target_arch = "x86_64", target_os = "linux")) && built.is_ok_and(|status| status.success());
    if !is_made {
        println!("SKIPPED: no C compiler for x86-64 Linux, and so no native program");
    }
    is_made.then(|| (strings(&["run", "--native"]), program))
}

fn pollux(folder: &Path, words: &[&str]) -> Output {
    let output = Command::new(POLLUX).args(words).env("POLLUX_RUN_DIR", folder).output().expect("it starts");
    assert!(output.status.success(), "{words:?}: {output:?}");
    output
}

/// A client that counts along; after a break it goes on with whatever comes.
struct Client {
    stream: BufReader<TcpStream>,
    counted: u64,
}

impl Client {
    fn connect(service: SocketAddr) -> Self {
        eventually("the program answers", || {
            let stream = TcpStream::connect(service).ok()?;
            stream.set_read_timeout(Some(Duration::from_secs(20))).ok()?;
            let mut client = Self { stream: BufReader::new(stream), counted: 0 };
            client.counted = client.ask()?;
            Some(client)
        })
    }

    fn ask(&mut self) -> Option<u64> {
        let mut answer = String::new();
        self.stream.get_mut().write_all(b"more\n").ok()?;
        self.stream.read_line(&mut answer).ok()?;
        answer.trim().parse().ok()
    }

    fn count(&mut self, answers: u64, live: &Process) {
        for _ in 0..answers {
            self.counted += 1;
            assert_eq!(self.ask(), Some(self.counted), "{}", live.log());
        }
    }
}

/// A switch that leads to the program, an arbiter, and a pair with a volume on each host.
struct Place {
    keep: tempfile::TempDir,
    _switch: Process,
    service: SocketAddr,
    arbiter: String,
    net: Vec<String>,
    images: [String; 2],
}

impl Place {
    fn new() -> Self {
        let keep = tempfile::tempdir().expect("a folder");
        let folder = keep.path();
        let (address, bound) =
            (format!("unix:{}", folder.join("switch.sock").display()), folder.join("bound"));
        let mut words = strings(&["switch", "--listen", &address, "--forward", "tcp:127.0.0.1:0-:7000"]);
        words.extend(["--bound".into(), bound.display().to_string()]);
        let switch = spawn(folder, "switch", &[], &words);
        let service = eventually("the switch is bound", || {
            std::fs::read_to_string(&bound).ok()?.lines().next()?.parse().ok()
        });
        let images = ["a", "b"].map(|name| folder.join(name).display().to_string());
        images.iter().for_each(|image| drop(pollux(folder, &["disk", "create", image, "--size", "8M"])));
        let (arbiter, net) = (arbiter(folder), strings(&["--net", &format!("switch={address}")]));
        Self { _switch: switch, service, arbiter, net, images, keep }
    }

    fn backup(&self, name: &str, image: &str) -> (Process, String) {
        let folder = self.keep.path();
        let mut words = strings(&["backup", "--listen", "127.0.0.1:0", "--instance", name, "--disk", image]);
        words.extend(strings(&["--arbiter", &self.arbiter]));
        words.extend_from_slice(&self.net);
        let process = spawn(folder, name, &[], &words);
        let listen = eventually("the backup listens", || status(folder, name).ok()?.listen);
        (process, listen)
    }

    fn run(&self, name: &str, how: &(Vec<String>, PathBuf), image: &str, more: &[&str]) -> Process {
        let mut words = how.0.clone();
        words.extend(strings(&["--name", "vm", "--console", "none", "--arbiter", &self.arbiter]));
        words.extend(strings(&["--volume", &format!("{image}:/data")]));
        words.extend([&self.net[..], &strings(more)].concat());
        words.extend(strings(&["--", &how.1.display().to_string(), "7000", "0", "/data/count"]));
        spawn(self.keep.path(), name, &[], &words)
    }

    fn waits_until_protected(&self, by: &str) {
        eventually("the backup executes", || {
            status(self.keep.path(), by).ok().filter(|status| status.role == "backup" && status.icount > 0)
        });
    }
}

/// Either host dies, then both lose their power: every answer that a client has had is in what is left.
#[test]
fn what_a_native_program_has_acknowledged_outlives_both_of_its_hosts() {
    let place = Place::new();
    let Some(how) = counter(place.keep.path()) else { return };
    let [first, second] = &place.images;
    let (backup, listen) = place.backup("other", second);
    let primary = place.run("vm", &how, first, &["--backup", &listen]);
    let mut client = Client::connect(place.service);
    assert_eq!(client.counted, 1);
    place.waits_until_protected("other");
    client.count(200, &primary);
    primary.signal(Signal::KILL);
    client.count(200, &backup);
    backup.signal(Signal::KILL);
    drop((primary, backup));
    pollux(place.keep.path(), &["arbiter", "forget", "vm", "--arbiter", &place.arbiter]);
    let again = place.run("again", &how, second, &[]);
    let mut later = Client::connect(place.service);
    assert_eq!(later.counted, client.counted + 1, "{}", again.log());
    later.count(100, &again);
    let out = place.keep.path().join("out");
    pollux(place.keep.path(), &["disk", "cp", &format!("{second}:/count"), &out.display().to_string()]);
    let copied = std::fs::read(&out).expect("a number");
    assert_eq!(copied, later.counted.to_le_bytes(), "while the machine runs");
}

/// Counts along on a thread of its own, as long as it is left.
struct Counting {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<(Client, bool)>,
}

impl Counting {
    fn start(mut client: Client) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let seen = is_over.clone();
        let thread = std::thread::spawn(move || {
            let mut is_right = true;
            while is_right && !seen.load(Ordering::Relaxed) {
                client.counted += 1;
                is_right = client.ask() == Some(client.counted);
            }
            (client, is_right)
        });
        Self { is_over, thread }
    }

    fn end(self, live: &Process) -> Client {
        self.is_over.store(true, Ordering::Relaxed);
        let (client, is_right) = self.thread.join().expect("it does not panic");
        assert!(is_right, "answer {}\n{}", client.counted, live.log());
        client
    }
}

/// The machine is copied with requests that its disk has not answered, again and again, and each time goes on from the copy.
#[test]
fn a_volume_is_copied_while_a_program_writes_to_it_and_has_all_that_was_acknowledged() {
    let place = Place::new();
    let folder = place.keep.path();
    let Some(how) = counter(folder) else { return };
    let mut live = place.run("vm", &how, &place.images[0], &[]);
    let mut counting = Counting::start(Client::connect(place.service));
    let (mut name, mut image) = ("vm".to_owned(), String::new());
    for round in 1..=4 {
        let next = format!("host{round}");
        image = folder.join(&next).display().to_string();
        pollux(folder, &["disk", "create", &image, "--size", "8M"]);
        let (backup, listen) = place.backup(&next, &image);
        pollux(folder, &["protect", &name, "--backup", &listen]);
        place.waits_until_protected(&next);
        live.signal(Signal::KILL);
        (live, name) = (backup, next);
        let mut client = counting.end(&live);
        // These come from the new host, which has replayed all that the old one did.
        client.count(20, &live);
        counting = Counting::start(client);
    }
    let client = counting.end(&live);
    live.signal(Signal::KILL);
    drop(live);
    pollux(folder, &["arbiter", "forget", "vm", "--arbiter", &place.arbiter]);
    let again = place.run("again", &how, &image, &[]);
    assert_eq!(Client::connect(place.service).counted, client.counted + 1, "{}", again.log());
}

#[test]
fn the_images_of_both_hosts_are_equal_after_an_orderly_end() {
    let place = Place::new();
    let Some(how) = counter(place.keep.path()) else { return };
    let (mut backup, listen) = place.backup("other", &place.images[1]);
    let mut primary = place.run("vm", &how, &place.images[0], &["--backup", &listen]);
    let mut client = Client::connect(place.service);
    place.waits_until_protected("other");
    client.count(100, &primary);
    let stop = Command::new(POLLUX).args(["stop", "vm"]).env("POLLUX_RUN_DIR", place.keep.path()).output();
    assert!(stop.expect("it starts").status.success(), "{}", primary.log());
    for process in [&mut primary, &mut backup] {
        assert!(process.wait(PATIENCE).is_some(), "{}", process.log());
    }
    let [first, second] = place.images.each_ref().map(|image| std::fs::read(image).expect("there"));
    assert!(first == second, "{}\n{}", primary.log(), backup.log());
}

#[test]
fn a_folder_of_the_hosts_is_copied_into_a_volume_at_first_use() {
    let keep = tempfile::tempdir().expect("a folder");
    let Some((words, program)) = counter(keep.path()) else { return };
    let folder = keep.path().join("data");
    std::fs::create_dir(&folder).expect("room");
    std::fs::write(folder.join("count"), 41u64.to_le_bytes()).expect("room");
    let volume = format!("{}:/data,size=1M", folder.display());
    let mut more = strings(&["--name", "vm", "--console", "none", "--volume", &volume]);
    more.extend(strings(&["--", &program.display().to_string(), "7000"]));
    let mut machine = spawn(keep.path(), "vm", &[], &[words, more].concat());
    eventually("the program runs", || status(keep.path(), "vm").ok().filter(|status| status.icount > 0));
    machine.signal(Signal::INT);
    assert!(machine.wait(PATIENCE).is_some(), "{}", machine.log());
    let image = format!("{}.volume", folder.display());
    let listed = pollux(keep.path(), &["disk", "ls", &image]);
    let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
    assert!(listed.starts_with("-rw") && listed.trim_end().ends_with(" 8 count"), "{listed}");
}
