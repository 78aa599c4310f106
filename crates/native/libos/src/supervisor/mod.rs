//! The life cycle of containers: dependencies, restarts and stops.
//!
//! A container runs while its first process exists. Its other processes are killed when that one exits, and it starts
//! again only after they are gone, so its PIDs can start at 1 again. The machine exits when no container can start again
//! by itself, and none was stopped on request.
//!
//! Source: pid_namespaces(7); Docker's reference, "Restart policies"; The Compose Specification, `depends_on`.

mod hook;

use crate::abi::time::NS_PER_SECOND;
use crate::backend::TaskId;
use crate::container::{Condition, ContainerAction, ContainerReport, Dependency, Phase, RestartPolicy, StartFailure};
use crate::context::Context;
use crate::fs::user::User;
use crate::ids::{PID_MAX, container_of, first_pid, global_id};
use crate::supervisor::hook::{HookKind, HookState, Hooks};
use crate::task::Tasks;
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
/// After a wrap-around, PIDs start here.
const RESERVED_PIDS: u32 = 300;

/// Exit status when a volume cannot be used.
const EXIT_VOLUME_FAILED: i32 = 1;

/// What has been requested of a container, beyond its restart policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Request {
    Stop,
    Start,
    /// A restart after a failed health check.
    Recover,
}

#[derive(Default, Serialize, Deserialize)]
struct Container {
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
    list: Vec<Container>,
    /// The mounts of the volumes are attached.
    has_volumes: bool,
    is_waiting_for_network: bool,
    shutdown: Option<Shutdown>,
    /// Something has happened after which a container may have to start or stop.
    has_event: bool,
    alarm: Option<AlarmId>,
    /// The status with which the machine exits, once it is known.
    exit_status: Option<i32>,
    is_powered_off: bool,
}

/// A process that must be spawned.
pub(crate) enum Start {
    /// The first process of a container.
    Container(usize),
    /// The command of a hook. The outcome goes to [`Containers::mark_hook_spawned`].
    Hook { container: usize, kind: HookKind, args: Vec<Vec<u8>> },
}

impl Containers {
    pub(crate) fn new(count: usize) -> Self {
        Self {
            list: (0..count).map(|_| Container::default()).collect(),
            has_volumes: false,
            is_waiting_for_network: false,
            shutdown: None,
            has_event: true,
            exit_status: None,
            is_powered_off: false,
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

    /// See [`crate::Libos::container_reports`].
    pub(crate) fn container_reports(&self) -> impl Iterator<Item = ContainerReport> {
        self.list.iter().map(|container| container.report)
    }

    /// Keeps the containers from starting until DHCP assigns an address or times out.
    pub(crate) fn wait_for_network(&mut self, context: &mut Context) {
        self.is_waiting_for_network = true;
        self.alarm = Some(context.alarms.set(VirtTime(context.now.0 + DHCP_TIMEOUT_NS), Alarm::Containers));
    }

    /// Stops all containers, each after those that depend on it. The host stops the machine after `timeout_ns`.
    pub(crate) fn shut_containers_down(&mut self, context: &mut Context, tasks: &mut Tasks, timeout_ns: Option<u64>) {
        let deadline = timeout_ns.map(|ns| VirtTime(context.now.0.saturating_add(ns)));
        self.shutdown = Some(Shutdown { deadline });
        self.is_waiting_for_network = false;
        self.has_event = true;
        for container in &mut self.list {
            container.is_stopping = false;
        }
        self.signal_containers_without_dependents(context, tasks);
    }

    /// Sends a signal to a container's first process. A plain workload that has not started yet exits, as that process
    /// would.
    pub(crate) fn signal_container(&mut self, context: &mut Context, tasks: &mut Tasks, index: usize, number: u32) {
        let Some(container) = self.list.get_mut(index) else { return };
        if container.is_running() {
            tasks.send_to_process(context, first_pid(index), SigInfo::kernel(number));
        } else if context.config.containers[index].name.is_empty() && !container.has_run_before() {
            container.report.exit_status = Some(128 + number as i32);
            self.shut_containers_down(context, tasks, None);
        }
    }

    /// Applies a request of the host. A first process that it asks to exit is killed after `timeout_ns`.
    pub(crate) fn control_container(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        index: usize,
        action: ContainerAction,
        timeout_ns: u64,
    ) {
        let is_shutting_down = self.shutdown.is_some();
        if is_shutting_down {
            return;
        }
        let Some(container) = self.list.get_mut(index) else { return };
        self.has_event = true;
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
                    || context.config.containers[index].restart == RestartPolicy::No
                {
                    return;
                }
                Request::Recover
            }
        };
        container.request = Some(request);
        if container.is_running() {
            self.ask_to_exit(context, tasks, index, Some(VirtTime(context.now.0.saturating_add(timeout_ns))));
        } else {
            container.report.phase = if request == Request::Stop { Phase::Stopped } else { Phase::Waiting };
            container.report.failures = 0;
            container.restart_delay_ns = 0;
        }
    }

