//! `pollux image check`: what a program needs of the native machine, as far as its files show.
//!
//! It looks at the program and at the libraries that it names: whether all are there and for this machine, and which
//! functions they import that mean something else here than on Linux, or nothing. What a program loads later, and system
//! calls without a function of the C library, only a run shows.

use anyhow::{Context, Result, bail, ensure};
use object::read::elf::{ElfFile64, FileHeader, ProgramHeader};
use object::{Endianness, NameOrOrdinal, Object, elf};
use pollux_api::Spec;
use pollux_api::spec::Machine;
use pollux_image::Tree;
use pollux_libos::Setup;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;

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

/// The result of a check.
#[derive(Default, Debug, Serialize)]
pub struct Report {
    /// The program, then the interpreters that run it.
    pub files: Vec<String>,
    pub libraries: BTreeSet<String>,
    /// What prevents the program from starting.
    pub missing: Vec<String>,
    /// Differences from Linux that may matter, each with the files that use the feature.
    pub notes: BTreeMap<&'static str, BTreeSet<String>>,
}

struct Look<'a> {
    tree: Tree<Cursor<&'a [u8]>>,
    found: Report,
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
fn look(setup: &Setup) -> Result<Report> {
    let root: &[u8] = (*setup.root).as_ref();
    let mut look = Look { tree: Tree::default(), found: Report::default() };
    look.tree.add_layer(Cursor::new(root)).context("the root image cannot be read")?;
    let mut name = setup.args.first().context("there is no program")?.clone();
    for _ in 0..=SCRIPTS_MAX {
        let paths = candidates(&name, setup);
        let found = paths.iter().find_map(|path| Some((path, look.tree.real_path(path)?)));
        let Some((place, path)) = found else {
            let script = look.found.files.last().map(|script| format!(", and {script} names it"));
            let lack = format!("{} is not in the root image{}", text(&name), script.unwrap_or_default());
            look.found.missing.push(lack);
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
                self.found.missing.push(format!("{shown} {why}"));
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
                self.found.missing.push(format!("{} is not in the root image, and is needed", text(&name)));
                continue;
            };
            self.found.libraries.insert(text(&name));
            match self.file(&text(&name), &library) {
                Ok(more) => wanted.extend(more),
                Err(why) => self.found.missing.push(format!("/{path} {why}")),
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

/// Checks the program that a native workload would run. It opens no volume and no network.
pub fn check(spec: &Spec) -> Result<Report> {
    let Machine::Native(native) = &spec.machine else {
        bail!("cannot check {}: it is not a native workload", spec.name)
    };
    look(&super::native::setup(native, spec, &[])?)
}
