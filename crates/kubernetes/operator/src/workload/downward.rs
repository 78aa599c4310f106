//! Gives the downward API the values that a plain pod would have. The pods of a set have other names, labels and
//! resources, so those values become literals.
//!
//! Source: Kubernetes, "Downward API".

use super::resources::parse_amount;
use super::{Container, Workload};
use crate::fields::Findings;
use crate::objects::short_digest;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use pollux_kubernetes::pod::GUEST_ADDRESS;

impl Workload {
    pub(super) fn resolve_downward_api(&mut self, findings: &mut Findings) {
        for index in 0..self.containers.len() {
            let mut variables = self.containers[index].source.env.take();
            for variable in variables.iter_mut().flatten() {
                let Some(source) = &variable.value_from else { continue };
                let container = Some(&self.containers[index]);
                if let Some(value) = self.literal(&source.field_ref, &source.resource_field_ref, container, findings) {
                    variable.value = Some(value);
                    variable.value_from = None;
                }
            }
            self.containers[index].source.env = variables;
        }
        let mut volumes = self.pod.volumes.take();
        for volume in volumes.iter_mut().flatten() {
            if let Some(source) = &mut volume.downward_api {
                self.resolve_files(&mut source.items, findings);
            }
            for source in volume.projected.iter_mut().flat_map(|projected| projected.sources.iter_mut().flatten()) {
                if let Some(source) = &mut source.downward_api {
                    self.resolve_files(&mut source.items, findings);
                }
            }
        }
        self.pod.volumes = volumes;
    }

    /// A file cannot have a literal, so it reads an annotation of the pod.
    fn resolve_files(&mut self, files: &mut Option<Vec<core::DownwardAPIVolumeFile>>, findings: &mut Findings) {
        for file in files.iter_mut().flatten() {
            let Some(value) = self.literal(&file.field_ref, &file.resource_field_ref, None, findings) else { continue };
            let key = format!("pollux.dev/literal-{}", short_digest(&value));
            let field_path = format!("metadata.annotations['{key}']");
            file.field_ref = Some(core::ObjectFieldSelector { field_path, api_version: None });
            file.resource_field_ref = None;
            self.literals.insert(key, value);
        }
    }

    /// Returns `None` if kubelet must provide the value.
    fn literal(
        &self,
        field: &Option<core::ObjectFieldSelector>,
        resource: &Option<core::ResourceFieldSelector>,
        container: Option<&Container>,
        findings: &mut Findings,
    ) -> Option<String> {
        match field {
            Some(field) => self.field_value(&field.field_path, findings),
            None => self.resource_value(resource.as_ref()?, container, findings),
        }
    }

    fn field_value(&self, path: &str, findings: &mut Findings) -> Option<String> {
        let labels = self.template_labels();
        match path {
            "metadata.name" => Some(self.pod_name()),
            "metadata.namespace" => Some(self.name.namespace.clone()),
            "metadata.labels" => {
                Some(Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value:?}"))).join("\n"))
            }
            "status.podIP" | "status.podIPs" => {
                findings.differs(format!(
                    "{path} is {GUEST_ADDRESS}, which the workload can bind, and others cannot reach"
                ));
                Some(GUEST_ADDRESS.to_string())
            }
            "metadata.uid" | "spec.nodeName" | "status.hostIP" | "status.hostIPs" => {
                findings.differs(format!("{path} is that of one pod of the set, from which the workload may move"));
                None
            }
            _ => {
                let key = path.strip_prefix("metadata.labels['")?.strip_suffix("']")?;
                labels.get(key).cloned()
            }
        }
    }

    fn resource_value(
        &self,
        selector: &core::ResourceFieldSelector,
        default_container: Option<&Container>,
        findings: &mut Findings,
    ) -> Option<String> {
        let container = match selector.container_name.as_deref() {
            None | Some("") => default_container?,
            Some(name) => self.containers.iter().find(|container| container.source.name == name)?,
        };
        let (kind, resource) = selector.resource.split_once('.')?;
        let demand = container.demand(resource).ok()?;
        let amount = match (kind, resource, demand.limit) {
            ("requests", _, _) => demand.request,
            (_, _, Some(limit)) => limit,
            (_, "memory", None) => self.spec.memory_bytes(),
            (_, "cpu", None) => u64::from(self.set.protection.parallel_threads.unwrap_or(1)) * 1000,
            _ => return None,
        };
        // The API server writes 0 for a missing divisor.
        let divisor = selector.divisor.clone().filter(|divisor| divisor.0 != "0").unwrap_or(Quantity("1".into()));
        let field = format!("{}: the divisor of {}", container.field, selector.resource);
        let divisor = findings.check(parse_amount(resource, &divisor, field))?;
        Some(amount.div_ceil(divisor.max(1)).to_string())
    }
}
