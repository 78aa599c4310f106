//! The writable layer: files of the root file system that move to a disk.

use super::disk::{Disk, Rng};
use super::{
    AT_FDCWD, CLOSE, ENOSPC, EXIT, FALLOCATE, FSYNC, FTRUNCATE, MMAP, Machine, O_RDWR_CREAT, PREAD,
    PUNCH_HOLE_KEEP_SIZE, PWRITE, SYNC, UNLINK, drive,
};
use pollux_libos::{NextAction, VolumeConfig, layer_disk_bytes};

const CHUNK_BYTES: u64 = 60_000;
const MEMFD_CREATE: u64 = 319;
const PROT_READ: u64 = 1;
const MAP_PRIVATE: u64 = 2;

/// Starts a machine of 16 MiB without volumes, whose image has `/large` with this content.
fn start(large: &[u8]) -> Machine {
    let root = [drive::root_image(), drive::tar::entry("large", b'0', "", large)].concat();
    let bytes = layer_disk_bytes();
    Machine::start_with(Disk::new(vec![0; bytes as usize], 1), root, |config| {
        config.volumes = vec![VolumeConfig { slot: 0, bytes, is_layer: true, ..VolumeConfig::default() }];
        config.containers[0].mounts.clear();
    })
}

fn read_all(machine: &mut Machine, fd: u64) -> Vec<u8> {
    let mut content = Vec::new();
    loop {
        let to = machine.copy_to_guest(1, &[]);
        match machine.syscall(PREAD, &[fd, to, CHUNK_BYTES, content.len() as u64]) {
            0 => return content,
            len => content.extend(machine.copy_from_guest(to, usize::try_from(len).expect("read the file"))),
        }
    }
}

/// Appends to an empty file until it has `bytes` or a write fails. Returns the last result.
fn fill(machine: &mut Machine, fd: u64, bytes: u64) -> i64 {
    let data = machine.copy_to_guest(1, &[7; 65536]);
    let mut results = (0..bytes).step_by(65536).map(|offset| machine.syscall(PWRITE, &[fd, data, 65536, offset]));
    results.find(|&result| result < 0).unwrap_or(0)
}

#[test]
fn small_files_and_syncs_need_no_disk() {
    let mut machine = start(&[]);
    let fd = machine.open("/small", O_RDWR_CREAT) as u64;
    assert_eq!(fill(&mut machine, fd, 128 << 10), 0);
    let name = machine.copy_path_to_guest(0, "shared");
    let memfd = machine.syscall(MEMFD_CREATE, &[name, 0]) as u64;
    assert_eq!(fill(&mut machine, memfd, 2 << 20), 0);
    let large = machine.open("/new", O_RDWR_CREAT) as u64;
    assert_eq!(fill(&mut machine, large, 320 << 10), 0);
    assert_eq!((machine.syscall(FSYNC, &[large]), machine.syscall(SYNC, &[])), (0, 0));
    machine.syscall(EXIT, &[0]);
    assert_eq!(machine.next_action, NextAction::Exit { status: 0 });
    assert_eq!((machine.disk.completed_requests, machine.disk.pending.len()), (0, 0));
}

#[test]
fn file_exceeds_the_memory_and_its_space_is_reused() {
    let mut machine = start(&[]);
    for _ in 0..2 {
        let fd = machine.open("/log", O_RDWR_CREAT) as u64;
        let name = machine.copy_path_to_guest(0, "/log");
        assert_eq!(machine.syscall(UNLINK, &[AT_FDCWD, name, 0]), 0);
        assert_eq!(fill(&mut machine, fd, 80 << 20), ENOSPC, "the host has given no headroom");
        assert!(read_all(&mut machine, fd) == vec![7; 64 << 20]);
        machine.syscall(CLOSE, &[fd]);
    }
}

#[test]
fn small_mapped_file_moves_when_it_grows() {
    let mut machine = start(&[]);
    let fd = machine.open("/table", O_RDWR_CREAT) as u64;
    assert_eq!(machine.syscall(FTRUNCATE, &[fd, 4096]), 0);
    machine.map_and_page_in(fd, 4096);
    assert_eq!(fill(&mut machine, fd, 12 << 20), 0);
    assert!(machine.disk.completed_requests > 0 && read_all(&mut machine, fd) == vec![7; 12 << 20]);
}

#[test]
fn small_files_that_are_mapped_for_reading_count_toward_the_limit() {
    let mut machine = start(&[]);
    let mut fd = 0;
    for index in 0..16 {
        fd = machine.open(&format!("/object{index}"), O_RDWR_CREAT) as u64;
        assert_eq!(fill(&mut machine, fd, 128 << 10), 0);
        assert!(machine.syscall(MMAP, &[0, 4096, PROT_READ, MAP_PRIVATE, fd, 0]) > 0);
    }
    assert!(machine.disk.completed_requests > 0 && read_all(&mut machine, fd) == vec![7; 128 << 10]);
}

#[test]
fn small_files_that_grow_after_a_mapping_count_toward_the_limit() {
    let mut machine = start(&[]);
    let mut fd = 0;
    for index in 0..16 {
        fd = machine.open(&format!("/table{index}"), O_RDWR_CREAT) as u64;
        assert!(machine.syscall(MMAP, &[0, 4096, PROT_READ, MAP_PRIVATE, fd, 0]) > 0);
        assert_eq!(fill(&mut machine, fd, 128 << 10), 0);
    }
    assert!(machine.disk.completed_requests > 0 && read_all(&mut machine, fd) == vec![7; 128 << 10]);
}

#[test]
fn files_keep_their_content_when_they_move() {
    for seed in 0..4 {
        let mut rng = Rng(seed);
        let large = Vec::from_iter((0..5_000_000u32).map(|index| (index / 4099) as u8));
        let mut machine = start(&large);
        let names = Vec::from_iter(["/large".into()].into_iter().chain((0..12).map(|index| format!("/file{index}"))));
        let fds = Vec::from_iter(names.iter().map(|name: &String| machine.open(name, O_RDWR_CREAT) as u64));
        let mut models = vec![Vec::new(); fds.len()];
        models[0] = large;
        for step in 0..300 {
            let index = rng.below(fds.len() as u64) as usize;
            let model = &mut models[index];
            let max_offset = if rng.percent_chance(5) { 3 << 20 } else { 150_000 };
            let offset = rng.below(max_offset);
            let len = rng.below(CHUNK_BYTES) + 1;
            let end = (offset + len) as usize;
            match rng.below(10) {
                0 if index > 0 || step > 100 => {
                    assert_eq!(machine.syscall(FTRUNCATE, &[fds[index], offset]), 0);
                    model.resize(offset as usize, 0);
                }
                1 => {
                    assert_eq!(machine.syscall(FALLOCATE, &[fds[index], PUNCH_HOLE_KEEP_SIZE, offset, len]), 0);
                    for byte in model.iter_mut().take(end).skip(offset as usize) {
                        *byte = 0;
                    }
                }
                2 => assert!(read_all(&mut machine, fds[index]) == *model, "seed {seed}, step {step}"),
                _ => {
                    let data = machine.copy_to_guest(1, &vec![step as u8; len as usize]);
                    assert_eq!(machine.syscall(PWRITE, &[fds[index], data, len, offset]), len as i64);
                    model.resize(model.len().max(end), 0);
                    model[offset as usize..end].fill(step as u8);
                }
            }
        }
        for (&fd, model) in fds.iter().zip(&models) {
            assert!(read_all(&mut machine, fd) == *model, "seed {seed}");
        }
        assert!(machine.disk.completed_requests > 0);
    }
}
