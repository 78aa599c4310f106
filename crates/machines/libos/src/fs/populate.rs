//! Built-in files added to the root image: devices, `/proc`, and the commonly read parts of `/sys`.
//!
//! Hardware descriptions are identical on every host.

use crate::LibosConfig;
use crate::fs::contents::FileContents;
use crate::fs::image::create_directories;
use crate::fs::proc::SystemFile;
use crate::fs::vfs::{Device, InodeData, ROOT, S_IFCHR, S_IFLNK, S_IFREG, Vfs};
use alloc::vec::Vec;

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

const SYMLINKS: [(&str, &str); 6] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/proc/mounts", "self/mounts"),
    ("/sys/devices/system/cpu/cpu0/subsystem", "../../cpu"),
];

/// Directories that always exist, with their permissions.
const DIRECTORIES: [(&str, u32); 8] = [
    ("/dev", 0o755),
    ("/dev/pts", 0o755),
    ("/dev/shm", 0o1777),
    ("/proc", 0o555),
    ("/sys", 0o555),
    ("/tmp", 0o1777),
    ("/run", 0o755),
    ("/var/tmp", 0o1777),
];

fn components(path: &str) -> Vec<&[u8]> {
    path.as_bytes().split(|&byte| byte == b'/').filter(|part| !part.is_empty()).collect()
}

/// Creates a file at `path`, replacing any entry from the image.
fn install(vfs: &mut Vfs, path: &str, mode: u32, data: InodeData, now_ns: u64) {
    let components = components(path);
    let Some((name, ancestors)) = components.split_last() else { return };
    // If the image has a file where a directory is needed, keep that file.
    let Ok(directory) = create_directories(vfs, ancestors, now_ns) else { return };
    let _ = vfs.unlink(directory, name, now_ns);
    let ino = vfs.add(mode, data, now_ns);
    let _ = vfs.link(directory, name, ino, now_ns);
}

/// Adds the machine's own names to `/etc/hosts`, as container engines do: programs look them up when they start.
fn add_hosts_entries(vfs: &mut Vfs, config: &LibosConfig) -> Option<()> {
    let find = |directory, name: &[u8]| Some(vfs.directory(directory).ok()?.entries.get(name)?.ino);
    let existing = match find(find(ROOT, b"etc")?, b"hosts") {
        None => &[][..],
        Some(ino) => match &vfs.get(ino).ok()?.data {
            InodeData::File(contents) => (*config.root).as_ref().get(contents.image.clone())?,
            _ => return None,
        },
    };
    let mut text = existing.to_vec();
    for (address, name) in [(b"127.0.0.1 ", &b"localhost"[..]), (b"127.0.1.1 ", &config.hostname)] {
        if !existing.split(u8::is_ascii_whitespace).any(|word| word == name) {
            text.extend([&b"\n"[..], address, name, b"\n"].concat());
        }
    }
    install(vfs, "/etc/hosts", S_IFREG | 0o644, InodeData::File(FileContents::from_bytes(&text)), config.epoch_ns);
    Some(())
}

pub(crate) fn add_builtin_files(vfs: &mut Vfs, config: &LibosConfig, system_files: &[(&str, SystemFile)]) {
    let now = config.epoch_ns;
    if let Ok(root) = vfs.get_mut(ROOT) {
        root.nlink += 1;
    }
    for (path, mode) in DIRECTORIES {
        if let Ok(directory) = create_directories(vfs, &components(path), now)
            && let Ok(inode) = vfs.get_mut(directory)
        {
            inode.mode = crate::fs::vfs::S_IFDIR | mode;
        }
    }
    for (path, device) in DEVICES {
        install(vfs, path, S_IFCHR | 0o666, InodeData::Device(device), now);
    }
    if config.has_orbit_port {
        install(vfs, super::orbit_port::PATH, S_IFCHR | 0o666, InodeData::Device(Device::OrbitPort), now);
    }
    add_hosts_entries(vfs, config);
    for &(path, file) in system_files {
        install(vfs, path, S_IFREG | 0o444, InodeData::Synthetic(file), now);
    }
    for (path, target) in SYMLINKS {
        install(vfs, path, S_IFLNK | 0o777, InodeData::Symlink(target.into()), now);
    }
    if let Ok(proc) = create_directories(vfs, &[b"proc"], now)
        && let Ok(directory) = vfs.directory_mut(proc)
    {
        directory.is_proc_root = true;
    }
}
