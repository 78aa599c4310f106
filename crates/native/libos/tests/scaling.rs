//! Counts, with Callgrind, the instructions of an operation beside few and beside many unrelated objects.

#[path = "hostile/drive.rs"]
#[allow(dead_code)]
mod drive;
#[path = "network/frames.rs"]
#[allow(dead_code)]
mod frames;
#[path = "network/machine.rs"]
#[allow(dead_code)]
mod machine;

use linux_raw_sys::general::*;
use machine::Machine;
use pollux_libos::TaskId;
use std::process::Command;

const COUNTS: [u64; 3] = [2, 45, 1000];
/// Searches of trees get deeper.
const MAX_GROWTH: f64 = 2.0;
/// An operation runs this often before it is counted, and while it is.
const REPETITIONS: usize = 8;
/// The environment variable that tells the test that Callgrind runs it.
const INNER_VARIABLE: &str = "POLLUX_COUNTED";
const MAIN_THREAD: TaskId = TaskId(1);
const THREAD: u32 = CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD;
const LOOPBACK: [u8; 4] = [127, 0, 0, 1];

struct Guest {
    machine: Machine,
    listener: u64,
    epoll: u64,
    inotify: u64,
    file: u64,
}

impl Guest {
    fn new() -> Self {
        let mut machine = Machine::new(1);
        let listener = machine.serve(machine::STREAM);
        let mut guest = Self { machine, listener, epoll: 0, inotify: 0, file: 0 };
        guest.call(__NR_fcntl, &[listener, F_SETFL.into(), 0]);
        guest.epoll = guest.call(__NR_epoll_create1, &[0]);
        guest.inotify = guest.call(__NR_inotify_init1, &[0]);
        guest.file = guest.create("file");
        guest
    }

    /// Makes a syscall that must succeed without blocking.
    fn call(&mut self, number: u32, args: &[u64]) -> u64 {
        let result = self.machine.syscall(number.into(), args);
        assert!(result.cast_signed() >= 0, "syscall {number} has returned {}", result.cast_signed());
        result
    }

    fn path(&mut self, name: &str) -> u64 {
        self.machine.copy_to_guest(format!("/tmp/{name}\0").as_bytes())
    }

    fn words(&mut self, words: &[u64]) -> u64 {
        self.machine.copy_to_guest(&Vec::from_iter(words.iter().flat_map(|word| word.to_le_bytes())))
    }

    fn create(&mut self, name: &str) -> u64 {
        let path = self.path(name);
        self.call(__NR_open, &[path, (O_RDWR | O_CREAT).into(), 0o600])
    }

    fn close(&mut self, fd: u64) {
        self.call(__NR_close, &[fd]);
    }

    /// Starts a task, whose only syscall blocks or exits. Returns its ID.
    fn spawn(&mut self, flags: u32, number: u32, args: &[u64]) -> u64 {
        let id = self.call(__NR_clone, &[flags.into()]);
        self.run_others(number, args);
        id
    }

    /// Lets each other runnable task make a syscall that blocks or exits.
    fn run_others(&mut self, number: u32, args: &[u64]) {
        self.machine.syscall(__NR_sched_yield.into(), &[]);
        while self.machine.os.current_task() != Some(MAIN_THREAD) {
            self.machine.syscall(number.into(), args);
        }
    }

    fn connect(&mut self) -> u64 {
        self.machine.connect(machine::STREAM, LOOPBACK.into())
    }

    fn map(&mut self, protection: u32, flags: u32, fd: u64) -> u64 {
        self.call(__NR_mmap, &[0, 4096, protection.into(), flags.into(), fd, 0])
    }

    fn start_timer(&mut self) -> u64 {
        let timer = self.call(__NR_timerfd_create, &[CLOCK_MONOTONIC.into(), 0]);
        let setting = self.words(&[0, 0, 3600, 0]);
        self.call(__NR_timerfd_settime, &[timer, 0, setting, 0]);
        timer
    }

    fn lock(&mut self, fd: u64, kind: u32) {
        let lock = self.words(&[kind.into(), 0, 1, 0]);
        self.call(__NR_fcntl, &[fd, F_SETLK.into(), lock]);
    }

    fn watch_event(&mut self, value: u64) -> u64 {
        let event = self.call(__NR_eventfd2, &[value, 0]);
        let interest = self.words(&[EPOLLIN.into(), 0]);
        self.call(__NR_epoll_ctl, &[self.epoll, EPOLL_CTL_ADD.into(), event, interest]);
        event
    }

    fn open_and_close(&mut self) {
        let fd = self.create("file");
        self.close(fd);
    }
}

struct Dimension {
    name: &'static str,
    add: fn(&mut Guest, u64),
    operation: fn(&mut Guest),
}

