//! Passes kubelet's updates of ConfigMaps, Secrets and tokens on to the guest of a local primary.
//!
//! The guest starts with a copy of the container's read-only mounts. Kubelet changes one by writing a new directory, and
//! renaming the symbolic link `..data` to it. The guest gets the same steps in the same order, so programs that watch for
//! them work, and never see half of a change.
//!
//! Source: Kubernetes, "ConfigMaps": mounted ConfigMaps are updated automatically.

use super::{POLL_INTERVAL, Pod, container};
use crate::commands::copy::session::{FileSession, unexpected};
use anyhow::{Context, Result, ensure};
use pollux_libos::file_transfer::{DATA_BYTES, EntryKind, FileEntry, FileRequest, FileResponse};
use pollux_vmm::error_line;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The link that kubelet replaces with each change.
const DATA_LINK: &str = "..data";
/// The most that is read from one mount of the guest. A ConfigMap has at most 1 MiB.
const MAX_GUEST_BYTES: u64 = 64 << 20;

#[derive(Clone, PartialEq, Eq, Debug)]
struct File {
    kind: EntryKind,
    mode: u32,
    owner: Option<(u32, u32)>,
    data: Vec<u8>,
}

/// The files below a directory, by relative path. A directory sorts before its content.
type Tree = BTreeMap<PathBuf, File>;

/// What the guest of one primary has received.
#[derive(PartialEq, Eq, Debug)]
struct Version {
    pid: u32,
    /// The target of each mount's [`DATA_LINK`]. A mount with a `subPath` has none, and never changes.
    links: BTreeMap<PathBuf, PathBuf>,
}

/// Updates the guest for ever.
pub fn pass_on_changes(pod: &Pod) {
    let mounts = container::Mounts::read().map(|mounts| mounts.read_only).unwrap_or_default();
    let mut passed_on = None;
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let Some(primary) = pod.local_primary() else { continue };
        let link_of = |mount: &String| Some((PathBuf::from(mount), Path::new(mount).join(DATA_LINK).read_link().ok()?));
        let version = Version { pid: primary.pid, links: mounts.iter().filter_map(link_of).collect() };
        if passed_on.as_ref() == Some(&version) || primary.protection == pollux_api::ProtectionState::AwaitingBackup {
            continue;
        }
        match version.links.keys().try_for_each(|mount| update(pod, mount)) {
            Ok(()) => passed_on = Some(version),
            Err(error) => tracing::warn!("cannot update the guest's files: {}", error_line(error.as_ref())),
        }
    }
}

fn update(pod: &Pod, mount: &Path) -> Result<()> {
    let mut session = FileSession::open(pod.workload_name(), None, "0:0", &pod.global)?;
    // A guest with an earlier template may lack this mount.
    if session.stat(&format!("{}/{DATA_LINK}", mount.display()), false)?.is_none() {
        return Ok(());
    }
    let old = read_guest(&mut session, mount)?;
    let new = read_host(mount).with_context(|| format!("cannot read {}", mount.display()))?;
    for request in plan(mount, &old, &new) {
        session.send(&request)?;
    }
    session.finish()
}

fn read_host(mount: &Path) -> std::io::Result<Tree> {
    let mut tree = Tree::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        for entry in mount.join(&directory).read_dir()? {
            let name = directory.join(entry?.file_name());
            let path = mount.join(&name);
            let metadata = path.symlink_metadata()?;
            let data = if metadata.is_file() { std::fs::read(&path)? } else { Vec::new() };
            let kind = if metadata.is_dir() {
                directories.push(name.clone());
                EntryKind::Directory
            } else if metadata.is_symlink() {
                EntryKind::Symlink(path.read_link()?.into_os_string().into_vec())
            } else {
                EntryKind::File { size: data.len() as u64 }
            };
            let owner = Some((metadata.uid(), metadata.gid()));
            tree.insert(name, File { kind, mode: metadata.mode() & 0o7777, owner, data });
        }
    }
    Ok(tree)
}

