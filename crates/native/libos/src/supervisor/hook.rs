//! The hooks that run after the start of a container, and before its stop signal.
//!
//! Each runs at most once in a run of its container, and only after the first process has loaded its program. A
//! container with a post-start hook counts as started once that has succeeded.
//!
//! Source: Kubernetes' documentation, "Container Lifecycle Hooks".

use crate::abi::Errno;
use crate::container::{Hook, StartFailure};
use crate::context::Context;
use crate::ids::{container_of, first_pid};
use crate::supervisor::{Containers, Start};
use crate::task::Tasks;
use crate::task::signal::{SIGKILL, SigInfo};
use alloc::format;
use alloc::vec::Vec;
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

/// The exit status of a hook whose process cannot be created, as in a shell.
const EXIT_CANNOT_EXECUTE: i32 = 126;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HookKind {
    PostStart,
    PreStop,
}

impl HookKind {
    const ALL: [Self; 2] = [Self::PostStart, Self::PreStop];

    fn name(self) -> &'static str {
        match self {
            Self::PostStart => "post-start",
            Self::PreStop => "pre-stop",
        }
    }
}

/// The progress of a hook in the current run of its container.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) enum HookState {
    #[default]
    NotStarted,
    /// The next poll of the containers starts it. An input cannot create a process.
    Due,
    Running {
        pid: u32,
    },
    Sleeping {
        until: VirtTime,
    },
    Ended,
}

/// The states of a container's hooks.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Hooks {
    pub(super) post_start: HookState,
    pub(super) pre_stop: HookState,
}

impl Hooks {
    fn state_mut(&mut self, kind: HookKind) -> &mut HookState {
        match kind {
            HookKind::PostStart => &mut self.post_start,
            HookKind::PreStop => &mut self.pre_stop,
        }
    }

    /// Returns when the first sleep ends.
    pub(super) fn next_deadline(&self) -> Option<VirtTime> {
        let end = |state| if let HookState::Sleeping { until } = state { Some(until) } else { None };
        [self.post_start, self.pre_stop].into_iter().filter_map(end).min()
    }
}

impl Containers {
    fn hook_state(&mut self, container: usize, kind: HookKind) -> &mut HookState {
        self.list[container].hooks.state_mut(kind)
    }

    /// Starts the hooks of a running container that are due, and ends the sleeps that are over.
    pub(super) fn advance_hooks(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        container: usize,
        due: &mut Vec<Start>,
    ) {
        for kind in HookKind::ALL {
            if *self.hook_state(container, kind) == HookState::Due {
                self.start_hook(context, tasks, container, kind, due);
            }
            if let HookState::Sleeping { until } = *self.hook_state(container, kind)
                && until <= context.now
            {
                self.end_hook(context, tasks, container, kind, 0);
            }
        }
    }

    fn start_hook(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        container: usize,
        kind: HookKind,
        due: &mut Vec<Start>,
    ) {
        let config = &context.config.containers[container];
        let hook = match kind {
            HookKind::PostStart => config.post_start.clone(),
            HookKind::PreStop => config.pre_stop.clone(),
        };
        match hook {
            None => self.end_hook(context, tasks, container, kind, 0),
            Some(Hook::Sleep { duration_ns }) => {
                let until = VirtTime(context.now.0.saturating_add(duration_ns));
                *self.hook_state(container, kind) = HookState::Sleeping { until };
            }
            Some(Hook::Command(args)) => due.push(Start::Hook { container, kind, args }),
        }
    }

    /// Ends the hook that the process `pid` has run, if any, with a shell's `status`.
    pub(crate) fn report_hook_exit(&mut self, context: &mut Context, tasks: &mut Tasks, pid: u32, status: i32) {
        let container = container_of(pid);
        for kind in HookKind::ALL {
            if *self.hook_state(container, kind) == (HookState::Running { pid }) {
                self.end_hook(context, tasks, container, kind, status);
            }
        }
    }

    fn end_hook(&mut self, context: &mut Context, tasks: &mut Tasks, container: usize, kind: HookKind, status: i32) {
        *self.hook_state(container, kind) = HookState::Ended;
        if status != 0 {
            context.write_notice(Some(container), &format!("the {} hook has exited with status {status}", kind.name()));
        }
        match kind {
            HookKind::PreStop => self.send_stop_signal(context, tasks, container),
            HookKind::PostStart if status == 0 => self.complete_container_start(context, container),
            // The stop may have caused the failure, and the first process keeps its time to exit.
            HookKind::PostStart if self.list[container].is_stopping => {}
            HookKind::PostStart => {
                self.mark_start_failed(container, StartFailure::PostStart);
                tasks.send_to_process(context, first_pid(container), SigInfo::kernel(SIGKILL));
            }
        }
    }

    /// Notes the process that runs the command of a hook, or why there is none.
    pub(crate) fn mark_hook_spawned(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        container: usize,
        kind: HookKind,
        pid: Result<u32, Errno>,
    ) {
        assert!(*self.hook_state(container, kind) == HookState::Due, "a hook is spawned once");
        match pid {
            Ok(pid) => *self.hook_state(container, kind) = HookState::Running { pid },
            Err(_) => self.end_hook(context, tasks, container, kind, EXIT_CANNOT_EXECUTE),
        }
    }
}
