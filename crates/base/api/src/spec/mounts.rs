//! What a container of a native workload sees beside its root file system: volumes, files of the host, and tmpfs.
//!
//! A workload can move to another host, so nothing is mounted from a host. Files of the host are part of the
//! specification, by content.
//!
//! Source: Docker's reference, "Volumes", "Bind mounts" and "tmpfs mounts".

use super::machine::Native;
use super::validate::{ValidationResult, ensure};
use crate::units::ByteSize;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The directories that the library OS provides. Only `/dev/shm` can have another mount.
pub const RESERVED_MOUNTS: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Returns the absolute path `target` without empty and `.` components.
#[must_use]
pub fn normalize_target(target: &str) -> String {
    let parts = target.split('/').filter(|part| !matches!(*part, "" | "."));
    parts.flat_map(|part| ["/", part]).collect()
}

/// A persistent file system of a native workload, which is kept in a disk image.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Volume {
    /// The volume of the cluster with this name, which is created if needed and outlives the workload.
    pub name: Option<String>,
    /// The image, which is created if it does not exist. Without it, a daemon provides one.
    #[schema(value_type = String)]
    #[serde(skip_serializing_if = "is_empty_path")]
    pub source: PathBuf,
    /// The absolute path at which the whole volume is mounted, writable. It excludes `mount`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub target: String,
    /// The capacity of a new volume. Without it, the volume grows as needed.
    pub size: Option<ByteSize>,
    /// Erases the content at each start of the workload, after which the volume is like a new one. The content survives
    /// a failover and the restart of a container. Unless an image fills it, its mode is 0o777. It excludes `host`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ephemeral: bool,
    /// A directory or a file of the host that the volume stands for. The volume starts with its content, and each start
    /// applies what has changed there since.
    pub host: Option<HostFiles>,
    /// Where the containers see the volume.
    #[serde(rename = "mount", skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<VolumeMount>,
}

fn is_empty_path(path: &std::path::Path) -> bool {
    path.as_os_str().is_empty()
}

/// One place at which a container sees a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct VolumeMount {
    /// The container's name, if the workload has `container` tables.
    pub container: Option<String>,
    /// The absolute path of the mount point.
    pub target: String,
    /// The directory or file in the volume to mount, relative to its root. A missing one is created as a directory.
    pub subpath: Option<String>,
    /// Makes writes fail with `EROFS`.
    pub read_only: bool,
    /// Does not fill a new volume with the image's files at the mount point.
    pub no_copy: bool,
}

/// A directory or a file of the host on which the command runs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct HostFiles {
    /// Where `pollux run`, `apply` and `compose up` read the files.
    #[schema(value_type = String)]
    pub path: PathBuf,
    /// The files as a tar archive, which those commands create. Its first entry is `.` for a directory; otherwise its
    /// only entry is the file.
    #[schema(value_type = Option<String>)]
    pub archive: Option<PathBuf>,
    /// The name of the machine on which they have read the files. There, `pollux start` and `restart` read them again
    /// for the user who has named them.
    pub machine: Option<String>,
}

impl HostFiles {
    /// The files at `path`, which have not been read yet.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self { path, archive: None, machine: None }
    }
}

/// Read-only files of the host in a container.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Bind {
    /// The absolute path of the mount point.
    pub target: String,
    /// The files.
    pub host: HostFiles,
}

/// A directory in the workload's memory, which is empty at each start of its container.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Tmpfs {
    /// The absolute path of the mount point.
    pub target: String,
    /// The most that its files may take. They also count towards `memory`.
    pub size: Option<ByteSize>,
    /// The permissions of the directory. The default is 0o1777.
    pub mode: Option<u32>,
    /// The owner of the directory.
    pub uid: u32,
    /// The group of the directory.
    pub gid: u32,
    /// Allows the execution of its files, which Docker's default, `noexec`, forbids.
    pub exec: bool,
    /// Makes writes fail with `EROFS`.
    pub read_only: bool,
}

impl Volume {
    /// The capacity in bytes with which a volume without `size` starts.
    pub const INITIAL_CAPACITY: u64 = 1 << 30;

    /// Whether no image is named.
    #[must_use]
    pub fn has_no_source(&self) -> bool {
        is_empty_path(&self.source)
    }

    /// The capacity of a new image in bytes.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.size.map_or(Self::INITIAL_CAPACITY, |size| size.0)
    }

    /// Returns the mounts that `target` or `mount` describe, with normalized targets.
    #[must_use]
    pub fn all_mounts(&self) -> Vec<VolumeMount> {
        let mut mounts = self.mounts.clone();
        if !self.target.is_empty() {
            mounts.push(VolumeMount { target: self.target.clone(), ..VolumeMount::default() });
        }
        for mount in &mut mounts {
            mount.target = normalize_target(&mount.target);
        }
        mounts
    }

    /// Whether a container sees both volumes at the same path.
    fn shares_mount_point(&self, other: &Self) -> bool {
        let is_same = |a: &VolumeMount, b: &VolumeMount| {
            a.target == b.target && (a.container == b.container || a.container.is_none() || b.container.is_none())
        };
        self.all_mounts().iter().any(|mount| other.all_mounts().iter().any(|theirs| is_same(mount, theirs)))
    }

    /// The first mount point, by which messages name the volume.
    #[must_use]
    pub fn mount_point(&self) -> String {
        self.all_mounts().into_iter().next().unwrap_or_default().target
    }
}

impl Native {
    /// Makes each volume without a name the one that `old` has at its mount point, as Docker Compose does when it
    /// recreates a container. Such a volume keeps its data, so its `source` is dropped.
    pub fn inherit_volume_names(&mut self, old: &Self) {
        for index in 0..self.volumes.len() {
            if self.volumes[index].name.is_some() {
                continue;
            }
            let is_free =
                |old: &&Volume| old.host.is_none() && self.volumes.iter().all(|volume| volume.name != old.name);
            let new = &self.volumes[index];
            // An ephemeral volume would erase the data of a persistent one.
            let is_same = |old: &&Volume| old.ephemeral == new.ephemeral && old.shares_mount_point(new);
            let found = old.volumes.iter().filter(is_free).find(is_same);
            if let Some(found) = found {
                self.volumes[index].name.clone_from(&found.name);
                self.volumes[index].source = PathBuf::new();
            }
        }
    }

    /// Returns the files of the host that the volumes and the containers have.
    pub fn host_files_mut(&mut self) -> Vec<&mut HostFiles> {
        let mut files = Vec::from_iter(self.volumes.iter_mut().filter_map(|volume| volume.host.as_mut()));
        files.extend(self.binds.iter_mut().map(|bind| &mut bind.host));
        for container in &mut self.containers {
            files.extend(container.binds.iter_mut().map(|bind| &mut bind.host));
        }
        files
    }

    pub(super) fn validate_volume_names(&self) -> ValidationResult {
        let key = "machine.native.volume.name";
        let mut names = BTreeSet::new();
        for name in self.volumes.iter().filter_map(|volume| volume.name.as_ref()) {
            let is_valid = pollux_arbiter::validate_name(name).is_ok();
            ensure(is_valid, key, format!("{name:?} is not a valid name"), "use letters, digits, '-', '_' and '.'")?;
            ensure(names.insert(name), key, format!("two volumes are named {name}"), "give one volume two mounts")?;
        }
        Ok(())
    }
}
