//! Import tests with images like Debian's cloud image (GPT, ext4, GRUB or extlinux) and with malicious
//! images.

use super::*;
use std::io::{Seek, SeekFrom};

const MIB: u64 = 1 << 20;

fn fake_kernel() -> Vec<u8> {
    let mut bytes = vec![7; 4096];
    bytes[56..60].copy_from_slice(b"RSC\x05");
    bytes
}

/// Returns an ext4 image that contains `files`.
fn build_ext4(dir: &Path, files: &[(&str, &[u8])]) -> Vec<u8> {
    let tree = dir.join("tree");
    let _ = fs::remove_dir_all(&tree);
    for (name, content) in files {
        let path = tree.join(name);
        fs::create_dir_all(path.parent().expect("the path has a parent")).expect("create the directory");
        fs::write(path, content).expect("write the file");
    }
    let image = dir.join("ext4");
    crate::assemble::create_disk(&image, &tree, 16 * MIB).expect("run mke2fs");
    fs::read(&image).expect("read the image")
}

/// Writes a GPT disk with an EFI partition and a root partition that holds `content`.
fn write_gpt_disk(path: &Path, content: &[u8]) {
    let mut file =
        File::options().read(true).write(true).create(true).truncate(true).open(path).expect("create the disk");
    file.set_len(64 * MIB).expect("extend the disk");
    let sectors = u32::try_from(64 * MIB / SECTOR_BYTES - 1).expect("the sector count fits");
    gpt::mbr::ProtectiveMBR::with_lb_size(sectors).overwrite_lba0(&mut file).expect("write the MBR");
    let config = gpt::GptConfig::new().writable(true);
    let mut table = config.create_from_device(file, None).expect("create the GPT");
    let first = table.add_partition("efi", 2 * MIB, gpt::partition_types::EFI, 0, None).expect("add the partition");
    let root =
        table.add_partition("root", 20 * MIB, gpt::partition_types::LINUX_FS, 0, None).expect("add the partition");
    assert_eq!((first, root), (1, 2));
    let start = table.partitions()[&root].first_lba * SECTOR_BYTES;
    let mut file = table.write().expect("write the GPT");
    file.seek(SeekFrom::Start(start)).expect("seek to the partition");
    file.write_all(content).expect("write the partition");
}

fn import_in_process(disk: &Path, to: &Path) -> Result<Image, ImageError> {
    import_with(disk, to, &mut |copy| find_boot_files(copy, disk), &mut ())
}

fn reimport(dir: &Path, disk: &Path) -> Result<Image, ImageError> {
    let to = dir.join("imported");
    let _ = fs::remove_dir_all(&to);
    import_in_process(disk, &to)
}

#[test]
#[ignore = "needs e2fsprogs and qemu-img"]
fn imports_debian_cloud_layout() {
    pollux_testing::require!("mke2fs", "qemu-img");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let grub = b"menuentry 'Debian' {\n linux /boot/vmlinux-6.1-riscv64 root=PARTUUID=1 ro console=tty0 console=ttyS0,115200\n \
        initrd /boot/initrd.img-6.1-riscv64\n}\n";
    let files: [(&str, &[u8]); 4] = [
        ("boot/vmlinux-6.1-riscv64", &fake_kernel()),
        ("boot/initrd.img-6.1-riscv64", b"initial"),
        ("boot/grub/grub.cfg", grub),
        ("etc/fstab", b""),
    ];
    let disk = dir.path().join("cloud.raw");
    write_gpt_disk(&disk, &build_ext4(dir.path(), &files));
    let before = fs::read(&disk).expect("read the disk");
    let image = reimport(dir.path(), &disk).expect("import the raw image");
    assert_eq!(fs::read(&image.kernel).expect("read the kernel"), fake_kernel());
    assert_eq!(fs::read(&image.initrd).expect("read the initrd"), b"initial");
    assert_eq!(image.command_line, "root=PARTUUID=1 ro console=tty0 console=ttyS0,115200");
    assert!(
        fs::read(&image.disk).expect("read the copy") == before && fs::read(&disk).expect("read the disk") == before
    );
    assert_eq!(Image::open(image.disk.parent().expect("the path has a parent")).expect("open the image"), image);
    let second_import = import_in_process(&disk, &dir.path().join("imported"));
    assert!(second_import.expect_err("the destination exists").to_string().contains("already exists"));

    // Repeat with qcow2.
    let qcow2 = dir.path().join("cloud.qcow2");
    let convert = Command::new("qemu-img").args(["convert", "-O", "qcow2"]).arg(&disk).arg(&qcow2).output();
    assert!(convert.expect("run qemu-img").status.success());
    let image = reimport(dir.path(), &qcow2).expect("import the qcow2 image");
    assert_eq!(fs::read(&image.kernel).expect("read the kernel"), fake_kernel());
}

