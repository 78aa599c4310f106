//! `pollux run --native --check`: what a program will need of the native machine, as far as its files tell.
//!
//! It looks at the program and at the libraries that it names: whether all are there and for this machine, and which
//! functions they import that mean something else here than on Linux, or nothing. What a program loads later, and system
//! calls without a function of the C library, only a run shows (`--try`).

use super::program;
use super::run::RunArgs;
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use object::read::elf::{ElfFile64, FileHeader, ProgramHeader};
use object::{Endianness, NameOrOrdinal, Object, elf};
use pollux_image::Tree;
use pollux_libos::Setup;
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use std::time::Duration;

/// A larger program or library is not looked at.
const FILE_MAX: u64 = 1 << 30;
/// Scripts that name scripts, at most, as on Linux.
const SCRIPTS_MAX: usize = 4;
/// Libraries of one program, at most.
const LIBRARIES_MAX: usize = 4096;
/// The section that the Go compiler leaves in what it makes.
const GO: &str = ".go.buildinfo";

/// What importing one of these functions says about a program.
const HINTS: &[(&[&str], &str)] = &[
    (
        &["pthread_create", "thrd_create"],
        "threads: they take turns on one core; one that computes lets the others in some time",
    ),
    (
        &["ptrace", "process_vm_readv", "process_vm_writev"],
        "looking into other processes: refused, so no debugger runs in the machine",
    ),
    (&["fanotify_init", "fanotify_mark"], "news of changed files by fanotify: refused; inotify is there"),
    (
        &["msgget", "msgsnd", "mq_open"],
        "message queues of System V or POSIX: refused; shared memory and semaphores are there",
    ),
    (
        &["unshare", "setns", "mount", "umount", "umount2", "pivot_root"],
        "other namespaces or mounts: refused; start it without its own sandbox",
    ),
    (
        &["setxattr", "lsetxattr", "fsetxattr"],
        "extended attributes: refused, as by a file system without them",
    ),
    (&["pthread_mutexattr_setprotocol"], "priority inheritance: such locks are plain ones"),
    (&["io_uring_queue_init", "io_uring_queue_init_params"], "io_uring: refused; epoll is there"),
    (
        &["pcap_create", "pcap_open_live", "libusb_init", "cuInit"],
        "packets, devices or GPUs of the host: not there",
    ),
];

#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Programs without a kernel (--native)")]
pub struct CheckArgs {
    /// Only look at the program of --native, and say what it will need
    #[arg(long)]
    pub check: bool,
    /// With --check: run it, too, as it would be run without that, for so many seconds at most [default: 10]
    #[arg(long, requires = "check", value_name = "SECONDS", num_args = 0..=1, default_missing_value = "10",
        require_equals = true)]
    pub r#try: Option<u64>,
}

/// What is known of a program.
#[derive(Default, Debug)]
struct Found {
    /// The program and its interpreters, as they are found.
    files: Vec<String>,
    libraries: BTreeSet<String>,
    /// What the machine refuses to begin with.
    lacks: Vec<String>,
    /// What to know, and which files say so.
    notes: BTreeMap<&'static str, BTreeSet<String>>,
}

struct Look<'a> {
    tree: Tree<Cursor<&'a [u8]>>,
    found: Found,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Where a shell would find the program.
fn candidates(name: &[u8], setup: &Setup) -> Vec<Vec<u8>> {
    if name.contains(&b'/') {
        return vec![if name.starts_with(b"/") {
            name.to_vec()
        } else {
            [&setup.folder, &b"/"[..], name].concat()
        }];
    }
    let path = setup.env.iter().find_map(|entry| entry.strip_prefix(b"PATH=")).unwrap_or_default();
    path.split(|&byte| byte == b':').map(|folder| [folder, b"/", name].concat()).collect()
}

/// Looks at the program that `setup` begins with.
fn look(setup: &Setup) -> Result<Found> {
    let root: &[u8] = (*setup.root).as_ref();
    let mut look = Look { tree: Tree::default(), found: Found::default() };
    look.tree.add_layer(Cursor::new(root)).context("the root image cannot be read")?;
    let mut name = setup.args.first().context("there is no program")?.clone();
    for _ in 0..=SCRIPTS_MAX {
        let paths = candidates(&name, setup);
        let found = paths.iter().find_map(|path| Some((path, look.tree.real_path(path)?)));
        let Some((place, path)) = found else {
            let script = look.found.files.last().map(|script| format!(", and {script} names it"));
            let lack = format!("{} is not in the root image{}", text(&name), script.unwrap_or_default());
            look.found.lacks.push(lack);
            return Ok(look.found);
        };
        let bytes = look.tree.read(&path, FILE_MAX).context("the program cannot be read")?;
        let shown = text(place);
        look.found.files.push(shown.clone());
        let Some(line) = bytes.strip_prefix(b"#!") else {
            look.program(&shown, &bytes)?;
            return Ok(look.found);
        };
        let line = line.split(|&byte| byte == b'\n').next().unwrap_or_default().trim_ascii();
        let mut words = line.split(u8::is_ascii_whitespace);
        let interpreter = words.next().unwrap_or_default();
        let sought = words.find(|word| !word.is_empty() && !word.starts_with(b"-"));
        name = sought.filter(|_| interpreter.ends_with(b"/env")).unwrap_or(interpreter).to_vec();
    }
    bail!("{} names too many scripts, one after the other", look.found.files[0])
}

