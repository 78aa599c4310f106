//! What a start creates in a volume, or erases.

use super::disk::{Disk, new_image};
use super::*;

const CHOWN: u64 = 260;
const ENOENT: i64 = -2;

#[derive(PartialEq, Eq, Debug)]
struct Permissions {
    mode: u32,
    uid: u32,
    gid: u32,
}

impl Machine {
    fn permissions(&mut self, path: &str) -> Permissions {
        let stat = self.stat(path);
        let field = |at: usize| u32::from_le_bytes(stat[at..at + 4].try_into().expect("read a field"));
        Permissions { mode: field(24) & 0o7777, uid: field(28), gid: field(32) }
    }
}

fn mount(target: &str, subpath: &str) -> MountConfig {
    let source = MountSource::Volume { index: 0, subpath: subpath.into(), seeds: true };
    MountConfig { target: target.into(), source, is_read_only: false }
}

/// Boots with an ephemeral volume at `/data`, where the image has a file.
fn start_ephemeral(disk: Disk) -> Machine {
    let root = [drive::root_image(), drive::tar::entry("data/seed", b'0', "", &[7; 100_000])].concat();
    Machine::start_with(disk, root, |config| config.volumes[0].is_ephemeral = true)
}

#[test]
fn ephemeral_volume_is_like_a_new_one_even_if_it_was_full_or_the_power_has_failed() {
    let mut machine = start_ephemeral(Disk::new(new_image(256 << 10), 1));
    let new = machine.snapshot_tree();
    assert_eq!(Vec::from_iter(new.keys()), ["/data", "/data/seed"]);
    let root = machine.copy_path_to_guest(2, "/data");
    let attribute = machine.copy_path_to_guest(4, "user.a");
    assert_eq!(machine.syscall(CHMOD, &[AT_FDCWD, root, 0o700]), 0);
    assert_eq!(machine.syscall(LSETXATTR, &[root, attribute, root, 4, 0]), 0);
    for directory in ["/data/x", "/data/x/y"] {
        let path = machine.copy_path_to_guest(0, directory);
        assert_eq!(machine.syscall(MKDIR, &[AT_FDCWD, path, 0o755]), 0);
    }
    let fd = machine.open("/data/x/y/file", O_RDWR_CREAT) as u64;
    let old_name = machine.copy_path_to_guest(0, "/data/x/y/file");
    let new_name = machine.copy_path_to_guest(3, "/data/link");
    assert_eq!(machine.syscall(LINK, &[AT_FDCWD, old_name, AT_FDCWD, new_name, 0]), 0);
    let data = machine.copy_to_guest(1, &[1; 4096]);
    let mut offset = 0;
    while machine.syscall(PWRITE, &[fd, data, 4096, offset]) != ENOSPC {
        offset += 4096;
    }
    let full = machine.shut_down();

    let mut machine = start_ephemeral(Disk::new(full.clone(), 2));
    let requests = machine.disk.completed_requests;
    assert_eq!(machine.snapshot_tree(), new);
    // A volume that is not ephemeral shows what is on the disk.
    assert_eq!(Machine::start(Disk::new(machine.shut_down(), 3)).snapshot_tree(), new);
    for request in 1..=requests {
        let mut disk = Disk::new(full.clone(), request);
        disk.power_fails_after = request;
        let image = start_ephemeral(disk).disk.image_at_power_failure.expect("the power has failed");
        assert_eq!(start_ephemeral(Disk::new(image, 4)).snapshot_tree(), new, "power failure after request {request}");
    }
}

#[test]
fn every_user_may_write_to_the_subpaths_of_an_ephemeral_volume() {
    let mut image = new_image(256 << 10);
    for _ in 0..2 {
        let mut machine = Machine::start_with(Disk::new(image, 1), drive::root_image(), |config| {
            config.volumes[0].is_ephemeral = true;
            config.containers[0].user = "7:8".into();
            config.containers[0].mounts = vec![mount("/data", "scratch")];
        });
        assert_eq!(machine.permissions("/data"), Permissions { mode: 0o777, uid: 0, gid: 0 });
        assert_eq!(machine.open("/data/file", 0), ENOENT);
        assert!(machine.open("/data/file", O_RDWR_CREAT) >= 0);
        image = machine.shut_down();
    }
}

#[test]
fn missing_subpath_gets_the_permissions_of_its_parent() {
    let mut machine = Machine::start(Disk::new(new_image(256 << 10), 1));
    let path = machine.copy_path_to_guest(0, "/data/a");
    assert_eq!(machine.syscall(MKDIR, &[AT_FDCWD, path, 0o755]), 0);
    assert_eq!(machine.syscall(CHOWN, &[AT_FDCWD, path, 7, 8, 0]), 0);
    assert_eq!(machine.syscall(CHMOD, &[AT_FDCWD, path, 0o2770]), 0);
    let machine = Machine::start_with(Disk::new(machine.shut_down(), 2), drive::root_image(), |config| {
        config.containers[0].mounts = vec![mount("/data", "a/b/c")];
    });
    let mut machine = Machine::start(Disk::new(machine.shut_down(), 3));
    for path in ["/data/a/b", "/data/a/b/c"] {
        assert_eq!(machine.permissions(path), Permissions { mode: 0o2770, uid: 7, gid: 8 });
    }
}