#[test]
#[ignore = "needs e2fsprogs"]
fn uses_newest_kernel_without_boot_loader() {
    pollux_testing::require!("mke2fs");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let files: [(&str, &[u8]); 3] =
        [("boot/vmlinuz-6.9", b"old"), ("boot/vmlinuz-6.10", &fake_kernel()), ("etc/fstab", b"")];
    let filesystem = build_ext4(dir.path(), &files);
    let disk = dir.path().join("plain.raw");
    write_gpt_disk(&disk, &filesystem);
    let image = reimport(dir.path(), &disk).expect("import the partitioned disk");
    assert_eq!(image.command_line, "root=/dev/vda2 console=ttyS0");
    assert!(fs::read(&image.initrd).expect("read the initrd").is_empty());
    // An unpartitioned disk.
    fs::write(&disk, &filesystem).expect("write the disk");
    assert_eq!(
        reimport(dir.path(), &disk).expect("import the unpartitioned disk").command_line,
        "root=/dev/vda console=ttyS0"
    );
}

#[test]
#[ignore = "needs e2fsprogs"]
fn missing_required_initrd_is_rejected() {
    pollux_testing::require!("mke2fs");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let module = "usr/lib/modules/6.12-riscv64/kernel/drivers/block/virtio_blk.ko.xz";
    let files: [(&str, &[u8]); 3] =
        [("boot/vmlinux-6.12-riscv64", &fake_kernel()), (module, b"module"), ("etc/fstab", b"")];
    let disk = dir.path().join("upgraded.raw");
    fs::write(&disk, build_ext4(dir.path(), &files)).expect("write the disk");
    let error = reimport(dir.path(), &disk).expect_err("the initrd is missing").to_line();
    assert!(error.contains("update-initramfs -c -k 6.12-riscv64"), "{error}");
}

#[test]
fn qcow2_with_external_files_is_rejected() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let disk = dir.path().join("bad.qcow2");
    let mut header = vec![0; 512];
    header[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
    header[15] = 112;
    fs::write(&disk, &header).expect("write the disk");
    assert!(
        reimport(dir.path(), &disk)
            .expect_err("the image has a backing file")
            .to_string()
            .contains("needs another file")
    );
    header[15] = 0;
    header[79] = 4;
    fs::write(&disk, &header).expect("write the disk");
    assert!(
        reimport(dir.path(), &disk)
            .expect_err("the image has an external data file")
            .to_string()
            .contains("needs another file")
    );
    assert_eq!(fs::read_dir(dir.path()).expect("list the directory").count(), 1, "no partial import remains");
}

