//! Fuzzes `pollux volume import`. An accepted archive gives an intact volume, and a refused one leaves no file.
#![no_main]

use pollux_storage::volume;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let (directory, mut archive) = (pollux_fuzz::temp_dir("volume_archive"), bytes.to_vec());
    // Random headers would fail their checksums. A sparse file can take arbitrarily long.
    for header in archive.chunks_exact_mut(512).filter(|block| block[0] != 0) {
        header[156] = if header[156] == b'S' { b'0' } else { header[156] };
        header[148..156].fill(b' ');
        let sum: u32 = header.iter().map(|&byte| u32::from(byte)).sum();
        header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    }
    archive.resize(archive.len().next_multiple_of(512) + 1024, 0);
    std::fs::create_dir_all(&directory).unwrap();
    let image = directory.join("image");
    if volume::import(&image, volume::Capacity::Fixed(1 << 20), &archive[..], "archive".as_ref()).is_ok() {
        assert!(volume::find_damage(&image).unwrap().is_empty());
        volume::remove(&image).unwrap();
    }
    assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 0);
});
