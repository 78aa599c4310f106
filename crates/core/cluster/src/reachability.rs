//! Moves a primary that clients cannot reach, although its devices work.
//!
//! A backup sends no frame of the workload, so only a handover shows whether another host is better. The record lists the
//! hosts that were tried, which ends the moves if the fault is the network's.

use crate::desired::{Event, EventKind, HostName, Task, TaskKind, WorkloadState};
use crate::placement::{Replicas, check_eligible};
use crate::reconciler::{Reconciler, Step, Timer, update_step};
use crate::report::{HostFault, ReplicaFault};
use crate::view::{ClusterView, PrimaryInfo};
use alloc::format;
use alloc::vec::Vec;
use core::time::Duration;

/// Once clients have reached a primary for this long, every host may be tried again.
pub const UNREACHABLE_RETRY_DELAY: Duration = Duration::from_secs(600);

/// Returns whether the gateways of all other hosts lack a route to the primary. One host alone proves nothing, because
/// the fault may be its own.
fn is_cut_off_from_gateways(view: &ClusterView, workload: &WorkloadState, primary: &HostName) -> bool {
    let is_about_primary = |fault: &HostFault| {
        fault.workload.as_ref() == Some(&workload.name) && fault.unreachable_host.as_ref() == Some(primary)
    };
    let mut others = view.reports.iter().filter(|(host, _)| *host != primary && view.is_alive(host));
    others.clone().nth(1).is_some() && others.all(|(_, report)| report.faults.iter().any(is_about_primary))
}

impl Reconciler {
    /// Returns the step that starts such a move, or that forgets the hosts that were tried.
    pub(crate) fn leave_unreachable_host(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
    ) -> Option<Step> {
        let tried = &workload.unreachable_hosts;
        let is_unreachable = primary.replica.faults.contains(&ReplicaFault::AddressUnreachable)
            || is_cut_off_from_gateways(view, workload, primary.host);
        if tried.is_empty() || is_unreachable {
            self.stop_timer(workload, Timer::Reachable);
        } else if self.elapsed(workload, Timer::Reachable, primary.generation) > UNREACHABLE_RETRY_DELAY {
            return Some(update_step(WorkloadState { unreachable_hosts: Vec::new(), ..workload.clone() }, None));
        }
        let is_movable = workload.requirements.backups > 0 && !workload.requirements.stays_on_net_loss;
        let is_busy =
            workload.task.is_some() || workload.phase.start().is_some() || workload.pending_backup().is_some();
        if !is_unreachable || !is_movable || is_busy {
            return None;
        }
        let backups = view.backup_hosts(workload);
        let replicas = Replicas { primary_host: primary.host, replaced: backups.last().copied() };
        let can_take_over = |host: &&HostName| view.check_successor(host, workload).is_ok();
        let is_eligible = |host: &&HostName| check_eligible(view, workload, replicas, host).is_ok();
        let mut candidates = backups.iter().copied().filter(can_take_over).chain(view.hosts.keys().filter(is_eligible));
        let to = candidates.find(|host| !tried.contains(host))?.clone();
        let text = format!("clients cannot reach {} on {}, so it moves to {to}", workload.name, primary.host);
        let mut updated = workload.clone();
        if !tried.contains(primary.host) {
            updated.unreachable_hosts.push(primary.host.clone());
        }
        // The move may fail.
        updated.unreachable_hosts.push(to.clone());
        // The balancer would move it back.
        updated.is_pinned = true;
        updated.task = Some(Task { number: updated.allocate_number(), kind: TaskKind::MovePrimary { to } });
        Some(update_step(updated, Some(Event::new(EventKind::Unreachable, text))))
    }
}
