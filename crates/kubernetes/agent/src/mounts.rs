//! Gives the guest's containers their ConfigMaps, Secrets and tokens, and passes kubelet's updates of them on.
//!
//! The agent's container has the read-only mounts of all containers, and the guest starts with a copy of each. Kubelet
//! changes one by writing a new directory, and renaming the symbolic link `..data` to it. The guest gets the same steps in
//! the same order, so programs that watch for them work, and never see half of a change.
//!
//! Source: Kubernetes, "ConfigMaps": mounted ConfigMaps are updated automatically.

use crate::container::Mounts;
use crate::{POLL_INTERVAL, Pod};
use anyhow::{Context, Result, ensure};
use pollux_api::spec::Bind;
use pollux_api::{ContainerState, ContainerStatus};
use pollux_daemon::HostMount;
use pollux_kubernetes::pod::{PodConfig, ProjectedMount};
use pollux_libos::file_transfer::{DATA_BYTES, EntryKind, FileEntry, FileRequest, FileResponse};
use pollux_replica::error_line;
use pollux_replica::file_session::{FileSession, unexpected};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The link that kubelet replaces with each change.
const DATA_LINK: &str = "..data";
/// Where admission controllers mount tokens.
const SECRETS_DIR: &str = "/var/run/secrets";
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

/// What a container of the guest has received.
#[derive(PartialEq, Eq, Debug)]
struct Version {
    /// The primary's process.
    pid: u32,
    /// The target of the mount's [`DATA_LINK`].
    link: PathBuf,
}

/// Returns the mounts that the daemon gives to the guest's containers.
pub(crate) fn host_mounts(config: &PodConfig) -> Result<Vec<HostMount>> {
    let secrets_dir = std::fs::canonicalize(SECRETS_DIR).unwrap_or_else(|_| SECRETS_DIR.into());
    Ok(assign(config, Mounts::read()?.read_only, &secrets_dir))
}

/// `injected` are the mounts that an admission controller has added, and `secrets_dir` is where [`SECRETS_DIR`] leads.
fn assign(config: &PodConfig, injected: Vec<String>, secrets_dir: &Path) -> Vec<HostMount> {
    let mut mounts = Vec::new();
    for container in &config.containers {
        for ProjectedMount { source, target } in container.mounts.iter().cloned() {
            mounts.push(HostMount { container: Some(container.name.clone()), source, target });
        }
    }
    for source in injected {
        // The kernel reports a mount point without links, but another image may lack the link from /var/run to /run.
        let target = match Path::new(&source).strip_prefix(secrets_dir) {
            Ok(rest) => format!("{SECRETS_DIR}/{}", rest.display()),
            Err(_) => source.clone(),
        };
        mounts.push(HostMount { container: None, source, target });
    }
    mounts
}

/// Updates the guest for ever.
pub(crate) fn pass_on_changes(pod: &Pod) {
    let mut passed_on = BTreeMap::new();
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let Some(primary) = pod.local_primary() else { continue };
        // The daemon has added the mounts of this pod to the replica's specification.
        let Ok(spec) = pod.replica().spec() else { continue };
        for container in spec.containers() {
            let is_running =
                |status: &ContainerStatus| status.name == container.name && status.state == ContainerState::Running;
            if !primary.containers.iter().any(is_running) {
                continue;
            }
            for bind in &container.binds {
                // A mount with a `subPath` has no link, and never changes.
                let Ok(link) = bind.host.path.join(DATA_LINK).read_link() else { continue };
                let key = (container.name.clone(), bind.target.clone());
                let version = Version { pid: primary.pid, link };
                if passed_on.get(&key) == Some(&version) {
                    continue;
                }
                match update(pod, &container.name, bind) {
                    Ok(()) => _ = passed_on.insert(key, version),
                    Err(error) => {
                        let cause = error_line(error.as_ref());
                        tracing::warn!("cannot update {} in the container {}: {cause}", bind.target, container.name);
                    }
                }
            }
        }
    }
}

fn update(pod: &Pod, container: &str, Bind { target, host }: &Bind) -> Result<()> {
    let mut session = FileSession::open(&pod.replica(), Some(container.into()), "0:0")?;
    // A guest with an earlier template may lack this mount.
    if session.stat(&format!("{target}/{DATA_LINK}"), false)?.is_none() {
        return Ok(());
    }
    let old = read_guest(&mut session, Path::new(target))?;
    let new = read_host(&host.path).with_context(|| format!("cannot read {}", host.path.display()))?;
    for request in plan(Path::new(target), &old, &new) {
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
    fn injected_mount_goes_to_all_containers_after_their_own() {
        let mut config = crate::testing::config();
        config.containers[1].mounts = vec![ProjectedMount { source: "/.pollux/mounts/0".into(), target: "/a".into() }];
        let mounts = assign(&config, vec!["/run/secrets/token".into()], Path::new("/run/secrets"));
        let found = Vec::from_iter(mounts.iter().map(|mount| (mount.container.as_deref(), &*mount.target)));
        assert_eq!(found, [(Some("init"), "/a"), (None, "/var/run/secrets/token")]);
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
