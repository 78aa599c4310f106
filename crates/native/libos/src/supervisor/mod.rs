//! The life cycle of containers: dependencies, restarts and stops.
//!
//! A container runs while its first process exists. Its other processes are killed when that one exits, and it starts
//! again only after they are gone, so its PIDs can start at 1 again. The machine exits when no container can start again
//! by itself, and none was stopped on request.
//!
//! Source: pid_namespaces(7); Docker's reference, "Restart policies"; The Compose Specification, `depends_on`.

mod hook;

use crate::abi::time::NS_PER_SECOND;
use crate::backend::Backend;
use crate::container::{Condition, ContainerAction, ContainerReport, Dependency, Phase, RestartPolicy, StartFailure};
use crate::fs::user::User;
use crate::ids::{container_of, first_pid};
use crate::kernel::Libos;
use crate::supervisor::hook::{HookState, Hooks};
use crate::task::process::Process;
use crate::task::signal::{self, SIGKILL, SIGTERM, SigInfo};
use crate::wait_queue::{Alarm, AlarmId};
use alloc::format;
use alloc::vec::Vec;
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

/// The delay before a restart doubles between these bounds.
const MIN_RESTART_DELAY_NS: u64 = NS_PER_SECOND / 10;
const MAX_RESTART_DELAY_NS: u64 = 60 * NS_PER_SECOND;
/// A run of this length resets that delay and the count of failures.
const STABLE_RUN_NS: u64 = 10 * NS_PER_SECOND;
/// How long the containers wait for a network address.
const DHCP_TIMEOUT_NS: u64 = 5 * NS_PER_SECOND;
/// The exit status of a container whose dependency has exited without meeting its condition.
const EXIT_DEPENDENCY_FAILED: i32 = 1;

/// What has been requested of a container, beyond its restart policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Request {
    Stop,
    Start,
    /// A restart after a failed health check.
    Recover,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Container {
    report: ContainerReport,
    request: Option<Request>,
    /// When it has last started or exited.
    changed_at: VirtTime,
    restart_delay_ns: u64,
    /// See [`Condition::Started`].
    has_started: bool,
    /// Whether the running first process has been sent its stop signal, or gets it after the pre-stop hook.
    is_stopping: bool,
    hooks: Hooks,
    kill_at: Option<VirtTime>,
    /// The user of the first process, once it is known.
    pub(crate) user: Option<User>,
    /// The local ID of the next process or thread.
    pub(crate) next_pid: u32,
}

impl Container {
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.report.phase, Phase::Starting | Phase::Running)
    }

    pub(crate) fn has_run_before(&self) -> bool {
        self.report.starts > 0
    }

    fn restart_time(&self) -> VirtTime {
        VirtTime(self.changed_at.0.saturating_add(self.restart_delay_ns))
    }

    fn stable_time(&self) -> VirtTime {
        VirtTime(self.changed_at.0.saturating_add(STABLE_RUN_NS))
    }

    fn meets(&self, condition: Condition) -> bool {
        match condition {
            Condition::Started => self.has_started,
            Condition::Healthy => self.report.is_healthy == Some(true),
            Condition::CompletedSuccessfully => self.report.exit_status == Some(0),
        }
    }

    fn next_deadline(&self) -> Option<VirtTime> {
        match self.report.phase {
            Phase::Waiting => Some(self.restart_time()),
            Phase::Starting | Phase::Running => {
                let stable_at = (self.restart_delay_ns > 0).then(|| self.stable_time());
                [self.kill_at, stable_at, self.hooks.next_deadline()].into_iter().flatten().min()
            }
            Phase::Exited | Phase::Stopped => None,
        }
    }
}

/// The machine is asked to exit.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Shutdown {
    /// When the host will stop it by force.
    deadline: Option<VirtTime>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Containers {
    pub(crate) list: Vec<Container>,
    /// The mounts of the volumes are attached.
    pub(crate) has_volumes: bool,
    is_waiting_for_network: bool,
    shutdown: Option<Shutdown>,
    /// Something has happened after which a container may have to start or stop.
    has_event: bool,
    alarm: Option<AlarmId>,
}

impl Containers {
    pub(crate) fn new(count: usize) -> Self {
        Self {
            list: (0..count).map(|_| Container::default()).collect(),
            has_volumes: false,
            is_waiting_for_network: false,
            shutdown: None,
            has_event: true,
            alarm: None,
        }
    }

    /// Returns whether `poll_containers` has work.
    #[inline]
    pub(crate) fn needs_poll(&self) -> bool {
        self.has_event && !self.is_waiting_for_network
    }

