//! Subsystems in their initial state, for the unit tests of those above them.

use crate::abi::Regs;
use crate::backend::{AddressSpaceId, TaskId};
use crate::config::LibosConfig;
use crate::container::ContainerConfig;
use crate::context::{Context, Event};
use crate::credentials::Credentials;
use crate::fs::FileSystem;
use crate::node::{MountId, Node};
use crate::task::Tasks;
use crate::task::process::Process;
use crate::task::thread::{Task, TaskState};
use crate::wait_queue::{WaitKey, WaitMode};
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;

/// Returns the context of a machine with one container, whose root image is empty.
pub(crate) fn context() -> Context {
    Context::new(LibosConfig {
        root: crate::empty_root_image(),
        containers: vec![ContainerConfig::default()],
        epoch_ns: 0,
        seed: [0; 32],
        hostname: b"test".to_vec(),
        max_memory: 16 << 20,
        cpus: 1,
        net: None,
        resolver: Default::default(),
        sysctls: Default::default(),
        volumes: Vec::new(),
        has_orbit_port: false,
        log_bytes: 4096,
        no_code_patches: false,
    })
}

/// Takes the events that the calls so far have queued.
pub(crate) fn events(context: &mut Context) -> Vec<Event> {
    core::iter::from_fn(|| context.take_event()).collect()
}

/// Returns the processes 1 to `count`. Each belongs to root, and has one runnable task.
pub(crate) fn tasks(count: u32) -> Tasks {
    let mut tasks = Tasks::new(1);
    for pid in 1..=count {
        let credentials = Arc::new(Credentials::new(0, 0, Vec::new()));
        let directory = Node::File(1, MountId(0));
        tasks.insert_process(Process::new(pid, AddressSpaceId(pid), directory, credentials.clone(), 0));
        tasks.insert_task(Task::new(TaskId(pid), pid, Regs::default(), credentials));
    }
    tasks
}

/// Runs the next task until it waits for `key`, and returns it.
pub(crate) fn block_next(context: &mut Context, tasks: &mut Tasks, key: WaitKey, mode: WaitMode) -> TaskId {
    tasks.dispatch_next(context);
    let id = tasks.current_task().expect("a task is runnable");
    let entry = context.wait_queues.enqueue(key, mode, id, u32::MAX);
    tasks.task_mut(id).expect("the task exists").wait_entries.push(entry);
    tasks.deschedule(context, &Regs::default(), TaskState::Blocked);
    id
}

pub(crate) fn file_system(context: &Context) -> FileSystem {
    FileSystem::new(&context.config, &[]).expect("an empty root image is valid")
}
