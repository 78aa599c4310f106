//! Tests of disk images, and the images for other tests.

use super::*;
use std::io::Write;

pub(crate) fn image(bytes: usize) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().expect("create a temporary file");
    file.write_all(&vec![0u8; bytes]).expect("write the data");
    file
}

#[test]
fn truncated_image_is_rejected() {
    let file = image(1000);
    let error = DiskImage::open(file.path(), false, true).expect_err("a size of 1000 bytes must be rejected");
    assert!(error.to_string().contains("1000 bytes"), "{error}");
}

#[test]
fn qcow2_image_is_rejected() {
    let mut file = image(0);
    file.write_all(b"QFI\xfb").expect("write the data");
    file.write_all(&[0; 1020]).expect("write the data");
    let error = DiskImage::open(file.path(), false, true).expect_err("a qcow2 image must be rejected");
    assert!(error.to_string().contains("qcow2"), "{error}");
}

#[test]
fn second_writer_is_rejected() {
    let file = image(4096);
    let _first = DiskImage::open(file.path(), false, true).expect("open the image");
    let error = DiskImage::open(file.path(), false, true).expect_err("a second writer must be rejected");
    assert!(error.to_string().contains("in use"), "{error}");
}

#[test]
fn content_hash_ignores_holes() {
    let dense = image(4 << 20);
    let sparse = tempfile::NamedTempFile::new().expect("create a temporary file");
    sparse.as_file().set_len(4 << 20).expect("set the file size");
    for file in [&dense, &sparse] {
        file.as_file().write_all_at(b"something", 3 << 20).expect("write the data");
    }
    let hash = |f: &tempfile::NamedTempFile| {
        DiskImage::open(f.path(), true, false).expect("open the image").content_hash().expect("hash the image")
    };
    assert_eq!(hash(&dense), hash(&sparse));
    dense.as_file().write_all_at(b"else", 1 << 20).expect("write the data");
    assert_ne!(hash(&dense), hash(&sparse));
}

/// A loop device over a file. It has its own page cache, like a second host.
struct LoopDevice(std::path::PathBuf);

impl LoopDevice {
    fn attach(file: &std::path::Path) -> Self {
        let output = std::process::Command::new("losetup").args(["--find", "--show"]).arg(file).output();
        let output = output.expect("run losetup");
        assert!(output.status.success(), "cannot create a loop device, which needs root: {output:?}");
        Self(String::from_utf8_lossy(&output.stdout).trim().into())
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = std::process::Command::new("losetup").arg("--detach").arg(&self.0).status();
    }
}

#[test]
#[ignore = "needs root and a loop device"]
fn shared_image_is_coherent_between_hosts() {
    let file = image(1 << 20);
    let device = LoopDevice::attach(file.path());
    // Simulate two hosts with separate page caches and one disk. The survivor reads the sector before the
    // primary writes it.
    let survivor = DiskImage::open(&device.0, false, false).expect("open the image");
    let first = DiskOp::Read { offset: 4096, len: 512 };
    assert_eq!(survivor.perform(&first).expect("perform the disk request"), [0; 512]);
    let primary = DiskImage::open(file.path(), false, false).expect("open the image");
    for sector in 0..64 {
        let op = DiskOp::Write { offset: sector * 512, data: vec![sector as u8 + 1; 512] };
        primary.perform(&op).expect("perform the disk request");
    }
    // Simulate a power loss of the primary's host: nothing is flushed.
    for sector in 0..64 {
        let op = DiskOp::Read { offset: sector * 512, len: 512 };
        assert_eq!(
            survivor.perform(&op).expect("perform the disk request"),
            [sector as u8 + 1; 512],
            "sector {sector}"
        );
    }
    // In the other direction, the survivor's writes must also bypass its cache.
    survivor.perform(&DiskOp::Write { offset: 512, data: vec![99; 512] }).expect("perform the disk request");
    assert_eq!(primary.perform(&DiskOp::Read { offset: 512, len: 512 }).expect("perform the disk request"), [99; 512]);
}

#[test]
fn shared_image_uses_direct_sync_io() {
    let file = image(4096);
    let flags = |read_only, exclusive| {
        let image = DiskImage::open(file.path(), read_only, exclusive).expect("open the image");
        rustix::fs::fcntl_getfl(&image.file).expect("read the file flags")
    };
    let write_through = OFlags::DIRECT | OFlags::DSYNC;
    assert!(flags(false, false).contains(write_through), "a shared image must be written through");
    assert!(!flags(false, true).intersects(OFlags::DIRECT), "a replicated image must use the page cache");
}

