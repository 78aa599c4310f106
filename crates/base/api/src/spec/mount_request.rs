//! Mounts as Docker's flags and Compose files write them, and how they become volumes, binds and tmpfs.
//!
//! A path of the host that any container may write to becomes a volume, which all mounts of that path or of a path below
//! it share. Every other path of the host is read-only, and is part of the specification.
//!
//! Source: Docker's reference, `docker container run`: `--volume`, `--mount` and `--tmpfs`.

use super::container::Container;
use super::mounts::{Bind, HostFiles, Tmpfs, Volume, VolumeMount, normalize_target};
use crate::units::ByteSize;
use std::path::{Component, Path, PathBuf};

/// The paths whose meaning is access to the host itself, and not their content. Each includes what is below it.
const SYSTEM_PATHS: [&str; 10] = [
    "/dev",
    "/proc",
    "/sys",
    "/run/containerd",
    "/run/dbus",
    "/run/udev",
    "/var/run/dbus",
    "/var/lib/containers",
    "/var/lib/docker",
    "/lib/modules",
];
/// The same, without what is below them.
const SYSTEM_ROOTS: [&str; 3] = ["/", "/run", "/var/run"];
/// Options of `--volume` that ask for SELinux labels, a propagation or a consistency. Nothing else shares the files.
const OPTIONS_WITHOUT_EFFECT: [&str; 11] =
    ["z", "Z", "private", "rprivate", "shared", "rshared", "slave", "rslave", "cached", "delegated", "consistent"];
/// The host's settings, which containers only read. A writable mount would tie all its users to one volume. Each includes
/// what is below it.
const SETTINGS_PATHS: [&str; 5] =
    ["/etc/localtime", "/etc/timezone", "/etc/machine-id", "/etc/ssl/certs", "/usr/share/zoneinfo"];
/// The most bytes of a path's last component in the name of its volume.
const MAX_NAME_PART_BYTES: usize = 24;

/// What is mounted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MountSource {
    /// A volume without a name.
    Anonymous,
    /// The cluster's volume with this name.
    Named(String),
    /// The image of a volume.
    Image(PathBuf),
    /// A directory or a file of the host.
    Host(PathBuf),
    /// Its `target` and `read_only` are not used.
    Tmpfs(Tmpfs),
}

/// One mount of one container.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MountRequest {
    pub source: MountSource,
    pub mount: VolumeMount,
    /// The capacity of a new volume.
    pub size: Option<ByteSize>,
}

fn parse_bool(key: &str, value: Option<&str>) -> Result<bool, String> {
    match value {
        None | Some("true" | "1") => Ok(true),
        Some("false" | "0") => Ok(false),
        Some(other) => Err(format!("invalid value {other:?} for {key}: expected true or false")),
    }
}

fn parse_mode(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
    mode.ok_or_else(|| format!("invalid mode {text:?}: expected octal digits such as 1777"))
}

impl MountRequest {
    /// A writable mount of all of `source`.
    #[must_use]
    pub fn new(source: MountSource, target: &str) -> Self {
        Self { source, mount: VolumeMount { target: target.into(), ..VolumeMount::default() }, size: None }
    }

