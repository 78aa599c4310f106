//! Assembles a minimal guest: unpacks packages, adds boot scripts, and creates the kernel, initramfs and
//! disk.

use crate::apt::Debs;
use crate::tools::{command, find, run};
use crate::{Architecture, BuildOptions, Image, ImageError, Progress, initramfs, io_error};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

const RC: &str = include_str!("guest/rc");
const SHELL: &str = include_str!("guest/shell");
const INITTAB: &str = include_str!("guest/inittab");
const POWER_BUTTON: &str = include_str!("guest/power-button");

/// Returns all built-in image content, for the cache key.
pub(crate) fn builtin_content(architecture: Architecture) -> String {
    [RC, SHELL, INITTAB, POWER_BUTTON, include_str!("guest/init"), architecture.command_line()].concat()
}

/// Builds the image in `dir`.
pub(crate) fn assemble(
    options: &BuildOptions,
    debs: &Debs,
    dir: &Path,
    progress: &mut dyn Progress,
) -> Result<Image, ImageError> {
    let staging = dir.with_extension("new");
    if staging.exists() {
        fs::remove_dir_all(&staging).map_err(io_error("cannot clear", &staging))?;
    }
    let root = staging.join("root");
    let kernel = staging.join("kernel-package");
    for path in [&root, &kernel] {
        fs::create_dir_all(path).map_err(io_error("cannot create", path))?;
    }
    progress.step("unpacking packages", 3, 5);
    merge_usr(&root, &["bin", "sbin", "lib"])?;
    for (index, deb) in debs.packages.iter().enumerate() {
        progress.advance(index as u64, debs.packages.len() as u64);
        run(&format!("unpacking {}", deb.display()), command("dpkg-deb").arg("-x").arg(deb).arg(&root))?;
    }
    run("unpacking the kernel", command("dpkg-deb").arg("-x").arg(&debs.kernel).arg(&kernel))?;
    configure(&root, options)?;
    progress.step("creating the initramfs", 4, 5);
    extract_kernel(&kernel, &staging.join("kernel"))?;
    initramfs::write(&staging.join("initrd"), &root, &kernel, initramfs::INIT, options.architecture, &[])?;
    progress.step("creating the root disk", 5, 5);
    create_disk(&staging.join("disk.img"), &root, options.size_bytes)?;
    for path in [&root, &kernel] {
        fs::remove_dir_all(path).map_err(io_error("cannot remove", path))?;
    }
    let name =
        |path: &std::path::PathBuf| path.file_stem().map(|s| s.to_string_lossy().into_owned()).unwrap_or_default();
    let image = Image {
        architecture: options.architecture,
        kernel: dir.join("kernel"),
        initrd: dir.join("initrd"),
        disk: dir.join("disk.img"),
        command_line: options.architecture.command_line().into(),
        packages: debs.packages.iter().chain([&debs.kernel]).map(name).collect(),
    };
    replace_image(&image, &staging, dir)?;
    Ok(image)
}

/// Like `commit_image`, for a directory of the cache, which may have a damaged image.
///
/// Fails with `Io` if a file cannot be removed, written, synced or renamed. The old image may then be gone.
pub fn replace_image(image: &Image, staging: &Path, dir: &Path) -> Result<(), ImageError> {
    if dir.exists() {
        fs::remove_dir_all(dir).map_err(io_error("cannot clear", dir))?;
    }
    commit_image(image, staging, dir)
}

/// Writes the manifest and renames `staging` to `dir`. Fails if `dir` has any files.
pub(crate) fn commit_image(image: &Image, staging: &Path, dir: &Path) -> Result<(), ImageError> {
    let manifest = staging.join("manifest.json");
    let text = serde_json::to_string_pretty(image).unwrap_or_default();
    fs::write(&manifest, text).map_err(io_error("cannot write", &manifest))?;
    // Sync before the rename, so that a host crash cannot leave an incomplete image.
    for name in ["kernel", "initrd", "disk.img", "manifest.json"] {
        let path = staging.join(name);
        fs::File::open(&path).and_then(|file| file.sync_all()).map_err(io_error("cannot sync", &path))?;
    }
    fs::rename(staging, dir).and_then(|()| pollux_fs::sync_parent(dir)).map_err(io_error("cannot rename to", dir))
}

/// Creates Debian's merged-/usr symlinks, as an installer does before unpacking.
pub(crate) fn merge_usr(root: &Path, names: &[&str]) -> Result<(), ImageError> {
    for name in names {
        let target = root.join("usr").join(name);
        fs::create_dir_all(&target).map_err(io_error("cannot create", &target))?;
        let link = root.join(name);
        symlink(format!("usr/{name}"), &link).map_err(io_error("cannot link", &link))?;
    }
    Ok(())
}

/// Writes a file under the guest's root.
fn write(root: &Path, path: &str, text: &str, mode: u32) -> Result<(), ImageError> {
    let path = root.join(path);
    let dir = path.parent().unwrap_or(root);
    fs::create_dir_all(dir).map_err(io_error("cannot create", dir))?;
    fs::write(&path, text).map_err(io_error("cannot write", &path))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(mode)).map_err(io_error("cannot set permissions on", &path))
}

