//! Collects the facts for [`crate::data`], and carries out its steps.

use super::{Context, NOT_FOUND, in_namespace, tolerate};
use crate::data::{
    self, Facts, FoundClaim, INCOMPLETE_ANNOTATION, LAYOUT_ANNOTATION, OWNER_LABEL, RELEASE_ANNOTATION, Step,
    TransferPod,
};
use crate::objects::{self, Owner, TRANSFER_LABEL};
use crate::policies::matches;
use crate::resource::SET_LABEL;
use crate::watch::list;
use crate::workload::Workload;
use crate::{pod_template, pods};
use anyhow::{Context as _, Result};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{ApiResource, DynamicObject, ListParams, Patch};
use kube::{Api, ResourceExt};
use pollux_kubernetes::{ConditionKind, DataPhase, SetStatus};
use serde_json::{Value, json};
use std::sync::Arc;

/// Returns whether `pod` belongs to the plain workload, or has one of its claims.
fn is_other_user(pod: &Pod, workload: &Workload) -> bool {
    if pods::has_ended(pod) || [SET_LABEL, TRANSFER_LABEL].iter().any(|label| pod.labels().contains_key(*label)) {
        return false;
    }
    let names = pod.spec.as_ref().map(pods::claim_names).unwrap_or_default();
    let has_claim = workload.claims.iter().any(|claim| names.contains(&claim.name.as_str()));
    // Jobs of the same chart often have the selector's labels too.
    let has_owner = pod.owner_references().iter().any(|owner| match owner.kind.as_str() {
        "StatefulSet" => owner.name == workload.name.name,
        "ReplicaSet" => owner.name.rsplit_once('-').is_some_and(|(name, _)| name == workload.name.name),
        _ => false,
    });
    let is_selected = has_owner && matches(&Some(workload.set.stateful.selector.clone()), pod.labels());
    has_claim || is_selected
}

impl Context {
    /// Takes the next step for the data of `set`, and returns it.
    pub(super) async fn move_data(
        &self,
        set: &DynamicObject,
        owner: &Owner,
        workload: &Workload,
        status: &mut SetStatus,
    ) -> Result<Step> {
        let is_release_requested = set.annotations().get(RELEASE_ANNOTATION).is_some_and(|value| value == "true");
        let resting_phase = if is_release_requested { DataPhase::Released } else { DataPhase::InSet };
        let is_resting = status.data == Some(resting_phase) && status.transfer.is_none();
        let mut claims = in_namespace(&self.claims, owner);
        let mut all_pods = Vec::new();
        let mut other_user = None;
        // A change of the phase must not rest on a cache.
        if !is_resting {
            let all = ListParams::default();
            other_user = self.find_plain_workload(owner).await?;
            all_pods = list::<Pod>(Api::namespaced(self.client.clone(), &owner.namespace), &all).await?;
            let listed = list(Api::namespaced(self.client.clone(), &owner.namespace), &all).await?;
            claims = listed.into_iter().map(Arc::new).collect();
        }
        if let Some(pod) = all_pods.iter().find(|pod| is_other_user(pod, workload)) {
            other_user.get_or_insert(format!("pod {}", pod.name_any()));
        }
        let transfer_pod = all_pods.iter().find(|pod| pod.name_any() == owner.transfer_pod_name());
        let own_prefix = format!("{}-{}-", pod_template::STATE_VOLUME, owner.object_name());
        let mut facts = Facts {
            set: &owner.name,
            status,
            is_release_requested,
            claims: &workload.claims,
            sources: Vec::new(),
            own_claims: Vec::new(),
            has_inherited_claims: false,
            other_user,
            transfer_pod: transfer_pod.map(TransferPod::of),
        };
        for claim in &claims {
            let name = claim.name_any();
            if workload.claims.iter().any(|wanted| wanted.name == name) {
                facts.sources.push(FoundClaim::of(claim));
            } else if name.starts_with(&own_prefix) && claim.labels().get(SET_LABEL) == Some(&owner.name) {
                facts.own_claims.push(FoundClaim::of(claim));
                facts.has_inherited_claims |= claim.creation_timestamp() < set.creation_timestamp();
            }
        }
        let step = facts.next_step();
        let sources = facts.sources;
        let mut waiting = match self.take_step(owner, workload, &step, &sources, status).await {
            Ok(()) => None,
            Err(kube::Error::Api(refusal)) if matches!(refusal.code, 400 | 403 | 422) => Some(refusal.message),
            Err(error) => return Err(error).with_context(|| format!("cannot take the step {step:?}")),
        };
        if let Step::Wait(message) = &step {
            let problem = transfer_pod.and_then(pods::problem);
            waiting = Some(problem.map_or_else(|| message.clone(), |problem| format!("{message}: {problem}")));
        }
        let Some(message) = waiting else {
            status.remove_condition(ConditionKind::Waiting);
            return Ok(step);
        };
        status.set_condition(ConditionKind::Waiting, true, "Data", &message);
        Ok(Step::Wait(message))
    }