    pub(crate) fn is_waiting_for_network(&self) -> bool {
        self.is_waiting_for_network
    }

    pub(crate) fn stop_waiting_for_network(&mut self) {
        self.is_waiting_for_network = false;
    }

    pub(crate) fn handle_alarm(&mut self) {
        self.alarm = None;
        self.is_waiting_for_network = false;
        self.has_event = true;
    }

    /// Returns the user and group of a container's first process, or root's while they are unknown.
    pub(crate) fn owner_of(&self, container: usize) -> (u32, u32) {
        self.list[container].user.as_ref().map_or((0, 0), User::owner)
    }
}

impl Libos {
    /// Returns the state of each container.
    pub fn container_reports(&self) -> impl Iterator<Item = ContainerReport> {
        self.containers.list.iter().map(|container| container.report)
    }

    /// Returns the container of the running thread, or the first one.
    pub(crate) fn current_container(&self) -> usize {
        self.current.map_or(0, |id| container_of(id.0))
    }

    pub(crate) fn processes_in(&self, container: usize) -> impl Iterator<Item = &Process> {
        let pids =
            self.processes.keys_from(first_pid(container)).take_while(move |&pid| container_of(pid) == container);
        pids.filter_map(|pid| self.processes.get(&pid))
    }

    /// Returns the number of threads in a container. A zombie counts as one.
    pub(crate) fn task_count(&self, container: usize) -> usize {
        self.processes_in(container).map(|process| process.tasks.len().max(1)).sum()
    }

    /// Keeps the containers from starting until DHCP assigns an address or times out.
    pub(crate) fn wait_for_network(&mut self) {
        self.containers.is_waiting_for_network = true;
        self.containers.alarm = Some(self.alarms.set(VirtTime(self.now.0 + DHCP_TIMEOUT_NS), Alarm::Containers));
    }

    /// Stops all containers, each after those that depend on it. The host stops the machine after `timeout_ns`.
    pub(crate) fn shut_containers_down(&mut self, timeout_ns: Option<u64>) {
        let deadline = timeout_ns.map(|ns| VirtTime(self.now.0.saturating_add(ns)));
        self.containers.shutdown = Some(Shutdown { deadline });
        self.containers.is_waiting_for_network = false;
        self.containers.has_event = true;
        for container in &mut self.containers.list {
            container.is_stopping = false;
        }
        self.signal_containers_without_dependents();
    }

    /// Sends a signal to a container's first process. A plain workload that has not started yet exits, as that process
    /// would.
    pub(crate) fn signal_container(&mut self, index: usize, number: u32) {
        let Some(container) = self.containers.list.get_mut(index) else { return };
        if container.is_running() {
            signal::send_to_process(self, first_pid(index), SigInfo::kernel(number));
        } else if self.config.containers[index].name.is_empty() && !container.has_run_before() {
            container.report.exit_status = Some(128 + number as i32);
            self.shut_containers_down(None);
        }
    }

    /// Applies a request of the host. A first process that it asks to exit is killed after `timeout_ns`.
    pub(crate) fn control_container(&mut self, index: usize, action: ContainerAction, timeout_ns: u64) {
        let is_shutting_down = self.containers.shutdown.is_some();
        if is_shutting_down {
            return;
        }
        let Some(container) = self.containers.list.get_mut(index) else { return };
        self.containers.has_event = true;
        let request = match action {
            ContainerAction::Stop => Request::Stop,
            ContainerAction::Start if container.is_running() && container.request.is_none() => return,
            ContainerAction::Start | ContainerAction::Restart => Request::Start,
            ContainerAction::SetHealth { starts, is_healthy } => {
                if container.report.phase != Phase::Running || starts != container.report.starts {
                    return;
                }
                container.report.is_healthy = Some(is_healthy);
                if is_healthy
                    || container.request.is_some()
                    || self.config.containers[index].restart == RestartPolicy::No
                {
                    return;
                }
                Request::Recover
            }
        };
        container.request = Some(request);
        if container.is_running() {
            self.ask_to_exit(index, Some(VirtTime(self.now.0.saturating_add(timeout_ns))));
        } else {
            container.report.phase = if request == Request::Stop { Phase::Stopped } else { Phase::Waiting };
            container.report.failures = 0;
            container.restart_delay_ns = 0;
        }
    }

