//! This process's state in the primary election of one workload, and the disk labels that record it.
//!
//! A generation is a failover number. A process claims a generation in the shared store, and the winner, its holder, is
//! the primary. On an orderly exit the holder retires the generation, so that the workload can be started again.
//!
//! Invariant: with a store, a workload runs only in a generation that this process has won. A process retires only a
//! generation that it holds, so its exit never stops a workload that runs elsewhere.

use crate::election::arbiter::Claimant;
use crate::election::store::ReplicaStore;
use crate::errors::{ErrorExt, error_line};
use anyhow::{Context, Result};
use pollux_api::{BranchId, LabelId};
use pollux_api::{Error, ErrorCode, Spec};
use pollux_arbiter::{Arbiter, Decision, Secret};
use pollux_codec::message::Greet;
use pollux_protocol::shutdown::{ReplicaRole, generation_to_retire};
use pollux_replication::Outcome;
use pollux_storage::commit;
use pollux_storage::label::{self, DiskLabel, ImageUse, LabelError, LabeledImage, Labeler};
use pollux_store::random::random_bytes;
use pollux_types::Generation;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

/// This process's election state for one workload.
#[derive(Clone, Debug)]
pub(crate) struct ElectionState {
    pub(crate) arbiter: ReplicaStore,
    /// The generation that this process starts in, or joins.
    pub(crate) generation: Generation,
    pub(crate) secret: Secret,
    name: String,
    /// The name of this process.
    holder: String,
    /// The holder of `generation`.
    primary: String,
    /// The holder of the previous generation, if this process is going to claim `generation`.
    predecessor: Option<String>,
}

impl ElectionState {
    /// Finds the generation in which workload `name` may start, without claiming it. Fails with `HeldElsewhere`.
    pub(crate) fn find(mut arbiter: ReplicaStore, name: &str, holder: String) -> Result<Self> {
        let store = arbiter.url();
        let newest = arbiter.latest_claim(name)?;
        let generation = pollux_arbiter::first_generation(newest.as_ref()).map_err(|held_error| {
            Error::new(ErrorCode::HeldElsewhere, format!("cannot start {name}: {held_error}")).hint(format!(
                "if it is not running on any host, run `pollux cluster store forget {name} --store \
                     {store}`"
            ))
        })?;
        let primary = holder.clone();
        let predecessor = newest.map(|claim| claim.holder);
        let name = name.into();
        Ok(Self { arbiter, generation, secret: random_secret()?, name, holder, primary, predecessor })
    }

    /// Creates the state for a backup whose primary has authenticated as `greet`.
    pub(crate) fn for_backup(arbiter: ReplicaStore, holder: String, greet: &Greet) -> Result<Self> {
        let name = greet.vm.clone();
        let primary = greet.holder.clone();
        let generation = greet.generation;
        Ok(Self { arbiter, generation, secret: random_secret()?, name, holder, primary, predecessor: None })
    }

    /// Claims the generation that [`ElectionState::find`] has found.
    pub(crate) fn acquire(&mut self) -> Result<Decision> {
        let vm = self.name.clone();
        let holder = self.holder.clone();
        let previous_holder = self.predecessor.clone();
        let claim = pollux_arbiter::Claim {
            vm,
            generation: self.generation,
            holder,
            predecessor: previous_holder,
            secret: self.secret,
        };
        Ok(self.arbiter.claim(&claim)?)
    }

    /// Returns the first handshake message for this process as the primary.
    pub(crate) fn greet(&self) -> Greet {
        let vm = self.name.clone();
        let holder = self.holder.clone();
        Greet { vm, generation: self.generation, arbiter: self.arbiter.id().0, holder, nonce: [0; 32] }
    }

    /// Returns the state for the thread that claims later generations.
    pub(crate) fn claimant(&self) -> Claimant {
        let vm = self.name.clone();
        let holder = self.holder.clone();
        let known_holders = Arc::new(Mutex::new(vec![(self.generation, self.primary.clone())]));
        Claimant {
            vm,
            holder,
            secret: self.secret,
            known_holders,
            successor: Arc::default(),
            grace: Default::default(),
        }
    }

    /// Records that the workload has stopped, if this process holds `generation`.
    pub(crate) fn retire(&mut self, generation: Generation) {
        let name = &self.name;
        let store = self.arbiter.url();
        if let Err(error) = self.arbiter.retire(name, generation, &self.holder) {
            tracing::warn!(
                error = %error_line(&error),
                "the store still lists {name} as running; run `pollux cluster store forget {name} \
                 --store {store}` to correct this"
            );
        }
    }

