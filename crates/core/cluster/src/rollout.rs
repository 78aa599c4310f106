//! Decides whether a changed specification works, and returns to the previous one if it does not.
//!
//! ```text
//!  pending ── healthy for the minimum time ──► succeeded
//!     └── exit, failed start, failed check, no backup, deadline ──► reverted, or failed if there is no way back
//! ```
//!
//! The rollout is part of the workload's record, so it needs no client, and continues after a failover. The rules follow
//! Nomad's `update` block.

use crate::desired::{DesiredState, Event, EventKind, HostName, WorkloadState};
use crate::diagnosis::State;
use crate::numbers::OperationNumber;
use crate::phase::BackupWait;
use crate::reconciler::{Reconciler, Step, Timer, update_step};
use crate::report::{Health, ReplicaState};
use crate::view::{ClusterView, PrimaryInfo};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// How long the new version may lack the backup that the previous one had, while no host is eligible.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);

/// The last change of a running workload's specification.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Rollout {
    /// Identifies the change.
    pub number: OperationNumber,
    pub state: RolloutState,
    /// Why it has failed.
    pub cause: Option<String>,
    /// Whether a failure restores the previous specification.
    pub reverts: bool,
    /// Whether the change has restarted the workload, so that the way back does too.
    pub has_restarted: bool,
    /// The hosts that had a backup before the change. It fails if they are up, and no host can have a backup any more.
    #[serde(default)]
    pub backup_hosts: Vec<HostName>,
}

/// How far a [`Rollout`] has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RolloutState {
    /// The new version has not been healthy for long enough yet.
    Pending,
    Succeeded,
    /// The new version has failed, and the workload has its previous specification again.
    Reverted,
    /// The new version has failed or was stopped, and the workload keeps its specification.
    Failed,
}

impl WorkloadState {
    /// Returns the rollout, unless it has ended.
    #[must_use]
    pub fn pending_rollout(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.state == RolloutState::Pending)
    }

    /// Starts to check a new specification. It replaces a pending rollout, and keeps that one's way back.
    pub fn start_rollout(&mut self, reverts: bool, needs_restart: bool) -> OperationNumber {
        let has_restarted = needs_restart || self.pending_rollout().is_some_and(|earlier| earlier.has_restarted);
        let backup_hosts = match self.pending_rollout() {
            Some(earlier) => earlier.backup_hosts.clone(),
            None => self
                .backups
                .iter()
                .filter(|backup| backup.address.is_some())
                .map(|backup| backup.host.clone())
                .collect(),
        };
        let number = self.allocate_number();
        self.recent_failures = 0;
        self.crashes = 0;
        self.rollout =
            Some(Rollout { number, state: RolloutState::Pending, cause: None, reverts, has_restarted, backup_hosts });
        number
    }

    /// Ends a pending rollout.
    pub(crate) fn end_rollout(&mut self, state: RolloutState, cause: Option<String>) {
        if let Some(rollout) = self.rollout.as_mut().filter(|rollout| rollout.state == RolloutState::Pending) {
            rollout.state = state;
            rollout.cause = cause;
        }
    }

    /// Returns whether the write that replaces this state by `next` must also restore the previous specification.
    #[must_use]
    pub fn is_reverted_by(&self, next: &Self) -> bool {
        self.pending_rollout().is_some()
            && next.rollout.as_ref().is_some_and(|rollout| rollout.state == RolloutState::Reverted)
    }
}