fn read_guest(session: &mut FileSession, mount: &Path) -> Result<Tree> {
    session.send(&FileRequest::Read(mount.as_os_str().as_bytes().into()))?;
    let mut tree = Tree::new();
    let mut total: u64 = 0;
    loop {
        let FileEntry { path, kind, mode, owner, .. } = match session.receive()? {
            FileResponse::Entry(entry) => entry,
            FileResponse::Done => return Ok(tree),
            other => return Err(unexpected(other)),
        };
        let size = if let EntryKind::File { size } = kind { size } else { 0 };
        total = total.saturating_add(size).saturating_add(path.len() as u64);
        ensure!(total <= MAX_GUEST_BYTES, "the guest has too much in {}", mount.display());
        let mut data = Vec::new();
        session.receive_data(size, &mut data)?;
        if !path.is_empty() {
            tree.insert(OsStr::from_bytes(&path).into(), File { kind, mode, owner, data });
        }
    }
}

/// Returns the requests that turn `old` into `new`.
fn plan(mount: &Path, old: &Tree, new: &Tree) -> Vec<FileRequest> {
    let absolute = |name: &Path| mount.join(name).into_os_string().into_vec();
    let mut changed: Vec<_> = new.iter().filter(|(name, file)| old.get(*name) != Some(file)).collect();
    changed.sort_by_key(|(_, file)| matches!(file.kind, EntryKind::Symlink(_)));
    let modified_ns = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as i64;
    let mut requests = Vec::new();
    for (name, File { kind, mode, owner, data }) in changed {
        let is_replaced = old.contains_key(name) && *kind != EntryKind::Directory;
        let path = if is_replaced { [&absolute(name)[..], b"_tmp"].concat() } else { absolute(name) };
        let entry = FileEntry { path: path.clone(), kind: kind.clone(), mode: *mode, owner: *owner, modified_ns };
        requests.push(FileRequest::Create(entry));
        requests.extend(data.chunks(DATA_BYTES).map(|chunk| FileRequest::Data(chunk.into())));
        if is_replaced {
            requests.push(FileRequest::Rename { from: path, to: absolute(name) });
        }
    }
    let removed = old.keys().rev().filter(|name| !new.contains_key(*name));
    requests.extend(removed.map(|name| FileRequest::Remove(absolute(name))));
    requests
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    /// Returns a directory as kubelet writes it.
    fn volume(version: &str, key: &str) -> Tree {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path();
        std::fs::create_dir(path.join(version)).expect("create the directory");
        std::fs::write(path.join(version).join(key), version).expect("write the file");
        symlink(version, path.join(DATA_LINK)).expect("create the link");
        symlink(format!("{DATA_LINK}/{key}"), path.join(key)).expect("create the link");
        read_host(path).expect("read the directory")
    }

    #[test]
    fn link_is_renamed_after_the_new_files_exist_and_before_the_old_ones_go() {
        let describe = |request: &FileRequest| match request {
            FileRequest::Create(entry) => format!("create {}", entry.path.escape_ascii()),
            FileRequest::Data(data) => format!("write {}", data.escape_ascii()),
            FileRequest::Rename { to, .. } => format!("rename to {}", to.escape_ascii()),
            FileRequest::Remove(path) => format!("remove {}", path.escape_ascii()),
            other => panic!("{other:?}"),
        };
        let old = volume("..1", "a");
        let steps: Vec<_> = plan(Path::new("/m"), &old, &volume("..2", "b")).iter().map(describe).collect();
        let expected = "create /m/..2, create /m/..2/b, write ..2, create /m/..data_tmp, rename to /m/..data, create /m/b, \
            remove /m/a, remove /m/..1/a, remove /m/..1";
        assert_eq!(steps.join(", "), expected);
        assert_eq!(plan(Path::new("/m"), &old, &old), []);
    }
}
