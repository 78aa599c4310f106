//! The life cycle of containers. The tests make the syscalls of whichever process runs.

#[path = "hostile/drive.rs"]
#[allow(dead_code)]
mod drive;

use drive::FakeBackend;
use pollux_libos::container::{
    Condition, ContainerAction, ContainerConfig, ContainerReport, Dependency, Hook, Phase, RestartPolicy, StartFailure,
};
use pollux_libos::exec_agent::{AGENT_CONSOLE, AgentRequest, encode_message};
use pollux_libos::{AddressSpaceId, Backend, Errno, Libos, LibosConfig, NextAction, Regs};
use pollux_types::{Input, VirtTime};

const READ: u64 = 0;
const OPEN: u64 = 2;
const PAUSE: u64 = 34;
const GETPID: u64 = 39;
const GETUID: u64 = 102;
const EXIT: u64 = 231;

const SECOND_NS: u64 = 1_000_000_000;
const KILLED: Option<i32> = Some(128 + 9);
const TERMINATED: Option<i32> = Some(128 + 15);

struct Machine {
    os: Libos,
    backend: FakeBackend,
    regs: Regs,
    next_action: NextAction,
}

fn container(name: &str) -> ContainerConfig {
    let template = drive::config(drive::root_image()).containers.remove(0);
    ContainerConfig { name: name.into(), is_terminal: false, ..template }
}

fn dependent(condition: Condition) -> ContainerConfig {
    ContainerConfig { dependencies: vec![Dependency { container: 0, condition }], ..container("dependent") }
}

fn command(program: &str) -> Option<Hook> {
    Some(Hook::Command(vec![program.into()]))
}

fn sleep(seconds: u64) -> Option<Hook> {
    Some(Hook::Sleep { duration_ns: seconds * SECOND_NS })
}

impl Machine {
    fn start(containers: Vec<ContainerConfig>) -> Self {
        Self::with_config(LibosConfig { containers, ..drive::config(drive::root_image()) })
    }

    fn with_config(config: LibosConfig) -> Self {
        let mut backend = FakeBackend::default();
        let mut regs = Regs::default();
        let mut os = Libos::new(config).expect("load the root image");
        let next_action = os.start(&mut regs, &mut backend).expect("start the machine");
        Self { os, backend, regs, next_action }
    }

    fn syscall(&mut self, number: u64, args: &[u64]) -> i64 {
        assert!(matches!(self.next_action, NextAction::Return | NextAction::Switch), "no process runs");
        drive::set_syscall(&mut self.regs, number, args);
        self.next_action = self.os.syscall(&mut self.regs, &mut self.backend);
        self.regs.general[drive::RAX] as i64
    }

    /// Returns an address on the stack of the running process.
    fn buffer(&self) -> u64 {
        self.regs.general[drive::RSP] - 4096
    }

    fn wait(&mut self, seconds: u64) {
        self.backend.now += seconds * SECOND_NS;
        self.next_action = self.os.tick(&mut self.regs, &mut self.backend);
    }

    fn request(&mut self, request: &AgentRequest) {
        let input = Input::Console { console: AGENT_CONSOLE, bytes: encode_message(0, request) };
        self.os.apply(&input, VirtTime(self.backend.now));
        self.wait(0);
    }

    fn control(&mut self, action: ContainerAction) {
        self.request(&AgentRequest::Container { container: 0, action, timeout_ns: 10 * SECOND_NS });
    }

    fn report(&self) -> ContainerReport {
        self.os.container_reports().next().expect("the machine has a container")
    }

    fn phases(&self) -> Vec<Phase> {
        self.os.container_reports().map(|report| report.phase).collect()
    }
}

#[test]
fn post_start_hook_delays_dependents_and_its_failure_restarts_the_container() {
    let first = ContainerConfig {
        post_start: command("/program"),
        restart: RestartPolicy::OnFailure,
        user: "7:8".into(),
        ..container("first")
    };
    let mut machine = Machine::start(vec![first, dependent(Condition::Started)]);
    machine.syscall(PAUSE, &[]);
    assert_eq!(machine.syscall(GETPID, &[]), 2);
    assert_eq!(machine.syscall(GETUID, &[]), 7);
    assert_eq!(machine.syscall(READ, &[0, machine.buffer(), 1]), 0);
    assert_eq!(machine.phases(), [Phase::Starting, Phase::Waiting]);
    machine.syscall(EXIT, &[1]);
    assert_eq!(machine.phases(), [Phase::Waiting, Phase::Waiting]);
    assert_eq!(machine.report().exit_status, KILLED);
    assert_eq!(machine.report().start_failure, Some(StartFailure::PostStart));
    machine.wait(1);
    machine.syscall(PAUSE, &[]);
    machine.syscall(EXIT, &[0]);
    assert_eq!(machine.phases(), [Phase::Running, Phase::Running]);
    assert_eq!(machine.report().start_failure, None);
}