    /// Calls [`ElectionState::retire`] if `outcome` means that the workload has stopped on this replica and runs
    /// nowhere else.
    pub(crate) fn retire_after(&mut self, role: ReplicaRole, outcome: &Outcome, generation: Generation) {
        if let Some(generation) = generation_to_retire(role, outcome.exit_kind(), generation) {
            self.retire(generation);
        }
    }

    /// Returns whether the store shows another process as the holder of a generation after `generation`.
    pub(crate) fn is_superseded(&mut self, generation: Generation) -> bool {
        let newest = self.arbiter.latest_claim(&self.name).ok().flatten();
        newest.is_some_and(|claim| claim.generation > generation && claim.holder != self.holder)
    }

    /// Refuses images that were not written in the workload's last generation.
    pub(crate) fn check_labels(&self, spec: &Spec, allowed: &[LabelId]) -> Result<()> {
        let arbiter = &self.arbiter.id().to_string();
        check_labels(spec, ImageUse::Primary { vm: &self.name, generation: self.generation, arbiter }, allowed)
    }

    /// Starts the thread that labels the images whenever the generation changes. Call it before the guest runs.
    pub(crate) fn spawn_labeler(&self, spec: &Spec) -> Result<Labeler> {
        let branch = random_branch()?;
        let mut images = Vec::new();
        for path in writable_images(spec) {
            let mut version = label::read(&path)?.map(|label| label.disk_version(None)).unwrap_or_default();
            if self.primary == self.holder {
                let commit = commit::read(&path, spec.machine.disk_format()).unwrap_or(0);
                version.lineage = version.lineage.after_start(branch, version.generation, commit);
            }
            images.push(LabeledImage { path, lineage: version.lineage });
        }
        let label = DiskLabel::new(&self.name, self.generation, &self.arbiter.id().to_string(), &self.arbiter.url());
        Labeler::spawn(images, label, branch).context("cannot spawn the labeler thread")
    }
}

/// Returns the images that need a label. A read-only image cannot become stale.
fn writable_images(spec: &Spec) -> Vec<PathBuf> {
    spec.machine.disks().into_iter().filter(|disk| !disk.readonly).map(|disk| disk.path).collect()
}

/// Refuses images whose labels forbid this use, unless they are `allowed`. Fails with `HeldElsewhere`.
pub(crate) fn check_labels(spec: &Spec, usage: ImageUse<'_>, allowed: &[LabelId]) -> Result<()> {
    writable_images(spec).iter().try_for_each(|image| match label::check(image, usage, allowed) {
        Err(error @ LabelError::Refused { .. }) => {
            Err(Error::new(ErrorCode::HeldElsewhere, error.to_string()).with_hint_of(&error).into())
        }
        checked => Ok(checked?),
    })
}

/// Prepares a start without a store: rejects labeled images, and removes the labels that are `allowed`.
pub(crate) fn remove_labels(spec: &Spec, allowed: &[LabelId]) -> Result<()> {
    check_labels(spec, ImageUse::Standalone, allowed)?;
    Ok(writable_images(spec).iter().try_for_each(|image| label::remove(image))?)
}

pub(crate) fn random_branch() -> Result<BranchId> {
    Ok(BranchId(u32::from_le_bytes(random_bytes().context("cannot read random bytes")?).max(1)))
}

fn random_secret() -> Result<Secret> {
    Ok(Secret(random_bytes().context("cannot read random bytes")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_holder_retires_generation() {
        let directory = tempfile::tempdir().unwrap();
        let store = ReplicaStore::for_test(directory.path(), "vm");
        let find = |holder: &str| ElectionState::find(store.clone(), "vm", holder.into());
        let mut first = find("a").unwrap();
        let mut second = find("b").unwrap();
        assert_eq!(first.acquire().unwrap(), Decision::Won);
        assert_ne!(second.acquire().unwrap(), Decision::Won);
        let exited = Outcome::PoweredOff { status: 0 };
        second.retire_after(ReplicaRole::Primary, &exited, Generation(1));
        assert_eq!(find("b").unwrap_err().downcast::<Error>().unwrap().code, ErrorCode::HeldElsewhere);
        first.retire_after(ReplicaRole::Primary, &exited, Generation(1));
        assert_eq!(find("b").unwrap().generation, Generation(3));
    }
}
