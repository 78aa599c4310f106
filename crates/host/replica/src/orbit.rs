//! Orbit tasks (Jing and Huang, OSDI 2022) for an entire machine. An orbit is a function that a guest program registers
//! to run in a copy of the machine. When the program calls it, a replica forks at that instruction, and the task runs in the
//! child.
//!
//! ```text
//!  primary:  call ─► continues at once                  ┌─► an ordinary input: logged and replayed
//!  backup:   call ─► fork ─► task in the child process ─► result, sent over the link
//! ```
//!
//! Invariants: the guest waits for a task at most until its memory has been copied. The backup runs the tasks if it
//! executes the log, and the primary otherwise. Whenever that changes, the guest is told that its open calls are lost.
//!
//! See [`calls`] for the open calls, `pollux-replay` for task execution, and `pollux_codec::orbit` for the messages.

mod calls;

use crate::host_io::SystemIo;
use calls::Calls;
pub(crate) use calls::{Job, Turn, lower_priority};
use pollux_codec::message::WireMessage;
use pollux_codec::orbit::LOST;
use pollux_io::events::EventSender;
use pollux_machine::Replayable;
use pollux_protocol::Role;
use pollux_replication::{Event, Replicator};
use pollux_types::{ConsoleId, Generation};

/// Prepares a machine for the fork of a call.
pub(crate) type Runner<M> = Box<dyn Fn(&mut M) -> std::io::Result<Job<'_>>>;

/// Determines whether this replica runs the tasks. Any change invalidates the open calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TaskRole {
    generation: Generation,
    is_primary: bool,
    runs_tasks: bool,
}

impl TaskRole {
    fn of<M: Replayable>(replicator: &Replicator<M>) -> Self {
        let report = replicator.status();
        let is_primary = matches!(replicator, Replicator::Primary(_));
        let backup_runs_tasks =
            matches!(report.role, Role::Primary | Role::Backup) && replicator.strategy().backup_executes();
        Self { generation: report.generation, is_primary, runs_tasks: is_primary != backup_runs_tasks }
    }
}

/// The Orbit state of a VM, owned by the VM's thread.
pub(crate) struct Orbits<M> {
    port: ConsoleId,
    runner: Runner<M>,
    events: EventSender,
    calls: Calls,
    role: Option<TaskRole>,
}

impl<M: Replayable> Orbits<M> {
    /// Starts handling the requests that the guest writes to `port`.
    pub(crate) fn new(port: ConsoleId, runner: Runner<M>, replicator: &mut Replicator<M>, io: &mut SystemIo) -> Self {
        io.orbit_requests.port = Some(port);
        let calls = Calls::new(io.sender(), !io.has_memory_in_file());
        // A new machine has no calls to lose, and may make its first one before the first poll.
        let role = (replicator.machine().icount().0 == 0).then(|| TaskRole::of(replicator));
        Self { port, runner, events: io.sender(), calls, role }
    }

    /// Handles requests and results between iterations, when the machine is stopped directly after its last
    /// request.
    pub(crate) fn poll(&mut self, replicator: &mut Replicator<M>, io: &mut SystemIo) {
        let role = TaskRole::of(replicator);
        let mut lines = io.orbit_replies.take();
        if role.runs_tasks || !role.is_primary {
            lines.clear();
        }
        if self.role.replace(role) != Some(role) {
            self.calls.clear();
            lines.extend(role.is_primary.then_some(LOST));
        }
        let requests = std::mem::take(&mut io.orbit_requests.requests);
        if role.runs_tasks {
            self.calls.handle_requests(requests, || (self.runner)(replicator.machine()), &mut lines);
        }
        if lines.is_empty() {
            return;
        }
        if role.is_primary {
            let _ = self.events.send(Event::Console { console: self.port, bytes: lines });
        } else {
            io.send_to_all(&WireMessage::Orbit { lines });
        }
    }
}
