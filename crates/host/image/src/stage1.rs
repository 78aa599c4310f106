//! The first stage of an installation: unpacks enough of Debian on the host for dpkg to run in a guest.
//!
//! Source: `first_stage_install` in debootstrap's `scripts/debian-common`.

use crate::apt::PackageSelection;
use crate::assemble::merge_usr;
use crate::tools::{command, run};
use crate::{ImageError, Progress, io_error};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// Packages that dpkg and its scripts need. They are unpacked on the host, as in debootstrap.
pub const REQUIRED_PACKAGES: [&str; 31] = [
    "base-files",
    "base-passwd",
    "bash",
    "bsdutils",
    "coreutils",
    "dash",
    "debconf",
    "debianutils",
    "diffutils",
    "dpkg",
    "findutils",
    "grep",
    "gzip",
    "hostname",
    "init-system-helpers",
    "libc-bin",
    "libpam-modules",
    "libpam-runtime",
    "login",
    "login.defs",
    "mawk",
    "mount",
    "ncurses-base",
    "ncurses-bin",
    "passwd",
    "perl-base",
    "sed",
    "sysvinit-utils",
    "tar",
    "util-linux",
    "tzdata",
];

/// Writes `text` to the file `name` in `dir`, and creates its parent directories.
///
/// Fails with `Io` if a directory cannot be created or the file cannot be written.
pub fn write(dir: &Path, name: &str, text: &str) -> Result<(), ImageError> {
    let path = dir.join(name);
    let parent = path.parent().unwrap_or(dir);
    fs::create_dir_all(parent).map_err(io_error("cannot create", parent))?;
    fs::write(&path, text).map_err(io_error("cannot write", &path))
}

/// Extracts the files of the package `deb` into `to`.
///
/// Fails with `CommandFailed`, `HostDiskFull` or `Interrupted` if `dpkg-deb` does not succeed.
pub fn unpack(deb: &Path, to: &Path) -> Result<(), ImageError> {
    run(&format!("unpacking {}", deb.display()), command("dpkg-deb").arg("-x").arg(deb).arg(to)).map(drop)
}

/// Creates an empty staging directory next to `dir`.
///
/// Fails with `Io` if an old one cannot be removed, or the new one cannot be created.
pub fn fresh_staging(dir: &Path) -> Result<PathBuf, ImageError> {
    let staging = dir.with_extension("new");
    if staging.exists() {
        fs::remove_dir_all(&staging).map_err(io_error("cannot clear", &staging))?;
    }
    fs::create_dir_all(&staging).map_err(io_error("cannot create", &staging))?;
    Ok(staging)
}

/// Unpacks the required packages and creates a dpkg database that lists only dpkg.
///
/// Fails as [`unpack`] does, with `Missing` if `selection` lacks dpkg, and with `Io` if `root` cannot be written.
pub fn unpack_required(
    root: &Path,
    required: &BTreeSet<String>,
    selection: &PackageSelection,
    progress: &mut dyn Progress,
) -> Result<(), ImageError> {
    merge_usr(root, &["bin", "sbin", "lib"])?;
    let debs: Vec<_> = selection.debs.iter().filter(|(name, _)| required.contains(name)).collect();
    for (index, (_, deb)) in debs.iter().enumerate() {
        progress.advance(index as u64, debs.len() as u64);
        unpack(deb, root)?;
        restore_merged_usr(root)?;
    }
    for name in ["dev", "proc", "sys", "run", "tmp", "mnt", "var/lib/dpkg/info", "var/lib/dpkg/updates"] {
        let path = root.join(name);
        fs::create_dir_all(&path).map_err(io_error("cannot create", &path))?;
    }
    let dpkg = control_of(&find_deb(selection, "dpkg")?)?;
    write(root, "var/lib/dpkg/status", &status_entry(&dpkg))?;
    for name in ["var/lib/dpkg/available", "var/lib/dpkg/info/dpkg.list", "etc/fstab"] {
        write(root, name, "")?;
    }
    // A temporary link, as in debootstrap, until the package registers its alternative.
    let awk = root.join("usr/bin/awk");
    if !awk.exists() {
        symlink("mawk", &awk).map_err(io_error("cannot link", &awk))?;
    }
    Ok(())
}

/// Moves `/bin`, `/sbin`, `/lib` and `/lib64` into `/usr` where they are directories. Ubuntu's packages have files
/// there, and `dpkg-deb` replaces the links to unpack them.
fn restore_merged_usr(root: &Path) -> Result<(), ImageError> {
    for name in ["bin", "sbin", "lib", "lib64"] {
        let path = root.join(name);
        if is_real_directory(&path) {
            move_tree(&path, &root.join("usr").join(name)).map_err(io_error("cannot move", &path))?;
            symlink(format!("usr/{name}"), &path).map_err(io_error("cannot link", &path))?;
        }
    }
    Ok(())
}

fn is_real_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

/// Renames `from` to `to`, and merges the directories that both have. Follows no link.
fn move_tree(from: &Path, to: &Path) -> io::Result<()> {
    if !is_real_directory(from) || !is_real_directory(to) {
        return fs::rename(from, to);
    }
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        move_tree(&entry.path(), &to.join(entry.file_name()))?;
    }
    fs::remove_dir(from)
}

fn find_deb(selection: &PackageSelection, name: &str) -> Result<PathBuf, ImageError> {
    selection.debs.iter().find(|(n, _)| n == name).map(|(_, p)| p.clone()).ok_or(ImageError::Missing("dpkg"))
}

/// Returns a package's control fields.
///
/// Fails with `CommandFailed` or `Interrupted` if `dpkg-deb` does not succeed.
pub fn control_of(deb: &Path) -> Result<String, ImageError> {
    let output = run(&format!("reading {}", deb.display()), command("dpkg-deb").arg("-f").arg(deb))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Converts control fields to the dpkg status entry of an installed package.
pub fn status_entry(control: &str) -> String {
    control.trim_end().replacen('\n', "\nStatus: install ok installed\n", 1) + "\n\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_outside_usr_are_merged_into_it() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let root = directory.path();
        for name in ["usr/lib/x/old", "lib/x/new", "lib64/ld.so"] {
            write(root, name, "").expect("write the file");
        }
        restore_merged_usr(root).expect("merge the directories");
        for name in ["lib/x/old", "usr/lib/x/new", "usr/lib64/ld.so", "lib64/ld.so"] {
            assert!(root.join(name).is_file(), "{name}");
        }
    }

    #[test]
    fn status_entry_matches_dpkg_format() {
        let text = status_entry("Package: a\nVersion: 1\nDescription: x\n y\n");
        assert_eq!(text, "Package: a\nStatus: install ok installed\nVersion: 1\nDescription: x\n y\n\n");
    }
}
