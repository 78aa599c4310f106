//! `pollux run --check`: static analysis of whether a program can run as a sandboxed process (native workload).
//!
//! It checks that the program and its libraries exist and are built for x86-64, and lists imported functions that are
//! unsupported or behave differently than on Linux. Libraries loaded at run time and direct syscalls can only be found
//! by running the program.

use anyhow::{Context, Result, bail, ensure};
use object::read::elf::{ElfFile64, FileHeader, ProgramHeader};
use object::{Endianness, NameOrOrdinal, Object, elf};
use pollux_api::Spec;
use pollux_api::spec::Machine;
use pollux_image::LayerTree;
use pollux_libos::container::{ContainerConfig, MountSource};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;

/// Larger programs and libraries are not analyzed.
const MAX_FILE_BYTES: u64 = 1 << 30;
/// Maximum nesting of `#!` interpreters, as on Linux.
const MAX_INTERPRETER_DEPTH: usize = 4;
const MAX_LIBRARIES: usize = 4096;
/// The ELF section that identifies a Go executable.
const GO_SECTION: &str = ".go.buildinfo";

/// Imported functions, and the compatibility note that each group triggers.
const IMPORT_NOTES: &[(&[&str], &str)] = &[
    (
        &["pthread_create", "thrd_create"],
        "threads: all share one core, and a CPU-bound thread is preempted only after a delay",
    ),
    (&["ptrace"], "ptrace: not supported, so debuggers cannot run in the machine"),
    (&["fanotify_init", "fanotify_mark"], "fanotify: not supported; inotify is available"),
    (
        &["unshare", "setns", "mount", "umount", "umount2", "pivot_root"],
        "namespaces and mounts: not supported; disable the program's own sandbox",
    ),
    (&["pthread_mutexattr_setprotocol"], "priority inheritance: such mutexes behave as plain mutexes"),
    (&["io_uring_queue_init", "io_uring_queue_init_params"], "io_uring: not supported; epoll is available"),
    (
        &["pcap_create", "pcap_open_live", "libusb_init", "cuInit"],
        "packet capture, host devices and GPUs: not available",
    ),
];

/// The result of a check.
#[derive(Default, Debug, Serialize)]
pub struct Report {
    /// The program, then the interpreters that run it.
    pub files: Vec<String>,
    pub libraries: BTreeSet<String>,
    /// Problems that prevent the program from starting.
    pub missing: Vec<String>,
    /// Differences from Linux that may matter, each with the files that use the feature.
    pub notes: BTreeMap<&'static str, BTreeSet<String>>,
}

struct Checker<'a> {
    tree: LayerTree<Cursor<&'a [u8]>>,
    report: Report,
}

fn lossy_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the paths at which a shell would search for the program.
fn search_paths(name: &[u8], config: &ContainerConfig) -> Vec<Vec<u8>> {
    if name.contains(&b'/') {
        return vec![if name.starts_with(b"/") {
            name.to_vec()
        } else {
            [&config.working_dir, &b"/"[..], name].concat()
        }];
    }
    let path = config.env.iter().find_map(|entry| entry.strip_prefix(b"PATH=")).unwrap_or_default();
    path.split(|&byte| byte == b':').map(|directory| [directory, b"/", name].concat()).collect()
}

/// Returns whether `path` lies in a bind of the container, and so is not in its root file system.
fn is_in_bind(path: &[u8], config: &ContainerConfig) -> bool {
    let mut binds =
        config.mounts.iter().filter(|mount| matches!(mount.source, MountSource::Archive(_) | MountSource::Copy(_)));
    binds.any(|bind| matches!(path.strip_prefix(&bind.target[..]), Some([] | [b'/', ..])))
}

/// Checks the first program of a container, whose root file system is `root`.
fn check_container(config: &ContainerConfig, root: &[u8]) -> Result<Report> {
    let mut checker = Checker { tree: LayerTree::default(), report: Report::default() };
    checker.tree.add_layer(Cursor::new(root)).context("cannot read the root image")?;
    let mut name = config.args.first().context("no program is specified")?.clone();
    for _ in 0..=MAX_INTERPRETER_DEPTH {
        let paths = search_paths(&name, config);
        if matches!(&paths[..], [path] if is_in_bind(path, config)) {
            checker.report.notes.entry("files of the host: not checked").or_default().insert(lossy_string(&name));
            return Ok(checker.report);
        }
        let found = paths.iter().find_map(|path| Some((path, checker.tree.real_path(path)?)));
        let Some((candidate, path)) = found else {
            let script = checker.report.files.last().map(|script| format!(" (interpreter of {script})"));
            let message = format!("{} is not in the root image{}", lossy_string(&name), script.unwrap_or_default());
            checker.report.missing.push(message);
            return Ok(checker.report);
        };
        let bytes = checker.tree.read(&path, MAX_FILE_BYTES).context("cannot read the program")?;
        let display_name = lossy_string(candidate);
        checker.report.files.push(display_name.clone());
        let Some(line) = bytes.strip_prefix(b"#!") else {
            checker.check_program(&display_name, &bytes)?;
            return Ok(checker.report);
        };
        let line = line.split(|&byte| byte == b'\n').next().unwrap_or_default().trim_ascii();
        let mut args = line.split(u8::is_ascii_whitespace);
        let interpreter = args.next().unwrap_or_default();
        let env_program = args.find(|arg| !arg.is_empty() && !arg.starts_with(b"-"));
        name = match env_program {
            Some(program) if interpreter.ends_with(b"/env") => program.to_vec(),
            _ => interpreter.to_vec(),
        };
    }
    bail!("cannot check {}: too many levels of interpreters", checker.report.files[0])
}

