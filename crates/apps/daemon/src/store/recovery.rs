//! Writes a recovery to the store: the workload's record, and the claims up to the generation of the chosen copy.

use crate::store::record_key::RecordKey;
use crate::store::records::{self, Store, store_unavailable};
use crate::store::replica_id::{self, ReplicaId};
use crate::store::{events, volumes};
use pollux_api::{Error, ErrorCode};
use pollux_arbiter::Decision;
use pollux_cluster::{ClaimState, Event, EventKind, Recovery, WorkloadState};
use pollux_types::Generation;

/// The most generations that a recovery claims. A greater gap comes from a damaged label.
const MAX_SKIPPED_GENERATIONS: u64 = 100_000;

pub(crate) fn recover_error(name: &str, cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::WrongState, format!("cannot recover {name}: {cause}"))
}

/// Executes a recovery that was planned while `claim` was the newest.
pub(crate) fn execute(
    store: &mut impl Store,
    key: &RecordKey,
    workload: &WorkloadState,
    claim: &ClaimState,
    recovery: &Recovery,
) -> Result<(), Error> {
    let name = &workload.name.0;
    let Recovery { host, number, generation, .. } = recovery;
    let changed = || recover_error(name, "another replica has just claimed it").hint("try again");
    let latest = store.latest_claim(name).map_err(store_unavailable)?;
    if replica_id::claim_state(latest.as_ref(), workload) != *claim {
        return Err(changed());
    }
    // The claims of a removed workload with this name count too.
    let known = latest.as_ref().map_or(0, |latest| latest.generation.0);
    let recovery = Recovery { generation: (*generation).max(Generation(known + 1)), ..recovery.clone() };
    if recovery.generation.0 - known > MAX_SKIPPED_GENERATIONS {
        return Err(recover_error(name, format!("a host reports generation {generation}, which cannot be right")));
    }
    records::modify_workload(store, key, name, |record| {
        // The plan may rely on a primary that still waits for its first backup.
        if record.state.phase != workload.phase || record.state.backups != workload.backups {
            return Err(changed());
        }
        recovery.apply(&mut record.state);
        Ok(())
    })?;
    let holder = format!("{}-0-{}", ReplicaId { host: host.clone(), number: *number }, records::now_ms());
    let decision = store.reassign(name, latest.as_ref(), recovery.generation, &holder);
    if decision.map_err(store_unavailable)? != Decision::Won {
        return Err(changed());
    }
    let chosen = recovery.volume_records(workload, records::now_ms());
    for (old, new) in recovery.volumes.iter().zip(chosen) {
        volumes::modify(store, key, &old.name, |_, record| {
            // The chosen host may have sealed its copy already.
            if record.as_ref().is_some_and(|stored| stored.id == old.id && stored.changed_ms == old.changed_ms) {
                *record = Some(new.clone());
            }
            Ok(())
        })?;
    }
    let losses = if recovery.losses.is_empty() { "nothing is lost".into() } else { recovery.losses.join("; ") };
    events::log(
        store,
        name,
        &Event::new(EventKind::Recovered, format!("{name} continues from the copy on {host}: {losses}")),
    )
}
