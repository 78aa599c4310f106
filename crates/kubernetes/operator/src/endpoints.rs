//! Leads the Services that select a set's template to the gateways of the nodes. Performs no I/O.
//!
//! Each endpoint has a hint for its own node, so kube-proxy sends a client to the gateway beside it. That end of the
//! connection then fails only with the client. The name of a headless Service must lead to the workload's own port, which a
//! gateway does not have, so it resolves to the address of a Service that the operator adds.
//!
//! Source: Kubernetes, "EndpointSlices"; KEP-3015, `PreferSameNode`.

use crate::conflicts::Neighbours;
use crate::objects::{DIGEST_ANNOTATION, Owner, short_digest};
use crate::policies::Policies;
use crate::ports::GuestPort;
use crate::workload::Workload;
use k8s_openapi::api::core::v1::{Pod, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use pollux_api::spec::Protocol;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

pub(crate) const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// The most endpoints that the API server accepts in one slice.
const MAX_ENDPOINTS: usize = 1000;

/// A gateway that accepts clients.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct GatewayPod {
    pub(crate) node: String,
    pub(crate) ip: Ipv4Addr,
}

impl GatewayPod {
    pub(crate) fn of(pod: &Pod) -> Option<Self> {
        if !crate::pods::is_ready(pod) || pod.metadata.deletion_timestamp.is_some() {
            return None;
        }
        let ip = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
        Some(Self { node: pod.spec.as_ref()?.node_name.clone()?, ip })
    }
}

/// Returns whether `service` would select a pod with `labels`.
pub(crate) fn selects(service: &Service, labels: &BTreeMap<String, String>) -> bool {
    let Some(ServiceSpec { selector: Some(selector), type_, .. }) = &service.spec else { return false };
    let matches = selector.iter().all(|(key, value)| labels.get(key) == Some(value));
    matches && !selector.is_empty() && type_.as_deref() != Some("ExternalName")
}

fn cluster_ip(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.cluster_ip.as_deref()
}

fn is_headless(service: &Service) -> bool {
    cluster_ip(service) == Some("None")
}

/// Returns the guest's port for each of the Service's, by the name of the latter.
pub(crate) fn service_ports(workload: &Workload, service: &Service) -> BTreeMap<String, GuestPort> {
    let mut ports = BTreeMap::new();
    for port in service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()) {
        let target = port.target_port.clone().unwrap_or(IntOrString::Int(port.port));
        let is_udp = port.protocol.as_deref() == Some("UDP");
        if let Some(number) = workload.port_number(&target)
            && port.protocol.as_deref() != Some("SCTP")
        {
            ports.insert(port.name.clone().unwrap_or_default(), GuestPort { number, is_udp });
        }
    }
    ports
}

/// The Services of one set.
pub(crate) struct Services<'a> {
    owner: &'a Owner,
    workload: &'a Workload,
    policies: Policies<'a>,
    /// Those that select the template.
    selecting: Vec<Arc<Service>>,
    /// The one that the operator has added.
    pub(crate) own: Option<Arc<Service>>,
}

impl<'a> Services<'a> {
    pub(crate) fn new(owner: &'a Owner, workload: &'a Workload, neighbours: &Neighbours) -> Self {
        let all = &neighbours.services;
        let policies = Policies::new(workload, &neighbours.policies);
        let labels = workload.template_labels();
        let selecting = all.iter().filter(|service| selects(service, &labels)).cloned().collect();
        let is_own =
            |service: &&Arc<Service>| service.owner_references().iter().any(|reference| reference.uid == owner.uid);
        Self { owner, workload, policies, selecting, own: all.iter().find(is_own).cloned() }
    }

    /// Like [`service_ports`], without the ports that a policy closes.
    fn ports_of(&self, service: &Service) -> BTreeMap<String, GuestPort> {
        let mut ports = service_ports(self.workload, service);
        ports.retain(|_, port| self.policies.is_open(*port));
        ports
    }

