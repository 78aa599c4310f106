//! An interrupted `pollux image build` leaves no files or processes, and overwrites nothing.
//!
//! Shell scripts stand in for the host's tools, and the guest's kernel is an endless loop.

use crate::common::*;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const APT_GET: &str = r#"case "$*" in
*--download-only*)
    for name in busybox-static dpkg linux-image-6-riscv64; do : > "cache/archives/${name}_1_all.deb"; done ;;
*--simulate*) for name in busybox-static dpkg linux-image-6-riscv64; do echo "Inst $name (1 x [all])"; done ;;
esac"#;
const DPKG_DEB: &str = r#"case "$1 $2" in
"-f "*) printf 'Package: dpkg\nVersion: 1\n' ;;
"-x "*linux-image*)
    mkdir -p "$3/boot" "$3/lib/modules/6/kernel"
    cp "$POLLUX_TEST_KERNEL" "$3/boot/vmlinux-6"
    for name in virtio_mmio virtio_blk ext4 virtio_net virtio-rng virtio_input evdev; do
        printf 'x\0depends=\0' > "$3/lib/modules/6/kernel/$name.ko"
    done ;;
"-x "*busybox*) mkdir -p "$3/bin"; : > "$3/bin/busybox" ;;
"--root-owner-group "*) : > "$4" ;;
esac"#;
/// Creates an empty file of the requested size.
const MKE2FS: &str = r#"for word; do before=$to; to=$size; size=$word; done; truncate -s "$size" "$to""#;

/// A Linux `Image` for RISC-V that jumps to itself.
fn kernel() -> [u8; 4096] {
    let mut image = [0; 4096];
    image[..4].copy_from_slice(&0x6fu32.to_le_bytes());
    image[8..16].copy_from_slice(&0x20_0000u64.to_le_bytes());
    image[16..24].copy_from_slice(&4096u64.to_le_bytes());
    image[48..60].copy_from_slice(b"RISCV\0\0\0RSC\x05");
    image
}

/// A build whose installer VM is running.
struct Build {
    process: Process,
    /// The VM's directory in `/proc`.
    vm_proc_dir: PathBuf,
    dir: tempfile::TempDir,
}

impl Build {
    fn start() -> Self {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let dir = temp.path();
        for name in ["bin", "tmp"] {
            fs::create_dir(dir.join(name)).unwrap();
        }
        for (name, script) in [("apt-get", APT_GET), ("apt-cache", ""), ("dpkg-deb", DPKG_DEB), ("mke2fs", MKE2FS)] {
            let path = dir.join("bin").join(name);
            fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        fs::write(dir.join("kernel"), kernel()).unwrap();
        fs::write(dir.join("keys"), "").unwrap();
        fs::write(dir.join("disk.img"), "precious").unwrap();
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new(POLLUX);
        command.args(["image", "build", "--packages", "", "--no-updates", "--mirror", "file:/nowhere"]);
        for (flag, name) in [("--cache", "cache"), ("--keyring", "keys"), ("--copy", "disk.img")] {
            command.arg(flag).arg(dir.join(name));
        }
        command
            .env("PATH", format!("{}:{path}", dir.join("bin").display()))
            .env("POLLUX_TEST_KERNEL", dir.join("kernel"))
            .env("TMPDIR", dir.join("tmp"))
            .stdin(Stdio::null());
        let log = dir.join("build.log");
        command.stderr(fs::File::create(&log).unwrap());
        let mut process = Process { child: command.spawn().expect("spawn the process"), log };
        let machine = eventually("the machine runs", || {
            assert!(process.is_running(), "{}", process.log());
            find_control_socket(&dir.join("tmp")).and_then(|_| child_of(process.child.id()))
        });
        Self { process, vm_proc_dir: machine, dir: temp }
    }

    fn assert_no_side_effects(&self) {
        eventually("the VM exits", || (!self.vm_proc_dir.exists()).then_some(()));
        let dir = self.dir.path();
        assert_eq!(fs::read(dir.join("disk.img")).unwrap(), b"precious");
    }
}

/// Returns the VM's control socket, which exists once the VM runs.
fn find_control_socket(tmp: &Path) -> Option<PathBuf> {
    let dir = fs::read_dir(tmp).ok()?.flatten().next()?.path();
    let mut names = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
    names.find(|path| path.extension().is_some_and(|e| e == "sock"))
}

fn child_of(pid: u32) -> Option<PathBuf> {
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
    Some(Path::new("/proc").join(children.split_whitespace().next()?))
}

#[test]
fn interrupted_build_stops_its_vm_and_cleans_up() {
    for signal in [Signal::TERM, Signal::INT, Signal::HUP] {
        let mut build = Build::start();
        build.process.signal(signal);
        let status = build.process.wait(TIMEOUT).expect("the process exits");
        assert_eq!(status.code(), Some(1), "{}", build.process.log());
        assert!(build.process.log().contains("interrupted"), "{}", build.process.log());
        build.assert_no_side_effects();
        let count = |name: &str| fs::read_dir(build.dir.path().join(name)).unwrap().count();
        assert_eq!(count("tmp"), 0, "no temporary files remain");
        assert_eq!(count("cache/images"), 0, "no partial images remain");
    }
}

#[test]
fn killed_build_leaves_no_vm() {
    let mut build = Build::start();
    build.process.signal(Signal::KILL);
    let _ = build.process.wait(TIMEOUT);
    build.assert_no_side_effects();
}
