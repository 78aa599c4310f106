//! Derives the workload's memory, and the requests and limits of its pods.
//!
//! Source: Kubernetes, "Resource Management for Pods and Containers", and "Sidecar Containers": resource sharing.

use super::{Container, Workload};
use crate::fields::{Checked, Findings, Refusal};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use pollux_api::ByteSize;
use pollux_kubernetes::{parse_quantity, parse_thousandths};
use std::collections::BTreeMap;

/// The granularity of a guest's memory.
const MEMORY_UNIT: u64 = 2 << 20;
/// What a pod needs beside its guest: the agent, the daemon, the gateway and the replica.
const MEMORY_OVERHEAD: u64 = 128 << 20;
/// The space for the packed images, and for the hosts' copies of them.
const EPHEMERAL_OVERHEAD: u64 = 4 << 30;
/// A pod's CPU limit also covers replication, which takes about twice the CPU time of the program.
const CPU_LIMIT_FACTOR: u64 = 3;
/// The agent and the daemon must send heartbeats while the guest uses all of its own limit. In thousandths of a CPU.
const CPU_OVERHEAD: u64 = 500;

/// The request and the limit of one resource, in bytes or in thousandths of a CPU.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    pub(super) request: u64,
    pub(super) limit: Option<u64>,
}

/// Parses an amount of `resource`, in the units of [`Demand`].
pub(super) fn parse_amount(resource: &str, quantity: &Quantity, field: impl Into<String>) -> Checked<u64> {
    let amount = if resource == "cpu" { parse_thousandths(&quantity.0) } else { parse_quantity(&quantity.0) };
    amount.ok_or_else(|| {
        Refusal::new(field, format!("{:?} is no quantity", quantity.0), "write one such as 512Mi or 500m")
    })
}

fn mebibytes(bytes: u64) -> Quantity {
    Quantity(format!("{}Mi", bytes.div_ceil(1 << 20)))
}

impl Container {
    pub(super) fn demand(&self, resource: &str) -> Checked<Demand> {
        let resources = self.source.resources.clone().unwrap_or_default();
        let mut demand = Demand::default();
        if let Some(quantity) = resources.limits.unwrap_or_default().get(resource) {
            demand.request = parse_amount(resource, quantity, format!("{}.resources.limits.{resource}", self.field))?;
            demand.limit = Some(demand.request).filter(|limit| *limit > 0);
        }
        if let Some(quantity) = resources.requests.unwrap_or_default().get(resource) {
            demand.request = parse_amount(resource, quantity, format!("{}.resources.requests.{resource}", self.field))?;
        }
        Ok(demand)
    }
}

/// What all containers need of one resource.
#[derive(Debug, Default)]
struct Total {
    request: u64,
    /// The sum of those limits that exist.
    limit: u64,
    /// The requests of the lasting containers without a limit, if there are such containers.
    unlimited_request: Option<u64>,
}

impl Workload {
    fn total(&self, resource: &str, findings: &mut Findings) -> Total {
        let mut total = Total::default();
        let mut largest_init = Total::default();
        for container in &self.containers {
            let Some(Demand { request, limit }) = findings.check(container.demand(resource)) else { continue };
            if container.config.runs_once {
                largest_init.request = largest_init.request.max(request);
                largest_init.limit = largest_init.limit.max(limit.unwrap_or(0));
                continue;
            }
            total.request = total.request.saturating_add(request);
            match limit {
                Some(limit) => total.limit = total.limit.saturating_add(limit),
                None => total.unlimited_request = Some(total.unlimited_request.unwrap_or(0).saturating_add(request)),
            }
        }
        total.request = total.request.max(largest_init.request);
        total.limit = total.limit.max(largest_init.limit);
        total
    }

    fn set_request(&mut self, resource: &str, quantity: Quantity) {
        self.resources.requests.get_or_insert_default().insert(resource.into(), quantity);
    }

    fn set_limit(&mut self, resource: &str, quantity: Quantity) {
        self.resources.limits.get_or_insert_default().insert(resource.into(), quantity);
    }

    pub(super) fn map_resources(&mut self, findings: &mut Findings) {
        self.map_memory(findings);
        self.map_cpu(findings);
        let storage = self.total("ephemeral-storage", findings);
        if storage.request > 0 {
            self.set_request("ephemeral-storage", mebibytes(storage.request));
        }
        if storage.unlimited_request.is_none() {
            self.set_limit("ephemeral-storage", mebibytes(storage.limit.saturating_add(EPHEMERAL_OVERHEAD)));
        }
        let describe = |quantities: &Option<BTreeMap<String, Quantity>>| {
            let parts = quantities.iter().flatten().map(|(name, quantity)| format!("{name}={}", quantity.0));
            let list = Vec::from_iter(parts).join(", ");
            if list.is_empty() { "none".into() } else { list }
        };
        findings.differs(format!(
            "The set has {} pods, each with the requests [{}] and the limits [{}], which include Pollux's own needs",
            self.pod_count(),
            describe(&self.resources.requests),
            describe(&self.resources.limits),
        ));
    }

    fn map_memory(&mut self, findings: &mut Findings) {
        let total = self.total("memory", findings);
        // A container may use more than it requests, and a guest has a fixed size.
        let unlimited_bytes = total.unlimited_request.map_or(0, |request| request.max(self.spec.memory_bytes()));
        let bytes = total.limit.saturating_add(unlimited_bytes).min(1 << 50).next_multiple_of(MEMORY_UNIT);
        self.spec.memory = Some(ByteSize(bytes));
        if total.request > 0 {
            self.set_request("memory", mebibytes(total.request.saturating_add(MEMORY_OVERHEAD)));
        }
        let size = mebibytes(bytes).0;
        if total.unlimited_request.is_some() {
            findings.differs(format!("The workload has {size} of memory, since a container has no limit"));
        } else {
            self.set_limit("memory", mebibytes(self.spec.replica_memory_limit()));
        }
        if self.containers.len() > 1 {
            findings.differs(format!("The containers share {size} of memory, and have no limits of their own"));
        }
        findings.differs("Files written outside volumes take space in the volume `pollux` of each pod");
    }

    fn map_cpu(&mut self, findings: &mut Findings) {
        let total = self.total("cpu", findings);
        if total.request > 0 {
            self.set_request("cpu", Quantity(format!("{}m", total.request)));
        }
        if total.unlimited_request.is_none() {
            let limit = total.limit.saturating_mul(CPU_LIMIT_FACTOR).saturating_add(CPU_OVERHEAD);
            self.set_limit("cpu", Quantity(format!("{limit}m")));
        }
        if self.native().cpu_count() == 1 && (total.unlimited_request.is_some() || total.limit > 1000) {
            findings.differs("All threads share one CPU, unless you set spec.protection.parallelThreads");
        }
    }
}
