//! `pollux cluster recover`: lists the copies of a workload's disks, and continues the workload from one of them.
//!
//! `pollux-cluster` decides what each copy would lose. A copy that the chosen one does not contain is set aside.
//! Choosing the copy of a running primary only accepts the forks of its history.

use crate::requests::handler::{Handler, find_record};
use crate::store::records::{self, Store, store_unavailable};
use crate::store::recovery::{self, recover_error};
use crate::store::{events, replica_id};
use pollux_api::{CopyInfo, Error};
use pollux_cluster::{BackupWait, ClaimState, Event, EventKind, HostName, WorkloadState};

impl<S: Store> Handler<S> {
    pub(crate) fn current_claim(&mut self, workload: &WorkloadState) -> Result<ClaimState, Error> {
        let latest = self.store.latest_claim(&workload.name.0).map_err(store_unavailable)?;
        Ok(replica_id::claim_state(latest.as_ref(), workload))
    }

    /// Lists the copies in use, newest first, and then those that were set aside.
    pub(crate) fn copies(&mut self, name: &str) -> Result<Vec<CopyInfo>, Error> {
        let snapshot = self.shared.wait_fresh()?;
        let workload = records::name(name)?;
        let view = &snapshot.view;
        let mut copies = Vec::new();
        if let Some(state) = view.workloads.get(&workload) {
            let claim = self.current_claim(state)?;
            for host in view.recovery_candidates(state) {
                let fork_losses = view.fork_losses(state, host);
                let plan = match fork_losses.is_empty() {
                    true => view.plan_recovery(state, &claim, host).map(|plan| plan.losses),
                    false => Ok(fork_losses),
                };
                let (losses, unusable) = plan.map_or_else(|cause| (Vec::new(), Some(cause)), |losses| (losses, None));
                let copy = view.last_report(host, &workload).and_then(|replica| {
                    Some(pollux_cluster::DiskCopy { generation: replica.generation(), ..replica.copy.clone()? })
                });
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
        let volumes = view.workloads.get(&workload).map_or(&[][..], |state| &state.requirements.volumes);
        for (host, report) in &view.reports {
            copies.extend(
                report
                    .set_aside
                    .iter()
                    .filter(|set_aside| set_aside.workload == workload || volumes.contains(&set_aside.workload.0))
                    .map(|set_aside| CopyInfo {
                        host: host.clone(),
                        is_up: view.is_alive(host),
                        copy: Some(set_aside.copy.clone()),
                        set_aside: Some(set_aside.directory.clone()),
                        losses: Vec::new(),
                        unusable: Some("it was set aside".into()),
                    }),
            );
        }
        if copies.is_empty() && !view.workloads.contains_key(&workload) {
            return Err(records::not_found(name));
        }
        let age = |info: &CopyInfo| std::cmp::Reverse(info.copy.as_ref().map(pollux_cluster::DiskCopy::rank));
        copies.sort_by_key(|info| (info.set_aside.is_some(), age(info)));
        Ok(copies)
    }

    pub(crate) fn recover(&mut self, name: &str, from: &HostName, accepted_losses: &[String]) -> Result<(), Error> {
        let snapshot = self.shared.wait_fresh()?;
        let view = &snapshot.view;
        let state = &find_record(&snapshot, name)?.state;
        crate::requests::handler::require_known_host(view, from)?;
        let fork_losses = view.fork_losses(state, from);
        if !fork_losses.is_empty() {
            require_accepted(name, &fork_losses, accepted_losses)?;
            let forks = view.open_forks(state);
            self.change_state(name, &snapshot, |state| {
                state.accept_forks(&forks);
                Ok(())
            })?;
            let text = format!("{name} continues on {from}, although {}", fork_losses.join("; "));
            return events::log(&mut self.store, name, &Event::new(EventKind::Recovered, text));
        }
        let claim = self.current_claim(state)?;
        let recovery = view.plan_recovery(state, &claim, from).map_err(|cause| {
            recover_error(name, cause)
                .hint(format!("stop it if it runs; `pollux cluster recover {name}` lists the copies"))
        })?;
        require_accepted(name, &recovery.losses, accepted_losses)?;
        recovery::execute(&mut self.store, &self.key, state, &claim, &recovery)?;
        self.change_state(name, &snapshot, |state| {
            // The workload may need its only host urgently.
            state.home = from.clone();
            state.request_start_with(BackupWait::None);
            Ok(())
        })
    }
}

fn require_accepted(name: &str, losses: &[String], accepted_losses: &[String]) -> Result<(), Error> {
    if losses.iter().all(|loss| accepted_losses.contains(loss)) {
        return Ok(());
    }
    Err(recover_error(name, losses.join("; ")).hint("add --yes to accept this loss"))
}
