//! Imports a bootable disk image by extracting its kernel, initrd and command line.
//!
//! ```text
//!   qcow2 ─► qemu-img ─┐
//!   raw ───────────────┴─► partition table (GPT, MBR, none) ─► each ext4 ─► /boot/extlinux, /boot/grub, /boot/vmlinu*
//! ```
//!
//! The image is untrusted: all sizes are bounded, paths cannot escape its file systems, and qcow2 files that
//! refer to other host files are rejected. The libraries for GPT and ext4 panic, allocate terabytes or run for hours on
//! some images, so they run in a child process with resource limits.

use crate::assemble::commit_image;
use crate::bootconfig::{self, BootEntry};
use crate::file_lock::FileLock;
use crate::tools::{find, output, run};
use crate::{Architecture, Image, ImageError, Progress, copy_disk_image, io_error};
use ext4_view::{Ext4, Ext4Read};
use pollux_types::Hint;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

const MAX_KERNEL_BYTES: u64 = 256 << 20;
const MAX_INITRD_BYTES: u64 = 512 << 20;
const MAX_CONFIG_BYTES: u64 = 1 << 20;
const MAX_PARTITIONS: usize = 128;
const SECTOR_BYTES: u64 = 512;
/// The limits of the process that reads an image's file systems: bytes of memory, seconds of CPU time, and no core dump.
const READER_LIMITS: [(Resource, u64); 3] = [(Resource::Data, 2 << 30), (Resource::Cpu, 60), (Resource::Core, 0)];

/// Exposes a partition as a block device for the ext4 reader.
struct PartitionReader {
    disk: File,
    start: u64,
    bytes: u64,
}

impl Ext4Read for PartitionReader {
    fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let end = offset.checked_add(buffer.len() as u64);
        if end.is_none_or(|end| end > self.bytes) {
            return Err("read beyond the end of the partition".into());
        }
        Ok(self.disk.read_exact_at(buffer, self.start + offset)?)
    }
}

/// A partition's number (0 for the entire disk) and byte range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Partition {
    number: u32,
    start: u64,
    bytes: u64,
}

struct BootFiles {
    architecture: Architecture,
    kernel: Vec<u8>,
    initrd: Vec<u8>,
    command_line: String,
}

/// The first line of the child process's output, as JSON. The kernel and the initrd follow it.
#[derive(Serialize, Deserialize)]
enum ReaderResponse {
    Found { architecture: Architecture, command_line: String, kernel_bytes: usize },
    Failed { message: String, hint: Option<String> },
}

/// Imports the disk in `file` into the new image directory `dir`. `file` is not modified.
///
/// `reader` must start a process that passes two further arguments to [`print_boot_files`].
///
/// Fails with `InvalidInput` or `UnusableFile` if `dir` exists or the disk has no usable kernel or format, with `Io`
/// if a file cannot be read or written, or with the error of `qemu-img`. It leaves no partial image.
pub fn import(file: &Path, dir: &Path, mut reader: Command, progress: &mut dyn Progress) -> Result<Image, ImageError> {
    import_with(file, dir, &mut |disk| run_reader(&mut reader, disk, file), progress)
}

fn run_reader(reader: &mut Command, disk: &Path, display_path: &Path) -> Result<BootFiles, ImageError> {
    let output = output("reading the image", reader.arg(disk).arg(display_path), &mut || ())?;
    let damaged = || ImageError::UnusableFile {
        message: format!(
            "cannot read {}: its partition table or a file system is damaged (the reader ended with {})",
            display_path.display(),
            output.status
        ),
        hint: "check it with fdisk and e2fsck, or download it again".into(),
    };
    if !output.status.success() {
        return Err(damaged());
    }
    let mut parts = output.stdout.splitn(2, |byte| *byte == b'\n');
    let line = parts.next().unwrap_or_default();
    let files = parts.next().unwrap_or_default();
    match serde_json::from_slice(line).map_err(|_| damaged())? {
        ReaderResponse::Found { architecture, command_line, kernel_bytes } => {
            let (kernel, initrd) = files.split_at_checked(kernel_bytes).ok_or_else(damaged)?;
            Ok(BootFiles { architecture, kernel: kernel.into(), initrd: initrd.into(), command_line })
        }
        ReaderResponse::Failed { message, hint: None } => Err(ImageError::InvalidInput(message)),
        ReaderResponse::Failed { message, hint: Some(hint) } => Err(ImageError::UnusableFile { message, hint }),
    }
}

