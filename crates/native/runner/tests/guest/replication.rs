//! Runs programs that compute without syscalls on a primary, and replays its log on a backup.

use super::{END, compile, create_machine, digest, run};
use pollux_machine::LogReaders;
use pollux_machine::{CowSnapshot, HeapMemory, Machine, Pipeline, Preempt, Restore, RestoreBuilder, StopReason};
use pollux_native::NativeMachine;
use pollux_types::{ClockRate, Icount, Input, Output, VirtTime};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};
use std::path::Path;
use std::time::{Duration, Instant};

/// The first byte of a control event is the index of its variant. The second is that of the preemption event.
const PREEMPTION: u8 = 0;
const COMPARE: u8 = 0;
const PAGES: u8 = 1;
const PREEMPT: u8 = 2;
const DETACH: u8 = 3;
const ADD_COUNTER: u8 = 5;
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn machine(directory: &Path, scenario: &str) -> NativeMachine {
    let flags = ["-O2", "-w", "-pthread", "-Wl,--eh-frame-hdr"];
    create_machine(&compile(directory, "tests/guest/computing.c", &flags), &[scenario])
}

pub(super) fn take_outputs(machine: &mut NativeMachine, text: &mut String) {
    while let Some(output) = machine.take_output() {
        match output {
            Output::Console { bytes, .. } => *text += &String::from_utf8_lossy(&bytes),
            Output::PowerOff { status } => *text += &format!("exit {status}"),
            _ => {}
        }
    }
}

/// A primary, and a backup that is brought to the same step for each input.
struct Pair {
    primary: NativeMachine,
    backup: Option<NativeMachine>,
    outputs: [String; 2],
    /// The kind and the size of each event.
    events: Vec<(u8, usize)>,
}

impl Pair {
    /// Runs a scenario to its end, and checks that the backup has the same state all along.
    fn run(directory: &Path, scenario: &str, readers: LogReaders) -> Self {
        let mut primary = machine(directory, scenario);
        let backup = readers != LogReaders::None;
        primary.set_log_readers(readers);
        let backup = backup.then(|| machine(directory, scenario));
        let mut pair = Self { primary, backup, outputs: Default::default(), events: Vec::new() };
        let started = Instant::now();
        for iteration in 0.. {
            assert!(started.elapsed() < TIMEOUT, "{scenario} does not end: {}", pair.outputs[0]);
            if !pair.primary.is_running() {
                let time = VirtTime(started.elapsed().as_nanos() as u64);
                pair.apply(&Input::Clock { time, rate: ClockRate::default() });
            }
            while let Some(input) = pair.primary.interrupt(false) {
                if let Input::ControlEvent { bytes } = &input
                    && let [PREEMPTION, kind, ..] = bytes[..]
                {
                    pair.events.push((kind, bytes.len()));
                }
                pair.apply(&input);
            }
            if let Some(reply) = pair.backup.as_mut().and_then(NativeMachine::take_reply) {
                pair.primary.receive_reply(&reply);
            }
            let stop = pair.primary.run(pair.primary.icount().after(2000));
            take_outputs(&mut pair.primary, &mut pair.outputs[0]);
            if !pair.primary.is_mid_step() && (iteration % 8 == 0 || stop == StopReason::Halted) {
                pair.compare();
            }
            match stop {
                StopReason::Halted => break,
                StopReason::Idle { .. } => std::thread::sleep(Duration::from_micros(200)),
                StopReason::Limit | StopReason::Output => {}
            }
        }
        assert!(pair.outputs[0].ends_with("exit 0"), "{scenario}: {}", pair.outputs[0]);
        assert!(pair.backup.is_none() || pair.outputs[0] == pair.outputs[1], "{:?}", pair.outputs);
        pair
    }

    fn catch_up(&mut self) -> Option<&mut NativeMachine> {
        let backup = self.backup.as_mut()?;
        let icount = self.primary.icount();
        while backup.icount() < icount {
            let stop = backup.run(icount);
            assert!(matches!(stop, StopReason::Limit | StopReason::Output) || backup.icount() == icount, "{stop:?}");
            take_outputs(backup, &mut self.outputs[1]);
        }
        Some(backup)
    }

    fn apply(&mut self, input: &Input) {
        if let Some(backup) = self.catch_up() {
            backup.apply(input);
        }
        self.primary.apply(input);
    }

    fn compare(&mut self) {
        if let Some(actual) = self.catch_up().map(digest) {
            assert_eq!(actual, digest(&mut self.primary), "at step {}", self.primary.icount());
        }
    }

    fn count(&self, kind: u8) -> usize {
        self.events.iter().filter(|event| event.0 == kind).count()
    }

    fn logged_bytes(&self) -> usize {
        self.events.iter().map(|event| event.1).sum()
    }
}

pub(super) fn large_state_is_compared_with_the_backup(_: &str, directory: &Path) {
    let pair = Pair::run(directory, "large", LogReaders::Backup);
    assert!(pair.count(COMPARE) >= 1 && pair.logged_bytes() < 1 << 20, "{:?}", pair.events);
}