#[test]
#[ignore = "needs e2fsprogs"]
fn unbootable_disk_reports_what_is_missing() {
    pollux_testing::require!("mke2fs");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let disk = dir.path().join("noise");
    let mut seed = 7u32;
    for round in 0..20 {
        let noise: Vec<u8> = (0..64 << 10)
            .map(|_| {
                seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                (seed >> 24) as u8
            })
            .collect();
        let mut noise = noise;
        // Add valid magic numbers to the random data.
        noise[510..512].copy_from_slice(&[0x55, 0xaa]);
        if round % 2 == 0 {
            noise[512..520].copy_from_slice(b"EFI PART");
        }
        if round % 3 == 0 {
            noise[1024 + 0x38..1024 + 0x3a].copy_from_slice(&[0x53, 0xef]);
        }
        fs::write(&disk, &noise).expect("write the disk");
        assert!(reimport(dir.path(), &disk).expect_err("the disk is random data").to_string().contains("ext4"));
    }
    let files: [(&str, &[u8]); 2] = [("boot/vmlinuz-6", b"MZ compressed"), ("etc/fstab", b"")];
    fs::write(&disk, build_ext4(dir.path(), &files)).expect("write the disk");
    assert!(reimport(dir.path(), &disk).expect_err("the kernel is compressed").to_string().contains("uncompressed"));
    fs::write(&disk, build_ext4(dir.path(), &[("etc/fstab", b"")])).expect("write the disk");
    assert!(reimport(dir.path(), &disk).expect_err("there is no kernel").to_string().contains("extlinux.conf"));
}

#[test]
#[ignore = "needs e2fsprogs"]
fn resize_grows_file_system_and_never_shrinks() {
    pollux_testing::require!("mke2fs");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let disk = dir.path().join("disk.img");
    fs::write(&disk, build_ext4(dir.path(), &[("etc/fstab", b"x")])).expect("write the disk");
    assert!(resize(&disk, 64 * MIB).expect("resize the disk"), "the file system was resized");
    assert_eq!(fs::metadata(&disk).expect("stat the disk").len(), 64 * MIB);
    let blocks = fs::read(&disk).expect("read the disk")[1024 + 4..1024 + 8].to_vec();
    let kib = u64::from(u32::from_le_bytes(blocks.try_into().expect("the block count has four bytes")));
    assert!(kib * 1024 == 64 * MIB || kib * 4096 == 64 * MIB, "{kib} blocks");
    assert!(resize(&disk, 32 * MIB).expect_err("shrinking is rejected").to_string().contains("smaller"));
    let lock = File::open(&disk).expect("open the disk");
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive).expect("lock the disk");
    assert!(resize(&disk, 128 * MIB).expect_err("the disk is locked").to_string().contains("in use"));
}

#[test]
#[ignore = "needs e2fsprogs"]
fn imports_amd64_image() {
    pollux_testing::require!("mke2fs");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let kernel = [&[7; 0x202][..], b"HdrS"].concat();
    let grub = b"linux /boot/vmlinuz-6 root=PARTUUID=1\ninitrd /boot/amd-ucode.img /boot/initrd.img-6\n";
    let files = [("boot/vmlinuz-6", &kernel[..]), ("boot/initrd.img-6", b"initial"), ("boot/grub/grub.cfg", grub)];
    let disk = dir.path().join("cloud.raw");
    write_gpt_disk(&disk, &build_ext4(dir.path(), &files));
    let image = reimport(dir.path(), &disk).expect("import the image");
    assert_eq!((image.architecture, &*image.command_line), (Architecture::Amd64, "root=PARTUUID=1 console=ttyS0"));
    assert_eq!(fs::read(&image.initrd).expect("read the initrd"), b"initial");
}

#[test]
fn import_deletes_no_directory_of_the_user() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let disk = dir.path().join("disk.img");
    fs::write(&disk, [0; 512]).expect("write the disk");
    let earlier = dir.path().join("disk.new/data");
    let concurrent = dir.path().join("disk/data");
    fs::create_dir_all(&earlier).expect("create the directory");
    let mut extract = |_: &Path| {
        fs::create_dir_all(&concurrent).expect("create the directory");
        let architecture = Architecture::Riscv64;
        Ok(BootFiles { architecture, kernel: fake_kernel(), initrd: Vec::new(), command_line: String::new() })
    };
    assert!(import_with(&disk, &dir.path().join("disk"), &mut extract, &mut ()).is_err());
    assert!(earlier.exists() && concurrent.exists());
    assert_eq!(fs::read_dir(dir.path()).expect("list the directory").count(), 3);
}
