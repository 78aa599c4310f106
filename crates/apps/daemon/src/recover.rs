//! `pollux cluster recover`: lists the copies of a workload's disks, and continues the workload from one of them.
//!
//! `pollux-cluster` decides what each copy would lose. The other copies are set aside before a clone replaces them.

use crate::events;
use crate::handler::{Handler, find_record};
use crate::record_key::RecordKey;
use crate::records::{self, Store, store_unavailable};
use crate::replica_id::{self, ReplicaId};
use pollux_api::{CopyInfo, Error, ErrorCode};
use pollux_arbiter::Decision;
use pollux_cluster::{ClaimState, Event, EventKind, HostName, Recovery, WorkloadState};
use pollux_types::Generation;

/// The most generations that a recovery claims. A greater gap comes from a damaged label.
const MAX_SKIPPED_GENERATIONS: u64 = 100_000;

fn recover_error(name: &str, cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::WrongState, format!("cannot recover {name}: {cause}"))
}

/// Executes a recovery that was planned while `claim` was the newest.
pub(crate) fn execute(
    store: &mut impl Store,
    key: &RecordKey,
    workload: &WorkloadState,
    (claim, recovery): (&ClaimState, &Recovery),
) -> Result<(), Error> {
    let (name, Recovery { host, number, generation, .. }) = (&workload.name.0, recovery);
    let changed = || recover_error(name, "another replica has just claimed it").hint("try again");
    let latest = store.latest_claim(name).map_err(store_unavailable)?;
    if replica_id::claim_state(latest.as_ref(), workload) != *claim {
        return Err(changed());
    }
    // The claims of a removed workload with this name count too.
    let known = latest.as_ref().map_or(0, |latest| latest.generation.0);
    let recovery = Recovery { generation: (*generation).max(known + 1), ..recovery.clone() };
    if recovery.generation - known > MAX_SKIPPED_GENERATIONS {
        return Err(recover_error(name, format!("a host reports generation {generation}, which cannot be right")));
    }
    records::modify_workload(store, key, name, |record| {
        recovery.apply(&mut record.state);
        Ok(())
    })?;
    let holder = format!("{}-0-{}", ReplicaId { host: host.clone(), number: *number }, records::now_ms());
    if store.reassign((name, latest.as_ref()), Generation(recovery.generation), &holder).map_err(store_unavailable)?
        != Decision::Won
    {
        return Err(changed());
    }
    let losses = if recovery.losses.is_empty() { "nothing is lost".into() } else { recovery.losses.join("; ") };
    events::log(
        store,
        name,
        &Event::new(EventKind::Recovered, format!("{name} continues from the copy on {host}: {losses}")),
    )
}

impl<S: Store> Handler<S> {
    pub(crate) fn current_claim(&mut self, workload: &WorkloadState) -> Result<ClaimState, Error> {
        let latest = self.store.latest_claim(&workload.name.0).map_err(store_unavailable)?;
        Ok(replica_id::claim_state(latest.as_ref(), workload))
    }

    /// Lists the copies in use, newest first, and then those that were set aside.
    pub(crate) fn copies(&mut self, name: &str) -> Result<Vec<CopyInfo>, Error> {
        let (snapshot, workload) = (self.shared.wait_fresh()?, records::name(name)?);
        let (view, mut copies) = (&snapshot.view, Vec::new());
        if let Some(state) = view.workloads.get(&workload) {
            let claim = self.current_claim(state)?;
            for (host, replica) in view
                .last_reports(&workload)
                .filter(|(_, replica)| replica.copy.is_some() || !state.requirements.has_data)
            {
                let plan = view.plan_recovery(state, &claim, host);
                let (losses, unusable) =
                    plan.map_or_else(|cause| (Vec::new(), Some(cause)), |plan| (plan.losses, None));
                let copy =
                    replica.copy.map(|copy| pollux_cluster::DiskCopy { generation: replica.generation(), ..copy });
                copies.push(CopyInfo {
                    host: host.clone(),
                    is_up: view.is_alive(host),
                    copy,
                    set_aside: None,
                    losses,
                    unusable,
                });
            }
        }
        for (host, report) in &view.reports {
            copies.extend(report.set_aside.iter().filter(|own| own.workload == workload).map(|own| CopyInfo {
                host: host.clone(),
                is_up: view.is_alive(host),
                copy: Some(own.copy),
                set_aside: Some(own.directory.clone()),
                losses: Vec::new(),
                unusable: Some("it was set aside".into()),
            }));
        }
        if copies.is_empty() && !view.workloads.contains_key(&workload) {
            return Err(records::not_found(name));
        }
        let age = |info: &CopyInfo| std::cmp::Reverse(info.copy.map(|copy| (copy.generation, copy.is_from_primary)));
        copies.sort_by_key(|info| (info.set_aside.is_some(), age(info)));
        Ok(copies)
    }

    pub(crate) fn recover(&mut self, name: &str, from: &HostName, accepted_losses: &[String]) -> Result<(), Error> {
        let snapshot = self.shared.wait_fresh()?;
        let (view, state) = (&snapshot.view, &find_record(&snapshot, name)?.state);
        crate::handler::require_known_host(view, from)?;
        let claim = self.current_claim(state)?;
        let recovery = view.plan_recovery(state, &claim, from).map_err(|cause| {
            recover_error(name, cause)
                .hint(format!("stop it if it runs; `pollux cluster recover {name}` lists the copies"))
        })?;
        if !recovery.losses.iter().all(|loss| accepted_losses.contains(loss)) {
            return Err(recover_error(name, recovery.losses.join("; ")).hint("add --yes to accept this loss"));
        }
        execute(&mut self.store, &self.key, state, (&claim, &recovery))?;
        self.change_state(name, &snapshot, |state| {
            state.request_start();
            // The workload may need its only host urgently.
            (state.home, state.awaits_backup) = (from.clone(), false);
            Ok(())
        })
    }
}
