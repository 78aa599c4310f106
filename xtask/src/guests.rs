//! `cargo xtask guests`: checks that the committed guest binaries match their sources.
//!
//! Each `guests/NAME/build.sh` runs in a copy of `guests/`, and the resulting ELF files are compared with the
//! committed ones. If the cross compiler's version differs from the file `compiler-version`, the guest is
//! only built, and a message says so.

use anyhow::{Context, Result, bail, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const COMPILER: &str = "riscv64-unknown-elf-gcc";

/// Rebuilds every guest that has a `build.sh`.
pub(crate) fn run(root: &Path) -> Result<()> {
    let version = Command::new(COMPILER).arg("-dumpfullversion").output();
    let version = version.with_context(|| format!("guests: cannot run {COMPILER} (.ci/install-tools installs it)"))?;
    let version = String::from_utf8_lossy(&version.stdout).trim().to_owned();
    let mut compared = 0;
    for guest in subdirectories(&root.join("guests"))? {
        if guest.join("build.sh").exists() {
            compared += check(&guest, &version).with_context(|| format!("guests: {}", guest.display()))?;
        } else if let Some(program) = programs(&guest)?.first() {
            bail!("guests: {} has no build.sh", program.display());
        }
    }
    println!("guests: {compared} binaries match their sources");
    Ok(())
}

/// Rebuilds one guest; returns how many programs were compared.
fn check(guest: &Path, version: &str) -> Result<usize> {
    let scratch = tempfile::tempdir().context("cannot create a temporary directory")?;
    let guests_copy = scratch.path().join("guests");
    copy_files(guest.parent().context("the guest has no parent directory")?, &guests_copy)?;
    let guest_copy = guests_copy.join(guest.file_name().context("the guest's directory has no name")?);
    let committed = programs(&guest_copy)?;
    ensure!(!committed.is_empty(), "no program (*.elf) is committed");
    for program in &committed {
        fs::remove_file(program)?;
    }
    let recorded_version = fs::read_to_string(guest.join("compiler-version")).unwrap_or_default();
    let output = Command::new("sh").arg("build.sh").current_dir(&guest_copy).output()?;
    ensure!(output.status.success(), "build.sh failed:\n{}", String::from_utf8_lossy(&output.stderr));
    if recorded_version.trim() != version {
        println!(
            "guests: {} was built with gcc {:?}, but this is {version}: it builds, and is not compared",
            guest.display(),
            recorded_version.trim()
        );
        return Ok(0);
    }
    for program in &committed {
        let name = program.strip_prefix(&guest_copy)?;
        let built = fs::read(program).with_context(|| format!("build.sh did not create {}", name.display()))?;
        if built != fs::read(guest.join(name))? {
            bail!("{} does not match its sources with gcc {version}\nhint: rebuild and commit it", name.display());
        }
    }
    Ok(committed.len())
}

/// Returns the subdirectories of a directory, which need not exist.
fn subdirectories(directory: &Path) -> Result<Vec<PathBuf>> {
    if !directory.exists() {
        return Ok(Vec::new());
    }
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// Returns the ELF files below a directory.
fn programs(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(programs(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "elf") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

fn copy_files(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let path = entry?.path();
        let target = to.join(path.file_name().context("the file has no name")?);
        if path.is_dir() {
            copy_files(&path, &target)?;
        } else {
            fs::copy(&path, &target)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_binary_is_found() {
        let guests = tempfile::tempdir().expect("create a temporary directory");
        let guest = guests.path().join("tiny");
        fs::create_dir(&guest).unwrap();
        let write = |name: &str, text: &str| fs::write(guest.join(name), text).unwrap();
        write("build.sh", "cat source > tiny.elf");
        write("source", "one");
        write("tiny.elf", "one");
        write("compiler-version", "1\n");
        assert_eq!(check(&guest, "1").expect("check an up-to-date binary"), 1);
        write("source", "two");
        let error = check(&guest, "1").expect_err("an outdated binary must be rejected");
        assert!(error.to_string().contains("does not match its sources with gcc 1"), "{error}");
        assert_eq!(
            check(&guest, "2").expect("build with another compiler version"),
            0,
            "nothing is compared with another compiler"
        );
        write("build.sh", "exit 1");
        assert!(check(&guest, "1").is_err());
        assert_eq!(fs::read(guest.join("tiny.elf")).expect("read the committed binary"), b"one");
    }

    #[test]
    fn guest_may_use_sources_of_another_guest() {
        let guests = tempfile::tempdir().expect("create a temporary directory");
        for (name, text) in [
            ("tiny/library", "shared"),
            ("reboot/build.sh", "cat ../tiny/library > reboot.elf"),
            ("reboot/reboot.elf", "shared"),
            ("reboot/compiler-version", "1"),
        ] {
            let path = guests.path().join(name);
            fs::create_dir_all(path.parent().expect("the path has a parent")).unwrap();
            fs::write(path, text).unwrap();
        }
        assert_eq!(check(&guests.path().join("reboot"), "1").expect("build the guest"), 1);
    }
}