    /// Returns `KIND NAME` of the plain workload, if it exists.
    async fn find_plain_workload(&self, owner: &Owner) -> kube::Result<Option<String>> {
        for resource in [ApiResource::erase::<StatefulSet>(&()), ApiResource::erase::<Deployment>(&())] {
            let api = Api::<DynamicObject>::namespaced_with(self.client.clone(), &owner.namespace, &resource);
            if api.get_metadata_opt(&owner.name).await?.is_some() {
                return Ok(Some(format!("{} {}", resource.kind, owner.name)));
            }
        }
        Ok(None)
    }

    async fn take_step(
        &self,
        owner: &Owner,
        workload: &Workload,
        step: &Step,
        sources: &[FoundClaim],
        status: &mut SetStatus,
    ) -> kube::Result<()> {
        match step {
            Step::Done | Step::Wait(_) | Step::AwaitTransfer => {}
            Step::SetPhase(phase) => status.data = *phase,
            Step::SetTransfer(transfer) => status.transfer.clone_from(transfer),
            Step::RecordClaims(names) => status.plain_claims.extend_from_slice(names),
            Step::Mark(names) => {
                let annotations = json!({ LAYOUT_ANNOTATION: data::layout(&workload.claims) });
                let metadata = json!({ "labels": { OWNER_LABEL: owner.name }, "annotations": annotations });
                self.patch_claims(owner, names, metadata).await?;
            }
            Step::MarkIncomplete(names) => {
                self.patch_claims(owner, names, json!({ "annotations": { INCOMPLETE_ANNOTATION: "true" } })).await?;
            }
            Step::Unmark(names) => {
                let metadata =
                    json!({ "labels": { OWNER_LABEL: null }, "annotations": { INCOMPLETE_ANNOTATION: null } });
                self.patch_claims(owner, names, metadata).await?;
            }
            Step::CreateClaim(index) => {
                let claim = &workload.claims[*index];
                let template = claim.template.as_ref().expect("a claim by name is awaited, and not created");
                self.create(&objects::plain_claim(workload, &claim.name, template)).await?;
            }
            Step::CreateTransferPod(phase) => {
                let mut claims = workload.claims.clone();
                claims.retain(|claim| sources.iter().any(|source| source.name == claim.name));
                self.create(&pod_template::transfer_pod(owner, workload, &self.installation, &claims, *phase)).await?;
            }
            Step::DeleteTransferPod => {
                let api = Api::<DynamicObject>::namespaced_with(
                    self.client.clone(),
                    &owner.namespace,
                    &ApiResource::erase::<Pod>(&()),
                );
                tolerate(api.delete(&owner.transfer_pod_name(), &Default::default()).await, NOT_FOUND)?;
            }
        }
        Ok(())
    }

    async fn patch_claims(&self, owner: &Owner, names: &[String], metadata: Value) -> kube::Result<()> {
        let api = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &owner.namespace);
        let patch = Patch::Merge(json!({ "metadata": metadata }));
        for name in names {
            tolerate(api.patch_metadata(name, &Default::default(), &patch).await, NOT_FOUND)?;
        }
        Ok(())
    }
}