pub(super) fn loops_get_counters(_: &str, directory: &Path) {
    let pair = Pair::run(directory, "loops", LogReaders::Deferred);
    // Without counters, each of the 240 sleeps would end with a preemption.
    assert!(pair.count(ADD_COUNTER) >= 3 && pair.count(PREEMPT) < 20, "{:?}", pair.events);
}

pub(super) fn loop_of_short_instructions_gets_a_counter(_: &str, directory: &Path) {
    let pair = Pair::run(directory, "pairs", LogReaders::Backup);
    assert!(pair.count(ADD_COUNTER) >= 1 && pair.count(PREEMPT) < 20, "{:?}", pair.events);
}

pub(super) fn generated_code_keeps_logging_its_state(_: &str, directory: &Path) {
    let pair = Pair::run(directory, "generated", LogReaders::Backup);
    assert!(pair.count(ADD_COUNTER) == 0 && pair.count(PREEMPT) >= 10, "{:?}", pair.events);
}

pub(super) fn counter_of_a_runtime_survives_a_move(_: &str, directory: &Path) {
    let pair = Pair::run(directory, "runtime", LogReaders::Backup);
    assert!(pair.count(ADD_COUNTER) >= 1 && pair.count(PREEMPT) < 20, "{:?}", pair.events);
}

pub(super) fn backup_need_not_replay_a_long_step(_: &str, directory: &Path) {
    let pair = Pair::run(directory, "lonely", LogReaders::Backup);
    assert!(pair.count(PREEMPT) >= 1 && pair.count(ADD_COUNTER) == 0, "{:?}", pair.events);
}

pub(super) fn former_primary_counts_only_its_replay(_: &str, directory: &Path) {
    const COMPUTED: Duration = Duration::from_millis(500);
    let mut machine = machine(directory, "lonely");
    let started = Instant::now();
    let iterate = |machine: &mut NativeMachine, force| {
        assert!(started.elapsed() < TIMEOUT, "the thread does not compute");
        while let Some(input) = machine.interrupt(force) {
            machine.apply(&input);
        }
        if !force || machine.is_mid_step() {
            machine.run(machine.icount().after(if force { 1 } else { 2000 }));
        }
    };
    machine.set_log_readers(LogReaders::None);
    while machine.computation_times().current < COMPUTED {
        iterate(&mut machine, false);
    }
    while machine.is_mid_step() {
        iterate(&mut machine, true);
    }
    machine.begin_replay();
    for _ in 0..2 {
        machine.run(machine.icount().after(1));
    }
    assert!(machine.computation_times().current < COMPUTED);
}

pub(super) fn pause_yields(_: &str, directory: &Path) {
    // `run` never preempts.
    assert_eq!(run(&mut machine(directory, "pausing"), END, u64::MAX).1, Some(0));
}

pub(super) fn hot_instructions_become_jumps(_: &str, directory: &Path) {
    Pair::run(directory, "hot", LogReaders::Backup);
}

pub(super) fn priorities_decide_the_shares(_: &str, directory: &Path) {
    // Time passes with the steps alone.
    assert_eq!(run(&mut machine(directory, "priorities"), END, u64::MAX), (String::new(), Some(0)));
}

pub(super) fn unread_log_has_no_pages(_: &str, directory: &Path) {
    for scenario in ["large", "generated", "recalled"] {
        let pair = Pair::run(directory, scenario, LogReaders::None);
        assert_eq!(pair.count(PAGES) + pair.count(COMPARE) + pair.count(ADD_COUNTER), 0, "{scenario}");
    }
}

fn has_several_cpus() -> bool {
    static CPUS: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    *CPUS.get_or_init(|| rustix::thread::sched_getaffinity(None).is_ok_and(|cpus| cpus.count() > 1))
}

/// Repeats a scenario until a process is detached in it. On a busy host, the second worker can start too late for that.
fn run_with_detaching(directory: &Path, scenario: &str, readers: LogReaders) -> Pair {
    let detaches = has_several_cpus();
    let mut pairs = (0..20).map(|_| Pair::run(directory, scenario, readers));
    pairs.find(|pair| (pair.count(DETACH) > 0) == detaches).expect("a process is detached")
}

pub(super) fn detached_processes_replay(_: &str, directory: &Path) {
    let sorted = |text: &str| {
        text.lines()
            .filter(|line| !line.starts_with("x87"))
            .map(str::to_owned)
            .collect::<std::collections::BTreeSet<_>>()
    };
    let expected = run(&mut machine(directory, "parallel"), END, u64::MAX).0 + "exit 0";
    for readers in [LogReaders::Backup, LogReaders::None] {
        assert_eq!(sorted(&run_with_detaching(directory, "parallel", readers).outputs[0]), sorted(&expected));
    }
}

pub(super) fn detached_process_is_recalled(_: &str, directory: &Path) {
    run_with_detaching(directory, "recalled", LogReaders::Backup);
}

