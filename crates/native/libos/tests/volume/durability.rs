//! Every way of asking for durability, followed at once by a power failure that drops all unflushed writes.

use super::*;

const WRITE: u64 = 1;
const WRITEV: u64 = 20;
const PIPE: u64 = 22;
const SENDFILE: u64 = 40;
const FDATASYNC: u64 = 75;
const IO_SETUP: u64 = 206;
const IO_GETEVENTS: u64 = 208;
const IO_SUBMIT: u64 = 209;
const SPLICE: u64 = 275;
const SYNC_FILE_RANGE: u64 = 277;
const PWRITEV: u64 = 296;
const SYNCFS: u64 = 306;
const COPY_FILE_RANGE: u64 = 326;
const PWRITEV2: u64 = 328;

const O_APPEND: u64 = 0o2000;
const O_DSYNC: u64 = 0o10000;
const O_DIRECT: u64 = 0o40000;
const RWF_DSYNC: u64 = 2;
const RWF_SYNC: u64 = 4;
const MS_SYNC: u64 = 4;
const SYNC_FILE_RANGE_WRITE_AND_WAIT: u64 = 7;
const IOCB_CMD_PWRITE: u64 = 1;
const IOCB_CMD_FSYNC: u64 = 2;
const IOCB_CMD_FDSYNC: u64 = 3;

const CONTENT: [u8; 8192] = [7; 8192];
const LEN: u64 = CONTENT.len() as u64;

