//! Runs C programs as native workloads through the `Machine` interface. The host's kernel is the reference for syscall
//! behavior.

#[path = "../../../../../tests/tar.rs"]
#[allow(dead_code)]
mod tar;

mod checkpoints;
mod cpus;
mod replication;
mod upgrades;

use pollux_libos::LibosConfig;
use pollux_machine::{
    HeapMemory, Machine, Pipeline, Preempt, Replayable, Restore, RestoreBuilder, SnapshotChunks, StopReason,
};
use pollux_native::{CpuChoice, Image, NativeMachine};
use pollux_types::{ClockRate, Digest, Icount, Input, Output};
use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

#[cfg(target_arch = "x86_64")]
static RUNNER: &[u8] = pollux_embed::runner!();
#[cfg(not(target_arch = "x86_64"))]
static RUNNER: &[u8] = &[];

const END: Icount = Icount(u64::MAX);

/// Each test gets its own name and a directory for compiled programs.
type Test = (&'static str, fn(&str, &Path));

const TESTS: &[Test] = &[
    ("fd_reuse_write", syscall_case),
    ("fd_reuse_read", syscall_case),
    ("fd_reuse_accept_connect", syscall_case),
    ("fd_reuse_lock", syscall_case),
    ("blocked_file_is_released", syscall_case),
    ("map_sync", syscall_case),
    ("trunc_readonly", syscall_case),
    ("rwf_append", syscall_case),
    ("acls", syscall_case),
    ("first_process", syscall_case),
    ("shared_code", syscall_case),
    ("spawned_child", second_process_gets_a_worker),
    ("time_stamps_are_virtual_in_all_code", time_stamps_are_virtual_in_all_code),
    ("chunked_run_matches_single_run", chunked_run_matches_single_run),
    ("scheduled_inputs_act_like_applied_ones", scheduled_inputs_act_like_applied_ones),
    ("queued_inputs_are_applied_once_at_the_reported_steps", queued_inputs_are_applied_once_at_the_reported_steps),
    ("unknown_control_event_stops_the_machine", unknown_control_event_stops_the_machine),
    ("restored_machine_continues_like_the_original", restored_machine_continues_like_the_original),
    ("checkpoints_reproduce_the_memory_file", checkpoints::checkpoints_reproduce_the_memory_file),
    ("checkpoint_needs_its_predecessor", checkpoints::checkpoint_needs_its_predecessor),
    ("large_state_is_compared_with_the_backup", replication::large_state_is_compared_with_the_backup),
    ("loops_get_counters", replication::loops_get_counters),
    ("loop_of_short_instructions_gets_a_counter", replication::loop_of_short_instructions_gets_a_counter),
    ("generated_code_keeps_logging_its_state", replication::generated_code_keeps_logging_its_state),
    ("counter_of_a_runtime_survives_a_move", replication::counter_of_a_runtime_survives_a_move),
    ("backup_need_not_replay_a_long_step", replication::backup_need_not_replay_a_long_step),
    ("former_primary_counts_only_its_replay", replication::former_primary_counts_only_its_replay),
    ("pause_yields", replication::pause_yields),
    ("hot_instructions_become_jumps", replication::hot_instructions_become_jumps),
    ("priorities_decide_the_shares", replication::priorities_decide_the_shares),
    ("unread_log_has_no_pages", replication::unread_log_has_no_pages),
    ("detached_processes_replay", replication::detached_processes_replay),
    ("detached_process_is_recalled", replication::detached_process_is_recalled),
    ("signalled_processes_stop_for_a_snapshot", replication::signalled_processes_stop_for_a_snapshot),
    ("patches_do_not_depend_on_a_detached_process", replication::patches_do_not_depend_on_a_detached_process),
    ("response_and_idleness_take_one_exchange", replication::response_and_idleness_take_one_exchange),
    ("computation_is_measured_in_cpu_time", replication::computation_is_measured_in_cpu_time),
    ("termination_signals_reach_starting_workers", replication::termination_signals_reach_starting_workers),
    ("snapshot_shows_one_instant_of_all_workers", replication::snapshot_shows_one_instant_of_all_workers),
    ("upgraded_machine_continues_like_the_original", upgrades::upgraded_machine_continues_like_the_original),
    ("generated_files_and_filters_survive_an_upgrade", upgrades::generated_files_and_filters_survive_an_upgrade),
    ("snapshot_and_log_cross_an_upgrade", upgrades::snapshot_and_log_cross_an_upgrade),
    ("checkpoints_cross_an_upgrade", upgrades::checkpoints_cross_an_upgrade),
    ("machine_keeps_its_runner_if_the_upgrade_fails", upgrades::machine_keeps_its_runner_if_the_upgrade_fails),
    ("cpus_topology", cpus::scenario),
    ("cpus_futexes", cpus::scenario),
    ("cpus_mappings", cpus::scenario),
    ("cpus_forks", cpus::scenario),
    ("cpus_signals", cpus::scenario),
    ("cpus_code", cpus::scenario),
    ("cpus_clocks", cpus::scenario),
    ("cpus_arguments", cpus::scenario),
    ("all_memory_is_equal_after_every_checkpoint", cpus::all_memory_is_equal_after_every_checkpoint),
    (
        "query_on_a_backup_keeps_the_digest_of_its_checkpoint",
        cpus::query_on_a_backup_keeps_the_digest_of_its_checkpoint,
    ),
];

/// Compiles `source`, relative to this crate, into `directory` unless an earlier test has.
fn compile(directory: &Path, source: &str, flags: &[&str]) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(source);
    let program = directory.join(source.file_stem().expect("the source has a file name"));
    if !program.exists() {
        let status = Command::new("cc").arg("-static").args(flags).arg(&source).arg("-o").arg(&program).status();
        assert!(status.expect("run cc").success(), "cannot compile {}", source.display());
    }
    program
}

