//! Volumes with the unusual trees that a guest can create.

use super::*;
use pollux_volume::{FileMetadata, Record, Xattrs};

const CAPACITY: u64 = 64 << 20;

/// Returns a volume whose root has one inode under `links` names.
fn volume_with(directory: &Path, meta: FileMetadata, xattrs: Xattrs, links: usize) -> Volume {
    let image = directory.join("source.img");
    let fill = |builder: &mut builder::Builder<'_>| {
        builder.set_inode(ROOT, FileMetadata { mode: 0o40_755, ..FileMetadata::default() }, Xattrs::new(), &image)?;
        let id = builder.tree.next_id;
        builder.set_inode(id, meta, xattrs, &image)?;
        for index in 0..links {
            builder.apply(&Record::Link { directory: ROOT, name: index.to_string().as_bytes(), id }, &image)?;
        }
        Ok(())
    };
    builder::build(&image, Capacity::Fixed(CAPACITY), fill).expect("create the volume");
    Volume::open(&image).expect("open the volume")
}

fn hole(size: u64) -> FileMetadata {
    FileMetadata { mode: 0o100_644, size, ..FileMetadata::default() }
}

#[test]
fn any_attribute_and_hard_link_survives_an_export_and_an_import() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut xattrs = Xattrs::new();
    xattrs.insert(b"user.binary".into(), (0..=255).collect());
    for name in [&b"user.plain"[..], b"user.a=b", b"user.a\nb", b"user.\xff", b"user.%3D"] {
        xattrs.insert(name.into(), b"value".into());
    }
    let mut archive = Vec::new();
    let volume = volume_with(directory.path(), hole(0), xattrs.clone(), 2);
    volume.export(ROOT, Path::new("."), &mut archive).expect("export the volume");
    let image = directory.path().join("copy.img");
    import(&image, Capacity::Fixed(CAPACITY), &archive[..], Path::new("archive")).expect("import the archive");
    let tree = Volume::open(&image).expect("open the copy").tree;
    let id = tree.lookup(b"0").expect("find the file");
    assert_eq!(tree.nodes[&id].xattrs(), &xattrs);
    assert_eq!(tree.lookup(b"1"), Some(id));
}

#[test]
fn export_of_a_hole_can_be_cancelled() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut volume = volume_with(directory.path(), hole(1 << 20), Xattrs::new(), 1);
    volume.is_cancelled = Box::new(|| true);
    let error = volume.export(ROOT, Path::new("."), io::sink()).expect_err("the export stops");
    assert_eq!(error.to_string(), "interrupted");
}

#[test]
fn hard_links_are_listed_in_parts_and_checked_once() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let symlink = FileMetadata { mode: 0o120_777, target: vec![b'a'; 4000], ..FileMetadata::default() };
    let volume = volume_with(directory.path(), symlink, Xattrs::new(), 1000);
    let first = volume.list_part("", None).expect("list the root");
    let rest = volume.list_part("", first.last().map(|entry| &entry.name)).expect("list the root");
    assert!(!rest.is_empty());
    assert!(first.into_iter().chain(rest).eq(volume.list("", None).expect("list the root")));
    assert_eq!(volume.inodes().count(), 2);
}

#[test]
fn capacity_is_read_from_the_newer_superblock() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let image = volume_with(directory.path(), hole(0), Xattrs::new(), 1).path;
    for capacity in [4 * CAPACITY, CAPACITY / 2] {
        resize(&image, capacity).expect("resize the volume");
        assert_eq!(read_capacity(&image), Some(capacity));
    }
    std::fs::write(&image, [0; 8192]).expect("overwrite the image");
    assert_eq!(read_capacity(&image), None);
}

#[test]
fn import_grows_for_data_and_for_many_files_unless_the_capacity_is_fixed() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let image = directory.path().join("volume.img");
    let smallest = *CAPACITY_BYTES.start();
    for (files, file_bytes) in [(2, 3 << 20), (1000, 0)] {
        let mut archive = tar::Builder::new(Vec::new());
        for index in 0..files {
            let mut header = tar::Header::new_gnu();
            header.set_metadata(&directory.path().metadata().expect("query the directory"));
            header.set_entry_type(tar::EntryType::Regular);
            header.set_size(file_bytes as u64);
            archive.append_data(&mut header, index.to_string(), &vec![1; file_bytes][..]).expect("add a file");
        }
        let archive = archive.into_inner().expect("finish the archive");
        let import = |capacity| import(&image, capacity, &archive[..], Path::new("archive"));
        assert!(matches!(import(Capacity::Fixed(smallest)), Err(VolumeError::Full(_))));
        import(Capacity::AtLeast(smallest)).expect("import the archive");
        assert!(find_damage(&image).expect("read the volume").is_empty());
        let volume = Volume::open(&image).expect("open the volume");
        assert_eq!(volume.inodes().count(), files + 1);
        let usage = volume.usage();
        assert!((usage.used..2 * usage.used).contains(&usage.capacity), "{usage:?}");
    }
}