    /// Returns the Service to which the headless ones lead, if there are any.
    pub(crate) fn wanted_own(&self) -> Option<Service> {
        let mut headless = self.selecting.iter().filter(|service| is_headless(service)).peekable();
        headless.peek()?;
        let mut ports: BTreeSet<_> = headless.flat_map(|service| self.ports_of(service).into_values()).collect();
        for port in &self.workload.spec.ports {
            ports.insert(GuestPort { number: port.guest_port, is_udp: port.protocol == Protocol::Udp });
        }
        if ports.is_empty() {
            return None;
        }
        let describe = |port: &GuestPort| {
            let name = format!("{}-{}", port.protocol().to_ascii_lowercase(), port.number);
            ServicePort {
                name: Some(name),
                port: port.number.into(),
                protocol: Some(port.protocol().into()),
                ..Default::default()
            }
        };
        // The headless Services decide whether a workload that is not ready has a name.
        let spec = ServiceSpec {
            ports: Some(ports.iter().map(describe).collect()),
            publish_not_ready_addresses: Some(true),
            ..Default::default()
        };
        let mut metadata = self.owner.metadata(&self.owner.object_name());
        metadata.annotations = Some([(DIGEST_ANNOTATION.into(), short_digest(&spec))].into());
        Some(Service { metadata, spec: Some(spec), status: None })
    }

    /// Returns the ports to which the gateways must lead.
    pub(crate) fn guest_ports(&self) -> BTreeSet<GuestPort> {
        let services = self.selecting.iter().chain(&self.own).filter(|service| !is_headless(service));
        services.flat_map(|service| self.ports_of(service).into_values()).collect()
    }

    /// Returns the EndpointSlices. They omit those of [`Self::guest_ports`] that `gateway_ports` lacks.
    pub(crate) fn slices(
        &self,
        gateways: &[GatewayPod],
        gateway_ports: &BTreeMap<GuestPort, u16>,
        is_ready: bool,
    ) -> Vec<EndpointSlice> {
        let mut slices = Vec::new();
        for service in self.selecting.iter().chain(&self.own) {
            let is_ready =
                is_ready || service.spec.as_ref().is_some_and(|spec| spec.publish_not_ready_addresses == Some(true));
            let conditions = Some(EndpointConditions { ready: Some(is_ready), ..Default::default() });
            let endpoint =
                |ip: String| Endpoint { addresses: vec![ip], conditions: conditions.clone(), ..Default::default() };
            let mut ports = Vec::new();
            for (name, port) in self.ports_of(service) {
                let number = if is_headless(service) { Some(&port.number) } else { gateway_ports.get(&port) };
                let Some(&number) = number else { continue };
                ports.push(EndpointPort {
                    name: Some(name),
                    port: Some(number.into()),
                    protocol: Some(port.protocol().into()),
                    app_protocol: None,
                });
            }
            let mut endpoints = Vec::new();
            if !is_headless(service) {
                for GatewayPod { node, ip } in gateways {
                    let hints =
                        EndpointHints { for_nodes: Some(vec![ForNode { name: node.clone() }]), for_zones: None };
                    endpoints.push(Endpoint {
                        node_name: Some(node.clone()),
                        hints: Some(hints),
                        ..endpoint(ip.to_string())
                    });
                }
            } else if let Some(ip) = self.own.as_deref().and_then(cluster_ip) {
                endpoints.push(Endpoint { hostname: Some(self.workload.hostname()), ..endpoint(ip.into()) });
            }
            for (index, endpoints) in endpoints.chunks(MAX_ENDPOINTS).enumerate() {
                slices.push(self.slice(service, index, &ports, endpoints));
            }
        }
        slices
    }

    fn slice(&self, service: &Service, index: usize, ports: &[EndpointPort], endpoints: &[Endpoint]) -> EndpointSlice {
        let mut metadata = self.owner.metadata(&format!("{}.{}.pollux-{index}", service.name_any(), self.owner.name));
        let labels = metadata.labels.get_or_insert_default();
        labels.insert(SERVICE_LABEL.into(), service.name_any());
        labels.insert("endpointslice.kubernetes.io/managed-by".into(), "pollux.dev".into());
        if is_headless(service) {
            labels.insert("service.kubernetes.io/headless".into(), String::new());
        }
        let digest = short_digest(&(&metadata, ports, endpoints));
        metadata.annotations = Some([(DIGEST_ANNOTATION.into(), digest)].into());
        EndpointSlice { metadata, address_type: "IPv4".into(), ports: Some(ports.into()), endpoints: endpoints.into() }
    }
}