const DIMENSIONS: [Dimension; 12] = [
    Dimension {
        name: "processes",
        add: |guest, _| _ = guest.spawn(CLONE_VM | SIGCHLD, __NR_pause, &[]),
        operation: |guest| {
            let child = guest.spawn(CLONE_VM | SIGCHLD, __NR_exit, &[0]);
            guest.call(__NR_wait4, &[child]);
            guest.open_and_close();
        },
    },
    Dimension {
        name: "threads",
        add: |guest, _| _ = guest.spawn(THREAD, __NR_pause, &[]),
        operation: |guest| _ = guest.spawn(THREAD, __NR_exit, &[0]),
    },
    Dimension {
        name: "waiters",
        add: |guest, _| _ = guest.spawn(THREAD, __NR_accept, &[guest.listener]),
        operation: |guest| {
            guest.connect();
            guest.run_others(__NR_accept, &[guest.listener]);
        },
    },
    Dimension {
        name: "descriptors",
        add: |guest, _| _ = guest.call(__NR_eventfd2, &[0, 0]),
        operation: Guest::open_and_close,
    },
    Dimension {
        name: "connections",
        add: |guest, _| {
            guest.connect();
            guest.call(__NR_accept, &[guest.listener]);
        },
        operation: |guest| {
            let client = guest.connect();
            let server = guest.call(__NR_accept, &[guest.listener]);
            guest.close(client);
            guest.close(server);
        },
    },
    Dimension {
        name: "mappings",
        add: |guest, index| _ = guest.map(index as u32 % 2 * PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, 0),
        operation: |guest| {
            let addr = guest.map(PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, 0);
            guest.call(__NR_munmap, &[addr, 4096]);
        },
    },
    Dimension {
        name: "mapped files",
        add: |guest, _| {
            let name = guest.path("buffer");
            let file = guest.call(__NR_memfd_create, &[name, 0]);
            guest.map(PROT_WRITE, MAP_SHARED, file);
            guest.close(file);
        },
        operation: Guest::open_and_close,
    },
    Dimension {
        name: "timers",
        add: |guest, _| _ = guest.start_timer(),
        operation: |guest| {
            let timer = guest.start_timer();
            guest.close(timer);
        },
    },
    Dimension {
        name: "locks",
        add: |guest, index| {
            let file = guest.create(&index.to_string());
            guest.lock(file, F_WRLCK);
        },
        operation: |guest| {
            guest.lock(guest.file, F_WRLCK);
            guest.open_and_close();
        },
    },
    Dimension {
        name: "epoll watches",
        add: |guest, _| _ = guest.watch_event(0),
        operation: |guest| {
            let event = guest.watch_event(1);
            guest.call(__NR_epoll_wait, &[guest.epoll, guest.machine.buffer(), 1, 0]);
            guest.close(event);
        },
    },
    Dimension {
        name: "inotify watches",
        add: |guest, index| {
            let file = guest.create(&index.to_string());
            guest.close(file);
            let path = guest.path(&index.to_string());
            guest.call(__NR_inotify_add_watch, &[guest.inotify, path, IN_MODIFY.into()]);
        },
        operation: Guest::open_and_close,
    },
    Dimension {
        name: "files and entries",
        add: |guest, index| {
            let file = guest.create(&index.to_string());
            guest.close(file);
        },
        operation: |guest| {
            let file = guest.create("new");
            guest.close(file);
            let path = guest.path("new");
            guest.call(__NR_unlink, &[path]);
        },
    },
];

/// Callgrind counts only this function, and writes a file after each call.
#[inline(never)]
fn counted(guest: &mut Guest, operation: fn(&mut Guest)) {
    for _ in 0..REPETITIONS {
        std::hint::black_box(operation)(guest);
    }
}

fn run_operations() {
    for dimension in &DIMENSIONS {
        let mut guest = Guest::new();
        let mut added = 0;
        for count in COUNTS {
            for index in added..count {
                (dimension.add)(&mut guest, index);
            }
            added = count;
            for _ in 0..REPETITIONS {
                (dimension.operation)(&mut guest);
            }
            counted(&mut guest, dimension.operation);
        }
    }
}

#[test]
#[ignore = "needs valgrind"]
fn cost_does_not_grow_with_unrelated_objects() {
    if std::env::var_os(INNER_VARIABLE).is_some() {
        return run_operations();
    }
    let directory = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("scaling-{}", std::process::id()));
    std::fs::create_dir_all(&directory).expect("create a directory");
    let mut command = Command::new("valgrind");
    command.args(["--tool=callgrind", "--toggle-collect=scaling::counted", "--dump-after=scaling::counted"]);
    command.arg("--callgrind-out-file=counts").arg(std::env::current_exe().expect("find the test")).arg("--ignored");
    let output = command.current_dir(&directory).env(INNER_VARIABLE, "1").output().expect("run valgrind");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    let mut counts = (1..).map(|index| {
        let text = std::fs::read_to_string(directory.join(format!("counts.{index}"))).expect("read the counts");
        let total = text.lines().find_map(|line| line.strip_prefix("totals: ")?.parse::<usize>().ok());
        total.expect("the file has a total") / REPETITIONS
    });
    let mut failures = Vec::new();
    for dimension in &DIMENSIONS {
        let instructions = Vec::from_iter(counts.by_ref().take(COUNTS.len()));
        println!("{}: {instructions:?}", dimension.name);
        if instructions[0] < 100 || instructions.iter().any(|&count| count as f64 > instructions[0] as f64 * MAX_GROWTH)
        {
            failures.push(format!("{}: {instructions:?} instructions beside {COUNTS:?}", dimension.name));
        }
    }
    std::fs::remove_dir_all(&directory).expect("remove the counts");
    assert!(failures.is_empty(), "{failures:#?}");
}