fn create_machine(program: &Path, args: &[&str]) -> NativeMachine {
    create_machine_with_cpus(program, args, 1)
}

fn create_machine_with_cpus(program: &Path, args: &[&str], cpus: u32) -> NativeMachine {
    let program = std::fs::read(program).expect("read the compiled program");
    let root = [tar::entry("work/", b'5', "", &[]), tar::entry("program", b'0', "", &program)].concat();
    let root = Image::copy(&root[..]).expect("copy the root image");
    let container = pollux_libos::container::ContainerConfig {
        root: 0..(*root).as_ref().len(),
        args: ["/program"].iter().chain(args).map(|arg| arg.as_bytes().to_vec()).collect(),
        working_dir: b"/work".to_vec(),
        ..Default::default()
    };
    let libos_config = LibosConfig {
        root: root.clone(),
        containers: vec![container],
        epoch_ns: 1_700_000_000_000_000_000,
        seed: [1; 32],
        hostname: b"test".to_vec(),
        max_memory: 256 << 20,
        cpus,
        net: None,
        resolver: Default::default(),
        sysctls: Default::default(),
        has_orbit_port: false,
        log_bytes: 4096,
        no_code_patches: false,
        volumes: Vec::new(),
    };
    NativeMachine::new(libos_config, root, CpuChoice::default()).expect("create the machine")
}

/// Runs to `end`, at most `steps` at a time. Returns the console output, and the exit status if the workload has exited.
fn run(machine: &mut NativeMachine, end: Icount, steps: u64) -> (String, Option<i32>) {
    let mut console = Vec::new();
    let mut exit = None;
    loop {
        let stop = machine.run(machine.icount().after(steps).min(end));
        while let Some(output) = machine.take_output() {
            match output {
                Output::Console { bytes, .. } => console.extend(bytes),
                Output::PowerOff { status } => exit = Some(status),
                _ => {}
            }
        }
        match stop {
            StopReason::Halted => break,
            StopReason::Limit if machine.icount() >= end => break,
            StopReason::Idle { wake: Some(time) } => {
                // The guest may be waiting for a measurement of its memory.
                let measurement = machine.interrupt(false);
                machine.apply(&measurement.unwrap_or(Input::Clock { time, rate: ClockRate::default() }));
            }
            StopReason::Idle { wake: None } => panic!("deadlock: {}", String::from_utf8_lossy(&console)),
            StopReason::Limit | StopReason::Output => {}
        }
    }
    (String::from_utf8_lossy(&console).into_owned(), exit)
}

fn syscall_case(name: &str, directory: &Path) {
    let program = compile(directory, "tests/guest/cases.c", &["-pthread"]);
    let work_dir = tempfile::tempdir().expect("create a temporary directory");
    let host = Command::new(&program).arg(name).current_dir(&work_dir).output().expect("run the program on the host");
    assert!(host.status.success(), "the test program fails on the host's kernel: {host:?}");
    assert_eq!(run(&mut create_machine(&program, &[name]), END, u64::MAX), (String::new(), Some(0)));
}