    /// Parses `[SOURCE:]/TARGET[:OPTIONS][,size=SIZE]`. A source that starts with `.` or `~`, or has a `/`, is a path.
    ///
    /// Fails with a message if the text has another form, an unknown option or an invalid size.
    pub fn parse_volume(text: &str) -> Result<Self, String> {
        let (text, size) = match text.split_once(",size=") {
            Some((text, size)) => (text, Some(size.parse()?)),
            None => (text, None),
        };
        let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
            [target] => (None, target, ""),
            [target, options] if !options.starts_with('/') => (None, target, options),
            [source, target] => (Some(source), target, ""),
            [source, target, options] => (Some(source), target, options),
            _ => (None, "", ""),
        };
        if !target.starts_with('/') || target.contains(',') || source == Some("") {
            return Err("expected [SOURCE:]/TARGET[:ro][,size=SIZE], such as data:/var/lib/redis".into());
        }
        let source = match source {
            None => MountSource::Anonymous,
            Some(path) if path.starts_with(['.', '~']) || path.contains('/') => MountSource::Host(path.into()),
            Some(name) => MountSource::Named(name.into()),
        };
        let mut request = Self { size, ..Self::new(source, target) };
        for option in options.split(',').filter(|option| !option.is_empty()) {
            match option {
                "ro" => request.mount.read_only = true,
                "rw" => request.mount.read_only = false,
                "nocopy" => request.mount.no_copy = true,
                _ if OPTIONS_WITHOUT_EFFECT.contains(&option) => {}
                _ => return Err(format!("unknown option {option:?}: expected ro, rw or nocopy")),
            }
        }
        Ok(request)
    }

    /// Parses `/TARGET[:OPTIONS]`, with the options of tmpfs(5).
    ///
    /// Fails with a message if an option is unknown or has an invalid value. It does not check the target.
    pub fn parse_tmpfs(text: &str) -> Result<Self, String> {
        let (target, options) = text.split_once(':').unwrap_or((text, ""));
        let mut tmpfs = Tmpfs::default();
        let mut read_only = false;
        let parse_id = |text: &str| text.parse().map_err(|_| format!("invalid ID {text:?}: expected a number"));
        for option in options.split(',').filter(|option| !option.is_empty()) {
            match option.split_once('=').unwrap_or((option, "")) {
                ("size", size) => tmpfs.size = Some(ByteSize::parse_docker(size)?),
                ("mode", mode) => tmpfs.mode = Some(parse_mode(mode)?),
                ("uid", id) => tmpfs.uid = parse_id(id)?,
                ("gid", id) => tmpfs.gid = parse_id(id)?,
                (flag @ ("exec" | "noexec"), "") => tmpfs.exec = flag == "exec",
                (flag @ ("ro" | "rw"), "") => read_only = flag == "ro",
                // These are the defaults.
                ("nosuid" | "nodev" | "relatime" | "defaults", "") => {}
                _ => return Err(format!("unknown option {option:?}: expected size, mode, uid, gid, exec or ro")),
            }
        }
        let mut request = Self::new(MountSource::Tmpfs(tmpfs), target);
        request.mount.read_only = read_only;
        Ok(request)
    }

    /// Parses the value of `--mount`: `type=volume|bind|tmpfs,source=SOURCE,target=/TARGET[,OPTION]...`.
    ///
    /// Fails with a message if the type or an option is invalid, if an option or the source does not fit the type, if
    /// the target is missing, or if the source of a bind mount does not exist.
    pub fn parse_mount(text: &str) -> Result<Self, String> {
        let mut kind = "volume";
        let mut source = None;
        let mut tmpfs = Tmpfs::default();
        let mut request = Self::new(MountSource::Anonymous, "");
        let mut option_kinds = Vec::new();
        for field in text.split(',') {
            let (key, value) = field.split_once('=').map_or((field, None), |(key, value)| (key, Some(value)));
            match (key, value) {
                ("type", Some(value)) => kind = value,
                ("source" | "src", Some(value)) => source = Some(value).filter(|value| !value.is_empty()),
                ("target" | "destination" | "dst", Some(value)) => request.mount.target = value.into(),
                ("readonly" | "ro", _) => request.mount.read_only = parse_bool(key, value)?,
                ("volume-nocopy", _) => request.mount.no_copy = parse_bool(key, value)?,
                ("volume-subpath", Some(value)) => request.mount.subpath = Some(value.into()),
                ("volume-size", Some(value)) => request.size = Some(ByteSize::parse_docker(value)?),
                ("tmpfs-size", Some(value)) => tmpfs.size = Some(ByteSize::parse_docker(value)?),
                ("tmpfs-mode", Some(value)) => tmpfs.mode = Some(parse_mode(value)?),
                ("volume-driver", Some("local")) => {}
                ("bind-propagation" | "consistency", Some(value)) if OPTIONS_WITHOUT_EFFECT.contains(&value) => {}
                _ => return Err(format!("unknown option {field:?}: expected type, source, target or readonly")),
            }
            option_kinds.extend(key.split_once('-').map(|(kind, _)| kind));
        }
        if let Some(other) = option_kinds.iter().find(|other| **other != kind) {
            return Err(format!("a mount of the type {kind} has no {other} options"));
        }
        request.source = match (kind, source) {
            _ if request.mount.target.is_empty() => return Err("the target is missing".into()),
            ("volume", None) => MountSource::Anonymous,
            ("volume", Some(name)) => MountSource::Named(name.into()),
            ("bind", Some(path)) if !Path::new(path).exists() => return Err(format!("{path} does not exist")),
            ("bind", Some(path)) => MountSource::Host(path.into()),
            ("bind", None) => return Err("the source is missing".into()),
            ("tmpfs", None) => MountSource::Tmpfs(tmpfs),
            ("tmpfs", Some(_)) => return Err("a tmpfs has no source".into()),
            _ => return Err(format!("unknown type {kind:?}: expected volume, bind or tmpfs")),
        };
        Ok(request)
    }

    /// Makes a path of the host absolute, without `.` and `..` components. The host's own settings, such as its time
    /// zone, become read-only.
    pub fn resolve_path(&mut self, base: &Path) {
        let (MountSource::Host(path) | MountSource::Image(path)) = &mut self.source else { return };
        let mut resolved = PathBuf::new();
        for component in base.join(&*path).components() {
            match component {
                Component::ParentDir => _ = resolved.pop(),
                other => resolved.push(other),
            }
        }
        self.mount.read_only |= SETTINGS_PATHS.iter().any(|settings| resolved.starts_with(settings));
        *path = resolved;
    }

    /// Returns why the mount would give access to the host itself, which no copy of its files can replace.
    #[must_use]
    pub fn host_access(&self) -> Option<String> {
        let MountSource::Host(path) = &self.source else { return None };
        let shown = path.display();
        let name = path.file_name().unwrap_or_default();
        if name == "docker.sock" || name == "podman.sock" {
            return Some(format!("{shown} is the socket of the host's container engine"));
        }
        let is_below_system_path = SYSTEM_PATHS.iter().any(|system| path.starts_with(system));
        let is_shared_memory = path.starts_with("/dev/shm") && path != Path::new("/dev/shm");
        if (is_below_system_path && !is_shared_memory) || SYSTEM_ROOTS.iter().any(|root| path == Path::new(root)) {
            return Some(format!("{shown} is part of the host's system"));
        }
        let is_special = path.metadata().is_ok_and(|found| !found.is_dir() && !found.is_file());
        let is_missing_socket = !path.exists() && path.extension().is_some_and(|extension| extension == "sock");
        (is_special || is_missing_socket).then(|| format!("{shown} is a socket or a device of the host"))
    }

    /// Adds the mount to `container`, or to `volumes`. `name_of` returns the name of the volume for a writable path.
    pub fn add_to(
        self,
        container: &mut Container,
        volumes: &mut Vec<Volume>,
        writable: &WritablePaths,
        name_of: &dyn Fn(&Path) -> String,
    ) {
        let mut mount = self.mount;
        if mount.target.starts_with('/') {
            mount.target = normalize_target(&mount.target);
        }
        mount.container = Some(container.name.clone()).filter(|name| !name.is_empty());
        let volume = Volume { size: self.size, ..Volume::default() };
        let for_path = |root: &Path| Volume {
            name: Some(name_of(root)),
            host: Some(HostFiles::new(root.into())),
            ..volume.clone()
        };
        match self.source {
            MountSource::Anonymous => add_mount(volumes, volume, mount),
            MountSource::Named(name) => add_mount(volumes, Volume { name: Some(name), ..volume }, mount),
            MountSource::Image(source) => add_mount(volumes, Volume { source, ..volume }, mount),
            MountSource::Tmpfs(tmpfs) => {
                container.tmpfs.push(Tmpfs { target: mount.target, read_only: mount.read_only, ..tmpfs });
            }
            MountSource::Host(path) => {
                if let Some(root) = writable.root_of(&path, mount.read_only) {
                    mount.subpath = subpath(root, &path);
                    return add_mount(volumes, for_path(root), mount);
                }
                for root in writable.roots_below(&path) {
                    let target = Path::new(&mount.target).join(root.strip_prefix(&path).unwrap_or(root));
                    let target = target.to_string_lossy().into_owned();
                    add_mount(
                        volumes,
                        for_path(root),
                        VolumeMount { target, subpath: subpath(root, root), ..mount.clone() },
                    );
                }
                container.binds.push(Bind { target: mount.target, host: HostFiles::new(path) });
            }
        }
    }
}