#[test]
fn hooks_sleep_and_a_repeated_shutdown_does_not_shorten_that() {
    let config = ContainerConfig { post_start: sleep(2), pre_stop: sleep(3), ..container("only") };
    let mut machine = Machine::start(vec![config]);
    machine.syscall(PAUSE, &[]);
    assert_eq!(machine.os.wake_time(), Some(VirtTime(2 * SECOND_NS)));
    machine.wait(2);
    for _ in 0..3 {
        machine.request(&AgentRequest::Shutdown { timeout_ns: 10 * SECOND_NS });
        assert_eq!(machine.phases(), [Phase::Running]);
        machine.wait(1);
    }
    assert_eq!(machine.report().exit_status, TERMINATED);
}

#[test]
fn pre_stop_hook_precedes_every_stop_signal_and_cannot_prevent_a_stop() {
    let config = ContainerConfig { pre_stop: command("/program"), restart: RestartPolicy::Always, ..container("only") };
    let mut machine = Machine::start(vec![config]);
    let unhealthy = ContainerAction::SetHealth { starts: 1, is_healthy: false };
    for (action, hook_status) in [(unhealthy, 0), (ContainerAction::Restart, 1)] {
        machine.syscall(PAUSE, &[]);
        let starts = machine.report().starts;
        machine.control(action);
        assert_eq!(machine.syscall(GETPID, &[]), 2);
        assert_eq!(machine.report().starts, starts);
        machine.syscall(EXIT, &[hook_status]);
        assert_eq!(machine.report().exit_status, TERMINATED);
        machine.wait(1);
        assert_eq!(machine.report().starts, starts + 1);
    }
    machine.syscall(PAUSE, &[]);
    machine.control(ContainerAction::Stop);
    machine.syscall(PAUSE, &[]);
    machine.wait(9);
    assert_eq!(machine.phases(), [Phase::Running]);
    machine.wait(1);
    assert_eq!(machine.phases(), [Phase::Stopped]);
    assert_eq!(machine.report().exit_status, KILLED);
}

#[test]
fn stop_needs_no_hook_that_is_missing_or_has_no_time() {
    for (pre_stop, timeout_ns) in [(command("/missing"), SECOND_NS), (sleep(1), 0)] {
        let mut machine = Machine::start(vec![ContainerConfig { pre_stop, ..container("only") }]);
        machine.syscall(PAUSE, &[]);
        machine.request(&AgentRequest::Shutdown { timeout_ns });
        assert_eq!(machine.report().exit_status, TERMINATED);
    }
}

#[test]
fn container_without_its_program_is_retried_and_does_not_count_as_started() {
    let first = ContainerConfig { args: vec!["/missing".into()], restart: RestartPolicy::Always, ..container("first") };
    let mut machine = Machine::start(vec![first, dependent(Condition::Started)]);
    machine.wait(1);
    assert_eq!(machine.next_action, NextAction::Blocked);
    assert_eq!(machine.phases(), [Phase::Waiting, Phase::Waiting]);
    assert_eq!(machine.report().starts, 2);
    assert_eq!(machine.report().exit_status, Some(127));
    assert_eq!(machine.report().start_failure, Some(StartFailure::Program(Errno::ENOENT)));
}

#[test]
fn failed_container_is_retried_with_growing_delays_before_its_dependent_starts() {
    let first = ContainerConfig { restart: RestartPolicy::OnFailure, ..container("first") };
    let mut machine = Machine::start(vec![first, dependent(Condition::CompletedSuccessfully)]);
    for delay_ms in [100, 200, 400] {
        machine.syscall(EXIT, &[1]);
        assert_eq!(machine.phases(), [Phase::Waiting, Phase::Waiting]);
        assert_eq!(machine.os.wake_time(), Some(VirtTime(machine.backend.now + delay_ms * 1_000_000)));
        machine.wait(1);
    }
    machine.syscall(EXIT, &[0]);
    assert_eq!(machine.phases(), [Phase::Exited, Phase::Running]);
}

#[test]
fn open_input_blocks_after_the_host_has_closed_it() {
    for name in ["", "named"] {
        for (keeps_input_open, is_terminal) in [(false, false), (true, false), (true, true)] {
            let mut machine =
                Machine::start(vec![ContainerConfig { keeps_input_open, is_terminal, ..container(name) }]);
            machine.request(&AgentRequest::CloseConsoleInput);
            machine.syscall(READ, &[0, machine.buffer(), 1]);
            assert_eq!(machine.next_action == NextAction::Blocked, keeps_input_open);
        }
    }
}

#[test]
fn own_name_is_the_first_line_of_the_hosts_file_and_has_no_loopback_address() {
    let mut config = drive::config(drive::root_image());
    config.resolver.own_host = "10.0.0.2\tfuzz.example\tfuzz\n".into();
    let mut machine = Machine::with_config(config);
    let buffer = machine.buffer();
    machine.backend.write(AddressSpaceId(1), buffer, b"/etc/hosts\0").unwrap();
    let fd = machine.syscall(OPEN, &[buffer, 0]) as u64;
    let mut text = vec![0; machine.syscall(READ, &[fd, buffer, 1024]) as usize];
    machine.backend.read(AddressSpaceId(1), buffer, &mut text).unwrap();
    assert_eq!(String::from_utf8(text).unwrap(), "10.0.0.2\tfuzz.example\tfuzz\n\n127.0.0.1 localhost\n");
}
