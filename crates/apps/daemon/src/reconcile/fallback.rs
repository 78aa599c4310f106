//! Changes the strategy of a workload to `remus` when its backups keep diverging. A program that is not deterministic would
//! otherwise get one backup after another, and stay unprotected.
//!
//! Also reports the temporary changes to `remus`, which a primary makes by itself.

use crate::reconcile::Daemon;
use crate::store::events;
use crate::store::records::{self, Store};
use pollux_api::spec::{Strategy, StrategyKind};
use pollux_api::{Error, ReplicaStatus, Spec};
use pollux_cluster::{Event, EventKind, WorkloadName};

/// A single divergence may be a fault of the backup's host.
const MAX_DIVERGED_BACKUPS: u64 = 2;

fn must_fall_back(spec: &Spec, status: &ReplicaStatus) -> bool {
    status.role.is_primary()
        && status.log.diverged_backups >= MAX_DIVERGED_BACKUPS
        && status.strategy.kind == spec.protection.strategy
        && spec.protection.strategy != StrategyKind::Remus
        && spec.validate_strategy(StrategyKind::Remus).is_ok()
}

impl<S: Store> Daemon<S> {
    /// Changes the specifications of this host's primaries whose backups have diverged too often.
    pub(crate) fn fall_back_after_divergence(&mut self) -> Result<(), Error> {
        let mut names = Vec::new();
        for (name, local) in &self.replicas {
            if let Some(record) = self.records.known_workload(name)
                && let Some(status) = &local.status
                && must_fall_back(&record.spec, status)
            {
                names.push(name.clone());
            }
        }
        for name in names {
            self.fall_back(&name)?;
        }
        Ok(())
    }

    /// Logs an event for each primary on this host that has begun or ended a temporary use of `remus`.
    pub(crate) fn log_adapted_strategies(&mut self) -> Result<(), Error> {
        for (name, local) in &mut self.replicas {
            let Some(status) = &local.status else { continue };
            if status.role.is_primary() && status.uses_temporary_remus != local.has_reported_remus {
                let text = if status.uses_temporary_remus {
                    format!("{name} uses the strategy remus until a long computation ends")
                } else {
                    format!("{name} uses the strategy {} again", status.strategy)
                };
                events::log(&mut self.store, &name.0, &Event::new(EventKind::StrategyAdapted, text))?;
            }
            local.has_reported_remus = status.uses_temporary_remus;
        }
        Ok(())
    }

    fn fall_back(&mut self, name: &WorkloadName) -> Result<(), Error> {
        let old = records::modify_workload(&mut self.store, &self.key, &name.0, |record| {
            let old = record.spec.protection.strategy();
            record.spec.protection.set_strategy(Strategy { kind: StrategyKind::Remus, ..Strategy::default() });
            record.spec.validate_managed()?;
            Ok(old)
        })?;
        // The copy of the record may have been older than an earlier change.
        if old.kind == StrategyKind::Remus {
            return Ok(());
        }
        let text = format!(
            "{name} now uses the strategy remus instead of {old}, because {MAX_DIVERGED_BACKUPS} backups have diverged: \
             each response waits for a checkpoint, and the link carries the memory that changes"
        );
        events::log(&mut self.store, &name.0, &Event::new(EventKind::FellBack, text))
    }
}