/// The child process of [`import`]. Limits its own resources, and writes the boot files of the raw image `disk`, or the
/// cause of a failure, to standard output. `display_path` names the disk in messages.
///
/// Fails only if the limits cannot be set or standard output cannot be written.
pub fn print_boot_files(disk: &Path, display_path: &Path) -> io::Result<()> {
    for (resource, limit) in READER_LIMITS {
        let limit = Some(getrlimit(resource).current.map_or(limit, |current| current.min(limit)));
        setrlimit(resource, Rlimit { current: limit, maximum: limit })?;
    }
    let mut stdout = io::stdout().lock();
    match find_boot_files(disk, display_path) {
        Ok(BootFiles { architecture, kernel, initrd, command_line }) => {
            let response = ReaderResponse::Found { architecture, command_line, kernel_bytes: kernel.len() };
            writeln!(stdout, "{}", serde_json::to_string(&response)?)?;
            stdout.write_all(&kernel)?;
            stdout.write_all(&initrd)?;
        }
        Err(error) => {
            let response = ReaderResponse::Failed { message: error.to_string(), hint: error.hint() };
            writeln!(stdout, "{}", serde_json::to_string(&response)?)?;
        }
    }
    stdout.flush()
}

/// Returns the boot files of a raw image.
type Extractor<'a> = &'a mut dyn FnMut(&Path) -> Result<BootFiles, ImageError>;

fn import_with(file: &Path, dir: &Path, extract: Extractor, progress: &mut dyn Progress) -> Result<Image, ImageError> {
    const STEPS: usize = 3;
    if dir.exists() {
        return Err(ImageError::InvalidInput(format!("{} already exists", dir.display())));
    }
    // The directory is the user's, so any fixed name may be in use.
    let parent = dir.parent().unwrap_or(dir);
    fs::create_dir_all(parent).map_err(io_error("cannot create", parent))?;
    let staging =
        tempfile::TempDir::with_prefix_in("pollux-import-", parent).map_err(io_error("cannot write to", parent))?;
    let result = import_into(file, dir, staging.path(), extract, progress, STEPS);
    progress.finish();
    result
}

fn import_into(
    file: &Path,
    dir: &Path,
    staging: &Path,
    extract: Extractor,
    progress: &mut dyn Progress,
    steps: usize,
) -> Result<Image, ImageError> {
    let disk = staging.join("disk.img");
    progress.step("copying the disk", 1, steps);
    copy_raw(file, &disk)?;
    progress.step("looking for a kernel", 2, steps);
    let found = extract(&disk)?;
    progress.step("storing the image", 3, steps);
    for (name, bytes) in [("kernel", &found.kernel), ("initrd", &found.initrd)] {
        let path = staging.join(name);
        fs::write(&path, bytes).map_err(io_error("cannot write", &path))?;
    }
    let image = Image {
        architecture: found.architecture,
        kernel: dir.join("kernel"),
        initrd: dir.join("initrd"),
        disk: dir.join("disk.img"),
        command_line: found.command_line,
        packages: Vec::new(),
    };
    commit_image(&image, staging, dir)?;
    Ok(image)
}

/// Copies a raw or qcow2 image to a raw file.
fn copy_raw(from: &Path, to: &Path) -> Result<(), ImageError> {
    let mut header = Vec::new();
    let file = File::open(from).map_err(io_error("cannot open", from))?;
    if !file.metadata().map_err(io_error("cannot read", from))?.is_file() {
        return Err(ImageError::InvalidInput(format!("{} is not a regular file", from.display())));
    }
    file.take(104).read_to_end(&mut header).map_err(io_error("cannot read", from))?;
    if !header.starts_with(b"QFI\xfb") {
        return copy_disk_image(from, to).map_err(io_error("cannot copy", from));
    }
    reject_external_files(&header, from)?;
    let program = find("qemu-img").ok_or_else(|| ImageError::UnusableFile {
        message: format!("cannot read qcow2 image {}: qemu-img is not installed", from.display()),
        hint: "install the Debian package qemu-utils".into(),
    })?;
    let absolute = std::path::absolute(from).map_err(io_error("cannot find", from))?;
    let mut convert = Command::new(program);
    convert.args(["convert", "-f", "qcow2", "-O", "raw"]).arg(absolute).arg(to);
    run("qemu-img convert", &mut convert).map(drop)
}