/// Creates the essential users, name resolution files and directories that package scripts would normally create.
fn create_base_files(root: &Path) -> Result<(), ImageError> {
    let read = |path: &str| {
        let path = root.join(path);
        fs::read_to_string(&path).map_err(io_error("cannot read", &path))
    };
    let write = |path: &str, text: &str, mode: u32| write(root, path, text, mode);
    let users = read("usr/share/base-passwd/passwd.master")?.replace(":*:", ":x:");
    write("etc/passwd", &users, 0o644)?;
    write("etc/group", &read("usr/share/base-passwd/group.master")?, 0o644)?;
    write("etc/hostname", "pollux\n", 0o644)?;
    write("etc/hosts", "127.0.0.1 localhost\n127.0.1.1 pollux\n", 0o644)?;
    write("etc/resolv.conf", "nameserver 10.0.2.3\n", 0o644)?;
    for name in ["dev", "proc", "sys", "run", "tmp"] {
        let path = root.join(name);
        fs::create_dir_all(&path).map_err(io_error("cannot create", &path))?;
    }
    let tmp = root.join("tmp");
    fs::set_permissions(&tmp, fs::Permissions::from_mode(0o1777))
        .map_err(io_error("cannot set permissions on", &tmp))?;
    // These are alternatives, which package scripts normally link.
    for (link, target) in [("usr/bin/awk", "mawk"), ("usr/bin/pager", "more")] {
        if !root.join(link).exists() {
            symlink(target, root.join(link)).map_err(io_error("cannot link", &root.join(link)))?;
        }
    }
    Ok(())
}

/// Adds the boot configuration, the init scripts and the overlay.
fn configure(root: &Path, options: &BuildOptions) -> Result<(), ImageError> {
    create_base_files(root)?;
    let write = |path: &str, text: &str, mode: u32| write(root, path, text, mode);
    write("etc/fstab", "/dev/vda / ext4 defaults 0 1\n", 0o644)?;
    write("etc/inittab", INITTAB, 0o644)?;
    write("etc/pollux/rc", RC, 0o755)?;
    write("etc/pollux/shell", SHELL, 0o755)?;
    write("etc/pollux/power-button", POWER_BUTTON, 0o755)?;
    write("root/.bashrc", "PS1='\\u@\\h:\\w# '\n", 0o644)?;
    fs::create_dir_all(root.join("etc/pollux/services"))
        .map_err(io_error("cannot create the services directory in", root))?;
    if let Some(overlay) = &options.overlay {
        let from = overlay.join(".");
        // Overlay files belong to root in the guest.
        let copy = ["-a", "--no-preserve=ownership"];
        run("copying the overlay", Command::new("cp").args(copy).arg(from).arg(root))?;
    }
    Ok(())
}

/// Copies the kernel out of its unpacked package.
///
/// Fails with `Missing` if the package has no bootable kernel, and with `Io` if a file cannot be read or written.
pub fn extract_kernel(package: &Path, to: &Path) -> Result<(), ImageError> {
    let boot = package.join("boot");
    let entries = fs::read_dir(&boot).map_err(io_error("cannot read", &boot))?;
    let is_kernel = |name: &std::ffi::OsString| name.to_string_lossy().starts_with("vmlinu");
    let kernel = entries.flatten().find(|e| is_kernel(&e.file_name())).ok_or(ImageError::Missing("kernel"))?.path();
    let bytes = fs::read(&kernel).map_err(io_error("cannot read", &kernel))?;
    if Architecture::of_kernel(&bytes).is_none() {
        return Err(ImageError::Missing("bootable kernel"));
    }
    fs::write(to, bytes).map_err(io_error("cannot write", to))
}

/// Creates an ext4 image of `root` with all files owned by root.
///
/// Fails with `MissingTool` without `mke2fs`, with `Ownership` if the caller is not root and neither `unshare` nor
/// `fakeroot` works, and with `DiskTooSmall`, `HostDiskFull`, `CommandFailed` or `Interrupted` if `mke2fs` does not
/// succeed.
pub fn create_disk(to: &Path, root: &Path, bytes: u64) -> Result<(), ImageError> {
    let mke2fs = find("mke2fs").ok_or(ImageError::MissingTool { tool: "mke2fs", package: "e2fsprogs" })?;
    let add_arguments = |command: &mut Command| {
        command.env("LC_ALL", "C").args(["-q", "-F", "-t", "ext4", "-m", "0", "-L", "pollux"]);
        command.args(["-E", "root_owner=0:0,lazy_itable_init=0,lazy_journal_init=0", "-d"]).arg(root).arg(to);
        command.arg(format!("{}k", bytes / 1024));
    };
    if rustix::process::geteuid().is_root() {
        let mut command = Command::new(&mke2fs);
        add_arguments(&mut command);
        return run("mke2fs", &mut command).map(drop);
    }
    // In a user namespace or under fakeroot, the caller's files appear to belong to root.
    let wrappers: [(&str, &[&str]); 2] = [("unshare", &["-r"]), ("fakeroot", &[])];
    for (wrapper, options) in wrappers {
        let Some(program) = find(wrapper) else { continue };
        let works = Command::new(&program).args(options).arg("true").output().is_ok_and(|o| o.status.success());
        if works {
            let mut command = Command::new(program);
            command.args(options).arg(&mke2fs);
            add_arguments(&mut command);
            return run("mke2fs", &mut command).map(drop);
        }
    }
    Err(ImageError::Ownership)
}
