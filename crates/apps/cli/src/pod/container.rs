//! Turns this container into the workload: its files, its command, its environment, its user and its resolver.
//!
//! Sources: proc_pid_mountinfo(5), resolv.conf(5); Kubernetes, "Define a Command and Arguments for a Container".

use super::{Pod, image};
use anyhow::{Context, Result};
use pollux_api::spec::{Machine, Native, Resolver, Signal};
use pollux_api::{Error, ErrorCode, Spec};
use pollux_image::ImageConfig;
use pollux_image::rootfs::{EmptyDirectory, pack_container_root};
use pollux_kubernetes::pod::{self, OWN_VARIABLES};
use rustix::process::{getegid, geteuid, getgroups};
use std::collections::BTreeSet;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// The mounts at and below these paths belong to the runtime or to Pollux. The library OS has its own.
const SYSTEM_PATHS: [&str; 7] =
    ["/proc", "/sys", "/dev", "/etc/hosts", "/etc/hostname", "/etc/resolv.conf", pod::ROOT_DIR];

/// The container's mount points that are not part of its image. A writable one is a `VOLUME` of the image.
#[derive(PartialEq, Eq, Debug, Default)]
pub struct Mounts {
    system: Vec<String>,
    /// ConfigMaps, Secrets and tokens, including those that an admission controller has added.
    pub read_only: Vec<String>,
}

impl Mounts {
    pub fn read() -> Result<Self> {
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

/// A specification, and the archive that it names.
pub struct Workload {
    pub spec: Spec,
    _rootfs: NamedTempFile,
}

/// Completes the operator's specification, and packs the image.
pub fn build_workload(pod: &Pod) -> Result<Workload> {
    let mut spec = pod.config.spec.clone();
    spec.labels.insert(pod::REVISION_LABEL.into(), pod.config.revision.clone());
    let image = image::recorded_config(pod)?;
    spec.stop_signal = spec.stop_signal.or(image.as_ref().and_then(|image| image.stop_signal.parse::<Signal>().ok()));
    let Machine::Native(native) = &mut spec.machine else { anyhow::bail!("the workload is not a native one") };
    native.command = command(&pod.args, image);
    if native.command.is_empty() {
        let error = Error::new(ErrorCode::Failed, "the image has no command");
        return Err(error.hint("set spec.template.spec.containers[0].command").into());
    }
    native.env = environment(native.hostname.as_deref().unwrap_or_default());
    native.workdir = Some(std::env::current_dir()?.to_string_lossy().into_owned());
    native.user = Some(format!("{}:{}", geteuid().as_raw(), getegid().as_raw()));
    native.runtime.group_add = getgroups()?.iter().map(|group| group.as_raw().to_string()).collect();
    copy_resolver_settings(&std::fs::read_to_string("/etc/resolv.conf")?, &mut native.resolver);

    let Mounts { system, read_only } = Mounts::read()?;
    let mount_points: BTreeSet<_> = system.iter().chain(&read_only).map(PathBuf::from).collect();
    let rootfs = NamedTempFile::new_in(pod::TEMP_DIR).context("cannot create the archive of the image")?;
    let directories = volume_directories(native, pod.config.fs_group);
    pack_container_root(Path::new("/"), mount_points, &directories, BufWriter::new(rootfs.as_file()))?;
    native.rootfs = Some(rootfs.path().into());
    Ok(Workload { spec, _rootfs: rootfs })
}

/// `image` is `None` if `args` start with the container's `command`.
fn command(args: &[String], image: Option<ImageConfig>) -> Vec<String> {
    match image {
        None => args.to_vec(),
        Some(image) if args.is_empty() => [image.entrypoint, image.command].concat(),
        Some(image) => [&image.entrypoint, args].concat(),
    }
}

fn environment(hostname: &str) -> Vec<String> {
    let mut entries = Vec::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if name == "HOSTNAME" {
            entries.push(format!("{name}={hostname}"));
        } else if !OWN_VARIABLES.contains(&&*name) {
            entries.push(format!("{name}={}", value.to_string_lossy()));
        }
    }
    entries
}

/// The name server needs no copy: the pod's gateway forwards the guest's queries to the pod's own.
fn copy_resolver_settings(resolv_conf: &str, resolver: &mut Resolver) {
    for line in resolv_conf.lines() {
        let mut words = line.split_whitespace().map(str::to_owned);
        match words.next().as_deref() {
            Some("search") => resolver.search = words.map(|domain| domain.trim_end_matches('.').into()).collect(),
            Some("options") => resolver.options.extend(words),
            _ => {}
        }
    }
    resolver.search.retain(|domain| !domain.is_empty());
}

/// Returns the directories with which the volumes start: each one's root, and its `subPath`s.
fn volume_directories(native: &Native, fs_group: Option<u32>) -> Vec<EmptyDirectory> {
    let uid = geteuid().as_raw();
    let gid = fs_group.unwrap_or(getegid().as_raw());
    let mode = if fs_group.is_some() { 0o2775 } else { 0o755 };
    let mut names = BTreeSet::new();
    for volume in &native.volumes {
        let root = Path::new(pod::VOLUMES_DIR.trim_start_matches('/')).join(volume.name.as_deref().unwrap_or_default());
        for subpath in volume.mounts.iter().map(|mount| Path::new(mount.subpath.as_deref().unwrap_or_default())) {
            names.extend(subpath.ancestors().map(|directory| root.join(directory)));
        }
    }
    names.into_iter().map(|name| EmptyDirectory { name, uid, gid, mode }).collect()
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

    #[test]
    fn command_and_arguments_replace_those_of_the_image_as_in_kubernetes() {
        let image = ImageConfig { entrypoint: vec!["e".into()], command: vec!["c".into()], ..ImageConfig::default() };
        let args = ["a".to_owned()];
        assert_eq!(command(&[], Some(image.clone())), ["e", "c"]);
        assert_eq!(command(&args, Some(image)), ["e", "a"]);
        assert_eq!(command(&args, None), ["a"]);
    }

    #[test]
    fn search_list_and_options_are_copied() {
        let mut resolver = Resolver::default();
        copy_resolver_settings("search app.svc. svc .\nnameserver 10.96.0.10\noptions ndots:5\n", &mut resolver);
        assert_eq!((resolver.search.join(" "), resolver.options.join(" ")), ("app.svc svc".into(), "ndots:5".into()));
    }
}