/// Rejects qcow2 images with a backing or external data file, which could expose any host file.
fn reject_external_files(header: &[u8], from: &Path) -> Result<(), ImageError> {
    let read_be = |offset: usize, bytes: usize| {
        header.get(offset..offset + bytes).map(|b| b.iter().fold(0u64, |n, b| n << 8 | u64::from(*b)))
    };
    let backing = read_be(8, 8) != Some(0);
    // From version 3, feature bit 2 indicates an external data file.
    let external = read_be(4, 4) != Some(2) && read_be(72, 8).is_none_or(|features| features & 4 != 0);
    if backing || external {
        return Err(ImageError::UnusableFile {
            message: format!("qcow2 image {} needs another file", from.display()),
            hint: "flatten it with `qemu-img convert -O raw`".into(),
        });
    }
    Ok(())
}

fn find_boot_files(disk: &Path, display_path: &Path) -> Result<BootFiles, ImageError> {
    let mut filesystems = Vec::new();
    for partition in partitions(disk)? {
        let reader = PartitionReader {
            disk: File::open(disk).map_err(io_error("cannot open", disk))?,
            start: partition.start,
            bytes: partition.bytes,
        };
        if let Ok(filesystem) = Ext4::load(Box::new(reader)) {
            filesystems.push((partition, filesystem));
        }
    }
    if filesystems.is_empty() {
        return Err(ImageError::InvalidInput(format!(
            "no ext4 file system found in {} or in its GPT or MBR partitions",
            display_path.display()
        )));
    }
    let root = filesystems.iter().find(|(_, filesystem)| filesystem.exists("/etc").unwrap_or(false));
    let root = root.map(|(partition, _)| *partition);
    for (_, filesystem) in &filesystems {
        // Try /boot, then the root of a separate boot partition.
        for prefix in ["/boot", ""] {
            if let Some(found) = read_boot_files(filesystem, prefix, root)? {
                return Ok(found);
            }
        }
    }
    Err(ImageError::UnusableFile {
        message: format!(
            "no /boot/extlinux/extlinux.conf, /boot/grub/grub.cfg or /boot/vmlinuz-* found in {}",
            display_path.display()
        ),
        hint: "extract the kernel and initrd yourself and pass --kernel FILE --initrd FILE --disk FILE".into(),
    })
}

/// Returns the partitions, or the entire disk if it has none.
fn partitions(disk: &Path) -> Result<Vec<Partition>, ImageError> {
    let file = File::open(disk).map_err(io_error("cannot open", disk))?;
    let total = file.metadata().map_err(io_error("cannot read", disk))?.len();
    let entire_disk = Partition { number: 0, start: 0, bytes: total };
    let is_within_disk = |p: &Partition| p.bytes > 0 && p.start.checked_add(p.bytes).is_some_and(|end| end <= total);
    let gpt = gpt::GptConfig::new().writable(false).only_valid_headers(true).open(disk);
    let mut found: Vec<Partition> = match gpt {
        Ok(table) => {
            let to_partition = |(number, p): (&u32, &gpt::partition::Partition)| {
                let sectors = p.last_lba.checked_sub(p.first_lba)?.checked_add(1)?;
                let start = p.first_lba.checked_mul(SECTOR_BYTES)?;
                Some(Partition { number: *number, start, bytes: sectors.checked_mul(SECTOR_BYTES)? })
            };
            table
                .partitions()
                .iter()
                .filter(|(_, p)| p.is_used())
                .take(MAX_PARTITIONS)
                .filter_map(to_partition)
                .collect()
        }
        Err(_) => {
            let mut sector = [0; SECTOR_BYTES as usize];
            match file.read_exact_at(&mut sector, 0) {
                Ok(()) => parse_mbr(&sector),
                Err(_) => Vec::new(),
            }
        }
    };
    found.retain(is_within_disk);
    if found.is_empty() { Ok(vec![entire_disk]) } else { Ok(found) }
}

