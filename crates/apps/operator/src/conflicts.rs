//! Finds the objects that would not do for a set what they do for a StatefulSet. Performs no I/O.

use crate::endpoints::selects;
use crate::fields::Refusal;
use crate::objects::{Owner, pod_labels};
use crate::resource::SET_LABEL;
use crate::workload::Workload;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};

/// Lets a set start although a StatefulSet with its name has left data.
pub(crate) const START_EMPTY_ANNOTATION: &str = "pollux.dev/start-empty";

/// Refuses a set whose pods `policy` would no longer restrict.
pub(crate) fn check_policy(owner: &Owner, workload: &Workload, policy: &NetworkPolicy) -> Option<Refusal> {
    let selector = Selector::try_from(policy.spec.as_ref()?.pod_selector.clone()?).ok()?;
    if !selector.matches(&workload.template_labels()) || selector.matches(&pod_labels(owner, workload)) {
        return None;
    }
    let cause = format!("the NetworkPolicy {} selects these labels, which the pods lack", policy.name_any());
    let hint = format!("let it select {SET_LABEL}={}, and read \"Limits on Kubernetes\"", owner.name);
    Some(Refusal::new("spec.selector", cause, hint))
}

/// Refuses a set if `service` would lead to its pods, beside the gateways.
pub(crate) fn check_service(owner: &Owner, workload: &Workload, service: &Service) -> Option<Refusal> {
    if !selects(service, &workload.template_labels()) || !selects(service, &pod_labels(owner, workload)) {
        return None;
    }
    let cause = format!("the Service {} selects the template by other labels only", service.name_any());
    Some(Refusal::new("spec.selector", cause, "add one of these labels to the Service's selector"))
}

/// Refuses new names of volumes, which would start empty. A StatefulSet refuses them too.
pub(crate) fn check_volume_names(old: &Workload, new: &Workload) -> Option<Refusal> {
    let [old, new] = [old, new].map(Workload::volume_names);
    let hint = format!("restore the names [{}]", old.join(", "));
    (old != new).then(|| Refusal::new("spec.volumeClaimTemplates", "volumes cannot be added, removed or renamed", hint))
}

/// Refuses a new set, which would serve empty volumes in place of the data in the claim `name`.
pub(crate) fn refuse_old_claim(name: &str) -> Refusal {
    let cause = format!("the claim {name} has the data of a StatefulSet, which a set cannot use");
    let hint = format!("dump that data first, then add the annotation {START_EMPTY_ANNOTATION}=true to this set");
    Refusal::new("spec.volumeClaimTemplates", cause, hint)
}
