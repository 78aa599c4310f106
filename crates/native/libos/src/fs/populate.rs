//! Built-in files added to the root image: devices, the files of the resolver, `/proc`, and the commonly read parts of
//! `/sys`.
//!
//! Hardware descriptions are identical on every replica.

use crate::LibosConfig;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::contents::FileContents;
use crate::fs::image::create_directories;
use crate::fs::vfs::{Device, InodeData, S_IFCHR, S_IFLNK, S_IFREG, Vfs};
use crate::ids::Ino;
use crate::node::Node;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::Ipv4Addr;

const DEVICES: [(&str, Device); 9] = [
    ("/dev/null", Device::Null),
    ("/dev/zero", Device::Zero),
    ("/dev/full", Device::Full),
    ("/dev/random", Device::Random),
    ("/dev/urandom", Device::Random),
    ("/dev/tty", Device::ControllingTerminal),
    ("/dev/ptmx", Device::Ptmx),
    ("/dev/console", Device::Console),
    ("/dev/tty0", Device::Console),
];

const SYMLINKS: [(&str, &str); 5] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/proc/mounts", "self/mounts"),
];

/// Directories that always exist, with their permissions.
const DIRECTORIES: [(&str, u32); 9] = [
    ("/dev", 0o755),
    ("/dev/pts", 0o755),
    ("/dev/shm", 0o1777),
    ("/proc", 0o555),
    ("/sys", 0o555),
    ("/sys/block", 0o755),
    ("/tmp", 0o1777),
    ("/run", 0o755),
    ("/var/tmp", 0o1777),
];

pub(super) fn components(path: &str) -> Vec<&[u8]> {
    path.as_bytes().split(|&byte| byte == b'/').filter(|part| !part.is_empty()).collect()
}

/// Creates a file at `path`, replacing any entry from the image. If the image has a file where a directory is needed, it
/// keeps that file.
fn install(vfs: &mut Vfs, root: Ino, path: &str, mode: u32, data: InodeData, now_ns: u64) {
    let components = components(path);
    let Some((name, ancestors)) = components.split_last() else { return };
    let Ok(directory) = create_directories(vfs, root, ancestors, now_ns) else { return };
    let _ = vfs.unlink(directory, name, now_ns);
    let ino = vfs.add_beside(directory, mode, data, now_ns);
    let _ = vfs.link(directory, name, ino, now_ns);
}

fn text_file(text: &[u8]) -> InodeData {
    InodeData::File(FileContents::from_bytes(text))
}

/// Returns the content of a regular file in the image's `/etc`.
fn read_etc_file(vfs: &Vfs, etc: Ino, name: &[u8]) -> Option<Vec<u8>> {
    let InodeData::File(contents) = &vfs.get(vfs.child(etc, name)?).ok()?.data else { return None };
    Some((*vfs.image).as_ref().get(contents.image_range())?.to_vec())
}

/// Adds the machine's own names and the configured ones to `/etc/hosts`, as container engines do: programs look them up
/// when they start. Returns `/etc/resolv.conf` if DHCP may have to write it.
pub(super) fn add_resolver_files(vfs: &mut Vfs, root: Ino, config: &LibosConfig) -> Option<Ino> {
    let now = config.epoch_ns;
    let resolver = &config.resolver;
    let needs_resolv_conf = config.net.is_some() || !resolver.settings.is_empty();
    if needs_resolv_conf || !resolver.own_host.is_empty() || !resolver.hosts.is_empty() {
        create_directories(vfs, root, &[b"etc"], now).ok()?;
    }
    let etc = vfs.child(root, b"etc")?;
    let in_image = read_etc_file(vfs, etc, b"hosts").unwrap_or_default();
    let existing = [resolver.own_host.as_bytes(), &in_image].concat();
    let mut hosts = existing.clone();
    for (address, name) in [(b"127.0.0.1 ", &b"localhost"[..]), (b"127.0.1.1 ", &config.hostname)] {
        if !existing.split(u8::is_ascii_whitespace).any(|word| word == name) {
            hosts.extend([&b"\n"[..], address, name, b"\n"].concat());
        }
    }
    if !resolver.hosts.is_empty() {
        hosts.extend([b"\n", resolver.hosts.as_bytes()].concat());
    }
    install(vfs, root, "/etc/hosts", S_IFREG | 0o644, text_file(&hosts), now);
    if !needs_resolv_conf {
        return None;
    }
    let own = if resolver.settings.is_empty() { read_etc_file(vfs, etc, b"resolv.conf") } else { None };
    let text = own.unwrap_or_else(|| resolver.settings.clone().into_bytes());
    install(vfs, root, "/etc/resolv.conf", S_IFREG | 0o644, text_file(&text), now);
    vfs.child(etc, b"resolv.conf")
}

