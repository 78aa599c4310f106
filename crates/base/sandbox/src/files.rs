//! The Landlock rules of a process. They also keep it from signalling or tracing a process outside its sandbox.
//!
//! Landlock does not cover `stat`, `chmod`, `chown`, extended attributes or, before Linux 6.2, `truncate`. The filters
//! allow only the first of these.
//!
//! Source: landlock(7).

use crate::filter::Job;
use landlock::{
    ABI, Access as _, AccessFs, BitFlags, PathBeneath, PathFd, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError,
    Scope,
};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// What the workers and the measurements of memory and of CPUs read.
const KERNEL_FILES: [&str; 5] =
    ["/proc", "/sys/fs/cgroup", "/sys/devices/system/cpu", "/sys/kernel/mm", "/dev/urandom"];
/// What the C library reads to load a library, and to resolve a host name.
const LIBRARY_FILES: [&str; 6] =
    ["/etc/ld.so.cache", "/etc/nsswitch.conf", "/etc/host.conf", "/etc/hosts", "/etc/resolv.conf", "/etc/gai.conf"];

/// What a rule allows with a file, or with everything below a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    Read,
    /// Read and execute.
    Execute,
    /// Read, write and truncate.
    Write,
    /// List and sync directories, and open no other file.
    List,
    /// Create and write regular files, and read none.
    Create,
    /// Like `Write`, and create, rename and remove regular files. A symbolic link could mislead the daemon.
    Manage,
}

/// A path, and what the process may do there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileRule {
    pub path: PathBuf,
    pub access: Access,
}

impl Access {
    fn rights(self) -> BitFlags<AccessFs> {
        let read = AccessFs::ReadFile | AccessFs::ReadDir;
        let write = AccessFs::WriteFile | AccessFs::Truncate;
        let entries = AccessFs::MakeReg | AccessFs::RemoveFile;
        match self {
            Self::Read => read,
            Self::Execute => read | AccessFs::Execute,
            Self::Write => read | write,
            Self::List => AccessFs::ReadDir.into(),
            Self::Create => write | entries,
            Self::Manage => read | write | entries,
        }
    }
}

pub(crate) fn system_rules(job: Job) -> Vec<FileRule> {
    let mut rules = Vec::new();
    let mut allow = |path: &Path, access| rules.push(FileRule { path: path.into(), access });
    if matches!(job, Job::Observer | Job::ObserverWithOutput) {
        return rules;
    }
    for path in KERNEL_FILES {
        allow(path.as_ref(), Access::Read);
    }
    if job == Job::ForkServer {
        return rules;
    }
    for path in LIBRARY_FILES {
        allow(path.as_ref(), Access::Read);
    }
    allow("/dev/null".as_ref(), Access::Write);
    // A worker starts as this program. An upgrade replaces the libraries and the interpreter, so their directories count.
    let has_workers = job == Job::NativeReplica;
    if has_workers {
        allow("/proc/self/exe".as_ref(), Access::Execute);
    }
    for directory in library_directories() {
        allow(&directory, if has_workers { Access::Execute } else { Access::Read });
    }
    rules
}

/// Returns the directories of the shared libraries that this process has loaded.
fn library_directories() -> BTreeSet<PathBuf> {
    let mut directories = BTreeSet::new();
    for line in std::fs::read_to_string("/proc/self/maps").unwrap_or_default().lines() {
        let Some(start) = line.find('/') else { continue };
        let path = Path::new(&line[start..]);
        if path.file_name().is_some_and(|name| name.to_string_lossy().contains(".so")) {
            directories.extend(path.parent().map(PathBuf::from));
        }
    }
    directories
}

/// Applies as much of `rules` as the kernel supports, to the calling thread and those that it starts.
pub(crate) fn restrict(rules: &[FileRule]) -> Result<(), RulesetError> {
    let ruleset = Ruleset::default().handle_access(AccessFs::from_all(ABI::V3))?;
    let mut ruleset = ruleset.scope(Scope::Signal | Scope::AbstractUnixSocket)?.create()?;
    for rule in rules {
        // The process reports such a path when it needs the file.
        let Ok(descriptor) = PathFd::new(&rule.path) else { continue };
        // Landlock rejects a rule for a pipe without a name, such as /dev/stdin.
        if rule.path.canonicalize().is_err() && !rule.path.is_file() {
            continue;
        }
        let mut rights = rule.access.rights();
        if !rule.path.is_dir() {
            rights &= AccessFs::from_file(ABI::V3);
        }
        if !rights.is_empty() {
            ruleset = ruleset.add_rule(PathBeneath::new(descriptor, rights))?;
        }
    }
    ruleset.restrict_self().map(drop)
}
