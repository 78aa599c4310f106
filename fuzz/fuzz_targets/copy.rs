//! Fuzzes `pollux cp` from a hostile guest, into a directory and into an archive.
//!
//! The input describes the entries of two copies to the same target, so the second finds the links of the first.
//! Invariants: no panic; nothing outside the target changes; no file gets a set-ID bit; every entry of an archive lies
//! in a directory that the archive has created.
#![no_main]

// With this name, `download` finds the replacement of its session below.
extern crate self as pollux_replica;

#[path = "../../crates/apps/cli/src/commands/copy/download.rs"]
mod download;

use file_session::FileSession;
use pollux_fuzz::Choices;
use pollux_libos::file_transfer::{EntryKind, FileEntry};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

/// A path consists of these, so that an escape from the target finds the files beside it, and no others.
const NAMES: [&[u8]; 9] = [b"a", b"b", b"secret", b"target", b"..", b".", b"", b"a\0b", &[b'n'; 120]];
/// An escape needs several entries whose paths fit together, so half of all paths are one of these.
const COMMON_PATHS: [&str; 6] = ["", "a", "b", "a/b", "..", "../secret"];
const MAX_COMPONENTS: u64 = 3;
const MAX_ENTRIES: u64 = 16;

/// As in the parent module of `download`.
struct Target {
    path: PathBuf,
    takes_contents: bool,
}

fn to_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Replaces the connection to the guest. The target `agent` covers the decoding of its messages.
mod file_session {
    use anyhow::{Error, Result, anyhow};
    use pollux_libos::file_transfer::{FileEntry, FileRequest, FileResponse};
    use std::io::Write;

    pub struct FileSession(pub std::vec::IntoIter<FileEntry>);

    pub fn unexpected(response: FileResponse) -> Error {
        anyhow!("unexpected response {response:?}")
    }

    impl FileSession {
        pub fn send(&mut self, _request: &FileRequest) -> Result<()> {
            Ok(())
        }

        pub fn receive(&mut self) -> Result<FileResponse> {
            Ok(self.0.next().map_or(FileResponse::Done, FileResponse::Entry))
        }

        pub fn receive_data(&mut self, size: u64, to: &mut dyn Write) -> Result<()> {
            Ok(to.write_all(&vec![b'x'; size as usize])?)
        }
    }
}

/// Returns a relative path, or an absolute one that starts with `parent`.
fn choose_path(choices: &mut Choices, parent: &Path) -> Vec<u8> {
    if !choices.one_in(2) {
        return COMMON_PATHS[choices.below(COMMON_PATHS.len() as u64) as usize].into();
    }
    let mut components = Vec::new();
    if choices.one_in(8) {
        components.push(parent.as_os_str().as_bytes());
    }
    for _ in 0..choices.below(MAX_COMPONENTS + 1) {
        components.push(NAMES[choices.below(NAMES.len() as u64) as usize]);
    }
    let first = components.iter().position(|name| !name.is_empty()).unwrap_or(components.len());
    components[first..].join(&b'/')
}

fn choose_entry(choices: &mut Choices, parent: &Path) -> FileEntry {
    let path = choose_path(choices, parent);
    let kind = match choices.below(6) {
        0 => EntryKind::Directory,
        1 => EntryKind::File { size: choices.below(4) },
        2 => EntryKind::Symlink(choose_path(choices, parent)),
        3 => EntryKind::HardLink(choose_path(choices, parent)),
        4 => EntryKind::Fifo,
        _ => EntryKind::Special,
    };
    // A user other than root must be able to delete the tree.
    let mode = 0o700 | u32::from(choices.u16());
    let modified_ns = i64::from(choices.u8()).rotate_right(4);
    FileEntry { path, kind, mode, owner: Some((1, 1)), modified_ns }
}

/// Describes the files at and below `path`, except `target`. Checks their set-ID bits.
fn describe(path: &Path, target: &Path, lines: &mut BTreeSet<String>) {
    let metadata = path.symlink_metadata().unwrap();
    assert_eq!(metadata.permissions().mode() & 0o6000, 0, "{path:?} has a set-ID bit");
    if metadata.is_dir() {
        for entry in path.read_dir().unwrap() {
            describe(&entry.unwrap().path(), target, lines);
        }
    }
    if path.starts_with(target) {
        return;
    }
    lines.insert(format!("{path:?}: mode {:o}, user {}", metadata.mode(), metadata.uid()));
    if !metadata.is_dir() {
        lines.insert(format!("{path:?}: {} bytes, {} links, {}", metadata.len(), metadata.nlink(), metadata.mtime()));
    }
}

fn check_archive(archive: &[u8]) {
    let mut directories = BTreeSet::from([PathBuf::new()]);
    for entry in tar::Archive::new(archive).entries().unwrap() {
        let entry = entry.unwrap();
        let path = entry.path().unwrap().into_owned();
        assert!(path.starts_with("name"), "{path:?}");
        assert!(path.components().all(|name| matches!(name, Component::Normal(_))), "{path:?}");
        assert!(directories.contains(path.parent().unwrap()), "{path:?} has no directory");
        if entry.header().entry_type().is_dir() {
            directories.insert(path);
        }
    }
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let mut choices = Choices(bytes);
    let root = pollux_fuzz::temp_dir("copy");
    // Deep enough for the `..` of a link and of a path through it.
    let parent = root.join("1/2/3/4/5/6");
    fs::create_dir_all(&parent).unwrap();
    fs::write(parent.join("secret"), "secret").unwrap();
    let path = parent.join("target");
    let mut before = BTreeSet::new();
    describe(&root, &path, &mut before);
    for _ in 0..2 {
        let source = choose_entry(&mut choices, &parent);
        let entries = Vec::from_iter((0..choices.below(MAX_ENTRIES)).map(|_| choose_entry(&mut choices, &parent)));
        let session = || FileSession(entries.clone().into_iter());
        let is_directory = path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
        let takes_contents = is_directory && source.kind == EntryKind::Directory && choices.one_in(2);
        let _ = download::write_tree(&mut session(), &source, &Target { path: path.clone(), takes_contents }, false);
        let mut archive = Vec::new();
        if download::write_archive(&mut session(), &source, Path::new("name"), &mut archive).is_ok() {
            check_archive(&archive);
        }
    }
    let mut after = BTreeSet::new();
    describe(&root, &path, &mut after);
    assert_eq!(before, after);
    fs::remove_dir_all(root).unwrap();
});