#[test]
fn direct_io_handles_unaligned_requests() {
    let file = image(64 << 10);
    let mut shared = DiskImage::open(file.path(), false, false).expect("open the image");
    for block_size in DIRECT_IO_BLOCK_SIZES {
        shared.block_size = Some(block_size);
        let offset = 3 * 512;
        let len = 9 * 512;
        shared.perform(&DiskOp::Write { offset: 0, data: vec![1; 64 << 10] }).expect("perform the disk request");
        shared.perform(&DiskOp::Write { offset, data: vec![2; len as usize] }).expect("perform the disk request");
        let all = shared.perform(&DiskOp::Read { offset: 0, len: 64 << 10 }).expect("perform the disk request");
        let expected = |index: usize| 1 + u8::from((3 * 512..12 * 512).contains(&index));
        assert!(all.iter().enumerate().all(|(index, byte)| *byte == expected(index)), "blocks of {block_size}");
        assert_eq!(
            shared.perform(&DiskOp::Read { offset, len }).expect("perform the disk request"),
            vec![2; len as usize]
        );
    }
}

fn allocated_blocks(file: &tempfile::NamedTempFile) -> u64 {
    use std::os::unix::fs::MetadataExt;
    file.as_file().sync_all().expect("sync the file");
    file.as_file().metadata().expect("stat the file").blocks()
}

#[test]
fn discard_zeroes_range_and_frees_space() {
    for exclusive in [true, false] {
        let file = image(0);
        file.as_file().set_len(4 << 20).expect("set the file size");
        let disk = DiskImage::open(file.path(), false, exclusive).expect("open the image");
        disk.perform(&DiskOp::Write { offset: 0, data: vec![7; 4 << 20] }).expect("perform the disk request");
        let blocks_before = allocated_blocks(&file);
        let offset = 512;
        let len = 3 << 20;
        disk.perform(&DiskOp::Zero { offset, len, unmap: true }).expect("perform the disk request");
        let read = disk.perform(&DiskOp::Read { offset: 0, len: 4 << 20 }).expect("perform the disk request");
        let expected = |index: usize| if (512..512 + (3 << 20)).contains(&index) { 0 } else { 7 };
        assert!(read.iter().enumerate().all(|(index, byte)| *byte == expected(index)));
        assert!(allocated_blocks(&file) < blocks_before / 2, "{} of {blocks_before} blocks", allocated_blocks(&file));
    }
}

#[test]
fn zeroing_works_with_and_without_fallocate() {
    let file = image(4 << 20);
    let disk = DiskImage::open(file.path(), false, true).expect("open the image");
    for method in [0, 1] {
        disk.perform(&DiskOp::Write { offset: 0, data: vec![7; 4 << 20] }).expect("perform the disk request");
        match method {
            0 => disk.perform(&DiskOp::Zero { offset: 512, len: 3 << 20, unmap: false }).map(drop),
            _ => disk.write_zeros(512, 3 << 20),
        }
        .expect("zero the range");
        let read = disk.perform(&DiskOp::Read { offset: 0, len: 4 << 20 }).expect("perform the disk request");
        assert_eq!(read.iter().filter(|byte| **byte == 0).count(), 3 << 20);
        assert_eq!((read[511], read[512], read[(3 << 20) + 512]), (7, 0, 7));
    }
}

#[test]
#[ignore = "needs root and a loop device"]
fn discard_zeroes_block_device() {
    let file = image(4 << 20);
    let device = LoopDevice::attach(file.path());
    let disk = DiskImage::open(&device.0, false, true).expect("open the image");
    disk.perform(&DiskOp::Write { offset: 0, data: vec![7; 4 << 20] }).expect("perform the disk request");
    disk.perform(&DiskOp::Zero { offset: 4096, len: 1 << 20, unmap: true }).expect("perform the disk request");
    let read = disk.perform(&DiskOp::Read { offset: 0, len: 4 << 20 }).expect("perform the disk request");
    assert_eq!(read.iter().filter(|byte| **byte == 0).count(), 1 << 20);
}