/// With one worker, each switch between the two processes would map a whole address space.
fn second_process_gets_a_worker(name: &str, directory: &Path) {
    let workers = || {
        let children = std::fs::read_to_string("/proc/thread-self/children").expect("list the child processes");
        BTreeSet::from_iter(children.split_whitespace().map(String::from))
    };
    let program = compile(directory, "tests/guest/cases.c", &["-pthread"]);
    let earlier = workers();
    let mut machine = create_machine(&program, &[name]);
    assert_eq!(run(&mut machine, END, 5), (String::new(), Some(0)));
    assert!(workers().difference(&earlier).count() >= 2, "both processes share one worker");
}

fn time_stamps_are_virtual_in_all_code(_: &str, directory: &Path) {
    let program = compile(directory, "tests/guest/time_stamps.c", &["-Wl,--eh-frame-hdr"]);
    let status = |kind| run(&mut create_machine(&program, &[kind]), END, 50).1;
    for kind in ["file", "uncertain", "copied", "generated", "shared", "rewritten", "padding", "children"] {
        assert_eq!(status(kind), Some(0), "{kind}");
    }
    // Only faulting would trap a jump into an operand.
    assert_eq!(status("operand"), Some(1), "an ordinary program must run without faulting");
}

/// Creates a machine that makes 3,000 random syscalls.
fn random_syscall_machine(directory: &Path) -> NativeMachine {
    let flags = [
        "-O2",
        "-ffreestanding",
        "-nostdlib",
        "-fno-builtin",
        "-fno-stack-protector",
        "-no-pie",
        "-fno-pie",
        "-fno-tree-loop-distribute-patterns",
    ];
    create_machine(&compile(directory, "../../../guests/linux/calls.c", &flags), &["6", "3000"])
}

/// Returns a digest without the list of changed pages, which depends on when the previous digest was taken.
fn digest(machine: &mut NativeMachine) -> Digest {
    Digest { changed: Vec::new(), ..machine.digest() }
}

fn chunked_run_matches_single_run(_: &str, directory: &Path) {
    let mut single = random_syscall_machine(directory);
    let mut chunked = random_syscall_machine(directory);
    let expected = run(&mut single, END, u64::MAX);
    assert_eq!(expected.1, Some(0));
    assert_eq!(run(&mut chunked, END, 7), expected);
    assert_eq!((chunked.icount(), digest(&mut chunked)), (single.icount(), digest(&mut single)));
}

fn scheduled_inputs_act_like_applied_ones(_: &str, directory: &Path) {
    use pollux_machine::ScheduleInputs;
    let mut primary = random_syscall_machine(directory);
    let mut backups = [u64::MAX, 7].map(|steps| (random_syscall_machine(directory), steps));
    let mut expected = Vec::new();
    loop {
        let stop = primary.run(primary.icount().after(31));
        while let Some(output) = primary.take_output() {
            if let Output::Console { bytes, .. } = output {
                expected.extend(bytes);
            }
        }
        // On a busy host, a run can return before its worker has responded. No input may be applied then.
        if primary.is_running() {
            continue;
        }
        let rate = ClockRate::default();
        let input = match stop {
            StopReason::Halted => break,
            StopReason::Idle { wake: Some(time) } => primary.interrupt(false).unwrap_or(Input::Clock { time, rate }),
            _ => Input::Clock { time: primary.time().after(std::time::Duration::from_micros(900)), rate },
        };
        for (backup, _) in &mut backups {
            assert!(backup.can_schedule(&input));
            backup.schedule(primary.icount(), input.clone());
        }
        primary.apply(&input);
    }
    for (mut backup, steps) in backups {
        assert!(backup.is_mid_step(), "a snapshot would lack the scheduled inputs");
        assert_eq!(run(&mut backup, END, steps), (String::from_utf8_lossy(&expected).into_owned(), Some(0)));
        assert!(!backup.is_mid_step());
        assert_eq!((backup.time(), digest(&mut backup)), (primary.time(), digest(&mut primary)));
    }
}

