//! Builds the initramfs: busybox, the modules needed to mount the root disk, and an init script.
//!
//! To save guest instructions at boot, it is uncompressed and the modules are stripped (see `module`).

use crate::{Architecture, ImageError, io_error, module};
use cpio::newc::Builder;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};

/// Modules for the root disk, network, entropy and power button. Dependencies are added automatically.
const MODULES: [&str; 6] = ["virtio_mmio", "virtio_blk", "ext4", "virtio_net", "virtio-rng", "evdev"];
/// The init script for minimal guests.
pub(crate) const INIT: &str = include_str!("guest/init");
const DIRECTORY_MODE: u32 = 0o040_755;
const EXECUTABLE_MODE: u32 = 0o100_755;
const FILE_MODE: u32 = 0o100_644;

/// Writes the initramfs for the kernel package unpacked in `kernel`, with the busybox from `root`.
///
/// Fails with `Missing` if there are no modules or no busybox, and with `Io` if a file cannot be read or written. `to`
/// may then be incomplete.
pub fn write(
    to: &Path,
    root: &Path,
    kernel: &Path,
    init: &str,
    architecture: Architecture,
    extra_modules: &[&str],
) -> Result<(), ImageError> {
    let releases_dir = kernel.join("usr/lib/modules");
    let releases_dir = if releases_dir.is_dir() { releases_dir } else { kernel.join("lib/modules") };
    let entries = fs::read_dir(&releases_dir).map_err(io_error("cannot read", &releases_dir))?;
    let modules = entries.flatten().next().ok_or(ImageError::Missing("kernel modules"))?.path();
    let order = load_order(&modules, &[&[architecture.power_button_module()], extra_modules].concat())?;
    let busybox_path = busybox(root)?;
    let busybox = fs::read(&busybox_path).map_err(io_error("cannot read", &busybox_path))?;
    let mut out = BufWriter::new(File::create(to).map_err(io_error("cannot create", to))?);
    let mut add = |name: &str, mode: u32, content: &[u8]| -> std::io::Result<()> {
        let mut entry = Builder::new(name).mode(mode).nlink(1).mtime(0).write(&mut out, content.len() as u32);
        entry.write_all(content)?;
        entry.finish()?;
        Ok(())
    };
    let write_error = || io_error("cannot write", to);
    for dir in ["bin", "dev", "proc", "sys", "root", "modules"] {
        add(dir, DIRECTORY_MODE, b"").map_err(write_error())?;
    }
    add("bin/busybox", EXECUTABLE_MODE, &busybox).map_err(write_error())?;
    let mut order_text = String::new();
    for path in &order {
        let name = path.file_name().and_then(|n| n.to_str()).unwrap_or("module").trim_end_matches(".xz");
        add(&format!("modules/{name}"), FILE_MODE, &module::strip_module(read_module(path)?)).map_err(write_error())?;
        order_text.push_str(&format!("{name}\n"));
    }
    add("modules/order", FILE_MODE, order_text.as_bytes()).map_err(write_error())?;
    add("init", EXECUTABLE_MODE, init.as_bytes()).map_err(write_error())?;
    cpio::newc::trailer(&mut out).and_then(|out| out.flush()).map_err(write_error())
}

/// Finds the static busybox under `root`.
///
/// Fails with `Missing` if it is in neither `usr/bin` nor `bin`.
pub fn busybox(root: &Path) -> Result<PathBuf, ImageError> {
    let paths = ["usr/bin/busybox", "bin/busybox"].map(|p| root.join(p));
    paths.into_iter().find(|p| p.is_file()).ok_or(ImageError::Missing("busybox"))
}

/// Writes an initramfs with `program` as init and a mount point for `proc`.
pub(crate) fn write_program(to: &Path, program: &[u8]) -> std::io::Result<()> {
    let mut out = BufWriter::new(File::create(to)?);
    for (name, mode, content) in [("proc", DIRECTORY_MODE, &b""[..]), ("init", EXECUTABLE_MODE, program)] {
        let mut entry = Builder::new(name).mode(mode).nlink(1).mtime(0).write(&mut out, content.len() as u32);
        entry.write_all(content)?;
        entry.finish()?;
    }
    cpio::newc::trailer(&mut out)?.flush()
}

