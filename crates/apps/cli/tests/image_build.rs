//! An interrupted `pollux image build --native` leaves no files or processes.
//!
//! Shell scripts stand in for the host's tools, and the guest's shell waits forever.

use crate::common::*;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const APT_GET: &str = r#"case "$*" in
*--download-only*) : > cache/archives/dpkg_1_all.deb ;;
*--simulate*) echo "Inst dpkg (1 x [all])" ;;
esac"#;
const DPKG_DEB: &str = r#"case "$1" in
-f) printf 'Package: dpkg\nVersion: 1\n' ;;
-x) cp "$POLLUX_TEST_SHELL" "$3/usr/bin/sh" ;;
esac"#;
/// Calls pause(2).
const SHELL: &str = r#"__asm__(".text; .globl _start; _start: mov $34, %eax; syscall; jmp _start");"#;

/// A build whose installer is running.
struct Build {
    process: Process,
    /// The installer's directory in `/proc`.
    installer_proc_dir: PathBuf,
    dir: tempfile::TempDir,
}

impl Build {
    fn start() -> Self {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let dir = temp.path();
        for name in ["bin", "tmp"] {
            fs::create_dir(dir.join(name)).unwrap();
        }
        for (name, script) in [("apt-get", APT_GET), ("apt-cache", ""), ("dpkg-deb", DPKG_DEB), ("mke2fs", "")] {
            let path = dir.join("bin").join(name);
            fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        fs::write(dir.join("sh.c"), SHELL).unwrap();
        fs::write(dir.join("keys"), "").unwrap();
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new(POLLUX);
        command.args(["image", "build", "--native", "--mirror", "file:/nowhere"]);
        for (flag, name) in [("--cache", "cache"), ("--keyring", "keys")] {
            command.arg(flag).arg(dir.join(name));
        }
        command
            .env("PATH", format!("{}:{path}", dir.join("bin").display()))
            .env("POLLUX_TEST_SHELL", compile(dir, "sh", &dir.join("sh.c")))
            .env("TMPDIR", dir.join("tmp"))
            .stdin(Stdio::null());
        let log = dir.join("build.log");
        command.stderr(fs::File::create(&log).unwrap());
        let mut process = Process { child: command.spawn().expect("spawn the process"), log };
        let machine = eventually("the machine runs", || {
            assert!(process.is_running(), "{}", process.log());
            find_control_socket(&dir.join("tmp")).and_then(|_| child_of(process.child.id()))
        });
        Self { process, installer_proc_dir: machine, dir: temp }
    }

    fn wait_for_installer_exit(&self) {
        eventually("the installer exits", || (!self.installer_proc_dir.exists()).then_some(()));
    }
}

/// Returns the installer's control socket, which exists once the installer runs.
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
fn interrupted_build_stops_its_installer_and_cleans_up() {
    for signal in [Signal::TERM, Signal::INT, Signal::HUP] {
        let mut build = Build::start();
        build.process.signal(signal);
        let status = build.process.wait(TIMEOUT).expect("the process exits");
        assert_eq!(status.code(), Some(1), "{}", build.process.log());
        assert!(build.process.log().contains("interrupted"), "{}", build.process.log());
        build.wait_for_installer_exit();
        let count = |name: &str| fs::read_dir(build.dir.path().join(name)).unwrap().count();
        assert_eq!(count("tmp"), 0, "no temporary files remain");
        assert_eq!(count("cache/roots"), 0, "no partial images remain");
    }
}

#[test]
fn killed_build_leaves_no_installer() {
    let mut build = Build::start();
    build.process.signal(Signal::KILL);
    let _ = build.process.wait(TIMEOUT);
    build.wait_for_installer_exit();
}