fn queued_inputs_are_applied_once_at_the_reported_steps(_: &str, directory: &Path) {
    use pollux_machine::ScheduleInputs;
    let mut primary = random_syscall_machine(directory);
    let mut backup = random_syscall_machine(directory);
    primary.force_pipeline();
    let mut expected = String::new();
    let mut queued = VecDeque::new();
    let mut queued_count = 0;
    for iteration in 1.. {
        primary.allow_opening();
        let stop = primary.run(primary.icount().after(31));
        if iteration % 7 == 0 && primary.is_open() {
            primary.close();
        }
        while let Some(applied) = primary.take_applied_input() {
            assert_eq!(Some(&applied.input), queued.pop_front().as_ref());
            backup.schedule(applied.icount, applied.input);
        }
        replication::take_outputs(&mut primary, &mut expected);
        let rate = ClockRate::default();
        if primary.is_open() {
            let input = Input::Clock { time: primary.time().after(std::time::Duration::from_micros(900)), rate };
            queued.push_back(input.clone());
            queued_count += 1;
            primary.queue(input);
        } else if stop == StopReason::Halted {
            break;
        } else if let StopReason::Idle { wake: Some(time) } = stop {
            assert!(queued.is_empty(), "a machine that has stopped has applied all its inputs");
            let input = primary.interrupt(false).unwrap_or(Input::Clock { time, rate });
            backup.schedule(primary.icount(), input.clone());
            primary.apply(&input);
        }
    }
    assert!(queued_count > 0);
    let (console, status) = run(&mut backup, END, u64::MAX);
    assert_eq!((console + "exit 0", status), (expected, Some(0)));
    assert_eq!((backup.time(), digest(&mut backup)), (primary.time(), digest(&mut primary)));
}

fn unknown_control_event_stops_the_machine(_: &str, directory: &Path) {
    use pollux_machine::ScheduleInputs;
    pollux_native::set_failure_handler(|message| panic!("{message}"));
    for is_scheduled in [false, true] {
        let result = std::panic::catch_unwind(|| {
            let mut machine = random_syscall_machine(directory);
            let input = Input::ControlEvent { bytes: vec![100] };
            if is_scheduled {
                machine.schedule(Icount(10), input);
            } else {
                machine.apply(&input);
            }
            run(&mut machine, END, u64::MAX)
        });
        let message = result.expect_err("the machine stops").downcast::<String>().expect("the panic has a message");
        assert!(message.contains("unknown control event"), "{message}");
    }
}

/// Covers both kinds of snapshot: of a machine that has not started, and of a running machine.
fn restored_machine_continues_like_the_original(_: &str, directory: &Path) {
    for at in [Icount(0), Icount(1000)] {
        let mut original = random_syscall_machine(directory);
        if at.0 > 0 {
            assert_eq!(run(&mut original, at, u64::MAX).1, None, "the workload must still be running");
        }
        let mut builder = NativeMachine::builder(Box::new(HeapMemory));
        for chunk in SnapshotChunks::new(&mut original) {
            builder.push(&chunk).expect("accept the snapshot chunk");
        }
        let mut restored = builder.finish().expect("restore the machine");
        assert_eq!((restored.icount(), digest(&mut restored)), (at, digest(&mut original)));
        assert_eq!(run(&mut restored, END, u64::MAX), run(&mut original, END, u64::MAX));
        assert_eq!(digest(&mut restored), digest(&mut original));
    }
}

/// Understands name filters and `--list` as the standard harness does, and ignores other options.
fn main() -> ExitCode {
    pollux_worker::run_if_guest_process();
    let (options, filters): (Vec<_>, Vec<_>) = std::env::args().skip(1).partition(|arg| arg.starts_with('-'));
    let has_option = |option: &str| options.iter().any(|given| given == option);
    let is_selected = |name: &str| {
        cfg!(target_arch = "x86_64")
            && !has_option("--ignored")
            && (filters.is_empty() || filters.iter().any(|filter| name.contains(filter)))
    };
    let directory = tempfile::tempdir().expect("create a temporary directory");
    pollux_native::runner::RunnerStore::init(RUNNER, directory.path().into());
    let mut passed = 0;
    let mut failed = 0;
    for (name, test) in TESTS.iter().filter(|(name, _)| is_selected(name)) {
        if has_option("--list") {
            println!("{name}: test");
        } else if std::panic::catch_unwind(|| test(name, directory.path())).is_ok() {
            println!("test {name} ... ok");
            passed += 1;
        } else {
            println!("test {name} ... FAILED");
            failed += 1;
        }
    }
    if !has_option("--list") {
        let result = if failed == 0 { "ok" } else { "FAILED" };
        println!("\ntest result: {result}. {passed} passed; {failed} failed; 0 ignored");
    }
    ExitCode::from(u8::from(failed > 0))
}
