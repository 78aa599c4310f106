//! Decides when data moves between the claims of a plain workload and the volumes of its set. Performs no I/O.
//!
//! ```text
//!  new set ──► Importing ──► InSet ◄──► Exporting ──► Released ──► (new set)
//!      └───── no claim exists, or the set has its data ──┘
//! ```
//!
//! Invariants:
//! - Before the workload can run, each existing claim of the plain workload has [`OWNER_LABEL`], and it keeps that label
//!   until it has the current data again. An admission policy keeps plain workloads from such a claim.
//! - A set never chooses between two copies that may both be current, and never starts from one that is known to be stale.
//! - No step deletes a claim.

use crate::workload::Claim;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use pollux_kubernetes::{DataPhase, SetStatus, Transfer};

/// On a claim, names the set whose own claims have the current data. Those have the label too.
pub(crate) const OWNER_LABEL: &str = "pollux.dev/data-owner";
/// On a set, requests the export if it is `true`.
pub(crate) const RELEASE_ANNOTATION: &str = "pollux.dev/release";
/// On a claim with [`OWNER_LABEL`], has the [`layout`] of the set.
pub(crate) const LAYOUT_ANNOTATION: &str = "pollux.dev/volumes";
/// On a plain claim, says that an export has begun to replace its content.
pub(crate) const INCOMPLETE_ANNOTATION: &str = "pollux.dev/incomplete";
/// On a transfer pod, has its [`purpose`].
pub(crate) const PURPOSE_ANNOTATION: &str = "pollux.dev/purpose";

/// Describes which volume has the data of which claim.
pub(crate) fn layout(claims: &[Claim]) -> String {
    let mut pairs = Vec::from_iter(claims.iter().map(|claim| format!("{}={}", claim.volume, claim.name)));
    pairs.sort();
    pairs.join(", ")
}

/// Describes what a transfer pod was created for. A new template may correct the cause of its failure.
pub(crate) fn purpose(phase: DataPhase, revision: &str) -> String {
    format!("{phase:?} {revision}")
}

/// A claim that exists.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct FoundClaim {
    pub(crate) name: String,
    /// The value of [`OWNER_LABEL`].
    pub(crate) owner: Option<String>,
    /// The value of [`LAYOUT_ANNOTATION`].
    pub(crate) layout: Option<String>,
    pub(crate) is_incomplete: bool,
}

