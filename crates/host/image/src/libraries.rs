//! Finds the interpreter and the shared libraries of an x86-64 program without running anything.
//!
//! Invariant: only x86-64 ELF files are returned, because a malicious program could list any host file as a library.
//!
//! Source: the search order of ld.so(8).

use object::elf::{self, FileHeader64};
use object::read::elf::{Dyn, FileHeader, ProgramHeader};
use object::{LittleEndian as LE, ReadCache, ReadRef};
use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Where the dynamic linker looks last, on multiarch systems and on others.
const DEFAULT_DIRECTORIES: [&str; 6] =
    ["/lib/x86_64-linux-gnu", "/usr/lib/x86_64-linux-gnu", "/lib64", "/usr/lib64", "/lib", "/usr/lib"];
/// Bounds the nesting of `include` in `ld.so.conf`, which may form a cycle.
const MAX_INCLUDE_DEPTH: u32 = 4;

/// A file or directory: where it is read on the host, and the absolute path under which the guest looks for it.
#[derive(Clone, Debug)]
pub(crate) struct HostGuestPath {
    pub(crate) host: PathBuf,
    pub(crate) guest: PathBuf,
}

impl HostGuestPath {
    pub(crate) fn in_root(root: &Path, path: &Path) -> Self {
        Self { host: root.join(path.strip_prefix("/").unwrap_or(path)), guest: path.to_owned() }
    }

    fn join(&self, name: &Path) -> Self {
        Self { host: self.host.join(name), guest: self.guest.join(name) }
    }
}

/// The dynamic linking information of an ELF file.
#[derive(Default)]
struct DynamicInfo {
    interpreter: Option<PathBuf>,
    needed: Vec<PathBuf>,
    rpath: Vec<PathBuf>,
    runpath: Vec<PathBuf>,
}

fn path_of(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into()
}

/// Reads the dynamic linking information of `path`. Returns `None` if the file is missing, damaged, or not an x86-64
/// executable or library.
fn read_dynamic(path: &Path) -> Option<DynamicInfo> {
    let data = &ReadCache::new(path.is_file().then(|| File::open(path))?.ok()?);
    let header = FileHeader64::<LE>::parse(data).ok()?;
    if header.e_machine(LE) != elf::EM_X86_64 || ![elf::ET_EXEC, elf::ET_DYN].contains(&header.e_type(LE)) {
        return None;
    }
    let segments = header.program_headers(LE, data).ok()?;
    let interpreter = segments.iter().find_map(|segment| segment.interpreter(LE, data).ok()?);
    let mut dynamic = DynamicInfo { interpreter: interpreter.map(path_of), ..DynamicInfo::default() };
    let entries = segments.iter().find_map(|segment| segment.dynamic(LE, data).ok()?).unwrap_or_default();
    let entries = entries.iter().take_while(|entry| entry.d_tag(LE) != elf::DT_NULL);
    let Some(table) = entries.clone().find(|entry| entry.d_tag(LE) == elf::DT_STRTAB) else {
        return Some(dynamic);
    };
    // Section headers may be stripped, so the string table is found by its address, as the dynamic linker does.
    let strings = segments.iter().filter(|segment| segment.p_type(LE) == elf::PT_LOAD).find_map(|segment| {
        let offset_in_segment =
            table.d_val(LE).checked_sub(segment.p_vaddr(LE)).filter(|&at| at < segment.p_filesz(LE))?;
        Some(
            segment.p_offset(LE).checked_add(offset_in_segment)?
                ..segment.p_offset(LE).checked_add(segment.p_filesz(LE))?,
        )
    })?;
    for entry in entries {
        let string = || data.read_bytes_at_until(strings.start.checked_add(entry.d_val(LE))?..strings.end, 0).ok();
        let list = || Some(string()?.split(|&byte| byte == b':').map(path_of).collect());
        match entry.d_tag(LE) {
            elf::DT_NEEDED => dynamic.needed.push(path_of(string()?)),
            elf::DT_RPATH => dynamic.rpath = list()?,
            elf::DT_RUNPATH => dynamic.runpath = list()?,
            _ => {}
        }
    }
    Some(dynamic)
}

/// Expands `$ORIGIN`, the directory of `file`. Returns `None` for other relative paths, which depend on the working
/// directory.
fn expand_origin(root: &Path, file: &HostGuestPath, path: &Path) -> Option<HostGuestPath> {
    match path.strip_prefix("$ORIGIN").or_else(|_| path.strip_prefix("${ORIGIN}")) {
        Ok(rest) => {
            Some(HostGuestPath { host: file.host.parent()?.join(rest), guest: file.guest.parent()?.join(rest) })
        }
        Err(_) => path.is_absolute().then(|| HostGuestPath::in_root(root, path)),
    }
}