/// Drives the machine as the replication loop does while a new backup waits for its snapshot.
pub(super) fn signalled_processes_stop_for_a_snapshot(_: &str, directory: &Path) {
    let mut machine = machine(directory, "signalled");
    let started = Instant::now();
    let is_between_steps = |machine: &NativeMachine| machine.is_mid_step() || machine.has_detached_threads();
    let iterate = |machine: &mut NativeMachine, force| {
        assert!(started.elapsed() < TIMEOUT, "the machine does not reach a step boundary");
        if !machine.is_running() {
            machine.apply(&Input::Clock {
                time: VirtTime(started.elapsed().as_nanos() as u64),
                rate: ClockRate::default(),
            });
        }
        while let Some(input) = machine.interrupt(force) {
            machine.apply(&input);
        }
        if !force || is_between_steps(machine) {
            machine.run(machine.icount().after(if force { 1 } else { 2000 }));
        }
    };
    machine.set_log_readers(LogReaders::None);
    for round in 0..20 {
        for _ in 0..40 + round {
            iterate(&mut machine, false);
        }
        while is_between_steps(&machine) {
            iterate(&mut machine, true);
        }
    }
}

pub(super) fn patches_do_not_depend_on_a_detached_process(_: &str, directory: &Path) {
    run_with_detaching(directory, "writable_code", LogReaders::Backup);
}

/// Sends a signal to the worker that holds the token.
fn signal_worker(signal: Signal) {
    let pid = pollux_native::find_guest_process(std::process::id().into()).expect("find the worker");
    kill_process(Pid::from_raw(pid as i32).expect("a PID is positive"), signal).expect("signal the worker");
}

pub(super) fn response_and_idleness_take_one_exchange(_: &str, directory: &Path) {
    let mut machine = machine(directory, "responding");
    let mut text = String::new();
    while machine.run(END) != StopReason::Output {}
    signal_worker(Signal::STOP);
    take_outputs(&mut machine, &mut text);
    assert_eq!((text.as_str(), machine.run(END)), ("response\n", StopReason::Idle { wake: None }));
}

pub(super) fn computation_is_measured_in_cpu_time(_: &str, directory: &Path) {
    const STOPPED: Duration = Duration::from_millis(400);
    let mut machine = machine(directory, "spinning");
    let started = Instant::now();
    machine.set_log_readers(LogReaders::Deferred);
    let compute_further = |machine: &mut NativeMachine| {
        let before = machine.max_compute_time();
        while machine.max_compute_time() == before {
            assert!(started.elapsed() < TIMEOUT && machine.run(END) == StopReason::Limit);
        }
    };
    compute_further(&mut machine);
    signal_worker(Signal::STOP);
    let stopped_at = Instant::now();
    while stopped_at.elapsed() < STOPPED {
        machine.run(END);
    }
    signal_worker(Signal::CONT);
    compute_further(&mut machine);
    assert!(machine.max_compute_time() < started.elapsed() - STOPPED / 2, "{:?}", machine.max_compute_time());
}

/// At a shutdown, an init system signals every process. The machine must survive that, so that it can hand over.
pub(super) fn termination_signals_reach_starting_workers(_: &str, directory: &Path) {
    let mut machine = machine(directory, "ring");
    let parent = format!("PPid:\t{}\n", std::process::id());
    let is_child =
        |pid: &i32| std::fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|it| it.contains(&parent));
    // On one CPU, a new worker has hardly run when the run that has spawned it returns.
    let allowed = sched_getaffinity(None).expect("read the affinity");
    let mut one = CpuSet::new();
    one.set(sched_getcpu());
    sched_setaffinity(None, &one).expect("set the affinity");
    for (end, signal) in (1..200).zip([Signal::TERM, Signal::HUP].into_iter().cycle()) {
        run(&mut machine, Icount(end), 1);
        let entries = std::fs::read_dir("/proc").expect("list the processes").flatten();
        let pids = Vec::from_iter(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()));
        for pid in pids.into_iter().rev().filter(is_child).filter_map(Pid::from_raw) {
            _ = kill_process(pid, signal);
        }
    }
    sched_setaffinity(None, &allowed).expect("restore the affinity");
    assert_eq!(run(&mut machine, END, 1000).1, Some(0));
}

/// The snapshot is read only after every worker has changed its memory and the library OS's files.
pub(super) fn snapshot_shows_one_instant_of_all_workers(_: &str, directory: &Path) {
    let mut original = machine(directory, "ring");
    let start = Icount(20_000);
    assert_eq!(run(&mut original, start, 50).1, None);
    let expected = digest(&mut original);
    original.begin_snapshot();
    let output = run(&mut original, END, 50);
    let mut builder = NativeMachine::builder(Box::new(HeapMemory));
    let mut chunk = Vec::new();
    while original.read_snapshot(16, &mut chunk) {
        builder.push(&std::mem::take(&mut chunk)).expect("accept the snapshot chunk");
    }
    let mut restored = builder.finish().expect("restore the machine");
    assert_eq!((restored.icount(), digest(&mut restored)), (start, expected));
    assert_eq!((output.1, run(&mut restored, END, u64::MAX)), (Some(0), output));
}