/// Parses the four primary partitions of an MBR.
fn parse_mbr(sector: &[u8; SECTOR_BYTES as usize]) -> Vec<Partition> {
    if sector[510..] != [0x55, 0xaa] {
        return Vec::new();
    }
    let read_le32 = |offset: usize| {
        u64::from(u32::from_le_bytes([sector[offset], sector[offset + 1], sector[offset + 2], sector[offset + 3]]))
    };
    (0..4u32)
        .map(|index| {
            let offset = 446 + 16 * index as usize;
            let start = read_le32(offset + 8) * SECTOR_BYTES;
            let bytes = read_le32(offset + 12) * SECTOR_BYTES;
            Partition { number: index + 1, start, bytes }
        })
        .collect()
}

/// Reads the boot files from a file system whose `/boot` is at `prefix`.
fn read_boot_files(filesystem: &Ext4, prefix: &str, root: Option<Partition>) -> Result<Option<BootFiles>, ImageError> {
    let config = |name: &str| {
        let text = read_limited(filesystem, &format!("{prefix}/{name}"), MAX_CONFIG_BYTES).ok()?;
        Some(String::from_utf8_lossy(&text).into_owned())
    };
    let entry = config("extlinux/extlinux.conf").and_then(|text| bootconfig::parse_extlinux(&text));
    let entry = entry.or_else(|| config("grub/grub.cfg").and_then(|text| bootconfig::parse_grub(&text)));
    let Some(entry) = entry.or_else(|| newest_kernel(filesystem, prefix)) else { return Ok(None) };
    // A path may be relative to the root file system or to the boot partition.
    let read = |path: &str, limit: u64| {
        let path = format!("/{}", path.trim_start_matches('/'));
        let without_boot_prefix = if prefix.is_empty() { path.strip_prefix("/boot").map(str::to_owned) } else { None };
        let candidates = [Some(path.clone()), without_boot_prefix, Some(format!("{prefix}{path}"))];
        let found = candidates.into_iter().flatten().find(|p| filesystem.exists(p.as_str()).unwrap_or(false));
        let found = found.ok_or_else(|| {
            ImageError::InvalidInput(format!("the boot loader configuration refers to {path}, which does not exist"))
        })?;
        read_limited(filesystem, &found, limit)
    };
    let kernel = read(&entry.kernel, MAX_KERNEL_BYTES)?;
    let Some(architecture) = Architecture::of_kernel(&kernel) else {
        return Err(ImageError::UnusableFile {
            message: format!(
                "{} in the image is neither an uncompressed RISC-V `Image` nor an x86-64 `bzImage`",
                entry.kernel
            ),
            hint: "decompress it and pass it with --kernel".into(),
        });
    };
    let initrd = match &entry.initrd {
        Some(path) => read(path, MAX_INITRD_BYTES)?,
        None => match version_needing_initrd(filesystem, &entry.kernel) {
            Some(version) => {
                return Err(ImageError::UnusableFile {
                    message: format!("{} needs an initrd to access its disk, but the image has none", entry.kernel),
                    hint: format!(
                        "in the guest, run `apt install initramfs-tools && update-initramfs -c -k {version}`"
                    ),
                });
            }
            None => Vec::new(),
        },
    };
    Ok(Some(BootFiles { architecture, kernel, initrd, command_line: command_line(&entry.command_line, root) }))
}

/// Returns the kernel's version if its disk driver is a module, which requires an initrd.
fn version_needing_initrd(filesystem: &Ext4, kernel: &str) -> Option<String> {
    let (_, version) = kernel.rsplit_once("vmlinu")?.1.split_once('-')?;
    let module =
        |dir: &str, suffix: &str| format!("{dir}/modules/{version}/kernel/drivers/block/virtio_blk.ko{suffix}");
    let candidates = ["/usr/lib", "/lib"].into_iter().flat_map(|f| ["", ".xz", ".zst", ".gz"].map(|e| module(f, e)));
    candidates.into_iter().any(|path| filesystem.exists(path.as_str()).unwrap_or(false)).then(|| version.to_owned())
}