    /// Sends the stop signal to a running container, after its pre-stop hook.
    fn ask_to_exit(&mut self, context: &mut Context, tasks: &mut Tasks, index: usize, kill_at: Option<VirtTime>) {
        let container = &mut self.list[index];
        container.kill_at = container.kill_at.into_iter().chain(kill_at).min();
        if container.is_stopping {
            return;
        }
        container.is_stopping = true;
        let shutdown_deadline = self.shutdown.and_then(|shutdown| shutdown.deadline);
        let has_time = [container.kill_at, shutdown_deadline].into_iter().flatten().all(|time| time > context.now);
        let has_program = tasks.process(first_pid(index)).is_some_and(|first| first.exec_count > 0);
        let has_hook = context.config.containers[index].pre_stop.is_some();
        match container.hooks.pre_stop {
            HookState::NotStarted if has_hook && has_time && has_program => {
                container.hooks.pre_stop = HookState::Due;
                self.has_event = true;
            }
            HookState::NotStarted | HookState::Ended => self.send_stop_signal(context, tasks, index),
            // The end of the hook sends the signal.
            HookState::Due | HookState::Running { .. } | HookState::Sleeping { .. } => {}
        }
    }

    pub(super) fn send_stop_signal(&mut self, context: &mut Context, tasks: &mut Tasks, index: usize) {
        let number = context.config.containers[index].stop_signal.filter(|&number| signal::bit(number) != 0);
        tasks.send_to_process(context, first_pid(index), SigInfo::kernel(number.unwrap_or(SIGTERM)));
    }

    /// Continues a shutdown. A container that delays its dependencies gets half of the remaining time.
    fn signal_containers_without_dependents(&mut self, context: &mut Context, tasks: &mut Tasks) {
        let Some(Shutdown { deadline }) = self.shutdown else { return };
        for index in 0..self.list.len() {
            let is_running = |other: usize| self.list.get(other).is_some_and(Container::is_running);
            let dependencies = |of: usize| context.config.containers[of].dependencies.iter().map(|it| it.container);
            let is_needed =
                (0..self.list.len()).any(|other| is_running(other) && dependencies(other).any(|it| it == index));
            if is_running(index) && !is_needed {
                let deadline = if dependencies(index).any(is_running) { deadline } else { None };
                self.ask_to_exit(
                    context,
                    tasks,
                    index,
                    deadline.map(|deadline| VirtTime(context.now.0.midpoint(deadline.0))),
                );
            }
        }
    }

    /// Records that the first process of a container exists.
    pub(crate) fn mark_container_started(&mut self, context: &Context, index: usize) {
        let container = &mut self.list[index];
        let has_hook = context.config.containers[index].post_start.is_some();
        container.report.phase = if has_hook { Phase::Starting } else { Phase::Running };
        container.report.starts = container.report.starts.saturating_add(1);
        container.request = None;
        container.changed_at = context.now;
        container.is_stopping = false;
        container.next_pid = 2;
        self.has_event = true;
    }

    /// Records that the first process of a container has loaded its program.
    pub(crate) fn mark_program_loaded(&mut self, context: &Context, index: usize) {
        let container = &mut self.list[index];
        match container.report.phase {
            Phase::Starting => {
                container.hooks.post_start = HookState::Due;
                self.has_event = true;
            }
            Phase::Running => self.complete_container_start(context, index),
            // The process has exited while it loaded the program.
            Phase::Waiting | Phase::Exited | Phase::Stopped => {}
        }
    }