    /// Sends the stop signal to a running container, after its pre-stop hook.
    fn ask_to_exit(&mut self, index: usize, kill_at: Option<VirtTime>) {
        let container = &mut self.containers.list[index];
        container.kill_at = container.kill_at.into_iter().chain(kill_at).min();
        if container.is_stopping {
            return;
        }
        container.is_stopping = true;
        let shutdown_deadline = self.containers.shutdown.and_then(|shutdown| shutdown.deadline);
        let has_time = [container.kill_at, shutdown_deadline].into_iter().flatten().all(|time| time > self.now);
        let has_program = self.processes.get(&first_pid(index)).is_some_and(|first| first.exec_count > 0);
        let has_hook = self.config.containers[index].pre_stop.is_some();
        match container.hooks.pre_stop {
            HookState::NotStarted if has_hook && has_time && has_program => {
                container.hooks.pre_stop = HookState::Due;
                self.containers.has_event = true;
            }
            HookState::NotStarted | HookState::Ended => self.send_stop_signal(index),
            // The end of the hook sends the signal.
            HookState::Due | HookState::Running { .. } | HookState::Sleeping { .. } => {}
        }
    }

    pub(super) fn send_stop_signal(&mut self, index: usize) {
        let number = self.config.containers[index].stop_signal.filter(|&number| signal::bit(number) != 0);
        signal::send_to_process(self, first_pid(index), SigInfo::kernel(number.unwrap_or(SIGTERM)));
    }

    /// Continues a shutdown. A container that delays its dependencies gets half of the remaining time.
    fn signal_containers_without_dependents(&mut self) {
        let Some(Shutdown { deadline }) = self.containers.shutdown else { return };
        for index in 0..self.containers.list.len() {
            let is_running = |other: usize| self.containers.list.get(other).is_some_and(Container::is_running);
            let dependencies = |of: usize| self.config.containers[of].dependencies.iter().map(|it| it.container);
            let is_needed = (0..self.containers.list.len())
                .any(|other| is_running(other) && dependencies(other).any(|it| it == index));
            if is_running(index) && !is_needed {
                let deadline = if dependencies(index).any(is_running) { deadline } else { None };
                self.ask_to_exit(index, deadline.map(|deadline| VirtTime(self.now.0.midpoint(deadline.0))));
            }
        }
    }

    /// Records that the first process of a container exists.
    pub(crate) fn mark_container_started(&mut self, index: usize) {
        let container = &mut self.containers.list[index];
        let has_hook = self.config.containers[index].post_start.is_some();
        container.report.phase = if has_hook { Phase::Starting } else { Phase::Running };
        container.report.starts = container.report.starts.saturating_add(1);
        container.request = None;
        container.changed_at = self.now;
        container.is_stopping = false;
        container.next_pid = 2;
        self.containers.has_event = true;
    }

    /// Records that the first process of a container has loaded its program.
    pub(crate) fn mark_program_loaded(&mut self, index: usize) {
        let container = &mut self.containers.list[index];
        match container.report.phase {
            Phase::Starting => {
                container.hooks.post_start = HookState::Due;
                self.containers.has_event = true;
            }
            Phase::Running => self.complete_container_start(index),
            // The process has exited while it loaded the program.
            Phase::Waiting | Phase::Exited | Phase::Stopped => {}
        }
    }

    /// Lets the containers start that wait until this one has started.
    pub(super) fn complete_container_start(&mut self, index: usize) {
        let container = &mut self.containers.list[index];
        container.report.phase = Phase::Running;
        container.report.start_failure = None;
        container.has_started = true;
        // A poll would needlessly end the first quantum of a plain workload.
        self.containers.has_event |= self.config.containers.len() > 1;
    }

    pub(crate) fn mark_start_failed(&mut self, index: usize, failure: StartFailure) {
        self.containers.list[index].report.start_failure = Some(failure);
    }

    /// Records that the first process of a container has exited with a shell's `status`.
    pub(crate) fn mark_container_exited(&mut self, index: usize, status: i32) {
        let container = &mut self.containers.list[index];
        let policy = self.config.containers[index].restart;
        let restarts = policy == RestartPolicy::Always || policy == RestartPolicy::OnFailure && status != 0;
        container.report.phase = match container.request {
            Some(Request::Stop) => Phase::Stopped,
            _ if self.containers.shutdown.is_some() => Phase::Exited,
            None if !restarts => Phase::Exited,
            _ => Phase::Waiting,
        };
        if matches!(container.request, Some(Request::Stop | Request::Start)) {
            container.report.failures = 0;
            container.report.is_healthy = None;
            container.restart_delay_ns = 0;
        } else {
            let has_failed = status != 0 || container.request == Some(Request::Recover);
            container.report.failures = container.report.failures.saturating_add(has_failed.into());
            container.report.is_healthy.take_if(|is_healthy| *is_healthy);
            container.restart_delay_ns =
                (2 * container.restart_delay_ns).clamp(MIN_RESTART_DELAY_NS, MAX_RESTART_DELAY_NS);
        }
        container.report.exit_status = Some(status);
        container.changed_at = self.now;
        container.kill_at = None;
        // The processes of the hooks are killed with the others.
        container.hooks = Hooks::default();
        self.containers.has_event = true;
        self.exit_if_containers_are_done();
    }

