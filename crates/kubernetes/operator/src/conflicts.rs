//! Finds the objects that would not do for a set what they do for a StatefulSet. Performs no I/O.

use crate::endpoints::{selects, service_ports};
use crate::fields::{Findings, Refusal};
use crate::policies::{Policies, matches};
use crate::workload::Workload;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The objects in a set's namespace that may select it: those of the cluster, or those of the same manifests.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    pub(crate) services: Vec<Arc<Service>>,
    pub(crate) policies: Vec<Arc<NetworkPolicy>>,
    pub(crate) budgets: Vec<Arc<PodDisruptionBudget>>,
}

fn is_zero(count: &IntOrString) -> bool {
    match count {
        IntOrString::Int(count) => *count == 0,
        IntOrString::String(percentage) => percentage == "0%",
    }
}

/// Returns the specification of `budget` if that would select the plain pod. Without a selector, it selects no pod.
fn selecting_budget<'a>(budget: &'a PodDisruptionBudget, workload: &Workload) -> Option<&'a PodDisruptionBudgetSpec> {
    budget.spec.as_ref().filter(|spec| spec.selector.is_some() && matches(&spec.selector, &workload.template_labels()))
}

impl Neighbours {
    /// Returns the refusals that these objects cause, and all differences of `workload`.
    pub(crate) fn review(&self, workload: &Workload) -> Findings {
        let mut findings = Findings::default();
        let mut ports = BTreeSet::new();
        for service in self.services.iter().filter(|service| selects(service, &workload.template_labels())) {
            ports.extend(service_ports(workload, service).into_values());
            if selects(service, &workload.pod_labels()) {
                let cause = "it selects the template by other labels than those of spec.selector";
                let hint = "add one of those to its selector";
                findings.refusals.push(Refusal::new(format!("Service {}", service.name_any()), cause, hint));
            }
        }
        Policies::new(workload, &self.policies).check(&ports, &mut findings);
        for budget in &self.budgets {
            let Some(spec) = selecting_budget(budget, workload) else { continue };
            let name = budget.name_any();
            if matches(&spec.selector, &workload.pod_labels()) {
                findings.differs(format!("The budget {name} selects the pods beside the set's own, so evictions fail"));
            } else if spec.min_available.as_ref().is_some_and(|count| !is_zero(count)) {
                findings.differs(format!("The budget {name} blocks no eviction, since the workload keeps running"));
            }
        }
        // The caches have no order, and the status must not change without a cause.
        findings.refusals.sort_by_key(ToString::to_string);
        findings.differences.sort();
        findings.differences.extend_from_slice(&workload.differences);
        findings
    }

    /// Returns whether a budget forbids every eviction of the plain pod, which the set's own must then do too.
    pub(crate) fn forbids_evictions(&self, workload: &Workload) -> bool {
        let mut budgets = self.budgets.iter().filter_map(|budget| selecting_budget(budget, workload));
        budgets.any(|spec| spec.max_unavailable.as_ref().is_some_and(is_zero))
    }
}

/// Refuses a change of the claims, whose volumes would start empty. A StatefulSet refuses a new template too.
pub(crate) fn check_claims(old: &Workload, new: &Workload) -> Option<Refusal> {
    let is_same = old.claims.len() == new.claims.len() && old.claims.iter().all(|claim| new.claims.contains(claim));
    let names = Vec::from_iter(old.claims.iter().map(|claim| claim.name.as_str())).join(", ");
    let hint = format!("restore the claims [{names}], or run `kubectl pollux release` and create the set again");
    (!is_same).then(|| Refusal::new("spec", "claims and their templates cannot be added, removed or changed", hint))
}