/// A named operation on a descriptor.
type Operation = (&'static str, fn(&mut Machine, u64) -> i64);

/// Each writes [`CONTENT`].
const WRITES: [Operation; 8] = [
    ("write", |machine, fd| write_buffer(machine, WRITE, fd)),
    ("pwrite", |machine, fd| write_buffer(machine, PWRITE, fd)),
    ("writev", |machine, fd| write_vector(machine, WRITEV, fd, 0)),
    ("pwritev", |machine, fd| write_vector(machine, PWRITEV, fd, 0)),
    ("aio", |machine, fd| write_by_aio(machine, fd, 0)),
    ("sendfile", |machine, fd| {
        let source = open_source(machine);
        machine.syscall(SENDFILE, &[fd, source, 0, LEN])
    }),
    ("copy_file_range", |machine, fd| {
        let source = open_source(machine);
        machine.syscall(COPY_FILE_RANGE, &[source, 0, fd, 0, LEN, 0])
    }),
    ("splice", |machine, fd| {
        let ends = machine.copy_to_guest(2, &[]);
        machine.syscall(PIPE, &[ends]);
        let ends = machine.copy_from_guest(ends, 8);
        write_buffer(machine, WRITE, ends[4].into());
        machine.syscall(SPLICE, &[ends[0].into(), 0, fd, 0, LEN, 0])
    }),
];

const SYNCS: [Operation; 7] = [
    ("fsync", |machine, fd| machine.syscall(FSYNC, &[fd])),
    ("fdatasync", |machine, fd| machine.syscall(FDATASYNC, &[fd])),
    ("syncfs", |machine, fd| machine.syscall(SYNCFS, &[fd])),
    ("sync", |machine, _| machine.syscall(SYNC, &[])),
    ("sync_file_range", |machine, fd| machine.syscall(SYNC_FILE_RANGE, &[fd, 0, 0, SYNC_FILE_RANGE_WRITE_AND_WAIT])),
    ("aio fsync", |machine, fd| submit(machine, [0, 0, fd << 32 | IOCB_CMD_FSYNC, 0, 0, 0, 0, 0])),
    ("aio fdsync", |machine, fd| submit(machine, [0, 0, fd << 32 | IOCB_CMD_FDSYNC, 0, 0, 0, 0, 0])),
];

fn write_buffer(machine: &mut Machine, syscall: u64, fd: u64) -> i64 {
    let data = machine.copy_to_guest(1, &CONTENT);
    machine.syscall(syscall, &[fd, data, LEN, 0])
}

fn write_vector(machine: &mut Machine, syscall: u64, fd: u64, flags: u64) -> i64 {
    let data = machine.copy_to_guest(1, &CONTENT);
    let iovecs = machine.copy_to_guest(2, [data, LEN / 2, data, LEN / 2].map(u64::to_le_bytes).as_flattened());
    machine.syscall(syscall, &[fd, iovecs, 2, 0, 0, flags])
}

fn write_by_aio(machine: &mut Machine, fd: u64, flags: u64) -> i64 {
    let data = machine.copy_to_guest(1, &CONTENT);
    submit(machine, [0, flags << 32, fd << 32 | IOCB_CMD_PWRITE, data, LEN, 0, 0, 0])
}

/// Submits a `struct iocb`, and returns the result in its event.
fn submit(machine: &mut Machine, request: [u64; 8]) -> i64 {
    let read_word = |machine: &mut Machine, addr| {
        u64::from_le_bytes(machine.copy_from_guest(addr, 8).try_into().expect("read eight bytes"))
    };
    let result = machine.copy_to_guest(2, &[0; 8]);
    assert_eq!(machine.syscall(IO_SETUP, &[1, result]), 0);
    let context = read_word(machine, result);
    let request = machine.copy_to_guest(3, request.map(u64::to_le_bytes).as_flattened());
    let requests = machine.copy_to_guest(4, &request.to_le_bytes());
    assert_eq!(machine.syscall(IO_SUBMIT, &[context, 1, requests]), 1);
    assert_eq!(machine.syscall(IO_GETEVENTS, &[context, 1, 1, result, 0]), 1);
    read_word(machine, result + 16) as i64
}

fn open_source(machine: &mut Machine) -> u64 {
    let source = machine.open("/source", O_RDWR_CREAT) as u64;
    write_buffer(machine, PWRITE, source);
    source
}

/// Opens `/data/a`, runs `work`, and returns the files after a power failure.
fn recover_after(flags: u64, work: impl FnOnce(&mut Machine, u64)) -> TreeSnapshot {
    let mut machine = Machine::start(Disk::new(new_image(256 << 10), 1));
    let fd = machine.open("/data/a", O_RDWR_CREAT | flags) as u64;
    work(&mut machine, fd);
    Machine::start(Disk::new(machine.disk.durable, 2)).snapshot_tree()
}

fn has_content(files: &TreeSnapshot, path: &str) -> bool {
    files.get(path).is_some_and(|file| file.1 == CONTENT)
}

#[test]
fn synchronous_writes_are_durable() {
    for (name, write) in WRITES {
        // As on Linux, `O_DIRECT` alone promises nothing.
        for flags in [0, O_DIRECT, O_SYNC, O_DSYNC, O_DIRECT | O_DSYNC] {
            let files = recover_after(flags, |machine, fd| assert_eq!(write(machine, fd), LEN as i64, "{name}"));
            assert_eq!(has_content(&files, "/data/a"), flags & O_DSYNC != 0, "{name} with flags {flags:#o}");
        }
    }
    for flags in [RWF_DSYNC, RWF_SYNC] {
        let files = recover_after(O_APPEND, |machine, fd| _ = write_vector(machine, PWRITEV2, fd, flags));
        assert!(has_content(&files, "/data/a"), "pwritev2 with flags {flags}");
        let files = recover_after(0, |machine, fd| _ = write_by_aio(machine, fd, flags));
        assert!(has_content(&files, "/data/a"), "aio with flags {flags}");
    }
}

#[test]
fn every_sync_covers_every_write() {
    let msync: Operation = ("msync", |machine, fd| {
        let addr = machine.syscall(MMAP, &[0, LEN, 3, 1, fd, 0]) as u64;
        machine.syscall(MSYNC, &[addr, LEN, MS_SYNC])
    });
    let store: Operation = ("a store", |machine, fd| {
        machine.syscall(FTRUNCATE, &[fd, LEN]);
        machine.map_and_page_in(fd, LEN);
        machine.backend.write_object(pollux_libos::SharedMemoryId(1), 0, &CONTENT).expect("write to the mapping");
        LEN as i64
    });
    for (sync_name, sync) in SYNCS.into_iter().chain([msync]) {
        for (write_name, write) in WRITES.into_iter().chain([store]) {
            for flags in [0, O_DIRECT] {
                let files = recover_after(flags, |machine, fd| {
                    assert_eq!(write(machine, fd), LEN as i64, "{write_name}");
                    assert_eq!(sync(machine, fd), 0, "{sync_name}");
                });
                assert!(has_content(&files, "/data/a"), "{sync_name} after {write_name} with flags {flags:#o}");
            }
        }
    }
}

#[test]
fn names_are_durable_only_after_a_sync_of_their_directory() {
    for (name, sync) in SYNCS.into_iter().chain([("nothing", (|_, _| 0) as fn(&mut Machine, u64) -> i64)]) {
        for (syscall, expected) in [(RENAME, [false, true]), (LINK, [true, true]), (UNLINK, [false, false])] {
            let files = recover_after(O_DSYNC, |machine, fd| {
                write_buffer(machine, WRITE, fd);
                let old = machine.copy_path_to_guest(3, "/data/a");
                let new = machine.copy_path_to_guest(4, "/data/b");
                let third = if syscall == UNLINK { 0 } else { AT_FDCWD };
                assert_eq!(machine.syscall(syscall, &[AT_FDCWD, old, third, new, 0]), 0);
                let directory = machine.open("/data", 0) as u64;
                assert_eq!(sync(machine, directory), 0, "{name}");
            });
            let expected = if name == "nothing" { [true, false] } else { expected };
            assert_eq!(
                ["/data/a", "/data/b"].map(|path| has_content(&files, path)),
                expected,
                "{name} after {syscall}"
            );
        }
        let files = recover_after(0, |machine, _| {
            let directory = machine.open("/data", 0) as u64;
            sync(machine, directory);
        });
        assert_eq!(files.contains_key("/data/a"), name != "nothing", "{name} after a creation");
    }
}
