//! Checks error messages with fake tools, and the output of one real build.
//!
//! Tests that need another `PATH` run in a child process, because changing the environment is not
//! thread-safe. The real build downloads about 140 MB, so it is a soak test. `crates/apps/cli/tests/debian.rs`
//! tests booting.

use pollux_image::{BuildOptions, Image, ImageError, Progress};
use pollux_types::Hint;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

const CHILD_ENV: &str = "POLLUX_TEST_IMAGE_CHILD";

/// Runs a build with the given fake tools (name, shell script) and returns its error output.
fn build_error(programs: &[(&str, &str)], has_keyring: bool) -> String {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let bin = dir.path().join("bin");
    fs::create_dir(&bin).expect("create the directory");
    for (name, script) in programs {
        fs::write(bin.join(name), format!("#!/bin/sh\n{script}\n")).expect("write the tool");
        fs::set_permissions(bin.join(name), fs::Permissions::from_mode(0o755)).expect("set the mode");
    }
    if has_keyring {
        fs::write(dir.path().join("keys.gpg"), "").expect("write the keyring");
    }
    let output = Command::new(std::env::current_exe().expect("find the test binary"))
        .args(["--exact", "missing_apt_is_reported", "--nocapture"])
        .current_dir(dir.path())
        .env("PATH", &bin)
        .env(CHILD_ENV, "1")
        .output()
        .expect("run the child");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

const FAKE_APT_CACHE_SCRIPT: &str = "echo linux-image-riscv64; echo '  Depends: linux-image-6.12.0-riscv64'";

fn build_error_with_apt(apt_get: &str) -> String {
    build_error(&[("apt-get", apt_get), ("apt-cache", FAKE_APT_CACHE_SCRIPT), ("dpkg-deb", ""), ("mke2fs", "")], true)
}

/// Prints the error of a build with the fake tools on `PATH`.
fn build_in_child() {
    // Use relative paths, as a user might.
    let options = BuildOptions {
        cache_dir: Some("cache".into()),
        mirror: Some("file:/nowhere".into()),
        keyring: Some("keys.gpg".into()),
        ..BuildOptions::default()
    };
    println!("{}", pollux_image::build(&options, &mut ()).expect_err("the fake tools fail").to_line());
}

#[test]
fn missing_apt_is_reported() {
    // `build_error` runs this test as its child process.
    if std::env::var_os(CHILD_ENV).is_some() {
        return build_in_child();
    }
    let text = build_error(&[], true);
    assert!(text.contains("apt-get is not installed") && text.contains("--kernel"), "{text}");
}

#[test]
fn missing_keyring_fails_before_apt_runs() {
    let tools = [("apt-get", "echo asked; exit 1"), ("apt-cache", ""), ("dpkg-deb", ""), ("mke2fs", "")];
    let text = build_error(&tools, false);
    assert!(text.contains("keys.gpg not found") && text.contains("--keyring"), "{text}");
    assert!(!text.contains("asked"), "{text}");
}

#[test]
fn signature_warning_fails_build() {
    let text = build_error_with_apt("echo 'W: GPG error: x: NO_PUBKEY 6ED0E7B82643E131' >&2; exit 0");
    assert!(text.contains("cannot verify the archive signature") && text.contains("6ED0E7B82643E131"), "{text}");
}

#[test]
fn unknown_package_is_reported() {
    let text = build_error_with_apt(
        "case \"$*\" in *update*) exit 0;; esac; echo 'E: Unable to locate package nosuch' >&2; exit 100",
    );
    assert!(text.contains("no package nosuch"), "{text}");
}

#[test]
fn full_disk_is_reported() {
    let text = build_error_with_apt("echo 'E: Write error - write (28: No space left on device)' >&2; exit 100");
    assert!(text.contains("no space left on this host's disk"), "{text}");
}

#[test]
fn apt_config_uses_absolute_paths() {
    let text = build_error_with_apt(
        "while read -r word value; do case \"$word $value\" in 'Dir::State \"/'*) found=found;; esac; done < \"$2\"
        echo \"E: Unable to locate package $found\" >&2; exit 100",
    );
    assert!(text.contains("no package found"), "{text}");
}

#[derive(Default)]
struct StepRecorder(Vec<String>);

impl Progress for StepRecorder {
    fn step(&mut self, name: &str, _index: usize, _total: usize) {
        self.0.push(name.into());
    }
    fn advance(&mut self, _done: u64, _total: u64) {}
    fn finish(&mut self) {}
}

#[test]
#[ignore = "needs apt, e2fsprogs and a download of 140 MB"]
fn soak_real_image_is_built_and_cached() {
    pollux_testing::require!("apt-get", "mke2fs");
    let cache = tempfile::tempdir().expect("create a temporary directory");
    let overlay = tempfile::tempdir().expect("create a temporary directory");
    fs::write(overlay.path().join("ours"), "laid over").expect("write the overlay file");
    let options = BuildOptions {
        cache_dir: Some(cache.path().into()),
        packages: vec!["redis-server".into()],
        overlay: Some(overlay.path().into()),
        size_bytes: 512 << 20,
        ..BuildOptions::default()
    };
    let mut steps = StepRecorder::default();
    let image = pollux_image::build(&options, &mut steps).expect("build the image");
    assert_eq!(steps.0.len(), 5, "{:?}", steps.0);
    let read_at = |path: &Path, offset: u64, bytes: usize| {
        let mut buffer = vec![0; bytes];
        let file = fs::File::open(path).expect("open the file");
        file.read_exact_at(&mut buffer, offset).expect("read the file");
        buffer
    };
    assert_eq!(read_at(&image.kernel, 56, 4), b"RSC\x05", "a Linux Image for RISC-V");
    assert_eq!(read_at(&image.initrd, 0, 6), b"070701", "a newc archive, not compressed");
    assert_eq!(read_at(&image.disk, 1024 + 0x38, 2), [0x53, 0xef], "an ext4 superblock");
    let disk = fs::metadata(&image.disk).expect("stat the disk");
    assert_eq!(disk.len(), 512 << 20);
    assert!(disk.blocks() * 512 < disk.len(), "the disk image must be sparse");
    assert!(image.packages.iter().any(|name| name.starts_with("redis-server_")), "{:?}", image.packages);

    // Check ownership and the overlay with debugfs, which ships with mke2fs.
    let debugfs = |request: &str| {
        let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
        let output = Command::new("debugfs").env("PATH", path).args(["-R", request]).arg(&image.disk).output();
        String::from_utf8_lossy(&output.expect("run debugfs").stdout).into_owned()
    };
    for file in ["/usr/bin/bash", "/etc/passwd", "/etc/pollux/rc"] {
        let text = debugfs(&format!("stat {file}"));
        let owner: Vec<_> = text.lines().find(|l| l.starts_with("User:")).unwrap_or(&text).split_whitespace().collect();
        assert_eq!((owner[1], owner[3]), ("0", "0"), "{file}: {text}");
    }
    assert_eq!(debugfs("cat /ours"), "laid over");

    let mut cached_steps = StepRecorder::default();
    assert_eq!(pollux_image::build(&options, &mut cached_steps).expect("find the cached image"), image);
    assert!(cached_steps.0.is_empty(), "a cached image needs no build steps");
    assert_eq!(Image::open(image.disk.parent().expect("the path has a parent")).expect("open the image"), image);

    let unknown = BuildOptions { packages: vec!["no-such-package-anywhere".into()], ..options.clone() };
    let error = pollux_image::build(&unknown, &mut ()).expect_err("the package does not exist");
    assert!(matches!(&error, ImageError::NoPackage { name } if name == "no-such-package-anywhere"), "{error}");
    let small = BuildOptions { size_bytes: 32 << 20, ..options };
    let error = pollux_image::build(&small, &mut ()).expect_err("the disk is too small");
    assert!(matches!(error, ImageError::DiskTooSmall), "{error}");
}
