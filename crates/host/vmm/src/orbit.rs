//! Orbit's tasks (Jing and Huang, OSDI 2022) for a whole machine: at the step at which a program calls, a replica copies
//! itself, and the task runs in the copy.
//!
//! ```text
//!  primary:  call ─► goes on at once                         ┌─► an input like any other: logged, replayed
//!  backup:   call ─► fork ─► the task, in a process of its own ─► its result, over the link
//! ```
//!
//! Invariants: the VM never waits for a task. The backup makes the copies if it executes, else the side that is live; whenever
//! that changes, the guest is told that its open calls are lost.
//!
//! Not here: the calls that are open (`calls`), how a copy runs (`pollux-replay`), the words (`pollux_codec::orbit`).

mod calls;

use crate::ports::HostPorts;
use calls::Calls;
use pollux_codec::message::Wire;
use pollux_codec::orbit::{LOST, Limits, Outcome};
use pollux_io::events::EventSender;
use pollux_machine::Replayable;
use pollux_protocol::Role;
use pollux_replica::{Event, Node};
use pollux_types::{ConsoleId, Generation};

/// Runs a task to its end, in a copy of this process ([`crate::sys`] says what it may do there).
pub(crate) type Runner<M> = Box<dyn Fn(&mut M, Limits) -> Outcome>;

/// What says who makes the copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Duty {
    generation: Generation,
    is_live: bool,
    is_ours: bool,
}

impl Duty {
    fn of<M: Replayable>(node: &Node<M>) -> Self {
        let (report, is_live) = (node.report(), matches!(node, Node::Live(_)));
        let is_backups = matches!(report.state, Role::Primary | Role::Backup) && node.strategy().executes();
        Self { generation: report.generation, is_live, is_ours: is_live != is_backups }
    }
}

/// The tasks of a VM that has the port, as its thread has them.
pub(crate) struct Orbits<M> {
    port: ConsoleId,
    runner: Runner<M>,
    events: EventSender,
    calls: Calls,
    duty: Option<Duty>,
}

impl<M: Replayable> Orbits<M> {
    /// Listens to `port` from here on.
    pub(crate) fn new(port: ConsoleId, runner: Runner<M>, ports: &mut HostPorts) -> Self {
        ports.orbit_requests.port = Some(port);
        let calls = Calls::new(ports.sender(), !ports.has_memory_in_file());
        Self { port, runner, events: ports.sender(), calls, duty: None }
    }

    /// Between two turns: the machine stands right behind what it has said.
    pub(crate) fn work(&mut self, node: &mut Node<M>, ports: &mut HostPorts) {
        let (duty, mut lines) = (Duty::of(node), ports.orbit_replies.take());
        if duty.is_ours || !duty.is_live {
            lines.clear();
        }
        if self.duty.replace(duty) != Some(duty) {
            self.calls.clear();
            lines.extend(duty.is_live.then_some(LOST));
        }
        let heard = std::mem::take(&mut ports.orbit_requests.requests);
        if duty.is_ours {
            self.calls.work(heard, |limits| (self.runner)(node.machine(), limits), &mut lines);
        }
        if lines.is_empty() {
            return;
        }
        if duty.is_live {
            let _ = self.events.send(Event::Console { console: self.port, bytes: lines });
        } else {
            ports.send_to_all(&Wire::Orbit { lines });
        }
    }
}