impl Look<'_> {
    /// A program, and all that it is linked with.
    fn program(&mut self, shown: &str, bytes: &[u8]) -> Result<()> {
        let mut wanted = match self.file(shown, bytes) {
            Ok(wanted) => wanted,
            Err(why) => {
                self.found.lacks.push(format!("{shown} {why}"));
                return Ok(());
            }
        };
        let mut looked_at = BTreeSet::new();
        while let Some(name) = wanted.pop() {
            if !looked_at.insert(name.clone()) {
                continue;
            }
            ensure!(looked_at.len() <= LIBRARIES_MAX, "{shown} names more than {LIBRARIES_MAX} libraries");
            let found =
                self.tree.find(&name).and_then(|path| Some((text(&path), self.tree.read(&path, FILE_MAX)?)));
            let Some((path, library)) = found else {
                self.found.lacks.push(format!("{} is not in the root image, and is needed", text(&name)));
                continue;
            };
            self.found.libraries.insert(text(&name));
            match self.file(&text(&name), &library) {
                Ok(more) => wanted.extend(more),
                Err(why) => self.found.lacks.push(format!("/{path} {why}")),
            }
        }
        Ok(())
    }

    /// One ELF file: which others it wants, by the last part of their names.
    fn file(&mut self, shown: &str, bytes: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        const NO_PROGRAM: &str = "is no program for x86-64 Linux";
        let file = ElfFile64::<Endianness>::parse(bytes).map_err(|_| NO_PROGRAM.to_owned())?;
        let (header, endian) = (file.elf_header(), file.endian());
        if header.e_machine(endian) != elf::EM_X86_64 {
            return Err(NO_PROGRAM.into());
        }
        let damaged = |error: object::read::Error| format!("is damaged: {error}");
        let mut wanted = Vec::new();
        for segment in file.elf_program_headers() {
            let interpreter = segment.interpreter(endian, bytes).map_err(damaged)?;
            wanted.extend(
                interpreter.and_then(|path| path.rsplit(|&byte| byte == b'/').next()).map(<[u8]>::to_vec),
            );
        }
        for library in file.import_libraries().map_err(damaged)? {
            wanted.push(library.map_err(damaged)?.name().to_vec());
        }
        for import in file.imports().map_err(damaged)? {
            let import = import.map_err(damaged)?;
            let NameOrOrdinal::Name(name) = import.name() else { continue };
            for (names, note) in HINTS {
                if !import.is_weak() && names.iter().any(|hint| hint.as_bytes() == name) {
                    self.found.notes.entry(note).or_default().insert(shown.to_owned());
                }
            }
        }
        if file.section_by_name(GO).is_some() {
            let note =
                "goroutines: they take turns on one core; one that computes lets the others in some time";
            self.found.notes.entry(note).or_default().insert(shown.to_owned());
        }
        Ok(wanted)
    }
}

/// Looks at the program that `args` would run, and says what it will need. Whether it can begin.
pub fn run(args: &RunArgs) -> Result<bool> {
    let mut flags = args.vm.clone().merged_with(args.file.as_deref())?;
    ensure!(
        args.native.is_meant(&flags)?,
        "--check is for programs: --native (`native = true` in a VM file)"
    );
    // Nothing is made or opened for a look.
    (flags.disk, flags.volume, flags.net, flags.publish) = Default::default();
    let vm = flags.resolve("check", |_| Ok(0))?;
    Ok(say(&look(&program::setup(&args.native.command, &vm)?)?, args.check.r#try.is_some()))
}

/// Ends this process's VM after a while, as somebody at the keyboard would.
pub fn stop_after(time: Duration) -> Result<()> {
    std::thread::Builder::new().name("trial".into()).spawn(move || {
        std::thread::sleep(time);
        let _ = rustix::process::kill_process(rustix::process::getpid(), Signal::INT);
    })?;
    Ok(())
}

/// Says what is known. Whether the program can begin.
fn say(found: &Found, is_tried: bool) -> bool {
    if let Some(program) = found.files.first() {
        let others: String = found.files[1..].iter().map(|name| format!(", run by {name}")).collect();
        println!("{program}{others}, with {} libraries", found.libraries.len());
    }
    for (note, files) in &found.notes {
        println!("  note     {note} ({})", files.iter().cloned().collect::<Vec<_>>().join(", "));
    }
    for lack in &found.lacks {
        println!("  missing  {lack}");
    }
    match found.lacks.is_empty() {
        true if is_tried => println!("It can begin, and is run now."),
        true => {
            println!("It can begin; --check --try runs it, and names what it asks for that is not there.")
        }
        false => println!(
            "It cannot begin. --root names a folder or archive with all that it needs; `pollux image build --native` makes one."
        ),
    }
    found.lacks.is_empty()
}