/// Reads a module, decompressing it if necessary.
fn read_module(path: &Path) -> Result<Vec<u8>, ImageError> {
    let file = File::open(path).map_err(io_error("cannot open", path))?;
    let mut content = Vec::new();
    if path.extension().is_some_and(|e| e == "xz") {
        let unpacked = lzma_rs::xz_decompress(&mut BufReader::new(file), &mut content);
        unpacked.map_err(|e| io_error("cannot unpack", path)(std::io::Error::other(format!("{e:?}"))))?;
    } else {
        std::io::Read::read_to_end(&mut BufReader::new(file), &mut content).map_err(io_error("cannot read", path))?;
    }
    Ok(content)
}

/// Returns the files of [`MODULES`], `extra_modules` and their dependencies in load order.
///
/// Dependencies come from the modules themselves, because `modules.dep` exists only after installation.
fn load_order(modules: &Path, extra_modules: &[&str]) -> Result<Vec<PathBuf>, ImageError> {
    let mut module_files = Vec::new();
    collect_module_files(&modules.join("kernel"), &mut module_files);
    let find = |name: &str| {
        let normalize = |n: &str| n.replace('-', "_");
        let matches = |p: &&PathBuf| {
            let file = p.file_name().and_then(|f| f.to_str()).unwrap_or_default();
            file.split(".ko").next().is_some_and(|stem| normalize(stem) == normalize(name))
        };
        module_files.iter().find(matches).cloned()
    };
    let mut order = Vec::new();
    let mut visited = BTreeSet::new();
    // A missing module is assumed to be built in.
    for path in MODULES.iter().chain(&["crc32c_generic"]).chain(extra_modules).filter_map(|name| find(name)) {
        add_with_dependencies(path, &find, &mut visited, &mut order)?;
    }
    // ext4 requests "crc32c" by name on first use, so load it first.
    order.sort_by_key(|path: &PathBuf| !path.to_string_lossy().contains("crc32c_generic"));
    if order.is_empty() { Err(ImageError::Missing("kernel modules")) } else { Ok(order) }
}

fn add_with_dependencies(
    path: PathBuf,
    find: &dyn Fn(&str) -> Option<PathBuf>,
    visited: &mut BTreeSet<PathBuf>,
    order: &mut Vec<PathBuf>,
) -> Result<(), ImageError> {
    if !visited.insert(path.clone()) {
        return Ok(());
    }
    let content = read_module(&path)?;
    for name in parse_dependencies(&content) {
        if let Some(dependency) = find(&name) {
            add_with_dependencies(dependency, find, visited, order)?;
        }
    }
    order.push(path);
    Ok(())
}

/// Parses `depends=` from a module's `.modinfo`.
fn parse_dependencies(module: &[u8]) -> Vec<String> {
    const KEY: &[u8] = b"\0depends=";
    let Some(offset) = module.windows(KEY.len()).position(|window| window == KEY) else { return Vec::new() };
    let rest = &module[offset + KEY.len()..];
    let value = &rest[..rest.iter().position(|b| *b == 0).unwrap_or(0)];
    String::from_utf8_lossy(value).split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

fn collect_module_files(dir: &Path, files: &mut Vec<PathBuf>) {
    let mut entries: Vec<_> = fs::read_dir(dir).into_iter().flatten().flatten().map(|e| e.path()).collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            collect_module_files(&path, files);
        } else if path.to_string_lossy().contains(".ko") {
            files.push(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_module_dependencies() {
        let module = b"junk\0license=GPL\0depends=mbcache,jbd2,crc16\0name=ext4\0";
        assert_eq!(parse_dependencies(module), ["mbcache", "jbd2", "crc16"]);
        assert!(parse_dependencies(b"junk\0depends=\0x").is_empty());
        assert!(parse_dependencies(b"junk").is_empty());
    }
}
