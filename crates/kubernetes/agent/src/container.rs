//! Describes a container of the pod from the inside: its files, its arguments, its environment and its user.
//!
//! The agent describes its own container. Each other one runs `pollux serve pod-container` as an init container, which
//! leaves its description in [`pod::TEMP_DIR`].
//!
//! Source: proc_pid_mountinfo(5).

use crate::read_config;
use anyhow::{Context, Result};
use pollux_image::rootfs::{EmptyDirectory, pack_container_root};
use pollux_kubernetes::pod::{self, OWN_VARIABLES};
use rustix::process::{getegid, geteuid, getgroups};
use serde::{Deserialize, Serialize};
use std::fs::{File, Permissions};
use std::io::{BufWriter, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The mounts at and below these paths belong to the runtime or to Pollux. The library OS has its own.
const SYSTEM_PATHS: [&str; 7] =
    ["/proc", "/sys", "/dev", "/etc/hosts", "/etc/hostname", "/etc/resolv.conf", pod::ROOT_DIR];

/// The container's mount points that are not part of its image. A writable one is a `VOLUME` of the image.
#[derive(PartialEq, Eq, Debug, Default)]
pub(crate) struct Mounts {
    system: Vec<String>,
    /// ConfigMaps, Secrets and tokens that an admission controller has added. Those of the template are below
    /// [`pod::MOUNTS_DIR`].
    pub(crate) read_only: Vec<String>,
}

impl Mounts {
    pub(crate) fn read() -> Result<Self> {
        Ok(Self::parse(&std::fs::read_to_string("/proc/self/mountinfo").context("cannot list the container's mounts")?))
    }

    fn parse(mountinfo: &str) -> Self {
        let mut mounts = Self::default();
        for line in mountinfo.lines() {
            let [_, _, _, _, path, options, ..] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
            let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
            let path = escapes.iter().fold(path.to_owned(), |path, (escape, text)| path.replace(escape, text));
            if SYSTEM_PATHS.iter().any(|system| Path::new(&path).starts_with(system)) {
                mounts.system.push(path);
            } else if path != "/"
                && options.split(',').any(|option| option == "ro")
                && !mounts.read_only.contains(&path)
            {
                mounts.read_only.push(path);
            }
        }
        mounts
    }
}

/// The first process of a container, as kubelet has started it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Process {
    /// The template's `command` and `args`, with their variables expanded.
    pub(crate) args: Vec<String>,
    /// `NAME=VALUE` entries, without those that Pollux has added.
    pub(crate) env: Vec<String>,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The supplementary groups.
    pub(crate) groups: Vec<u32>,
    pub(crate) workdir: String,
}

impl Process {
    /// Describes the calling process.
    pub(crate) fn current(args: Vec<String>) -> Result<Self> {
        let mut env = Vec::new();
        for (name, value) in std::env::vars_os() {
            let name = name.to_string_lossy();
            if !OWN_VARIABLES.contains(&&*name) {
                env.push(format!("{name}={}", value.to_string_lossy()));
            }
        }
        Ok(Self {
            args,
            env,
            uid: geteuid().as_raw(),
            gid: getegid().as_raw(),
            groups: getgroups()?.iter().map(|group| group.as_raw()).collect(),
            workdir: std::env::current_dir().context("cannot find the working directory")?.to_string_lossy().into(),
        })
    }

    /// Reads what [`record_container`] has written for the container `name`.
    pub(crate) fn recorded(name: &str) -> Result<Self> {
        let path = process_path(name);
        let context = || format!("cannot read {}, which the init container {name} writes", path.display());
        serde_json::from_slice(&std::fs::read(&path).with_context(context)?).with_context(context)
    }
}

fn process_path(name: &str) -> PathBuf {
    Path::new(pod::TEMP_DIR).join(format!("container-{name}.json"))
}

/// Where [`record_container`] writes the root file system of the container `name`.
pub(crate) fn root_path(name: &str) -> PathBuf {
    process_path(name).with_extension("tar")
}

/// Writes the image of the calling container, and `directories`, as a tar archive.
pub(crate) fn pack_root(directories: &[EmptyDirectory], to: &File) -> Result<()> {
    let Mounts { system, read_only } = Mounts::read()?;
    let mount_points = system.iter().chain(&read_only).map(PathBuf::from).collect();
    Ok(pack_container_root(Path::new("/"), mount_points, directories, BufWriter::new(to))?)
}

/// Describes the calling container to the agent. `name` is its name in the template, and `args` are its command and
/// arguments. The agent starts only after this has succeeded, so it never finds a partial file.
///
/// # Errors
///
/// Fails outside a pod of a `ProtectedSet`, or if a file cannot be read or written.
pub fn record_container(name: &str, args: Vec<String>) -> Result<()> {
    let config = read_config()?;
    let container = config.containers.iter().find(|container| container.name == name);
    let container = container.with_context(|| format!("cannot find the container {name} in the set's template"))?;
    if container.root_of.is_none() {
        pack_root(&[], &create_shared(&root_path(name))?)?;
    }
    let path = process_path(name);
    let json = serde_json::to_vec(&Process::current(args)?)?;
    create_shared(&path)?.write_all(&json).with_context(|| format!("cannot write {}", path.display()))
}

/// Creates or truncates a file that the agent can read as another user.
fn create_shared(path: &Path) -> Result<File> {
    let context = || format!("cannot create {}", path.display());
    let file = File::create(path).with_context(context)?;
    file.set_permissions(Permissions::from_mode(0o644)).with_context(context)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_read_only_mounts_of_the_user_reach_the_guest() {
        let mountinfo = "\
            1 0 0:1 / / ro,relatime - overlay overlay rw\n\
            2 1 0:2 / /proc/sys ro - proc proc rw\n\
            3 1 8:1 /a /etc/hosts ro - ext4 /dev/a rw\n\
            4 1 0:3 / /.pollux/credentials ro - tmpfs tmpfs rw\n\
            5 1 8:1 /b /data rw - ext4 /dev/a rw,errors=remount-ro\n\
            6 1 8:1 /c /etc/my\\040app ro,relatime - ext4 /dev/a rw\n\
            7 1 0:4 / /devices ro - tmpfs tmpfs rw\n\
            short line";
        let mounts = Mounts::parse(mountinfo);
        assert_eq!(mounts.read_only, ["/etc/my app", "/devices"]);
        assert_eq!(mounts.system, ["/proc/sys", "/etc/hosts", "/.pollux/credentials"]);
    }
}