    /// Lets the containers start that wait until this one has started.
    pub(super) fn complete_container_start(&mut self, context: &Context, index: usize) {
        let container = &mut self.list[index];
        container.report.phase = Phase::Running;
        container.report.start_failure = None;
        container.has_started = true;
        // A poll would needlessly end the first quantum of a plain workload.
        self.has_event |= context.config.containers.len() > 1;
    }

    pub(crate) fn mark_start_failed(&mut self, index: usize, failure: StartFailure) {
        self.list[index].report.start_failure = Some(failure);
    }

    /// Records that the first process of a container has exited with a shell's `status`.
    pub(crate) fn mark_container_exited(&mut self, context: &Context, index: usize, status: i32) {
        let container = &mut self.list[index];
        let policy = context.config.containers[index].restart;
        let restarts = policy == RestartPolicy::Always || (policy == RestartPolicy::OnFailure && status != 0);
        container.report.phase = match container.request {
            Some(Request::Stop) => Phase::Stopped,
            _ if self.shutdown.is_some() => Phase::Exited,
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
        container.changed_at = context.now;
        container.kill_at = None;
        // The processes of the hooks are killed with the others.
        container.hooks = Hooks::default();
        self.has_event = true;
        self.exit_if_containers_are_done();
    }

    /// Records that a process other than the first one has exited.
    pub(crate) fn mark_process_exited(&mut self, pid: u32) {
        self.has_event |= !self.list[container_of(pid)].is_running();
    }

    /// Ends the machine with the earliest status other than 0, if no container can run again.
    fn exit_if_containers_are_done(&mut self) {
        let is_shutting_down = self.shutdown.is_some();
        let is_done = |container: &Container| {
            container.report.phase == Phase::Exited || (is_shutting_down && !container.is_running())
        };
        if self.exit_status.is_none() && self.list.iter().all(is_done) {
            let has_failed = |container: &&Container| {
                container.report.phase != Phase::Stopped && container.report.exit_status.unwrap_or(0) != 0
            };
            let first = self.list.iter().filter(has_failed).min_by_key(|container| container.changed_at);
            self.exit_status = Some(first.and_then(|container| container.report.exit_status).unwrap_or(0));
        }
    }

    /// Acts on the deadlines and the dependencies of all containers, and returns those that must start now.
    pub(crate) fn advance_containers(&mut self, context: &mut Context, tasks: &mut Tasks) -> Vec<Start> {
        self.has_event = false;
        self.signal_containers_without_dependents(context, tasks);
        let mut due = Vec::new();
        for index in 0..self.list.len() {
            if self.list[index].is_running() {
                self.advance_hooks(context, tasks, index, &mut due);
                self.advance_running_container(context, tasks, index);
                continue;
            }
            let remaining: Vec<u32> = tasks.processes_in(index).map(|process| process.id).collect();
            for &pid in &remaining {
                tasks.send_to_process(context, pid, SigInfo::kernel(SIGKILL));
            }
            let container = &self.list[index];
            let may_start = container.report.phase == Phase::Waiting && self.shutdown.is_none();
            if may_start
                && remaining.is_empty()
                && container.restart_time() <= context.now
                && self.check_dependencies(context, index)
            {
                due.push(Start::Container(index));
            }
        }
        self.exit_if_containers_are_done();
        let deadlines = self.list.iter().filter_map(Container::next_deadline);
        let next = deadlines.filter(|&time| time > context.now).min();
        if let Some(alarm) = self.alarm.take() {
            context.alarms.cancel(alarm);
        }
        self.alarm = next.map(|time| context.alarms.set(time, Alarm::Containers));
        due
    }

    fn advance_running_container(&mut self, context: &mut Context, tasks: &mut Tasks, index: usize) {
        let container = &mut self.list[index];
        if container.stable_time() <= context.now {
            container.restart_delay_ns = 0;
            container.report.failures = 0;
        }
        if container.kill_at.take_if(|time| *time <= context.now).is_some() {
            tasks.send_to_process(context, first_pid(index), SigInfo::kernel(SIGKILL));
        }
    }

    /// Returns whether a waiting container may start. Gives up on it if a dependency can no longer meet its condition.
    fn check_dependencies(&mut self, context: &mut Context, index: usize) -> bool {
        let list = &self.list;
        if list[index].has_run_before() || list[index].request.is_some() {
            return true;
        }
        let is_unmet = |it: &&Dependency| list.get(it.container).is_some_and(|other| !other.meets(it.condition));
        let unmet: Vec<usize> =
            context.config.containers[index].dependencies.iter().filter(is_unmet).map(|it| it.container).collect();
        if let Some(&failed) = unmet.iter().find(|&&other| list[other].report.phase == Phase::Exited) {
            let message = format!("cannot start: its dependency {} has exited", context.config.containers[failed].name);
            context.write_notice(Some(index), &message);
            let container = &mut self.list[index];
            container.report.phase = Phase::Exited;
            container.report.exit_status = Some(EXIT_DEPENDENCY_FAILED);
            // The exit status of the dependency goes first.
            container.changed_at = VirtTime(context.now.0 + 1);
            self.has_event = true;
        }
        unmet.is_empty()
    }

    /// Returns an unused global ID in a container that runs.
    pub(crate) fn allocate_pid(&mut self, tasks: &Tasks, index: usize) -> u32 {
        loop {
            let container = &mut self.list[index];
            let number = container.next_pid;
            container.next_pid = if number + 1 >= PID_MAX { RESERVED_PIDS } else { number + 1 };
            let id = global_id(first_pid(index), number);
            if !tasks.has_task(TaskId(id)) && !tasks.processes().uses_id(id) {
                return id;
            }
        }
    }

    /// Returns the status with which the machine exits, once it is known.
    #[inline]
    pub(crate) fn exit_status(&self) -> Option<i32> {
        self.exit_status
    }

    /// Ends the machine with `status`, whatever its containers do.
    pub(crate) fn abort(&mut self, status: i32) {
        self.exit_status = Some(status);
    }

    /// Ends the machine because a volume has failed. The status of an earlier failure stays.
    pub(crate) fn abort_for_volume(&mut self) {
        self.exit_status = self.exit_status.filter(|&status| status != 0).or(Some(EXIT_VOLUME_FAILED));
    }

    /// Notes that the machine has powered off. Returns `false` if it has done so before.
    pub(crate) fn mark_powered_off(&mut self) -> bool {
        assert!(self.exit_status.is_some(), "the machine powers off after it has exited");
        !core::mem::replace(&mut self.is_powered_off, true)
    }

    /// Notes that the containers have their volumes. Returns `false` if they have had them before.
    pub(crate) fn mark_volumes_attached(&mut self) -> bool {
        !core::mem::replace(&mut self.has_volumes, true)
    }

    pub(crate) fn is_container_running(&self, index: usize) -> bool {
        self.list.get(index).is_some_and(Container::is_running)
    }

    pub(crate) fn has_run_before(&self, index: usize) -> bool {
        self.list[index].has_run_before()
    }

    /// Returns the user of a container, once it has been looked up.
    pub(crate) fn user_of(&self, index: usize) -> Option<&User> {
        self.list[index].user.as_ref()
    }

    pub(crate) fn set_user(&mut self, index: usize, user: User) {
        self.list[index].user = Some(user);
    }

    /// Returns the number that a container will try first for its next thread.
    pub(crate) fn next_pid(&self, index: usize) -> u32 {
        self.list[index].next_pid
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{context, tasks};

    #[test]
    fn failed_container_restarts_after_a_delay_that_doubles() {
        let mut context = context();
        context.config.containers[0].restart = RestartPolicy::OnFailure;
        let mut tasks = tasks(0);
        let mut containers = Containers::new(1);
        for delay_ns in [MIN_RESTART_DELAY_NS, 2 * MIN_RESTART_DELAY_NS] {
            assert!(matches!(containers.advance_containers(&mut context, &mut tasks)[..], [Start::Container(0)]));
            containers.mark_container_started(&context, 0);
            containers.mark_container_exited(&context, 0, 1);
            assert!(containers.advance_containers(&mut context, &mut tasks).is_empty());
            context.now.0 += delay_ns;
            assert_eq!(context.alarms.next_deadline(), Some(context.now));
        }
        containers.mark_container_started(&context, 0);
        containers.mark_container_exited(&context, 0, 0);
        assert_eq!(containers.exit_status(), Some(0));
    }

    #[test]
    fn failed_volume_replaces_only_a_status_of_success() {
        for (status, expected) in [(0, EXIT_VOLUME_FAILED), (7, 7)] {
            let mut containers = Containers::new(1);
            containers.abort(status);
            containers.abort_for_volume();
            assert_eq!(containers.exit_status(), Some(expected));
        }
    }
}
