//! Starts and stops the observers of this host, and collects their state for its report.

use crate::host::consent::Consent;
use crate::observer::{Assignment, ObserverHandle, ObserverHost};
use crate::reconcile::Daemon;
use crate::store::records::{Store, WorkloadRecord};
use pollux_api::ReplicaStatus;
use pollux_api::spec::{StrategyKind, Watch};
use pollux_cluster::{ObserverReport, ReplicaReport, ReplicaState, WorkloadName};

/// Returns whether a backup executes the log now. `status` is that of the local replica.
fn is_replayed(configured: StrategyKind, status: Option<&ReplicaStatus>) -> bool {
    let uses_temporary_remus = status.is_some_and(|status| status.uses_temporary_remus);
    matches!(configured, StrategyKind::Lockstep | StrategyKind::Epoch) && !uses_temporary_remus
}

impl<S: Store> Daemon<S> {
    pub(crate) fn update_observers(&mut self) {
        let mut consent = None;
        for name in Vec::from_iter(self.replicas.keys().cloned()) {
            let record = self.records.known_workload(&name).cloned();
            let mut assignment = None;
            let mut warnings = None;
            if let Some(record) = &record
                && let Some(watch) = &record.spec.watch
                && self.replicas[&name].report.state.has_process()
            {
                let consent = consent.get_or_insert_with(|| Consent::read(&self.dir));
                assignment = self.assignment(record, watch, &self.replicas[&name].report, consent);
                let refused = consent.refused_entries(watch).join(", ");
                let path = self.dir.consent_path();
                let warning = (!refused.is_empty()).then(|| format!("{} does not allow {refused}", path.display()));
                warnings = Some(Vec::from_iter(warning));
            }
            self.update_observer(&name, assignment, warnings);
        }
    }

    /// Stops each observer that runs a program which this host no longer allows. This needs no store.
    pub(crate) fn stop_refused_programs(&mut self) {
        let consent = Consent::read(&self.dir);
        for local in self.replicas.values_mut() {
            local.observer.take_if(|observer| {
                let assignment = &observer.assignment;
                let mut programs = assignment.settings.programs.iter().zip(&assignment.allowed_programs);
                programs.any(|(command, was_allowed)| *was_allowed && !consent.allows_program(command))
            });
        }
    }

    /// Returns what this host's observer of a workload should do.
    fn assignment(
        &self,
        record: &WorkloadRecord,
        watch: &Watch,
        replica: &ReplicaReport,
        consent: &Consent,
    ) -> Option<Assignment> {
        let status = self.replicas[&record.state.name].status.as_ref();
        let backup_replays = is_replayed(record.spec.protection.strategy, status);
        let duty = match replica.state {
            // No host reports a primary now, but this one is about to.
            ReplicaState::TakingOver { .. } => self.replicas[&record.state.name].observer.as_ref()?.assignment.duty,
            _ => self.view.observer_duty(&record.state, &self.config.name, backup_replays)?,
        };
        Some(Assignment {
            name: record.state.name.clone(),
            record_id: record.id,
            run: record.state.ended_number,
            process: replica.number,
            duty,
            settings: watch.clone(),
            allowed_programs: watch.programs.iter().map(|command| consent.allows_program(command)).collect(),
        })
    }

    /// `warnings` is `None` if this host has nothing to report.
    fn update_observer(&mut self, name: &WorkloadName, assignment: Option<Assignment>, warnings: Option<Vec<String>>) {
        let Some(local) = self.replicas.get_mut(name) else { return };
        local.observer.take_if(|observer| Some(&observer.assignment) != assignment.as_ref() || observer.has_ended());
        if let Some(assignment) = assignment
            && local.observer.is_none()
        {
            let host = ObserverHost {
                config: self.config.clone(),
                dir: self.dir.clone(),
                store: self.store.clone(),
                key: self.key,
                shared: self.shared.clone(),
            };
            match ObserverHandle::spawn(host, assignment) {
                Ok(observer) => local.observer = Some(observer),
                Err(error) => tracing::warn!(workload = %name, %error, "cannot start the observer"),
            }
        }
        let state = local.observer.as_ref().map(ObserverHandle::report).unwrap_or_default();
        let report = warnings.map(|mut warnings| {
            warnings.extend(state.warning);
            ObserverReport { warning: (!warnings.is_empty()).then(|| warnings.join("; ")), ..state }
        });
        if local.observer_report != report {
            local.observer_report = report;
            self.shared.notify_replica_changed(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_does_not_replay_during_a_temporary_remus() {
        let status = ReplicaStatus { uses_temporary_remus: true, ..ReplicaStatus::default() };
        assert!(!is_replayed(StrategyKind::Lockstep, Some(&status)));
        assert!(is_replayed(StrategyKind::Lockstep, Some(&ReplicaStatus::default())));
        assert!(!is_replayed(StrategyKind::Remus, None));
    }
}