/// Returns the newest kernel in `prefix`, for images without a boot loader configuration.
fn newest_kernel(filesystem: &Ext4, prefix: &str) -> Option<BootEntry> {
    let dir = if prefix.is_empty() { "/" } else { prefix };
    let names = filesystem.read_dir(dir).ok()?.filter_map(Result::ok);
    let names: Vec<_> = names.filter_map(|entry| Some(entry.file_name().as_str().ok()?.to_owned())).collect();
    bootconfig::newest_kernel(&names, prefix)
}

/// Reads a file of at most `limit` bytes.
fn read_limited(filesystem: &Ext4, path: &str, limit: u64) -> Result<Vec<u8>, ImageError> {
    let read_error =
        |error: ext4_view::Ext4Error| ImageError::InvalidInput(format!("cannot read {path} in the image: {error}"));
    let bytes = filesystem.metadata(path).map_err(read_error)?.len();
    if bytes > limit {
        return Err(ImageError::InvalidInput(format!(
            "{path} in the image has {bytes} bytes, but the limit is {limit}"
        )));
    }
    filesystem.read(path).map_err(read_error)
}

/// Adds a root device and a serial console to the command line if they are missing.
fn command_line(configured: &str, root: Option<Partition>) -> String {
    let mut args: Vec<String> = configured.split_whitespace().map(str::to_owned).collect();
    if !args.iter().any(|arg| arg.starts_with("root=")) {
        let partition_number = root.map_or(0, |p| p.number);
        args.insert(
            0,
            if partition_number == 0 { "root=/dev/vda".into() } else { format!("root=/dev/vda{partition_number}") },
        );
    }
    if !args.iter().any(|arg| arg.starts_with("console=ttyS0")) {
        args.push("console=ttyS0".into());
    }
    args.join(" ")
}

/// Enlarges a raw disk, and its file system if the disk is unpartitioned. Returns whether the file system was
/// resized.
///
/// Fails with `UnusableFile` if the disk is in use or in qcow2 format, with `InvalidInput` if it would shrink, with
/// `MissingTool` without e2fsprogs, and with `Io` if it cannot be opened or enlarged. If `e2fsck` or `resize2fs`
/// fails, the file keeps its new size.
pub fn resize(disk: &Path, bytes: u64) -> Result<bool, ImageError> {
    let file = File::options().read(true).write(true).open(disk).map_err(io_error("cannot open", disk))?;
    let FileLock(file) = &FileLock::try_exclusive(file).map_err(|_| ImageError::UnusableFile {
        message: format!("{} is in use", disk.display()),
        hint: "stop its VM first".into(),
    })?;
    let current_bytes = file.metadata().map_err(io_error("cannot read", disk))?.len();
    if bytes < current_bytes {
        return Err(ImageError::InvalidInput(format!(
            "cannot resize {}: the new size is smaller than its current {current_bytes} bytes",
            disk.display()
        )));
    }
    let mut header = [0; 4];
    if file.read_exact_at(&mut header, 0).is_ok() && header == *b"QFI\xfb" {
        return Err(ImageError::UnusableFile {
            message: format!("cannot resize qcow2 image {}", disk.display()),
            hint: "import it first".into(),
        });
    }
    let mut magic = [0; 2];
    let is_unpartitioned_ext4 = matches!(file.read_exact_at(&mut magic, 1024 + 0x38), Ok(())) && magic == [0x53, 0xef];
    if is_unpartitioned_ext4 && (find("e2fsck").is_none() || find("resize2fs").is_none()) {
        return Err(ImageError::MissingTool { tool: "resize2fs", package: "e2fsprogs" });
    }
    file.set_len(bytes).map_err(io_error("cannot enlarge", disk))?;
    if !is_unpartitioned_ext4 {
        return Ok(false);
    }
    let program = |name: &'static str| Command::new(find(name).unwrap_or_else(|| name.into()));
    // Exit status 1 means that errors were corrected.
    let output = program("e2fsck").args(["-f", "-p"]).arg(disk).output();
    let output = output.map_err(|e: io::Error| io_error("cannot check", disk)(e))?;
    if !matches!(output.status.code(), Some(0 | 1)) {
        return Err(ImageError::CommandFailed { context: "e2fsck".into(), output: crate::tools::output_tail(&output) });
    }
    run("resize2fs", program("resize2fs").arg(disk)).map(|_| true)
}

#[cfg(test)]
#[path = "import_tests.rs"]
mod tests;