/// Returns where the volume for the writable path `root` has `path`. The volume for a file has it under its name.
fn subpath(root: &Path, path: &Path) -> Option<String> {
    let relative = if root.is_file() { root.file_name()? } else { path.strip_prefix(root).ok()?.as_os_str() };
    Some(relative.to_string_lossy().into_owned()).filter(|relative| !relative.is_empty())
}

/// Adds `mount` to `volume`, or to the same volume in `volumes`.
fn add_mount(volumes: &mut Vec<Volume>, mut volume: Volume, mount: VolumeMount) {
    let is_anonymous = volume.name.is_none() && volume.has_no_source();
    let is_same = |other: &&mut Volume| !is_anonymous && other.name == volume.name && other.source == volume.source;
    if let Some(same) = volumes.iter_mut().find(is_same) {
        same.mounts = same.all_mounts();
        same.target.clear();
        same.mounts.push(mount);
        same.size = same.size.or(volume.size);
        return;
    }
    if mount == (VolumeMount { target: mount.target.clone(), ..VolumeMount::default() }) {
        volume.target = mount.target;
    } else {
        volume.mounts.push(mount);
    }
    volumes.push(volume);
}

/// The absolute paths of the host that become volumes: the writable ones that are not below another one.
#[derive(Clone, Debug, Default)]
pub struct WritablePaths(Vec<PathBuf>);