impl Checker<'_> {
    /// Checks an executable and, recursively, its libraries.
    fn check_program(&mut self, display_name: &str, bytes: &[u8]) -> Result<()> {
        let mut needed = match self.check_elf(display_name, bytes) {
            Ok(needed) => needed,
            Err(reason) => {
                self.report.missing.push(format!("{display_name} {reason}"));
                return Ok(());
            }
        };
        let mut visited = BTreeSet::new();
        while let Some(name) = needed.pop() {
            if !visited.insert(name.clone()) {
                continue;
            }
            ensure!(visited.len() <= MAX_LIBRARIES, "{display_name} needs more than {MAX_LIBRARIES} libraries");
            let found = self
                .tree
                .find(&name)
                .and_then(|path| Some((lossy_string(&path), self.tree.read(&path, MAX_FILE_BYTES)?)));
            let Some((path, library)) = found else {
                self.report.missing.push(format!("required library {} is not in the root image", lossy_string(&name)));
                continue;
            };
            self.report.libraries.insert(lossy_string(&name));
            match self.check_elf(&lossy_string(&name), &library) {
                Ok(dependencies) => needed.extend(dependencies),
                Err(reason) => self.report.missing.push(format!("/{path} {reason}")),
            }
        }
        Ok(())
    }

    /// Checks one ELF file, and returns the base names of its interpreter and libraries.
    fn check_elf(&mut self, display_name: &str, bytes: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        const NOT_EXECUTABLE: &str = "is not an x86-64 Linux executable";
        let file = ElfFile64::<Endianness>::parse(bytes).map_err(|_| NOT_EXECUTABLE.to_owned())?;
        let header = file.elf_header();
        let endian = file.endian();
        if header.e_machine(endian) != elf::EM_X86_64 {
            return Err(NOT_EXECUTABLE.into());
        }
        let parse_error = |error: object::read::Error| format!("is damaged: {error}");
        let mut needed = Vec::new();
        for segment in file.elf_program_headers() {
            let interpreter = segment.interpreter(endian, bytes).map_err(parse_error)?;
            needed.extend(interpreter.and_then(|path| path.rsplit(|&byte| byte == b'/').next()).map(<[u8]>::to_vec));
        }
        for library in file.import_libraries().map_err(parse_error)? {
            needed.push(library.map_err(parse_error)?.name().to_vec());
        }
        for import in file.imports().map_err(parse_error)? {
            let import = import.map_err(parse_error)?;
            let NameOrOrdinal::Name(name) = import.name() else { continue };
            for (names, note) in IMPORT_NOTES {
                if !import.is_weak() && names.iter().any(|symbol| symbol.as_bytes() == name) {
                    self.report.notes.entry(note).or_default().insert(display_name.to_owned());
                }
            }
        }
        if file.section_by_name(GO_SECTION).is_some() {
            let note = "goroutines: all share one core, and a CPU-bound goroutine is preempted only after \
                 a delay";
            self.report.notes.entry(note).or_default().insert(display_name.to_owned());
        }
        Ok(needed)
    }
}

/// Checks the programs that a native workload would run. It opens no volume and no network.
///
/// Fails if the workload is not native, if its root file system or configuration cannot be loaded, or if a program
/// cannot be read. A missing program is part of the report.
pub fn check(spec: &Spec) -> Result<Report> {
    let Machine::Native(native) = &spec.machine else {
        bail!("cannot check {}: it is not a native workload", spec.name)
    };
    let (config, image) = super::libos_config::libos_config(native, spec, &[])?;
    let mut total = Report::default();
    for container in &config.containers {
        let report = check_container(container, &(*image).as_ref()[container.root.clone()])?;
        let prefix = if container.name.is_empty() { String::new() } else { format!("{}: ", container.name) };
        total.files.extend(report.files);
        total.libraries.extend(report.libraries);
        total.missing.extend(report.missing.iter().map(|problem| format!("{prefix}{problem}")));
        for (note, files) in report.notes {
            total.notes.entry(note).or_default().extend(files);
        }
    }
    Ok(total)
}