impl Reconciler {
    /// Returns the step that ends the pending rollout of `workload`, if its result is known.
    pub(crate) fn reconcile_rollout(&mut self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        if workload.home != self.local_host || workload.requested.desired == DesiredState::Deleted {
            return None;
        }
        let rollout = workload.pending_rollout()?;
        let primary = view.primary(&workload.name);
        let local = view.replica(&self.local_host, &workload.name).map(|local| &local.state);
        // An operator's stop ends the rollout, so a stopped workload has exited on its own. One loss of all replicas
        // says nothing about the new version.
        let has_exited =
            workload.crashes > 0 || workload.recent_failures > 1 || workload.requested.desired == DesiredState::Stopped;
        let result = if let Some(ReplicaState::Failed { cause }) = local
            && workload.recent_failures > 0
        {
            Err(cause.clone())
        } else if has_exited {
            Err(workload.note.clone().unwrap_or_else(|| "its process has exited before the workload ran".into()))
        } else if let Some(primary) =
            primary.filter(|primary| *primary.host == self.local_host && workload.phase.start().is_none())
        {
            self.check_new_version(view, workload, primary, rollout.number)?
        } else {
            self.stop_timer(workload, Timer::Healthy);
            return None;
        };
        let name = &workload.name;
        let mut updated = view.with_current_number(workload);
        // A store that is rebuilt from the hosts' copies must not repeat the rollout.
        updated.requested.changed_ms = updated.requested.changed_ms.saturating_add(1);
        let event = match result {
            Ok(()) => {
                updated.end_rollout(RolloutState::Succeeded, None);
                Event::new(EventKind::ChangeSucceeded, format!("{name} is healthy with its new specification"))
            }
            Err(cause) if rollout.reverts => {
                if rollout.has_restarted || primary.is_none() {
                    updated.request_start_with(BackupWait::None);
                    updated.note = Some(format!("its change was reverted: {cause}"));
                }
                let text = format!("{name} returns to its previous specification: {cause}");
                updated.end_rollout(RolloutState::Reverted, Some(cause));
                Event::new(EventKind::ChangeFailed, text)
            }
            Err(cause) => {
                let text = format!("{name} has failed with its new specification: {cause}");
                updated.end_rollout(RolloutState::Failed, Some(cause));
                Event::new(EventKind::ChangeFailed, text)
            }
        };
        Some(update_step(updated, Some(event)))
    }

    /// Returns whether the new version, whose primary is on this host, has succeeded or failed; `None` if neither.
    fn check_new_version(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
        number: OperationNumber,
    ) -> Option<Result<(), String>> {
        let requirements = &workload.requirements;
        let diagnosis = view.diagnose(workload);
        // The loss of a backup's host says nothing about the new version.
        let mut earlier_hosts = workload.rollout.iter().flat_map(|rollout| &rollout.backup_hosts);
        let lacks_backup = requirements.backups > 0
            && primary.backups.is_empty()
            && earlier_hosts.any(|host| host != primary.host && view.can_start_on(host) && !view.is_draining(host));
        let is_refused = lacks_backup && !view.is_backup_expected(workload, primary, None);
        if diagnosis.state != State::Blocked && !is_refused {
            self.stop_timer(workload, Timer::Blocked);
        } else if self.elapsed(workload, Timer::Blocked, number) > BLOCKED_TIMEOUT {
            return Some(Err(diagnosis.cause));
        }
        let problem = match &primary.replica.health {
            Some(Health::Unhealthy(cause)) => return Some(Err(format!("its health check has failed: {cause}"))),
            _ if workload.phase.awaits_backup() || lacks_backup => Some("it has no backup"),
            Some(Health::NotReady(cause)) => Some(&**cause),
            Some(Health::Starting) => Some("its health check has not passed"),
            Some(Health::Healthy) | None => None,
        };
        if problem.is_some() {
            self.stop_timer(workload, Timer::Healthy);
        } else if self.elapsed(workload, Timer::Healthy, number) >= requirements.min_healthy_time {
            return Some(Ok(()));
        }
        let deadline = requirements.healthy_deadline;
        if self.elapsed(workload, Timer::Rollout, number) <= deadline {
            return None;
        }
        Some(Err(format!(
            "it was not healthy within {deadline:?}: {}",
            problem.unwrap_or("it became healthy too late")
        )))
    }
}