/// Returns the interpreter and all libraries of `program`, an absolute path within `root`. `directories` are searched
/// after each file's `DT_RPATH` or `DT_RUNPATH`. Libraries that are not found are left out.
pub(crate) fn needed_by(root: &Path, program: &Path, directories: &[PathBuf]) -> Vec<HostGuestPath> {
    let mut program = HostGuestPath::in_root(root, program);
    // The `$ORIGIN` of an executable comes from `/proc/self/exe`, which has no symlinks.
    program.host = program.host.canonicalize().unwrap_or(program.host);
    let Some(dynamic) = read_dynamic(&program.host) else { return Vec::new() };
    let interpreter = dynamic.interpreter.as_ref().filter(|path| path.is_absolute());
    let mut visited: BTreeSet<PathBuf> =
        interpreter.and_then(|path| path.file_name()).map(Into::into).into_iter().collect();
    let interpreter = interpreter.map(|path| HostGuestPath::in_root(root, path));
    let mut found: Vec<_> = interpreter.filter(|file| read_dynamic(&file.host).is_some()).into_iter().collect();
    let mut queue = VecDeque::from([(program, dynamic, Vec::new())]);
    while let Some((file, dynamic, inherited)) = queue.pop_front() {
        let expanded =
            |paths: &[PathBuf]| paths.iter().filter_map(|path| expand_origin(root, &file, path)).collect::<Vec<_>>();
        // `DT_RPATH` also applies to transitive dependencies. `DT_RUNPATH` does not, and overrides it.
        let (rpath, mut search) = if dynamic.runpath.is_empty() {
            let rpath = [expanded(&dynamic.rpath), inherited].concat();
            (rpath.clone(), rpath)
        } else {
            (inherited, expanded(&dynamic.runpath))
        };
        search.extend(expanded(directories));
        for name in dynamic.needed.iter().filter(|&name| visited.insert(name.clone())) {
            let candidates = match name.as_os_str().as_bytes().contains(&b'/') {
                true => expanded(std::slice::from_ref(name)),
                false => search.iter().map(|directory| directory.join(name)).collect(),
            };
            if let Some((library_info, library)) =
                candidates.into_iter().find_map(|file| Some((read_dynamic(&file.host)?, file)))
            {
                found.push(library.clone());
                queue.push_back((library, library_info, rpath.clone()));
            }
        }
    }
    found
}

/// The directories of the host's `/etc/ld.so.conf`, then the default ones.
pub(crate) fn host_directories() -> Vec<PathBuf> {
    let mut directories = parse_ld_so_conf(Path::new("/etc/ld.so.conf"), MAX_INCLUDE_DEPTH);
    directories.extend(DEFAULT_DIRECTORIES.map(PathBuf::from));
    directories
}

fn parse_ld_so_conf(file: &Path, depth: u32) -> Vec<PathBuf> {
    let mut directories = Vec::new();
    for line in fs::read_to_string(file).unwrap_or_default().lines() {
        let mut fields = line.split('#').next().unwrap_or_default().split_whitespace();
        match fields.next() {
            Some("include") if depth > 0 => {
                let files = fields.flat_map(|pattern| glob(&file.with_file_name(pattern)));
                directories.extend(files.flat_map(|included| parse_ld_so_conf(&included, depth - 1)));
            }
            Some(directory) if directory.starts_with('/') => directories.push(directory.into()),
            _ => {}
        }
    }
    directories
}

/// The files that match a pattern with at most one `*`, in its last component.
fn glob(pattern: &Path) -> BTreeSet<PathBuf> {
    let Some((start, end)) = pattern.file_name().and_then(|name| name.to_str()?.split_once('*')) else {
        return [pattern.to_owned()].into();
    };
    let entries = fs::read_dir(pattern.with_file_name("")).into_iter().flatten().flatten();
    let matches = |name: &str| name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end));
    entries.filter(|entry| entry.file_name().to_str().is_some_and(matches)).map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ld_so_conf_is_read_with_its_includes_in_order() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        fs::create_dir(directory.path().join("d")).expect("create the directory");
        for (name, text) in [
            ("conf", "/first # comment\ninclude d/*.conf\n\n/last\n"),
            ("d/b.conf", "/b"),
            ("d/a.conf", "/a"),
            ("d/c.old", "/c"),
        ] {
            fs::write(directory.path().join(name), text).expect("write the file");
        }
        let found = parse_ld_so_conf(&directory.path().join("conf"), MAX_INCLUDE_DEPTH);
        assert_eq!(found, ["/first", "/a", "/b", "/last"].map(PathBuf::from));
    }
}