    /// Records that a process other than the first one has exited.
    pub(crate) fn mark_process_exited(&mut self, pid: u32) {
        self.containers.has_event |= !self.containers.list[container_of(pid)].is_running();
    }

    /// Ends the machine with the earliest status other than 0, if no container can run again.
    fn exit_if_containers_are_done(&mut self) {
        let is_shutting_down = self.containers.shutdown.is_some();
        let is_done = |container: &Container| {
            container.report.phase == Phase::Exited || is_shutting_down && !container.is_running()
        };
        if self.exit_status.is_none() && self.containers.list.iter().all(is_done) {
            let has_failed = |container: &&Container| {
                container.report.phase != Phase::Stopped && container.report.exit_status.unwrap_or(0) != 0
            };
            let first = self.containers.list.iter().filter(has_failed).min_by_key(|container| container.changed_at);
            self.exit_status = Some(first.and_then(|container| container.report.exit_status).unwrap_or(0));
        }
    }

    /// Acts on the deadlines and the dependencies of all containers, and returns those that must start now.
    pub(crate) fn advance_containers(&mut self, backend: &mut dyn Backend) -> Vec<usize> {
        self.containers.has_event = false;
        self.signal_containers_without_dependents();
        let mut due = Vec::new();
        for index in 0..self.containers.list.len() {
            if self.containers.list[index].is_running() {
                self.advance_hooks(index, backend);
                self.advance_running_container(index);
                continue;
            }
            let remaining: Vec<u32> = self.processes_in(index).map(|process| process.id).collect();
            for &pid in &remaining {
                signal::send_to_process(self, pid, SigInfo::kernel(SIGKILL));
            }
            let container = &self.containers.list[index];
            let may_start = container.report.phase == Phase::Waiting && self.containers.shutdown.is_none();
            if may_start
                && remaining.is_empty()
                && container.restart_time() <= self.now
                && self.check_dependencies(index)
            {
                due.push(index);
            }
        }
        self.exit_if_containers_are_done();
        let deadlines = self.containers.list.iter().filter_map(Container::next_deadline);
        let next = deadlines.filter(|&time| time > self.now).min();
        if let Some(alarm) = self.containers.alarm.take() {
            self.alarms.cancel(alarm);
        }
        self.containers.alarm = next.map(|time| self.alarms.set(time, Alarm::Containers));
        due
    }

    fn advance_running_container(&mut self, index: usize) {
        let container = &mut self.containers.list[index];
        if container.stable_time() <= self.now {
            container.restart_delay_ns = 0;
            container.report.failures = 0;
        }
        if container.kill_at.take_if(|time| *time <= self.now).is_some() {
            signal::send_to_process(self, first_pid(index), SigInfo::kernel(SIGKILL));
        }
    }

    /// Returns whether a waiting container may start. Gives up on it if a dependency can no longer meet its condition.
    fn check_dependencies(&mut self, index: usize) -> bool {
        let list = &self.containers.list;
        if list[index].has_run_before() || list[index].request.is_some() {
            return true;
        }
        let is_unmet = |it: &&Dependency| list.get(it.container).is_some_and(|other| !other.meets(it.condition));
        let unmet: Vec<usize> =
            self.config.containers[index].dependencies.iter().filter(is_unmet).map(|it| it.container).collect();
        if let Some(&failed) = unmet.iter().find(|&&other| list[other].report.phase == Phase::Exited) {
            let message = format!("cannot start: its dependency {} has exited", self.config.containers[failed].name);
            self.write_notice(Some(index), &message);
            let container = &mut self.containers.list[index];
            container.report.phase = Phase::Exited;
            container.report.exit_status = Some(EXIT_DEPENDENCY_FAILED);
            // The exit status of the dependency goes first.
            container.changed_at = VirtTime(self.now.0 + 1);
            self.containers.has_event = true;
        }
        unmet.is_empty()
    }
}