impl WritablePaths {
    /// Collects the paths of all mounts that may share files.
    pub fn new<'a>(requests: impl IntoIterator<Item = &'a MountRequest>) -> Self {
        let mut paths = Vec::new();
        for request in requests {
            if let MountSource::Host(path) = &request.source
                && !request.mount.read_only
            {
                paths.push(path.clone());
            }
        }
        // A directory sorts directly before the paths below it.
        paths.sort();
        paths.dedup_by(|later, earlier| later.starts_with(earlier));
        Self(paths)
    }

    /// Returns the path whose volume a mount of `path` uses. A read-only file is configuration, even if it lies in a
    /// directory that another mount can write to.
    #[must_use]
    pub fn root_of(&self, path: &Path, is_read_only: bool) -> Option<&Path> {
        let root = self.0.iter().find(|root| path.starts_with(root))?;
        let is_configuration = is_read_only && path.is_file() && root != path;
        (!is_configuration).then_some(root)
    }

    /// Returns the paths of the volumes that are visible through a read-only mount of the directory `path`.
    #[must_use]
    pub fn roots_below(&self, path: &Path) -> Vec<&Path> {
        self.0.iter().map(PathBuf::as_path).filter(|root| root.starts_with(path)).collect()
    }
}

/// Returns the name of the volume for a path of the host: `PREFIX_NAME-HASH`, with the path's last component.
#[must_use]
pub fn host_volume_name(prefix: &str, path: &Path) -> String {
    let last = path.file_name().unwrap_or("root".as_ref()).to_string_lossy();
    let is_allowed = |c: &char| c.is_ascii_alphanumeric() || "-_".contains(*c);
    let part = String::from_iter(last.chars().filter(is_allowed).take(MAX_NAME_PART_BYTES));
    let digest = ring::digest::digest(&ring::digest::SHA256, path.as_os_str().as_encoded_bytes());
    let hash = String::from_iter(digest.as_ref()[..4].iter().map(|byte| format!("{byte:02x}")));
    format!("{prefix}_{part}-{hash}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_syntaxes_mean_the_same() {
        for (volume, mount) in [
            ("data:/d", "source=data,target=/d"),
            ("data:/d:ro,nocopy,Z", "type=volume,src=data,dst=/d,readonly,volume-nocopy=true"),
            ("/d,size=2G", "target=/d,volume-size=2gb"),
            ("/etc:/d:ro", "type=bind,source=/etc,target=/d,ro,bind-propagation=rprivate"),
        ] {
            assert_eq!(MountRequest::parse_volume(volume).unwrap(), MountRequest::parse_mount(mount).unwrap());
        }
        let tmpfs = MountRequest::parse_mount("type=tmpfs,target=/t,tmpfs-size=1048576,tmpfs-mode=700");
        assert_eq!(MountRequest::parse_tmpfs("/t:size=1m,mode=0700,noexec").unwrap(), tmpfs.unwrap());
        for text in ["", "data", ":/d", "a:b", "a:/d:x", "a:/d:ro:ro", "a:/d,ro", "/d,size=x"] {
            assert!(MountRequest::parse_volume(text).is_err(), "{text}");
        }
        for text in ["source=a", "type=npipe,target=/d", "type=bind,source=/absent,target=/d", "target=/d,tmpfs-size=1"]
        {
            assert!(MountRequest::parse_mount(text).is_err(), "{text}");
        }
    }

    #[test]
    fn mounts_of_one_writable_directory_share_a_volume() {
        let texts = ["/x/a/sub:/sub:ro", "/x/a:/a", "/x/a-b:/b:ro", "/x:/all:ro", "/x/a/deep:/deep"];
        let requests = texts.map(|text| MountRequest::parse_volume(text).unwrap());
        let writable = WritablePaths::new(&requests);
        let mut container = Container::default();
        let mut volumes = Vec::new();
        for request in requests {
            request.add_to(&mut container, &mut volumes, &writable, &|path| host_volume_name("host", path));
        }
        let [volume] = &volumes[..] else { panic!("{volumes:?}") };
        let describe = |mount: &VolumeMount| format!("{} {:?} {}", mount.target, mount.subpath, mount.read_only);
        let expected = [r#"/sub Some("sub") true"#, "/a None false", "/all/a None true", r#"/deep Some("deep") false"#];
        assert_eq!(Vec::from_iter(volume.mounts.iter().map(describe)), expected);
        assert_eq!(Vec::from_iter(container.binds.iter().map(|bind| &*bind.target)), ["/b", "/all"]);
    }
}
