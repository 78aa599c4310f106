//! `cargo xtask pure`: checks that the pure crates (those that must do no I/O) compile without the standard library.
//!
//! `#![no_std]` does not prevent a dependency from using std, so the crates are checked against a sysroot that has only
//! `core` and `alloc`. This proves that neither they nor their dependencies can use a clock, a thread, a file, a socket
//! or the environment through std. It does not cover `extern` declarations in dependencies, which are reviewed by hand,
//! or build scripts and procedural macros.

use crate::ci;
use crate::tidy::PURE;
use anyhow::{Context, Result, bail, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The file name prefixes of the compiler's libraries that need no operating system.
const NO_STD_LIBRARIES: [&str; 4] = ["libcore-", "liballoc-", "libcompiler_builtins-", "librustc_std_workspace_core-"];

/// Checks the pure crates in a sysroot without std.
pub(crate) fn run(root: &Path) -> Result<()> {
    let target = host_target()?;
    let sysroot = root.join("target/pure/sysroot");
    create_sysroot(&sysroot, &target)?;
    ensure!(!compiles(&sysroot, &target, "extern crate std;")?, "pure: the reduced sysroot still has std");
    ensure!(
        compiles(&sysroot, &target, "extern crate alloc;")?,
        "pure: the sysroot in {} has no alloc; is this compiler's standard library installed?",
        sysroot.display()
    );
    let flags = format!("CARGO_TARGET_{}_RUSTFLAGS", target.to_uppercase().replace('-', "_"));
    let mut cargo = ci::cargo_command(root);
    // With `--target`, the flags do not apply to build scripts and procedural macros.
    cargo.args(["check", "--lib", "--target", &target]).env(flags, format!("--sysroot={}", sysroot.display()));
    cargo.env("CARGO_TARGET_DIR", root.join("target/pure"));
    for directory in PURE {
        let name = directory.rsplit('/').next().unwrap_or(directory);
        cargo.args(["-p", &format!("pollux-{name}")]);
    }
    ensure!(cargo.status().context("cannot run cargo")?.success(), "pure: a pure crate needs more than core and alloc");
    println!("pure: {} crates compile without a standard library", PURE.len());
    Ok(())
}

/// Returns the compiler's host triple.
fn host_target() -> Result<String> {
    let text = output(rustc().arg("-vV"))?;
    let host = text.lines().find_map(|line| line.strip_prefix("host: "));
    Ok(host.context("rustc -vV prints no host")?.to_owned())
}

fn rustc() -> Command {
    Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()))
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.output().context("cannot run rustc")?;
    if !output.status.success() {
        bail!("rustc failed: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Creates a sysroot with the current compiler's [`NO_STD_LIBRARIES`].
fn create_sysroot(sysroot: &Path, target: &str) -> Result<()> {
    let libraries = Path::new("lib/rustlib").join(target).join("lib");
    let from = PathBuf::from(output(rustc().args(["--print", "sysroot"]))?.trim()).join(&libraries);
    let to = sysroot.join(&libraries);
    if sysroot.exists() {
        fs::remove_dir_all(sysroot).with_context(|| format!("cannot remove {}", sysroot.display()))?;
    }
    fs::create_dir_all(&to).with_context(|| format!("cannot create {}", to.display()))?;
    for entry in fs::read_dir(&from).with_context(|| format!("cannot read {}", from.display()))? {
        let path = entry?.path();
        let name = path.file_name().context("the file has no name")?;
        if NO_STD_LIBRARIES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            fs::copy(&path, to.join(name)).with_context(|| format!("cannot copy {}", path.display()))?;
        }
    }
    Ok(())
}

/// Returns whether a crate with this source compiles against the sysroot.
fn compiles(sysroot: &Path, target: &str, text: &str) -> Result<bool> {
    let scratch = tempfile::tempdir().context("cannot create a temporary directory")?;
    let source = scratch.path().join("probe.rs");
    fs::write(&source, format!("#![no_std]\n{text}\n")).context("cannot write the probe")?;
    let status = rustc()
        .args(["--crate-type", "rlib", "--emit", "metadata", "--edition", "2024", "--target", target, "--out-dir"])
        .arg(scratch.path())
        .arg(format!("--sysroot={}", sysroot.display()))
        .arg(&source)
        .stderr(Stdio::null())
        .status()
        .context("cannot run rustc")?;
    Ok(status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysroot_rejects_crates_that_use_std() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let target = host_target().expect("find the host target");
        create_sysroot(directory.path(), &target).unwrap();
        let compiles = |text| compiles(directory.path(), &target, text).expect("run the compiler");
        assert!(compiles("extern crate alloc; pub fn f() -> alloc::vec::Vec<u8> { alloc::vec![1] }"));
        assert!(!compiles("extern crate std; pub fn f() -> std::time::Instant { std::time::Instant::now() }"));
    }
}