impl FoundClaim {
    pub(crate) fn of(claim: &PersistentVolumeClaim) -> Self {
        Self {
            name: claim.name_any(),
            owner: claim.labels().get(OWNER_LABEL).cloned(),
            layout: claim.annotations().get(LAYOUT_ANNOTATION).cloned(),
            is_incomplete: claim.annotations().contains_key(INCOMPLETE_ANNOTATION),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TransferPod {
    pub(crate) uid: String,
    pub(crate) ip: Option<String>,
    /// The value of [`PURPOSE_ANNOTATION`].
    pub(crate) purpose: String,
    pub(crate) is_terminating: bool,
    pub(crate) has_ended: bool,
}

impl TransferPod {
    pub(crate) fn of(pod: &Pod) -> Self {
        Self {
            uid: pod.uid().unwrap_or_default(),
            ip: if crate::pods::is_ready(pod) {
                pod.status.as_ref().and_then(|status| status.pod_ip.clone())
            } else {
                None
            },
            purpose: pod.annotations().get(PURPOSE_ANNOTATION).cloned().unwrap_or_default(),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
            has_ended: crate::pods::has_ended(pod),
        }
    }
}

/// What the decision depends on.
#[derive(Clone, Debug)]
pub(crate) struct Facts<'a> {
    pub(crate) set: &'a str,
    pub(crate) status: &'a SetStatus,
    pub(crate) is_release_requested: bool,
    /// The claims that the plain workload would have.
    pub(crate) claims: &'a [Claim],
    /// Those of them that exist.
    pub(crate) sources: Vec<FoundClaim>,
    /// The claims of the set's pods.
    pub(crate) own_claims: Vec<FoundClaim>,
    /// Whether one of those is older than the set.
    pub(crate) has_inherited_claims: bool,
    /// The plain workload or a pod that may still write to the claims, such as `StatefulSet db`.
    pub(crate) other_user: Option<String>,
    pub(crate) transfer_pod: Option<TransferPod>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Nothing is to be done until an object changes.
    Done,
    /// The text says for what, and what the user can do.
    Wait(String),
    /// The set's pods copy the data, and report on it.
    AwaitTransfer,
    SetPhase(Option<DataPhase>),
    SetTransfer(Option<Transfer>),
    /// Adds the claims with these names to [`SetStatus::plain_claims`].
    RecordClaims(Vec<String>),
    /// Gives the claims with these names [`OWNER_LABEL`] and [`LAYOUT_ANNOTATION`].
    Mark(Vec<String>),
    MarkIncomplete(Vec<String>),
    /// Removes [`OWNER_LABEL`] and [`INCOMPLETE_ANNOTATION`].
    Unmark(Vec<String>),
    /// Creates a claim from its template, with [`OWNER_LABEL`]. It has this index in [`Facts::claims`].
    CreateClaim(usize),
    /// Creates the pod with all existing claims.
    CreateTransferPod(DataPhase),
    DeleteTransferPod,
}

impl Facts<'_> {
    pub(crate) fn next_step(&self) -> Step {
        match self.status.data {
            None => self.choose_first_phase(),
            Some(DataPhase::Importing) => self.import(),
            Some(DataPhase::InSet) => self.keep(),
            Some(DataPhase::Exporting) => self.export(),
            Some(DataPhase::Released) if self.is_release_requested => self.end_transfer().unwrap_or(Step::Done),
            Some(DataPhase::Released) => self.end_transfer().unwrap_or(Step::SetPhase(None)),
        }
    }

    fn exists(&self, claim: &Claim) -> bool {
        self.sources.iter().any(|source| source.name == claim.name)
    }

    fn names_with_owner(&self, owner: Option<&str>) -> Vec<String> {
        let all = self.sources.iter().chain(&self.own_claims);
        all.filter(|claim| claim.owner.as_deref() == owner).map(|claim| claim.name.clone()).collect()
    }

    fn mark(&self) -> Option<Step> {
        let names = self.names_with_owner(None);
        (!names.is_empty()).then_some(Step::Mark(names))
    }

    fn unmark(&self) -> Option<Step> {
        let names = self.names_with_owner(Some(self.set));
        (!names.is_empty()).then_some(Step::Unmark(names))
    }

    fn wait_for_other_user(&self) -> Option<Step> {
        let user = self.other_user.as_ref()?;
        Some(Step::Wait(format!(
            "the set waits until the {user} is gone; delete it if nothing else does, its claims stay"
        )))
    }

    fn wait_for_named_claim(&self) -> Option<Step> {
        let claim = self.claims.iter().find(|claim| claim.template.is_none() && !self.exists(claim))?;
        Some(Step::Wait(format!("the claim {} does not exist; create it", claim.name)))
    }

    /// A claim can be deleted together with its workload, and the set must not start empty in its place.
    fn check_vanished_claims(&self) -> Option<Step> {
        let recorded = &self.status.plain_claims;
        let mut new_names = Vec::from_iter(self.sources.iter().map(|source| source.name.clone()));
        new_names.retain(|name| !recorded.contains(name));
        if !new_names.is_empty() {
            return Some(Step::RecordClaims(new_names));
        }
        let Claim { name, .. } =
            self.claims.iter().find(|claim| recorded.contains(&claim.name) && !self.exists(claim))?;
        Some(Step::Wait(format!("the claim {name} was deleted before its import; restore it, or create the set again")))
    }

    fn choose_first_phase(&self) -> Step {
        // The admission policy was bypassed, so these claims may no longer be stale.
        let marked = self.sources.iter().filter(|source| source.owner.as_deref() == Some(self.set));
        let marked = Vec::from_iter(marked.map(|source| source.name.clone()));
        if self.other_user.is_some() && !marked.is_empty() {
            return Step::Unmark(marked);
        }
        if let Some(step) = self.end_transfer().or(self.check_vanished_claims()) {
            return step;
        }
        if let Some(step) = self.wait_for_other_user().or(self.wait_for_named_claim()) {
            return step;
        }
        let set = self.set;
        let discard = format!("delete the set, and run `kubectl delete pvc --selector pollux.dev/set={set}`");
        let has_current_data = self.own_claims.iter().any(|claim| claim.owner.is_some());
        let wanted_layout = layout(self.claims);
        let mut layouts = self.own_claims.iter().filter_map(|claim| claim.layout.as_ref());
        if has_current_data && let Some(other) = layouts.find(|other| **other != wanted_layout) {
            return Step::Wait(format!(
                "the set's own claims have the volumes and claims [{other}]; create the set with those, or {discard}"
            ));
        }
        for FoundClaim { name, owner, is_incomplete, .. } in &self.sources {
            if *is_incomplete && !has_current_data {
                return Step::Wait(format!(
                    "an export to the claim {name} was not completed; restore it from a backup"
                ));
            }
            match owner {
                Some(owner) if owner != set || !has_current_data => {
                    return Step::Wait(format!(
                        "the claim {name} has stale data, since the set {owner} has run without it; to use that data, \
                         run `kubectl label pvc {name} {OWNER_LABEL}-`"
                    ));
                }
                None if has_current_data => {
                    return Step::Wait(format!(
                        "both the claim {name} and the set's own claims may have current data; to keep the set's, run \
                         `kubectl label pvc {name} {OWNER_LABEL}={set}`; to discard it, {discard}"
                    ));
                }
                _ => {}
            }
        }
        let missing = self.claims.iter().find(|claim| !self.exists(claim));
        if let Some(Claim { name, .. }) = missing
            && self.has_inherited_claims
            && !has_current_data
        {
            return Step::Wait(format!(
                "the set's own claims may have stale data, and the claim {name} is gone; to use that data, run `kubectl \
                 label pvc --selector pollux.dev/set={set} {OWNER_LABEL}={set}`; to discard it, {discard}"
            ));
        }
        let must_import = !has_current_data && !self.sources.is_empty();
        Step::SetPhase(Some(if must_import { DataPhase::Importing } else { DataPhase::InSet }))
    }

    fn import(&self) -> Step {
        if self.is_release_requested {
            return self.unmark().unwrap_or(Step::SetPhase(Some(DataPhase::Released)));
        }
        // What has been copied may be stale.
        if self.other_user.is_some() {
            return self.unmark().unwrap_or(Step::SetPhase(None));
        }
        if let Some(step) = self.check_vanished_claims() {
            return step;
        }
        if self.is_transfer_complete() {
            return self.mark().unwrap_or(Step::SetPhase(Some(DataPhase::InSet)));
        }
        self.transfer(DataPhase::Importing)
    }

    fn keep(&self) -> Step {
        if let Some(step) = self.mark().or(self.end_transfer()) {
            return step;
        }
        match (self.is_release_requested, self.claims.is_empty()) {
            (false, _) => Step::Done,
            (true, false) => Step::SetPhase(Some(DataPhase::Exporting)),
            (true, true) => Step::SetPhase(Some(DataPhase::Released)),
        }
    }

    fn export(&self) -> Step {
        if self.is_transfer_complete() {
            return self.unmark().unwrap_or(Step::SetPhase(Some(DataPhase::Released)));
        }
        if !self.is_release_requested {
            return self.end_transfer().unwrap_or(Step::SetPhase(Some(DataPhase::InSet)));
        }
        if let Some(step) = self.wait_for_named_claim().or(self.mark()).or(self.wait_for_other_user()) {
            return step;
        }
        if let Some(index) = self.claims.iter().position(|claim| !self.exists(claim)) {
            return Step::CreateClaim(index);
        }
        let step = self.transfer(DataPhase::Exporting);
        let intact = self.sources.iter().filter(|source| !source.is_incomplete);
        let intact = Vec::from_iter(intact.map(|source| source.name.clone()));
        if matches!(step, Step::SetTransfer(_)) && !intact.is_empty() { Step::MarkIncomplete(intact) } else { step }
    }

    /// Each phase begins without a transfer, so an earlier one cannot count.
    fn is_transfer_complete(&self) -> bool {
        self.status
            .transfer
            .as_ref()
            .is_some_and(|transfer| Some(&transfer.id) == self.status.completed_transfer.as_ref())
    }

    fn transfer(&self, phase: DataPhase) -> Step {
        let Some(pod) = &self.transfer_pod else { return Step::CreateTransferPod(phase) };
        if pod.is_terminating {
            return Step::Wait("an earlier transfer pod is terminating".into());
        }
        let is_used_up = Some(&pod.uid) == self.status.completed_transfer.as_ref();
        if pod.has_ended
            || is_used_up
            || pod.purpose != purpose(phase, self.status.revision.as_deref().unwrap_or_default())
        {
            return Step::DeleteTransferPod;
        }
        let Some(ip) = pod.ip.clone() else { return Step::Wait("the pod with the claims is starting".into()) };
        let volumes = self.claims.iter().filter(|claim| self.exists(claim)).map(|claim| claim.volume.clone());
        let transfer = Some(Transfer { id: pod.uid.clone(), ip, volumes: volumes.collect() });
        if self.status.transfer == transfer { Step::AwaitTransfer } else { Step::SetTransfer(transfer) }
    }

    fn end_transfer(&self) -> Option<Step> {
        if self.transfer_pod.as_ref().is_some_and(|pod| !pod.is_terminating) {
            return Some(Step::DeleteTransferPod);
        }
        self.status.transfer.is_some().then_some(Step::SetTransfer(None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use DataPhase::{Exporting, Importing, InSet, Released};

    /// A cluster with one plain claim, whose data is a version number.
    #[derive(Clone, Debug, Default)]
    struct World {
        status: SetStatus,
        is_release_requested: bool,
        source: Option<FoundClaim>,
        own: Option<FoundClaim>,
        has_inherited_claims: bool,
        is_plain_running: bool,
        pod: Option<TransferPod>,
        pod_count: u32,
        source_version: u32,
        set_version: u32,
        newest_version: u32,
    }

    fn found(name: &str, owner: Option<&str>) -> Option<FoundClaim> {
        Some(FoundClaim { name: name.into(), owner: owner.map(Into::into), ..FoundClaim::default() })
    }

    impl World {
        fn with_plain_data() -> Self {
            Self { source: found("data-db-0", None), own: found("own", None), ..Self::default() }
        }

        fn step(&mut self) -> Step {
            let template = Some(PersistentVolumeClaim::default());
            let facts = Facts {
                set: "db",
                status: &self.status,
                is_release_requested: self.is_release_requested,
                claims: &[Claim { volume: "data".into(), name: "data-db-0".into(), template }],
                sources: Vec::from_iter(self.source.clone()),
                own_claims: Vec::from_iter(self.own.clone()),
                has_inherited_claims: self.has_inherited_claims,
                other_user: self.is_plain_running.then(|| "StatefulSet db".into()),
                transfer_pod: self.pod.clone(),
            };
            let step = facts.next_step();
            match step.clone() {
                Step::Done | Step::Wait(_) => {}
                Step::AwaitTransfer => self.copy(),
                Step::SetPhase(phase) => self.status.data = phase,
                Step::SetTransfer(transfer) => self.status.transfer = transfer,
                Step::Mark(_) => self.label(Some("db")),
                Step::Unmark(_) => self.label(None),
                Step::MarkIncomplete(_) => self.source.as_mut().expect("the claim exists").is_incomplete = true,
                Step::RecordClaims(names) => self.status.plain_claims.extend(names),
                Step::CreateClaim(_) => self.source = found("data-db-0", Some("db")),
                Step::CreateTransferPod(phase) => {
                    self.pod_count += 1;
                    let uid = self.pod_count.to_string();
                    let purpose = purpose(phase, "");
                    self.pod = Some(TransferPod {
                        uid,
                        ip: Some("ip".into()),
                        purpose,
                        is_terminating: false,
                        has_ended: false,
                    });
                }
                Step::DeleteTransferPod => self.pod = None,
            }
            step
        }

        fn label(&mut self, owner: Option<&str>) {
            for claim in self.source.iter_mut().chain(&mut self.own) {
                claim.owner = owner.map(Into::into);
                claim.is_incomplete &= owner.is_some();
            }
        }

        fn copy(&mut self) {
            match self.status.data {
                Some(Importing) => self.set_version = self.source_version,
                Some(Exporting) => self.source_version = self.set_version,
                phase => panic!("a transfer in the phase {phase:?}"),
            }
            self.status.completed_transfer = self.pod.as_ref().map(|pod| pod.uid.clone());
        }

        fn settle(&mut self) -> Step {
            for _ in 0..20 {
                if let step @ (Step::Done | Step::Wait(_)) = self.step() {
                    return step;
                }
            }
            panic!("the steps do not end: {self:?}");
        }

        /// The admission policy refuses a plain workload while a claim has the label.
        fn admits_plain(&self) -> bool {
            self.source.iter().chain(&self.own).all(|claim| claim.owner.is_none())
        }

        /// Lets whichever workload may run check that it has the newest data, and write.
        fn write(&mut self) {
            let is_in_set = self.status.data == Some(InSet);
            assert!(!(is_in_set && self.is_plain_running), "both run: {self:?}");
            if !is_in_set && !self.is_plain_running {
                return;
            }
            let version = if is_in_set { &mut self.set_version } else { &mut self.source_version };
            assert_eq!(*version, self.newest_version, "a workload has stale data");
            *version += 1;
            self.newest_version += 1;
        }
    }

    #[test]
    fn data_goes_into_the_set_and_back() {
        let mut world = World { is_plain_running: true, ..World::with_plain_data() };
        for _ in 0..2 {
            world.write();
            assert!(matches!(world.settle(), Step::Wait(text) if text.contains("StatefulSet db")));
            world.is_plain_running = false;
            assert_eq!((world.settle(), world.status.data), (Step::Done, Some(InSet)));
            world.write();
            assert!(!world.admits_plain());
            world.is_release_requested = true;
            assert_eq!((world.settle(), world.status.data), (Step::Done, Some(Released)));
            assert!(world.admits_plain() && world.pod.is_none());
            world.is_plain_running = true;
            world.write();
            world.is_release_requested = false;
        }
    }

    #[test]
    fn no_order_of_events_runs_a_workload_with_stale_data() {
        let mut phases = Vec::new();
        for seed in 0..2000_u64 {
            let mut world = World::with_plain_data();
            let mut random = seed;
            for _ in 0..300 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                match (random >> 33) % 32 {
                    0 => world.is_release_requested ^= true,
                    1 => world.is_plain_running = world.admits_plain(),
                    2..=4 => world.is_plain_running = false,
                    5 => world.pod = None,
                    6 => {
                        // The set is deleted, and created again.
                        world.status = SetStatus::default();
                        world.pod = None;
                        world.has_inherited_claims = true;
                    }
                    _ => {}
                }
                world.step();
                world.write();
                if !phases.contains(&world.status.data) {
                    phases.push(world.status.data);
                }
            }
        }
        assert_eq!(phases.len(), 5);
    }

    #[test]
    fn set_without_a_plain_claim_creates_one_when_it_is_released() {
        let mut world = World { own: found("own", None), ..World::default() };
        world.settle();
        world.write();
        assert!(!world.admits_plain());
        world.is_release_requested = true;
        world.settle();
        assert_eq!((world.source, world.source_version), (found("data-db-0", None), 1));
    }

    #[test]
    fn set_does_not_start_empty_in_place_of_a_claim_that_was_deleted() {
        for steps in 1..5 {
            let mut world = World::with_plain_data();
            for _ in 0..steps {
                world.step();
            }
            world.source = None;
            assert!(matches!(world.settle(), Step::Wait(text) if text.contains("was deleted")));
        }
    }

    #[test]
    fn plain_workload_on_a_marked_claim_makes_it_suspect() {
        let source = found("data-db-0", Some("db"));
        let world = World { source, own: found("own", Some("db")), is_plain_running: true, ..World::default() };
        assert_eq!(world.clone().step(), Step::Unmark(vec!["data-db-0".into()]));
    }

    #[test]
    fn set_waits_for_the_user_if_it_is_unclear_which_data_is_current() {
        for (source, own, text) in [
            (found("data-db-0", Some("db")), None, "has stale data"),
            (found("data-db-0", Some("other")), found("own", Some("db")), "the set other"),
            (found("data-db-0", None), found("own", Some("db")), "both"),
            (None, found("own", None), "is gone"),
            (
                None,
                found("own", Some("db")).map(|claim| FoundClaim { layout: Some("other=a".into()), ..claim }),
                "other=a",
            ),
            (
                found("data-db-0", None).map(|source| FoundClaim { is_incomplete: true, ..source }),
                None,
                "not completed",
            ),
        ] {
            let step = World { source, own, has_inherited_claims: true, ..World::default() }.settle();
            assert!(matches!(&step, Step::Wait(message) if message.contains(text)), "{step:?}");
        }
    }
}