pub(super) fn add_builtin_files(vfs: &mut Vfs, root: Ino, config: &LibosConfig, system_files: &[SystemEntry<'_>]) {
    let now = config.epoch_ns;
    for (path, mode) in DIRECTORIES {
        if let Ok(directory) = create_directories(vfs, root, &components(path), now)
            && let Ok(inode) = vfs.get_mut(directory)
        {
            inode.mode = crate::fs::vfs::S_IFDIR | mode;
        }
    }
    for (path, device) in DEVICES {
        install(vfs, root, path, S_IFCHR | 0o666, InodeData::Device(device), now);
    }
    if config.has_orbit_port {
        install(vfs, root, super::orbit_port::PATH, S_IFCHR | 0o666, InodeData::Device(Device::OrbitPort), now);
    }
    install_system_files(vfs, root, system_files, now);
    for (path, target) in SYMLINKS {
        install(vfs, root, path, S_IFLNK | 0o777, InodeData::Symlink(target.as_bytes().into()), now);
    }
    if let Ok(proc) = create_directories(vfs, root, &[b"proc"], now)
        && let Ok(directory) = vfs.directory_mut(proc)
    {
        directory.is_proc_root = true;
    }
}

impl FileSystem {
    /// Adds files, by path, to every container. No program may have started.
    pub(crate) fn add_system_files(&mut self, context: &Context, files: &[SystemEntry<'_>]) {
        for container in 0..context.config.containers.len() {
            if let Node::File(root, _) = self.vfs.mounts.root_of(container) {
                install_system_files(&mut self.vfs, root, files, context.config.epoch_ns);
            }
        }
    }

    /// Writes the name servers that DHCP has supplied into `/etc/resolv.conf` of every container.
    pub(crate) fn set_name_servers(&mut self, context: &Context, servers: &[Ipv4Addr]) {
        if servers.is_empty() || context.config.resolver.ignores_dhcp {
            return;
        }
        let text: String = servers.iter().map(|ip| format!("nameserver {ip}\n")).collect();
        let text = text + &context.config.resolver.settings;
        let now = context.wall_clock();
        let files: Vec<Ino> = self.vfs.mounts.namespaces.iter().filter_map(|namespace| namespace.resolv_conf).collect();
        for ino in files {
            // The inode stays, because it may be mounted or be a mount point. A mapping keeps the old content.
            if self.vfs.disk_of(ino).is_none()
                && let Some(inode) = self.vfs.inodes.get_mut(&ino)
                && !matches!(&inode.data, InodeData::File(contents) if contents.object().is_some())
            {
                inode.data = text_file(text.as_bytes());
                self.vfs.touch(ino, now);
            }
        }
    }
}

/// A file of `/proc` or `/sys`.
pub(crate) struct SystemEntry<'a> {
    pub(crate) path: &'a str,
    /// `None` for a regular file, whose text `procfs` generates.
    pub(crate) link_target: Option<&'static str>,
}

fn install_system_files(vfs: &mut Vfs, root: Ino, files: &[SystemEntry<'_>], now_ns: u64) {
    for &SystemEntry { path, link_target } in files {
        match link_target {
            Some(target) => {
                install(vfs, root, path, S_IFLNK | 0o777, InodeData::Symlink(target.as_bytes().into()), now_ns);
            }
            None => install(vfs, root, path, S_IFREG | 0o444, InodeData::Synthetic(path.into()), now_ns),
        }
    }
}
